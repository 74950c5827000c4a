//! Durable state for rejecting data directories that were rolled back to an older copy, such as a backup.
//!
//! A *start* is one run of a node, identified by a random *boot id* and by how often its data directory has been
//! opened. The transport compares starts in the handshake (HELLO) of each connection. A *note* is a small durable
//! key-value entry of the data directory.
//!
//! **Invariants**
//! - A node remembers its peers' newest starts across its own restarts. Raft alone may never notice an older copy: the
//!   copy can help elect a second leader in a term, whose entries are mistaken for those of the first.
//! - Restarting an older copy does not make it look current: a boot id is durable before a peer receives it, and each
//!   peer looks for the boot id it knows among the directory's recent boot ids.
//! - A rejected node that joins no majority stops, and its directory does not start again. Its records stay on disk:
//!   they may exist nowhere else, so emptying the directory is left to the operator.
//! - A copy that is started while the original node runs stops. If it kept running, it would be admitted as soon as the
//!   original was briefly unresponsive, and the original would then count as the older copy.
//! - A node that a majority has admitted is never stopped by a rejection: the rejecting peer may be the one with the
//!   wrong directory.

use crate::{FirstFailure, NodeError};
use bytes::Bytes;
use highwater_broker::runtime::{Delays, Phase, PhaseTracker};
use highwater_protocol::{clock, types::decode};
use highwater_raft::{
    BootId,
    log::Directory,
    transport::quic::{BOOTS_MAX, Boots, Lineages, Options, PeerStarts, QuicNetwork},
};
use serde::{Serialize, de::DeserializeOwned};
use std::{io, sync::Arc, time::Duration};

/// Key of the data directory's note with the newest known start of each peer.
const PEER_LATEST_BOOTS_KEY: &str = "peer.starts";
/// Key of the data directory's note with the boot ids of this node's own last starts.
const OWN_BOOT_IDS_KEY: &str = "node.boots";
/// Key of the data directory's note with the last starts of other nodes' directories, seen directly or reported by
/// peers.
const PEER_BOOT_HISTORIES_KEY: &str = "peer.lineages";
/// Key of the directory's note that records whether a peer has rejected the directory as an older copy.
const REJECTED_BY_PEER_KEY: &str = "node.refused";
/// Time within which a node that a peer has rejected must start serving (which requires a majority of nodes); otherwise
/// the node stops.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const DUPLICATE_NODE_MESSAGE: &str = "another process is running with the same node id; to add a node, give this one its own \
                          node.id, a certificate for that id and an empty data directory; to move a node, stop the \
                          other process first and copy its directory again";

/// Forgets the peers' starts and any rejection of this directory, durably.
pub(crate) async fn reset_rollback_detection(directory: &Directory) -> io::Result<()> {
    store_peer_boot_history(directory, &PeerStarts::new(), &Lineages::default()).await?;
    directory.set_metadata(REJECTED_BY_PEER_KEY, encode(&false)).await
}

/// Records this start and gives the transport the starts that earlier runs have stored. Fails if a peer has rejected
/// the directory.
pub(crate) async fn prepare_transport(directory: &Directory, options: &mut Options) -> Result<(), NodeError> {
    if load_directory_metadata(directory, REJECTED_BY_PEER_KEY) {
        return Err(rolled_back_directory_error());
    }
    options.directory = Some((directory.id(), directory.starts()));
    options.boots = store_boot_id(directory, options.boot).await.map_err(NodeError::Storage)?;
    options.peer_starts = load_directory_metadata(directory, PEER_LATEST_BOOTS_KEY);
    options.lineages = load_directory_metadata(directory, PEER_BOOT_HISTORIES_KEY);
    Ok(())
}

/// Durably adds this start's boot id to those of the directory's last starts, and returns them all.
async fn store_boot_id(directory: &Directory, boot: BootId) -> io::Result<Boots> {
    let mut boots: Boots = load_directory_metadata(directory, OWN_BOOT_IDS_KEY);
    boots.insert(directory.starts(), boot);
    while boots.len() > BOOTS_MAX {
        boots.pop_first();
    }
    directory.set_metadata(OWN_BOOT_IDS_KEY, encode(&boots)).await?;
    Ok(boots)
}

/// Stores peers' starts and handles rejections while the node runs. Storage errors are left to the storage monitor,
/// which stops the node.
pub(crate) async fn run(
    quic: Arc<QuicNetwork>,
    directory: Directory,
    phases: PhaseTracker,
    failure: FirstFailure,
    delays: Delays,
) {
    let persist_peer_starts = async {
        while store_peer_boot_history(&directory, &quic.changed_starts().await, &quic.lineages()).await.is_ok() {}
    };

    let watch_rollback = async {
        quic.rejected_as_older_copy().await;
        if delays.timeout(JOIN_TIMEOUT, phases.wait_for(Phase::Serving)).await.is_ok() {
            tracing::error!(
                "a peer knows another copy of this node's data directory and may have records that this node lacks; \
                 see \"Restoring from backups\" in docs/operations/troubleshooting.md"
            );
            return;
        }
        let _ = directory.set_metadata(REJECTED_BY_PEER_KEY, encode(&true)).await;
        failure.report(rolled_back_directory_error());
    };

    let watch_duplicate = async {
        tokio::select! {
            biased;
            () = phases.wait_for(Phase::Serving) => {}
            () = wait_for_duplicate_node(&quic) => failure.report(NodeError::Refused { why: DUPLICATE_NODE_MESSAGE.into() }),
        }
    };

    tokio::join!(persist_peer_starts, watch_rollback, watch_duplicate);
}

/// Resolves when peers keep rejecting this node because another process has its id. A node that merely moved is
/// rejected only until its previous process counts as unresponsive.
async fn wait_for_duplicate_node(quic: &QuicNetwork) {
    quic.rejected_as_duplicate().await;
    let first_rejected_at = clock::now();
    while clock::now() - first_rejected_at < JOIN_TIMEOUT {
        quic.rejected_as_duplicate().await;
    }
}

fn rolled_back_directory_error() -> NodeError {
    let reason = "the data directory is an older copy, and restarting will not fix this; if the other nodes can serve \
               without this one, start it with its newest directory, or move this directory aside so that they \
               replicate into an empty one. Otherwise stop all nodes, back up each directory, and read \"Restoring \
               from backups\" in docs/operations/troubleshooting.md before using \
               `highwater serve --accept-older-copies`";
    NodeError::Refused { why: reason.into() }
}

async fn store_peer_boot_history(directory: &Directory, starts: &PeerStarts, lineages: &Lineages) -> io::Result<()> {
    tokio::try_join!(
        directory.set_metadata(PEER_LATEST_BOOTS_KEY, encode(starts)),
        directory.set_metadata(PEER_BOOT_HISTORIES_KEY, encode(lineages))
    )
    .map(drop)
}

fn load_directory_metadata<T: DeserializeOwned + Default>(directory: &Directory, key: &str) -> T {
    directory.metadata(key).and_then(|bytes| decode(&bytes).ok()).unwrap_or_default()
}

fn encode(value: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(value).expect("plain values in memory always encode").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::{DirectoryId, NodeId, testing::golden};

    #[test]
    fn on_disk_encoding_of_node_startup_history_is_unchanged() {
        golden("log/peer-starts.hex", &encode(&PeerStarts::from([(NodeId(2), (BootId(0x1234), DirectoryId(7), 5))])));
        assert_eq!(encode(&Boots::from([(5, BootId(0x1234))])), Bytes::from_static(&[0x81, 5, 0xcd, 0x12, 0x34]));
    }
}

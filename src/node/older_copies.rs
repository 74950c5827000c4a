//! The durable half of refusing disks that went back to an older copy; the transport compares starts in each HELLO.
//!
//! **Invariants**
//! - A node remembers its peers' newest starts over its own restarts. Raft alone may never notice an older copy: it can elect a second
//!   leader in a term, whose entries pass for those of the first.
//! - Restarts do not make an older copy a new one: a boot id is durable before a peer hears it, and peers look for the one they know
//!   among the last ones. A start that a peer refused does not count, so it pushes none of them out.

use crate::types::decode;
use bytes::Bytes;
use highwater_raft::{
    BootId,
    log::Directory,
    transport::quic::{BOOTS_MAX, Boots, PeerStarts, QuicNetwork},
};
use serde::Serialize;
use std::{io, sync::Arc};

/// Key of the directory's note with the peers' starts.
const PEER_STARTS: &str = "peer.starts";
/// Key of the directory's note with its own last starts.
const BOOTS: &str = "node.boots";

/// Adds this start to the directory's last ones, durably, and returns them.
pub(super) async fn note_boot(directory: &Directory, boot: BootId) -> io::Result<Boots> {
    let mut boots: Boots = directory.noted(BOOTS).and_then(|bytes| decode(&bytes).ok()).unwrap_or_default();
    boots.insert(directory.starts(), boot);
    while boots.len() > BOOTS_MAX {
        boots.pop_first();
    }
    directory.note(BOOTS, encode(&boots)).await?;
    Ok(boots)
}

/// Reads the peers' starts that earlier lives of this node saw.
pub(super) fn remembered(directory: &Directory) -> PeerStarts {
    directory.noted(PEER_STARTS).and_then(|bytes| decode(&bytes).ok()).unwrap_or_default()
}

/// Runs for as long as the node lives. Storage errors are left to the watch over storage, which ends the node.
pub(super) async fn run(quic: Arc<QuicNetwork>, directory: Directory) {
    let of_peers = async { while directory.note(PEER_STARTS, encode(&quic.changed_starts().await)).await.is_ok() {} };
    let own = async {
        quic.refused_as_older_copy().await;
        let _ = directory.uncount_start().await;
        tracing::error!(
            "the data directory is an older copy, and a restart does not change that: stop the node, and start it with its newest \
             directory, or with an empty one, which the other nodes fill. If it has served with this copy, replicas may differ: first \
             stop all nodes and keep a copy of each directory. If most nodes were restored from backups, start all of them once with \
             `highwater serve --accept-older-copies`"
        );
    };
    tokio::join!(of_peers, own);
}

fn encode(starts: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(starts).expect("plain values in memory always encode").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_raft::{DirectoryId, NodeId, testing::golden};

    #[test]
    fn the_note_keeps_its_bytes() {
        golden("log/peer-starts.hex", &encode(&PeerStarts::from([(NodeId(2), (BootId(0x1234), DirectoryId(7), 5))])));
        assert_eq!(encode(&Boots::from([(5, BootId(0x1234))])), Bytes::from_static(&[0x81, 5, 0xcd, 0x12, 0x34]));
    }
}

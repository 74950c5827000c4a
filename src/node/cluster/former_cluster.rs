//! Keeps a seed that has lost its disk from running a second cluster beside its former one.
//!
//! An empty data directory looks like a first start. But the members of the former cluster keep dialling the seed, and
//! their handshakes name their cluster.
//!
//! | the first such handshake arrives | the seed |
//! |---|---|
//! | before it has founded a cluster | joins the former cluster, like any node with a new disk |
//! | while it is alone in a cluster that it founded within [`NEW_CLUSTER_AGE_MAX`] | stops |
//! | later | logs an error: the caller may be a leftover of a cluster that was given up |
//!
//! **Invariant:** only a node with a certificate of this cluster, whose own cluster lists this node at this address,
//! can stop it.

use super::{address_book::AddressBook, bootstrap::FoundingRecord};
use crate::{NodeError, startup::Startup};
use highwater_broker::runtime::Phase;
use highwater_protocol::{
    clock,
    types::{decode, encode},
};
use highwater_raft::{log::Directory, transport::quic::ClusterClaim};
use std::time::Duration;

/// Time for which a seed listens before it founds a cluster. Peers replace a dead connection after `raft.suspicion_ms`,
/// by default 500 ms, and then dial several times a second.
pub(super) const LISTEN_TIME: Duration = Duration::from_millis(600);
/// Time for which a node that was stopped listens at its next start, before it serves its own cluster again.
const LISTEN_TIME_AFTER_STOP: Duration = Duration::from_secs(5);
const NEW_CLUSTER_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Key of the data directory's note that says whether a member of another cluster has stopped this node.
const STOPPED_KEY: &str = "cluster.contested";

fn was_stopped(directory: &Directory) -> bool {
    directory.metadata(STOPPED_KEY).is_some_and(|bytes| decode(&bytes).unwrap_or(true))
}

/// Holds back the start of a node that [`watch`] has stopped, so that a supervisor's restarts acknowledge no writes.
pub(super) async fn wait_if_stopped_before(directory: &Directory) -> Result<(), NodeError> {
    if was_stopped(directory) {
        tokio::time::sleep(LISTEN_TIME_AFTER_STOP).await;
        tracing::warn!("the nodes of the other cluster no longer dial this node; continuing with its own cluster");
        directory.set_metadata(STOPPED_KEY, encode(&false)).await.map_err(NodeError::Storage)?;
    }
    Ok(())
}

/// Watches for members of another cluster that take this node for one of theirs. Ends only if the node must stop.
pub(super) async fn watch(node: &Startup) -> NodeError {
    let Some(quic) = &node.quic else { return std::future::pending().await };
    let mut claims = quic.cluster_claims();
    claims.mark_changed();
    let mut next_log = clock::now();

    // The sender is in `node`, so this does not fail.
    while claims.changed().await.is_ok() {
        let claim = claims.borrow_and_update().filter(|claim| claim.lists_this_node);
        let Some((claim, own)) = claim.zip(node.discovery.founding_record()) else { continue };
        let ClusterClaim { node: peer, cluster_id, .. } = claim;
        let former = u128::from_be_bytes(cluster_id);
        if former == u128::from(own.cluster_id) {
            continue;
        }

        let problem = format!(
            "node {peer} knows this node as a member of cluster {former:016x}, but its data directory belongs to a \
             second cluster, {:016x}, as after a seed has lost its disk. To rejoin, move the data directory aside, \
             add other members to cluster.seeds, and start this node; records written to the second cluster are only \
             in that directory. To keep the second cluster, stop the nodes of the first",
            own.cluster_id
        );

        let book = node.discovery.address_book().borrow().clone();
        if was_stopped(&node.directory) || is_new_and_alone(&own, &book, node.env.now_ms()) {
            // The storage monitor reports a failure to write.
            let _ = node.directory.set_metadata(STOPPED_KEY, encode(&true)).await;
            // The listeners close even if the program that embeds the node does not watch for failures.
            node.phases.advance_to(Phase::Closing);
            return NodeError::Refused { why: problem };
        }
        if clock::now() >= next_log {
            next_log = clock::now() + LOG_INTERVAL;
            tracing::error!(problem, "two clusters claim this node");
        }
    }
    std::future::pending().await
}

/// Whether a sole seed has founded this cluster recently, and no other node has ever joined it.
fn is_new_and_alone(founding: &FoundingRecord, book: &AddressBook, now_ms: u64) -> bool {
    let age = founding.founded_ms.map(|founded_ms| Duration::from_millis(now_ms.abs_diff(founded_ms)));
    age.is_some_and(|age| age < NEW_CLUSTER_AGE_MAX) && book.nodes.len() + book.removed.len() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::NodeId;

    #[test]
    fn cluster_that_is_old_or_has_had_other_members_counts_as_established() {
        let new = FoundingRecord { founded_ms: Some(1_000), ..FoundingRecord::default() };
        let alone = AddressBook { nodes: [(NodeId(1), Default::default())].into(), ..AddressBook::default() };
        let mut grown = alone.clone();
        grown.nodes.insert(NodeId(2), Default::default());
        let shrunk = AddressBook { removed: [NodeId(2)].into(), ..alone.clone() };

        assert!(is_new_and_alone(&new, &alone, 3_600_000));
        assert!(!is_new_and_alone(&new, &alone, 25 * 3_600_000));
        assert!(!is_new_and_alone(&FoundingRecord::default(), &alone, 1_000));
        assert!(!is_new_and_alone(&new, &grown, 1_000) && !is_new_and_alone(&new, &shrunk, 1_000));
    }
}

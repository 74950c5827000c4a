//! Assertions on each applied command. Their cost does not grow with the metadata, and they hold for any command after
//! any checkpoint that can be restored.

use super::{ControllerMachine, Reply};

/// The parts of the state that are compared before and after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    version: u64,
    /// The next ids of Raft groups, replicas and producer blocks, and the feature level.
    counters: [u64; 4],
    cluster_id: Option<u64>,
    /// The numbers of nodes, topics and Raft groups.
    sizes: [usize; 3],
}

impl ControllerMachine {
    pub(super) fn summary(&self) -> Summary {
        let metadata = &self.metadata;
        Summary {
            version: metadata.version,
            counters: [self.next_group, self.next_replica, self.next_producer_block, self.feature_level.into()],
            cluster_id: metadata.cluster_id,
            sizes: [metadata.nodes.len(), metadata.topics.len(), metadata.groups.len()],
        }
    }

    /// Asserts the invariants after the command that led from `before` to this state.
    pub(super) fn assert_invariants(&self, before: Summary, reply: &Reply) {
        let after = self.summary();
        debug_assert!(before.version <= after.version, "the metadata version went back: {before:?}, {after:?}");
        debug_assert!(
            before.counters.iter().zip(after.counters).all(|(before, after)| *before <= after),
            "an id may be allocated again, or the feature level went back: {before:?}, {after:?}"
        );
        debug_assert!(before.cluster_id.is_none() || before.cluster_id == after.cluster_id, "the cluster id changed");
        debug_assert!(
            before.version < after.version || before.sizes == after.sizes,
            "the metadata changed without a new version: {before:?}, {after:?}"
        );
        debug_assert!(
            !matches!(reply, Reply::Rejected(_)) || before == after,
            "a rejected command changed the state: {reply:?}"
        );

        debug_assert_eq!(self.metadata.names.len(), self.metadata.topics.len(), "each topic has an id of its own");
        debug_assert!(
            self.metadata.groups.get_max().is_none_or(|(group, _)| group.0 < self.next_group),
            "a Raft group id is in use but was never allocated"
        );
    }
}

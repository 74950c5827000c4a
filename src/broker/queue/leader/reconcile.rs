//! Brings a partition's queues in line with its topic's settings.

use crate::{
    partition::{PartitionLogic, PendingRequest},
    queue::machine::{AttachQueue, DetachQueue, Queues, upgrade_queues},
    replica::Outbox,
};
use highwater_protocol::{limits, types::queue_added_in_version};

/// A topic's queues as of one version of the cluster's metadata.
#[derive(Debug)]
pub(crate) struct TopicQueues {
    /// The queues, in the order of their ids.
    pub(in crate::queue) queues: Vec<AttachQueue>,
    pub(in crate::queue) version: u64,
    pub(in crate::queue) feature_level: u32,
}

/// Proposes the commands that give the partition the queues of its topic. Queues added by a later version stay.
/// `attached_version` is the version in the newest `AttachQueue` command that this leader proposed.
pub(super) fn reconcile(
    state: &Queues,
    TopicQueues { queues, version, feature_level }: TopicQueues,
    attached_version: &mut u64,
    outbox: &mut Outbox<PartitionLogic>,
) {
    if feature_level >= limits::QUEUE_UPGRADE_SINCE && !state.is_upgraded() && !queues.is_empty() {
        outbox.propose(upgrade_queues(), PendingRequest::Internal);
    }
    // An earlier leader had newer metadata than this node.
    if version < state.version() {
        return;
    }

    // An `AttachQueue` of an older version that is still in flight may overwrite settings that match now, so propose
    // them anyway.
    let is_changing = (state.version() + 1..version).contains(attached_version);
    for attach in &queues {
        if is_changing || !state.cursors().get(&attach.queue).is_some_and(|cursor| cursor.has_settings(attach)) {
            *attached_version = version;
            outbox.propose(AttachQueue { version, ..*attach }.command(), PendingRequest::Internal);
        }
    }

    for queue in state.cursors().keys().copied().filter(|queue| queue_added_in_version(*queue) <= version) {
        if queues.binary_search_by_key(&queue, |attach| attach.queue).is_err() {
            outbox.propose(DetachQueue { queue, version }.command(), PendingRequest::Internal);
        }
    }
}

//! Notifies the partition leaders on this node which work queues their topics have.
//!
//! Queues are topic settings in the controller, so a queue can be created in one step with its topic, and is deleted
//! with it. Each partition leader reads the queues from its own node's metadata and writes changes into the partition's
//! log. No broadcast to all partitions is needed, and a partition that is added later gets its queues from its first
//! leader.

use super::replicas::ReplicaManager;
use crate::{
    controller::{Controller, machine::Metadata},
    partition::{Handle, Role},
};
use std::time::Duration;

/// The delay during which changes of metadata and leaders are batched. It also covers a replica that reports its own
/// leadership just after the node has learnt of it.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// The interval at which all leaders are sent their queues again, to make up for failed proposals.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);

/// Sends leaders their topics' queues, for as long as the node runs.
pub(super) async fn run(manager: ReplicaManager, controller: Controller) {
    let mut metadata = controller.watch_metadata_version();
    let mut leaders = controller.leaders().subscribe();
    loop {
        tokio::time::sleep(DEBOUNCE_DELAY).await;
        metadata.mark_unchanged();
        leaders.mark_unchanged();

        let snapshot = controller.metadata();
        manager
            .hosted_replicas()
            .into_values()
            .filter_map(|hosted| hosted.handle)
            .for_each(|handle| sync_queues(&handle, &snapshot));

        tokio::select! {
            biased;
            result = metadata.changed() => if result.is_err() { return },
            result = leaders.changed() => if result.is_err() { return },
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
    }
}

/// Sends a partition's replica, if it is the leader, the queues of its topic.
pub(super) fn sync_queues(handle: &Handle, metadata: &Metadata) {
    if let Some(topic) = metadata.topic(handle.partition().topic).filter(|_| handle.watermarks().role == Role::Leader) {
        handle.reconcile_queues(topic.settings.queues().map(|(_, queue)| queue), metadata.version);
    }
}

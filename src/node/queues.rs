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
const GATHER: Duration = Duration::from_millis(10);
/// The interval at which all leaders are sent their queues again, to make up for failed proposals.
const AGAIN: Duration = Duration::from_secs(5);

/// Sends leaders their topics' queues, for as long as the node runs.
pub(super) async fn run(manager: ReplicaManager, controller: Controller) {
    let mut metadata = controller.changed();
    let mut leaders = controller.leaders().changed();
    loop {
        tokio::time::sleep(GATHER).await;
        metadata.mark_unchanged();
        leaders.mark_unchanged();

        let known = controller.metadata();
        manager.all().into_values().filter_map(|hosted| hosted.handle).for_each(|handle| tell(&handle, &known));

        tokio::select! {
            biased;
            gone = metadata.changed() => if gone.is_err() { return },
            gone = leaders.changed() => if gone.is_err() { return },
            () = tokio::time::sleep(AGAIN) => {}
        }
    }
}

/// Sends a partition's replica, if it is the leader, the queues of its topic.
pub(super) fn tell(handle: &Handle, metadata: &Metadata) {
    if let Some(topic) = metadata.topic(handle.partition().topic).filter(|_| handle.marks().role == Role::Leader) {
        handle.want_queues(topic.settings.queues().map(|(_, queue)| queue), metadata.version);
    }
}

//! Notifies the partition leaders on this node which work queues their topics have.
//!
//! Queues are topic settings in the controller, so a queue can be created in one step with its topic, and is deleted
//! with it. Each partition leader reads the queues from its own node's metadata and writes changes into the partition's
//! log. No broadcast to all partitions is needed, and a partition that is added later gets its queues from its first
//! leader.

use super::replicas::ReplicaManager;
use highwater_broker::{controller::Controller, partition::Role};
use highwater_protocol::limits;
use std::time::Duration;

/// The delay during which changes of metadata and leaders are batched. It also covers a replica that reports its own
/// leadership just after the node has learnt of it.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// The interval at which all leaders are sent their queues again, to make up for failed proposals.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of an attempt to raise the cluster's feature level.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends leaders their topics' queues, for as long as the node runs.
pub(super) async fn run(manager: ReplicaManager, controller: Controller) {
    let mut metadata = controller.watch_metadata_version();
    let mut leaders = controller.leaders().subscribe();
    loop {
        tokio::time::sleep(controller.leaders().coalescing_delay(DEBOUNCE_DELAY)).await;
        metadata.mark_unchanged();
        leaders.mark_unchanged();

        let snapshot = controller.metadata();
        let feature_level = controller.feature_level();
        for handle in manager.partitions().all().values().filter(|handle| handle.watermarks().role == Role::Leader) {
            handle.reconcile_queues(&snapshot, feature_level);
        }

        // Queues from an older release get the current rules once all nodes are upgraded. Until then this fails at once.
        if feature_level < limits::QUEUE_UPGRADE_SINCE
            && snapshot.topics.values().any(|topic| topic.settings.queue_count() > 0)
            && controller.ensure_feature_level(limits::QUEUE_UPGRADE_SINCE, FEATURE_LEVEL_TIMEOUT).await.is_ok()
        {
            continue;
        }

        tokio::select! {
            biased;
            result = metadata.changed() => if result.is_err() { return },
            result = leaders.changed() => if result.is_err() { return },
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
    }
}

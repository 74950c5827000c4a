//! Notifies the partition leaders on this node which work queues and which deduplication window their topics have.
//!
//! Queues are topic settings in the controller, so a queue can be created in one step with its topic, and is deleted
//! with it. Each partition leader reads the queues from its own node's metadata and writes changes into the partition's
//! log. No broadcast to all partitions is needed, and a partition that is added later gets its queues from its first
//! leader.

use super::replicas::ReplicaManager;
use highwater_broker::{
    controller::{Controller, machine::Settings},
    partition::{Role, Scan, Scans, Watermarks, machine::DedupWindow},
};
use highwater_protocol::{clock, types::TopicPartition};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The interval at which a leader is sent its queues again, to make up for failed proposals. It doubles up to a
/// maximum while nothing changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const RESYNC_INTERVAL_MAX: Duration = Duration::from_secs(80);

/// What a leader was last sent.
struct Sent {
    /// Its epoch, whether it was ready, and the cluster's feature level.
    state: (u64, bool, u32),
    settings: Settings,
    window: DedupWindow,
    at: Instant,
    interval: Duration,
}

/// Sends leaders their topics' queues, for as long as the node runs.
pub(super) async fn run(manager: ReplicaManager, controller: Controller) {
    let mut scans = Scans::new(&controller);
    let mut scan = Scan::All;
    let mut sent = BTreeMap::<TopicPartition, Sent>::new();
    loop {
        let snapshot = controller.metadata();
        let feature_level = controller.feature_level();
        let default_window = snapshot.dedup_window(&Settings::default());
        let now = clock::now();
        let hosted = manager.partitions().all();
        if sent.len() > hosted.len() {
            sent.retain(|partition, _| hosted.contains_key(partition));
        }
        let selected: Vec<_> = match &scan {
            Scan::All => hosted.iter().collect(),
            Scan::Only(partitions) => {
                partitions.iter().filter_map(|partition| hosted.get_key_value(partition)).collect()
            }
        };
        for (partition, handle) in selected {
            let Watermarks { role: Role::Leader, epoch, ready, .. } = handle.watermarks() else { continue };
            let Some(topic) = snapshot.topic(partition.topic) else { continue };
            let state = (epoch, ready, feature_level);
            let interval = match sent.get(partition).filter(|it| it.state == state && it.settings == topic.settings) {
                Some(last) if now < last.at + last.interval => continue,
                Some(last) => (last.interval * 2).min(RESYNC_INTERVAL_MAX),
                None => RESYNC_INTERVAL,
            };
            handle.reconcile_queues(&snapshot, feature_level);

            // Most partitions have no ids, and are not woken for them.
            let window = snapshot.dedup_window(&topic.settings);
            if window != default_window || sent.get(partition).is_some_and(|last| last.window != window) {
                handle.set_dedup_window(window);
            }
            sent.insert(*partition, Sent { state, settings: topic.settings.clone(), window, at: now, interval });
        }
        drop(hosted);

        let Some(next) = scans.wait(controller.leaders().coalescing_delay(Duration::ZERO)).await else { return };
        scan = next;
    }
}

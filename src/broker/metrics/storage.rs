//! Metrics of this node's stored data: damage, background work, scrubs and rebuilds.

use super::SampledGauges;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

/// Metric labels that name a damaged range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EncodeLabelSet)]
pub struct DamageLabels {
    /// `TOPIC/PARTITION`, `controller` or `group coordinator N`.
    pub raft_group: String,
    /// The first and the last damaged offset, as in `7-9`; or `none` or `unknown`.
    pub offsets: String,
    /// `repairing` or `lost`.
    pub state: &'static str,
}

/// Metric label that names a background task.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TaskLabel {
    /// The task's [name](highwater_protocol::api::BackgroundTask::name).
    pub task: &'static str,
}

/// The metric families of a node's storage. Each is described where it is registered.
#[derive(Debug, Default)]
#[allow(missing_docs, reason = "the help texts below describe the fields")]
pub struct StorageMetrics {
    pub damaged_ranges: Gauge,
    pub lost_ranges: Gauge,
    pub damaged_offsets: SampledGauges<DamageLabels>,
    pub damage_found: Counter,
    pub damage_repaired: Counter,
    pub reads_from_peers: Counter,
    pub background_task_behind: SampledGauges<TaskLabel>,
    pub disk_free_inodes: Gauge,
    pub scrub_bytes: Counter,
    pub scrub_remaining_bytes: Gauge,
    pub scrub_completed_timestamp_seconds: Gauge,
    pub rebuild_copied_bytes: Gauge,
    pub rebuild_remaining_bytes: Gauge,
    pub rebuild_bytes_per_second: Gauge,
    pub rebuild_remaining_seconds: Gauge,
    pub catch_up_throttle_bytes_per_second: Gauge,
}

impl StorageMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Free inodes on the data directory's file system; -1 if it has no limit";
        registry.register("disk_free_inodes", help, self.disk_free_inodes.clone());
        let help = "1 while a background task is behind: wal, recycler, retention, compaction or scrub";
        registry.register("background_task_behind", help, self.background_task_behind.clone());

        let help = "Damaged ranges on this node, including the lost ones";
        registry.register("damaged_ranges", help, self.damaged_ranges.clone());
        let help = "Damaged ranges on this node of which no replica has an intact copy";
        registry.register("lost_ranges", help, self.lost_ranges.clone());
        let help = "Damaged ranges on this node by their offsets, for at most 100 of them";
        registry.register("damaged_offsets", help, self.damaged_offsets.clone());
        registry.register("damage_found", "Times that damaged data was found", self.damage_found.clone());
        registry.register("damage_repaired", "Times that damaged data was repaired", self.damage_repaired.clone());
        let help = "Reads of damaged ranges that another replica has served";
        registry.register("reads_from_peers", help, self.reads_from_peers.clone());

        registry.register("scrub_bytes", "Bytes that the scrubber has read", self.scrub_bytes.clone());
        let mut gauge = |name: &str, help: &str, gauge: &Gauge| registry.register(name, help, gauge.clone());
        gauge("scrub_remaining_bytes", "Bytes that the running scrub has yet to read", &self.scrub_remaining_bytes);
        let help = "End of the last complete scrub, in seconds since the Unix epoch; 0 before the first";
        gauge("scrub_completed_timestamp_seconds", help, &self.scrub_completed_timestamp_seconds);

        gauge("rebuild_copied_bytes", "Bytes that the running rebuild has copied", &self.rebuild_copied_bytes);
        let help = "Bytes that the running rebuild has yet to copy";
        gauge("rebuild_remaining_bytes", help, &self.rebuild_remaining_bytes);
        gauge("rebuild_bytes_per_second", "Recent rate of the running rebuild", &self.rebuild_bytes_per_second);
        let help = "Estimated time left for the running rebuild; -1 if it is unknown";
        gauge("rebuild_remaining_seconds", help, &self.rebuild_remaining_seconds);
        let help = "Limit on what this node sends to replicas that lag or are being rebuilt; 0 if there is none";
        gauge("catch_up_throttle_bytes_per_second", help, &self.catch_up_throttle_bytes_per_second);
    }
}

//! Metrics of tiered storage: this node's requests to the bucket, and the partitions that it leads.

use super::{SampledGauges, TopicLabel};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// Metric labels of a request to the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StoreRequestLabels {
    /// `put`, `get`, `list` or `delete`.
    pub operation: &'static str,
    /// `ok` or `error`.
    pub result: &'static str,
}

/// The metric families of tiered storage. Each is described where it is registered.
#[derive(Debug, Default)]
#[allow(missing_docs, reason = "the help texts below describe the fields")]
pub struct ArchiveMetrics {
    pub requests: Family<StoreRequestLabels, Counter>,
    pub uploaded_bytes: Counter,
    pub downloaded_bytes: Counter,
    pub topic_bytes: SampledGauges<TopicLabel>,
    pub pending_bytes: Gauge,
    pub cache_bytes: Gauge,
    pub manifest_timestamp_seconds: Gauge,
    pub restorable_timestamp_seconds: Gauge,
    pub problems: Gauge,
}

impl ArchiveMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Requests to the bucket, without their retries; a listing counts once per 1,000 objects";
        registry.register("archive_requests", help, self.requests.clone());
        registry.register("archive_uploaded_bytes", "Bytes written to the bucket", self.uploaded_bytes.clone());
        registry.register("archive_downloaded_bytes", "Bytes read from the bucket", self.downloaded_bytes.clone());
        let help = "Size of the objects of the partitions led by this node";
        registry.register("archive_topic_bytes", help, self.topic_bytes.clone());
        let help = "Bytes of tiered partitions led by this node that are not archived yet, and so must stay on disk";
        registry.register("archive_pending_bytes", help, self.pending_bytes.clone());
        registry.register("archive_cache_bytes", "Memory that downloaded records take", self.cache_bytes.clone());
        let help = "Time of this node's last manifest; 0 before the first";
        registry.register("archive_manifest_timestamp_seconds", help, self.manifest_timestamp_seconds.clone());
        let help =
            "Time up to which the partitions led by this node can be restored; -1 if there is none, 0 without tiering";
        registry.register("archive_restorable_timestamp_seconds", help, self.restorable_timestamp_seconds.clone());
        let help = "Problems with the bucket that this node reports, such as failing uploads or damaged objects";
        registry.register("archive_problems", help, self.problems.clone());
    }
}

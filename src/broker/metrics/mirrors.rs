//! Metrics of the mirrored partitions that this node leads.

use super::SampledGauges;
use prometheus_client::{encoding::EncodeLabelSet, registry::Registry};

/// Metric label that names a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct MirrorLabel {
    /// The mirror's name.
    pub mirror: String,
}

/// Metric labels that name a topic of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct MirroredTopicLabels {
    /// The mirror's name.
    pub mirror: String,
    /// The topic's name.
    pub topic: String,
}

/// The metric families of mirrors. Each is described where it is registered.
#[derive(Debug, Default)]
#[allow(missing_docs, reason = "the help texts below describe the fields")]
pub struct MirrorMetrics {
    pub lag_records: SampledGauges<MirroredTopicLabels>,
    pub fetch_age_seconds: SampledGauges<MirrorLabel>,
    pub problems: SampledGauges<MirrorLabel>,
}

impl MirrorMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Offsets that the source has and the partitions led by this node lack, as of their last fetch";
        registry.register("mirror_lag_records", help, self.lag_records.clone());
        let help = "Longest time since a partition led by this node was fetched successfully, also while paused";
        registry.register("mirror_fetch_age_seconds", help, self.fetch_age_seconds.clone());
        let help = "Problems of a mirror that this node reports, such as stalled or diverged partitions";
        registry.register("mirror_problems", help, self.problems.clone());
    }
}

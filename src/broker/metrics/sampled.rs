//! Gauges whose series come and go with the things that they describe, such as topics and consumer groups.

use arc_swap::ArcSwap;
use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder},
    metrics::MetricType,
};
use std::{fmt, sync::Arc};

/// A family of gauges that its writer replaces as a whole, so that no scrape sees it partly filled. Clones share the
/// same values.
#[derive(Clone, Debug)]
pub struct SampledGauges<L>(Arc<ArcSwap<Vec<(L, u64)>>>);

impl<L> Default for SampledGauges<L> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<L> SampledGauges<L> {
    /// Returns the sum of all series.
    pub(crate) fn sum(&self) -> u64 {
        self.0.load().iter().fold(0, |sum, (_, value)| sum.saturating_add(*value))
    }

    /// Replaces all series. No two may have the same labels.
    pub fn replace(&self, series: impl IntoIterator<Item = (L, u64)>) {
        self.0.store(Arc::new(series.into_iter().collect()));
    }
}

impl<L: EncodeLabelSet> EncodeMetric for SampledGauges<L> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, value) in self.0.load_full().iter() {
            encoder.encode_family(labels)?.encode_gauge(&i64::try_from(*value).unwrap_or(i64::MAX))?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }

    fn is_empty(&self) -> bool {
        self.0.load().is_empty()
    }
}

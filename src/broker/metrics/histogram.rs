//! A histogram of durations that threads update without a lock.

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::MetricType,
};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Upper bounds of the buckets, in seconds: a flush of a fast disk is at the lower end, an election at the upper.
const BOUNDS: [f64; 18] = {
    let mut bounds = [0.000_1; 18];
    let mut index = 1;
    while index < bounds.len() - 1 {
        bounds[index] = 2.0 * bounds[index - 1];
        index += 1;
    }
    bounds[index] = f64::INFINITY;
    bounds
};

/// A histogram whose buckets double from 0.1 ms to 6.5 s. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct LatencyHistogram(Arc<Buckets>);

#[derive(Debug, Default)]
struct Buckets {
    counts: [AtomicU64; BOUNDS.len()],
    sum_micros: AtomicU64,
}

impl LatencyHistogram {
    /// Records a duration.
    pub fn observe(&self, seconds: f64) {
        #[expect(clippy::cast_possible_truncation, reason = "the value is rounded, and the cast saturates")]
        let micros = (seconds * 1e6).round() as u64;
        self.0.counts[BOUNDS.partition_point(|bound| *bound < seconds)].fetch_add(1, Relaxed);
        self.0.sum_micros.fetch_add(micros, Relaxed);
    }

    /// Returns the number of durations in each bucket.
    pub(crate) fn counts(&self) -> Vec<u64> {
        self.0.counts.iter().map(|count| count.load(Relaxed)).collect()
    }

    /// Whether any duration was recorded.
    pub(super) fn has_samples(&self) -> bool {
        self.0.counts.iter().any(|count| count.load(Relaxed) > 0)
    }
}

impl EncodeMetric for LatencyHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let buckets: Vec<_> = BOUNDS.into_iter().zip(self.0.counts.iter().map(|count| count.load(Relaxed))).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = self.0.sum_micros.load(Relaxed) as f64 / 1e6;
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{
        encoding::text,
        metrics::histogram::{Histogram, exponential_buckets},
        registry::{Metric, Registry},
    };

    fn encode(metric: impl Metric) -> String {
        let mut registry = Registry::default();
        registry.register("latency", "Latency", metric);
        let mut out = String::new();
        text::encode(&mut out, &registry).unwrap();
        out
    }

    /// Queries select buckets by the text of their bounds, which earlier releases took from the library's histogram.
    #[test]
    fn latency_histogram_is_encoded_like_the_library_histogram() {
        let ours = LatencyHistogram::default();
        let library = Histogram::new(exponential_buckets(0.000_1, 2.0, 17));
        for seconds in [0.0, 0.015_625, 0.25, 0.25, 6.5, 7.0, 300.0] {
            ours.observe(seconds);
            library.observe(seconds);
        }
        assert_eq!(encode(ours), encode(library));
    }
}

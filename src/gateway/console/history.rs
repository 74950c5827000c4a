//! The recent throughput, latency and lag of the whole cluster.
//!
//! One task per console samples the nodes' counters, so the cost depends neither on the number of open pages nor on the
//! number of topics. A sample that lacks the share of a node is marked as partial, and the charts show a gap for it.

use super::{
    activity::{ActivityRecorder, covers_all_partitions},
    model::{History, Sample},
};
use highwater_broker::runtime::Env;
use highwater_protocol::{
    api::{NodeResources, Statistics},
    clock,
    types::NodeId,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

const INTERVAL_MS: u64 = 2_000;
/// The samples of 15 minutes, which take 40 KB.
const SAMPLES_MAX: usize = 450;
/// The timeout for a node's counters.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(INTERVAL_MS / 2);
/// The end of the first bucket of [`Statistics::produce_latencies`].
const FIRST_BUCKET_MS: f64 = 0.1;

/// What a console has recorded.
#[derive(Default)]
pub(super) struct Recorder {
    /// The samples, oldest first.
    samples: Mutex<VecDeque<Sample>>,
    /// The disk and memory of the nodes that responded last time.
    resources: Mutex<BTreeMap<NodeId, NodeResources>>,
    pub(super) activity: ActivityRecorder,
}

/// The latest counters of each node, with their time.
type Readings = BTreeMap<NodeId, (Instant, Statistics)>;

impl Recorder {
    /// Takes samples for as long as it is polled.
    pub(super) async fn run<F: Future<Output = BTreeMap<NodeId, Statistics>>>(
        &self,
        read_counters: impl Fn(Duration) -> F,
        env: Env,
    ) {
        let mut readings = Readings::new();
        loop {
            let now = clock::now();
            let is_first = readings.is_empty();
            let counters = read_counters(REQUEST_TIMEOUT).await;
            *self.resources.lock() = counters.iter().filter_map(|(node, it)| Some((*node, it.resources?))).collect();
            let sample = sample(&mut readings, counters, now);
            if !is_first {
                let mut samples = self.samples.lock();
                if samples.len() >= SAMPLES_MAX {
                    samples.pop_front();
                }
                samples.push_back(Sample { time_ms: env.now_ms(), ..sample });
            }
            tokio::time::sleep_until(now + Duration::from_millis(INTERVAL_MS)).await;
        }
    }

    pub(super) fn after(&self, time_ms: u64) -> History {
        let samples = self.samples.lock().iter().filter(|sample| sample.time_ms > time_ms).cloned().collect();
        History { interval_ms: INTERVAL_MS, samples }
    }

    pub(super) fn resources(&self) -> BTreeMap<NodeId, NodeResources> {
        self.resources.lock().clone()
    }
}

/// Computes the rates since `readings`, and replaces those.
fn sample(readings: &mut Readings, counters: BTreeMap<NodeId, Statistics>, now: Instant) -> Sample {
    // A node has no rates before its second reading.
    let measured = counters.iter().filter(|(node, _)| readings.contains_key(*node));
    let is_partial = !covers_all_partitions(measured.map(|(_, it)| it.coverage.as_ref()));
    let is_lag_partial = !covers_all_coordinators(&counters);
    let mut sample = Sample { nodes: counters.len() as u64, is_partial, is_lag_partial, ..Sample::default() };
    let mut latencies: Vec<u64> = Vec::new();

    for (node, new) in counters {
        sample.lag_records = sample.lag_records.saturating_add(new.lag_records);
        let Some((then, old)) = readings.insert(node, (now, new.clone())) else { continue };
        // A counter that has fallen belongs to a new process.
        let has_restarted = new.produce_bytes < old.produce_bytes || new.fetch_bytes < old.fetch_bytes;
        let old = if has_restarted { Statistics::default() } else { old };

        let rate = |new: u64, old: u64| new.saturating_sub(old) as f64 / (now - then).as_secs_f64();
        sample.produce_records_per_s += rate(new.produce_records, old.produce_records);
        sample.produce_bytes_per_s += rate(new.produce_bytes, old.produce_bytes);
        sample.fetch_bytes_per_s += rate(new.fetch_bytes, old.fetch_bytes);

        latencies.resize(latencies.len().max(new.produce_latencies.len()), 0);
        for (bucket, count) in new.produce_latencies.iter().enumerate() {
            latencies[bucket] += count.saturating_sub(old.produce_latencies.get(bucket).copied().unwrap_or(0));
        }
    }

    Sample { produce_p50_ms: quantile(&latencies, 0.5), produce_p99_ms: quantile(&latencies, 0.99), ..sample }
}

/// Whether the lag of each consumer group is in these counters exactly once.
fn covers_all_coordinators(counters: &BTreeMap<NodeId, Statistics>) -> bool {
    let coverages = || counters.values().map(|it| it.coverage.as_ref());
    // An older release does not name its coordinators.
    if coverages().any(|coverage| coverage.is_none()) {
        return covers_all_partitions(coverages());
    }

    let mut measured: Vec<u64> = coverages().flatten().flat_map(|it| it.lag_coordinators.iter().copied()).collect();
    measured.sort_unstable();
    let total = coverages().flatten().map(|it| it.cluster_coordinators).max();
    total.is_some_and(|total| total > 0 && measured.into_iter().eq(1..=total))
}

/// Estimates a quantile by linear interpolation within its bucket.
fn quantile(buckets: &[u64], quantile: f64) -> Option<f64> {
    let mut rank = buckets.iter().sum::<u64>() as f64 * quantile;
    let (mut start, mut end) = (0.0, FIRST_BUCKET_MS);
    for count in buckets.iter().map(|count| *count as f64) {
        if count > 0.0 && rank <= count {
            return Some(start + (end - start) * rank / count);
        }
        rank -= count;
        (start, end) = (end, 2.0 * end);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{api::Coverage, construct};

    #[test]
    fn console_sample_is_partial_until_the_remaining_nodes_have_taken_over() {
        let mut readings = Readings::new();
        let mut now = clock::now();
        // Each node is given with the partitions that it leads, and the coordinators whose lag it has measured.
        let mut gaps = |nodes: &[(u64, &[u64])]| {
            let cluster = construct!(Coverage { cluster_nodes: 2, cluster_partitions: 4, cluster_coordinators: 2 });
            let counters = (1..).zip(nodes).map(|(node, (led, lag))| {
                let coverage =
                    construct!(Coverage { led_partitions: *led, lag_coordinators: lag.to_vec(), ..cluster.clone() });
                (NodeId(node), construct!(Statistics { coverage: Some(coverage) }))
            });
            now += Duration::from_secs(2);
            let sample = sample(&mut readings, counters.collect(), now);
            (sample.is_partial, sample.is_lag_partial)
        };
        assert_eq!(gaps(&[(2, &[1]), (2, &[2])]), (true, false));
        assert_eq!(gaps(&[(2, &[1]), (2, &[2])]), (false, false));
        assert_eq!(gaps(&[(2, &[1])]), (true, true));
        assert_eq!(gaps(&[(4, &[1, 2])]), (false, false));
        assert_eq!(gaps(&[(4, &[1, 2]), (0, &[2])]), (false, true));
        assert_eq!(gaps(&[]), (true, true));
    }

    #[test]
    fn console_sample_adds_up_nodes_and_counts_a_restarted_node_from_zero() {
        let counters = |bytes: [u64; 2]| -> BTreeMap<_, _> {
            let of = |bytes| {
                construct!(Statistics {
                    produce_bytes: bytes,
                    produce_latencies: vec![0, bytes],
                    ..Statistics::default()
                })
            };
            [(NodeId(1), of(bytes[0])), (NodeId(2), of(bytes[1]))].into()
        };
        let start = clock::now();
        let mut readings = Readings::new();
        assert_eq!(sample(&mut readings, counters([100, 500]), start).produce_p50_ms, None);

        let second = sample(&mut readings, counters([140, 20]), start + Duration::from_secs(2));
        assert_eq!(second.produce_bytes_per_s, 30.0);
        assert!(second.produce_p50_ms.is_some_and(|median| (median - 0.15).abs() < 1e-9));
    }
}

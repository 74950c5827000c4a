//! The recent throughput, latency and lag of the whole cluster.
//!
//! One task per console samples the nodes' counters, so the cost depends neither on the number of open pages nor on the
//! number of topics.

use super::model::{History, Sample};
use highwater_broker::runtime::Env;
use highwater_protocol::{api::Statistics, clock, types::NodeId};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

const INTERVAL_MS: u64 = 2_000;
/// The samples of 15 minutes, which take 36 KB.
const SAMPLES_MAX: usize = 450;
/// The timeout for a node's counters.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(INTERVAL_MS / 2);
/// The end of the first bucket of [`Statistics::produce_latencies`].
const FIRST_BUCKET_MS: f64 = 0.1;

/// The samples, oldest first.
#[derive(Default)]
pub(super) struct Recorder(Mutex<VecDeque<Sample>>);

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
            let sample = sample(&mut readings, read_counters(REQUEST_TIMEOUT).await, now);
            if !is_first {
                let mut samples = self.0.lock();
                if samples.len() >= SAMPLES_MAX {
                    samples.pop_front();
                }
                samples.push_back(Sample { time_ms: env.now_ms(), ..sample });
            }
            tokio::time::sleep_until(now + Duration::from_millis(INTERVAL_MS)).await;
        }
    }

    pub(super) fn after(&self, time_ms: u64) -> History {
        let samples = self.0.lock().iter().filter(|sample| sample.time_ms > time_ms).cloned().collect();
        History { interval_ms: INTERVAL_MS, samples }
    }
}

/// Computes the rates since `readings`, and replaces those.
fn sample(readings: &mut Readings, counters: BTreeMap<NodeId, Statistics>, now: Instant) -> Sample {
    let mut sample = Sample { nodes: counters.len() as u64, ..Sample::default() };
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
    use highwater_protocol::construct;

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

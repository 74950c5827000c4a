//! Closed-loop load for benchmarks: each of a fixed number of senders awaits its acknowledgement, then sends again.

use super::{costs::Costs, probe::DiskLatency, usage::ResourceUsage};
use crate::error_with_advice;
use hdrhistogram::Histogram;
use highwater_client::{Client, Producer, Record};
use highwater_protocol::clock;
use serde::{Deserialize, Serialize};
use std::{cell::RefCell, future::Future, rc::Rc, time::Duration};
use tokio::time::Instant;

/// Results of one run, under the same JSON keys that the benchmarks of other brokers print.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RunResult {
    #[serde(flatten)]
    pub(super) params: RunParams,
    pub(super) acks_per_s: f64,
    pub(super) mb_per_s: f64,
    #[serde(flatten)]
    pub(super) latency: Quantiles,
    pub(super) errors: u64,
    /// The first error's message.
    #[serde(skip)]
    pub(super) first_error: Option<String>,
    pub(super) gap_ms: f64,
    /// Seconds of CPU time per 10^9 bytes of records, summed over all nodes and the client; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cpu_s_per_gb: Option<f64>,
    /// Highest resident memory of any node after the run, in megabytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) node_rss_mb: Option<f64>,
    /// Highest resident memory of any node before the first run, in megabytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) node_idle_rss_mb: Option<f64>,
    /// Size of the executable, in megabytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) binary_mb: Option<f64>,
    /// Mean bytes of record values per batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) batch_bytes: Option<f64>,
    /// Latency of an append and sync on the disk alone, measured just before the benchmark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) disk: Option<DiskLatency>,
    /// Costs per record and thread; only with `--costs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) costs: Option<Costs>,
}

/// The parameters of a run, reported with its results.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RunParams {
    pub(super) peer: String,
    pub(super) inflight: usize,
    pub(super) size: usize,
    pub(super) partitions: u32,
    pub(super) replicas: u32,
}

/// Latency quantiles, in milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Quantiles {
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) p999_ms: f64,
    pub(super) max_ms: f64,
}

impl Quantiles {
    pub(super) fn from_histogram(micros: &Histogram<u64>) -> Self {
        let ms = |quantile| micros.value_at_quantile(quantile) as f64 / 1e3;
        Self { p50_ms: ms(0.5), p99_ms: ms(0.99), p999_ms: ms(0.999), max_ms: ms(1.0) }
    }
}

/// Creates a histogram of latencies in microseconds, up to ten minutes.
pub(super) fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("histogram bounds and precision are valid")
}

pub(super) fn record_latency(micros: &mut Histogram<u64>, latency: Duration) {
    micros.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
}

struct RunStats {
    latency_micros: Histogram<u64>,
    errors: u64,
    first_error: Option<String>,
    last_ack_at: Instant,
    ack_gap_max: Duration,
}

impl RunStats {
    fn record_error(&mut self, error: String) {
        self.errors += 1;
        self.first_error.get_or_insert(error);
    }
}

/// A sender's delay after an error, so that immediate rejections starve neither other senders nor signal handling.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// Calls `send(task)` in a loop from `params.inflight` tasks for `warm_up + duration`. Only sends that finish after the
/// warm-up are counted, but all errors are. At the end `flush` sends the records still waiting for their batch to fill.
pub(super) async fn run<F>(
    params: RunParams,
    warm_up: Duration,
    duration: Duration,
    sample_usage: impl Fn() -> Option<ResourceUsage> + 'static,
    flush: impl Future<Output = ()>,
    send: impl Fn(usize) -> F + 'static,
) -> RunResult
where
    F: Future<Output = Result<(), String>> + 'static,
{
    let start = clock::now();
    let measure_from = start + warm_up;
    let end = start + warm_up + duration;
    let stats = Rc::new(RefCell::new(RunStats {
        latency_micros: new_histogram(),
        errors: 0,
        first_error: None,
        last_ack_at: start,
        ack_gap_max: Duration::ZERO,
    }));

    let send = Rc::new(send);
    let tasks = tokio::task::LocalSet::new();
    for task in 0..params.inflight {
        let send = send.clone();
        let stats = stats.clone();
        tasks.spawn_local(async move {
            while clock::now() < end {
                let sent_at = clock::now();
                let outcome = send(task).await;
                let now = clock::now();
                if let Err(error) = outcome {
                    stats.borrow_mut().record_error(error);
                    tokio::time::sleep(ERROR_BACKOFF).await;
                    continue;
                }

                let mut stats = stats.borrow_mut();
                if now > measure_from && now <= end {
                    stats.ack_gap_max = stats.ack_gap_max.max(now - stats.last_ack_at);
                    record_latency(&mut stats.latency_micros, now - sent_at);
                }
                stats.last_ack_at = now;
            }
        });
    }

    let (before, after) = tasks
        .run_until(async {
            tokio::time::sleep_until(measure_from).await;
            let before = sample_usage();
            tokio::time::sleep_until(end).await;
            let after = sample_usage();
            flush.await;
            (before, after)
        })
        .await;
    tasks.await;

    let seconds = duration.as_secs_f64();
    let stats = stats.borrow();
    let acks = stats.latency_micros.len() as f64;
    let size = params.size as f64;
    let cpu_s = after.zip(before).map(|(after, before)| after.cpu_s - before.cpu_s).filter(|_| acks > 0.0);

    RunResult {
        params,
        acks_per_s: acks / seconds,
        mb_per_s: acks * size / seconds / 1e6,
        latency: Quantiles::from_histogram(&stats.latency_micros),
        errors: stats.errors,
        first_error: stats.first_error.clone(),
        gap_ms: stats.ack_gap_max.as_secs_f64() * 1e3,
        cpu_s_per_gb: cpu_s.map(|cpu_s| cpu_s / (acks * size / 1e9)),
        node_rss_mb: after.map(|after| after.node_rss_mb),
        ..RunResult::default()
    }
}

/// Sends a record, and waits for its acknowledgement.
pub(super) async fn publish(producer: Producer, record: Record) -> Result<(), String> {
    let receipt = producer.send(record).await.map_err(|error| error_with_advice(error).to_string())?;
    receipt.await.map(drop).map_err(|error| error_with_advice(error).to_string())
}

/// Measures the rate and latency of `inflight` tasks that publish `record(task)`. Fails if any record fails.
pub(super) async fn produce(
    client: &Client,
    inflight: usize,
    warm_up: Duration,
    duration: Duration,
    record: impl Fn(usize) -> Record + 'static,
) -> anyhow::Result<RunResult> {
    let producer = client.producer().linger(Duration::ZERO).build();
    let sender = producer.clone();
    let send = move |task| publish(sender.clone(), record(task));

    let result = run(RunParams { inflight, ..RunParams::default() }, warm_up, duration, || None, async {}, send).await;
    producer.close().await.map_err(error_with_advice)?;
    match &result.first_error {
        Some(error) => anyhow::bail!("a record failed: {error}"),
        None => Ok(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn benchmark_counts_errors_of_one_sender_while_other_senders_continue() {
        let params = RunParams { peer: "highwater".into(), inflight: 2, size: 100, partitions: 1, replicas: 1 };
        let send = |task: usize| async move {
            tokio::time::sleep(Duration::from_millis(5)).await;
            if task == 0 { Err("disk full".to_owned()) } else { Ok(()) }
        };
        let second = Duration::from_secs(1);
        let result = run(params, Duration::ZERO, second, || None, async {}, send).await;
        // One task is acknowledged every 5 ms; the other is rejected after 5 ms, and backs off for 10 ms more.
        assert!((150.0..=201.0).contains(&result.acks_per_s), "{result:?}");
        assert!((50..=70).contains(&result.errors), "{result:?}");
        assert_eq!(result.first_error.as_deref(), Some("disk full"));
    }

    /// Runs on the real clock, because virtual time does not advance while a task is runnable.
    #[tokio::test]
    async fn benchmark_can_be_cancelled_even_when_every_send_fails_immediately() {
        let params = RunParams { peer: "highwater".into(), inflight: 64, size: 100, partitions: 1, replicas: 1 };
        let duration = Duration::from_secs(5);
        let failing_run =
            run(params, Duration::ZERO, duration, || None, async {}, |_| async { Err("too large".to_owned()) });
        assert!(tokio::time::timeout(Duration::from_millis(10), failing_run).await.is_err(), "the run never yielded");
    }
}

//! The time from a leader change to the first delivery, in partitions with a large schedule or a long history.

use super::{
    fixture::{Fixture, STALL_TIMEOUT, next_jobs, to_millis, wait_for_count},
    report::{Comparison, Samples, Target},
};
use crate::{bench::usage::NodeUsage, error_with_advice, output, time::now_ms};
use anyhow::Context as _;
use highwater_client::{Code, Failure, Job, Producer};
use highwater_protocol::{
    clock,
    types::{
        GroupName, QueueConfig, QueueMode, QueueSpec, TopicName,
        settings::{Setting, unset_queue},
    },
};
use std::{slice, time::Duration};
use tokio::time::Instant;

const TARGET: Option<Target> = Some(Target::RatioAtMost(2.0));
const MEMORY_TARGET: Option<Target> = Some(Target::ExcessAtMost(100.0));
/// Scheduled records fall due between this long from now and [`SCHEDULE_SPAN_MS`] later.
const SCHEDULE_START_MS: u64 = 3_600_000;
const SCHEDULE_SPAN_MS: u64 = 30 * 86_400_000;
/// Pause before a leader change, in which followers catch up and workers send their requests.
const SETTLE_TIME: Duration = Duration::from_millis(200);
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// A topic and its schedule.
struct Schedule {
    destination: TopicName,
    topic: TopicName,
}

pub(super) async fn measure_scheduled(fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
    let records = fixture.records;
    let empty = Schedule::create(fixture, "empty").await?;
    let full = Schedule::create(fixture, "full").await?;
    let producer = fixture.prompt_producer();

    // Any records fill the nodes' caches and buffers; that memory is not the cost of scheduling.
    fixture.report_progress(format!("producing {}", output::pluralize(records, "plain record")));
    let filler = fixture.create_topic("filler", 1, None).await?;
    let plain = fixture.create_topic("plain", 1, None).await?;
    let ((), idle_mb) = with_peak_memory(fixture, async { Ok(()) }).await?;
    let (_, plain_mb) = with_peak_memory(fixture, async {
        if !idle_mb.is_empty() {
            fixture.fill_caches(&filler).await?;
        }
        // The header has no effect in a plain topic, and gives the records the size of scheduled ones.
        let due_ms = now_ms();
        fixture.produce((0..records).map(|number| fixture.record(&plain, number).deliver_at(&plain, due_ms))).await
    })
    .await?;

    let (mut comparisons, scheduled_mb) = with_peak_memory(fixture, async {
        fixture.report_progress(format!("scheduling {}", output::pluralize(records, "record")));
        full.fill(fixture).await?;

        let mut first = Samples::default();
        first.values.push(full.time_delivery(fixture, &producer, clock::now()).await?);
        first.baselines.push(empty.time_delivery(fixture, &producer, clock::now()).await?);

        let mut samples = Samples::default();
        for round in 1..=fixture.args.rounds {
            let baseline = empty.time_delivery(fixture, &producer, move_leader(fixture, &empty.topic).await?).await?;
            let value = full.time_delivery(fixture, &producer, move_leader(fixture, &full.topic).await?).await?;
            fixture.report_progress(format!("round {round}: {value:.0} ms, and {baseline:.0} ms without the records"));
            samples.baselines.push(baseline);
            samples.values.push(value);
        }
        Ok(vec![
            samples.compare("leader change to delivery, against an empty schedule", "ms", TARGET),
            first.compare("first delivery after scheduling, against an empty schedule", "ms", None),
        ])
    })
    .await?;
    producer.close().await.map_err(error_with_advice)?;

    if idle_mb.is_empty() {
        output::eprint_line("note: measuring the nodes' memory requires a `highwater dev` cluster on Linux");
    }
    comparisons.extend(compare_memory("against plain records", &scheduled_mb, &plain_mb, MEMORY_TARGET));
    comparisons.extend(compare_memory("against no records", &scheduled_mb, &idle_mb, None));
    Ok(comparisons)
}

impl Schedule {
    async fn create(fixture: &Fixture<'_>, role: &str) -> anyhow::Result<Self> {
        let destination = fixture.create_topic(role, 1, None).await?;
        let topic = fixture.client.admin().ensure_schedule(&destination).await.map_err(error_with_advice)?;
        fixture.record_count(&topic).await?;
        Ok(Self { destination, topic })
    }

    async fn fill(&self, fixture: &Fixture<'_>) -> anyhow::Result<()> {
        let env = highwater_raft::env::Env::real();
        let start_ms = now_ms() + SCHEDULE_START_MS;
        let record = |number: u64| {
            let delay_ms = match fixture.args.random {
                true => env.random_u64() % SCHEDULE_SPAN_MS,
                false => number * SCHEDULE_SPAN_MS / fixture.records,
            };
            fixture.record(&self.destination, number).deliver_at(&self.topic, start_ms + delay_ms)
        };
        fixture.produce((0..fixture.records).map(record)).await.map(drop)
    }

    /// Schedules a record for now, and returns the time from `since` to its delivery, in milliseconds.
    async fn time_delivery(&self, fixture: &Fixture<'_>, producer: &Producer, since: Instant) -> anyhow::Result<f64> {
        let delivered = fixture.record_count(&self.destination).await?;
        let record = fixture.unkeyed_record(&self.destination).deliver_at(&self.topic, now_ms());
        producer.send(record).await.map_err(error_with_advice)?.await.map_err(error_with_advice)?;

        fixture.wait_for_records(&self.destination, delivered + 1).await?;
        Ok(to_millis(clock::now() - since))
    }
}

/// Runs `work`, and returns with its result the highest resident memory of each node meanwhile, in megabytes. The list
/// is empty if the memory cannot be read.
async fn with_peak_memory<T>(
    fixture: &Fixture<'_>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, Vec<f64>)> {
    let cluster = fixture.context.find_cluster()?;
    let mut peaks: Vec<f64> = Vec::new();
    let mut sample = || {
        let nodes = NodeUsage::sample_all(&cluster).unwrap_or_default();
        peaks.resize(nodes.len().max(peaks.len()), 0.0);
        peaks.iter_mut().zip(nodes).for_each(|(peak, node)| *peak = peak.max(node.rss_mb));
    };

    let mut work = std::pin::pin!(work);
    let result = loop {
        let outcome = tokio::time::timeout(MEMORY_SAMPLE_INTERVAL, &mut work).await;
        sample();
        if let Ok(result) = outcome {
            break result?;
        }
    };
    Ok((result, peaks))
}

/// Compares the memory of the node that grew most.
fn compare_memory(against: &str, values: &[f64], baselines: &[f64], target: Option<Target>) -> Option<Comparison> {
    let (&value, &baseline) = values.iter().zip(baselines).max_by(|a, b| (a.0 - a.1).total_cmp(&(b.0 - b.1)))?;
    Some(Comparison { measurement: format!("peak memory of a node, {against}"), unit: "MB", value, baseline, target })
}

pub(super) async fn measure_old_record(fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
    fixture.report_progress(format!("producing {}", output::pluralize(fixture.records, "record")));
    let topic = fixture.create_topic("history", 1, None).await?;
    fixture.produce((0..=fixture.records).map(|number| fixture.unkeyed_record(&topic).key(number.to_string()))).await?;

    let mut comparisons = Vec::new();
    for mode in fixture.args.mode.map_or(vec![QueueMode::Any, QueueMode::Keyed], |mode| vec![mode]) {
        let mut samples = Samples::default();
        for round in 1..=fixture.args.rounds {
            let baseline = time_first_job(fixture, &topic, mode, format!("{mode}-{round}-without"), 0).await?;
            let value = time_first_job(fixture, &topic, mode, format!("{mode}-{round}-with"), 1).await?;
            fixture.report_progress(format!("{mode}, round {round}: {value:.0} ms, and {baseline:.0} ms without it"));
            samples.baselines.push(baseline);
            samples.values.push(value);
        }
        let measurement = format!("leader change to first job, mode {mode}, against no old record");
        comparisons.push(samples.compare(&measurement, "ms", TARGET));
    }
    Ok(comparisons)
}

/// Creates a queue in which the first `old_records` wait for a retry and all others are settled. Returns the time from
/// the start of a leader change until a worker has a new record, in milliseconds.
async fn time_first_job(
    fixture: &Fixture<'_>,
    topic: &TopicName,
    mode: QueueMode,
    queue: String,
    old_records: u64,
) -> anyhow::Result<f64> {
    let admin = fixture.client.admin();
    let group: GroupName = format!("bench-{queue}").parse()?;
    let config = QueueConfig::from(QueueSpec { mode, backoff_ms: 3_600_000, ..QueueSpec::default() });
    let created = vec![Setting::Queue(&group, &config).change()];
    admin.alter_topic(topic, created, 0).await.map_err(error_with_advice)?;

    // The partition's leader learns of the queue a moment later.
    let end = fixture.record_count(topic).await?;
    wait_for_count("records in the new queue", end, async || {
        match admin.describe_queue(&group, slice::from_ref(topic), None).await {
            Ok(states) => Ok(states.iter().map(|partition| partition.state.unsettled).sum()),
            Err(error) if error.code() == Some(Code::UnknownGroup) => Ok(0),
            Err(error) => Err(error_with_advice(error)),
        }
    })
    .await?;
    admin.purge_queue(&group, topic, 0, vec![(old_records, end)]).await.map_err(error_with_advice)?;

    let mut jobs =
        fixture.client.worker(group.clone()).topics([topic.clone()]).jobs().await.map_err(error_with_advice)?;
    for _ in 0..old_records {
        for job in next_jobs(&mut jobs, 1).await? {
            job.fail(Failure::again("failed by the benchmark")).await.map_err(error_with_advice)?;
        }
    }

    let producer = fixture.prompt_producer();
    let started = move_leader(fixture, topic).await?;
    drop(producer.send(fixture.unkeyed_record(topic).key("new")).await.map_err(error_with_advice)?);
    let first = next_jobs(&mut jobs, 1).await?;
    let time = clock::now() - started;

    anyhow::ensure!(first.iter().all(|job| job.record.offset == end), "the worker got a record other than the new one");
    Job::done_all(first).await.map_err(error_with_advice)?;
    jobs.close().await;
    producer.close().await.map_err(error_with_advice)?;
    admin.alter_topic(topic, vec![unset_queue(&group)], 0).await.map_err(error_with_advice)?;
    Ok(to_millis(time))
}

/// Transfers the leadership of a topic's first partition to its next replica. Returns when the successful request was
/// sent.
async fn move_leader(fixture: &Fixture<'_>, topic: &TopicName) -> anyhow::Result<Instant> {
    let admin = fixture.client.admin();
    let deadline = clock::now() + STALL_TIMEOUT;
    loop {
        tokio::time::sleep(SETTLE_TIME).await;
        let metadata = admin.describe_topic(topic).await.map_err(error_with_advice)?;
        let partition = metadata.partitions.first().context("the topic has no partition")?;
        anyhow::ensure!(partition.replicas.len() > 1, "a leader change requires a cluster of several nodes");

        // The cluster's own balancing may be moving the leader at the same time.
        let leader = partition.replicas.iter().position(|node| Some(*node) == partition.leader);
        let started = clock::now();
        let error = match leader.map(|index| partition.replicas[(index + 1) % partition.replicas.len()]) {
            Some(target) => match admin.transfer_leader(topic, 0, target).await {
                Ok(()) => return Ok(started),
                Err(error) => error_with_advice(error),
            },
            None => anyhow::anyhow!("topic {topic} has no leader"),
        };
        if clock::now() > deadline {
            return Err(error);
        }
    }
}

//! `bench compaction`: the time and memory that compacting a partition takes, and what it costs producers.

use super::{
    INFLIGHT_MAX, SECONDS_MAX, SetupArgs, load, parse_size, positive_integer_parser,
    report::{self, Comparison, Target},
    usage::NodeUsage,
    with_temp_topics,
};
use crate::{CommandContext, error_with_advice};
use bytes::Bytes;
use highwater_client::{Client, Record};
use highwater_protocol::{
    clock,
    types::{Position, TopicName, settings::Setting},
};
use std::{process::ExitCode, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WARM_UP: Duration = Duration::from_millis(500);
/// Time for the nodes to finish writing a topic's segments before it is compacted.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Partitions of the producers' topic; enough for every node of a small cluster to lead one.
const PRODUCER_PARTITIONS: u32 = 3;

/// Arguments of `bench compaction`.
#[derive(clap::Args)]
pub(crate) struct CompactionArgs {
    /// Number of records in the partition; a tenth as many are compacted for comparison
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(100..=10_000_000_000))]
    records: u64,
    /// Number of distinct keys, of which each record has a random one; the smaller partition has a tenth as many
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(10..))]
    keys: u64,
    /// Size of each record's value, in bytes
    #[arg(long, default_value_t = 100, value_parser = parse_size)]
    size: usize,
    /// Number of records that the producers keep in flight
    #[arg(long, default_value_t = 1_000, value_parser = positive_integer_parser(INFLIGHT_MAX))]
    inflight: usize,
    /// Seconds to measure the producers, with and without compaction
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
}

struct Benchmark<'a> {
    context: &'a CommandContext,
    args: &'a CompactionArgs,
    client: &'a Client,
}

/// Runs the benchmark, and deletes its topics whatever the result. A missed target is a result, not an error.
pub(super) async fn run(context: &CommandContext, client: &Client, args: CompactionArgs) -> anyhow::Result<ExitCode> {
    let setup = |partitions| SetupArgs { partitions, replicas: 0, size: args.size, probe_dir: None };
    let (single, spread) = (setup(1), setup(PRODUCER_PARTITIONS));

    let benchmark = Benchmark { context, args: &args, client };
    let measure = async |topics: Vec<(TopicName, u32)>| {
        Box::pin(benchmark.measure([0, 1, 2, 3].map(|index: usize| topics[index].0.clone()))).await
    };
    Box::pin(with_temp_topics(client, &[&single, &single, &single, &spread], measure)).await
}

impl Benchmark<'_> {
    async fn measure(&self, [small, large, beside, written]: [TopicName; 4]) -> anyhow::Result<ExitCode> {
        let CompactionArgs { records, keys, .. } = *self.args;
        self.fill(&small, records / 10, keys / 10).await?;
        let (small_ms, _) = self.compact(&small, records / 10).await?;
        self.fill(&large, records, keys).await?;
        let (large_ms, memory) = self.compact(&large, records).await?;

        self.fill(&beside, records, keys).await?;
        self.context.print_hint(|| "producing without and with compaction".to_owned());
        let baseline = self.produce(&written).await?;
        self.start_compaction(&beside).await?;
        let value = self.produce(&written).await?;
        anyhow::ensure!(
            !self.is_compacted(&beside, records).await?,
            "compaction ended before the producers did; raise --records, or lower --seconds"
        );

        let comparison = |measurement: &str, unit, (value, baseline), target| Comparison {
            measurement: measurement.to_owned(),
            unit,
            value,
            baseline,
            target: Some(target),
        };
        let rows = [
            Some(("idle", comparison("time, against a tenth", "ms", (large_ms, small_ms), Target::RatioAtMost(12.0)))),
            memory.map(|it| {
                ("idle", comparison("peak node memory, against before", "MB", it, Target::ExcessAtMost(128.0)))
            }),
            Some((
                "busy",
                comparison("producers, against none", "records/s", (value, baseline), Target::RatioAtLeast(0.8)),
            )),
        ];
        let rows: Vec<_> = rows.into_iter().flatten().map(|(case, it)| it.into_row(case.to_owned(), records)).collect();
        report::print(self.context.output, &rows)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Writes records with random keys. The last two have the same key.
    async fn fill(&self, topic: &TopicName, records: u64, keys: u64) -> anyhow::Result<()> {
        self.context.print_hint(|| format!("writing {records} records with {keys} keys"));
        let producer = self.client.producer().linger(Duration::from_millis(5)).build();
        let value = Bytes::from(vec![b'x'; self.args.size]);
        let env = highwater_raft::env::Env::real();
        for offset in 0..records {
            let key = if offset + 2 < records { env.random_below(keys) } else { 0 };
            let record = Record::new(topic.clone(), value.clone()).key(key.to_be_bytes().to_vec());
            drop(producer.send(record).await.map_err(error_with_advice)?);
        }
        producer.close().await.map_err(error_with_advice)?;
        tokio::time::sleep(SETTLE_TIME).await;
        Ok(())
    }

    async fn start_compaction(&self, topic: &TopicName) -> anyhow::Result<()> {
        let settings = vec![Setting::Compacted.change(), Setting::MaxCompactionLagMs(1).change()];
        self.client.admin().alter_topic(topic, settings, 0).await.map_err(error_with_advice)
    }

    /// Whether the last record but one is gone, which happens last.
    async fn is_compacted(&self, topic: &TopicName, records: u64) -> anyhow::Result<bool> {
        let assignment = [(topic.clone(), 0, Position::Offset(records - 2))];
        let mut consumer = self.client.consumer().assign(assignment).await.map_err(error_with_advice)?;
        let polled = consumer.poll(Duration::from_secs(10)).await.map_err(error_with_advice)?;
        consumer.close().await.map_err(error_with_advice)?;
        Ok(polled.first().is_some_and(|first| first.offset == records - 1))
    }

    /// Compacts a topic. Returns the milliseconds that it took and, if known, the resident megabytes of the node that
    /// grew the most: at its peak, and before.
    async fn compact(&self, topic: &TopicName, records: u64) -> anyhow::Result<(f64, Option<(f64, f64)>)> {
        self.context.print_hint(|| format!("compacting {records} records"));
        let cluster = self.context.find_cluster()?;
        let sample = || NodeUsage::sample_all(&cluster).unwrap_or_default().into_iter().map(|node| node.rss_mb);
        let mut memory: Vec<_> = sample().map(|before| (before, before)).collect();

        let started = clock::now();
        self.start_compaction(topic).await?;
        while !self.is_compacted(topic, records).await? {
            anyhow::ensure!(started.elapsed() < COMPACTION_TIMEOUT, "{topic} was not compacted; check the nodes' logs");
            memory.iter_mut().zip(sample()).for_each(|((peak, _), current)| *peak = peak.max(current));
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let largest_growth = memory.into_iter().max_by(|a, b| (a.0 - a.1).total_cmp(&(b.0 - b.1)));
        Ok((started.elapsed().as_secs_f64() * 1e3, largest_growth))
    }

    /// Runs the closed loop of `bench produce`, and returns its records per second.
    async fn produce(&self, topic: &TopicName) -> anyhow::Result<f64> {
        let CompactionArgs { size, inflight, seconds, .. } = *self.args;
        let record = Record::new(topic.clone(), vec![b'x'; size]);
        let record = move |task| record.clone().partition(u32::try_from(task).unwrap_or(0) % PRODUCER_PARTITIONS);
        Ok(load::produce(self.client, inflight, WARM_UP, Duration::from_secs(seconds), record).await?.acks_per_s)
    }
}

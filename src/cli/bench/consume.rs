//! Benchmarks of reading: megabytes per second from memory or from disk, and the time from a send to its delivery.

use super::{
    SetupArgs,
    load::{Quantiles, new_histogram, record_latency},
    page_cache,
    probe::DiskLatency,
    with_temp_topic,
};
use crate::{CommandContext, error_with_advice, output, waiting::with_wait_notice};
use bytes::Bytes;
use highwater_client::{Client, Record};
use highwater_protocol::{
    clock,
    types::{Position, TopicName},
};
use serde::Serialize;
use std::{
    collections::{BTreeMap, VecDeque},
    process::ExitCode,
    time::Duration,
};

/// Arguments of `bench consume`.
#[derive(clap::Args)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    bed: SetupArgs,
    /// Amount of data to write and read, in megabytes
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=MEGABYTES_MAX))]
    megabytes: u64,
    /// Read this existing topic instead of writing one; it is not deleted. The first read comes from disk for records
    /// older than the nodes' start or their caches (log.cache_bytes, log.tail_bytes)
    #[arg(long, value_name = "NAME", conflicts_with_all = ["megabytes", "partitions", "replicas"])]
    topic: Option<TopicName>,
    /// Evict the nodes' files from the page cache before the first read, so that records outside the nodes' own caches
    /// (see --topic) come from disk
    #[arg(long)]
    cold: bool,
}

/// Arguments of `bench latency`.
#[derive(clap::Args)]
pub(crate) struct LatencyArgs {
    #[command(flatten)]
    bed: SetupArgs,
    /// Number of records to send, one at a time
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
}

#[derive(Serialize)]
struct ReadResult {
    megabytes: f64,
    /// Write throughput in megabytes per second; absent if nothing was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    write_mb_per_s: Option<f64>,
    /// Whether the nodes' files were evicted from the page cache before the first read.
    cold: bool,
    first_read_mb_per_s: f64,
    second_read_mb_per_s: f64,
    /// Latency of an append and sync on the disk alone, measured just before the benchmark.
    disk: DiskLatency,
}

#[derive(Serialize)]
struct LatencyResult {
    records: u64,
    /// Latency from the send to the delivery to the consumer.
    #[serde(rename = "to_hand")]
    end_to_end: Quantiles,
    /// Latency from the send to the acknowledgement.
    #[serde(rename = "to_ack")]
    ack_latency: Quantiles,
    /// Wake-up latency of the consumer's waiting fetch: from the producer's acknowledgement to the delivery to the
    /// consumer. A record that was delivered before its acknowledgement counts as 0.
    #[serde(rename = "wake_up")]
    wake_up_latency: Quantiles,
    /// The number of records that arrived before their acknowledgement.
    #[serde(rename = "before_ack")]
    delivered_before_ack: u64,
    /// Latency of an append and sync on the disk alone, measured just before the benchmark.
    disk: DiskLatency,
}

impl Quantiles {
    fn to_row(&self, label: &str) -> Vec<String> {
        let ms = |ms: f64| format!("{ms:.2}");
        vec![label.into(), ms(self.p50_ms), ms(self.p99_ms), ms(self.p999_ms), ms(self.max_ms)]
    }
}

/// Upper limit of `--megabytes`: a terabyte.
const MEGABYTES_MAX: u64 = 1 << 20;
/// Delay before the first record, in which the consumer finds its partitions and its first fetch begins to wait at the
/// broker.
const CONSUMER_WARMUP_DELAY: Duration = Duration::from_millis(200);
/// Longest wait of the consumer for records that it expects; after that the benchmark fails.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of sent records whose acknowledgement has not been awaited; the producer's buffer bounds their bytes.
const PENDING_RECEIPTS_MAX: usize = 100_000;

pub(crate) async fn run(context: &CommandContext, client: &Client, args: ConsumeArgs) -> anyhow::Result<ExitCode> {
    let disk = args.bed.probe_disk(context)?;

    match &args.topic {
        Some(topic) => read_topic_twice(context, &args, topic, None, disk).await,
        None => {
            with_temp_topic(client, &args.bed, async |topic: TopicName, _: u32| {
                let notice = || Some(format!("writing {} MB, then reading it twice", args.megabytes));
                let write_time =
                    with_wait_notice(notice, fill_topic(client, &topic, args.megabytes, args.bed.size)).await?;
                read_topic_twice(context, &args, &topic, Some(write_time), disk).await
            })
            .await
        }
    }
}

/// Reads the topic twice and prints the results. `write_time` is the time that filling the topic took.
async fn read_topic_twice(
    context: &CommandContext,
    args: &ConsumeArgs,
    topic: &TopicName,
    write_time: Option<Duration>,
    disk: DiskLatency,
) -> anyhow::Result<ExitCode> {
    if args.cold {
        page_cache::evict_cluster_files(&context.find_cluster()?)?;
    }

    // An application's client receives and decrypts on a thread of its own, unlike that of a command.
    let client = context.connect_as_library(Client::builder()).await?;
    let first = read_topic(&client, topic).await?;
    let second = read_topic(&client, topic).await?;
    client.close();

    let result = ReadResult {
        megabytes: first.megabytes,
        write_mb_per_s: write_time.map(|time| first.megabytes / time.as_secs_f64()),
        cold: args.cold,
        first_read_mb_per_s: first.mb_per_s,
        second_read_mb_per_s: second.mb_per_s,
        disk,
    };

    context.output.print_value(&result, || {
        let write_rate = result.write_mb_per_s.map(|speed| format!("write {speed:.0} MB/s, ")).unwrap_or_default();
        format!(
            "{:.0} MB: {write_rate}first read{} {:.0} MB/s, second read {:.0} MB/s\n{}",
            result.megabytes,
            if result.cold { " (cold)" } else { "" },
            result.first_read_mb_per_s,
            result.second_read_mb_per_s,
            args.bed.format_probe(&result.disk)
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Fills the topic, and returns the time until all records were acknowledged.
pub(super) async fn fill_topic(
    client: &Client,
    topic: &TopicName,
    megabytes: u64,
    size: usize,
) -> anyhow::Result<Duration> {
    let start = clock::now();
    let producer = client.producer().linger(Duration::from_millis(2)).batch_bytes(256 << 10).build();
    let value = Bytes::from(vec![b'x'; size]);

    let mut pending = VecDeque::new();
    for n in 0..(megabytes * 1_000_000).div_ceil(size.max(1) as u64) {
        let record = Record::new(topic.clone(), value.clone()).key(Bytes::copy_from_slice(&n.to_be_bytes()));
        pending.push_back(producer.send(record).await.map_err(error_with_advice)?);
        if pending.len() > PENDING_RECEIPTS_MAX
            && let Some(receipt) = pending.pop_front()
        {
            receipt.await.map_err(error_with_advice)?;
        }
    }

    producer.close().await.map_err(error_with_advice)?;
    let elapsed = start.elapsed();

    // A record that failed before the close is reported only by its receipt.
    for receipt in pending {
        receipt.await.map_err(error_with_advice)?;
    }
    Ok(elapsed)
}

/// The size of a topic's values, and the rate at which they were read.
struct ReadSample {
    megabytes: f64,
    mb_per_s: f64,
}

/// Reads the topic up to its current end.
async fn read_topic(client: &Client, topic: &TopicName) -> anyhow::Result<ReadSample> {
    let admin = client.admin();
    let start_offsets = admin.list_offsets(topic, Position::Earliest).await.map_err(error_with_advice)?;
    let end_offsets = admin.list_offsets(topic, Position::Latest).await.map_err(error_with_advice)?;
    let mut remaining: BTreeMap<u32, u64> =
        end_offsets.into_iter().filter(|(at, end)| start_offsets.get(at).is_none_or(|start| start < end)).collect();
    anyhow::ensure!(!remaining.is_empty(), "topic {topic} is empty; produce to it first, or omit --topic");

    let start = clock::now();
    let assignments: Vec<_> =
        remaining.keys().map(|partition| (topic.clone(), *partition, Position::Earliest)).collect();
    let mut consumer = client.consumer().assign(assignments).await.map_err(error_with_advice)?;

    let mut bytes = 0;
    while !remaining.is_empty() {
        let records = consumer.poll(POLL_TIMEOUT).await.map_err(error_with_advice)?;
        let seconds = POLL_TIMEOUT.as_secs();
        anyhow::ensure!(
            !records.is_empty(),
            "timed out after {seconds} s waiting for records from {} of topic {topic}",
            output::pluralize(remaining.len() as u64, "partition")
        );
        for record in records {
            bytes += record.value.map_or(0, |value| value.len() as u64);
            if remaining.get(&record.partition).is_some_and(|end| record.offset + 1 >= *end) {
                remaining.remove(&record.partition);
            }
        }
    }

    consumer.close().await.map_err(error_with_advice)?;
    let megabytes = bytes as f64 / 1e6;
    Ok(ReadSample { megabytes, mb_per_s: megabytes / start.elapsed().as_secs_f64() })
}

pub(crate) async fn run_latency(
    context: &CommandContext,
    client: &Client,
    args: LatencyArgs,
) -> anyhow::Result<ExitCode> {
    // Producer and consumer have separate connections, so that deliveries never queue behind the producer's packets.
    let consumer_client = context.connect().await?;
    let disk = args.bed.probe_disk(context)?;

    let result = with_temp_topic(client, &args.bed, async |topic: TopicName, _: u32| {
        let notice = || Some(format!("sending {}, one at a time", output::pluralize(args.records, "record")));
        with_wait_notice(notice, measure_latency(context, &args, (client, &consumer_client), &topic, disk)).await
    })
    .await;

    consumer_client.close();
    result
}

/// Sends one record at a time, waits for each, and prints the results.
async fn measure_latency(
    context: &CommandContext,
    args: &LatencyArgs,
    (client, consumer_client): (&Client, &Client),
    topic: &TopicName,
    disk: DiskLatency,
) -> anyhow::Result<ExitCode> {
    let producer = client.producer().linger(Duration::ZERO).build();
    let assignments = (0..args.bed.partitions).map(|partition| (topic.clone(), partition, Position::Earliest));
    let mut consumer = consumer_client.consumer().assign(assignments).await.map_err(error_with_advice)?;
    let value = Bytes::from(vec![b'x'; args.bed.size]);

    let mut end_to_end = new_histogram();
    let mut ack_latency = new_histogram();
    let mut wake_up_latency = new_histogram();
    let mut delivered_before_ack = 0;
    let mut park_delay = CONSUMER_WARMUP_DELAY;

    for n in 0..args.records {
        tokio::time::sleep(park_delay).await;
        let sent_at = clock::now();
        let record = Record::new(topic.clone(), value.clone()).key(Bytes::copy_from_slice(&n.to_be_bytes()));
        let receipt = producer.send(record).await.map_err(error_with_advice)?;

        let acked = async {
            receipt.await.map_err(error_with_advice)?;
            anyhow::Ok(sent_at.elapsed())
        };
        let delivered = async {
            let records = consumer.poll(POLL_TIMEOUT).await.map_err(error_with_advice)?;
            let reason = || producer.stalled(POLL_TIMEOUT / 2).map(|error| format!(": {error}")).unwrap_or_default();
            anyhow::ensure!(
                !records.is_empty(),
                "timed out after {} s waiting for record {n}{}",
                POLL_TIMEOUT.as_secs(),
                reason()
            );
            anyhow::Ok(sent_at.elapsed())
        };
        let (acked, delivered) = tokio::try_join!(acked, delivered)?;

        record_latency(&mut end_to_end, delivered);
        record_latency(&mut ack_latency, acked);
        record_latency(&mut wake_up_latency, delivered.saturating_sub(acked));
        delivered_before_ack += u64::from(delivered < acked);

        // The next fetch is already sent and needs only half a round trip, so it is parked after this delay.
        park_delay = acked.max(delivered);
    }

    consumer.close().await.map_err(error_with_advice)?;
    producer.close().await.map_err(error_with_advice)?;

    let result = LatencyResult {
        records: args.records,
        end_to_end: Quantiles::from_histogram(&end_to_end),
        ack_latency: Quantiles::from_histogram(&ack_latency),
        wake_up_latency: Quantiles::from_histogram(&wake_up_latency),
        delivered_before_ack,
        disk,
    };

    context.output.print_value(&result, || {
        let table_rows = [
            result.end_to_end.to_row("send to delivery"),
            result.ack_latency.to_row("send to acknowledgement"),
            result.wake_up_latency.to_row("acknowledgement to delivery"),
        ];
        let columns = ["LATENCY (ONE RECORD AT A TIME)", "P50 MS", "P99 MS", "P99.9 MS", "MAX MS"];
        let note = format!(
            "\nThe consumer's fetch is already waiting when each record is sent, so acknowledgement to delivery is \
             its wake-up latency. {} of {} records were delivered before their acknowledgement and count as 0.\n",
            result.delivered_before_ack, result.records
        );
        output::format_table(&columns, table_rows) + &note + &args.bed.format_probe(&result.disk)
    })?;
    Ok(ExitCode::SUCCESS)
}

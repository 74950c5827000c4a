//! Benchmarks of reading: megabytes per second from memory or from disk, and the time from a send to its delivery.

use super::{Bed, cold, on_bed, probe::Probe};
use crate::{
    cli::{Context, advise, output, waiting::told},
    client::{Client, Record},
    clock,
    types::{Position, TopicName},
};
use bytes::Bytes;
use hdrhistogram::Histogram;
use serde::Serialize;
use std::{
    collections::{BTreeMap, VecDeque},
    process::ExitCode,
    time::Duration,
};

/// Arguments of `bench consume`.
#[derive(clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    bed: Bed,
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
pub(in crate::cli) struct LatencyArgs {
    #[command(flatten)]
    bed: Bed,
    /// Number of records to send, one at a time
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
}

#[derive(Serialize)]
struct Read {
    megabytes: f64,
    /// Write throughput in megabytes per second; absent if nothing was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    write_mb_per_s: Option<f64>,
    /// Whether the nodes' files were evicted from the page cache before the first read.
    cold: bool,
    first_read_mb_per_s: f64,
    second_read_mb_per_s: f64,
    /// Latency of an append and sync on the disk alone, measured just before the benchmark.
    disk: Probe,
}

#[derive(Serialize)]
struct Latency {
    records: u64,
    /// Latency from the send to the delivery to the consumer.
    to_hand: Quantiles,
    /// Latency from the send to the acknowledgement.
    to_ack: Quantiles,
    /// Wake-up latency of the consumer's waiting fetch: from the producer's acknowledgement to the delivery to the
    /// consumer. A record that was delivered before its acknowledgement counts as 0.
    wake_up: Quantiles,
    /// The number of records that arrived before their acknowledgement.
    before_ack: u64,
    /// Latency of an append and sync on the disk alone, measured just before the benchmark.
    disk: Probe,
}

/// Latency quantiles, in milliseconds.
#[derive(Serialize)]
struct Quantiles {
    p50_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
}

impl Quantiles {
    #[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
    fn of(micros: &Histogram<u64>) -> Self {
        let at = |q: f64| micros.value_at_quantile(q) as f64 / 1e3;
        Self { p50_ms: at(0.5), p99_ms: at(0.99), p999_ms: at(0.999), max_ms: at(1.0) }
    }

    fn row(&self, what: &str) -> Vec<String> {
        let ms = |ms: f64| format!("{ms:.2}");
        vec![what.into(), ms(self.p50_ms), ms(self.p99_ms), ms(self.p999_ms), ms(self.max_ms)]
    }
}

/// Upper limit of `--megabytes`: a terabyte.
const MEGABYTES_MAX: u64 = 1 << 20;
/// Delay before the first record, in which the consumer finds its partitions and its first fetch begins to wait at the
/// broker.
const TO_PARK: Duration = Duration::from_millis(200);
/// Longest wait of the consumer for records that it expects; after that the benchmark fails.
const PATIENCE: Duration = Duration::from_secs(10);
/// Maximum number of sent records whose acknowledgement has not been awaited; the producer's buffer bounds their bytes.
const OPEN_MAX: usize = 100_000;

pub(in crate::cli) async fn run(context: Context, args: Args) -> anyhow::Result<ExitCode> {
    let client = context.client().await?;
    let disk = args.bed.probe(&context)?;

    let measured = match &args.topic {
        Some(topic) => read_twice(&context, &args, &client, topic, None, disk).await,
        None => {
            on_bed(&client, &args.bed, async |topic: TopicName, _: u32| {
                let what = || Some(format!("writing {} MB, then reading it twice", args.megabytes));
                let written = told(what, write(&client, &topic, &args)).await?;
                read_twice(&context, &args, &client, &topic, Some(written), disk).await
            })
            .await
        }
    };

    client.disconnect().await;
    measured
}

/// Reads the topic twice and prints the results. `write_time` is the time that filling the topic took.
async fn read_twice(
    context: &Context,
    args: &Args,
    client: &Client,
    topic: &TopicName,
    written: Option<Duration>,
    disk: Probe,
) -> anyhow::Result<ExitCode> {
    if args.cold {
        cold::forget(&context.cluster()?)?;
    }

    let first = read(client, topic).await?;
    let second = read(client, topic).await?;

    let figures = Read {
        megabytes: first.megabytes,
        write_mb_per_s: written.map(|time| first.megabytes / time.as_secs_f64()),
        cold: args.cold,
        first_read_mb_per_s: first.per_s(),
        second_read_mb_per_s: second.per_s(),
        disk,
    };

    context.output.value(&figures, || {
        let write_rate = figures.write_mb_per_s.map(|speed| format!("write {speed:.0} MB/s, ")).unwrap_or_default();
        format!(
            "{:.0} MB: {write_rate}first read{} {:.0} MB/s, second read {:.0} MB/s\n{}",
            figures.megabytes,
            if figures.cold { " (cold)" } else { "" },
            figures.first_read_mb_per_s,
            figures.second_read_mb_per_s,
            args.bed.beside(&figures.disk)
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Fills the topic, and returns the time until all records were acknowledged.
async fn write(client: &Client, topic: &TopicName, args: &Args) -> anyhow::Result<Duration> {
    let start = clock::now();
    let producer = client.producer().linger(Duration::from_millis(2)).batch_bytes(256 << 10).build();
    let value = Bytes::from(vec![b'x'; args.bed.size]);

    let mut open = VecDeque::new();
    for n in 0..(args.megabytes * 1_000_000).div_ceil(args.bed.size.max(1) as u64) {
        let record = Record::new(topic.clone(), value.clone()).key(Bytes::copy_from_slice(&n.to_be_bytes()));
        open.push_back(producer.send(record).await.map_err(advise)?);
        if open.len() > OPEN_MAX
            && let Some(receipt) = open.pop_front()
        {
            receipt.await.map_err(advise)?;
        }
    }

    producer.close().await.map_err(advise)?;
    let took = start.elapsed();

    // A record that failed before the close is reported only by its receipt.
    for receipt in open {
        receipt.await.map_err(advise)?;
    }
    Ok(took)
}

/// Result of one read of the topic: the megabytes of record values, and the time taken.
struct Volume {
    megabytes: f64,
    time: Duration,
}

impl Volume {
    fn per_s(&self) -> f64 {
        self.megabytes / self.time.as_secs_f64()
    }
}

/// Reads the topic up to its current end.
async fn read(client: &Client, topic: &TopicName) -> anyhow::Result<Volume> {
    let admin = client.admin();
    let from = admin.list_offsets(topic, Position::Earliest).await.map_err(advise)?;
    let to = admin.list_offsets(topic, Position::Latest).await.map_err(advise)?;
    let mut left: BTreeMap<u32, u64> =
        to.into_iter().filter(|(at, end)| from.get(at).is_none_or(|start| start < end)).collect();
    anyhow::ensure!(!left.is_empty(), "topic {topic} is empty; produce to it first, or omit --topic");

    let start = clock::now();
    let all: Vec<_> = left.keys().map(|partition| (topic.clone(), *partition, Position::Earliest)).collect();
    let mut consumer = client.consumer().poll_records_max(10_000).assign(all).await.map_err(advise)?;

    let mut bytes = 0;
    while !left.is_empty() {
        let given = consumer.poll(PATIENCE).await.map_err(advise)?;
        let seconds = PATIENCE.as_secs();
        anyhow::ensure!(
            !given.is_empty(),
            "timed out after {seconds} s waiting for records from {} of topic {topic}",
            output::counted(left.len() as u64, "partition")
        );
        for record in given {
            bytes += record.value.map_or(0, |value| value.len() as u64);
            if left.get(&record.partition).is_some_and(|end| record.offset + 1 >= *end) {
                left.remove(&record.partition);
            }
        }
    }

    consumer.close().await.map_err(advise)?;
    #[allow(clippy::cast_precision_loss, reason = "approximate values for display")]
    let megabytes = bytes as f64 / 1e6;
    Ok(Volume { megabytes, time: start.elapsed() })
}

pub(in crate::cli) async fn latency(context: Context, args: LatencyArgs) -> anyhow::Result<ExitCode> {
    // Producer and consumer have separate connections, so that deliveries never queue behind the producer's packets.
    let client = context.client().await?;
    let nearby = context.client().await?;
    let disk = args.bed.probe(&context)?;

    let measured = on_bed(&client, &args.bed, async |topic: TopicName, _: u32| {
        let what = || Some(format!("sending {}, one at a time", output::counted(args.records, "record")));
        told(what, one_by_one(&context, &args, (&client, &nearby), &topic, disk)).await
    })
    .await;

    client.disconnect().await;
    nearby.close();
    measured
}

/// Sends one record at a time, waits for each, and prints the results.
async fn one_by_one(
    context: &Context,
    args: &LatencyArgs,
    (client, nearby): (&Client, &Client),
    topic: &TopicName,
    disk: Probe,
) -> anyhow::Result<ExitCode> {
    let producer = client.producer().linger(Duration::ZERO).build();
    let all = (0..args.bed.partitions).map(|partition| (topic.clone(), partition, Position::Earliest));
    let mut consumer = nearby.consumer().assign(all).await.map_err(advise)?;
    let value = Bytes::from(vec![b'x'; args.bed.size]);

    let micros = || Histogram::<u64>::new_with_bounds(1, 600_000_000, 3);
    let mut to_hand = micros()?;
    let mut to_ack = micros()?;
    let mut wake_up = micros()?;
    let mut before_ack = 0;
    let mut to_park = TO_PARK;

    for n in 0..args.records {
        tokio::time::sleep(to_park).await;
        let sent = clock::now();
        let record = Record::new(topic.clone(), value.clone()).key(Bytes::copy_from_slice(&n.to_be_bytes()));
        let receipt = producer.send(record).await.map_err(advise)?;

        let acked = async {
            receipt.await.map_err(advise)?;
            anyhow::Ok(sent.elapsed())
        };
        let handed = async {
            let given = consumer.poll(PATIENCE).await.map_err(advise)?;
            let why = || producer.stalled(PATIENCE / 2).map(|error| format!(": {error}")).unwrap_or_default();
            anyhow::ensure!(
                !given.is_empty(),
                "timed out after {} s waiting for record {n}{}",
                PATIENCE.as_secs(),
                why()
            );
            anyhow::Ok(sent.elapsed())
        };
        let (acked, handed) = tokio::try_join!(acked, handed)?;

        to_hand.saturating_record(u64::try_from(handed.as_micros())?);
        to_ack.saturating_record(u64::try_from(acked.as_micros())?);
        wake_up.saturating_record(u64::try_from(handed.saturating_sub(acked).as_micros())?);
        before_ack += u64::from(handed < acked);

        // The next fetch is already sent and needs only half a round trip, so it is parked after this delay.
        to_park = acked.max(handed);
    }

    consumer.close().await.map_err(advise)?;
    producer.close().await.map_err(advise)?;

    let figures = Latency {
        records: args.records,
        to_hand: Quantiles::of(&to_hand),
        to_ack: Quantiles::of(&to_ack),
        wake_up: Quantiles::of(&wake_up),
        before_ack,
        disk,
    };

    context.output.value(&figures, || {
        let rows = [
            figures.to_hand.row("send to delivery"),
            figures.to_ack.row("send to acknowledgement"),
            figures.wake_up.row("acknowledgement to delivery"),
        ];
        let columns = ["LATENCY (ONE RECORD AT A TIME)", "P50 MS", "P99 MS", "P99.9 MS", "MAX MS"];
        let note = format!(
            "\nThe consumer's fetch is already waiting when each record is sent, so acknowledgement to delivery is \
             its wake-up latency. {} of {} records were delivered before their acknowledgement and count as 0.\n",
            figures.before_ack, figures.records
        );
        output::table(&columns, rows) + &note + &args.bed.beside(&figures.disk)
    })?;
    Ok(ExitCode::SUCCESS)
}

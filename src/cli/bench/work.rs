//! Benchmark of a work queue, in jobs per second: each sender produces a record and waits until a worker has completed
//! it before sending the next.

use super::{Bed, INFLIGHT_MAX, SECONDS_MAX, Usage, load, load::Shape, on_bed, up_to};
use crate::{
    cli::{Context, advise, output},
    client::{Client, Failure, Job, NewQueue, Record},
    clock,
    types::{Position, QUEUE_ATTEMPTS_MAX, QueueMode, TopicName},
};
use bytes::Bytes;
use futures_util::{
    future::{join_all, try_join_all},
    stream::{FuturesUnordered, StreamExt, select_all},
};
use hdrhistogram::Histogram;
use std::{cell::RefCell, collections::BTreeMap, process::ExitCode, rc::Rc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// Upper limit of `--workers`, and of `--readers`.
const CLIENTS_MAX: u64 = 256;
/// Key of the records that `--blocked` produces; the workers fail every attempt at them.
const BLOCKED: &str = "blocked";

/// Arguments of `bench work`.
#[derive(clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    bed: Bed,
    /// Numbers of records in flight (produced, not yet completed); one run for each
    #[arg(long, value_delimiter = ',', default_value = "1,64,1000", value_parser = up_to(INFLIGHT_MAX))]
    unsettled: Vec<usize>,
    /// Queue mode: any, keyed, exclusive or failover
    #[arg(long, default_value = "any")]
    mode: QueueMode,
    /// Number of workers, each with its own connection; they share the records in flight
    #[arg(long, default_value_t = 1, value_parser = up_to(CLIENTS_MAX))]
    workers: usize,
    /// Percentage of jobs that fail once and are retried immediately
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=100))]
    releases: u64,
    /// Number of consumers that read the topic as a stream during the benchmark
    #[arg(long, value_parser = up_to(CLIENTS_MAX))]
    readers: Option<usize>,
    /// Number of records to produce first under a key that always fails; requires --mode keyed
    #[arg(long, value_name = "RECORDS", requires = "mode")]
    blocked: Option<u64>,
    /// Produce this many records first, then measure how fast one worker drains them in batches
    #[arg(long, value_name = "RECORDS", conflicts_with_all = ["workers", "releases", "readers", "blocked"])]
    backlog: Option<u64>,
    /// Seconds to measure in each run
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// Seconds of warm-up before each measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(..=SECONDS_MAX))]
    warm: u64,
}

/// The records in flight by sender number, each with its send time and the channel that notifies its sender of the
/// completion.
type Waiting = Rc<RefCell<BTreeMap<u64, (Instant, oneshot::Sender<()>)>>>;

/// Results of one run, with the 50th and 99th percentile of a job's two phases: send to delivery, and delivery to
/// completion.
#[derive(serde::Serialize)]
struct Row {
    #[serde(flatten)]
    figures: load::Figures,
    delivery_ms: [f64; 2],
    accept_ms: [f64; 2],
}

pub(in crate::cli) async fn run(context: Context, args: Args) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(args.blocked.is_none() || args.mode == QueueMode::Keyed, "--blocked requires --mode keyed");
    let client = context.client().await?;
    let others = try_join_all((0..args.workers + args.readers.unwrap_or(0)).map(|_| context.client())).await?;
    let disk = args.bed.probe(&context)?;

    let measured = on_bed(&client, &args.bed, async |topic: TopicName, replicas: u32| {
        let queue = NewQueue::new("bench".parse()?, [topic.clone()]).mode(args.mode).attempts(QUEUE_ATTEMPTS_MAX);
        client.admin().ensure_queue(queue).await.map_err(advise)?;

        let record = Record::new(topic.clone(), vec![b'x'; args.bed.size]);
        if let Some(backlog) = args.backlog {
            fill(&client, &record, backlog).await?;
            return drain(&context, &args, &others[0], &topic, backlog).await;
        }
        fill(&client, &record.key(BLOCKED), args.blocked.unwrap_or(0)).await?;

        let mut rows = Vec::new();
        for unsettled in &args.unsettled {
            context.hint(|| {
                format!("{} in flight for {} s", output::counted(*unsettled as u64, "record"), args.warm + args.seconds)
            });
            rows.push(load_once(&context, &args, (&client, &others), (&topic, replicas), *unsettled).await?);
        }

        match context.output {
            output::Output::Json => {
                rows.iter().try_for_each(|row| output::say(serde_json::to_string(row)?))?;
            }
            output::Output::Table => {
                super::print_table(rows.iter().map(|row| &row.figures))?;
                for Row { figures, delivery_ms, accept_ms } in &rows {
                    let delivery = said(*delivery_ms);
                    let accept = said(*accept_ms);
                    let inflight = figures.inflight;
                    output::say(format!("{inflight} in flight: send to delivery {delivery}; completion {accept}"))?;
                }
                output::say(args.bed.beside(&disk))?;
            }
        }
        Ok(super::verdict(&rows.into_iter().map(|row| row.figures).collect::<Vec<_>>()))
    })
    .await;

    client.disconnect().await;
    others.iter().for_each(Client::close);
    measured
}

/// Measures one run with `unsettled` concurrent senders, each with its own record key.
async fn load_once(
    context: &Context,
    args: &Args,
    (client, others): (&Client, &[Client]),
    (topic, replicas): (&TopicName, u32),
    unsettled: usize,
) -> anyhow::Result<Row> {
    let producer = client.producer().linger(Duration::ZERO).build();
    let (workers, readers) = others.split_at(args.workers);
    let mut jobs = select_all([]);
    for client in workers {
        let worker =
            client.worker("bench".parse()?).topics([topic.clone()]).concurrency(unsettled.div_ceil(args.workers));
        jobs.push(worker.jobs().await.map_err(advise)?);
    }

    let reading = try_join_all(readers.iter().map(|client| read(client, topic, args.bed.partitions)));
    let counted_from = clock::now() + Duration::from_secs(args.warm);
    let waiting = Waiting::default();
    let mut to_worker = micros()?;
    let mut to_done = micros()?;

    let value = Bytes::from(vec![b'x'; args.bed.size]);
    let to = topic.clone();
    let known = waiting.clone();
    let sender = producer.clone();
    let send = move |place: usize| {
        let producer = sender.clone();
        let value = value.clone();
        let topic = to.clone();
        let waiting = known.clone();
        let n = place as u64;
        async move {
            let (done, is_done) = oneshot::channel();
            waiting.borrow_mut().insert(n, (clock::now(), done));
            let record = Record::new(topic, value).key(Bytes::copy_from_slice(&n.to_be_bytes()));
            let receipt = producer.send(record).await.map_err(|error| advise(error).to_string())?;
            receipt.await.map_err(|error| advise(error).to_string())?;
            is_done.await.map_err(|_| "the worker stopped".to_owned())
        }
    };

    let work = async {
        let mut open = FuturesUnordered::new();
        loop {
            tokio::select! {
                job = jobs.next() => {
                    let Some(Ok(job)) = job else { return job.map(|job| job.map(drop)) };
                    let given = clock::now();
                    let n = job.record.key.as_deref().and_then(|key| Some(u64::from_be_bytes(key.try_into().ok()?)));
                    let is_released = job.record.attempt == 1 && job.record.offset * args.releases % 100 < args.releases;
                    open.push(async move {
                        let (n, told) = match n {
                            None => (None, job.fail(Failure::again(BLOCKED)).await),
                            _ if is_released => (None, job.fail(Failure::again("retry").after(Duration::ZERO)).await),
                            _ => (n, job.done().await),
                        };
                        (n, given, told, clock::now())
                    });
                }
                Some((n, given, done, settled_at)) = open.next(), if !open.is_empty() => {
                    let waits = n.and_then(|n| waiting.borrow_mut().remove(&n));
                    if let (Some((sent, waits)), Ok(())) = (waits, done) {
                        if settled_at > counted_from {
                            note(&mut to_worker, given - sent);
                            note(&mut to_done, settled_at - given);
                        }
                        let _ = waits.send(());
                    }
                }
            }
        }
    };

    let peer = format!("work queue, {}", args.mode);
    let shape = Shape { peer, inflight: unsettled, size: args.bed.size, partitions: args.bed.partitions, replicas };
    let cluster = context.cluster()?;
    let usage = move || Usage::now(&cluster);
    let warm = Duration::from_secs(args.warm);
    let measure = Duration::from_secs(args.seconds);
    let flush = std::future::ready(());
    let figures = tokio::select! {
        figures = load::run(shape, warm, measure, usage, flush, send) => figures,
        Err(error) = reading => return Err(error),
        ended = work => anyhow::bail!("the worker stopped: {ended:?}"),
    };

    join_all(jobs.into_iter().map(|jobs| jobs.close())).await;
    producer.close().await.map_err(advise)?;
    Ok(Row { figures, delivery_ms: percentiles(&to_worker), accept_ms: percentiles(&to_done) })
}

/// Reads the topic's new records with a plain consumer; returns only with an error.
async fn read(client: &Client, topic: &TopicName, partitions: u32) -> anyhow::Result<()> {
    let all = (0..partitions).map(|partition| (topic.clone(), partition, Position::Latest));
    let mut consumer = client.consumer().assign(all).await.map_err(advise)?;
    loop {
        consumer.poll(Duration::from_secs(1)).await.map_err(advise)?;
    }
}

async fn fill(client: &Client, record: &Record, records: u64) -> anyhow::Result<()> {
    let producer = client.producer().build();
    for _ in 0..records {
        drop(producer.send(record.clone()).await.map_err(advise)?);
    }
    producer.close().await.map(drop).map_err(advise)
}

/// Drains a backlog one batch at a time, and prints the rate and the latency of acquiring a batch.
async fn drain(
    context: &Context,
    args: &Args,
    client: &Client,
    topic: &TopicName,
    mut left: u64,
) -> anyhow::Result<ExitCode> {
    for most in &args.unsettled {
        let worker = client.worker("bench".parse()?).topics([topic.clone()]).concurrency(*most);
        let mut jobs = worker.jobs().await.map_err(advise)?;

        let backlog = left;
        let begun = clock::now();
        let mut waits = micros()?;
        while left > 0 && (clock::now() - begun).as_secs() < args.seconds {
            let asked = clock::now();
            let Some(batch) = jobs.batch(*most).await.transpose().map_err(advise)? else { break };
            note(&mut waits, clock::now() - asked);
            left = left.saturating_sub(batch.len() as u64);
            Job::done_all(batch).await.map_err(advise)?;
        }

        let ms = u64::try_from((clock::now() - begun).as_millis()).unwrap_or(u64::MAX);
        let rate = (backlog - left) * 1_000 / ms.max(1);
        let acquire_ms = percentiles(&waits);
        jobs.close().await;

        let row =
            serde_json::json!({ "backlog": backlog, "batch": most, "acks_per_s": rate, "acquire_ms": acquire_ms });
        let text = || format!("backlog {backlog}, batch size {most}: {rate} jobs/s; acquire {}", said(acquire_ms));
        output::say(if context.output == output::Output::Json { row.to_string() } else { text() })?;
    }
    Ok(ExitCode::SUCCESS)
}

fn micros() -> anyhow::Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, 600_000_000, 3)?)
}

fn note(micros: &mut Histogram<u64>, time: Duration) {
    micros.saturating_record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
}

/// Returns the 50th and the 99th percentile, in milliseconds.
fn percentiles(micros: &Histogram<u64>) -> [f64; 2] {
    [0.5, 0.99].map(|quantile| Duration::from_micros(micros.value_at_quantile(quantile)).as_secs_f64() * 1e3)
}

fn said([p50, p99]: [f64; 2]) -> String {
    format!("p50 {p50:.2} ms, p99 {p99:.2} ms")
}

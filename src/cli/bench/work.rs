//! Benchmark of a work queue, in jobs per second: each sender produces a record and waits until a worker has completed
//! it before sending the next.

use super::{
    INFLIGHT_MAX, ResourceUsage, SECONDS_MAX, SetupArgs,
    load::{self, RunParams, new_histogram, record_latency},
    positive_integer_parser, with_temp_topic,
};
use crate::{CommandContext, error_with_advice, output};
use bytes::Bytes;
use futures_util::{
    future::{join_all, try_join_all},
    stream::{FuturesUnordered, StreamExt, select_all},
};
use hdrhistogram::Histogram;
use highwater_client::{Client, Failure, Job, NewQueue, Record};
use highwater_protocol::{
    clock,
    types::{Position, QUEUE_ATTEMPTS_MAX, QueueMode, TopicName},
};
use std::{cell::RefCell, collections::BTreeMap, process::ExitCode, rc::Rc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// Upper limit of `--workers`, and of `--readers`.
const CLIENTS_MAX: u64 = 256;
/// Key of the records that `--blocked` produces; the workers fail every attempt at them.
const ALWAYS_FAILING_KEY: &str = "blocked";

/// Arguments of `bench work`.
#[derive(clap::Args)]
pub(crate) struct WorkArgs {
    #[command(flatten)]
    bed: SetupArgs,
    /// Numbers of records in flight (produced, not yet completed); one run for each
    #[arg(long, value_delimiter = ',', default_value = "1,64,1000", value_parser = positive_integer_parser(INFLIGHT_MAX))]
    unsettled: Vec<usize>,
    /// Queue mode: any, keyed, exclusive or failover
    #[arg(long, default_value = "any")]
    mode: QueueMode,
    /// Number of workers, each with its own connection; they share the records in flight
    #[arg(long, default_value_t = 1, value_parser = positive_integer_parser(CLIENTS_MAX))]
    workers: usize,
    /// Percentage of jobs that fail once and are retried immediately
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=100))]
    releases: u64,
    /// Number of consumers that read the topic as a stream during the benchmark
    #[arg(long, value_parser = positive_integer_parser(CLIENTS_MAX))]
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
type InFlightJobs = Rc<RefCell<BTreeMap<u64, (Instant, oneshot::Sender<()>)>>>;

/// Results of one run, with the 50th and 99th percentile of a job's two phases: send to delivery, and delivery to
/// completion.
#[derive(serde::Serialize)]
struct WorkResult {
    #[serde(flatten)]
    result: load::RunResult,
    delivery_ms: [f64; 2],
    accept_ms: [f64; 2],
}

pub(crate) async fn run(context: CommandContext, args: WorkArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(args.blocked.is_none() || args.mode == QueueMode::Keyed, "--blocked requires --mode keyed");
    let client = context.connect().await?;
    let extra_clients = try_join_all((0..args.workers + args.readers.unwrap_or(0)).map(|_| context.connect())).await?;
    let disk = args.bed.probe_disk(&context)?;

    let result = with_temp_topic(&client, &args.bed, async |topic: TopicName, replicas: u32| {
        let queue = NewQueue::new("bench".parse()?, [topic.clone()]).mode(args.mode).attempts(QUEUE_ATTEMPTS_MAX);
        client.admin().ensure_queue(queue).await.map_err(error_with_advice)?;

        let record = Record::new(topic.clone(), vec![b'x'; args.bed.size]);
        if let Some(backlog) = args.backlog {
            return drain_backlog(&context, &args, (&client, &extra_clients[0]), &record, backlog).await;
        }
        produce_record_copies(&client, &record.key(ALWAYS_FAILING_KEY), args.blocked.unwrap_or(0)).await?;

        let mut rows = Vec::new();
        for unsettled in &args.unsettled {
            context.print_hint(|| {
                format!(
                    "{} in flight for {} s",
                    output::pluralize(*unsettled as u64, "record"),
                    args.warm + args.seconds
                )
            });
            rows.push(measure_run(&context, &args, (&client, &extra_clients), (&topic, replicas), *unsettled).await?);
        }

        match context.output {
            output::OutputFormat::Json => {
                rows.iter().try_for_each(|row| output::print_line(serde_json::to_string(row)?))?;
            }
            output::OutputFormat::Table => {
                super::print_table(rows.iter().map(|row| &row.result))?;
                for WorkResult { result: figures, delivery_ms, accept_ms } in &rows {
                    let delivery = format_percentiles(*delivery_ms);
                    let accept = format_percentiles(*accept_ms);
                    let inflight = figures.params.inflight;
                    output::print_line(format!(
                        "{inflight} jobs in flight: send-to-delivery latency {delivery}; completion latency {accept}"
                    ))?;
                }
                output::print_line(args.bed.format_probe(&disk))?;
            }
        }
        Ok(super::report_failures(&rows.into_iter().map(|row| row.result).collect::<Vec<_>>()))
    })
    .await;

    client.disconnect().await;
    extra_clients.iter().for_each(Client::close);
    result
}

/// Measures one run with `unsettled` concurrent senders, each with its own record key.
async fn measure_run(
    context: &CommandContext,
    args: &WorkArgs,
    (client, extra_clients): (&Client, &[Client]),
    (topic, replicas): (&TopicName, u32),
    unsettled: usize,
) -> anyhow::Result<WorkResult> {
    let producer = client.producer().linger(Duration::ZERO).build();
    let (workers, readers) = extra_clients.split_at(args.workers);
    let mut jobs = select_all([]);
    for client in workers {
        let worker =
            client.worker("bench".parse()?).topics([topic.clone()]).concurrency(unsettled.div_ceil(args.workers));
        jobs.push(worker.jobs().await.map_err(error_with_advice)?);
    }

    let reading = try_join_all(readers.iter().map(|client| run_plain_consumer(client, topic, args.bed.partitions)));
    let measure_from = clock::now() + Duration::from_secs(args.warm);
    let in_flight = InFlightJobs::default();
    let mut delivery_latency = new_histogram();
    let mut completion_latency = new_histogram();

    let record = Record::new(topic.clone(), vec![b'x'; args.bed.size]);
    let sender_in_flight = in_flight.clone();
    let sender = producer.clone();
    let send = move |task: usize| {
        let sender_id = task as u64;
        let (done, completed) = oneshot::channel();
        sender_in_flight.borrow_mut().insert(sender_id, (clock::now(), done));
        let published =
            load::publish(sender.clone(), record.clone().key(Bytes::copy_from_slice(&sender_id.to_be_bytes())));
        async move {
            published.await?;
            completed.await.map_err(|_| "the worker stopped".to_owned())
        }
    };

    let work = async {
        let mut settling = FuturesUnordered::new();
        loop {
            tokio::select! {
                job = jobs.next() => {
                    let Some(Ok(job)) = job else { return job.map(|job| job.map(drop)) };
                    let delivered_at = clock::now();
                    let sender_id = job.record.key.as_deref().and_then(|key| Some(u64::from_be_bytes(key.try_into().ok()?)));
                    let is_released = job.record.attempt == 1 && job.record.offset * args.releases % 100 < args.releases;
                    settling.push(async move {
                        let (sender_id, result) = match sender_id {
                            None => (None, job.fail(Failure::again(ALWAYS_FAILING_KEY)).await),
                            _ if is_released => (None, job.fail(Failure::again("retry").after(Duration::ZERO)).await),
                            _ => (sender_id, job.done().await),
                        };
                        (sender_id, delivered_at, result, clock::now())
                    });
                }
                Some((sender_id, delivered_at, done, settled_at)) = settling.next(), if !settling.is_empty() => {
                    let entry = sender_id.and_then(|sender_id| in_flight.borrow_mut().remove(&sender_id));
                    if let (Some((sent_at, entry)), Ok(())) = (entry, done) {
                        if settled_at > measure_from {
                            record_latency(&mut delivery_latency, delivered_at - sent_at);
                            record_latency(&mut completion_latency, settled_at - delivered_at);
                        }
                        let _ = entry.send(());
                    }
                }
            }
        }
    };

    let peer = format!("work queue, {}", args.mode);
    let params =
        RunParams { peer, inflight: unsettled, size: args.bed.size, partitions: args.bed.partitions, replicas };
    let cluster = context.find_cluster()?;
    let sample_usage = move || ResourceUsage::sample(&cluster);
    let warm_up = Duration::from_secs(args.warm);
    let duration = Duration::from_secs(args.seconds);
    let flush = std::future::ready(());
    let figures = tokio::select! {
        figures = load::run(params, warm_up, duration, sample_usage, flush, send) => figures,
        Err(error) = reading => return Err(error),
        outcome = work => anyhow::bail!("the worker stopped: {outcome:?}"),
    };

    join_all(jobs.into_iter().map(|jobs| jobs.close())).await;
    producer.close().await.map_err(error_with_advice)?;
    Ok(WorkResult {
        result: figures,
        delivery_ms: percentiles(&delivery_latency),
        accept_ms: percentiles(&completion_latency),
    })
}

/// Reads the topic's new records with a plain consumer; returns only with an error.
async fn run_plain_consumer(client: &Client, topic: &TopicName, partitions: u32) -> anyhow::Result<()> {
    let assignments = (0..partitions).map(|partition| (topic.clone(), partition, Position::Latest));
    let mut consumer = client.consumer().assign(assignments).await.map_err(error_with_advice)?;
    loop {
        consumer.poll(Duration::from_secs(1)).await.map_err(error_with_advice)?;
    }
}

pub(super) async fn produce_record_copies(client: &Client, record: &Record, records: u64) -> anyhow::Result<()> {
    let producer = client.producer().build();
    for _ in 0..records {
        drop(producer.send(record.clone()).await.map_err(error_with_advice)?);
    }
    producer.close().await.map(drop).map_err(error_with_advice)
}

/// Drains a backlog of copies of `record` one batch at a time, and prints the rate and the latency of acquiring a
/// batch. Each run starts with the whole backlog.
async fn drain_backlog(
    context: &CommandContext,
    args: &WorkArgs,
    (client, worker_client): (&Client, &Client),
    record: &Record,
    backlog: u64,
) -> anyhow::Result<ExitCode> {
    let mut remaining = 0;
    for batch_size in &args.unsettled {
        produce_record_copies(client, record, backlog - remaining).await?;
        remaining = backlog;

        let worker = worker_client.worker("bench".parse()?).topics([record.topic.clone()]).concurrency(*batch_size);
        let mut jobs = worker.jobs().await.map_err(error_with_advice)?;

        let started = clock::now();
        let mut acquire_latency = new_histogram();
        while remaining > 0 && (clock::now() - started).as_secs() < args.seconds {
            let requested_at = clock::now();
            let Some(batch) = jobs.batch(*batch_size).await.transpose().map_err(error_with_advice)? else { break };
            record_latency(&mut acquire_latency, clock::now() - requested_at);
            remaining = remaining.saturating_sub(batch.len() as u64);
            Job::done_all(batch).await.map_err(error_with_advice)?;
        }

        let elapsed_ms = u64::try_from((clock::now() - started).as_millis()).unwrap_or(u64::MAX);
        let rate = (backlog - remaining) * 1_000 / elapsed_ms.max(1);
        let acquire_ms = percentiles(&acquire_latency);
        jobs.close().await;

        let row = serde_json::json!({ "backlog": backlog, "batch": batch_size, "acks_per_s": rate, "acquire_ms": acquire_ms });
        let text = || {
            format!(
                "backlog {backlog}, batch size {batch_size}: {rate} jobs/s; acquire latency {}",
                format_percentiles(acquire_ms)
            )
        };
        output::print_line(if context.output == output::OutputFormat::Json { row.to_string() } else { text() })?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the 50th and the 99th percentile, in milliseconds.
fn percentiles(micros: &Histogram<u64>) -> [f64; 2] {
    [0.5, 0.99].map(|quantile| Duration::from_micros(micros.value_at_quantile(quantile)).as_secs_f64() * 1e3)
}

fn format_percentiles([p50, p99]: [f64; 2]) -> String {
    format!("p50 {p50:.2} ms, p99 {p99:.2} ms")
}

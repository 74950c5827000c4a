//! Benchmark of consumer group members: each way of reading a `GroupConsumer` against its counterpart of `Consumer`.

use super::{SetupArgs, consume::fill_topic, with_temp_topic};
use crate::{CommandContext, error_with_advice, output, waiting::with_wait_notice};
use anyhow::Context as _;
use futures_util::StreamExt as _;
use highwater_client::{Client, Delivery, consumer::Credit};
use highwater_protocol::{
    clock,
    types::{GroupName, Position, TopicName},
};
use serde::Serialize;
use std::{
    process::ExitCode,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// Arguments of `bench group`.
#[derive(clap::Args)]
pub(crate) struct GroupArgs {
    #[command(flatten)]
    bed: SetupArgs,
    /// Amount of data to write, and to read in each round, in megabytes
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    megabytes: u64,
    /// Number of reads with each consumer and method; the median is reported
    #[arg(long, default_value_t = 9, value_parser = super::positive_integer_parser(1_000))]
    rounds: usize,
}

/// Time after which a read of the topic fails.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Method {
    Batches,
    OneByOne,
    Push,
}

#[derive(Clone, Copy)]
enum Api {
    Consumer,
    GroupConsumer,
}

#[derive(Serialize)]
struct MethodResult {
    method: Method,
    consumer_records_per_s: f64,
    group_consumer_records_per_s: f64,
    /// Median over the rounds of the second rate divided by the first.
    ratio: f64,
}

/// Counts the records of one read, and times it from the first record to the last, which leaves out the join.
#[derive(Default)]
struct Progress {
    total: u64,
    count: AtomicU64,
    first_at: OnceLock<Instant>,
    last_at: OnceLock<Instant>,
    finished: Notify,
}

impl Progress {
    fn add(&self, records: &[Delivery]) {
        if records.is_empty() {
            return;
        }
        self.first_at.get_or_init(clock::now);
        let added = std::hint::black_box(records).len() as u64;
        if self.count.fetch_add(added, Relaxed) + added >= self.total {
            self.last_at.get_or_init(clock::now);
            self.finished.notify_one();
        }
    }

    fn is_finished(&self) -> bool {
        self.last_at.get().is_some()
    }

    fn records_per_s(&self) -> Option<f64> {
        Some(self.total as f64 / (*self.last_at.get()? - *self.first_at.get()?).as_secs_f64())
    }
}

pub(crate) async fn run(context: &CommandContext, client: &Client, args: GroupArgs) -> anyhow::Result<ExitCode> {
    with_temp_topic(client, &args.bed, async |topic: TopicName, _: u32| {
        let notice = || Some(format!("writing {} MB, then reading it {} times", args.megabytes, 6 * args.rounds));
        let results = with_wait_notice(notice, measure(client, &topic, &args)).await?;

        context.output.print_value(&results, || {
            let rows = results.iter().map(|result| {
                let label = match result.method {
                    Method::Batches => "batches (poll, batch)",
                    Method::OneByOne => "one by one (Stream, recv)",
                    Method::Push => "push (listen, handle)",
                };
                vec![
                    label.into(),
                    format!("{:.0}", result.consumer_records_per_s),
                    format!("{:.0}", result.group_consumer_records_per_s),
                    format!("{:.2}", result.ratio),
                ]
            });
            output::format_table(&["RECORDS/S", "CONSUMER", "GROUPCONSUMER", "RATIO"], rows)
        })?;
        Ok(ExitCode::SUCCESS)
    })
    .await
}

async fn measure(client: &Client, topic: &TopicName, args: &GroupArgs) -> anyhow::Result<Vec<MethodResult>> {
    fill_topic(client, topic, args.megabytes, args.bed.size).await?;
    let ends = client.admin().list_offsets(topic, Position::Latest).await.map_err(error_with_advice)?;
    let total = ends.values().sum();

    let mut results = Vec::new();
    for method in [Method::Batches, Method::OneByOne, Method::Push] {
        let mut rates = Vec::new();
        for round in 0..args.rounds {
            // The order alternates, so that neither consumer benefits from coming second.
            let mut pair = [0.0; 2];
            for index in [round % 2, 1 - round % 2] {
                let api = [Api::Consumer, Api::GroupConsumer][index];
                pair[index] = read_as_new_group(client, topic, total, api, method).await?;
            }
            rates.push(pair);
        }

        let median = |value: fn(&[f64; 2]) -> f64| {
            let mut values: Vec<f64> = rates.iter().map(value).collect();
            values.sort_unstable_by(f64::total_cmp);
            values[values.len() / 2]
        };
        results.push(MethodResult {
            method,
            consumer_records_per_s: median(|pair| pair[0]),
            group_consumer_records_per_s: median(|pair| pair[1]),
            ratio: median(|pair| pair[1] / pair[0]),
        });
    }
    Ok(results)
}

/// Reads `total` records in a temporary consumer group that is named like the topic; returns the records per second.
async fn read_as_new_group(
    client: &Client,
    topic: &TopicName,
    total: u64,
    api: Api,
    method: Method,
) -> anyhow::Result<f64> {
    let group: GroupName = topic.as_str().parse()?;
    let progress = Arc::new(Progress { total, ..Progress::default() });
    let read = async {
        match api {
            Api::Consumer => read_with_consumer(client, &group, topic, method, &progress).await,
            Api::GroupConsumer => read_with_group_consumer(client, &group, topic, method, &progress).await,
        }
    };

    let read = tokio::time::timeout(READ_TIMEOUT, read).await;
    let deleted = client.admin().delete_group(&group).await;
    read.context("timed out reading the topic")?.map_err(error_with_advice)?;
    deleted.map_err(error_with_advice)?;
    progress.records_per_s().context("the consumer stopped before the end of the topic")
}

async fn read_with_consumer(
    client: &Client,
    group: &GroupName,
    topic: &TopicName,
    method: Method,
    progress: &Arc<Progress>,
) -> highwater_protocol::Result<()> {
    let mut consumer = client.consumer().start(Position::Earliest).subscribe(group.clone(), [topic.clone()]).await?;
    match method {
        Method::Batches => {
            while !progress.is_finished() {
                progress.add(&consumer.poll(READ_TIMEOUT).await?);
            }
        }
        Method::OneByOne => {
            while !progress.is_finished()
                && let Some(record) = consumer.next().await
            {
                progress.add(std::slice::from_ref(&record?));
            }
        }
        Method::Push => {
            let counter = progress.clone();
            let mut listening = consumer.listen(Credit::default(), move |record: Delivery| {
                counter.add(std::slice::from_ref(&record));
                std::future::ready(())
            });
            tokio::select! {
                biased;
                () = progress.finished.notified() => {}
                error = listening.failed() => return Err(error.into()),
            }
            return Ok(listening.stop().await?);
        }
    }
    Ok(consumer.close().await?)
}

async fn read_with_group_consumer(
    client: &Client,
    group: &GroupName,
    topic: &TopicName,
    method: Method,
    progress: &Progress,
) -> highwater_protocol::Result<()> {
    let mut consumer = client.consumer().join(group.clone(), [topic.clone()]).await?;
    match method {
        Method::Batches => {
            while !progress.is_finished() {
                let batch = consumer.batch().await?;
                progress.add(&batch);
                batch.finish();
            }
        }
        Method::OneByOne => {
            while !progress.is_finished() {
                let record = consumer.recv().await?;
                progress.add(std::slice::from_ref(&*record));
                record.done();
            }
        }
        Method::Push => {
            let handling = consumer.handle(Credit::default(), async |record| {
                progress.add(std::slice::from_ref(&record));
                Ok(())
            });
            tokio::select! {
                biased;
                () = progress.finished.notified() => {}
                result = handling => result?,
            }
        }
    }
    consumer.close().await
}

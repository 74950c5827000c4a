//! `bench quotas`: how closely a quota holds a noisy producer, and what that producer adds to another's latency.

use super::{
    SECONDS_MAX, SetupArgs, load, positive_integer_parser,
    report::{self, Samples, Target},
    with_temp_topic,
};
use crate::{CommandContext, error_with_advice};
use bytes::Bytes;
use highwater_client::{Client, Record};
use highwater_protocol::{
    clock,
    types::{
        TopicName,
        security::{EntityName, QuotaEntity, QuotaKind},
    },
};
use std::{cell::Cell, process::ExitCode, time::Duration};

/// Size of each record's value, in bytes.
const RECORD_BYTES: usize = 1_024;
/// The factor by which the noisy producer exceeds its quota.
const EXCESS: u64 = 10;
/// Time for which the producers run before they are measured. The quota's burst is used up within it.
const WARM_UP: Duration = Duration::from_secs(2);

/// Arguments of `bench quotas`.
#[derive(clap::Args)]
pub(crate) struct QuotasArgs {
    /// Quota of the noisy producer, in megabytes per second; it offers ten times as much
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    megabytes: u32,
    /// Number of times that the other producer runs with and without the noisy one; the medians are compared
    #[arg(long, default_value_t = 5, value_parser = positive_integer_parser(1_000))]
    rounds: usize,
    /// Seconds to measure each time
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
}

impl QuotasArgs {
    fn quota(&self) -> u64 {
        u64::from(self.megabytes) * 1_000_000
    }
}

/// Runs the benchmark, and removes its topic and its quota whatever the result. A missed target is a result, not an
/// error.
pub(super) async fn run(context: &CommandContext, client: &Client, args: QuotasArgs) -> anyhow::Result<ExitCode> {
    let admin = client.admin();
    let noisy_id = format!("bench-noisy-{:016x}", highwater_raft::env::Env::real().random_u64());
    let entity = QuotaEntity { user: None, client_id: Some(EntityName::Named(noisy_id.clone())) };

    let setup = SetupArgs { partitions: 1, replicas: 0, size: RECORD_BYTES, probe_dir: None };
    let result = Box::pin(with_temp_topic(client, &setup, async |topic: TopicName, _| {
        admin
            .set_quota(entity.clone(), QuotaKind::ProduceBytes, Some(args.quota()))
            .await
            .map_err(error_with_advice)?;
        measure(context, &args, client, &topic, &noisy_id).await
    }));
    let result = result.await;

    let removed = admin.set_quota(entity, QuotaKind::ProduceBytes, None).await.map_err(error_with_advice);
    result.and_then(|code| removed.map(|()| code))
}

async fn measure(
    context: &CommandContext,
    args: &QuotasArgs,
    client: &Client,
    topic: &TopicName,
    noisy_id: &str,
) -> anyhow::Result<ExitCode> {
    let duration = Duration::from_secs(args.seconds);
    let mut rates = Samples::default();
    let mut latencies = Samples::default();
    let mut records = 0;
    for round in 1..=args.rounds {
        context.print_hint(|| format!("round {round} of {}", args.rounds));
        latencies.baselines.push(measure_latency(client, topic, duration).await?);

        let noisy = context.connect_with(Client::builder().name(noisy_id)).await?;
        let (accepted, latency) = tokio::join!(
            offer(&noisy, topic, EXCESS * args.quota(), duration),
            measure_latency(client, topic, duration)
        );

        let accepted = accepted?;
        records += u64::from(accepted);
        rates.values.push(f64::from(accepted) * RECORD_BYTES as f64 / 1e3 / duration.as_secs_f64());
        rates.baselines.push(f64::from(args.megabytes) * 1e3);
        latencies.values.push(latency?);
    }

    let comparisons = [
        ("noisy", rates.compare("accepted, against its quota", "kB/s", Some(Target::RatioWithin(0.1)))),
        ("other", latencies.compare("p99, against no noisy producer", "µs", Some(Target::RatioAtMost(2.0)))),
    ];
    report::print(context.output, &comparisons.map(|(case, it)| it.into_row(case.to_owned(), records)))?;
    Ok(ExitCode::SUCCESS)
}

/// Offers `rate` bytes per second, as far as the producer's buffer takes them. Returns the number of records that were
/// acknowledged in the `duration` after the warm-up, and disconnects the client.
async fn offer(client: &Client, topic: &TopicName, rate: u64, duration: Duration) -> anyhow::Result<u32> {
    let producer = client.producer().build();
    let value = Bytes::from(vec![b'x'; RECORD_BYTES]);
    let (receipts, mut unacknowledged) = tokio::sync::mpsc::unbounded_channel();
    let started = clock::now();
    let acknowledged = Cell::new(0u32);

    let send = async {
        let mut offered = 0;
        loop {
            while offered * 1_000 > started.elapsed().as_millis() * u128::from(rate) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            offered += RECORD_BYTES as u128;
            match producer.send(Record::new(topic.clone(), value.clone())).await {
                Ok(receipt) => drop(receipts.send(receipt)),
                Err(error) => return error_with_advice(error),
            }
        }
    };
    let count = async {
        while let Some(receipt) = unacknowledged.recv().await {
            receipt.await.map_err(error_with_advice)?;
            acknowledged.set(acknowledged.get().saturating_add((started.elapsed() >= WARM_UP).into()));
        }
        anyhow::Ok(())
    };

    let result = tokio::select! {
        biased;
        () = tokio::time::sleep(WARM_UP + duration) => Ok(acknowledged.get()),
        Err(error) = count => Err(error),
        error = send => Err(error),
    };

    // The buffered records are meant to fail; the flush takes their error, which would otherwise be logged.
    drop(unacknowledged);
    client.disconnect().await;
    let _ = producer.flush().await;
    result
}

/// Sends one record at a time, and returns the p99 of their latency in microseconds.
async fn measure_latency(client: &Client, topic: &TopicName, duration: Duration) -> anyhow::Result<f64> {
    let record = Record::new(topic.clone(), vec![b'x'; RECORD_BYTES]);
    Ok(load::produce(client, 1, WARM_UP, duration, move |_| record.clone()).await?.latency.p99_ms * 1e3)
}

//! Healthy jobs in a partition with many records that the worker does not get, compared with a partition without them.

use super::{
    Case,
    fixture::{Fixture, next_jobs, per_second, to_millis},
    report::{Comparison, Samples, Target},
};
use crate::{error_with_advice, output};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use highwater_client::{Failure, Job, Record};
use highwater_protocol::{clock, types::TopicName};
use std::time::Duration;

/// Number of healthy records that are produced and not yet acknowledged.
const UNSETTLED: usize = 1_000;
const KIND_HEADER: &str = "kind";
const HEALTHY_KIND: &str = "healthy";
const HEALTHY_FILTER: &str = "kind = 'healthy'";

struct Round {
    jobs_per_s: f64,
    first_job_ms: f64,
}

pub(super) async fn measure(fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
    let mut config = fixture.queue_config();
    config.spec.backoff_ms = 3_600_000;
    config.filter = (fixture.case == Case::QueueFilter).then(|| HEALTHY_FILTER.to_owned());
    let alone = fixture.create_topic("alone", 1, Some(&config)).await?;
    let beside = fixture.create_topic("beside", 1, Some(&config)).await?;

    let mut rates = Samples::default();
    let mut first_jobs = Samples::default();
    for round in 1..=fixture.args.rounds {
        // Records that leave the queue when they are passed are an obstacle only once.
        if round == 1 || matches!(fixture.case, Case::Expired | Case::QueueFilter) {
            add_obstacles(fixture, &beside).await?;
        }

        let baseline = run_healthy_jobs(fixture, &alone).await?;
        let measured = run_healthy_jobs(fixture, &beside).await?;
        fixture.report_progress(format!(
            "round {round}: {:.0} jobs/s, and {:.0} alone",
            measured.jobs_per_s, baseline.jobs_per_s
        ));
        rates.values.push(measured.jobs_per_s);
        rates.baselines.push(baseline.jobs_per_s);
        first_jobs.values.push(measured.first_job_ms);
        first_jobs.baselines.push(baseline.first_job_ms);
    }

    Ok(vec![
        rates.compare("healthy jobs, against alone", "jobs/s", Some(Target::RatioAtLeast(0.8))),
        first_jobs.compare("first healthy job, against alone", "ms", None),
    ])
}

async fn add_obstacles(fixture: &Fixture<'_>, topic: &TopicName) -> anyhow::Result<()> {
    // Headers and reasons differ from record to record, so that the nodes cannot handle neighbours together.
    let record = |number: u64| {
        let record = fixture.record(topic, UNSETTLED as u64 + number);
        match fixture.case {
            Case::Retrying => record,
            Case::Expired => record.expires_at(1 + number),
            _ => record.header(KIND_HEADER, format!("other-{number}")),
        }
    };
    fixture.produce((0..fixture.records).map(record)).await?;

    if fixture.case == Case::Retrying {
        fixture.report_progress(format!("failing {}", output::pluralize(fixture.records, "record")));
        let fail = |job: Job| {
            let failure = Failure::again(format!("job {} failed", job.record.offset));
            job.fail(failure)
        };
        fixture.settle_in_bulk(topic, fixture.records, fail).await?;
    }
    Ok(())
}

/// Runs a closed loop in which each acknowledged job is replaced by a new record. There is no warm-up, so the time that
/// the queue takes to pass the obstacles is included.
async fn run_healthy_jobs(fixture: &Fixture<'_>, topic: &TopicName) -> anyhow::Result<Round> {
    let mut worker = fixture.worker(topic).concurrency(UNSETTLED);
    if fixture.case == Case::WorkerFilter {
        worker = worker.filter(HEALTHY_FILTER.parse()?);
    }
    let producer = fixture.prompt_producer();
    let send = async |record: Record| {
        producer.send(record.header(KIND_HEADER, HEALTHY_KIND)).await.map(drop).map_err(error_with_advice)
    };

    let started = clock::now();
    let end = started + Duration::from_secs(fixture.args.seconds);
    let mut jobs = worker.jobs().await.map_err(error_with_advice)?;
    for number in 0..UNSETTLED {
        send(fixture.record(topic, number as u64)).await?;
    }

    let mut settling = FuturesUnordered::new();
    let mut first_job_at = None;
    let mut unsettled = UNSETTLED;
    let mut done = 0;
    while unsettled > 0 {
        tokio::select! {
            batch = next_jobs(&mut jobs, UNSETTLED) => {
                first_job_at.get_or_insert_with(clock::now);
                settling.push(accept(batch?));
            }
            Some(keys) = settling.next() => {
                let keys: Vec<Option<Bytes>> = keys?;
                done += keys.len() as u64;
                if clock::now() >= end {
                    unsettled = unsettled.saturating_sub(keys.len());
                    continue;
                }
                for key in keys {
                    send(Record { key, ..fixture.unkeyed_record(topic) }).await?;
                }
            }
        }
    }
    let time = clock::now() - started;

    drop(settling);
    jobs.close().await;
    producer.close().await.map_err(error_with_advice)?;
    Ok(Round { jobs_per_s: per_second(done, time), first_job_ms: to_millis(first_job_at.unwrap_or(end) - started) })
}

/// Accepts healthy jobs, and returns their keys.
async fn accept(jobs: Vec<Job>) -> anyhow::Result<Vec<Option<Bytes>>> {
    let is_healthy = |job: &Job| {
        job.record.headers.first().is_some_and(|header| header.value.as_deref() == Some(HEALTHY_KIND.as_bytes()))
    };
    if let Some(job) = jobs.iter().find(|job| !is_healthy(job)) {
        anyhow::bail!("the worker got the record at offset {}, which the queue should withhold", job.record.offset);
    }

    let keys = jobs.iter().map(|job| job.record.key.clone()).collect();
    Job::done_all(jobs).await.map_err(error_with_advice)?;
    Ok(keys)
}

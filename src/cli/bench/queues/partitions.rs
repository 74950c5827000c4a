//! The nodes' CPU time per job, when one worker takes single records out of the full batches of many partitions.

use super::{
    fixture::{Fixture, next_jobs},
    report::{Comparison, Samples, Target},
};
use crate::{bench::usage::NodeUsage, error_with_advice, output};
use anyhow::Context as _;
use highwater_client::Job;
use highwater_protocol::{clock, types::TopicName};
use std::time::Duration;

/// Factor by which the baseline has fewer partitions.
const BASELINE_DIVISOR: u32 = 10;

/// A topic whose queue has records left.
struct Backlog {
    topic: TopicName,
    /// Number of jobs that one round may take.
    jobs_per_round: u64,
}

pub(super) async fn measure(fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
    node_cpu_s(fixture)?;
    let many = fixture.args.partitions;
    let few = many / BASELINE_DIVISOR;
    anyhow::ensure!(
        fixture.records * u64::from(few) >= fixture.args.rounds as u64,
        "--records is too small for the number of rounds"
    );
    let baseline = load(fixture, "few", few).await?;
    let measured = load(fixture, "many", many).await?;

    let mut samples = Samples::default();
    for round in 1..=fixture.args.rounds {
        let baseline_us = cpu_us_per_job(fixture, &baseline).await?;
        let value_us = cpu_us_per_job(fixture, &measured).await?;
        fixture.report_progress(format!("round {round}: {value_us:.0} µs per job, and {baseline_us:.0} with {few}"));
        samples.baselines.push(baseline_us);
        samples.values.push(value_us);
    }

    let measurement = format!("nodes' CPU per job with {many} partitions, against {few}");
    Ok(vec![samples.compare(&measurement, "µs", Some(Target::RatioAtMost(1.5)))])
}

async fn load(fixture: &Fixture<'_>, role: &str, partitions: u32) -> anyhow::Result<Backlog> {
    fixture.report_progress(format!("filling {}", output::pluralize(partitions.into(), "partition")));
    let topic = fixture.create_topic(role, partitions, Some(&fixture.queue_config())).await?;

    // One partition at a time, because the producer's buffer cannot hold a full batch for each.
    for partition in 0..partitions {
        fixture.produce((0..fixture.records).map(|number| fixture.record(&topic, number).partition(partition))).await?;
    }
    Ok(Backlog { topic, jobs_per_round: fixture.records * u64::from(partitions) / fixture.args.rounds as u64 })
}

async fn cpu_us_per_job(fixture: &Fixture<'_>, backlog: &Backlog) -> anyhow::Result<f64> {
    let mut jobs = fixture.worker(&backlog.topic).jobs().await.map_err(error_with_advice)?;
    let end = clock::now() + Duration::from_secs(fixture.args.seconds);

    let cpu_before_s = node_cpu_s(fixture)?;
    let mut done = 0u32;
    while done == 0 || (u64::from(done) < backlog.jobs_per_round && clock::now() < end) {
        Job::done_all(next_jobs(&mut jobs, 1).await?).await.map_err(error_with_advice)?;
        done += 1;
    }
    let cpu_s = node_cpu_s(fixture)? - cpu_before_s;

    jobs.close().await;
    Ok(cpu_s * 1e6 / f64::from(done))
}

fn node_cpu_s(fixture: &Fixture<'_>) -> anyhow::Result<f64> {
    let nodes = NodeUsage::sample_all(&fixture.context.find_cluster()?);
    let nodes = nodes.context("measuring the nodes' CPU time requires a `highwater dev` cluster on Linux")?;
    Ok(nodes.iter().map(|node| node.cpu_s).sum())
}

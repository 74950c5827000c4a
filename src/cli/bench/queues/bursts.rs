//! Records that fall due at once or fail at once, compared with producing them.

use super::{
    fixture::{Fixture, QUEUE, per_second},
    report::{Comparison, Target, median},
};
use crate::{error_with_advice, output, time::now_ms};
use highwater_client::{Failure, Job};
use highwater_protocol::{
    clock,
    types::{QueueSpec, TopicName},
};
use std::time::Duration;

const TARGET: Option<Target> = Some(Target::RatioAtLeast(0.25));
/// Maximum number of rounds of the baseline, each of which writes all records.
const PRODUCE_ROUNDS_MAX: usize = 3;
/// The due time is this many times the duration of a plain produce ahead, plus [`DUE_MARGIN`].
const DUE_PRODUCE_FACTOR: u32 = 3;
const DUE_MARGIN: Duration = Duration::from_secs(1);

pub(super) async fn measure_due(fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
    let records = fixture.records;
    let produce_time = measure_produce(fixture).await?;

    let topic = fixture.create_topic("due", 1, None).await?;
    let schedule = fixture.client.admin().ensure_schedule(&topic).await.map_err(error_with_advice)?;
    let scheduled = |number, due_ms| fixture.record(&topic, number).deliver_at(&schedule, due_ms);
    // The first record opens the connections between the nodes.
    fixture.produce(std::iter::once(scheduled(0, now_ms()))).await?;
    fixture.wait_for_records(&topic, 1).await?;

    let delay = produce_time * DUE_PRODUCE_FACTOR + DUE_MARGIN;
    fixture.report_progress(format!("scheduling the records for {:.1} s from now", delay.as_secs_f64()));
    let due = clock::now() + delay;
    let due_ms = now_ms() + u64::try_from(delay.as_millis())?;
    fixture.produce((0..records).map(|number| scheduled(number, due_ms))).await?;
    if clock::now() > due {
        output::eprint_line("warning: the records fell due before all were scheduled, so the rate is too low");
    }

    tokio::time::sleep_until(due).await;
    fixture.report_progress("waiting for their delivery");
    fixture.wait_for_records(&topic, 1 + records).await?;
    Ok(vec![compare_rates("delivered, against produced", records, clock::now() - due, produce_time, TARGET)])
}

pub(super) async fn measure_failing(fixture: &Fixture<'_>) -> anyhow::Result<Vec<Comparison>> {
    let records = fixture.records;
    let produce_time = measure_produce(fixture).await?;

    let topic = fixture.create_topic("fail", 1, Some(&fixture.queue_config())).await?;
    let reject = |job: Job| job.fail(Failure::dead("rejected by the benchmark"));
    // The first record creates the dead-letter topic.
    load(fixture, &topic, 1).await?;
    fixture.settle_in_bulk(&topic, 1, reject).await?;
    fixture.wait_for_dead_letters(&topic, 1).await?;

    fixture.report_progress("accepting the records");
    load(fixture, &topic, records).await?;
    let started = clock::now();
    fixture.settle_in_bulk(&topic, records, Job::done).await?;
    let accept_time = clock::now() - started;

    fixture.report_progress("rejecting the records");
    load(fixture, &topic, records).await?;
    let started = clock::now();
    fixture.settle_in_bulk(&topic, records, reject).await?;
    fixture.report_progress(format!("rejected after {:.1} s", (clock::now() - started).as_secs_f64()));
    fixture.wait_for_dead_letters(&topic, 1 + records).await?;
    let time = clock::now() - started;

    let dead_letters = QueueSpec::default().dead_letter_of(&topic, &QUEUE)?;
    fixture.wait_for_records(&dead_letters, 1 + records).await?;
    Ok(vec![
        compare_rates("rejected and dead-lettered, against produced", records, time, produce_time, TARGET),
        compare_rates("rejected and dead-lettered, against accepted", records, time, accept_time, None),
    ])
}

/// Returns the median time that producing the records to a plain topic takes.
async fn measure_produce(fixture: &Fixture<'_>) -> anyhow::Result<Duration> {
    let topic = fixture.create_topic("plain", 1, None).await?;
    let mut seconds = Vec::new();
    for _ in 0..fixture.args.rounds.min(PRODUCE_ROUNDS_MAX) {
        let time = load(fixture, &topic, fixture.records).await?.as_secs_f64();
        fixture.report_progress(format!("produced {} in {time:.2} s", output::pluralize(fixture.records, "record")));
        seconds.push(time);
    }
    Ok(Duration::from_secs_f64(median(seconds)))
}

async fn load(fixture: &Fixture<'_>, topic: &TopicName, records: u64) -> anyhow::Result<Duration> {
    fixture.produce((0..records).map(|number| fixture.record(topic, number))).await
}

fn compare_rates(what: &str, records: u64, time: Duration, baseline: Duration, target: Option<Target>) -> Comparison {
    let value = per_second(records, time);
    let baseline = per_second(records, baseline);
    Comparison { measurement: what.to_owned(), unit: "records/s", value, baseline, target }
}

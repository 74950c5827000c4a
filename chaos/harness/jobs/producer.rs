//! The producer of the work queue workload: sends jobs in bursts, schedules some of them, and cancels some of those.

use super::{
    CLASS_COUNT, CLASS_HEADER, DELAY_HEADER, NUMBER_HEADER, QueueHarness, by_chance, is_selected, job_digest,
    queue_topic, random_in, schedule_topic,
};
use highwater_checker::history::{EventKind, QueueEvent};
use highwater_client::{Acked, Client, Record};
use std::{ops::RangeFrom, rc::Rc, time::Duration};
use tokio::task::JoinSet;

/// Number of distinct keys. Jobs of one key wait for each other if the queue's mode requires it.
const DISTINCT_KEY_COUNT: u64 = 11;

/// Sends numbered jobs until the run stops injecting faults, and then waits for the outstanding cancellations.
pub async fn produce(harness: Rc<impl QueueHarness>, process: u32) {
    let mut jobs = 1_u64..;
    loop {
        produce_until_switchover(&harness, process, &mut jobs).await;
        if harness.faults_stopped() {
            return;
        }
    }
}

async fn produce_until_switchover(harness: &Rc<impl QueueHarness>, process: u32, jobs: &mut RangeFrom<u64>) {
    let switchovers = harness.switchovers();
    let client = harness.connect(process).await;
    let producer = client.producer().build();
    let workload = harness.workload();
    let env = harness.env();

    let mut cancellations = JoinSet::new();
    while !harness.faults_stopped() && harness.switchovers() == switchovers {
        let burst = usize::try_from(random_in(env, workload.burst)).unwrap_or(1);
        let mut receipts = Vec::new();
        for job in jobs.by_ref().take(burst) {
            let delay_ms = draw_delay_ms(&**harness, job);
            let record = build_record(&**harness, job, delay_ms);
            let digest = job_digest(record.key.as_deref(), record.value.as_deref(), &record.headers);
            // The event comes before the clock is read, so that the history's due time is not after the record's.
            harness.record(process, EventKind::Queue(QueueEvent::Sent { job, digest, delay_ms }));
            let record = match delay_ms {
                Some(delay_ms) => record.deliver_at(&schedule_topic(), env.now_ms() + delay_ms),
                None => record,
            };
            receipts.extend(producer.send(record).await.ok().map(|receipt| (job, delay_ms, receipt)));
        }

        for (job, delay_ms, receipt) in receipts {
            let Ok(acked) = receipt.await else { continue };
            harness.record(process, EventKind::Queue(QueueEvent::Acked { job }));
            if let Some(delay_ms) = delay_ms.filter(|_| by_chance(env, workload.cancel_one_in)) {
                let wait = Duration::from_millis(delay_ms * random_in(env, workload.cancel_after_percent) / 100);
                cancellations.spawn_local(cancel_after(harness.clone(), client.clone(), process, job, acked, wait));
            }
        }
        tokio::time::sleep(Duration::from_millis(random_in(env, workload.pause_ms))).await;
    }

    let _ = producer.close().await;
    cancellations.join_all().await;
    client.close();
}

/// Draws the delay of a job, if it is to be scheduled.
fn draw_delay_ms(harness: &impl QueueHarness, job: u64) -> Option<u64> {
    let workload = harness.workload();
    if is_selected(job, workload.far_one_in) {
        return Some(random_in(harness.env(), workload.far_delay_ms));
    }
    is_selected(job, workload.scheduled_one_in).then(|| random_in(harness.env(), workload.delay_ms))
}

fn build_record(harness: &impl QueueHarness, job: u64, delay_ms: Option<u64>) -> Record {
    let workload = harness.workload();
    let env = harness.env();
    let bytes = if is_selected(job, workload.large_one_in) { random_in(env, workload.large_bytes) } else { 8 };
    let random_bytes = std::iter::repeat_with(|| env.random_u64().to_le_bytes()).flatten();
    let value: Vec<u8> = random_bytes.take(usize::try_from(bytes).unwrap_or(0)).collect();

    let record = Record::new(queue_topic(), value)
        .key((job % DISTINCT_KEY_COUNT).to_string())
        .header(NUMBER_HEADER, job.to_string())
        .header(CLASS_HEADER, env.random_below(CLASS_COUNT).to_string());
    match delay_ms {
        Some(delay_ms) => record.header(DELAY_HEADER, delay_ms.to_string()),
        None => record,
    }
}

/// Cancels a scheduled job after `wait`, by the position that its acknowledgement gave.
async fn cancel_after(
    harness: Rc<impl QueueHarness>,
    client: Client,
    process: u32,
    job: u64,
    acked: Acked,
    wait: Duration,
) {
    let Some(offset) = acked.offset else { return };
    tokio::time::sleep(wait).await;

    harness.record(process, EventKind::Queue(QueueEvent::CancelRequested { job }));
    // `false` proves nothing: an earlier attempt may have cancelled the job, and its response may have been lost.
    if matches!(client.admin().cancel(&schedule_topic(), acked.partition, offset).await, Ok(true)) {
        harness.record(process, EventKind::Queue(QueueEvent::Cancelled { job }));
    }
}

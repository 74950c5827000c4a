//! Running a record alone, after the workers that held it were lost.
//!
//! The worker acquires nothing else, lets its other jobs end, and has the leader confirm that the record is its only
//! job. If the worker is lost then, the record is the cause, and only then is it charged an attempt.
//!
//! Every wait is bounded, since an application may keep its jobs until it has received more. A record whose wait runs
//! out is processed beside others, and is not charged if the worker is lost again. The bound doubles with each such
//! loss, so that a poisonous record runs alone in the end even among long jobs.

use super::{Job, WorkError, WorkerState};
use std::time::Duration;
use tokio::{sync::mpsc, time::timeout};

/// Bound of each wait for a record whose worker was lost once.
const WAIT_MIN: Duration = Duration::from_secs(15);
/// Maximum number of times that the bound doubles, which makes it about an hour.
const WAIT_DOUBLINGS_MAX: u32 = 8;

/// Hands out the job once it is the worker's only one, and returns when the worker may acquire records again.
pub(super) async fn run_alone(
    shared: &WorkerState,
    mut job: Job,
    jobs: &mpsc::UnboundedSender<Result<Job, WorkError>>,
) {
    let losses = job.record.attempt.saturating_sub(1).saturating_sub(job.failures());
    let wait = WAIT_MIN * (1 << losses.saturating_sub(1).min(WAIT_DOUBLINGS_MAX));
    let partition = job.lease.partition;
    let lease = job.lease.lease;

    let isolate = async {
        shared.credit.wait_until_at_most_one_record().await;
        let confirmed = shared.leases.claim_isolation(partition, &lease);
        shared.renewal_needed.notify_one();
        confirmed.await
    };
    let outcome = tokio::select! {
        biased;
        () = job.lost() => return,
        () = shared.inner.cluster.pool.closed() => return,
        outcome = timeout(wait, isolate) => outcome,
    };

    match outcome {
        Ok(Ok(())) => {
            let _ = jobs.send(Ok(job));
            if timeout(wait, shared.credit.wait_until_no_suspect()).await.is_err() {
                shared.leases.withdraw_isolation(partition, &lease);
                shared.renewal_needed.notify_one();
            }
        }
        // The lease is lost.
        Ok(Err(_)) => {}
        Err(_) => {
            tracing::warn!(
                topic = %job.record.topic,
                partition = job.record.partition,
                offset = job.record.offset,
                ?wait,
                "timed out waiting to run a lost worker's record alone; running it beside other jobs"
            );
            shared.leases.withdraw_isolation(partition, &lease);
            let _ = jobs.send(Ok(job));
        }
    }
}

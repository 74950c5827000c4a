//! Running a record alone, after the workers that held it were lost.
//!
//! The worker acquires nothing else, lets its other jobs end, and has the leader confirm that the record is its only
//! job. If the worker is lost then, the record is the cause, and only then is it charged an attempt.
//!
//! Every wait is bounded, since an application may keep its jobs until it has received more. A record whose wait runs
//! out may be processed beside others, and is then not charged if the worker is lost again. The bound doubles with each
//! delivery, so that a poisonous record runs alone in the end even among long jobs.

use super::{Job, WorkError, WorkerState};
use highwater_protocol::{api::Lease, types::TopicPartition};
use std::time::Duration;
use tokio::{sync::mpsc, time::timeout};

/// Bound of each wait at a record's second delivery.
const WAIT_MIN: Duration = Duration::from_secs(15);
/// Maximum number of times that the bound doubles, which makes it about 17 hours.
const WAIT_DOUBLINGS_MAX: u32 = 12;

/// A job that the leader knows to be the worker's only one.
pub(super) struct IsolatedJob(TopicPartition, Lease);

impl IsolatedJob {
    /// Tells the leader that the job no longer runs alone.
    pub(super) fn end_isolation(self, shared: &WorkerState) {
        shared.leases.withdraw_isolation(self.0, &self.1);
        shared.renewal_needed.notify_one();
    }
}

/// Hands out the job once it is the worker's only one, and returns when the worker may acquire records again. If the
/// job still runs alone then, it is returned; its isolation must be ended when another job is handed out.
pub(super) async fn run_alone(
    shared: &WorkerState,
    mut job: Job,
    jobs: &mpsc::UnboundedSender<Result<Job, WorkError>>,
) -> Option<IsolatedJob> {
    let wait = WAIT_MIN * (1 << job.record.attempt.saturating_sub(2).min(WAIT_DOUBLINGS_MAX));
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
        () = job.lost() => return None,
        () = shared.inner.cluster.pool.closed() => return None,
        outcome = timeout(wait, isolate) => outcome,
    };

    match outcome {
        Ok(Ok(())) => {
            let _ = jobs.send(Ok(job));
            let is_running = timeout(wait, shared.credit.wait_until_no_suspect()).await.is_err();
            is_running.then_some(IsolatedJob(partition, lease))
        }
        // The lease is lost.
        Ok(Err(_)) => None,
        Err(_) => {
            tracing::warn!(
                topic = %job.record.topic,
                partition = job.record.partition,
                offset = job.record.offset,
                ?wait,
                "timed out waiting to run a lost worker's record alone; running it beside other jobs"
            );
            IsolatedJob(partition, lease).end_isolation(shared);
            let _ = jobs.send(Ok(job));
            None
        }
    }
}

//! The workers of the work queue workload. A worker runs for a while and then leaves or crashes, and a new one with the
//! same id in the history takes its place. A crash closes the worker's client and drops its jobs without a verdict.

use super::{
    CLASS_COUNT, CLASS_HEADER, LEASE_DURATION, NUMBER_HEADER, QueueHarness, RETRY_DELAY, by_chance, header_value,
    is_selected, parse_number, queue_topic, random_in, worker_group,
};
use highwater_checker::history::{EventKind, JobDetails, QueueEvent};
use highwater_client::{Client, Delivery, Failure, Job, Jobs};
use std::{rc::Rc, time::Duration};
use tokio::task::JoinSet;

/// The effect of an attempt on its worker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkerFate {
    Survives,
    Crashes,
}

/// Records a worker's filter in the history and returns its text, if the workload has filters.
pub fn declare_filter(harness: &impl QueueHarness, process: u32) -> Option<String> {
    // Each worker leaves out another class, so every job has two workers that match it.
    let excluded_class = harness.workload().filters.then_some(u64::from(process) % CLASS_COUNT)?;
    let classes = (0..CLASS_COUNT).filter(|class| *class != excluded_class).collect();
    harness.record(process, EventKind::Queue(QueueEvent::WorkerFilter { classes }));
    Some(format!("{CLASS_HEADER} <> '{excluded_class}'"))
}

/// Runs a worker until no more jobs will come.
pub async fn run_worker(harness: Rc<impl QueueHarness>, process: u32) {
    let workload = harness.workload();
    let filter = declare_filter(&*harness, process);

    let mut client = harness.connect(process).await;
    while !harness.is_drained() {
        let mut worker = client
            .worker(worker_group(&*harness))
            .topics([queue_topic()])
            .name(format!("worker {process}"))
            .concurrency(workload.concurrency);
        if let Some(filter) = &filter {
            worker = worker.filter(filter.parse().expect("a valid filter"));
        }

        match worker.jobs().await {
            Ok(jobs) => {
                if work(&harness, process, &client, jobs).await == WorkerFate::Crashes {
                    client = harness.connect(process).await;
                }
            }
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }

    client.close();
}

/// Processes jobs until the worker leaves or crashes.
async fn work(harness: &Rc<impl QueueHarness>, process: u32, client: &Client, mut jobs: Jobs) -> WorkerFate {
    let workload = harness.workload();
    let mut running = JoinSet::new();
    let lifetime = Duration::from_millis(random_in(harness.env(), workload.worker_lifetime_ms));
    let receive_jobs = async {
        while !harness.is_drained() {
            tokio::select! {
                biased;
                Some(ended) = running.join_next() => {
                    if matches!(ended, Ok(WorkerFate::Crashes)) {
                        return true;
                    }
                }
                job = jobs.next() => {
                    let Some(Ok(job)) = job else { break };
                    running.spawn_local(process_job(harness.clone(), process, client.clone(), job));
                }
                () = tokio::time::sleep(RETRY_DELAY) => {}
            }
        }
        false
    };
    let is_poisoned = tokio::time::timeout(lifetime, receive_jobs).await.unwrap_or(false);

    if is_poisoned || !harness.faults_stopped() && by_chance(harness.env(), workload.worker_crash_one_in) {
        client.close();
        running.shutdown().await;
        return WorkerFate::Crashes;
    }

    let closed = jobs.close();
    while let Some(ended) = running.join_next().await {
        if matches!(ended, Ok(WorkerFate::Crashes)) {
            running.shutdown().await;
            return WorkerFate::Crashes;
        }
    }
    let _ = tokio::time::timeout(LEASE_DURATION, closed).await;
    WorkerFate::Survives
}

/// A guard that records the end of a job when dropped, including when its worker crashes.
struct JobGuard<R: QueueHarness> {
    harness: Rc<R>,
    process: u32,
    job_id: (u32, u64),
}

impl<R: QueueHarness> Drop for JobGuard<R> {
    fn drop(&mut self) {
        let (partition, offset) = self.job_id;
        self.harness.record(self.process, EventKind::JobStopped { partition, offset });
    }
}

async fn process_job(harness: Rc<impl QueueHarness>, process: u32, client: Client, mut job: Job) -> WorkerFate {
    let workload = harness.workload();
    let env = harness.env();
    let Delivery { partition, offset, attempt, redelivered, .. } = job.record;
    let number = parse_number(header_value(&job.record.headers, NUMBER_HEADER));
    let class = parse_number(header_value(&job.record.headers, CLASS_HEADER));
    let key = parse_number(job.record.key.as_deref());
    let details = Some(JobDetails { job: number, class, failures: Some(job.failures()), redelivered });
    harness.record(process, EventKind::JobStarted { partition, offset, key, attempt, details });
    let guard = JobGuard { harness: harness.clone(), process, job_id: (partition, offset) };

    let is_slow = !harness.faults_stopped() && by_chance(env, workload.slow_one_in);
    let duration = Duration::from_millis(random_in(env, if is_slow { workload.slow_ms } else { workload.job_ms }));
    let is_lost = tokio::time::timeout(duration, job.lost()).await.is_ok();
    drop(guard);
    if is_lost {
        return WorkerFate::Survives;
    }
    if is_selected(number, workload.poison_one_in) {
        // The client closes before the job is dropped, which would report a failure.
        client.close();
        return WorkerFate::Crashes;
    }

    let is_rejection = is_selected(number, workload.rejected_one_in);
    let failure = if is_rejection {
        Failure::dead("injected rejection")
    } else if is_selected(number, workload.failing_one_in) {
        Failure::again("injected failure")
    } else if by_chance(env, workload.flaky_one_in) {
        Failure::again("injected failure").after(duration)
    } else {
        if job.done().await.is_ok() {
            harness.record(process, EventKind::JobDone { partition, offset });
        }
        return WorkerFate::Survives;
    };

    harness.record(process, EventKind::Queue(QueueEvent::Failing { partition, offset, is_rejection }));
    if job.fail(failure).await.is_ok() {
        harness.record(process, EventKind::JobFailed { partition, offset });
    }
    WorkerFate::Survives
}

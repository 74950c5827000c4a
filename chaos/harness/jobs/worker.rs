//! The workers of the work queue workload. A worker runs for a while and then leaves or crashes, and a new one with the
//! same id in the history takes its place. A crash closes the worker's client and drops its jobs without a verdict.

use super::{
    CLASS_COUNT, CLASS_HEADER, LEASE_DURATION, NUMBER_HEADER, QueueHarness, RETRY_DELAY, WORKER_CLIENT_IDS, by_chance,
    header_value, is_selected, parse_number, queue_topic, random_in, worker_group,
};
use highwater_checker::history::{EventKind, JobDetails, QueueEvent};
use highwater_client::{Client, Delivery, Failure, Job, Jobs, Worker};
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

pub(super) fn configure_worker(
    harness: &impl QueueHarness,
    process: u32,
    client: &Client,
    filter: Option<&str>,
) -> Worker {
    let worker = client
        .worker(worker_group(harness))
        .topics([queue_topic()])
        .name(format!("worker {process}"))
        .concurrency(harness.workload().concurrency);
    filter.map(|filter| filter.parse().expect("a valid filter")).into_iter().fold(worker, Worker::filter)
}

/// Runs a worker until no more jobs will come.
pub async fn run_worker(harness: Rc<impl QueueHarness>, process: u32) {
    if harness.workload().actors && harness.env().is_simulated() && process == WORKER_CLIENT_IDS.start {
        return super::actors::run_worker(harness, process).await;
    }

    let filter = declare_filter(&*harness, process);
    let mut switchovers = harness.switchovers();
    let mut client = harness.connect(process).await;
    while !harness.is_drained() {
        if std::mem::replace(&mut switchovers, harness.switchovers()) != switchovers {
            client.close();
            client = harness.connect(process).await;
        }
        match configure_worker(&*harness, process, &client, filter.as_deref()).jobs().await {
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
pub(super) struct JobGuard<R: QueueHarness> {
    harness: Rc<R>,
    process: u32,
    job_id: (u32, u64),
}

impl<R: QueueHarness> JobGuard<R> {
    /// Records the start of a job.
    pub(super) fn start(harness: &Rc<R>, process: u32, record: &Delivery, failures: Option<u32>) -> Self {
        let Delivery { partition, offset, attempt, redelivered, .. } = *record;
        let class = parse_number(header_value(&record.headers, CLASS_HEADER));
        let key = parse_number(record.key.as_deref());
        let details = Some(JobDetails { job: job_number(record), class, failures, redelivered });
        harness.record(process, EventKind::JobStarted { partition, offset, key, attempt, details });
        Self { harness: harness.clone(), process, job_id: (partition, offset) }
    }
}

impl<R: QueueHarness> Drop for JobGuard<R> {
    fn drop(&mut self) {
        let (partition, offset) = self.job_id;
        self.harness.record(self.process, EventKind::JobStopped { partition, offset });
    }
}

pub(super) fn job_number(record: &Delivery) -> u64 {
    parse_number(header_value(&record.headers, NUMBER_HEADER))
}

pub(super) fn choose_duration(harness: &impl QueueHarness) -> Duration {
    let workload = harness.workload();
    let is_slow = !harness.faults_stopped() && by_chance(harness.env(), workload.slow_one_in);
    Duration::from_millis(random_in(harness.env(), if is_slow { workload.slow_ms } else { workload.job_ms }))
}

/// Decides whether an attempt fails, and if so records that.
pub(super) fn choose_failure(
    harness: &impl QueueHarness,
    process: u32,
    record: &Delivery,
    duration: Duration,
) -> Option<Failure> {
    let workload = harness.workload();
    let number = job_number(record);
    let is_rejection = is_selected(number, workload.rejected_one_in);
    let failure = if is_rejection {
        Failure::dead("injected rejection")
    } else if is_selected(number, workload.failing_one_in) {
        Failure::again("injected failure")
    } else if by_chance(harness.env(), workload.flaky_one_in) {
        Failure::again("injected failure").after(duration)
    } else {
        return None;
    };

    let Delivery { partition, offset, .. } = *record;
    harness.record(process, EventKind::Queue(QueueEvent::Failing { partition, offset, is_rejection }));
    Some(failure)
}

async fn process_job(harness: Rc<impl QueueHarness>, process: u32, client: Client, mut job: Job) -> WorkerFate {
    let guard = JobGuard::start(&harness, process, &job.record, Some(job.failures()));
    let duration = choose_duration(&*harness);
    let is_lost = tokio::time::timeout(duration, job.lost()).await.is_ok();
    drop(guard);
    if is_lost {
        return WorkerFate::Survives;
    }
    if is_selected(job_number(&job.record), harness.workload().poison_one_in) {
        // The client closes before the job is dropped, which would report a failure.
        client.close();
        return WorkerFate::Crashes;
    }

    let Delivery { partition, offset, .. } = job.record;
    let (settled, event) = match choose_failure(&*harness, process, &job.record, duration) {
        None => (job.done().await, EventKind::JobDone { partition, offset }),
        Some(failure) => (job.fail(failure).await, EventKind::JobFailed { partition, offset }),
    };
    if settled.is_ok() {
        harness.record(process, event);
    }
    WorkerFate::Survives
}

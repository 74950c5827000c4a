//! A worker of the work queue workload whose jobs run in a pool of actors. They fail in every way that an actor can.
//! Only simulations have one, where the actors share the harness's thread.

use super::{
    LEASE_DURATION, QueueHarness, RETRY_DELAY, by_chance, is_selected, random_in,
    worker::{JobGuard, choose_duration, choose_failure, configure_worker, declare_filter, job_number},
};
use actix::{Actor, Context, Handler, ResponseFuture};
use highwater_client::{Client, Failure, Work, actors::ActorPool};
use std::{
    cell::RefCell,
    rc::{Rc, Weak},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// Chances that a failing attempt panics or hangs, instead of returning its error.
const PANIC_ONE_IN: u64 = 4;
const HANG_ONE_IN: u64 = 40;

type RunJob = dyn Fn(Work) -> ResponseFuture<Result<(), Failure>>;

thread_local! {
    /// The harness is not `Send`, so a factory cannot own it.
    static RUN_JOB: RefCell<Option<Weak<RunJob>>> = const { RefCell::new(None) };
}

struct JobActor(Rc<RunJob>);

impl Actor for JobActor {
    type Context = Context<Self>;
}

impl Handler<Work> for JobActor {
    type Result = ResponseFuture<Result<(), Failure>>;

    fn handle(&mut self, work: Work, _: &mut Context<Self>) -> Self::Result {
        self.0(work)
    }
}

fn create_actor() -> JobActor {
    JobActor(RUN_JOB.with_borrow(|run| run.as_ref()?.upgrade()).expect("the worker should outlive its pool"))
}

/// Runs one worker after the other, until no more jobs will come.
pub(super) async fn run_worker(harness: Rc<impl QueueHarness>, process: u32) {
    let workload = harness.workload();
    let filter = declare_filter(&*harness, process);
    let time_limit = Duration::from_millis(workload.slow_ms.1.max(workload.job_ms.1)) + RETRY_DELAY;

    while !harness.is_drained() {
        let client = harness.connect(process).await;
        let run: Rc<RunJob> = Rc::new({
            let (harness, client) = (harness.clone(), client.clone());
            move |work| Box::pin(run_job(harness.clone(), process, client.clone(), work))
        });
        RUN_JOB.set(Some(Rc::downgrade(&run)));

        let worker = configure_worker(&*harness, process, &client, filter.as_deref()).timeout(time_limit);
        let lifetime = Duration::from_millis(random_in(harness.env(), workload.worker_lifetime_ms));
        let drained = async {
            while !harness.is_drained() {
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            _ = timeout(lifetime, drained) => {}
            _ = worker.deliver_to_pool(ActorPool::new(workload.concurrency, create_actor)) => sleep(RETRY_DELAY).await,
        }

        if !harness.faults_stopped() && by_chance(harness.env(), workload.worker_crash_one_in) {
            client.close();
        }
        let _ = client.shutdown_within(time_limit + LEASE_DURATION).await;
    }
}

async fn run_job(harness: Rc<impl QueueHarness>, process: u32, client: Client, work: Work) -> Result<(), Failure> {
    let _job = JobGuard::start(&harness, process, &work, None);
    let duration = choose_duration(&*harness);
    sleep(duration).await;
    if is_selected(job_number(&work), harness.workload().poison_one_in) {
        client.close();
        return Err(Failure::interrupted());
    }

    let Some(failure) = choose_failure(&*harness, process, &work, duration) else { return Ok(()) };
    if by_chance(harness.env(), PANIC_ONE_IN) {
        // This bypasses the panic hook, by which a simulation detects bugs.
        std::panic::resume_unwind(Box::new("injected panic"));
    }
    if !harness.faults_stopped() && by_chance(harness.env(), HANG_ONE_IN) {
        std::future::pending::<()>().await;
    }
    Err(failure)
}

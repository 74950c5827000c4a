//! Pools of actors that are created by a factory, and their threads.

use super::{
    panics::PanicSlot,
    supervisor::{Instance, Supervisor},
};
use crate::{
    GroupConsumer, HostKind, Work, Worker,
    consumer::OnFailure,
    runner::{Intake, OnCancel},
};
use actix::{Actor, AsyncContext as _, Context, Handler, SyncArbiter, SyncContext, System};
use futures_util::FutureExt as _;
use highwater_protocol::{Error, ErrorKind, Result};
use highwater_raft::env::with_nested_local_sets;
use std::{fmt, io, sync::Arc};
use tokio::{runtime::Runtime, sync::oneshot};

/// Maximum number of actors in a pool.
const SIZE_MAX: usize = 1_024;

/// Starts an actor on the current `LocalSet`, as part of the application's `System` if it has one.
type Start = dyn Fn(&PanicSlot, Option<System>) -> Instance + Send + Sync;

/// Actors that a factory creates, for [`Worker::deliver_to_pool`] and [`GroupConsumer::deliver_to_pool`].
///
/// ```no_run
/// # use actix::prelude::*;
/// # use {highwater_client::{actors::ActorPool, *}, highwater_protocol::Result};
/// struct Billing;
/// # impl Actor for Billing { type Context = Context<Self>; }
///
/// impl Handler<Work> for Billing {
///     type Result = Result<(), Failure>;
///
///     fn handle(&mut self, order: Work, _: &mut Context<Self>) -> Self::Result {
///         println!("billing {}", order.text()?);
///         Ok(())
///     }
/// }
///
/// # async fn run(worker: Worker) -> Result<()> {
/// worker.deliver_to_pool(ActorPool::new(4, || Billing)).await
/// # }
/// ```
///
/// Each actor has a thread of its own, and handles one record at a time. An actor that panics, stops, hangs or blocks
/// therefore costs one attempt of that record, and delays no other actor. After a panic, a stop or a
/// [cancellation](Work#cancellation) that it does not respond to, it is dropped with all its futures, and the factory
/// replaces it after a delay that grows from 10 to 80 ms. An actor that fails to start costs no attempt, and its delay
/// grows to 2 s.
///
/// Actors that it has started are dropped with it, and a panic of theirs replaces it too, so start shared actors
/// outside of the pool. The caller may use any runtime. In the test kit, all actors share the test's thread.
#[derive(Clone)]
#[must_use = "a pool starts no actor until it is passed to `deliver_to_pool`"]
pub struct ActorPool {
    size: usize,
    pub(super) start: Arc<Start>,
    pub(super) on_cancel: OnCancel,
    pub(super) actor_type: &'static str,
}

impl ActorPool {
    /// Describes a pool of `size` actors, from 1 to 1,024. `factory` runs on the thread of the actor that it creates.
    pub fn new<A>(size: usize, factory: impl Fn() -> A + Send + Sync + 'static) -> Self
    where
        A: Actor<Context = Context<A>> + Handler<Work>,
    {
        let start = move |_: &PanicSlot, system: Option<System>| {
            system.into_iter().for_each(System::set_current);
            let context = Context::<A>::new();
            let recipient = context.address().recipient();
            let task = tokio::task::spawn_local(context.into_future(factory()));
            Instance { recipient, ended: task.map(drop).boxed().shared() }
        };
        Self { size, start: Arc::new(start), on_cancel: OnCancel::Drop, actor_type: std::any::type_name::<A>() }
    }

    /// Like [`new`](Self::new), for synchronous actors. It takes the place of `SyncArbiter::start`, which does not
    /// replace a thread that has panicked. Their threads cannot follow the virtual time of the test kit.
    pub fn sync<A>(size: usize, factory: impl Fn() -> A + Send + Sync + 'static) -> Self
    where
        A: Actor<Context = SyncContext<A>> + Handler<Work>,
    {
        let factory = Arc::new(factory);
        let start = move |panics: &PanicSlot, system: Option<System>| {
            let (factory, panics) = (factory.clone(), panics.clone());
            let (running, ended) = oneshot::channel::<()>();
            let address = SyncArbiter::start_with_thread_builder(1, actor_thread, move || {
                // The thread drops this closure when it ends.
                let _running = &running;
                system.clone().into_iter().for_each(System::set_current);
                panics.watch_thread();
                factory()
            });
            Instance { recipient: address.recipient(), ended: ended.map(drop).boxed().shared() }
        };
        Self { size, start: Arc::new(start), on_cancel: OnCancel::Wait, actor_type: std::any::type_name::<A>() }
    }

    fn validate(&self, host: HostKind) -> Result<()> {
        if !(1..=SIZE_MAX).contains(&self.size) {
            let message = format!("invalid size of actor pool {}: expected 1 to {SIZE_MAX}", self.size);
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        if host == HostKind::Simulated && self.on_cancel == OnCancel::Wait {
            let error = Error::new(ErrorKind::Unsupported, "synchronous actors cannot run in virtual time");
            return Err(error.with_advice("test them with `Node::open` on a temporary directory"));
        }
        Ok(())
    }

    fn start_loops(&self, intake: &Arc<Intake>) -> Result<()> {
        for _ in 0..self.size {
            let mut supervisor = Supervisor::new(self.clone(), intake.add_loop());
            if intake.client().host.kind() == HostKind::Simulated {
                tokio::task::spawn_local(with_nested_local_sets(async move { while supervisor.run().await {} }));
            } else {
                start_thread(supervisor, None)?;
            }
        }
        Ok(())
    }
}

/// Runs an actor on a new thread, because actix's thread-local registry would keep the addresses of its predecessor's
/// services. The runtime stays: its tasks may drive connections that other actors share.
fn start_thread(mut supervisor: Supervisor, runtime: Option<Arc<Runtime>>) -> io::Result<()> {
    let run = move || {
        let runtime = match runtime {
            Some(runtime) => runtime,
            None => Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?),
        };
        let needs_replacement = actix_rt::System::with_tokio_rt(|| runtime.clone()).block_on(supervisor.run());
        if needs_replacement { start_thread(supervisor, Some(runtime)) } else { Ok(()) }
    };
    actor_thread().spawn(|| run().inspect_err(|error| tracing::error!(%error, "failed to start an actor"))).map(drop)
}

fn actor_thread() -> std::thread::Builder {
    std::thread::Builder::new().name("highwater-actor".into())
}

impl fmt::Debug for ActorPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorPool").field("actor", &self.actor_type).field("size", &self.size).finish_non_exhaustive()
    }
}

impl Worker {
    /// Sends each record to a free actor of the pool, under the rules of [`process`](Self::process).
    ///
    /// The [concurrency](Self::concurrency) defaults to the size of the pool. A higher one leases records ahead, which
    /// raises the rate of short jobs; a record's time limit starts when an actor gets it.
    ///
    /// # Errors
    /// Those of [`run`](Self::run), and [`ErrorKind::Invalid`] for the size of the pool. No actor can end this call.
    pub async fn deliver_to_pool(self, pool: ActorPool) -> Result<()> {
        let client = self.inner.clone();
        pool.validate(client.host.kind())?;
        let jobs = self.jobs_for_runner(pool.size).await?;
        Intake::run(client, Box::new(jobs), |intake| pool.start_loops(intake)).await
    }
}

impl GroupConsumer {
    /// Sends each record to a free actor of the pool, under the rules of [`process`](Self::process). Partitions are
    /// handled concurrently, and the records of each one in order. Records are fetched ahead, up to
    /// [`prefetch_bytes`](crate::consumer::Builder::prefetch_bytes) plus one fetch for each actor.
    ///
    /// # Errors
    /// Those of [`process`](Self::process), and [`ErrorKind::Invalid`] for the size of the pool.
    pub async fn deliver_to_pool(self, pool: ActorPool) -> Result<()> {
        pool.validate(self.client().host.kind())?;
        self.fetch_for_concurrent_handlers();
        self.run_intake(OnFailure::Retry, |intake| pool.start_loops(intake)).await
    }
}

//! Every way in which the library calls a handler.

use super::{ClosureActor, observer::Observer, pool};
use actix::{Actor, Handler, Recipient, SyncContext, System};
use highwater::{
    Client, Credit, Failure, GroupName, Position, Reply, Result, TopicName, Work, client::consumer::fallible,
    embed::ActorPool,
};
use std::{sync::Arc, time::Duration};

pub(super) const CONCURRENCY: usize = 2;
/// Length of leases and sessions.
pub(super) const LEASE: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Way {
    Queue(Call),
    Group(Call),
    Listener,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Call {
    Process,
    Respond,
    Pool,
    SyncPool,
    /// `run` or `handle`.
    Closure,
    Serve,
    Recipient,
}

impl Way {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        use Call::*;
        let calls = [Process, Respond, Pool, SyncPool, Closure, Serve, Recipient];
        calls.into_iter().flat_map(|call| [Self::Queue(call), Self::Group(call)]).chain([Self::Listener])
    }

    /// Whether the call was released as one that ends at a failure, and gives up its partitions at the time limit.
    pub(super) fn ends_on_failure(self) -> bool {
        matches!(self, Self::Group(Call::Closure | Call::Serve | Call::Recipient) | Self::Listener)
    }

    /// Whether the handler is out of the library's reach, and must respond to its cancellation.
    pub(super) fn must_stop_by_itself(self) -> bool {
        matches!(self, Self::Queue(call) | Self::Group(call) if matches!(call, Call::SyncPool | Call::Recipient))
    }

    /// Passes the topic's records to the observer.
    pub(super) async fn consume(
        self,
        client: &Client,
        (topic, group): (TopicName, GroupName),
        time_limit: Duration,
        observer: Arc<Observer>,
    ) -> Result<()> {
        let handle = move |work: Work| observer.clone().handle(work);
        let reply = {
            let handle = handle.clone();
            move |work| futures_util::TryFutureExt::map_ok(handle(work), |()| Reply::new(""))
        };
        let consumer = client.consumer().session(LEASE).process_time_max(time_limit);
        let credit = Credit::default();

        match self {
            Self::Queue(call) => {
                let worker = client.worker(group).topics([topic]).concurrency(CONCURRENCY).timeout(time_limit);
                match call {
                    Call::Process => worker.process(async move |work| Ok(handle(work).await?)).await,
                    Call::Respond => worker.respond(async move |work| Ok(reply(work).await?)).await,
                    Call::Pool => worker.deliver_to_pool(pool(CONCURRENCY, handle)).await,
                    Call::SyncPool => worker.deliver_to_pool(sync_pool(handle)).await,
                    Call::Closure => Ok(worker.run(move |record| handle(Work(record))).await?),
                    Call::Serve => worker.serve(move |record| reply(Work(record))).await,
                    Call::Recipient => worker.deliver_to(start_actor(handle)).await,
                }
            }
            Self::Group(call) => {
                let mut consumer = consumer.join(group, [topic]).await?;
                match call {
                    Call::Process => consumer.process(credit, async move |work| Ok(handle(work).await?)).await,
                    Call::Respond => consumer.respond(credit, async move |work| Ok(reply(work).await?)).await,
                    Call::Pool => consumer.deliver_to_pool(pool(CONCURRENCY, handle)).await,
                    Call::SyncPool => consumer.deliver_to_pool(sync_pool(handle)).await,
                    Call::Closure => consumer.handle(credit, |record| handle(Work(record))).await,
                    Call::Serve => consumer.serve(credit, |record| reply(Work(record))).await,
                    Call::Recipient => consumer.deliver_to(credit, start_actor(handle)).await,
                }
            }
            Self::Listener => {
                let consumer = consumer.start(Position::Earliest).subscribe(group, [topic]).await?;
                Err(consumer.listen(credit, fallible(move |record| handle(Work(record)))).failed().await.into())
            }
        }
    }
}

trait Handle: AsyncFn(Work) -> Result<(), Failure> + Clone + Send + Sync + Unpin + 'static {}
impl<F: AsyncFn(Work) -> Result<(), Failure> + Clone + Send + Sync + Unpin + 'static> Handle for F {}

/// Starts an actor on the caller's `System`, or else on a thread that ends with the actor's last address.
fn start_actor(handle: impl Handle) -> Recipient<Work> {
    if System::is_registered() {
        return ClosureActor(handle).start().recipient();
    }

    let (sender, address) = std::sync::mpsc::channel();
    let run = move || {
        let actor = actix::Context::new().into_future(ClosureActor(handle));
        sender.send(actor.address()).unwrap();
        System::new().block_on(actor);
    };
    std::thread::Builder::new().spawn(run).unwrap();
    address.recv().unwrap().recipient()
}

struct SyncActor<F>(F);

impl<F: Handle> Actor for SyncActor<F> {
    type Context = SyncContext<Self>;
}

impl<F: Handle> Handler<Work> for SyncActor<F> {
    type Result = Result<(), Failure>;

    fn handle(&mut self, work: Work, _: &mut SyncContext<Self>) -> Self::Result {
        tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(self.0(work))
    }
}

fn sync_pool(handle: impl Handle) -> ActorPool {
    ActorPool::sync(CONCURRENCY, move || SyncActor(handle.clone()))
}

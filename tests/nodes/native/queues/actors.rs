//! Tests of actix actors that work on a queue, consume in a consumer group, or publish.

use super::{TestCluster, jobs_topic, produce, record_number, setup, wait_for_state, workers_group};
use actix::{
    Actor, ActorContext as _, ActorFutureExt as _, Context, Handler, Message, Recipient, ResponseActFuture,
    ResponseFuture, Supervised, Supervisor, SyncArbiter, SyncContext, WrapFuture as _,
};
use highwater_client::{
    Acked, Client, Failure, GroupConsumer, NewTopic, Record, WorkError,
    actors::{Publisher, Work, work_for},
    consumer::Credit,
};
use highwater_node::embed::LocalCluster;
use highwater_protocol::{
    ErrorKind,
    types::{GroupName, NodeId},
};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{sleep, timeout};

const BILLING: GroupName = GroupName::from_static("billing");
/// Number of the record at which the actors of these tests fail.
const POISON: u32 = 3;

/// Numbers of the records that were handled successfully.
type Handled = Arc<Mutex<Vec<u32>>>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    Error,
    Stop,
    StopOnFirstAttempt,
    Panic,
    PanicInFuture,
}

/// Actor with an asynchronous handler.
struct Processor {
    fault: Fault,
    handled: Handled,
}

impl Actor for Processor {
    type Context = Context<Self>;
}

impl Supervised for Processor {}

impl Handler<Work> for Processor {
    type Result = ResponseActFuture<Self, Result<(), Failure>>;

    fn handle(&mut self, Work(record): Work, context: &mut Context<Self>) -> Self::Result {
        let number = record_number(&record);
        let fault = if number == POISON { self.fault } else { Fault::None };
        assert_ne!(fault, Fault::Panic);
        if fault == Fault::Stop || fault == Fault::StopOnFirstAttempt && record.attempt == 1 {
            context.stop();
        }

        Box::pin(sleep(Duration::from_millis(5)).into_actor(self).map(move |(), actor, _| {
            assert_ne!(fault, Fault::PanicInFuture);
            if fault == Fault::Error {
                return Err(Failure::again("no stock"));
            }
            actor.handled.lock().push(number);
            Ok(())
        }))
    }
}

fn start(fault: Fault, handled: &Handled) -> Recipient<Work> {
    Processor { fault, handled: handled.clone() }.start().recipient()
}

fn start_supervised(fault: Fault, handled: &Handled) -> Recipient<Work> {
    let handled = handled.clone();
    Supervisor::start(move |_| Processor { fault, handled }).recipient()
}

async fn join(client: &Client) -> GroupConsumer {
    client.consumer().join(BILLING, [jobs_topic()]).await.unwrap()
}

async fn committed(client: &Client) -> Option<u64> {
    client.admin().committed(&BILLING, &jobs_topic()).await.ok()?.get(&0).copied()
}

async fn consume_until_committed(client: &Client, actor: Recipient<Work>, end: u64) {
    let consumer = join(client).await;
    let finished = async {
        while committed(client).await != Some(end) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        result = tokio::spawn(consumer.deliver_to(Credit::records(4), actor)) => panic!("{result:?}"),
        finished = timeout(Duration::from_secs(60), finished) => finished.unwrap(),
    }
}

/// Works until the queue is empty; returns the numbers of accepted and of dead records.
async fn work_until_settled(client: &Client, actor: Recipient<Work>) -> (u64, u64) {
    tokio::select! {
        biased;
        result = client.worker(workers_group()).concurrency(8).deliver_to(actor) => panic!("{result:?}"),
        state = wait_for_state(client, |state| state.unsettled == 0) => (state.accepted, state.dead),
    }
}

#[test]
fn subscribed_actor_that_fails_stops_or_panics_leaves_its_record_to_the_next_member() {
    for fault in [Fault::Error, Fault::Stop, Fault::Panic, Fault::PanicInFuture] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let client = setup(&cluster, 1, "", 10).await;
            let handled = Handled::default();

            let error = join(&client).await.deliver_to(Credit::records(4), start(fault, &handled)).await.unwrap_err();
            assert_eq!(error.kind(), if fault == Fault::Error { ErrorKind::Handler } else { ErrorKind::Closed });
            assert_eq!(committed(&client).await, Some(POISON.into()), "{fault:?}");
            assert!(client.admin().describe_group(&BILLING).await.unwrap().members.is_empty());

            consume_until_committed(&client, start(Fault::None, &handled), 10).await;
            assert_eq!(*handled.lock(), (0..10).collect::<Vec<_>>(), "{fault:?}");
        });
    }
}

#[test]
fn subscribed_actor_gets_its_record_again_after_a_restart_by_its_supervisor() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "", 10).await;
        let handled = Handled::default();
        consume_until_committed(&client, start_supervised(Fault::StopOnFirstAttempt, &handled), 10).await;
        assert_eq!(*handled.lock(), (0..10).collect::<Vec<_>>());
    });
}

#[test]
fn worker_actor_that_stops_or_panics_ends_the_worker_and_uses_up_no_attempt() {
    for fault in [Fault::Stop, Fault::Panic, Fault::PanicInFuture] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let client = setup(&cluster, 1, "attempts=1", 40).await;
            let handled = Handled::default();

            let worker = work_for(client.worker(workers_group()).concurrency(8), start(fault, &handled));
            assert_eq!(timeout(Duration::from_secs(60), worker).await, Ok(Err(WorkError::Closed)), "{fault:?}");
            assert_eq!(work_until_settled(&client, start(Fault::None, &handled)).await, (40, 0), "{fault:?}");
        });
    }
}

#[test]
fn restart_of_a_supervised_worker_actor_uses_up_no_attempt() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "attempts=1", 40).await;
        let actor = start_supervised(Fault::StopOnFirstAttempt, &Handled::default());
        assert_eq!(work_until_settled(&client, actor).await, (40, 0));
    });
}

#[test]
fn record_that_always_stops_a_supervised_worker_actor_is_dead_lettered() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "attempts=3", 40).await;
        let actor = start_supervised(Fault::Stop, &Handled::default());
        assert_eq!(work_until_settled(&client, actor).await, (39, 1));
    });
}

/// Actor on a thread of its own, which panics at the first attempt of one record.
struct BlockingProcessor(Handled);

impl Actor for BlockingProcessor {
    type Context = SyncContext<Self>;
}

impl Handler<Work> for BlockingProcessor {
    type Result = Result<(), Failure>;

    fn handle(&mut self, Work(record): Work, _: &mut SyncContext<Self>) -> Self::Result {
        assert!(record_number(&record) != POISON || record.redelivered);
        self.0.lock().push(record_number(&record));
        Ok(())
    }
}

/// Threads cannot run in virtual time.
#[test]
fn panic_in_a_sync_arbiter_loses_no_record_of_a_stream_or_a_queue() {
    actix::System::new().block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let cluster = LocalCluster::open(directory.path(), 1).await.unwrap();
        let client = cluster.client().await.unwrap();
        client.admin().create_topic(NewTopic::new(jobs_topic()).setting("queue.workers", "attempts=1")).await.unwrap();
        produce(&client, 0..10).await;

        let handled = Handled::default();
        let start = |threads| {
            let handled = handled.clone();
            SyncArbiter::start(threads, move || BlockingProcessor(handled.clone())).recipient()
        };
        let error = join(&client).await.deliver_to(Credit::records(4), start(1)).await.unwrap_err();
        assert_eq!((error.kind(), committed(&client).await), (ErrorKind::Closed, Some(POISON.into())));

        assert_eq!(work_until_settled(&client, start(2)).await, (10, 0));
        cluster.shutdown().await.unwrap();
    });
}

struct Order;

impl Message for Order {
    type Result = highwater_protocol::Result<Acked>;
}

/// Actor that publishes two records of 256 KiB for each order.
struct Shop {
    publisher: Publisher,
    order_count: Arc<AtomicU64>,
}

impl Actor for Shop {
    type Context = Context<Self>;
}

impl Handler<Order> for Shop {
    type Result = ResponseFuture<highwater_protocol::Result<Acked>>;

    fn handle(&mut self, _: Order, context: &mut Context<Self>) -> Self::Result {
        self.order_count.fetch_add(1, Relaxed);
        let record = Record::new(jobs_topic(), vec![0; 256 << 10]);
        drop(self.publisher.publish(context, record.clone()));
        self.publisher.publish(context, record)
    }
}

#[test]
fn publishing_actor_pauses_while_the_buffers_are_full_and_keeps_its_order() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, 1, "", 1).await;
        let order_count = Arc::new(AtomicU64::new(0));
        let publisher = Publisher::new(client.producer().buffer_bytes(1 << 20).build());
        let shop = Shop { publisher, order_count: order_count.clone() }.start();

        cluster.kill(NodeId(1));
        let orders = tokio::spawn(futures_util::future::join_all((0..24).map(|_| shop.send(Order))));
        sleep(Duration::from_secs(2)).await;
        assert!((16..20).contains(&order_count.load(Relaxed)), "{order_count:?}");

        cluster.start(NodeId(1)).await;
        let offsets = orders.await.unwrap().into_iter().map(|acked| acked.unwrap().unwrap().offset.unwrap());
        assert!(offsets.eq((1..=24).map(|order| 2 * order)));
    });
}

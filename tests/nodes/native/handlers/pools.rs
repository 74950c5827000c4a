//! Pools of actors, and actors behind a recipient.

use super::*;
use actix::{
    ActorContext as _, ActorFutureExt as _, ArbiterService, AsyncContext as _, AtomicResponse, Supervised, SyncContext,
    WrapFuture as _,
};
use highwater::{Credit, ErrorKind, node::Node};
use std::{
    future::pending,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};
use tokio::{task::spawn_local, time::Instant};

async fn obey(order: Work) -> Result<(), Failure> {
    match order.text()? {
        "panic" => panic!("division by zero"),
        "hang" => pending().await,
        "fail" => Err(Failure::again("out of stock")),
        _ => Ok(()),
    }
}

const CAUSES: [&str; 3] =
    ["the handler panicked: division by zero", "the job exceeded its time limit of 1s", "out of stock"];

/// An actor that reads no message while it handles one, and that panics in as many starts as `failing_starts` says.
#[derive(Clone, Default)]
struct Billing {
    journal: Journal,
    failing_starts: Arc<AtomicU32>,
}

impl Billing {
    fn start_or_panic(&self) {
        assert!(self.failing_starts.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_err(), "no database");
    }
}

impl Actor for Billing {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Context<Self>) {
        self.start_or_panic();
    }

    fn stopped(&mut self, _: &mut Context<Self>) {
        self.journal.add("stopped");
    }
}

impl Handler<Work> for Billing {
    type Result = AtomicResponse<Self, Result<(), Failure>>;

    fn handle(&mut self, order: Work, context: &mut Context<Self>) -> Self::Result {
        if order.text().unwrap() == "stop" {
            context.stop();
        }
        AtomicResponse::new(obey(order).into_actor(self).boxed_local())
    }
}

#[test]
fn dead_letters_of_a_pool_name_their_causes_and_other_records_use_no_attempt() {
    for pool in [pool(2, obey), ActorPool::new(2, Billing::default)] {
        with_orders(
            "mode=keyed attempts=1 timeout=1s",
            &["panic", "a", "hang", "b", "fail", "c"],
            async |_, client| {
                spawn_local(client.worker(QUEUE).deliver_to_pool(pool));
                assert_eq!(dead_letters_when_drained(&client).await, CAUSES);
            },
        );
    }
}

#[test]
fn time_limit_of_a_record_that_was_leased_ahead_starts_when_an_actor_gets_it() {
    with_orders("attempts=1 timeout=1s", &["hang", "stop", "hang", "a", "b"], async |_, client| {
        spawn_local(client.worker(QUEUE).concurrency(5).deliver_to_pool(ActorPool::new(1, Billing::default)));
        assert_eq!(dead_letters_when_drained(&client).await, [CAUSES[1], "the actor stopped or panicked", CAUSES[1]]);
    });
}

#[test]
fn actor_that_fails_to_start_is_restarted_with_backoff_and_costs_no_attempt() {
    for fails_in_factory in [false, true] {
        with_orders("attempts=1", &["a", "b"], async |_, client| {
            let billing = Billing { failing_starts: Arc::new(10.into()), ..Billing::default() };
            let factory = move || {
                fails_in_factory.then(|| billing.start_or_panic());
                billing.clone()
            };

            let started = Instant::now();
            spawn_local(client.worker(QUEUE).deliver_to_pool(ActorPool::new(1, factory)));
            assert!(dead_letters_when_drained(&client).await.is_empty());
            assert!((6 * SECOND..9 * SECOND).contains(&started.elapsed()), "{:?}", started.elapsed());
        });
    }
}

#[test]
fn shutdown_stops_the_actors_of_a_pool_and_ends_its_call() {
    with_orders("", &["a"], async |_, client| {
        let billing = Billing::default();
        let journal = billing.journal.clone();
        let pool = ActorPool::new(2, move || billing.clone());
        let worker = spawn_local(client.worker(QUEUE).deliver_to_pool(pool.clone()));
        let consumer = spawn_local(join(&client).await.deliver_to_pool(pool));
        sleep(SECOND).await;

        client.shutdown_within(SECOND).await.unwrap();
        assert_eq!(journal.entries(), ["stopped"; 4]);
        worker.await.unwrap().and(consumer.await.unwrap()).unwrap();
    });
}

struct SyncBilling(Billing);

impl Actor for SyncBilling {
    type Context = SyncContext<Self>;

    fn started(&mut self, _: &mut SyncContext<Self>) {
        self.0.start_or_panic();
    }
}

impl Handler<Work> for SyncBilling {
    type Result = Result<(), Failure>;

    fn handle(&mut self, order: Work, _: &mut SyncContext<Self>) -> Self::Result {
        futures_util::FutureExt::now_or_never(obey(order)).unwrap()
    }
}

#[tokio::test]
async fn sync_actors_are_replaced_after_panics_whose_messages_reach_the_dead_letters() {
    let billing = Billing { failing_starts: Arc::new(5.into()), ..Billing::default() };
    assert_three_panics_are_dead_lettered(ActorPool::sync(2, move || SyncBilling(billing.clone()))).await;
}

/// Runs a pool on real threads.
async fn assert_three_panics_are_dead_lettered(pool: ActorPool) {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::open(directory.path()).await.unwrap();
    let client = node.client();
    let topic = NewTopic::new(ORDERS).partitions(1).setting("queue.billing", "attempts=1");
    client.admin().create_topic(topic).await.unwrap();
    for order in ["a", "panic", "panic", "panic", "b"] {
        client.publish(Record::new(ORDERS, order)).await.unwrap();
    }

    tokio::spawn(client.worker(QUEUE).deliver_to_pool(pool));
    assert_eq!(dead_letters_when_drained(&client).await, [CAUSES[0]; 3]);
    node.shutdown_within(60 * SECOND).await.unwrap();
}

#[test]
fn pool_that_cannot_run_is_rejected() {
    with_orders("", &[], async |_, client| {
        let sync = ActorPool::sync(1, || SyncBilling(Billing::default()));
        for (pool, kind) in [(pool(0, obey), ErrorKind::Invalid), (sync, ErrorKind::Unsupported)] {
            assert_eq!(client.worker(QUEUE).deliver_to_pool(pool).await.unwrap_err().kind(), kind);
        }
    });
}

#[test]
fn record_that_always_fails_in_a_consumer_group_holds_back_only_its_partition() {
    for (order, size) in [("panic", 1), ("fail", 1), ("hang", 2)] {
        with_orders("", &["a", order, "b"], async |_, client| {
            spawn_local(join(&client).await.deliver_to_pool(pool(size, obey)));
            for _ in 0..3 {
                sleep(SECOND).await;
                client.publish(Record::new(ORDERS, "c").partition(1)).await.unwrap();
            }
            sleep(2 * SECOND).await;
            assert_eq!(client.admin().committed(&GROUP, &ORDERS).await.unwrap(), [(0, 1), (1, 3)].into(), "{order}");
        });
    }
}

/// Starts an actor that takes 20 s for its first record, whether or not that is cancelled.
fn start_slow_actor(journal: &Journal) -> actix::Recipient<Work> {
    let journal = journal.clone();
    let handler = async move |order: Work| {
        journal.add(format!("start {}", order.text()?));
        sleep(if journal.entries().len() == 1 { 20 * SECOND } else { SECOND }).await;
        journal.add(format!("end {}", order.text()?));
        Ok(())
    };
    ClosureActor(handler).start().recipient()
}

#[test]
fn redelivery_after_a_lost_lease_waits_for_the_actor_that_still_has_the_record() {
    with_orders("mode=keyed lease=2s", &["a", "b"], async |cluster, client| {
        let journal = Journal::default();
        spawn_local(client.worker(QUEUE).concurrency(4).deliver_to(start_slow_actor(&journal)));
        journal.wait_for(1).await;
        cluster.isolate_clients(4 * SECOND);
        assert_eq!(journal.wait_for(6).await, ["start a", "end a", "start a", "end a", "start b", "end b"]);
    });
}

#[test]
fn dropped_consumer_keeps_its_partition_until_its_actor_has_responded() {
    with_orders("", &["a", "b"], async |_, client| {
        let journal = Journal::default();
        let first = spawn_local(join(&client).await.deliver_to(Credit::records(1), start_slow_actor(&journal)));
        journal.wait_for(1).await;
        first.abort();

        spawn_local(join(&client).await.deliver_to(Credit::records(1), start_slow_actor(&journal)));
        assert_eq!(journal.wait_for(4).await, ["start a", "end a", "start b", "end b"]);
    });
}

#[test]
fn backlog_behind_a_slow_actor_does_not_keep_other_partitions_from_being_fetched() {
    with_orders("", &["hang"], async |_, client| {
        for _ in 0..20 {
            client.publish(Record::new(ORDERS, "a".repeat(100_000)).partition(0)).await.unwrap();
        }
        let consumer = client.consumer().prefetch_bytes(500_000).join(GROUP, [ORDERS]).await.unwrap();
        spawn_local(consumer.deliver_to_pool(pool(2, obey)));
        sleep(3 * SECOND).await;

        for _ in 0..20 {
            client.publish(Record::new(ORDERS, "b".repeat(100_000)).partition(1)).await.unwrap();
        }
        sleep(3 * SECOND).await;
        assert_eq!(client.admin().committed(&GROUP, &ORDERS).await.unwrap()[&1], 20);
    });
}

/// An actor that passes its records to a service of its thread, and pauses after the record "wait".
struct Delegating;

impl Actor for Delegating {
    type Context = Context<Self>;
}

impl Supervised for Billing {}
impl ArbiterService for Billing {}

impl Handler<Work> for Delegating {
    type Result = ResponseFuture<Result<(), Failure>>;

    fn handle(&mut self, order: Work, context: &mut Context<Self>) -> Self::Result {
        if order.text().unwrap() == "wait" {
            context.wait(sleep(3 * SECOND).into_actor(self));
        }
        Box::pin(async { Billing::from_registry().send(order).await? })
    }
}

#[test]
fn record_is_not_charged_for_a_pause_that_precedes_its_handler() {
    with_orders("attempts=1 timeout=1s", &["wait", "a"], async |_, client| {
        spawn_local(client.worker(QUEUE).deliver_to_pool(ActorPool::new(1, || Delegating)));
        assert!(dead_letters_when_drained(&client).await.is_empty());
    });
}

#[tokio::test]
async fn panic_of_a_helper_replaces_it_with_its_actor() {
    assert_three_panics_are_dead_lettered(ActorPool::new(1, || Delegating)).await;
}

#[test]
fn burst_of_panics_delays_a_pool_only_briefly() {
    with_orders("attempts=1", &["panic"; 30], async |_, client| {
        let started = Instant::now();
        spawn_local(client.worker(QUEUE).deliver_to_pool(pool(1, obey)));
        assert_eq!(dead_letters_when_drained(&client).await.len(), 30);
        assert!(started.elapsed() < 5 * SECOND, "{:?}", started.elapsed());
    });
}

#[test]
fn actor_that_fails_to_start_in_a_consumer_group_raises_no_attempt() {
    with_orders("", &["a"], async |_, client| {
        let billing = Billing { failing_starts: Arc::new(7.into()), ..Billing::default() };
        let journal = billing.journal.clone();
        spawn_local(join(&client).await.deliver_to_pool(ActorPool::new(1, move || {
            billing.start_or_panic();
            let journal = billing.journal.clone();
            ClosureActor(async move |order: Work| {
                journal.add(order.attempt.to_string());
                Ok(())
            })
        })));
        assert_eq!(journal.wait_for(1).await, ["1"]);
    });
}

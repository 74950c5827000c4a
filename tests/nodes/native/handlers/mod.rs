//! Tests of the runner of handlers. `table` runs on real threads, and the others in virtual time.

mod closures;
mod observer;
mod pools;
mod shutdown;
mod table;
mod transactions;
mod ways;

use super::{TIMEOUT, TestCluster};
use actix::{Actor, Context, Handler, ResponseFuture};
use highwater::{Client, Failure, GroupConsumer, GroupName, NewTopic, Record, TopicName, Work, embed::ActorPool};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");
const INVOICES: TopicName = TopicName::from_static("invoices");
const QUEUE: GroupName = GroupName::from_static("billing");
const GROUP: GroupName = GroupName::from_static("audit");
const SECOND: Duration = Duration::from_secs(1);

/// Runs a test on one simulated node, whose topic has a queue with these options, and these orders of one key in the
/// first of its two partitions.
fn with_orders(options: &str, orders: &[&'static str], test: impl AsyncFnOnce(&TestCluster, Client)) {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        let topic = NewTopic::new(ORDERS).partitions(2).setting("queue.billing", options);
        client.admin().create_topic(topic).await.unwrap();
        client.admin().create_topic(NewTopic::new(INVOICES).partitions(1)).await.unwrap();
        for order in orders {
            client.publish(Record::new(ORDERS, *order).key("ada").partition(0)).await.unwrap();
        }
        test(&cluster, client).await;
    });
}

async fn join(client: &Client) -> GroupConsumer {
    client.consumer().join(GROUP, [ORDERS]).await.unwrap()
}

async fn committed(client: &Client) -> Option<u64> {
    client.admin().committed(&GROUP, &ORDERS).await.unwrap().get(&0).copied()
}

async fn wait_until(condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(4 * TIMEOUT, waiting).await.expect("the condition should come true");
}

/// Waits until the queue is empty, and returns the reasons of its dead letters.
async fn dead_letters_when_drained(client: &Client) -> Vec<String> {
    let admin = client.admin();
    wait_until(async || admin.describe_queue(&QUEUE, &[ORDERS], None).await.unwrap()[0].state.unsettled == 0).await;
    let mut letters = admin.dead_letters(&ORDERS, &QUEUE).await.unwrap();
    let mut reasons = Vec::new();
    while let Some(page) = letters.next().await.unwrap() {
        reasons.extend(page.iter().map(|letter| letter.reason().unwrap().to_owned()));
    }
    reasons
}

/// What handlers have done, in order.
#[derive(Clone, Default)]
struct Journal(Arc<Mutex<Vec<String>>>);

impl Journal {
    fn add(&self, entry: impl Into<String>) {
        self.0.lock().push(entry.into());
    }

    fn entries(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    async fn wait_for(&self, count: usize) -> Vec<String> {
        wait_until(async || self.0.lock().len() >= count).await;
        self.entries()
    }
}

/// An actor whose handler is an async closure.
struct ClosureActor<F>(F);

impl<F: Unpin + 'static> Actor for ClosureActor<F> {
    type Context = Context<Self>;
}

impl<F: AsyncFn(Work) -> Result<(), Failure> + Clone + Unpin + 'static> Handler<Work> for ClosureActor<F> {
    type Result = ResponseFuture<Result<(), Failure>>;

    fn handle(&mut self, work: Work, _: &mut Context<Self>) -> Self::Result {
        let handler = self.0.clone();
        Box::pin(async move { handler(work).await })
    }
}

fn pool(
    size: usize,
    handler: impl AsyncFn(Work) -> Result<(), Failure> + Clone + Send + Sync + Unpin + 'static,
) -> ActorPool {
    ActorPool::new(size, move || ClosureActor(handler.clone()))
}

//! Tests of a client that is closed while requests are in flight, or whose background tasks are aborted.

use crate::{
    client::{
        Client, ConsumeError, Delivery, Host, LookupError, Record, RequestError, SendError,
        consumer::Credit,
        pool::lock,
        testing::{TestHost, World},
    },
    types::{NodeId, Position},
};
use futures_util::{StreamExt as _, future::BoxFuture};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{task::AbortHandle, time::timeout};

const SOON: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_connection_that_is_made_while_the_client_is_closed_is_closed_too() {
    let world = World::new(2);
    let client = world.client().await;
    client.nodes().await.unwrap();
    let cluster = client.inner.cluster.clone();

    let dialling = async { cluster.connection(NodeId(2)).await.map(drop) };
    let (made, ()) = tokio::join!(dialling, async { client.close() });

    assert_eq!(made, Err(RequestError::Closed));
    assert_eq!(client.stats().connections, 2, "the dial should have been in progress");
    assert_eq!(cluster.connection(NodeId(2)).await.err(), Some(RequestError::Closed));
}

/// Client `Host` that remembers the tasks it spawns, so that a test can abort them as dropping a runtime would.
struct Frail {
    host: TestHost,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Host for Frail {
    fn now_ms(&self) -> i64 {
        self.host.now_ms()
    }

    fn random_u64(&self) -> u64 {
        self.host.random_u64()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        lock(&self.tasks).push(tokio::spawn(task).abort_handle());
    }
}

async fn frail(world: &World) -> (Client, Arc<Frail>) {
    let host = Arc::new(Frail { host: TestHost::new(7), tasks: Mutex::default() });
    let builder = Client::builder().dialer(Arc::new(world.clone())).host(host.clone());
    (builder.bootstrap("node-1").connect().await.unwrap(), host)
}

/// Waiting calls fail instead of hanging when the client's tasks are gone. A client's runtime may end before the
/// application does, for example when each of the application's tests has its own runtime.
#[tokio::test(start_paused = true)]
async fn whoever_waits_is_told_when_the_clients_tasks_are_gone() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let (client, host) = frail(&world).await;
    let producer = client.producer().build();
    let record = || Record::new(topic.clone(), "x");
    producer.send(record()).await.unwrap().await.unwrap();
    let mut alone = client.consumer().assign([(topic.clone(), 0, Position::Latest)]).await.unwrap();
    let mut member = client.consumer().subscribe("g".parse().unwrap(), [topic.clone()]).await.unwrap();
    assert_eq!(alone.poll(SOON).await, Ok(Vec::new()));

    world.silence(1);
    let receipt = producer.send(record()).await.unwrap();
    tokio::time::sleep(SOON).await;
    lock(&host.tasks).iter().for_each(AbortHandle::abort);

    timeout(SOON, receipt).await.expect("the receipt should resolve").unwrap_err();
    assert_eq!(timeout(SOON, producer.send(record())).await.unwrap().err(), Some(SendError::Closed));
    assert_eq!(timeout(SOON, producer.close()).await.unwrap(), Ok(()));
    assert!(timeout(SOON, alone.next()).await.expect("the stream should end").is_none());
    assert_eq!(timeout(SOON, member.poll(SOON * 2)).await.unwrap(), Err(ConsumeError::Closed));
    timeout(SOON, member.close()).await.unwrap().unwrap_err();
    assert_eq!(timeout(SOON, client.nodes()).await.unwrap(), Err(RequestError::Closed));
    let found = timeout(SOON, client.topic(&"other".parse().unwrap())).await.unwrap();
    assert!(matches!(found, Err(LookupError::Unreachable { .. })), "{found:?}");
}

/// A group member closes when any of its background tasks is aborted: hanging, or silently committing nothing, would be
/// worse.
#[tokio::test(start_paused = true)]
async fn a_member_ends_with_any_of_its_tasks() {
    for nth in 0..4 {
        let world = World::new(1);
        let topic = world.topic("t", 1);
        let (client, host) = frail(&world).await;
        let mut member = client.consumer().subscribe("g".parse().unwrap(), [topic]).await.unwrap();
        assert_eq!(member.poll(SOON).await, Ok(Vec::new()));
        assert_eq!(lock(&host.tasks).len(), 4);
        lock(&host.tasks)[nth].abort();
        assert!(timeout(SOON, member.next()).await.expect("the stream should end").is_none(), "{nth}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_listener_goes_on_when_a_task_that_takes_its_records_falls() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let (client, host) = frail(&world).await;
    let consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    let given = Arc::new(Mutex::new(Vec::new()));
    let into = given.clone();
    let listening = consumer.listen(Credit::default(), move |delivery: Delivery| {
        lock(&into).push(delivery.offset);
        std::future::ready(())
    });

    for nth in 0..2 {
        world.with(|state| state.append(&topic, 0, &["x"]));
        tokio::time::sleep(SOON).await;
        assert_eq!(*lock(&given), (0..=nth).collect::<Vec<_>>());
        lock(&host.tasks).last().unwrap().abort();
    }
    listening.stop().await.unwrap();
}

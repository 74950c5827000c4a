//! Tests of a client that is closed while requests are in flight, or whose background tasks are aborted.

use crate::{
    Client, ConsumeError, Delivery, Host, LookupError, Record, RequestError, SendError,
    consumer::Credit,
    testing::{FakeCluster, TestHost},
};
use futures_util::{StreamExt as _, future::BoxFuture};
use highwater_protocol::types::{NodeId, Position};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{task::AbortHandle, time::timeout};

const SHORT_WAIT: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn closing_the_client_fails_connection_attempt_that_is_in_progress() {
    let cluster = FakeCluster::new(2);
    let client = cluster.client().await;
    client.nodes().await.unwrap();
    let client_cluster = client.inner.cluster.clone();

    let dialling = async { client_cluster.connection(NodeId(2)).await.map(drop) };
    let (dialled, ()) = tokio::join!(dialling, async { client.close() });

    assert_eq!(dialled, Err(RequestError::Closed));
    assert_eq!(client.stats().connections, 2, "the dial should have been in progress");
    assert_eq!(client_cluster.connection(NodeId(2)).await.err(), Some(RequestError::Closed));
}

/// Client `Host` that remembers the tasks it spawns, so that a test can abort them as dropping a runtime would.
struct AbortableHost {
    host: TestHost,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Host for AbortableHost {
    fn now_ms(&self) -> i64 {
        self.host.now_ms()
    }

    fn random_u64(&self) -> u64 {
        self.host.random_u64()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tasks.lock().push(tokio::spawn(task).abort_handle());
    }
}

async fn abortable_client(cluster: &FakeCluster) -> (Client, Arc<AbortableHost>) {
    let host = Arc::new(AbortableHost { host: TestHost::new(7), tasks: Mutex::default() });
    let builder = Client::builder().dialer(Arc::new(cluster.clone())).host(host.clone());
    (builder.bootstrap("node-1").connect().await.unwrap(), host)
}

/// Waiting calls fail instead of hanging when the client's tasks are gone. A client's runtime may end before the
/// application does, for example when each of the application's tests has its own runtime.
#[tokio::test(start_paused = true)]
async fn pending_client_calls_fail_when_background_tasks_are_aborted() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let (client, host) = abortable_client(&cluster).await;
    let producer = client.producer().build();
    let record = || Record::new(topic.clone(), "x");
    producer.send(record()).await.unwrap().await.unwrap();
    let mut standalone = client.consumer().assign([(topic.clone(), 0, Position::Latest)]).await.unwrap();
    let mut member = client.consumer().subscribe("g".parse().unwrap(), [topic.clone()]).await.unwrap();
    assert_eq!(standalone.poll(SHORT_WAIT).await, Ok(Vec::new()));

    cluster.silence(1);
    let receipt = producer.send(record()).await.unwrap();
    tokio::time::sleep(SHORT_WAIT).await;
    host.tasks.lock().iter().for_each(AbortHandle::abort);

    timeout(SHORT_WAIT, receipt).await.expect("the receipt should resolve").unwrap_err();
    assert_eq!(timeout(SHORT_WAIT, producer.send(record())).await.unwrap().err(), Some(SendError::Closed));
    assert_eq!(timeout(SHORT_WAIT, producer.close()).await.unwrap(), Ok(()));
    assert!(timeout(SHORT_WAIT, standalone.next()).await.expect("the stream should end").is_none());
    assert_eq!(timeout(SHORT_WAIT, member.poll(SHORT_WAIT * 2)).await.unwrap(), Err(ConsumeError::Closed));
    timeout(SHORT_WAIT, member.close()).await.unwrap().unwrap_err();
    assert_eq!(timeout(SHORT_WAIT, client.nodes()).await.unwrap(), Err(RequestError::Closed));
    let lookup = timeout(SHORT_WAIT, client.topic(&"other".parse().unwrap())).await.unwrap();
    assert!(matches!(lookup, Err(LookupError::Unreachable { .. })), "{lookup:?}");
}

/// A group member closes when any of its background tasks is aborted: hanging, or silently committing nothing, would be
/// worse.
#[tokio::test(start_paused = true)]
async fn group_consumer_closes_when_any_of_its_background_tasks_is_aborted() {
    for nth in 0..4 {
        let cluster = FakeCluster::new(1);
        let topic = cluster.create_topic("t", 1);
        let (client, host) = abortable_client(&cluster).await;
        let mut member = client.consumer().subscribe("g".parse().unwrap(), [topic]).await.unwrap();
        assert_eq!(member.poll(SHORT_WAIT).await, Ok(Vec::new()));
        assert_eq!(host.tasks.lock().len(), 4);
        host.tasks.lock()[nth].abort();
        assert!(timeout(SHORT_WAIT, member.next()).await.expect("the stream should end").is_none(), "{nth}");
    }
}

#[tokio::test(start_paused = true)]
async fn push_listener_keeps_delivering_after_its_background_receiver_task_is_aborted() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let (client, host) = abortable_client(&cluster).await;
    let consumer = client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    let delivered = Arc::new(Mutex::new(Vec::new()));
    let sink = delivered.clone();
    let listening = consumer.listen(Credit::default(), move |delivery: Delivery| {
        sink.lock().push(delivery.offset);
        std::future::ready(())
    });

    for nth in 0..2 {
        cluster.with_state(|state| state.append(&topic, 0, &["x"]));
        tokio::time::sleep(SHORT_WAIT).await;
        assert_eq!(*delivered.lock(), (0..=nth).collect::<Vec<_>>());
        host.tasks.lock().last().unwrap().abort();
    }
    listening.stop().await.unwrap();
}

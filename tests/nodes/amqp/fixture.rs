//! A cluster in virtual time, whose nodes AMQP clients connect to in memory.

use highwater_client::{Client, Delivery, NewTopic};
use highwater_gateway::{
    Gateway,
    amqp::{message::TestMessage, protocol::Error, test_client::TestClient},
};
use highwater_node::{
    Node,
    testing::{Builder, TestCluster},
};
use highwater_protocol::types::{NodeId, Position, TopicName};
use std::{cell::Cell, ops::Deref, rc::Rc, time::Duration};
use tokio::time::sleep;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Runs a test on a cluster of `nodes` nodes. Call it from a plain `#[test]`.
pub(crate) fn run(nodes: u16, test: impl AsyncFnOnce(&Cluster)) {
    run_with(TestCluster::builder().nodes(nodes), test);
}

/// Like [`run`], with any settings.
pub(crate) fn run_with(builder: Builder, test: impl AsyncFnOnce(&Cluster)) {
    builder.run(|cluster| async move {
        // Nodes report their feature levels by gossip.
        sleep(6 * SECOND).await;
        Box::pin(test(&Cluster { cluster, connections: Cell::new(0) })).await;
    });
}

/// A running cluster. Its nodes are numbered from 1.
pub(crate) struct Cluster {
    cluster: TestCluster,
    connections: Cell<u32>,
}

impl Deref for Cluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl Cluster {
    /// Returns a node that is up.
    pub(crate) fn running(&self, node: u32) -> Rc<Node> {
        self.cluster.node(NodeId(node)).expect("the node should be up")
    }

    pub(crate) fn gateway(&self, node: u32) -> Gateway {
        self.running(node).gateway().clone()
    }

    /// Opens a connection with all rights and a new client id.
    pub(crate) async fn connect(&self, node: u32) -> TestClient {
        let number = self.connections.replace(self.connections.get() + 1);
        self.connect_as(node, &format!("client-{number}")).await.unwrap()
    }

    /// Opens a connection with all rights and this client id.
    pub(crate) async fn connect_as(&self, node: u32, client_id: &str) -> Result<TestClient, Error> {
        let stream = self.running(node).local_amqp();
        TestClient::connect(stream, client_id).await
    }

    /// Returns a native client in a node's process.
    pub(crate) fn native(&self, node: u32) -> Client {
        self.running(node).client()
    }

    /// Creates a topic, and waits until its partitions have leaders.
    pub(crate) async fn create_topic(&self, name: &str, partitions: u32) {
        let topic: TopicName = name.parse().unwrap();
        let new_topic = NewTopic::new(topic.clone()).partitions(partitions);
        self.cluster.client().await.admin().create_topic(new_topic).await.unwrap();
        for partition in 0..partitions {
            self.leader(&topic, partition).await;
        }
    }

    /// Sends text messages to a `queue` or a `topic` over a connection of their own, each after the previous is stored.
    pub(crate) async fn send_texts(&self, node: u32, address: &str, capability: &str, texts: &[&str]) {
        let client = self.connect(node).await;
        let link = client.sender(address, capability).await.unwrap();
        for text in texts {
            client.send(link, &TestMessage::text(text), None).await.unwrap();
        }
        client.close().await.unwrap();
    }

    /// Returns the texts of the messages that wait in a queue, and leaves them there.
    pub(crate) async fn waiting(&self, queue: &str) -> Vec<String> {
        let client = self.connect(1).await;
        let receiver = client.receiver(queue, "queue").await.unwrap();
        let messages = client.drain(receiver, 100).await.unwrap();
        client.close().await.unwrap();
        messages.iter().map(|message| message.text()).collect()
    }

    /// Reads the committed records of a topic with the native client.
    pub(crate) async fn records(&self, topic: &str) -> Vec<Delivery> {
        let client = self.cluster.client().await;
        let topic: TopicName = topic.parse().unwrap();
        let mut consumer = client.consumer().follow([topic], Position::Earliest).await.unwrap();

        let mut records = Vec::new();
        loop {
            let polled = consumer.poll(3 * SECOND).await.unwrap();
            if polled.is_empty() {
                return records;
            }
            records.extend(polled);
        }
    }

    /// Returns the values of [`records`](Self::records).
    pub(crate) async fn values(&self, topic: &str) -> Vec<String> {
        let text =
            |record: &Delivery| String::from_utf8_lossy(record.value.as_deref().unwrap_or_default()).into_owned();
        self.records(topic).await.iter().map(text).collect()
    }
}

/// Returns the condition of an error; panics if there is none.
#[track_caller]
pub(crate) fn condition_of<T>(result: Result<T, Error>) -> String {
    result.err().expect("the call should fail").condition.into_owned()
}

//! A fixture with two topics of two partitions each, which all have different numbers of records.

use super::TestCluster;
use highwater_client::{Client, NewTopic, Record};
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::time::Duration;

pub(super) const ORDERS: TopicName = TopicName::from_static("orders");
pub(super) const REFUNDS: TopicName = TopicName::from_static("refunds");
pub(super) const BILLING: GroupName = GroupName::from_static("billing");
pub(super) const AUDIT: GroupName = GroupName::from_static("audit");

/// Creates both topics with these settings, and produces 2, 3, 4 and 5 records to their partitions.
pub(super) async fn setup(cluster: &TestCluster, settings: &[(&str, &str)]) -> Client {
    let client = cluster.client().await;
    for name in [ORDERS, REFUNDS] {
        let topic = NewTopic::new(name).partitions(2);
        let topic = settings.iter().fold(topic, |topic, (name, value)| topic.setting(*name, *value));
        client.admin().create_topic(topic).await.unwrap();
    }
    produce(&client, [2, 3, 4, 5]).await;
    client
}

/// Produces these numbers of records to the four partitions.
pub(super) async fn produce(client: &Client, counts: [usize; 4]) {
    let partitions = [(ORDERS, 0), (ORDERS, 1), (REFUNDS, 0), (REFUNDS, 1)];
    let records = partitions
        .into_iter()
        .zip(counts)
        .flat_map(|((topic, partition), count)| vec![Record::new(topic, "value").partition(partition); count]);
    send_all(client, records.collect()).await;
}

pub(super) async fn send_all(client: &Client, records: Vec<Record>) {
    let producer = client.producer().linger(Duration::from_millis(10)).build();
    for record in records {
        drop(producer.send(record).await.unwrap());
    }
    producer.close().await.unwrap();
}

/// Returns the offset at a position in each of the four partitions.
pub(super) async fn offsets(client: &Client, position: Position) -> Vec<u64> {
    let mut offsets = Vec::new();
    for topic in [ORDERS, REFUNDS] {
        offsets.extend(client.admin().list_offsets(&topic, position).await.unwrap().into_values());
    }
    offsets
}

pub(super) async fn set(client: &Client, topic: &TopicName, name: &str, value: &str) {
    client.admin().alter_topic(topic, vec![(name.into(), Some(value.into()))], 0).await.unwrap();
}

pub(super) async fn sleep_secs(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

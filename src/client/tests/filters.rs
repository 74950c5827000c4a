//! Tests of consumers with a filter against nodes that ignore it, as those of older releases do.

use crate::{Client, Delivery, Record, consumer::Credit, testing::FakeCluster};
use highwater_protocol::types::{Position, TopicName};
use std::time::Duration;
use tokio::sync::mpsc;

const MATCHING: [u64; 3] = [7, 8, 150];

async fn produce(client: &Client, topic: &TopicName) {
    let producer = client.producer().build();
    let mut receipts = Vec::new();
    for offset in 0..200 {
        let record = Record::new(topic.clone(), "x").header("wanted", MATCHING.contains(&offset).to_string());
        receipts.push(producer.send(record).await.unwrap());
    }
    for receipt in receipts {
        receipt.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_applies_its_filter_if_the_node_ignores_it() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    produce(&client, &topic).await;

    let builder = client.consumer().filter("wanted".parse().unwrap());
    let mut consumer = builder.follow([topic.clone()], Position::Earliest).await.unwrap();
    let mut offsets = Vec::new();
    for _ in 0..4 {
        offsets.extend(consumer.poll(Duration::from_secs(5)).await.unwrap().iter().map(|record| record.offset));
    }
    assert_eq!(offsets, MATCHING);
    assert_eq!(consumer.position(&topic, 0), Some(200));
}

#[tokio::test(start_paused = true)]
async fn listener_frees_the_credit_of_records_that_it_filters_out_itself() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    produce(&client, &topic).await;

    let builder = client.consumer().filter("wanted".parse().unwrap());
    let consumer = builder.follow([topic], Position::Earliest).await.unwrap();
    let (offsets_tx, mut offsets) = mpsc::unbounded_channel();
    let listening = consumer.listen(Credit { records: 5, ..Credit::default() }, move |record: Delivery| {
        offsets_tx.send(record.offset).unwrap();
        std::future::ready(())
    });

    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(std::iter::from_fn(|| offsets.try_recv().ok()).collect::<Vec<_>>(), MATCHING);
    assert_eq!(listening.held(), 0);
}

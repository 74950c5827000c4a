//! Tests of consumers against a simulated cluster of real nodes, in virtual time.

use highwater_client::{Client, Consumer, NewTopic, Record, consumer::Notice};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::time::Duration;

fn topic() -> TopicName {
    "t".parse().unwrap()
}

async fn send_with_timestamps(client: &Client, timestamps: impl IntoIterator<Item = i64>) {
    // The linger time puts all records of one call into one batch.
    let producer = client.producer().linger(Duration::from_millis(50)).build();
    for time in timestamps {
        drop(producer.send(Record::new(topic(), "x").timestamp(time)).await.unwrap());
    }
    producer.close().await.unwrap();
}

async fn poll_offsets(consumer: &mut Consumer, n: usize) -> Vec<u64> {
    let mut offsets = Vec::new();
    while offsets.len() < n {
        let polled = consumer.poll(Duration::from_secs(20)).await.unwrap();
        assert!(!polled.is_empty(), "received only {} of {n} records", offsets.len());
        offsets.extend(polled.iter().map(|delivery| delivery.offset));
    }
    offsets
}

#[test]
fn consumer_started_at_a_timestamp_begins_with_first_record_at_or_after_it() {
    let found = TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(topic())).await.unwrap();
        let base = i64::try_from(cluster.now_ms()).unwrap();
        send_with_timestamps(&client, [1, 2, 2, 2, 3, 3].map(|time| base + time)).await;

        let mut found = Vec::new();
        for time in 0..5 {
            let from = [(topic(), 0, Position::Time(base + time))];
            let mut consumer = client.consumer().assign(from).await.unwrap();
            found.push(consumer.poll(Duration::from_secs(2)).await.unwrap().first().map(|d| d.offset));
        }
        found
    });
    assert_eq!(found, [Some(0), Some(0), Some(1), Some(4), None]);
}

/// When retention removes records before a consumer group reads them, the consumer gets a notice of them, and they do
/// not count as the group's lag.
#[test]
fn records_deleted_by_retention_are_reported_to_consumer_and_not_counted_as_lag() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(topic()).setting("retention.ms", "3000")).await.unwrap();
        let now = || i64::try_from(cluster.now_ms()).unwrap();
        send_with_timestamps(&client, (0..10).map(|_| now())).await;

        let group: GroupName = "g".parse().unwrap();
        let join = || client.consumer().start(Position::Earliest).subscribe(group.clone(), [topic()]);
        let mut consumer = join().await.unwrap();
        poll_offsets(&mut consumer, 10).await;
        consumer.close().await.unwrap();

        send_with_timestamps(&client, (0..90).map(|_| now())).await;
        tokio::time::sleep(Duration::from_secs(120)).await;
        send_with_timestamps(&client, (0..5).map(|_| now())).await;
        assert_eq!(client.admin().describe_group(&group).await.unwrap().lag(), Some(5));

        let mut consumer = join().await.unwrap();
        assert_eq!(poll_offsets(&mut consumer, 5).await, [100, 101, 102, 103, 104]);
        let notices = consumer.notices();
        let removed = Notice::Removed { topic: topic(), partition: 0, offsets: 10..100 };
        let ignored = Notice::StartIgnored { topic: topic(), partition: 0, committed: 10 };
        assert_eq!(notices, [ignored, removed]);
        let expected = "t/0: skipped 90 records (offsets 10 to 99): deleted before being consumed";
        assert_eq!(notices[1].to_string(), expected);
        assert_eq!(client.stats().records_removed, 90);
        consumer.close().await.unwrap();
    });
}

//! Records and their topics as a program uses them: delays, memory, and settings that differ.

use super::{TestCluster, orders};
use highwater::{GroupName, NewQueue, NewTopic, Position, Record, types::QueueMode};
use std::time::Duration;
use tokio::time::Instant;

const BILLING: GroupName = GroupName::from_static("billing");

#[test]
fn relative_delay_follows_the_clock_of_the_test_kit() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders())).await.unwrap();
        let schedule = client.admin().ensure_schedule(&orders()).await.unwrap();
        let mut consumer = client.consumer().join(BILLING, [orders()]).await.unwrap();

        let delay = Duration::from_secs(5);
        let record = Record::new(orders(), "a");
        let delayed = record.clone().delayed(&schedule, delay);
        for way in ["publish", "transaction", "clock"] {
            let started = Instant::now();
            let mut transaction = client.transaction();
            match way {
                "publish" => drop(client.publish(delayed.clone()).await.unwrap()),
                "transaction" => transaction.send(delayed.clone()).await.unwrap(),
                _ => drop(client.publish(record.clone().scheduled(&schedule, client.now() + delay)).await.unwrap()),
            }
            transaction.commit().await.unwrap();

            consumer.recv().await.unwrap().done();
            assert_eq!(started.elapsed().as_secs(), 5, "{way}");
        }
    });
}

#[test]
fn keys_headers_and_owned_records_keep_no_batch_in_memory() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders()).setting("queue.billing", "")).await.unwrap();
        client.publish(Record::new(orders(), vec![0; 10_000]).key("ada").header("source", "shop")).await.unwrap();

        let mut consumer = client.consumer().follow([orders()], Position::Earliest).await.unwrap();
        let polled = consumer.poll(super::TIMEOUT).await.unwrap().remove(0);
        let job = client.worker(BILLING).jobs().await.unwrap().next().await.unwrap().unwrap();
        for record in [polled, job.record] {
            assert!(record.key.as_ref().unwrap().is_unique() && record.headers[0].value.as_ref().unwrap().is_unique());
            assert!(record.deep_clone().value.unwrap().is_unique());
        }
    });
}

#[test]
fn ensuring_a_topic_or_a_queue_reports_the_settings_that_differ() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let admin = cluster.client().await.admin();
        let topic =
            NewTopic::new(orders()).partitions(2).setting("retention.ms", "-1").setting("queue.mail", "lease=60s");
        let queue = NewQueue::new(BILLING, [orders()]).start(Position::Latest).must_match();
        for _ in 0..2 {
            admin.ensure_topic(topic.clone().must_match()).await.unwrap();
            admin.ensure_queue(queue.clone()).await.unwrap();
        }

        cluster.client().await.admin().alter_topic(&orders(), Vec::new(), 3).await.unwrap();
        let other = topic.setting("compression", "lz4");
        let differences = admin.ensure_topic(other.clone()).await.unwrap().differences;
        assert_eq!(differences, ["partitions is 3, not 2", "compression is unset, not lz4"]);
        assert!(admin.ensure_topic(other.must_match()).await.unwrap_err().to_string().contains(&differences[0]));

        admin.ensure_queue(NewQueue::new(BILLING, [orders()]).mode(QueueMode::Keyed)).await.unwrap();
        let error = admin.ensure_queue(queue.mode(QueueMode::Keyed)).await.unwrap_err().to_string();
        assert!(
            error.ends_with("queue billing of topic orders exists with other settings: mode is any, not keyed"),
            "{error}"
        );
    });
}

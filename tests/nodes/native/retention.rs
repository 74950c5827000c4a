//! Tests of retention with several limits, topics and queues at once.

use super::{TestCluster, two_topics::*};
use highwater_broker::config::{Config, RetentionLimit};
use highwater_client::{Client, Record};
use highwater_protocol::types::{GroupName, Position, TopicName};

fn check_every_second(config: &mut Config) {
    config.retention.check_ms = 1_000;
}

fn one_node(configure: fn(&mut Config)) -> highwater_node::testing::Builder {
    TestCluster::builder().nodes(1).log_file_bytes(128 << 10).configure(configure)
}

async fn log_starts(client: &Client) -> Vec<u64> {
    offsets(client, Position::Earliest).await
}

/// Produces 1 MiB to a partition, in 32 batches.
async fn produce_megabyte(client: &Client, topic: TopicName, partition: u32) {
    for _ in 0..32 {
        send_all(client, vec![Record::new(topic.clone(), vec![0; 32 << 10]).partition(partition)]).await;
    }
}

async fn purge(client: &Client, queue: &GroupName, partition: u32, end: u64) {
    assert_eq!(client.admin().purge_queue(queue, &ORDERS, partition, vec![(0, end)]).await.unwrap(), end);
}

#[test]
fn retention_by_age_removes_old_records_of_a_partition_that_is_below_its_size_limit() {
    one_node(check_every_second).run(|cluster| async move {
        let client = setup(&cluster, &[("retention.bytes", "1000000")]).await;
        set(&client, &ORDERS, "retention.ms", "20000").await;
        sleep_secs(10).await;
        produce(&client, [2, 0, 2, 0]).await;

        sleep_secs(8).await;
        assert_eq!(log_starts(&client).await, [0; 4]);
        sleep_secs(5).await;
        assert_eq!(log_starts(&client).await, [2, 3, 0, 0]);
        sleep_secs(10).await;
        assert_eq!(log_starts(&client).await, [4, 3, 0, 0]);
    });
}

#[test]
fn retention_by_size_applies_to_each_partition_although_its_records_are_below_the_age_limit() {
    one_node(check_every_second).run(|cluster| async move {
        let client = setup(&cluster, &[("retention.ms", "60000")]).await;
        set(&client, &ORDERS, "retention.bytes", &(256 << 10).to_string()).await;
        produce_megabyte(&client, ORDERS, 0).await;
        produce_megabyte(&client, REFUNDS, 0).await;

        sleep_secs(10).await;
        let starts = log_starts(&client).await;
        // Of 34 records, the newest eight fill the limit, and a segment holds about four.
        assert!((20..=26).contains(&starts[0]) && starts[1..] == [0; 3], "{starts:?}");
        sleep_secs(60).await;
        assert_eq!(log_starts(&client).await, [34, 3, 36, 5]);
    });
}

#[test]
fn retention_limits_of_the_node_apply_to_topics_that_set_none_of_their_own() {
    let configure = |config: &mut Config| {
        check_every_second(config);
        (config.retention.ms, config.retention.bytes) = (RetentionLimit(Some(30_000)), RetentionLimit(Some(256 << 10)));
    };
    one_node(configure).run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        set(&client, &ORDERS, "retention.ms", "unlimited").await;
        set(&client, &REFUNDS, "retention.bytes", "unlimited").await;
        produce_megabyte(&client, ORDERS, 0).await;
        produce_megabyte(&client, REFUNDS, 0).await;

        sleep_secs(10).await;
        let starts = log_starts(&client).await;
        assert!(starts[0] > 0 && starts[1..] == [0; 3], "{starts:?}");
        sleep_secs(30).await;
        assert_eq!(log_starts(&client).await, [starts[0], 0, 36, 5]);
    });
}

#[test]
fn retention_by_size_keeps_unsettled_records() {
    one_node(check_every_second).run(|cluster| async move {
        let client = setup(&cluster, &[("queue.billing", ""), ("retention.bytes", "1")]).await;
        produce_megabyte(&client, ORDERS, 0).await;
        purge(&client, &BILLING, 0, 7).await;
        sleep_secs(10).await;
        assert_eq!(log_starts(&client).await, [7, 0, 0, 0]);
    });
}

#[test]
fn each_queue_expires_records_by_its_own_time_to_live() {
    one_node(check_every_second).run(|cluster| async move {
        let queues = [("queue.a", "ttl=20s"), ("queue.b", "ttl=10s"), ("queue.c", ""), ("queue.d", "ttl=10s")];
        let client = setup(&cluster, &queues).await;
        sleep_secs(7).await;
        produce(&client, [4, 0, 0, 0]).await;

        for (pause, expected) in [(0, [0, 0, 0, 0]), (6, [0, 2, 0, 2]), (10, [2, 6, 0, 6]), (7, [6, 6, 0, 6])] {
            sleep_secs(pause).await;
            let mut expired = Vec::new();
            for queue in ["a", "b", "c", "d"].map(GroupName::from_static) {
                expired.push(client.admin().describe_queue(&queue, &[ORDERS], None).await.unwrap()[0].state.expired);
            }
            assert_eq!(expired, expected);
        }
        assert_eq!(log_starts(&client).await, [0; 4], "expired records stay in their topic");
    });
}

//! Tests of where consumer groups start, and that their administration affects only what it names.

use super::{TestCluster, two_topics::*};
use highwater_client::{Client, Consumer};
use highwater_protocol::{
    api::Code,
    types::{GroupName, Position},
};
use std::time::Duration;

async fn subscribe(client: &Client, group: GroupName, start: Option<Position>) -> Consumer {
    let builder = start.into_iter().fold(client.consumer(), |builder, start| builder.start(start));
    builder.subscribe(group, [ORDERS, REFUNDS]).await.unwrap()
}

/// Polls until no record has arrived for a second, and returns the records as `TOPIC/PARTITION:OFFSET`, sorted.
async fn drain(consumer: &mut Consumer) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let polled = consumer.poll(Duration::from_secs(1)).await.unwrap();
        if polled.is_empty() {
            all.sort();
            return all;
        }
        all.extend(polled.iter().map(|record| format!("{}/{}:{}", record.topic, record.partition, record.offset)));
    }
}

/// Makes both groups commit the end of all partitions.
async fn consume_all(client: &Client) {
    for group in [BILLING, AUDIT] {
        let mut consumer = subscribe(client, group, Some(Position::Earliest)).await;
        assert_eq!(drain(&mut consumer).await.len(), 14);
        consumer.close().await.unwrap();
    }
}

async fn committed(client: &Client, group: &GroupName) -> Vec<u64> {
    let mut offsets = Vec::new();
    for topic in [ORDERS, REFUNDS] {
        offsets.extend(client.admin().committed(group, &topic).await.unwrap().into_values());
    }
    offsets
}

#[test]
fn resetting_a_group_moves_only_its_own_offsets_in_the_named_topics_or_partitions() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        let admin = client.admin();
        consume_all(&client).await;

        let moved = admin.reset_group(&BILLING, &[REFUNDS], Position::Earliest).await.unwrap();
        assert_eq!(moved, [(REFUNDS, 0, 0), (REFUNDS, 1, 0)]);
        assert_eq!(committed(&client, &BILLING).await, [2, 3, 0, 0]);

        let moved = admin.reset_partitions(&BILLING, &[(REFUNDS, 0), (ORDERS, 1)], Position::Offset(1)).await.unwrap();
        assert_eq!(moved, [(REFUNDS, 0, 1), (ORDERS, 1, 1)]);
        assert_eq!(committed(&client, &BILLING).await, [2, 1, 1, 0]);

        let lags = admin.describe_group(&BILLING).await.unwrap().partitions.into_iter().map(|partition| partition.lag);
        assert_eq!(lags.collect::<Vec<_>>(), [0, 2, 3, 5].map(Some));

        // Offset 3 is beyond the end of the first partition only.
        let beyond = admin.reset_group(&BILLING, &[], Position::Offset(3)).await;
        assert_eq!(beyond.unwrap_err().code(), Some(Code::OffsetOutOfRange));
        assert_eq!(committed(&client, &BILLING).await, [2, 1, 1, 0]);

        assert_eq!(admin.reset_group(&BILLING, &[], Position::Offset(2)).await.unwrap().len(), 4);
        assert_eq!([committed(&client, &BILLING).await, committed(&client, &AUDIT).await], [[2; 4], [2, 3, 4, 5]]);
    });
}

#[test]
fn group_is_reset_or_deleted_only_without_members_and_then_starts_afresh() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        let admin = client.admin();
        consume_all(&client).await;

        let member = subscribe(&client, AUDIT, None).await;
        let reset = admin.reset_group(&AUDIT, &[], Position::Earliest).await.map(drop);
        for result in [reset, admin.delete_group(&AUDIT).await] {
            assert_eq!(result.unwrap_err().code(), Some(Code::GroupNotEmpty));
        }
        admin.delete_group(&BILLING).await.unwrap();
        member.close().await.unwrap();

        let groups = admin.groups().await.unwrap().groups;
        assert_eq!(groups.into_iter().map(|summary| summary.group).collect::<Vec<_>>(), [AUDIT]);
        assert_eq!(committed(&client, &AUDIT).await, [2, 3, 4, 5]);
        assert_eq!(drain(&mut subscribe(&client, BILLING, Some(Position::Earliest)).await).await.len(), 14);
    });
}

#[test]
fn new_group_starts_at_the_end_of_each_partition_but_reads_an_added_partition_from_offset_0() {
    TestCluster::builder().nodes(1).run(|cluster| async move {
        let client = setup(&cluster, &[]).await;
        let mut consumer = subscribe(&client, BILLING, None).await;
        assert_eq!(drain(&mut consumer).await, [""; 0]);
        consumer.close().await.unwrap();

        client.admin().alter_topic(&REFUNDS, Vec::new(), 3).await.unwrap();
        send_all(&client, vec![highwater_client::Record::new(REFUNDS, "value").partition(2); 2]).await;
        produce(&client, [0, 1, 1, 0]).await;
        let delivered = drain(&mut subscribe(&client, BILLING, None).await).await;
        assert_eq!(delivered, ["orders/1:3", "refunds/0:4", "refunds/2:0", "refunds/2:1"]);
    });
}

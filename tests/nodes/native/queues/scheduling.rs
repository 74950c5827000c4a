//! Delayed delivery: bursts, rewritten records and retention, with leaders that crash.

use super::{TIMEOUT, TestCluster, jobs_topic, record_number};
use highwater_client::{Admin, Browse, Client, Delivery, NewTopic, QueuePartition, Record, Stage};
use highwater_protocol::{
    clock,
    types::{Position, SCHEDULE_HEADER, TopicName},
};
use std::time::Duration;
use tokio::time::sleep;

/// Creates a topic with one partition, and its schedule with this retention.
async fn setup(cluster: &TestCluster, retention_ms: u64) -> (Client, TopicName) {
    let client = cluster.client().await;
    let admin = client.admin();
    admin.create_topic(NewTopic::new(jobs_topic()).partitions(1)).await.unwrap();
    let schedule = admin.ensure_schedule(&jobs_topic()).await.unwrap();
    admin.alter_topic(&schedule, vec![("retention.ms".into(), Some(retention_ms.to_string()))], 0).await.unwrap();
    (client, schedule)
}

/// Schedules records, each with its number and due time.
async fn schedule_records(client: &Client, schedule: &TopicName, records: impl IntoIterator<Item = (u32, u64)>) {
    let producer = client.producer().build();
    for (n, due_ms) in records {
        drop(producer.send(Record::new(jobs_topic(), format!("{n:0100}")).deliver_at(schedule, due_ms)).await.unwrap());
    }
    producer.close().await.unwrap();
}

async fn collect(mut browse: Browse) -> Vec<Delivery> {
    let mut all = Vec::new();
    while let Some(records) = browse.next().await.unwrap() {
        all.extend(records);
    }
    all
}

async fn delivered(client: &Client) -> Vec<Delivery> {
    collect(client.read_all(&jobs_topic()).await.unwrap()).await
}

async fn state(client: &Client, schedule: &TopicName, id: Option<u64>) -> QueuePartition {
    let states = client.admin().describe_queue(&Admin::schedule_group(), std::slice::from_ref(schedule), id).await;
    states.unwrap().remove(0).state
}

async fn wait_for_state(client: &Client, schedule: &TopicName, condition: impl Fn(&QueuePartition) -> bool) {
    let deadline = clock::now() + TIMEOUT;
    loop {
        let state = state(client, schedule, None).await;
        if condition(&state) {
            return;
        }
        assert!(clock::now() < deadline, "{state:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn sleep_until_ms(cluster: &TestCluster, at_ms: u64) {
    sleep(Duration::from_millis(at_ms.saturating_sub(cluster.now_ms()))).await;
}

async fn replace_leader(cluster: &TestCluster, topic: &TopicName) {
    let leader = cluster.leader(topic, 0).await;
    cluster.kill(leader);
    cluster.leader(topic, 0).await;
    cluster.start(leader).await;
}

#[test]
fn burst_of_due_records_is_delivered_in_few_round_trips_and_in_order() {
    TestCluster::builder().seed(71).run(|cluster| async move {
        let (client, schedule) = setup(&cluster, 3_600_000).await;
        let due_ms = cluster.now_ms() + 3_000;
        schedule_records(&client, &schedule, (0..10_000).map(|n| (n, due_ms))).await;

        sleep_until_ms(&cluster, due_ms - 50).await;
        assert_eq!(delivered(&client).await.len(), 0);
        sleep_until_ms(&cluster, due_ms + 1_000).await;
        assert!(delivered(&client).await.iter().map(record_number).eq(0..10_000));
    });
}

#[test]
fn far_off_records_hold_back_no_retention_and_are_listed_and_cancelled_by_their_first_ids() {
    TestCluster::builder().seed(72).run(|cluster| async move {
        let (client, schedule) = setup(&cluster, 1_000).await;
        let admin = client.admin();
        let (now_ms, far_ms) = (cluster.now_ms(), cluster.now_ms() + 45_000);
        schedule_records(&client, &schedule, (0..3).map(|n| (n, far_ms))).await;
        schedule_records(&client, &schedule, (3..103).map(|n| (n, now_ms + 500))).await;

        while admin.list_offsets(&schedule, Position::Earliest).await.unwrap()[&0] < 103 {
            assert!(cluster.now_ms() < far_ms - 8_000, "retention should remove the delivered records");
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(state(&client, &schedule, Some(1)).await.record.unwrap().stage, Stage::Fresh);
        assert!(admin.cancel(&schedule, 0, 1).await.unwrap());
        replace_leader(&cluster, &schedule).await;
        assert!(!admin.cancel(&schedule, 0, 1).await.unwrap());
        assert_eq!(state(&client, &schedule, None).await.unsettled, 2);

        let listed = collect(client.browse(&Admin::schedule_group(), &schedule).await.unwrap()).await;
        assert_eq!(listed.iter().map(|record| record.offset).collect::<Vec<_>>(), [0, 2]);

        sleep_until_ms(&cluster, far_ms).await;
        wait_for_state(&client, &schedule, |state| state.unsettled == 0).await;
        let delivered = delivered(&client).await;
        assert!(delivered.iter().map(record_number).eq((3..103).chain([0, 2])));
        let has_only_its_own_header =
            |record: &Delivery| record.headers.iter().map(|header| &header.name).eq([SCHEDULE_HEADER]);
        assert!(listed.iter().chain(&delivered).all(has_only_its_own_header));
        assert!(!admin.cancel(&schedule, 0, 2).await.unwrap());
    });
}

#[test]
fn records_are_not_rewritten_while_the_leader_is_low_on_disk_space() {
    TestCluster::builder().nodes(1).seed(74).run(|cluster| async move {
        let (client, schedule) = setup(&cluster, 4_000).await;
        let now_ms = cluster.now_ms();
        schedule_records(&client, &schedule, [(0, now_ms + 3_600_000)]).await;
        schedule_records(&client, &schedule, (1..100).map(|n| (n, now_ms))).await;
        wait_for_state(&client, &schedule, |state| state.unsettled == 1).await;

        let leader = cluster.leader(&schedule, 0).await;
        let node = cluster.node(leader).unwrap();
        node.controller().replica_health().set_disk_full(leader, true);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(state(&client, &schedule, None).await.end, 100);

        node.controller().replica_health().set_disk_full(leader, false);
        wait_for_state(&client, &schedule, |state| state.end == 101).await;
    });
}

#[test]
fn records_are_not_rewritten_while_their_schedule_has_a_second_queue() {
    TestCluster::builder().nodes(1).seed(74).run(|cluster| async move {
        let (client, schedule) = setup(&cluster, 4_000).await;
        let admin = client.admin();
        admin.alter_topic(&schedule, vec![("queue.audit".into(), Some(String::new()))], 0).await.unwrap();
        let now_ms = cluster.now_ms();
        schedule_records(&client, &schedule, [(0, now_ms + 3_600_000)]).await;
        schedule_records(&client, &schedule, (1..100).map(|n| (n, now_ms))).await;
        sleep(Duration::from_secs(15)).await;
        assert_eq!(state(&client, &schedule, None).await.end, 100);

        admin.alter_topic(&schedule, vec![("queue.audit".into(), None)], 0).await.unwrap();
        wait_for_state(&client, &schedule, |state| state.end == 101).await;
    });
}

#[test]
fn scheduled_records_are_delivered_once_and_in_order_while_leaders_crash_and_records_are_rewritten() {
    TestCluster::builder().seed(73).run(|cluster| async move {
        let (client, schedule) = setup(&cluster, 200).await;
        let start_ms = cluster.now_ms() + 2_000;
        let due_ms = |n: u32| start_ms + u64::from(n * 7_919 % 120) * 100;
        schedule_records(&client, &schedule, (0..1_200).map(|n| (n, due_ms(n)))).await;

        let mut cancelled = Vec::new();
        for (round, topic) in (0..).zip([&schedule, &jobs_topic(), &schedule, &schedule]) {
            sleep_until_ms(&cluster, start_ms + u64::from(round) * 2_500).await;
            replace_leader(&cluster, topic).await;
            for n in round * 10..round * 10 + 10 {
                if client.admin().cancel(&schedule, 0, n.into()).await.unwrap() {
                    cancelled.push(n);
                }
            }
        }

        wait_for_state(&client, &schedule, |state| state.unsettled == 0).await;
        assert!(state(&client, &schedule, None).await.end > 1_200, "records should have been rewritten");
        assert!(!cancelled.is_empty());
        let mut expected: Vec<_> = (0..1_200).filter(|n| !cancelled.contains(n)).collect();
        expected.sort_by_key(|n| due_ms(*n));
        assert_eq!(delivered(&client).await.iter().map(record_number).collect::<Vec<_>>(), expected);
    });
}

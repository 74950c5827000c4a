//! Tests of consumers and producers whose topic is deleted.

use crate::{Client, ConsumeError, Consumer, Delivery, LookupError, Record, consumer::Credit, testing::FakeCluster};
use highwater_protocol::types::{GroupName, Position, TopicName};
use std::time::Duration;
use tokio::time::Instant;

const LONG_WAIT: Duration = Duration::from_secs(20);
const SHORT_WAIT: Duration = Duration::from_millis(500);

fn delete_topic(cluster: &FakeCluster, topic: &TopicName) {
    cluster.with_state(|state| {
        let (id, _) = state.topics.remove(topic).unwrap();
        state.partitions.retain(|topic_partition, _| topic_partition.topic != id);
        state.metadata_version += 1;
    });
}

async fn assigned_consumer(client: &Client, topic: &TopicName) -> Consumer {
    client.consumer().assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap()
}

fn unknown_topic_error(topic: &TopicName) -> ConsumeError {
    LookupError::UnknownTopic { topic: topic.clone() }.into()
}

#[tokio::test(start_paused = true)]
async fn consumer_reports_deleted_topic_once_and_stops_fetching() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["a"]));
    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic).await;
    assert_eq!(consumer.poll(LONG_WAIT).await.unwrap().len(), 1);

    delete_topic(&cluster, &topic);
    let started = Instant::now();
    assert_eq!(consumer.poll(LONG_WAIT).await, Err(unknown_topic_error(&topic)));
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());

    let before = client.stats();
    assert_eq!(consumer.poll(LONG_WAIT).await.unwrap(), [], "the error should be reported once");
    let after = client.stats();
    assert_eq!(after.fetch_requests, before.fetch_requests);
    assert!(after.metadata_answers <= before.metadata_answers + 2, "{after:?}");
}

#[tokio::test(start_paused = true)]
async fn consumer_reports_deleted_topic_when_leader_is_unreachable() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic).await;
    assert_eq!(consumer.poll(SHORT_WAIT).await.unwrap(), []);

    cluster.silence(1);
    delete_topic(&cluster, &topic);
    let started = Instant::now();
    assert_eq!(consumer.poll(LONG_WAIT).await, Err(unknown_topic_error(&topic)));
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn producer_does_not_leak_tasks_for_deleted_topics() {
    let cluster = FakeCluster::new(2);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();

    let mut task_counts = Vec::new();
    for n in 0..24 {
        let topic = cluster.create_topic(&format!("t-{n}"), 3);
        for partition in 0..3 {
            let record = Record::new(topic.clone(), "a").partition(partition);
            producer.send(record).await.unwrap().await.unwrap();
        }
        task_counts.push(tasks());

        delete_topic(&cluster, &topic);
        // The fake cluster derives topic ids from the number of topics: this extra topic keeps an id from being used
        // again.
        cluster.create_topic(&format!("stays-{n}"), 1);
        tokio::time::sleep(LONG_WAIT).await;
    }

    // The number of tasks stops growing once all pipelines of both connections exist. Deletions are noticed only at
    // the next refresh of all metadata, so the peaks are compared.
    let (earlier, latest) = task_counts.split_at(18);
    assert!(latest.iter().max() <= earlier.iter().max(), "tasks after each topic: {task_counts:?}");
}

#[tokio::test(start_paused = true)]
async fn push_listener_fails_with_unknown_topic_error_when_its_topic_is_deleted() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let consumer = assigned_consumer(&client, &topic).await;
    let mut listening = consumer.listen(Credit::default(), |_: Delivery| std::future::ready(()));
    tokio::time::sleep(SHORT_WAIT).await;
    delete_topic(&cluster, &topic);
    let failed = tokio::time::timeout(LONG_WAIT, listening.failed()).await.unwrap();
    assert_eq!(failed, unknown_topic_error(&topic));
}

/// Assigns these partitions to the consumer group's only member.
fn assign(cluster: &FakeCluster, partitions: &[(&TopicName, u32)]) {
    cluster.with_state(|state| {
        let assigned: Vec<_> = partitions
            .iter()
            .map(|(topic, partition)| ((*topic).clone(), state.topic_partition(topic, *partition)))
            .collect();
        let group = state.groups.get_mut(&group_name()).unwrap();
        let assignments = [(group.members[0].clone(), assigned)].into();
        group.assign(assignments);
    });
}

fn group_name() -> GroupName {
    "g".parse().unwrap()
}

async fn poll_values(consumer: &mut Consumer, n: usize) -> Vec<String> {
    let mut values = Vec::new();
    for _ in 0..20 {
        if values.len() >= n {
            break;
        }
        let records = consumer.poll(SHORT_WAIT).await.unwrap();
        values.extend(records.iter().map(|record| String::from_utf8(record.value.clone().unwrap().to_vec()).unwrap()));
    }
    values.sort_unstable();
    values
}

/// A deleted topic is no error for a group member, whose assignment is up to the coordinator; its other topics
/// continue.
#[tokio::test(start_paused = true)]
async fn group_consumer_survives_deletion_of_one_topic_and_reads_it_again_once_recreated() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    let kept = cluster.create_topic("kept", 1);
    let next = cluster.create_topic("next", 2);
    cluster.with_state(|state| {
        state.append(&topic, 1, &["a"]);
        state.append(&kept, 0, &["b"]);
    });

    let client = cluster.client().await;
    let builder = client.consumer().start(Position::Earliest);
    let mut consumer = builder.subscribe(group_name(), [topic.clone(), kept.clone()]).await.unwrap();
    assign(&cluster, &[(&topic, 1), (&kept, 0)]);
    assert_eq!(poll_values(&mut consumer, 2).await, ["a", "b"]);

    // The topic is deleted, but the coordinator still assigns it.
    delete_topic(&cluster, &topic);
    let fetch_count = || {
        let fetches = cluster.with_state(|state| state.fetches.clone());
        fetches.iter().filter(|(_, partitions)| partitions.iter().any(|(partition, _)| *partition == 1)).count()
    };
    let before = fetch_count();
    assert_eq!(consumer.poll(Duration::from_secs(5)).await.unwrap(), []);
    assert!(fetch_count() <= before + 10, "{} fetches of the deleted topic", fetch_count() - before);
    cluster.with_state(|state| state.append(&kept, 0, &["c"]));
    assert_eq!(poll_values(&mut consumer, 1).await, ["c"]);

    // A new topic is created under the same name.
    cluster.with_state(|state| {
        let created = state.topics.remove(&next).unwrap();
        state.topics.insert(topic.clone(), created);
        state.metadata_version += 1;
        state.append(&topic, 1, &["d"]);
    });
    assign(&cluster, &[(&topic, 1), (&kept, 0)]);
    assert_eq!(poll_values(&mut consumer, 1).await, ["d"]);
    cluster.with_state(|state| state.append(&topic, 1, &["e"]));
    assert_eq!(poll_values(&mut consumer, 1).await, ["e"]);
    assert_eq!(client.stats().records_redelivered, 0);
}

#[tokio::test(start_paused = true)]
async fn new_consumer_checks_all_of_its_cached_topics_in_one_request() {
    let cluster = FakeCluster::new(2);
    let topics = Vec::from_iter((0..50).map(|number| cluster.create_topic(&format!("t{number}"), 1)));
    let client = cluster.client().await;
    for topic in &topics {
        client.topic(topic).await.unwrap();
    }

    let before = client.stats().metadata_answers;
    let _consumer =
        client.consumer().assign(topics.into_iter().map(|topic| (topic, 0, Position::Earliest))).await.unwrap();
    assert!((1..=2).contains(&(client.stats().metadata_answers - before)), "{:?}", client.stats());
}

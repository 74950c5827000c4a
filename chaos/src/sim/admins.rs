//! Simulated administrators: the first creates, alters, deletes and lists topics, the second resets a consumer group's
//! offsets. Their requests and responses are recorded in the history, under the client id `process`.

use super::{clients, jobs, world::World};
use crate::{
    history::{EventKind, Operation},
    workload::admin_outcome,
};
use highwater::{
    client::{AdminError, Client, Consumer, Delivery, NewTopic, Record},
    types::{GroupName, Position, TopicName},
};
use std::{collections::BTreeMap, rc::Rc, time::Duration};

/// Runs an admin operation and records its outcome.
pub(super) async fn run_and_record_outcome<T>(
    world: &World,
    process: u32,
    operation: Operation,
    request: impl Future<Output = Result<T, AdminError>>,
) -> Result<T, AdminError> {
    world.record(process, EventKind::Admin { operation: operation.clone() });
    let result = request.await;
    world.record(process, admin_outcome(operation, &result));
    result
}

/// Creates a topic, with or without a retention time.
pub(super) async fn create_topic(
    world: &World,
    client: &Client,
    process: u32,
    name: &TopicName,
    partitions: u32,
    retention_ms: Option<u64>,
) -> Result<(), AdminError> {
    if let Some(ms) = retention_ms.filter(|_| *name == clients::topic()) {
        world.record(process, EventKind::RetentionTime { ms });
    }
    let operation = Operation::Create { topic: name.to_string(), partitions };
    let topic = NewTopic::new(name.clone()).partitions(partitions);
    let topic = retention_ms.into_iter().fold(topic, |topic, ms| topic.setting("retention.ms", ms.to_string()));
    run_and_record_outcome(world, process, operation, client.admin().create_topic(topic)).await.map(drop)
}

async fn alter_topic(world: &World, client: &Client, process: u32, name: &TopicName, partitions: u32) {
    let operation = Operation::Alter { topic: name.to_string(), partitions };
    let _ = run_and_record_outcome(world, process, operation, client.admin().alter_topic(name, Vec::new(), partitions))
        .await;
}

/// Changes a setting of the run's topic, retrying until it succeeds.
pub(super) async fn set_topic_setting(world: &World, client: &Client, process: u32, name: &str, value: &str) {
    let operation = || Operation::Alter { topic: clients::topic().to_string(), partitions: 0 };
    let setting = || vec![(name.to_owned(), Some(value.to_owned()))];
    let admin = client.admin();
    while let Err(error) =
        run_and_record_outcome(world, process, operation(), admin.alter_topic(&clients::topic(), setting(), 0)).await
    {
        world.set_wait_reason(format!("failed to set topic setting {name} to {value}: {error}"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Creates short-lived topics while faults are injected: produces a little to each, then may create it again, grow it
/// or list the topics, and deletes most of them.
pub(super) async fn churn_topics(world: Rc<World>, process: u32) {
    let client = clients::connect(&world, process).await;
    let mut count = 0;
    while !world.faults_stopped() {
        count += 1;
        let name: TopicName = format!("side-{count}").parse().expect("valid name");
        let partitions = 1 + clients::random_below(&world, 3);

        if create_topic(&world, &client, process, &name, partitions, None).await.is_ok() {
            let producer = client.producer().delivery_timeout(Duration::from_secs(5)).build();
            for n in 0..clients::random_below(&world, 50) {
                let _ = producer.send(Record::new(name.clone(), crate::workload::encode(n.into()))).await;
            }
            let _ = producer.close().await;
        }

        match clients::random_below(&world, 4) {
            0 => drop(create_topic(&world, &client, process, &name, partitions, None).await),
            1 => alter_topic(&world, &client, process, &name, partitions + 1).await,
            2 => drop(list_topics(&world, &client, process, false).await),
            _ => {}
        }

        tokio::time::sleep(Duration::from_millis(500 + u64::from(clients::random_below(&world, 4_000)))).await;
        if clients::random_below(&world, 8) == 0 {
            continue;
        }

        let operation = Operation::Delete { topic: name.to_string() };
        let _ = run_and_record_outcome(&world, process, operation, client.admin().delete_topic(&name)).await;
        if clients::random_below(&world, 4) == 0 {
            alter_topic(&world, &client, process, &name, 0).await;
        }
        tokio::time::sleep(Duration::from_millis(clients::random_below(&world, 4_000).into())).await;
    }
    client.close();
}

/// Lists the topics and records them; returns whether the request succeeded.
pub(super) async fn list_topics(world: &World, client: &Client, process: u32, is_final: bool) -> bool {
    let Ok(topics) = client.admin().topics().await else { return false };
    let partitions = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    // The topics of the other workloads have rules of their own.
    let topics = topics.into_iter().filter(|topic| !jobs::is_queue_topic(&topic.name));
    let topics = topics.filter(|topic| topic.name != super::compaction::TOPIC);
    let topics = topics.filter(|topic| !super::transactions::is_transaction_topic(&topic.name));
    let topics = topics.filter(|topic| !super::protocols::subscriptions::is_subscription_topic(&topic.name));
    let topics = topics.map(|topic| (topic.name.to_string(), partitions(topic.partitions.len())));
    world.record(process, EventKind::TopicsListed { topics: topics.collect(), is_final });
    true
}

/// Id in the history of the consumer group whose offsets `reset_offsets` resets.
const GROUP: u32 = 2;

/// Repeatedly lets a consumer group's only member join, commit and leave, then resets the group and queries its
/// offsets.
pub(super) async fn reset_offsets(world: Rc<World>, process: u32) {
    let client = clients::connect(&world, process).await;
    let group: GroupName = "rereaders".parse().expect("valid name");
    while !world.faults_stopped() {
        consume(&world, &client, process, &group).await;

        let partition = clients::random_below(&world, world.options.partitions.into());
        if let Some(offset) = random_offset(&world, &client, partition).await {
            let operation = Operation::Reset { group: GROUP, group_name: group.to_string(), partition, offset };
            let admin = client.admin();
            let partitions = [(clients::topic(), partition)];
            let request = admin.reset_partitions(&group, &partitions, Position::Offset(offset));
            let _ = run_and_record_outcome(&world, process, operation, request).await;
        }

        for _ in 0..=clients::random_below(&world, 3) {
            clients::query_committed(&world, &client, process, GROUP, &group).await;
            tokio::time::sleep(Duration::from_millis(clients::random_below(&world, 500).into())).await;
        }
        tokio::time::sleep(Duration::from_millis(500 + u64::from(clients::random_below(&world, 3_000)))).await;
    }
    client.close();
}

/// Joins the group, polls a few times, commits after each poll, and leaves.
async fn consume(world: &World, client: &Client, process: u32, group: &GroupName) {
    let builder = client.consumer().start(Position::Earliest).session(Duration::from_secs(2)).auto_commit(None);
    let Ok(mut consumer) = builder.poll_records_max(50).subscribe(group.clone(), [clients::topic()]).await else {
        return;
    };

    for _ in 0..=clients::random_below(world, 3) {
        let polled = consumer.poll(Duration::from_millis(500)).await;
        let delivered = polled.unwrap_or_else(|error| {
            clients::report_if_batch_damaged(world, &error);
            Vec::new()
        });
        commit(world, process, &consumer, &delivered).await;
    }
    let _ = consumer.close().await;
}

/// Commits the consumer's offsets, and records the outcome for the partitions of the records in `delivered`: other
/// partitions have not moved.
async fn commit(world: &World, process: u32, consumer: &Consumer, delivered: &[Delivery]) {
    let ends: BTreeMap<u32, u64> = delivered.iter().map(|record| (record.partition, record.offset + 1)).collect();
    let requested_at = world.now_us();
    let committed = consumer.commit().await.is_ok();

    for (partition, offset) in ends {
        // A partition that was reassigned meanwhile is not part of the commit.
        let still_assigned = consumer.position(&clients::topic(), partition) == Some(offset);
        let event = match committed && still_assigned {
            true => EventKind::CommitOk { group: GROUP, partition, requested_at, offset },
            false => EventKind::CommitInfo { group: GROUP, partition, offset },
        };
        world.record(process, event);
    }
}

/// Draws a random offset between the partition's log start and end.
async fn random_offset(world: &World, client: &Client, partition: u32) -> Option<u64> {
    let admin = client.admin();
    let first = admin.list_known_offsets(&clients::topic(), Position::Earliest).await.ok()?.remove(&partition)?;
    let end = admin.list_known_offsets(&clients::topic(), Position::Latest).await.ok()?.remove(&partition)?;
    Some(first + world.env.random_below(end.saturating_sub(first) + 1))
}

//! Simulated administrators: the first creates, alters, deletes and lists topics, the second resets a consumer group's
//! offsets. Their requests and responses are recorded in the history, under the client id `process`.

use super::{clients, jobs, world::World};
use crate::{
    history::{Operation, What},
    workload::told,
};
use highwater::{
    client::{AdminError, Client, Consumer, Delivery, NewTopic, Record},
    types::{GroupName, Position, TopicName},
};
use std::{collections::BTreeMap, rc::Rc, time::Duration};

/// Runs an admin operation and records its outcome.
pub(super) async fn ask<T>(
    world: &World,
    process: u32,
    operation: Operation,
    asking: impl Future<Output = Result<T, AdminError>>,
) -> Result<T, AdminError> {
    world.note(process, What::Admin { operation: operation.clone() });
    let answer = asking.await;
    world.note(process, told(operation, &answer));
    answer
}

/// Creates a topic, with or without a retention time.
pub(super) async fn create(
    world: &World,
    client: &Client,
    process: u32,
    name: &TopicName,
    partitions: u32,
    retention_ms: Option<u64>,
) -> Result<(), AdminError> {
    if let Some(ms) = retention_ms.filter(|_| *name == clients::topic()) {
        world.note(process, What::Keeps { ms });
    }
    let operation = Operation::Create { topic: name.to_string(), partitions };
    let topic = NewTopic::new(name.clone()).partitions(partitions);
    let topic = retention_ms.into_iter().fold(topic, |topic, ms| topic.setting("retention.ms", ms.to_string()));
    ask(world, process, operation, client.admin().create_topic(topic)).await.map(drop)
}

async fn alter(world: &World, client: &Client, process: u32, name: &TopicName, partitions: u32) {
    let operation = Operation::Alter { topic: name.to_string(), partitions };
    let _ = ask(world, process, operation, client.admin().alter_topic(name, Vec::new(), partitions)).await;
}

/// Changes a setting of the run's topic, retrying until it succeeds.
pub(super) async fn set(world: &World, client: &Client, process: u32, name: &str, value: &str) {
    let operation = || Operation::Alter { topic: clients::topic().to_string(), partitions: 0 };
    let setting = || vec![(name.to_owned(), Some(value.to_owned()))];
    let admin = client.admin();
    while let Err(error) = ask(world, process, operation(), admin.alter_topic(&clients::topic(), setting(), 0)).await {
        world.waits(format!("setting {name} of the topic to {value}: {error}"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Creates short-lived topics while faults are injected: produces a little to each, then may create it again, grow it
/// or list the topics, and deletes most of them.
pub(super) async fn churn(world: Rc<World>, process: u32) {
    let client = clients::connect(&world, process).await;
    let mut count = 0;
    while !world.is_calm() {
        count += 1;
        let name: TopicName = format!("side-{count}").parse().expect("valid name");
        let partitions = 1 + clients::below(&world, 3);

        if create(&world, &client, process, &name, partitions, None).await.is_ok() {
            let producer = client.producer().delivery_timeout(Duration::from_secs(5)).build();
            for n in 0..clients::below(&world, 50) {
                let _ = producer.send(Record::new(name.clone(), crate::workload::encode(n.into()))).await;
            }
            let _ = producer.close().await;
        }

        match clients::below(&world, 4) {
            0 => drop(create(&world, &client, process, &name, partitions, None).await),
            1 => alter(&world, &client, process, &name, partitions + 1).await,
            2 => drop(list(&world, &client, process, false).await),
            _ => {}
        }

        tokio::time::sleep(Duration::from_millis(500 + u64::from(clients::below(&world, 4_000)))).await;
        if clients::below(&world, 8) == 0 {
            continue;
        }

        let operation = Operation::Delete { topic: name.to_string() };
        let _ = ask(&world, process, operation, client.admin().delete_topic(&name)).await;
        if clients::below(&world, 4) == 0 {
            alter(&world, &client, process, &name, 0).await;
        }
        tokio::time::sleep(Duration::from_millis(clients::below(&world, 4_000).into())).await;
    }
    client.close();
}

/// Lists the topics and records them; returns whether the request succeeded.
pub(super) async fn list(world: &World, client: &Client, process: u32, last: bool) -> bool {
    let Ok(topics) = client.admin().topics().await else { return false };
    let partitions = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    // The queue's topics have rules of their own.
    let topics = topics.into_iter().filter(|topic| !jobs::is_of_queue(&topic.name));
    let topics = topics.map(|topic| (topic.name.to_string(), partitions(topic.partitions.len())));
    world.note(process, What::Topics { topics: topics.collect(), last });
    true
}

/// Id in the history of the consumer group whose offsets `reset_offsets` resets.
const GROUP: u32 = 2;

/// Repeatedly lets a consumer group's only member join, commit and leave, then resets the group and queries its
/// offsets.
pub(super) async fn reset(world: Rc<World>, process: u32) {
    let client = clients::connect(&world, process).await;
    let group: GroupName = "rereaders".parse().expect("valid name");
    while !world.is_calm() {
        consume(&world, &client, process, &group).await;

        let partition = clients::below(&world, world.options.partitions.into());
        if let Some(offset) = somewhere(&world, &client, partition).await {
            let operation = Operation::Reset { group: GROUP, of: group.to_string(), partition, offset };
            let admin = client.admin();
            let place = [(clients::topic(), partition)];
            let asking = admin.reset_partitions(&group, &place, Position::Offset(offset));
            let _ = ask(&world, process, operation, asking).await;
        }

        for _ in 0..=clients::below(&world, 3) {
            clients::ask_committed(&world, &client, process, GROUP, &group).await;
            tokio::time::sleep(Duration::from_millis(clients::below(&world, 500).into())).await;
        }
        tokio::time::sleep(Duration::from_millis(500 + u64::from(clients::below(&world, 3_000)))).await;
    }
    client.close();
}

/// Joins the group, polls a few times, commits after each poll, and leaves.
async fn consume(world: &World, client: &Client, process: u32, group: &GroupName) {
    let builder = client.consumer().start(Position::Earliest).session(Duration::from_secs(2)).auto_commit(None);
    let Ok(mut consumer) = builder.poll_records_max(50).subscribe(group.clone(), [clients::topic()]).await else {
        return;
    };

    for _ in 0..=clients::below(world, 3) {
        let polled = consumer.poll(Duration::from_millis(500)).await;
        let given = polled.unwrap_or_else(|error| {
            clients::note_damage(world, &error);
            Vec::new()
        });
        commit(world, process, &consumer, &given).await;
    }
    let _ = consumer.close().await;
}

/// Commits the consumer's offsets, and records the outcome for the partitions of the records in `delivered`: other
/// partitions have not moved.
async fn commit(world: &World, process: u32, consumer: &Consumer, given: &[Delivery]) {
    let ends: BTreeMap<u32, u64> = given.iter().map(|record| (record.partition, record.offset + 1)).collect();
    let asked = world.now();
    let taken = consumer.commit().await.is_ok();

    for (partition, offset) in ends {
        // A partition that was reassigned meanwhile is not part of the commit.
        let stays = consumer.position(&clients::topic(), partition) == Some(offset);
        let what = match taken && stays {
            true => What::CommitOk { group: GROUP, partition, asked, offset },
            false => What::CommitInfo { group: GROUP, partition, offset },
        };
        world.note(process, what);
    }
}

/// Draws a random offset between the partition's log start and end.
async fn somewhere(world: &World, client: &Client, partition: u32) -> Option<u64> {
    let admin = client.admin();
    let first = admin.list_known_offsets(&clients::topic(), Position::Earliest).await.ok()?.remove(&partition)?;
    let end = admin.list_known_offsets(&clients::topic(), Position::Latest).await.ok()?.remove(&partition)?;
    Some(first + world.env.random_below(end.saturating_sub(first) + 1))
}

//! Tests of retention and timestamp checks when the clock of a node or of a producer is wrong.

use super::*;
use crate::{
    api::{self, Code, Hello, Message},
    wire::{Connection as _, Frame},
};

const DAY: i64 = 86_400_000;

/// A batch with one record of this timestamp.
fn stamped(timestamp: i64, value: &str) -> Batch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(timestamp, None, Some(value.as_bytes()), &[]).unwrap();
    builder.build().unwrap()
}

/// Sends a batch to partition 0 in a raw produce request, bypassing the client, and returns the code and message if it
/// is rejected.
async fn ask(node: &Node, topic: TopicId, batch: Batch) -> Result<(), (Code, String)> {
    let connection = node.local();
    let mut link = connection.open().await.unwrap();
    let hello = Hello { version_min: 1, version_max: 1, client: "test".into() };
    let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 10_000 };
    link.sender.send(vec![Frame::new(1, hello)]).await.unwrap();
    link.sender.send(vec![Frame::new(2, produce).with_body(vec![batch.into_bytes()])]).await.unwrap();

    loop {
        match within(20, link.receiver.receive()).await.unwrap().message {
            Message::Welcome(_) => {}
            Message::Produced(_) => return Ok(()),
            Message::Refused(refused) => return Err((refused.code, refused.message)),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_clock_is_wrong_removes_nothing_and_forgets_nobody() {
    local(async {
        let mut world = World::with(3, 71, |config| config.retention.check_ms = 1_000).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        for n in 0..10 {
            produce_surely(&world, partition, &n.to_string()).await;
        }
        let (n, leader) = world.leader(partition).await;

        // The records have timestamps of 1970, but retention counts from their arrival.
        tokio::time::sleep(secs(3)).await;
        assert_eq!(leader.marks().log_start, 0);
        world.slots[n].env.jump_clock(30 * DAY);
        tokio::time::sleep(secs(5)).await;
        assert_eq!((leader.marks().log_start, leader.marks().role), (0, Role::Leader));

        // The leader removes nothing after a restart either, when it sees no jump and can only compare its clock with
        // the others'.
        world.crash(n);
        world.start(n).await;
        world.slots[n].env.jump_clock(30 * DAY);
        within(30, world.node(n).serving()).await;
        let back = world.node(n).partitions().find(partition);
        let back = match back {
            Some(handle) => handle,
            None => {
                tokio::time::sleep(secs(3)).await;
                world.node(n).partitions().find(partition).unwrap()
            }
        };

        let (_, leader) = world.leader(partition).await;
        let _ = leader.transfer(back.replica()).await;
        tokio::time::sleep(secs(5)).await;
        let (_, leader) = world.leader(partition).await;
        assert_eq!(leader.replica(), back.replica(), "the node with the wrong clock must be the leader");
        assert_eq!(values(&read(&leader, 0).await).len(), 10);

        // Once all nodes have that time, it is trusted.
        for slot in world.slots.iter().enumerate().filter(|(other, _)| *other != n).map(|(_, slot)| slot) {
            slot.env.jump_clock(30 * DAY);
        }
        tokio::time::sleep(secs(5)).await;
        assert_eq!(leader.marks().log_start, 10);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_wrong_clock_is_not_believed_when_the_nodes_that_contradict_it_are_gone() {
    local(async {
        let mut world = World::with(3, 73, |config| config.retention.check_ms = 1_000).await;
        let partition = TopicPartition { topic: world.topic("alpha", 1, 1).await, partition: 0 };
        produce_surely(&world, partition, "kept").await;
        let (n, _) = world.leader(partition).await;

        // The clock is wrong from the start, so the node sees no jump.
        world.crash(n);
        world.start(n).await;
        world.slots[n].env.jump_clock(30 * DAY);
        let (_, leader) = world.leader(partition).await;
        tokio::time::sleep(secs(5)).await;

        (0..3).filter(|other| *other != n).for_each(|other| world.crash(other));
        tokio::time::sleep(secs(10)).await;
        assert_eq!((leader.marks().log_start, leader.marks().role), (0, Role::Leader));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn records_stay_by_when_they_came_whatever_their_producers_clock_said() {
    local(async {
        let world = World::with(1, 72, |config| config.retention.check_ms = 1_000).await;
        let settings = [("retention.ms", "20000"), ("message.timestamp.after.max.ms", "-1")];
        let topic = world.topic_with("alpha", 1, 1, &settings).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (_, leader) = world.leader(partition).await;

        let now = i64::try_from(EPOCH_MS).unwrap();
        for timestamp in [now + 365 * DAY, now - 10 * DAY, 0, now] {
            ask(world.node(0), topic, stamped(timestamp, "x")).await.unwrap();
        }

        tokio::time::sleep(secs(15)).await;
        ask(world.node(0), topic, stamped(now, "later")).await.unwrap();
        assert_eq!(leader.marks().log_start, 0);
        assert_eq!(
            leader.offset_at(Position::Time(now + DAY)).await.unwrap().offset,
            0,
            "lookup by time must use the records' timestamps"
        );

        tokio::time::sleep(secs(10)).await;
        assert_eq!(leader.marks().log_start, 4, "a future timestamp must not delay retention");
        tokio::time::sleep(secs(15)).await;
        assert_eq!(leader.marks().log_start, 5);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_timestamp_far_ahead_and_a_batch_over_the_topics_limit_are_refused_by_name() {
    local(async {
        let world = World::new(1, 73).await;
        let topic = world.topic_with("alpha", 1, 1, &[("max.batch.bytes", "2048")]).await;
        world.leader(TopicPartition { topic, partition: 0 }).await;
        let now = i64::try_from(EPOCH_MS).unwrap();
        let hour = 3_600_000;

        ask(world.node(0), topic, stamped(now + hour / 2, "somewhat ahead")).await.unwrap();
        for timestamp in [now + 2 * hour, now * 1_000_000] {
            let (code, why) = ask(world.node(0), topic, stamped(timestamp, "x")).await.unwrap_err();
            assert!(code == Code::BadBatch && why.contains("message.timestamp.after.max.ms of 3600000"), "{why}");
        }

        let (code, why) = ask(world.node(0), topic, stamped(now, &"x".repeat(4_096))).await.unwrap_err();
        assert!(code == Code::BatchTooLarge && why.contains("max.batch.bytes of 2048"), "{why}");
        ask(world.node(0), topic, stamped(now, &"x".repeat(1_024))).await.unwrap();
    })
    .await;
}

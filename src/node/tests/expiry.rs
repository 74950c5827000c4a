//! Tests of producer expiry: a partition with many idempotent producers forgets those that were idle for a day. A log
//! entry makes all replicas forget the same producers.

use super::*;
use crate::{batch::Producer, limits, partition::machine::Refusal, types::ProducerId};

fn numbered(id: i64, sequence: u32) -> Batch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(1_000, None, Some(b"x"), &[]).unwrap();
    builder.producer(Some(Producer { id: ProducerId(id), epoch: 0, sequence }));
    builder.build().unwrap()
}

async fn produce_numbered(handle: &Handle, id: i64, sequence: u32) -> Result<Produced, ProduceError> {
    let (slot, answer) = ReplySlot::channel();
    let batches = vec![numbered(id, sequence)];
    handle.produce(Produce { ack: AckLevel::Quorum, batches, permit: BytePermit::internal(), slot });
    within(20, answer).await
}

#[tokio::test(start_paused = true)]
async fn who_was_silent_for_a_day_is_forgotten_everywhere_and_who_was_not_goes_on() {
    local(async {
        let mut world = World::with(3, 51, |config| {
            config.retention.ms = crate::config::Keep(None);
            config.retention.check_ms = 1_000;
        })
        .await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, leader) = world.leader(partition).await;
        behind::produce_as_many(&leader, limits::PRODUCERS_KEPT + 1).await;
        let day = i64::try_from(limits::PRODUCER_EXPIRY_MS).unwrap();

        // Half a day passes, producer 2 sends a batch, then a little more than half a day passes.
        world.jump_clocks(day / 2);
        tokio::time::sleep(secs(3)).await;
        produce_numbered(&leader, 2, 1).await.unwrap();
        world.jump_clocks(day / 2 + 60_000);
        tokio::time::sleep(secs(3)).await;

        let forgotten = produce_numbered(&leader, 1, 1).await;
        assert!(matches!(forgotten, Err(ProduceError::Refused(Refusal::UnknownProducer { .. }))), "{forgotten:?}");
        produce_numbered(&leader, 2, 2).await.unwrap();

        world.crash(n);
        let (_, next) = world.leader(partition).await;
        let forgotten = produce_numbered(&next, 1, 1).await;
        assert!(matches!(forgotten, Err(ProduceError::Refused(Refusal::UnknownProducer { .. }))), "{forgotten:?}");
        assert!(produce_numbered(&next, 2, 2).await.unwrap().duplicate, "the active producer must be kept");
        produce_numbered(&next, 1, 0).await.unwrap();

        world.start(n).await;
        world.jump_clocks(2 * day);
        tokio::time::sleep(secs(30)).await;
        let (_, last) = world.leader(partition).await;
        produce_numbered(&last, 1, 1).await.expect("a few producers never expire");
    })
    .await;
}

/// The expiry of producers uses the time in its log entry, not the clock of a replica that applies the entry later or
/// again.
#[tokio::test(start_paused = true)]
async fn a_replica_that_applies_an_expiry_again_half_a_day_later_comes_to_the_same() {
    local(async {
        let mut world = World::with(3, 53, |config| {
            config.retention.ms = crate::config::Keep(None);
            config.retention.check_ms = 1_000;
        })
        .await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, leader) = world.leader(partition).await;
        let day = i64::try_from(limits::PRODUCER_EXPIRY_MS).unwrap();
        behind::produce_as_many(&leader, limits::PRODUCERS_KEPT + 1).await;

        world.jump_clocks(day / 2);
        produce_numbered(&leader, 2, 1).await.unwrap();
        world.jump_clocks(day / 2 + 60_000);
        tokio::time::sleep(secs(3)).await;
        produce_numbered(&leader, 1, 1).await.unwrap_err();
        // A replica that also forgot producer 2 would reject this batch.
        produce_numbered(&leader, 2, 2).await.unwrap();

        world.jump_clocks(13 * 3_600_000);
        let follower = (n + 1) % 3;
        world.crash(follower);
        world.start(follower).await;
        within(30, world.node(follower).serving()).await;
        tokio::time::sleep(secs(5)).await;

        let marks = world.node(follower).partitions().find(partition).unwrap().marks();
        let end = u64::from(limits::PRODUCERS_KEPT) + 3;
        assert_eq!((marks.high_watermark, leader.marks().high_watermark), (end, end));
    })
    .await;
}

//! Tests of producer expiry: a partition with many idempotent producers forgets those that were idle for a day. A log
//! entry makes all replicas forget the same producers.

use super::*;
use highwater_broker::partition::machine::CommandRejection;
use highwater_protocol::{batch::Producer, limits, types::ProducerId};

fn sequenced_batch(id: i64, sequence: u32) -> Batch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(1_000, None, Some(b"x"), &[]).unwrap();
    builder.producer(Some(Producer { id: ProducerId(id), epoch: 0, sequence }));
    builder.build().unwrap()
}

async fn produce_sequenced(handle: &Handle, id: i64, sequence: u32) -> Result<Produced, ProduceError> {
    let (slot, response) = ReplySlot::channel();
    let batches = vec![sequenced_batch(id, sequence)];
    handle.produce(Produce { ack: AckLevel::Quorum, batches, permit: BytePermit::for_internal_request(), slot });
    within_secs(20, response).await
}

#[tokio::test(start_paused = true)]
async fn idle_producer_ids_expire_on_all_replicas_while_active_ones_are_kept() {
    run_local(async {
        let mut world = World::with_config(3, 51, |config| {
            config.retention.ms = highwater_broker::config::RetentionLimit(None);
            config.retention.check_ms = 1_000;
        })
        .await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, leader) = world.wait_for_leader(partition).await;
        lagging_replica::produce_from_many_producers(&leader, limits::PRODUCERS_KEPT + 1).await;
        let day = i64::try_from(limits::PRODUCER_EXPIRY_MS).unwrap();

        // Half a day passes, producer 2 sends a batch, then a little more than half a day passes.
        world.jump_clocks(day / 2);
        tokio::time::sleep(secs(3)).await;
        produce_sequenced(&leader, 2, 1).await.unwrap();
        world.jump_clocks(day / 2 + 60_000);
        tokio::time::sleep(secs(3)).await;

        let expired = produce_sequenced(&leader, 1, 1).await;
        assert!(
            matches!(expired, Err(ProduceError::Rejected(CommandRejection::UnknownProducer { .. }))),
            "{expired:?}"
        );
        produce_sequenced(&leader, 2, 2).await.unwrap();

        world.crash(n);
        let (_, new_leader) = world.wait_for_leader(partition).await;
        let expired = produce_sequenced(&new_leader, 1, 1).await;
        assert!(
            matches!(expired, Err(ProduceError::Rejected(CommandRejection::UnknownProducer { .. }))),
            "{expired:?}"
        );
        assert!(produce_sequenced(&new_leader, 2, 2).await.unwrap().duplicate, "the active producer must be kept");
        produce_sequenced(&new_leader, 1, 0).await.unwrap();

        world.start(n).await;
        world.jump_clocks(2 * day);
        tokio::time::sleep(secs(30)).await;
        let (_, final_leader) = world.wait_for_leader(partition).await;
        produce_sequenced(&final_leader, 1, 1).await.expect("a few producers never expire");
    })
    .await;
}

/// The expiry of producers uses the time in its log entry, not the clock of a replica that applies the entry later or
/// again.
#[tokio::test(start_paused = true)]
async fn follower_replaying_its_log_hours_later_does_not_expire_producers_that_the_leader_kept() {
    run_local(async {
        let mut world = World::with_config(3, 53, |config| {
            config.retention.ms = highwater_broker::config::RetentionLimit(None);
            config.retention.check_ms = 1_000;
        })
        .await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, leader) = world.wait_for_leader(partition).await;
        let day = i64::try_from(limits::PRODUCER_EXPIRY_MS).unwrap();
        lagging_replica::produce_from_many_producers(&leader, limits::PRODUCERS_KEPT + 1).await;

        world.jump_clocks(day / 2);
        produce_sequenced(&leader, 2, 1).await.unwrap();
        world.jump_clocks(day / 2 + 60_000);
        tokio::time::sleep(secs(3)).await;
        produce_sequenced(&leader, 1, 1).await.unwrap_err();
        // A replica that also forgot producer 2 would reject this batch.
        produce_sequenced(&leader, 2, 2).await.unwrap();

        world.jump_clocks(13 * 3_600_000);
        let follower = (n + 1) % 3;
        world.crash(follower);
        world.start(follower).await;
        within_secs(30, world.node(follower).serving()).await;
        tokio::time::sleep(secs(5)).await;

        let watermarks = world.node(follower).partitions().find(partition).unwrap().watermarks();
        let end = u64::from(limits::PRODUCERS_KEPT) + 3;
        assert_eq!((watermarks.high_watermark, leader.watermarks().high_watermark), (end, end));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn partition_with_few_producers_forgets_those_that_were_idle_for_a_month() {
    run_local(async {
        let world = World::with_config(3, 55, |config| config.retention.check_ms = 1_000).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (_, leader) = world.wait_for_leader(partition).await;
        let month = i64::try_from(limits::IDLE_PRODUCER_KEPT_MS).unwrap();

        for (id, remembered) in [(1, vec![1]), (2, vec![2])] {
            produce_sequenced(&leader, id, 0).await.unwrap();
            world.jump_clocks(month * 2 / 3);
            tokio::time::sleep(secs(10)).await;

            for node in world.running_nodes() {
                let producers = node.partitions().find(partition).unwrap().inspect(|it| it.producers()).await.unwrap();
                assert_eq!(producers.iter().map(|(producer, _)| producer.id.0).collect::<Vec<_>>(), remembered);
            }
        }
    })
    .await;
}

//! Tests a replica that was down for so long that its peers no longer have the log entries it lacks.

use super::{repair::produce_padded, *};
use highwater_broker::{
    partition::machine::{PartitionMachine, Trim},
    queue::machine::{RangeUpdate, RecordChange, UpdateRecords},
    replica::ProposalSequence,
};
use highwater_protocol::{
    batch::{Compression, Producer},
    limits,
    types::ProducerId,
};
use highwater_raft::{GroupId, machine::Machine as _};

/// Builds the first and only batch of an idempotent producer.
fn producer_batch(producer: u32) -> Batch {
    batch("one each").with_producer(Producer { id: ProducerId(i64::from(producer) + 1), epoch: 0, sequence: 0 })
}

/// Produces one record from each of `producers` producers, and returns their offsets.
pub(super) async fn produce_from_many_producers(handle: &Handle, producers: u32) -> Vec<u64> {
    let mut offsets = Vec::new();
    for chunk in (0..producers).collect::<Vec<_>>().chunks(500) {
        let responses: Vec<_> = chunk
            .iter()
            .map(|n| {
                let (slot, response) = ReplySlot::channel();
                let batches = vec![producer_batch(*n)];
                handle.produce(Produce {
                    ack: AckLevel::Quorum,
                    batches,
                    permit: BytePermit::for_internal_request(),
                    slot,
                });
                response
            })
            .collect();
        for response in responses {
            offsets.push(within_secs(20, response).await.unwrap().base_offset.unwrap());
        }
    }
    offsets
}

/// Appends a million records, and records a failed attempt for each in the work queue `queue`, in ranges of a hundred
/// records.
async fn fail_million_records(handle: &Handle, queue: u64) {
    let mut records = highwater_protocol::batch::Builder::new(Compression::None);
    (0..10_000).for_each(|_| records.push(0, None, None, &[]).unwrap());
    let records = records.build().unwrap();

    for _ in 0..100 {
        let (slot, response) = ReplySlot::channel();
        let batches = vec![records.clone()];
        handle.produce(Produce { ack: AckLevel::Quorum, batches, permit: BytePermit::for_internal_request(), slot });
        let base = within_secs(20, response).await.unwrap().base_offset.unwrap();
        let fail = |first| RangeUpdate {
            first,
            end: first + 100,
            change: RecordChange::Release { not_before_ms: first, reason: "x".into() },
        };
        let steps = (base..base + 10_000).step_by(100).map(fail).collect();
        assert_eq!(handle.propose_and_wait(UpdateRecords { queue, updates: steps }.command()).await, Ok(10_000));
    }
}

/// Makes node `n` the leader and sends it a producer's batch again. Retries, because the preferred leader soon takes
/// the leadership back.
async fn resend_batch(world: &World, partition: TopicPartition, n: usize, producer: u32) -> Produced {
    loop {
        let (leader, handle) = world.wait_for_leader(partition).await;
        if leader == n {
            let (slot, response) = ReplySlot::channel();
            let batches = vec![producer_batch(producer)];
            handle.produce(Produce {
                ack: AckLevel::Quorum,
                batches,
                permit: BytePermit::for_internal_request(),
                slot,
            });
            if let Ok(produced) = within_secs(20, response).await {
                return produced;
            }
        } else {
            let to = world.node(n).partitions().find(partition).unwrap().replica();
            let _ = handle.transfer_leadership(to).await;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads all batches of a replica from its log start to `end`.
async fn read_entire_log(handle: &Handle, end: u64) -> Vec<ServedBatch> {
    let mut all = Vec::new();
    let mut next = handle.watermarks().log_start;
    while next < end {
        let served = read(handle, next).await;
        next = served.last().expect("records exist below the high watermark").end_offset;
        all.extend(served);
    }
    all
}

#[tokio::test(start_paused = true)]
async fn lagging_follower_restores_producer_and_queue_state_from_checkpoint() {
    run_local(async {
        let mut world = World::new(3, 31).await;
        // Retention by time is off: the batches have timestamps of 1970, and must stay.
        let topic =
            world.create_topic_with_settings("alpha", 1, 3, &[("retention.ms", "-1"), ("queue.workers", "")]).await;
        let partition = TopicPartition { topic, partition: 0 };
        let mut expected = produce_padded(&world, partition, 0, 3, 10).await;

        let (leader, _) = world.wait_for_leader(partition).await;
        let offline = (leader + 1) % 3;
        world.crash(offline);
        let online: Vec<usize> = (0..3).filter(|n| *n != offline).collect();

        let producers = limits::PRODUCERS_PER_PARTITION_MAX;
        let (_, handle) = world.wait_for_leader(partition).await;
        let offsets = produce_from_many_producers(&handle, producers).await;
        let metadata = world.node(leader).controller().metadata();
        let queue = metadata.topic(topic).unwrap().settings.queues().next().unwrap().1.id;
        fail_million_records(&handle, queue).await;
        let group: GroupId = world.node(leader).controller().metadata().group_of(partition).unwrap();
        let raft = |world: &World, n: usize| world.node(n).0.manager.hosted_replicas()[&group].raft.clone();
        let filled_index = raft(&world, online[0]).log().last().unwrap().index;

        // Enough data to move write-ahead log files into segments of 1 MiB. Once a checkpoint between two segments
        // holds the producers, the earlier segments can be removed.
        expected.extend(produce_padded(&world, partition, 3, 160, 64 << 10).await);
        let end = handle.watermarks().high_watermark;
        let trimmed = end - 20;
        world.wait_for_leader(partition).await.1.propose(Trim { offset: trimmed }.command());
        within_secs(60, async {
            loop {
                let mut purged = true;
                for n in &online {
                    let _ = raft(&world, *n).compact(trimmed).await;
                    purged &= raft(&world, *n).log().purged().is_some_and(|purged| purged.index >= filled_index);
                }
                if purged {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;

        world.start(offline).await;
        within_secs(60, world.node(offline).serving()).await;
        let caught_up = async {
            loop {
                let handle = world.node(offline).partitions().find(partition);
                if handle.is_some_and(|handle| handle.watermarks().high_watermark >= end) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        within_secs(60, caught_up).await;

        // Produces more, which retires write-ahead log files, until all three replicas have purged up to the same
        // index.
        within_secs(120, async {
            loop {
                let purged_indexes: Vec<_> =
                    (0..3).map(|n| raft(&world, n).log().purged().map(|purged| purged.index)).collect();
                if purged_indexes.iter().all(|index| *index >= Some(filled_index) && *index == purged_indexes[0]) {
                    return;
                }
                let next = expected.len();
                expected.extend(produce_padded(&world, partition, next, 1, 64 << 10).await);
                for n in 0..3 {
                    let _ = raft(&world, n).compact(trimmed).await;
                }
            }
        })
        .await;

        // The checkpoints of all replicas are identical and hold every producer.
        let mut checkpoints = Vec::new();
        for n in 0..3 {
            let base = raft(&world, n).log().base_checkpoint().await.unwrap().unwrap();
            let (_, machine) = ProposalSequence::split_from(base.machine.clone()).unwrap();
            let mut restored = PartitionMachine::default();
            restored.restore(&machine).unwrap();
            assert_eq!(restored.producer_count(), producers as usize, "in the checkpoint of node {n}");
            let cursor = &restored.queues()[&queue];
            assert!(
                cursor.unsettled_count(restored.next_offset()) > 1_000_000
                    && cursor.settled().len() + cursor.unsettled_runs().count() == 10_000
            );
            checkpoints.push(base);
        }
        assert!(checkpoints.iter().all(|base| base == &checkpoints[0]), "checkpoints differ");

        let end = world.wait_for_leader(partition).await.1.watermarks().high_watermark;
        let mut logs = Vec::new();
        for n in 0..3 {
            let handle = world.node(n).partitions().find(partition).unwrap();
            within_secs(60, async {
                while handle.watermarks().high_watermark < end {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            })
            .await;
            logs.push(read_entire_log(&handle, end).await);
        }

        assert!(logs[0].len() >= 20 && logs[0][0].base_offset == trimmed, "{} batches", logs[0].len());
        assert_eq!(values(&logs[0]).last(), expected.last());
        for (n, log) in logs.iter().enumerate() {
            assert_eq!(log.len(), logs[0].len(), "batches of node {n}");
            let mismatch = log.iter().zip(&logs[0]).find(|(actual, first)| actual != first);
            assert_eq!(mismatch.map(|(actual, _)| actual.base_offset), None, "a batch differs on node {n}");
        }

        // A replica that installed the checkpoint knows the earlier producers and deduplicates their batches.
        for producer in [0, producers / 2, producers - 1] {
            let produced = within_secs(60, resend_batch(&world, partition, offline, producer)).await;
            let original = offsets[producer as usize];
            assert_eq!((produced.base_offset, produced.duplicate), (Some(original), true), "{producer}");
        }
        assert_eq!(world.wait_for_leader(partition).await.1.watermarks().high_watermark, end);
    })
    .await;
}

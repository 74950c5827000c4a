//! Tests of how many batches a fetch response holds, when they are read from memory and from disk.

use super::*;
use crate::{
    api::{Fetch, FetchPartition, Hello, Message},
    wire::{Connection, Frame, Link},
};

async fn ask(link: &mut Link, message: impl Into<Message>) -> Frame {
    link.sender.send(vec![Frame::new(1, message)]).await.unwrap();
    within(10, link.receiver.receive()).await.unwrap()
}

/// Checks the byte limits of fetches on two partitions with three equal batches each: three log entries in the first
/// partition, a single entry in the second. `tail_bytes` is the size of the cache of recent batches; 0 makes all reads
/// go to the log.
async fn how_much_is_fetched(tail_bytes: u64) {
    let world = World::with(1, 61, |config| config.log.tail_bytes = tail_bytes).await;
    let topic = world.topic("alpha", 2, 1).await;
    let at = |partition| TopicPartition { topic, partition };
    let (_, handle) = world.leader(at(0)).await;
    for value in ["a", "b", "c"] {
        produce(&handle, AckLevel::Quorum, value).await.unwrap();
    }

    let (_, handle) = world.leader(at(1)).await;
    let (slot, answer) = ReplySlot::channel();
    let batches = ["d", "e", "f"].map(batch).to_vec();
    handle.produce(Produce { ack: AckLevel::Quorum, batches, permit: BytePermit::internal(), slot });
    within(20, answer).await.unwrap();

    for partition in 0..2 {
        let (_, handle) = world.leader(at(partition)).await;
        assert_eq!(matches!(handle.read(0, 1), Read::Cold(_)), tail_bytes == 0);
    }

    let connection = world.node(0).local();
    let mut link = connection.open().await.unwrap();
    ask(&mut link, Hello { version_min: 1, version_max: 1, client: "test".into() }).await;
    let one = u32::try_from(batch("a").bytes().len()).unwrap();

    // Columns: the fetch's byte limit, each partition's byte limit, the expected batches in total, and the maximum from
    // one partition.
    for (bytes_max, of_each, expected, most) in [
        (0, 0, 6, 3),
        // The first batch is returned intact, whatever the limit, so that a client with too small a limit makes
        // progress.
        (1, 0, 1, 1),
        (one, 0, 1, 1),
        (2 * one - 1, 0, 1, 1),
        (2 * one, 0, 2, 2),
        (3 * one, 0, 3, 3),
        (4 * one, 0, 4, 3),
        (6 * one, 0, 6, 3),
        (0, 1, 1, 1),
        (0, one, 2, 1),
        (0, 2 * one, 4, 2),
        (0, 3 * one - 1, 4, 2),
        (3 * one, 2 * one, 3, 2),
    ] {
        let want = |partition| FetchPartition { topic, partition, offset: 0, bytes_max: of_each, from_follower: false };
        let fetch = Fetch { bytes_max, wait_ms_max: 1_000, partitions: vec![want(0), want(1)], ..Fetch::default() };
        let frame = ask(&mut link, fetch).await;
        let Message::Fetched(fetched) = &frame.message else { panic!("expected a fetch response: {frame:?}") };

        let mut body = frame.body();
        let mut counts = Vec::new();
        for said in &fetched.partitions {
            assert_eq!(said.refused, None);
            let part = body.split_to(said.bytes as usize);
            let batches: Vec<_> = crate::batch::split(part).map(|batch| batch.unwrap().bytes().len()).collect();
            assert!(batches.iter().all(|len| *len == one as usize), "batches must be complete: {batches:?}");
            counts.push(batches.len());
        }
        assert!(body.is_empty());

        let what = format!("{counts:?}: {bytes_max} bytes, {of_each} per partition; tail cache of {tail_bytes} bytes");
        // The split between partitions varies: they take turns in being first, and entries on disk are larger than
        // their batches.
        assert_eq!(counts.iter().sum::<usize>(), expected, "{what}");
        assert!(counts.iter().all(|count| *count <= most), "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_fetch_from_memory_gets_a_batch_and_no_more_than_its_limits() {
    local(how_much_is_fetched(1 << 20)).await;
}

#[tokio::test(start_paused = true)]
async fn a_fetch_from_disk_gets_a_batch_and_no_more_than_its_limits() {
    local(how_much_is_fetched(0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_fetch_from_a_slow_disk_is_answered_with_what_was_read_in_time() {
    local(async {
        let world = World::with(1, 62, |config| (config.log.tail_bytes, config.log.cache_bytes) = (0, 5 << 20)).await;
        let topic = world.topic("alpha", 3, 1).await;
        let at = |partition| TopicPartition { topic, partition };
        produce_surely(&world, at(0), "a").await;
        produce_surely(&world, at(1), "b").await;

        // These records evict the first two from the log's cache.
        for _ in 0..12 {
            produce_surely(&world, at(2), &"x".repeat(500_000)).await;
        }
        tokio::time::sleep(secs(3)).await;

        let mut asker = super::metrics::link(world.node(0)).await;
        let want = |partition| FetchPartition { topic, partition, offset: 0, bytes_max: 0, from_follower: false };
        for (stall_ms, partitions) in [(700, 1), (0, 2)] {
            world.slots[0].disk.stall(Duration::from_millis(stall_ms));
            let fetch = Fetch { wait_ms_max: 1_000, partitions: vec![want(0), want(1)], ..Fetch::default() };
            let Message::Fetched(fetched) = ask(&mut asker.link, fetch).await.message else {
                panic!("expected a fetch response")
            };
            assert_eq!(fetched.partitions.iter().filter(|said| said.bytes > 0).count(), partitions, "{fetched:?}");
        }
    })
    .await;
}

//! Tests of how many batches a fetch response holds, when they are read from memory and from disk.

use super::*;
use highwater_protocol::{
    api::{Fetch, FetchPartition, Hello, Message},
    wire::{Connection, Frame, FrameStream},
};

async fn request(stream: &mut FrameStream, message: impl Into<Message>) -> Frame {
    stream.sender.send(vec![Frame::new(1, message)]).await.unwrap();
    within_secs(10, stream.receiver.receive()).await.unwrap()
}

/// Checks the byte limits of fetches on two partitions with three equal batches each: three log entries in the first
/// partition, a single entry in the second. `tail_bytes` is the size of the cache of recent batches; 0 makes all reads
/// go to the log.
async fn assert_fetch_limits(tail_bytes: u64) {
    let world = World::with_config(1, 61, |config| config.log.tail_bytes = tail_bytes).await;
    let topic = world.create_topic("alpha", 2, 1).await;
    let topic_partition = |partition| TopicPartition { topic, partition };
    let (_, handle) = world.wait_for_leader(topic_partition(0)).await;
    for value in ["a", "b", "c"] {
        produce(&handle, AckLevel::Quorum, value).await.unwrap();
    }

    let (_, handle) = world.wait_for_leader(topic_partition(1)).await;
    let (slot, response) = ReplySlot::channel();
    let batches = ["d", "e", "f"].map(batch).to_vec();
    handle.produce(Produce { ack: AckLevel::Quorum, batches, permit: BytePermit::for_internal_request(), slot });
    within_secs(20, response).await.unwrap();

    for partition in 0..2 {
        let (_, handle) = world.wait_for_leader(topic_partition(partition)).await;
        assert_eq!(matches!(handle.read(0, 1), ReadResult::FromDisk(_)), tail_bytes == 0);
    }

    let connection = world.node(0).local();
    let mut stream = connection.open().await.unwrap();
    request(&mut stream, Hello { version_min: 1, version_max: 1, client_name: "test".into() }).await;
    let batch_bytes = u32::try_from(batch("a").bytes().len()).unwrap();

    // Columns: the fetch's byte limit, each partition's byte limit, the expected batches in total, and the maximum from
    // one partition.
    for (bytes_max, partition_bytes_max, expected, per_partition_max) in [
        (0, 0, 6, 3),
        // The first batch is returned intact, whatever the limit, so that a client with too small a limit makes
        // progress.
        (1, 0, 1, 1),
        (batch_bytes, 0, 1, 1),
        (2 * batch_bytes - 1, 0, 1, 1),
        (2 * batch_bytes, 0, 2, 2),
        (3 * batch_bytes, 0, 3, 3),
        (4 * batch_bytes, 0, 4, 3),
        (6 * batch_bytes, 0, 6, 3),
        (0, 1, 1, 1),
        (0, batch_bytes, 2, 1),
        (0, 2 * batch_bytes, 4, 2),
        (0, 3 * batch_bytes - 1, 4, 2),
        (3 * batch_bytes, 2 * batch_bytes, 3, 2),
    ] {
        let fetch_partition = |partition| FetchPartition {
            topic,
            partition,
            offset: 0,
            bytes_max: partition_bytes_max,
            from_follower: false,
        };
        let fetch = Fetch {
            bytes_max,
            wait_ms_max: 1_000,
            partitions: vec![fetch_partition(0), fetch_partition(1)],
            ..Fetch::default()
        };
        let frame = request(&mut stream, fetch).await;
        let Message::Fetched(fetched) = &frame.message else { panic!("expected a fetch response: {frame:?}") };

        let mut body = frame.body();
        let mut counts = Vec::new();
        for fetched_partition in &fetched.partitions {
            assert_eq!(fetched_partition.error, None);
            let part = body.split_to(fetched_partition.bytes as usize);
            let batches: Vec<_> =
                highwater_protocol::batch::split(part).map(|batch| batch.unwrap().bytes().len()).collect();
            assert!(batches.iter().all(|len| *len == batch_bytes as usize), "batches must be complete: {batches:?}");
            counts.push(batches.len());
        }
        assert!(body.is_empty());

        let context = format!(
            "{counts:?}: {bytes_max} bytes, {partition_bytes_max} per partition; tail cache of {tail_bytes} bytes"
        );
        // The split between partitions varies: they take turns in being first, and entries on disk are larger than
        // their batches.
        assert_eq!(counts.iter().sum::<usize>(), expected, "{context}");
        assert!(counts.iter().all(|count| *count <= per_partition_max), "{context}");
    }
}

#[tokio::test(start_paused = true)]
async fn fetch_from_memory_respects_byte_limits_except_for_first_batch() {
    run_local(assert_fetch_limits(1 << 20)).await;
}

#[tokio::test(start_paused = true)]
async fn fetch_from_disk_respects_byte_limits_except_for_first_batch() {
    run_local(assert_fetch_limits(0)).await;
}

#[tokio::test(start_paused = true)]
async fn fetch_from_slow_disk_returns_partial_response_at_deadline() {
    run_local(async {
        let world =
            World::with_config(1, 62, |config| (config.log.tail_bytes, config.log.cache_bytes) = (0, 5 << 20)).await;
        let topic = world.create_topic("alpha", 3, 1).await;
        let topic_partition = |partition| TopicPartition { topic, partition };
        produce_with_retry(&world, topic_partition(0), "a").await;
        produce_with_retry(&world, topic_partition(1), "b").await;

        // These records evict the first two from the log's cache.
        for _ in 0..12 {
            produce_with_retry(&world, topic_partition(2), &"x".repeat(500_000)).await;
        }
        tokio::time::sleep(secs(3)).await;

        let mut client = super::metrics::connect_raw(world.node(0)).await;
        let fetch_partition =
            |partition| FetchPartition { topic, partition, offset: 0, bytes_max: 0, from_follower: false };
        for (stall_ms, partitions) in [(700, 1), (0, 2)] {
            world.servers[0].disk.stall(Duration::from_millis(stall_ms));
            let fetch = Fetch {
                wait_ms_max: 1_000,
                partitions: vec![fetch_partition(0), fetch_partition(1)],
                ..Fetch::default()
            };
            let Message::Fetched(fetched) = request(&mut client.stream, fetch).await.message else {
                panic!("expected a fetch response")
            };
            assert_eq!(
                fetched.partitions.iter().filter(|fetched_partition| fetched_partition.bytes > 0).count(),
                partitions,
                "{fetched:?}"
            );
        }
    })
    .await;
}

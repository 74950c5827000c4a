//! A node that was down for longer than the others retain their log receives a checkpoint with all producers' state.

use crate::support::{self, BINARY, Cluster, RawConnection, format_seconds, topic};
use highwater::{
    api::{Fetch, FetchPartition, Message, Produce, Produced},
    batch::{Batch, Builder, Compression, Producer},
    client::Client,
    limits,
    types::{AckLevel, NodeId, Position, ProducerId, TopicId, TopicName},
    wire::Frame,
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

const PRODUCERS: u32 = limits::PRODUCERS_PER_PARTITION_MAX;
/// Small files, so that a little load makes many.
const SMALL_FILES_CONFIG: &str = "
[log]
wal_file_bytes = 4_194_304
segment_bytes = 1_048_576
free_bytes_min = 134_217_728

[retention]
check_ms = 1_000
";
/// Retention size of two segments, so that the producers' records are soon deleted.
const RETENTION_BYTES: &str = "2097152";
/// Number of records that node 3 has before it is killed.
const INITIAL_RECORDS: u64 = 10;
/// Number of requests in flight at a time; a stream allows 256.
const IN_FLIGHT_MAX: usize = 200;
/// Sizes of a checkpoint file's header (format and replica) and trailer (checksum).
const FILE_HEADER_BYTES: usize = 24;
const FILE_TRAILER_BYTES: usize = 4;

/// Builds a batch of one record. With a producer it is that producer's only batch.
fn build_batch(producer: Option<u32>, bytes: usize) -> Batch {
    let mut builder = Builder::new(Compression::None);
    let id = |n| ProducerId(i64::from(n) + 1);
    builder.producer(producer.map(|n| Producer { id: id(n), epoch: 0, sequence: 0 }));
    builder.push(1_000, None, Some(&vec![b'v'; bytes]), &[]).unwrap();
    builder.build().unwrap()
}

/// Partition 0 of a topic.
struct TestPartition {
    client: Client,
    name: TopicName,
    id: TopicId,
}

impl TestPartition {
    /// Makes a node the leader. Leadership soon returns to the preferred leader, so the transfer is retried until it is
    /// observed.
    async fn make_leader(&self, node: u32) {
        support::wait_until_async(&format!("node {node} leads"), || async {
            let admin = self.client.admin();
            let _ = admin.transfer_leader(&self.name, 0, NodeId(node)).await;
            let topic = admin.describe_topic(&self.name).await.ok()?;
            (topic.partitions[0].leader == Some(NodeId(node))).then_some(())
        })
        .await;
    }

    /// Sends batches to a node, retrying until it accepts them, so a batch without a producer id may be duplicated.
    async fn produce(&self, cluster: &Cluster, node: u32, batches: &[Batch]) -> Vec<Produced> {
        let mut connection = cluster.connect_raw(node).await;
        let mut acks = Vec::new();
        let started = Instant::now();
        for chunk in batches.chunks(IN_FLIGHT_MAX) {
            while let Err(rejection) =
                self.try_produce(&mut connection, chunk).await.map(|produced| acks.extend(produced))
            {
                assert!(started.elapsed() < support::WAIT_TIMEOUT, "node {node}: {rejection:?}");
                self.make_leader(node).await;
            }
        }
        acks
    }

    /// Produces the batches; fails with one of the rejections, if there are any.
    async fn try_produce(
        &self,
        connection: &mut RawConnection,
        batches: &[Batch],
    ) -> Result<Vec<Produced>, Box<Message>> {
        let frame = |batch: &Batch| {
            let produce = Produce { topic: self.id, partition: 0, ack: AckLevel::Quorum, timeout_ms: 10_000 };
            Frame::new(1, produce).with_body(vec![batch.bytes().clone()])
        };
        connection.stream.sender.send(batches.iter().map(frame).collect()).await.unwrap();
        let mut responses = Vec::new();
        for _ in batches {
            let response = tokio::time::timeout(support::WAIT_TIMEOUT, connection.stream.receiver.receive()).await;
            responses.push(match response.expect("timed out waiting for a response").unwrap().message {
                Message::Produced(produced) => Ok(produced),
                other => Err(Box::new(other)),
            });
        }
        responses.into_iter().collect()
    }

    /// Reads a node's replica, leader or not: its log start, its watermark, and all batches between them.
    async fn read_replica(&self, cluster: &Cluster, node: u32) -> Option<(u64, u64, Vec<u8>)> {
        let mut connection = cluster.connect_raw(node).await;
        let fetch_at = |offset| {
            let partition = FetchPartition { topic: self.id, partition: 0, offset, bytes_max: 0, from_follower: true };
            Frame::new(1, Fetch { partitions: vec![partition], ..Fetch::default() })
        };

        let mut start = 0;
        let mut end = u64::MAX;
        let mut log = Vec::new();
        let mut next = 0;
        while next < end {
            let response = connection.request(fetch_at(next)).await;
            let Message::Fetched(fetched) = &response.message else { panic!("{response:?}") };
            let found = fetched.partitions.first()?;
            if found.error.is_some() {
                // A fetch below the log start is rejected, and the response names the start.
                if next >= found.log_start {
                    return None;
                }
                (start, next) = (found.log_start, found.log_start);
                log.clear();
                continue;
            }

            end = found.high_watermark;
            let body = response.body();
            next = next_offset(&body)?;
            log.extend_from_slice(&body);
        }
        Some((start, end, log))
    }
}

/// Returns the offset after the last of these batches.
fn next_offset(mut batches: &[u8]) -> Option<u64> {
    let mut next = None;
    while !batches.is_empty() {
        let length = usize::try_from(u32::from_be_bytes(batches[8..12].try_into().unwrap())).unwrap() + 12;
        let base = u64::from_be_bytes(batches[..8].try_into().unwrap());
        next = Some(base + u64::from(u32::from_be_bytes(batches[23..27].try_into().unwrap())) + 1);
        batches = &batches[length..];
    }
    next
}

/// Returns a node's files of the only partition that have this suffix, by the index that their names start with.
fn partition_files(data: &Path, suffix: &str) -> BTreeMap<u64, PathBuf> {
    let hex = |name: &str| u64::from_str_radix(name.get(..16)?, 16).ok();
    let name = |path: &Path| path.file_name().unwrap().to_string_lossy().into_owned();
    let groups = fs::read_dir(data.join("groups")).into_iter().flatten().map(|dir| dir.unwrap().path());
    // Raft groups with lower ids are internal to the cluster.
    let dirs = groups.filter(|dir| hex(&name(dir)).is_some_and(|group| group >= limits::PARTITION_GROUP_MIN));
    let files = dirs.flat_map(|dir| fs::read_dir(dir).into_iter().flatten()).map(|file| file.unwrap().path());
    files.filter(|path| name(path).ends_with(suffix)).filter_map(|path| Some((hex(&name(&path))?, path))).collect()
}

#[test]
fn replica_that_caught_up_from_a_snapshot_still_deduplicates_producer_retries() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes(SMALL_FILES_CONFIG);
    let runtime = support::runtime();
    let settings = ["--set", &format!("retention.bytes={RETENTION_BYTES}"), "--set", "retention.ms=-1"];
    cluster.run(&[&["topic", "create", "orders"][..], &settings].concat());
    let client = runtime.block_on(cluster.client());
    let name = topic("orders");
    let id = runtime.block_on(client.topic(&name)).unwrap().id;
    let partition = TestPartition { client, name, id };
    let earliest = async || {
        partition.client.admin().list_offsets(&partition.name, Position::Earliest).await.ok()?.get(&0).copied()
    };

    // Node 3 gets only the first records.
    let initial: Vec<Batch> = (0..INITIAL_RECORDS).map(|_| build_batch(None, 10)).collect();
    runtime.block_on(async {
        partition.make_leader(1).await;
        partition.produce(&cluster, 1, &initial).await;
        support::wait_until_async("node 3 has the first records", || async {
            partition.read_replica(&cluster, 3).await.filter(|(_, end, _)| *end >= INITIAL_RECORDS)
        })
        .await;
    });

    cluster.kill(3);
    let batches: Vec<Batch> = (0..PRODUCERS).map(|n| build_batch(Some(n), 10)).collect();
    let large: Vec<Batch> = (0..16).map(|_| build_batch(None, 64 << 10)).collect();
    let started = Instant::now();
    let (originals, start) = runtime.block_on(async {
        partition.make_leader(1).await;
        let originals: Vec<u64> =
            partition.produce(&cluster, 1, &batches).await.into_iter().map(|p| p.base_offset.unwrap()).collect();
        let last = *originals.iter().max().unwrap();
        let start = support::wait_until_async("nodes 1 and 2 delete the records that node 3 lacks", || async {
            partition.produce(&cluster, 1, &large).await;
            let is_trimmed = |node| {
                partition_files(&cluster.data_dir(node), ".seg")
                    .keys()
                    .next()
                    .is_some_and(|first| *first > INITIAL_RECORDS)
            };
            earliest().await.filter(|start| *start > last && is_trimmed(1) && is_trimmed(2))
        })
        .await;
        (originals, start)
    });
    eprintln!("{PRODUCERS} producers and a log that starts at {start}: {}", format_seconds(started.elapsed()));

    let log_offset = cluster.read_log(3).len();
    let started = Instant::now();
    let mut command = Command::new(BINARY);
    command.env("RUST_LOG", "info,highwater::observe=trace");
    cluster.start_with(command, 3);
    cluster.wait_until_ready();
    let logs = runtime.block_on(support::wait_until_async("node 3 has caught up", || async {
        let mut logs = Vec::new();
        for node in 1..=3 {
            logs.push(partition.read_replica(&cluster, node).await?);
        }
        logs.windows(2).all(|pair| pair[0].0 == pair[1].0 && pair[0].1 == pair[1].1).then_some(logs)
    }));

    let (start, end, log) = &logs[0];
    eprintln!(
        "node 3 has offsets {start} to {end}, {} bytes, {} after its start",
        log.len(),
        format_seconds(started.elapsed())
    );
    for (node, (_, _, other)) in (1..).zip(&logs) {
        let differs = log.iter().zip(other).position(|(here, there)| here != there);
        assert!(
            log == other,
            "node {node} has {} bytes of {}, first difference at {differs:?}",
            other.len(),
            log.len()
        );
    }

    let node_log = cluster.read_log(3).split_off(log_offset);
    assert!(node_log.contains("checkpoint installed"), "{node_log}");

    // Retention ends segments at different entries. Without it, all replicas get a boundary at the same index, and their
    // checkpoints there must be identical.
    cluster.run(&["topic", "alter", "orders", "--set", "retention.bytes=-1"]);
    let (index, bases) = support::wait_until("all nodes have the same checkpoint", || {
        runtime.block_on(partition.produce(&cluster, 1, &large));
        let all = [1, 2, 3].map(|node| partition_files(&cluster.data_dir(node), ".base"));
        let index = all[2].keys().copied().find(|index| all.iter().all(|bases| bases.contains_key(index)))?;
        let read = |bases: &BTreeMap<u64, PathBuf>| fs::read(&bases[&index]).ok();
        Some((index, all.iter().map(read).collect::<Option<Vec<_>>>()?))
    });
    let state = |file: &[u8]| file[FILE_HEADER_BYTES..file.len() - FILE_TRAILER_BYTES].to_vec();
    eprintln!("a checkpoint file of {} bytes at entry {index}", bases[0].len());
    let first = || partition_files(&cluster.data_dir(3), ".seg").keys().next().copied();
    assert!(
        index > INITIAL_RECORDS && first().is_none_or(|first| first > INITIAL_RECORDS),
        "node 3's first segment starts at {:?}",
        first()
    );
    assert!(bases.iter().all(|base| state(base) == state(&bases[0])), "checkpoints differ");

    // A replica that installed the checkpoint knows the earlier producers and deduplicates their batches.
    let ends = || runtime.block_on(partition.client.admin().list_offsets(&partition.name, Position::Latest)).unwrap();
    let ends_before = ends();
    let started = Instant::now();
    let resent = runtime.block_on(partition.produce(&cluster, 3, &batches));
    for (n, (produced, original)) in resent.iter().zip(&originals).enumerate() {
        assert_eq!((produced.base_offset, produced.duplicate), (Some(*original), true), "producer {n}");
    }
    eprintln!("{} batches resent to node 3: {}", resent.len(), format_seconds(started.elapsed()));

    assert_eq!(ends(), ends_before, "no duplicate was appended");
    assert_eq!(resent.len(), PRODUCERS as usize);
}

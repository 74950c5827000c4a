//! A node that was down for longer than the others retain their log receives a checkpoint with all producers' state.

use crate::support::{self, BINARY, Cluster, Wire, seconds, topic};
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
const FILES: &str = "
[log]
wal_file_bytes = 4_194_304
segment_bytes = 1_048_576
free_bytes_min = 134_217_728

[retention]
check_ms = 1_000
";
/// Retention size of two segments, so that the producers' records are soon deleted.
const KEPT: &str = "2097152";
/// Number of records that node 3 has before it is killed.
const FEW: u64 = 10;
/// Number of requests in flight at a time; a stream allows 256.
const CHUNK: usize = 200;
/// Sizes of a checkpoint file's header (format and replica) and trailer (checksum).
const FILE_HEAD: usize = 24;
const FILE_TAIL: usize = 4;

/// Builds a batch of one record. With a producer it is that producer's only batch.
fn batch(producer: Option<u32>, bytes: usize) -> Batch {
    let mut builder = Builder::new(Compression::None);
    let id = |n| ProducerId(i64::from(n) + 1);
    builder.producer(producer.map(|n| Producer { id: id(n), epoch: 0, sequence: 0 }));
    builder.push(1_000, None, Some(&vec![b'v'; bytes]), &[]).unwrap();
    builder.build().unwrap()
}

/// Partition 0 of a topic.
struct Bed {
    client: Client,
    name: TopicName,
    id: TopicId,
}

impl Bed {
    /// Makes a node the leader. Leadership soon returns to the preferred leader, so the transfer is retried until it is
    /// observed.
    async fn lead(&self, node: u32) {
        support::wait_for(&format!("node {node} leads"), || async {
            let admin = self.client.admin();
            let _ = admin.transfer_leader(&self.name, 0, NodeId(node)).await;
            let topic = admin.describe_topic(&self.name).await.ok()?;
            (topic.partitions[0].leader == Some(NodeId(node))).then_some(())
        })
        .await;
    }

    /// Sends batches to a node, retrying until it accepts them, so a batch without a producer id may be duplicated.
    async fn produce(&self, cluster: &Cluster, node: u32, batches: &[Batch]) -> Vec<Produced> {
        let mut wire = cluster.wire(node).await;
        let mut taken = Vec::new();
        let begun = Instant::now();
        for chunk in batches.chunks(CHUNK) {
            while let Err(refused) = self.try_produce(&mut wire, chunk).await.map(|produced| taken.extend(produced)) {
                assert!(begun.elapsed() < support::SOON, "node {node}: {refused:?}");
                self.lead(node).await;
            }
        }
        taken
    }

    /// Produces the batches; fails with one of the rejections, if there are any.
    async fn try_produce(&self, wire: &mut Wire, batches: &[Batch]) -> Result<Vec<Produced>, Message> {
        let frame = |batch: &Batch| {
            let produce = Produce { topic: self.id, partition: 0, ack: AckLevel::Quorum, timeout_ms: 10_000 };
            Frame::new(1, produce).with_body(vec![batch.bytes().clone()])
        };
        wire.first.sender.send(batches.iter().map(frame).collect()).await.unwrap();
        let mut answers = Vec::new();
        for _ in batches {
            let answer = tokio::time::timeout(support::SOON, wire.first.receiver.receive()).await;
            answers.push(match answer.expect("timed out waiting for a response").unwrap().message {
                Message::Produced(produced) => Ok(produced),
                other => Err(other),
            });
        }
        answers.into_iter().collect()
    }

    /// Reads a node's replica, leader or not: its log start, its watermark, and all batches between them.
    async fn holds(&self, cluster: &Cluster, node: u32) -> Option<(u64, u64, Vec<u8>)> {
        let mut wire = cluster.wire(node).await;
        let ask = |offset| {
            let partition = FetchPartition { topic: self.id, partition: 0, offset, bytes_max: 0, from_follower: true };
            Frame::new(1, Fetch { partitions: vec![partition], ..Fetch::default() })
        };

        let mut start = 0;
        let mut end = u64::MAX;
        let mut log = Vec::new();
        let mut next = 0;
        while next < end {
            let answer = wire.ask(ask(next)).await;
            let Message::Fetched(fetched) = &answer.message else { panic!("{answer:?}") };
            let found = fetched.partitions.first()?;
            if found.refused.is_some() {
                // A fetch below the log start is rejected, and the response names the start.
                if next >= found.log_start {
                    return None;
                }
                (start, next) = (found.log_start, found.log_start);
                log.clear();
                continue;
            }

            end = found.high_watermark;
            let body = answer.body();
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
fn files(data: &Path, end: &str) -> BTreeMap<u64, PathBuf> {
    let hex = |name: &str| u64::from_str_radix(name.get(..16)?, 16).ok();
    let name = |path: &Path| path.file_name().unwrap().to_string_lossy().into_owned();
    let groups = fs::read_dir(data.join("groups")).into_iter().flatten().map(|folder| folder.unwrap().path());
    // Raft groups with lower ids are internal to the cluster.
    let folders = groups.filter(|folder| hex(&name(folder)).is_some_and(|group| group >= limits::PARTITION_GROUP_MIN));
    let files = folders.flat_map(|folder| fs::read_dir(folder).into_iter().flatten()).map(|file| file.unwrap().path());
    files.filter(|path| name(path).ends_with(end)).filter_map(|path| Some((hex(&name(&path))?, path))).collect()
}

#[test]
fn a_node_behind_the_log_start_is_given_a_checkpoint_with_all_its_producers() {
    let _turn = support::turn();
    let mut cluster = Cluster::three(FILES);
    let runtime = support::runtime();
    let settings = ["--set", &format!("retention.bytes={KEPT}"), "--set", "retention.ms=-1"];
    cluster.run(&[&["topic", "create", "orders"][..], &settings].concat());
    let client = runtime.block_on(cluster.client());
    let name = topic("orders");
    let id = runtime.block_on(client.topic(&name)).unwrap().id;
    let bed = Bed { client, name, id };
    let earliest = async || bed.client.admin().list_offsets(&bed.name, Position::Earliest).await.ok()?.get(&0).copied();

    // Node 3 gets only the first records.
    let few: Vec<Batch> = (0..FEW).map(|_| batch(None, 10)).collect();
    runtime.block_on(async {
        bed.lead(1).await;
        bed.produce(&cluster, 1, &few).await;
        support::wait_for("node 3 has the first records", || async {
            bed.holds(&cluster, 3).await.filter(|(_, end, _)| *end >= FEW)
        })
        .await;
    });

    cluster.kill(3);
    let batches: Vec<Batch> = (0..PRODUCERS).map(|n| batch(Some(n), 10)).collect();
    let large: Vec<Batch> = (0..16).map(|_| batch(None, 64 << 10)).collect();
    let begun = Instant::now();
    let (originals, start) = runtime.block_on(async {
        bed.lead(1).await;
        let originals: Vec<u64> =
            bed.produce(&cluster, 1, &batches).await.into_iter().map(|p| p.base_offset.unwrap()).collect();
        let last = *originals.iter().max().unwrap();
        let start = support::wait_for("nodes 1 and 2 delete the records that node 3 lacks", || async {
            bed.produce(&cluster, 1, &large).await;
            let gone = |node| files(&cluster.data_of(node), ".seg").keys().next().is_some_and(|first| *first > FEW);
            earliest().await.filter(|start| *start > last && gone(1) && gone(2))
        })
        .await;
        (originals, start)
    });
    eprintln!("{PRODUCERS} producers and a log that starts at {start}: {}", seconds(begun.elapsed()));

    let from = cluster.log_of(3).len();
    let begun = Instant::now();
    let mut command = Command::new(BINARY);
    command.env("RUST_LOG", "info,highwater::observe=trace");
    cluster.start_by(command, 3);
    cluster.ready();
    let logs = runtime.block_on(support::wait_for("node 3 has caught up", || async {
        let mut logs = Vec::new();
        for node in 1..=3 {
            logs.push(bed.holds(&cluster, node).await?);
        }
        logs.windows(2).all(|two| two[0].0 == two[1].0 && two[0].1 == two[1].1).then_some(logs)
    }));

    let (start, end, log) = &logs[0];
    eprintln!("node 3 has offsets {start} to {end}, {} bytes, {} after its start", log.len(), seconds(begun.elapsed()));
    for (node, (_, _, other)) in (1..).zip(&logs) {
        let differs = log.iter().zip(other).position(|(here, there)| here != there);
        assert!(
            log == other,
            "node {node} has {} bytes of {}, first difference at {differs:?}",
            other.len(),
            log.len()
        );
    }

    let said = cluster.log_of(3).split_off(from);
    assert!(said.contains("checkpoint installed"), "{said}");

    // All replicas have a segment boundary at the same index, and their checkpoints there must be identical.
    let (index, bases) = support::wait("all nodes have the same checkpoint", || {
        let all = [1, 2, 3].map(|node| files(&cluster.data_of(node), ".base"));
        let index = all[2].keys().copied().find(|index| all.iter().all(|bases| bases.contains_key(index)))?;
        let read = |bases: &BTreeMap<u64, PathBuf>| fs::read(&bases[&index]).ok();
        Some((index, all.iter().map(read).collect::<Option<Vec<_>>>()?))
    });
    let state = |file: &[u8]| file[FILE_HEAD..file.len() - FILE_TAIL].to_vec();
    eprintln!("a checkpoint file of {} bytes; the log of node 3 begins at entry {index}", bases[0].len());
    let first = || files(&cluster.data_of(3), ".seg").keys().next().copied();
    assert!(index > FEW && first().is_none_or(|first| first > FEW), "node 3's first segment starts at {:?}", first());
    // The log start may have moved again, and each node removes files independently.
    support::wait("node 3's log starts at the checkpoint", || first().is_none_or(|first| first >= index).then_some(()));
    assert!(bases.iter().all(|base| state(base) == state(&bases[0])), "checkpoints differ");

    // A replica that installed the checkpoint knows the earlier producers and deduplicates their batches.
    let begun = Instant::now();
    let again = runtime.block_on(bed.produce(&cluster, 3, &batches));
    for (n, (produced, original)) in again.iter().zip(&originals).enumerate() {
        assert_eq!((produced.base_offset, produced.duplicate), (Some(*original), true), "producer {n}");
    }
    eprintln!("{} batches resent to node 3: {}", again.len(), seconds(begun.elapsed()));

    let ends = runtime.block_on(bed.client.admin().list_offsets(&bed.name, Position::Latest)).unwrap();
    assert_eq!(ends, BTreeMap::from([(0, *end)]), "no duplicate was appended");
    assert_eq!(again.len(), PRODUCERS as usize);
}

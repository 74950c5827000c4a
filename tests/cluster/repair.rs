//! Lost or damaged data on disk is reported, neither served nor used for voting, and repaired from peers.

use crate::{
    shutdown::read_all,
    support::{self, Cluster, format_seconds, topic},
};
use highwater::{
    client::{Client, Record},
    types::{NodeId, Position, TopicName},
};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::runtime::Runtime;

const PARTITIONS: u32 = 3;
/// Small files, so that some megabytes produce segments and checkpoints of all kinds.
const SMALL_FILES_CONFIG: &str = "\n[log]\nwal_file_bytes = 4_194_304\nsegment_bytes = 1_048_576\ncache_bytes = 4_194_304\nfree_bytes_min = 134_217_728\n";

type AckedRecords = BTreeMap<(u32, u64), String>;

async fn produce_records(
    client: &Client,
    name: &TopicName,
    prefix: &str,
    (count, bytes): (u32, usize),
) -> AckedRecords {
    let producer = client.producer().linger(Duration::from_millis(2)).build();
    let mut pending = Vec::new();
    for n in 0..count {
        let value = format!("{prefix} {n:06}{}", ".".repeat(bytes));
        let record = Record::new(name.clone(), value.clone()).partition(n % PARTITIONS);
        pending.push((value, producer.send(record).await.unwrap()));
    }

    let mut acked = BTreeMap::new();
    for (value, receipt) in pending {
        let ack = receipt.await.unwrap();
        acked.insert((ack.partition, ack.offset.unwrap()), value);
    }
    acked
}

struct Fixture {
    cluster: Cluster,
    runtime: Runtime,
    client: Client,
    name: TopicName,
    acked: AckedRecords,
}

impl Fixture {
    fn new(extra_config: &str, (count, bytes): (u32, usize)) -> Self {
        let cluster = Cluster::start_three_nodes(extra_config);
        let runtime = support::runtime();
        let name = topic("ledger");
        let client = runtime.block_on(cluster.client());
        runtime.block_on(support::create_topic(&client, &name, PARTITIONS));
        let mut acked = runtime.block_on(produce_records(&client, &name, "before", (count, bytes)));
        acked.extend(runtime.block_on(produce_records(&client, &name, "and after", (300, 0))));
        // Wait until the last flush is sealed by a following frame.
        std::thread::sleep(Duration::from_secs(1));
        Self { cluster, runtime, client, name, acked }
    }

    /// Restarts node 3, and waits until it has logged `expected` and the cluster's status shows it as repaired.
    fn restart_and_await_repair(&mut self, case: &str, expected: &str) {
        let log_offset = self.cluster.read_log(3).len();
        let started = Instant::now();
        self.cluster.start(3);
        self.cluster.wait_until_ready();

        let log = support::wait_until("node 3 logs the expected message", || {
            let log = self.cluster.read_log(3).split_off(log_offset);
            log.contains(expected).then_some(log)
        });
        for line in log.lines().filter(|line| line.contains("ERROR")).take(3) {
            eprintln!("{case}: {line}");
        }

        let seen = self.runtime.block_on(support::wait_until_repaired(&self.client));
        eprintln!("{case}: repaired after {}; states observed: {seen:?}", format_seconds(started.elapsed()));
        assert!(!log.contains("panicked"), "{log}");
    }

    /// Checks that nodes 2 and 3 alone serve all acknowledged records and accept new ones.
    fn assert_intact_without_node_1(&mut self) {
        self.cluster.kill(1);
        let client = &self.client;
        let name = &self.name;
        let records = self.runtime.block_on(async {
            let ends = support::wait_until_async("two nodes serve", || async {
                client.admin().list_offsets(name, Position::Latest).await.ok()
            });
            read_all(client, name, &ends.await).await
        });
        assert!(records == self.acked, "{} of {} records", records.len(), self.acked.len());

        self.acked.extend(self.runtime.block_on(produce_records(client, name, "by two", (30, 0))));
        self.cluster.start(1);
        self.cluster.wait_until_ready();
        self.runtime.block_on(support::wait_until_healthy(client));
    }
}

#[test]
fn node_whose_data_was_erased_rejoins_the_cluster_with_a_new_data_directory_id() {
    let _guard = support::run_exclusively();
    let mut fixture = Fixture::new("", (1_500, 0));
    let directory = |fixture: &Fixture| fs::read(fixture.cluster.data_dir(3).join("directory")).unwrap();
    let before = directory(&fixture);

    fixture.cluster.kill(3);
    fs::remove_dir_all(fixture.cluster.data_dir(3)).unwrap();
    fixture.acked.extend(fixture.runtime.block_on(produce_records(
        &fixture.client,
        &fixture.name,
        "meanwhile",
        (300, 0),
    )));

    fixture.restart_and_await_repair("wiped", "serving");
    assert_ne!(directory(&fixture), before, "the directory, and thus its replicas, must have a new id");
    fixture.assert_intact_without_node_1();
}

/// Returns the last write-ahead log file that contains these bytes, and their last position in it.
fn find_in_wal(cluster: &Cluster, node: u32, bytes: &[u8]) -> (PathBuf, u64) {
    let files = fs::read_dir(cluster.data_dir(node).join("wal")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = files.filter(|path| path.extension().is_some_and(|suffix| suffix == "wal")).collect();
    files.sort();
    let mut found = files.into_iter().filter_map(|path| {
        let content = fs::read(&path).unwrap();
        let position = content.windows(bytes.len()).rposition(|window| window == bytes)?;
        Some((path, position as u64))
    });
    found.next_back().expect("the record is in the log")
}

/// A write-ahead log frame starts with this magic at a page boundary; its directory is at a fixed offset within it.
const FRAME_MAGIC: [u8; 4] = *b"HWWF";
const PAGE_BYTES: u64 = 4_096;
const DIRECTORY_OFFSET: u64 = 36;

/// Returns the start of the frame that contains this byte.
fn frame_start(path: &Path, position: u64) -> u64 {
    let file = fs::File::open(path).unwrap();
    let mut starts = (0..=position / PAGE_BYTES).rev().map(|page| page * PAGE_BYTES);
    let has_magic = |start: &u64| {
        let mut magic = [0; FRAME_MAGIC.len()];
        file.read_exact_at(&mut magic, *start).unwrap();
        magic == FRAME_MAGIC
    };
    starts.find(has_magic).expect("a frame starts at or before the position")
}

fn flip_bit(path: &Path, position: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&[byte[0] ^ 4], position).unwrap();
}

#[test]
fn node_reports_and_repairs_a_wal_that_has_a_flipped_bit_or_a_missing_file() {
    let _guard = support::run_exclusively();
    let mut fixture = Fixture::new("", (1_500, 0));
    // A record of a frame that was synced long ago; one of the last frame, which is sealed; a frame's directory.
    for (case, needle, in_directory, expected) in [
        ("a record", "before 000300", false, "replaced damaged entries from a peer"),
        ("a record of the last flush", "and after 000299", false, "replaced damaged entries from a peer"),
        ("a frame's directory", "before 000600", true, "WAL is damaged"),
    ] {
        fixture.cluster.kill(3);
        let (path, position) = find_in_wal(&fixture.cluster, 3, needle.as_bytes());
        flip_bit(&path, if in_directory { frame_start(&path, position) + DIRECTORY_OFFSET } else { position });
        fixture.restart_and_await_repair(case, expected);
        fixture.assert_intact_without_node_1();
    }

    fixture.cluster.kill(3);
    let (path, _) = find_in_wal(&fixture.cluster, 3, b"by two 000029");
    fs::remove_file(path).unwrap();
    fixture.restart_and_await_repair("the newest file", "the newest file is missing");
    fixture.assert_intact_without_node_1();
}

/// Returns the files of node 3's partitions that have this suffix, largest first.
fn partition_files(cluster: &Cluster, suffix: &str) -> Vec<PathBuf> {
    let dirs = fs::read_dir(cluster.data_dir(3).join("groups")).unwrap().map(|dir| dir.unwrap().path());
    let all = dirs.flat_map(|dir| fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()));
    // The partitions' Raft group ids start at 1,024.
    let is_partition = |path: &PathBuf| {
        let dir = path.parent().unwrap().file_name().unwrap().to_str().unwrap();
        u64::from_str_radix(&dir[..16], 16).unwrap() >= 1_024
    };
    let mut found: Vec<_> = all.filter(|path| path.to_str().unwrap().ends_with(suffix)).filter(is_partition).collect();
    found.sort_by_key(|path| std::cmp::Reverse(fs::metadata(path).unwrap().len()));
    found
}

/// The first record of node 3's oldest replica: its segment or shared file, and where it is. Other bytes of a segment may be padding,
/// which is never read, and newer records may still be read from the write-ahead log.
fn oldest_record(cluster: &Cluster) -> (PathBuf, u64) {
    let first = b"before 00000";
    let wal = fs::read_dir(cluster.data_dir(3).join("wal")).unwrap().map(|file| file.unwrap().path());
    let shared = wal.filter(|path| path.extension().is_some_and(|suffix| suffix == "shared"));
    let found = partition_files(cluster, ".seg").into_iter().chain(shared).filter_map(|path| {
        let position = fs::read(&path).ok()?.windows(first.len()).position(|window| window == first)?;
        Some((fs::metadata(&path).ok()?.modified().ok()?, path, position as u64))
    });
    found.min().map(|(_, path, position)| (path, position)).expect("the first records are in segments")
}

#[test]
fn node_reports_and_repairs_a_flipped_bit_in_a_checkpoint_or_a_log_segment() {
    let _guard = support::run_exclusively();
    let mut fixture = Fixture::new(SMALL_FILES_CONFIG, (1_200, 16 << 10));
    support::wait_until("there are segments and checkpoints", || {
        (!partition_files(&fixture.cluster, "/restart").is_empty()
            && partition_files(&fixture.cluster, ".seg").len() > 3)
            .then_some(())
    });

    fixture.cluster.kill(3);
    let path = partition_files(&fixture.cluster, "/restart").remove(0);
    flip_bit(&path, fs::metadata(&path).unwrap().len() / 2);
    fixture.restart_and_await_repair("a checkpoint", "/restart is corrupt");
    fixture.assert_intact_without_node_1();

    // Damage a sealed segment while the node runs: a read must detect the damage and never serve it.
    let (path, position) = oldest_record(&fixture.cluster);
    flip_bit(&path, position);
    // Restart the node to empty its caches, and make it the leader.
    fixture.cluster.kill(3);
    fixture.cluster.start(3);
    fixture.cluster.wait_until_ready();

    let started = Instant::now();
    fixture.runtime.block_on(async {
        support::wait_until_healthy(&fixture.client).await;
        for partition in 0..PARTITIONS {
            support::wait_until_async("node 3 leads", || async {
                let admin = fixture.client.admin();
                let _ = admin.transfer_leader(&fixture.name, partition, NodeId(3)).await;
                let topic = admin.describe_topic(&fixture.name).await.ok()?;
                (topic.partitions[partition as usize].leader == Some(NodeId(3))).then_some(())
            })
            .await;
        }
    });

    let ends = fixture.runtime.block_on(fixture.client.admin().list_offsets(&fixture.name, Position::Latest)).unwrap();
    let records = fixture.runtime.block_on(read_all(&fixture.client, &fixture.name, &ends));
    assert!(records == fixture.acked, "{} of {} records", records.len(), fixture.acked.len());

    let log = support::wait_until("the segment is replaced", || {
        let log = fixture.cluster.read_log(3);
        log.contains("replaced damaged entries from a peer").then_some(log)
    });
    for line in log.lines().filter(|line| line.contains("damaged")) {
        eprintln!("a segment: {line}");
    }
    eprintln!("a segment: repaired after {}", format_seconds(started.elapsed()));
    fixture.assert_intact_without_node_1();
}

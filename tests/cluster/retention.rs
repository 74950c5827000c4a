//! Retention by size and by age removes records from every node's files, and they stay removed after all nodes are
//! killed.

use crate::support::{self, Cluster, topic};
use bytes::Bytes;
use highwater::{
    client::{Client, Record},
    types::{Position, TopicName},
};
use std::{fs, path::Path};

/// Small files, so that a little load makes many.
const SMALL_FILES_CONFIG: &str = "
[log]
wal_file_bytes = 4_194_304
segment_bytes = 2_097_152

[retention]
check_ms = 1_000
";
const SEGMENT_BYTES: u64 = 2 << 20;
const RETENTION_BYTES: u64 = 6 << 20;
const RECORD_BYTES: usize = 16 << 10;
/// Headers and alignment, which count towards the retention size.
const RECORD_OVERHEAD_BYTES_MAX: u64 = 1 << 10;
const RECORDS: u64 = 2_048;

/// Bytes in the segments of a node's partitions, with the payloads in shared files that they refer to.
fn segment_bytes(data: &Path) -> u64 {
    let groups = fs::read_dir(data.join("groups")).into_iter().flatten();
    // Raft groups with lower ids are internal to the cluster.
    let is_partition = |name: &str| u64::from_str_radix(name.get(..16).unwrap_or(""), 16).is_ok_and(|id| id >= 1_024);
    let partitions = groups.filter_map(Result::ok).filter(|entry| is_partition(&entry.file_name().to_string_lossy()));
    let files = partitions.flat_map(|entry| fs::read_dir(entry.path()).into_iter().flatten()).filter_map(Result::ok);
    let size = |file: fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        if !name.ends_with(".refs") {
            return file.metadata().ok().filter(|_| name.ends_with(".seg")).map(|file| file.len());
        }
        // Each row of a reference table ends with the size of its payloads. A new table is empty until it is written.
        let table = fs::read(file.path()).ok()?;
        let (rows, _checksum) = table.get(8..)?.as_chunks::<24>();
        Some(rows.iter().map(|row| u64::from_le_bytes(row[16..].try_into().unwrap())).sum())
    };
    files.filter_map(size).sum()
}

fn has_shared_file(data: &Path) -> bool {
    let mut files = fs::read_dir(data.join("wal")).unwrap().filter_map(Result::ok);
    files.any(|file| file.path().extension().is_some_and(|extension| extension == "shared"))
}

async fn produce_records(client: &Client, name: &TopicName) {
    let producer = client.producer().build();
    for n in 0..RECORDS {
        let value = Bytes::from(format!("{n:08}").repeat(RECORD_BYTES / 8));
        drop(producer.send(Record::new(name.clone(), value).partition(0)).await.unwrap());
    }
    producer.close().await.unwrap();
}

async fn log_start(client: &Client, name: &TopicName) -> Option<u64> {
    client.admin().list_offsets(name, Position::Earliest).await.ok()?.get(&0).copied()
}

/// Reads and verifies all remaining records; returns the first one's offset.
async fn verify_remaining(client: &Client, name: &TopicName) -> u64 {
    let mut consumer = client.consumer().assign([(name.clone(), 0, Position::Earliest)]).await.unwrap();
    let mut first = None;
    let mut next = 0;
    while next < RECORDS {
        for record in consumer.poll(support::WAIT_TIMEOUT).await.unwrap() {
            let start = *first.get_or_insert(record.offset);
            assert!(record.offset == start || record.offset == next, "got offset {}, expected {next}", record.offset);
            assert_eq!(record.value.unwrap()[..8], *format!("{:08}", record.offset).as_bytes());
            next = record.offset + 1;
        }
    }
    consumer.close().await.unwrap();
    first.unwrap()
}

#[test]
fn retention_by_size_and_age_deletes_segments_on_every_node() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::start_three_nodes(SMALL_FILES_CONFIG);
    let runtime = support::runtime();
    let data: Vec<_> = (1..=3).map(|id| cluster.data_dir(id)).collect();
    let bytes = || data.iter().map(|data| segment_bytes(data)).collect::<Vec<_>>();

    // By size: the segments exceed the limit by at most two segments. All retained records may still be in the WAL.
    cluster.run(&[
        "topic",
        "create",
        "many",
        "--set",
        &format!("retention.bytes={RETENTION_BYTES}"),
        "--set",
        "retention.ms=-1",
    ]);
    let client = runtime.block_on(cluster.client());
    let name = topic("many");
    runtime.block_on(produce_records(&client, &name));
    let is_within_limit = || bytes().iter().all(|bytes| *bytes <= RETENTION_BYTES + 2 * SEGMENT_BYTES);
    let start = || async { log_start(&client, &name).await.filter(|start| *start > 0) };
    runtime.block_on(support::wait_until_async("the oldest records are deleted", start));
    support::wait_until("old segments are deleted on all nodes", || is_within_limit().then_some(()));

    cluster.kill_all();
    (1..=3).for_each(|id| cluster.start(id));
    cluster.wait_until_ready();
    let first = runtime.block_on(verify_remaining(&client, &name));
    eprintln!("{} of {RECORDS} records remain, {:?} bytes of segments", RECORDS - first, bytes());
    let stored_bytes_max = (RECORDS - first) * (RECORD_BYTES as u64 + RECORD_OVERHEAD_BYTES_MAX);
    assert!(first > 0 && stored_bytes_max >= RETENTION_BYTES, "the log starts at {first}");
    support::wait_until("the segments stay deleted", || is_within_limit().then_some(()));

    cluster.run(&["topic", "delete", "many", "--purge"]);
    support::wait_until("a deleted topic leaves no segment", || bytes().iter().all(|bytes| *bytes == 0).then_some(()));

    // By age: everything is deleted, the open segment included.
    cluster.run(&["topic", "create", "old", "--set", "retention.ms=-1"]);
    let name = topic("old");
    runtime.block_on(produce_records(&client, &name));
    // A follower may lag, since the other two nodes form a majority.
    let all = || Some(bytes()).filter(|bytes| bytes.iter().all(|bytes| *bytes > 4 * SEGMENT_BYTES));
    let before = support::wait_until("every node has written segments", all);
    assert_eq!(runtime.block_on(log_start(&client, &name)), Some(0), "nothing is deleted without a limit");

    cluster.run(&["topic", "alter", "old", "--set", "retention.ms=2000"]);
    runtime.block_on(support::wait_until_async("all records have expired", || async {
        (log_start(&client, &name).await == Some(RECORDS)).then_some(())
    }));
    // A new segment may hold the entries that removed the records.
    let holds_no_record = || bytes().iter().all(|bytes| *bytes < RECORD_BYTES as u64);
    support::wait_until("their segments are deleted", || holds_no_record().then_some(()));
    let is_freed = || data.iter().all(|data| !has_shared_file(data));
    support::wait_until("their shared files are deleted", || is_freed().then_some(()));
    eprintln!("bytes of segments: {before:?} before, {:?} after", bytes());

    // Offsets continue after the removed records.
    let producer = client.producer().build();
    let next = runtime.block_on(async {
        producer.send(Record::new(name.clone(), "next").partition(0)).await.unwrap().await.unwrap()
    });
    assert_eq!(next.offset, Some(RECORDS));
}

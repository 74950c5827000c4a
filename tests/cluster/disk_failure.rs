//! A node whose disk rejects writes stops and reports the path, while the others keep serving. The test sets a file
//! size limit on the running process, which needs no privileges: writes past that size fail as on a full or broken
//! disk.

use crate::support::{self, BINARY, Cluster, topic};
use bytes::Bytes;
use highwater::{
    client::{Client, Record},
    types::{Position, TopicName},
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::{process::Command, time::Duration};

/// File size limit: when it is set, the write-ahead log is already larger, and the node's log output is smaller.
const FILE_BYTES_MAX: usize = 1 << 20;
const RECORD_BYTES: usize = 64 << 10;

/// Returns a command for the binary that ignores SIGXFSZ, so that a write fails with EFBIG instead of killing it.
fn command_ignoring_sigxfsz() -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\"", BINARY]);
    command
}

fn limit_file_size(pid: u32) {
    let pid = Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    let before =
        prlimit(Some(pid), Resource::Fsize, Rlimit { current: Some(FILE_BYTES_MAX as u64), maximum: None }).unwrap();
    assert_eq!(before.current, None, "the process had no file size limit before");
}

/// Writes records of 64 KiB and waits for each.
async fn produce_records(client: &Client, name: &TopicName, count: usize) {
    let producer = client.producer().linger(Duration::ZERO).build();
    for _ in 0..count {
        let record = Record::new(name.clone(), Bytes::from(vec![b'x'; RECORD_BYTES])).partition(0);
        producer.send(record).await.unwrap().await.unwrap();
    }
}

#[test]
fn node_stops_and_logs_the_file_path_when_a_disk_write_fails() {
    let _guard = support::run_exclusively();
    let mut cluster = Cluster::prepare(3, "");
    (1..=3).for_each(|id| cluster.start_with(command_ignoring_sigxfsz(), id));
    cluster.wait_until_ready();
    let runtime = support::runtime();
    runtime.block_on(async {
        let client = cluster.client().await;
        let name = topic("orders");
        support::create_topic(&client, &name, 1).await;
        produce_records(&client, &name, 2 * FILE_BYTES_MAX / RECORD_BYTES).await;

        let failing = support::wait_for_leaders(&client, &name).await[&0];
        limit_file_size(cluster.node(failing).pid());
        // No record in flight at the failing leader is lost: the producer retries at the next leader.
        produce_records(&client, &name, 10).await;

        let status = cluster.wait_for_exit(failing);
        let log = cluster.read_log(failing);
        let last = log.trim_end().lines().last().unwrap_or_default();
        eprintln!("node {failing}: {status}: {last}");
        assert_eq!(status.code(), Some(1), "{log}");
        let phrases = ["storage failed", &format!("node-{failing}/wal/"), "File too large", "check the disk"];
        let last_lines: Vec<&str> = log.lines().rev().take(2).collect();
        for phrase in phrases {
            assert!(
                last_lines.iter().any(|line| line.contains(phrase)),
                "{phrase:?} is not in the last log lines {last_lines:?}"
            );
        }
        assert!(!log.contains("panicked"), "{log}");

        // Without the limit, the node recovers.
        cluster.start(failing);
        cluster.wait_until_ready();
        produce_records(&client, &name, 10).await;
        support::wait_until_healthy(&client).await;
        let ends = client.admin().list_offsets(&name, Position::Latest).await.unwrap();
        assert_eq!(ends[&0], (2 * FILE_BYTES_MAX / RECORD_BYTES + 20) as u64, "no record is lost or duplicated");
    });
}

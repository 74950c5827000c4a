//! Bytes that a node writes to its disk per byte of records, as the kernel counts them for the process.

use crate::support::{self, Cluster, topic};
use bytes::Bytes;
use highwater::client::Record;
use std::{collections::VecDeque, fs};

const CONFIG: &str = "\n[log]\nwal_file_bytes = 8_388_608\n";
const RECORD_BYTES: u32 = 16 << 10;
/// Records per round: enough for six WAL files.
const RECORDS: u32 = 3_072;
/// Enough for the large flushes that sharing requires on a file system with a journal.
const IN_FLIGHT_MAX: usize = 96;

fn written_bytes(pid: u32) -> u64 {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
}

#[test]
fn large_batches_are_written_once() {
    let (percents, has_shared_files) = measure("");
    assert!(has_shared_files);
    assert!(percents.iter().all(|percent| *percent <= 125), "{percents:?}");
}

#[test]
fn large_batches_are_copied_without_shared_files() {
    let (percents, has_shared_files) = measure("shared_files = false\n");
    assert!(!has_shared_files);
    assert!(percents.iter().all(|percent| *percent > 150), "{percents:?}");
}

/// Returns the bytes written per 100 bytes of records, with 1 and with 12 partitions, and whether the node's metrics
/// then show shared files.
fn measure(log_keys: &str) -> ([u64; 2], bool) {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node(&format!("{CONFIG}{log_keys}"));
    let pid = cluster.node(1).pid();
    let value = Bytes::from(vec![b'v'; RECORD_BYTES as usize]);

    let percents = [1, 12].map(|partitions: u32| {
        let name = format!("orders{partitions}");
        cluster.run(&["topic", "create", &name, "--partitions", &partitions.to_string(), "--replication-factor", "1"]);
        let written = support::runtime().block_on(async {
            let producer = cluster.client().await.producer().build();
            let produce = async || {
                let mut receipts = VecDeque::new();
                for n in 0..RECORDS {
                    let record = Record::new(topic(&name), value.clone()).partition(n % partitions);
                    receipts.push_back(producer.send(record).await.unwrap());
                    if receipts.len() == IN_FLIGHT_MAX {
                        receipts.pop_front().unwrap().await.unwrap();
                    }
                }
                for receipt in receipts {
                    receipt.await.unwrap();
                }
            };

            // The first round uses up the WAL files that were filled with zeros.
            produce().await;
            let before = written_bytes(pid);
            produce().await;
            written_bytes(pid) - before
        });

        let percent = written * 100 / u64::from(RECORDS * RECORD_BYTES);
        eprintln!("{partitions} partitions: {}.{:02} bytes written per payload byte", percent / 100, percent % 100);
        percent
    });

    let (_, page) = support::wait_until("metrics", || support::http_get(cluster.node(1).http, "/metrics"));
    let sample = page.lines().find(|line| line.starts_with("highwater_shared_file_bytes")).unwrap();
    (percents, !sample.ends_with(" 0"))
}

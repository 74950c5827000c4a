//! The cost to producers of a leader's death, and of its return.
//!
//! The write gap of a kill is the longest time between two acknowledgements of one partition that the killed node led.

use crate::support::{self, Cluster, format_seconds, topic};
use bytes::Bytes;
use highwater::{
    client::{Client, Record},
    types::TopicName,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};

const PARTITIONS: u32 = 12;
const RECORD_BYTES: usize = 1_024;
/// Delay between a record's acknowledgement and the next send.
const SEND_INTERVAL: Duration = Duration::from_millis(5);
/// Downtime of the node after every other kill; after the rest it restarts at once.
const DOWNTIME: Duration = Duration::from_secs(2);
/// Leaderships are rebalanced after the cluster has been stable for some seconds; the next kill does not wait longer
/// than this.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(15);

type AckTimes = Arc<Mutex<Vec<Instant>>>;

/// Writes to one partition, one record after the other, until `stop` is set.
pub(crate) async fn produce_until_stopped(
    client: Client,
    name: TopicName,
    partition: u32,
    acks: AckTimes,
    stop: Arc<AtomicBool>,
) {
    let producer = client.producer().linger(Duration::ZERO).build();
    while !stop.load(Relaxed) {
        let record = Record::new(name.clone(), Bytes::from_static(&[b'x'; RECORD_BYTES])).partition(partition);
        producer.send(record).await.unwrap().await.unwrap();
        acks.lock().push(Instant::now());
        tokio::time::sleep(SEND_INTERVAL).await;
    }
}

/// Returns the longest interval between two consecutive acknowledgements that overlaps this time range.
pub(crate) fn longest_gap(acks: &Mutex<Vec<Instant>>, (from, to): (Instant, Instant)) -> Duration {
    let acks = acks.lock();
    let pairs = acks.windows(2).filter(|pair| pair[1] > from && pair[0] < to);
    pairs.map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// Returns the time at which the longest such interval ended.
fn longest_gap_end(acks: &Mutex<Vec<Instant>>, (from, to): (Instant, Instant)) -> Instant {
    let acks = acks.lock();
    let pairs = acks.windows(2).filter(|pair| pair[1] > from && pair[0] < to);
    pairs.max_by_key(|pair| pair[1] - pair[0]).map_or(to, |pair| pair[1])
}

/// Formats a time of day as the nodes' logs do.
fn format_time_of_day(time: SystemTime) -> String {
    let ms = time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() % 86_400_000;
    format!("{:02}:{:02}:{:02}.{:03}", ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60, ms % 1_000)
}

/// Waits until each node leads its share; returns whether that happened in time.
async fn wait_until_balanced(client: &Client, name: &TopicName) -> bool {
    let started = Instant::now();
    while started.elapsed() < BALANCE_TIMEOUT {
        let mut led: BTreeMap<u32, u32> = BTreeMap::new();
        support::wait_for_leaders(client, name).await.into_values().for_each(|node| *led.entry(node).or_default() += 1);
        if led.len() == 3 && led.values().all(|count| *count == PARTITIONS / 3) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    false
}

fn print_gaps(label: &str, mut gaps: Vec<Duration>) {
    gaps.sort();
    if let Some(max) = gaps.last() {
        let p50 = gaps[gaps.len() / 2].as_millis();
        let max = max.as_millis();
        eprintln!("{label}: p50 {p50} ms, max {max} ms of {} kills", gaps.len());
    }
}

/// Measures the disk alone, as `highwater bench` does: record-sized writes to preallocated blocks, each followed by
/// `fdatasync`. Returns the median and the 99th percentile in milliseconds.
fn probe_disk(directory: &Path) -> (f64, f64) {
    const ROUNDS: usize = 300;
    let mut file = fs::File::create(directory.join("probe")).unwrap();
    file.write_all(&vec![0; ROUNDS * RECORD_BYTES]).unwrap();
    file.sync_all().unwrap();

    let append = |n: usize| {
        let started = Instant::now();
        file.write_all_at(&[b'x'; RECORD_BYTES], (n * RECORD_BYTES) as u64).unwrap();
        file.sync_data().unwrap();
        started.elapsed().as_secs_f64() * 1e3
    };

    let mut times: Vec<f64> = (0..ROUNDS).map(append).collect();
    times.sort_by(f64::total_cmp);
    (times[ROUNDS / 2], times[ROUNDS * 99 / 100])
}

#[test]
fn writes_resume_after_leader_is_killed() {
    let _guard = support::run_exclusively();
    let kills = support::env_or("HIGHWATER_KILLS", 4);
    let mut cluster = Cluster::start_three_nodes("");
    let runtime = support::runtime();
    let client = runtime.block_on(cluster.client());
    let name = topic("orders");
    runtime.block_on(async {
        support::create_topic(&client, &name, PARTITIONS).await;
        support::wait_until_healthy(&client).await;
    });

    runtime.block_on(wait_until_balanced(&client, &name));
    let disk = probe_disk(cluster.dir.path());

    let stop = Arc::<AtomicBool>::default();
    let acks: Vec<AckTimes> = (0..PARTITIONS).map(|_| AckTimes::default()).collect();
    let writers: Vec<_> = (0..PARTITIONS)
        .zip(&acks)
        .map(|(partition, acks)| {
            runtime.spawn(produce_until_stopped(client.clone(), name.clone(), partition, acks.clone(), stop.clone()))
        })
        .collect();
    for acks in &acks {
        support::wait_until("each partition accepts records", || (acks.lock().len() > 10).then_some(()));
    }

    let mut at_kill = Vec::new();
    let mut at_return = Vec::new();
    for kill in 0..kills {
        runtime.block_on(support::wait_until_healthy(&client));
        let is_balanced = runtime.block_on(wait_until_balanced(&client, &name));
        let led = runtime.block_on(support::wait_for_leaders(&client, &name));
        let shares = (1..=3).map(|node| (led.values().filter(|leader| **leader == node).count(), node));
        let victim = if is_balanced { u32::try_from(kill % 3).unwrap() + 1 } else { shares.max().unwrap().1 };
        let victim_partitions: Vec<u32> = led.iter().filter(|(_, node)| **node == victim).map(|(p, _)| *p).collect();

        let stays_down = kill % 2 == 0;
        let wall = SystemTime::now();
        let killed = Instant::now();
        cluster.kill(victim);
        if stays_down {
            sleep(DOWNTIME);
        }

        let started = Instant::now();
        cluster.start(victim);
        cluster.wait_until_ready();
        let ready = started.elapsed();
        for partition in &victim_partitions {
            let acks = &acks[*partition as usize];
            support::wait_until("acknowledgements resume", || acks.lock().last().filter(|at| **at > killed).copied());
        }
        runtime.block_on(support::wait_until_healthy(&client));
        let rebalanced = runtime.block_on(wait_until_balanced(&client, &name));

        let mid = if stays_down { started } else { killed };
        let end = Instant::now();
        let gaps: Vec<Duration> =
            victim_partitions.iter().map(|p| longest_gap(&acks[*p as usize], (killed, killed))).collect();
        // The range after the kill's own gap: from the first acknowledgement that follows it.
        let after = |p: &u32| {
            let acks = acks[*p as usize].lock();
            acks.iter().find(|at| **at > mid).copied().map(|first| (first, end))
        };
        let return_gap = (0..PARTITIONS).filter_map(|p| Some((longest_gap(&acks[p as usize], after(&p)?), p))).max();
        let (return_gap, slowest) = return_gap.unwrap_or_default();
        let gap_ended_at = wall
            + (after(&slowest).map_or(killed, |(first, _)| longest_gap_end(&acks[slowest as usize], (first, end)))
                - killed);
        let first = gaps.iter().max().copied().unwrap_or_default();
        let gaps_ms: Vec<u128> = gaps.iter().map(Duration::as_millis).collect();

        eprintln!(
            "kill {kill} of node {victim} at {}, which led {}: write gap {} ms {gaps_ms:?}; back after {} (ready in {}), \
             longest gap then {} ms (partition {slowest}, ended at {}){}",
            format_time_of_day(wall),
            victim_partitions.len(),
            first.as_millis(),
            format_seconds(started - killed),
            format_seconds(ready),
            return_gap.as_millis(),
            format_time_of_day(gap_ended_at),
            if rebalanced { "" } else { "; leaderships did not return" },
        );
        at_kill.push(first);
        at_return.push(return_gap);
    }

    stop.store(true, Relaxed);
    for writer in writers {
        runtime.block_on(writer).unwrap();
    }

    eprintln!("append and fdatasync of {RECORD_BYTES} B right before: p50 {:.2} ms, p99 {:.2} ms", disk.0, disk.1);
    print_gaps("write gap", at_kill);
    print_gaps("longest gap after the return", at_return);
    let stats = client.stats();
    eprintln!("client: {stats:?}");
    assert_eq!(
        (stats.refused_twice, stats.sent_after_refusal),
        (0, 0),
        "the client retried at a node that had rejected it"
    );
}

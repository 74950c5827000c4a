//! Node termination: all at once by SIGKILL, and gracefully by SIGTERM.

use crate::support::{self, Cluster, format_seconds, topic};
use highwater::{
    client::{Client, Delivery, Record, consumer::OutOfRange},
    types::{Position, TopicName},
};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

type AckedRecords = BTreeMap<(u32, u64), String>;
type SeenOffsets = Arc<Mutex<BTreeSet<(u32, u64)>>>;

/// Produces until `stop` is set, and collects the acknowledged records in `acked`.
async fn produce_until_stopped(
    client: Client,
    name: TopicName,
    partitions: u32,
    acked: Arc<Mutex<AckedRecords>>,
    stop: Arc<AtomicBool>,
) {
    let producer = client.producer().linger(Duration::from_millis(2)).build();
    let mut pending = Vec::new();
    for n in 0u32.. {
        if stop.load(Relaxed) {
            break;
        }
        let value = format!("record {n}");
        let record = Record::new(name.clone(), value.clone()).partition(n % partitions);
        pending.push((value, producer.send(record).await.unwrap()));
        if n.is_multiple_of(100) {
            for (value, receipt) in pending.drain(..) {
                let ack = receipt.await.unwrap();
                let position = (ack.partition, ack.offset.unwrap());
                assert_eq!(acked.lock().insert(position, value), None, "{position:?} was assigned twice");
            }
        }
    }

    producer.close().await.unwrap();
    for (value, receipt) in pending {
        let ack = receipt.await.unwrap();
        acked.lock().insert((ack.partition, ack.offset.unwrap()), value);
    }
}

/// Tails all partitions. A consumer at the log end must never get an out-of-range error.
async fn tail_partitions(client: Client, name: TopicName, partitions: u32, seen: SeenOffsets, stop: Arc<AtomicBool>) {
    let all = (0..partitions).map(|partition| (name.clone(), partition, Position::Earliest));
    let mut consumer = client.consumer().out_of_range(OutOfRange::Error).assign(all).await.unwrap();
    while !stop.load(Relaxed) {
        let records =
            consumer.poll(Duration::from_millis(100)).await.expect("a tailing consumer is never out of range");
        for record in records {
            let is_new = seen.lock().insert((record.partition, record.offset));
            assert!(is_new, "{}/{} was delivered twice", record.partition, record.offset);
        }
    }
}

/// Checks that end offsets never decrease, whichever node responds.
async fn watch_end_offsets(client: Client, name: TopicName, stop: Arc<AtomicBool>) -> u64 {
    let mut ends: BTreeMap<u32, u64> = BTreeMap::new();
    let mut responses = 0;
    while !stop.load(Relaxed) {
        if let Ok(latest) = client.admin().list_offsets(&name, Position::Latest).await {
            responses += 1;
            for (partition, end) in latest {
                let before = ends.insert(partition, end).unwrap_or(0);
                assert!(before <= end, "the end of partition {partition} decreased from {before} to {end}");
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    responses
}

#[test]
fn acknowledged_records_survive_killing_all_nodes() {
    let _guard = support::run_exclusively();
    const PARTITIONS: u32 = 6;
    let mut cluster = Cluster::start_three_nodes("");
    let runtime = support::runtime();
    let name = topic("ledger");
    let client = runtime.block_on(cluster.client());
    runtime.block_on(support::create_topic(&client, &name, PARTITIONS));

    let acked = Arc::<Mutex<AckedRecords>>::default();
    let stop = Arc::<AtomicBool>::default();
    let stop_readers = Arc::<AtomicBool>::default();
    let writing =
        runtime.spawn(produce_until_stopped(client.clone(), name.clone(), PARTITIONS, acked.clone(), stop.clone()));
    // The readers use separate clients, so that one connection's waits cannot block another.
    let reader = runtime.block_on(cluster.client());
    let seen = SeenOffsets::default();
    let reading = runtime.spawn(tail_partitions(reader, name.clone(), PARTITIONS, seen.clone(), stop_readers.clone()));
    let watching =
        runtime.spawn(watch_end_offsets(runtime.block_on(cluster.client()), name.clone(), stop_readers.clone()));

    for round in 1..=2 {
        let before = acked.lock().len();
        support::wait_until("records are acknowledged", || {
            assert!(!writing.is_finished(), "the producer task failed; see its panic message");
            (acked.lock().len() >= before + 1_000).then_some(())
        });

        cluster.kill_all();
        let killed_at = Instant::now();
        let acknowledged = acked.lock().len();
        (1..=3).for_each(|id| cluster.start(id));
        cluster.wait_until_ready();
        let ready = killed_at.elapsed();
        support::wait_until("acknowledgements resume", || {
            assert!(!writing.is_finished(), "the producer task failed; see its panic message");
            (acked.lock().len() > acknowledged).then_some(())
        });
        eprintln!(
            "all killed, round {round}: {acknowledged} acknowledged before; ready after {}, \
             first acknowledgement after {}",
            format_seconds(ready),
            format_seconds(killed_at.elapsed())
        );
    }

    stop.store(true, Relaxed);
    runtime.block_on(writing).unwrap();
    let ends = runtime.block_on(client.admin().list_offsets(&name, Position::Latest)).unwrap();
    let records = runtime.block_on(read_all(&client, &name, &ends));
    let acked = acked.lock();
    let lost: Vec<_> =
        acked.iter().filter(|(position, value)| records.get(position) != Some(*value)).take(10).collect();
    assert!(lost.is_empty(), "acknowledged records are missing: {lost:?}");
    assert_eq!(records.len(), acked.len(), "no record is duplicated");

    // Both readers reach the end before they are stopped.
    support::wait_until("the tailing consumer has received all records", || {
        (reading.is_finished() || seen.lock().len() >= records.len()).then_some(())
    });
    std::thread::sleep(Duration::from_secs(1));
    stop_readers.store(true, Relaxed);
    runtime.block_on(reading).unwrap();
    let seen = seen.lock().clone();
    assert_eq!(support::missing(&records.keys().copied().collect(), &seen), [], "the tailing consumer missed records");

    eprintln!(
        "{} acknowledged, {} read; end offsets queried {} times",
        acked.len(),
        seen.len(),
        runtime.block_on(watching).unwrap()
    );
}

pub(crate) async fn read_all(client: &Client, name: &TopicName, ends: &BTreeMap<u32, u64>) -> AckedRecords {
    let mut records = AckedRecords::new();
    let on_record = |record: Delivery| {
        let value = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
        records.insert((record.partition, record.offset), value);
    };
    support::read_to_offsets(client, name, ends, on_record).await;
    records
}

#[test]
fn node_transfers_leadership_before_exiting_on_sigterm() {
    let _guard = support::run_exclusively();
    const PARTITIONS: u32 = 6;
    let mut cluster = Cluster::start_three_nodes("");
    let runtime = support::runtime();
    let name = topic("ledger");
    let client = runtime.block_on(cluster.client());
    runtime.block_on(async {
        support::create_topic(&client, &name, PARTITIONS).await;
        support::wait_until_healthy(&client).await;
    });

    let old_leaders = runtime.block_on(support::wait_for_leaders(&client, &name));
    let stopped_node = old_leaders[&0];
    let acked = Arc::<Mutex<AckedRecords>>::default();
    let stop = Arc::<AtomicBool>::default();
    let writing =
        runtime.spawn(produce_until_stopped(client.clone(), name.clone(), PARTITIONS, acked.clone(), stop.clone()));
    support::wait_until("records are acknowledged", || (acked.lock().len() >= 500).then_some(()));

    let signalled_at = Instant::now();
    let status = cluster.stop(stopped_node, Signal::TERM);
    let exit_time = signalled_at.elapsed();
    assert!(
        status.success(),
        "expected a drained node to exit with 0, got {status}\n{}",
        cluster.read_log(stopped_node)
    );

    let new_leaders = runtime.block_on(support::wait_until_async("other nodes lead all partitions", || async {
        let topic = client.admin().describe_topic(&name).await.ok()?;
        let leaders: Option<Vec<u32>> = topic.partitions.iter().map(|p| p.leader.map(|node| node.0)).collect();
        leaders.filter(|leaders| !leaders.contains(&stopped_node))
    }));
    let before = acked.lock().len();
    support::wait_until("the new leaders acknowledge records", || (acked.lock().len() >= before + 500).then_some(()));
    eprintln!(
        "SIGTERM to node {stopped_node}, which led {} of {PARTITIONS}: exit after {}, leaders now {new_leaders:?}",
        old_leaders.values().filter(|node| **node == stopped_node).count(),
        format_seconds(exit_time)
    );

    // The node rejoins without operator action.
    cluster.start(stopped_node);
    cluster.wait_until_ready();
    runtime.block_on(support::wait_until_healthy(&client));

    stop.store(true, Relaxed);
    runtime.block_on(writing).unwrap();
    let ends = runtime.block_on(client.admin().list_offsets(&name, Position::Latest)).unwrap();
    assert_eq!(runtime.block_on(read_all(&client, &name, &ends)), *acked.lock());

    // SIGINT stops at once, and cleanly.
    let signalled_at = Instant::now();
    let status = cluster.stop(stopped_node, Signal::INT);
    assert!(status.success(), "{status}");
    eprintln!("SIGINT: exit after {}", format_seconds(signalled_at.elapsed()));
}

#[test]
fn node_stopped_under_load_logs_no_failed_replica() {
    let _guard = support::run_exclusively();
    const PARTITIONS: u32 = 200;
    let mut cluster = Cluster::start_three_nodes("");
    let runtime = support::runtime();
    let name = topic("ledger");
    let client = runtime.block_on(cluster.client());
    runtime.block_on(support::create_topic(&client, &name, PARTITIONS));

    let acked = Arc::<Mutex<AckedRecords>>::default();
    let stop = Arc::<AtomicBool>::default();
    let start_writer =
        |_| runtime.spawn(produce_until_stopped(client.clone(), name.clone(), PARTITIONS, acked.clone(), stop.clone()));
    let writers: Vec<_> = (0..10).map(start_writer).collect();

    for id in 1..=3 {
        runtime.block_on(support::wait_until_healthy(&client));
        let before = acked.lock().len();
        support::wait_until("records are acknowledged", || (acked.lock().len() >= before + 5_000).then_some(()));

        assert!(cluster.stop(id, Signal::TERM).success());
        let log = cluster.read_log(id);
        assert!(!log.contains("replica failed"), "{log}");
        cluster.start(id);
        cluster.wait_until_ready();
    }

    stop.store(true, Relaxed);
    runtime.block_on(futures_util::future::try_join_all(writers)).unwrap();
}

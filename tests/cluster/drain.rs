//! Node termination: all at once by SIGKILL, and gracefully by SIGTERM.

use crate::support::{self, Cluster, seconds, topic};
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

type Acked = BTreeMap<(u32, u64), String>;
type Seen = Arc<Mutex<BTreeSet<(u32, u64)>>>;

/// Produces until `stop` is set, and collects the acknowledged records in `acked`.
async fn write(client: Client, name: TopicName, partitions: u32, acked: Arc<Mutex<Acked>>, over: Arc<AtomicBool>) {
    let producer = client.producer().linger(Duration::from_millis(2)).build();
    let mut open = Vec::new();
    for n in 0u32.. {
        if over.load(Relaxed) {
            break;
        }
        let value = format!("record {n}");
        let record = Record::new(name.clone(), value.clone()).partition(n % partitions);
        open.push((value, producer.send(record).await.unwrap()));
        if n.is_multiple_of(100) {
            for (value, receipt) in open.drain(..) {
                let at = receipt.await.unwrap();
                let place = (at.partition, at.offset.unwrap());
                assert_eq!(acked.lock().insert(place, value), None, "{place:?} was assigned twice");
            }
        }
    }

    producer.close().await.unwrap();
    for (value, receipt) in open {
        let at = receipt.await.unwrap();
        acked.lock().insert((at.partition, at.offset.unwrap()), value);
    }
}

/// Tails all partitions. A consumer at the log end must never get an out-of-range error.
async fn follow(client: Client, name: TopicName, partitions: u32, seen: Seen, over: Arc<AtomicBool>) {
    let all = (0..partitions).map(|partition| (name.clone(), partition, Position::Earliest));
    let mut consumer = client.consumer().out_of_range(OutOfRange::Error).assign(all).await.unwrap();
    while !over.load(Relaxed) {
        let records =
            consumer.poll(Duration::from_millis(100)).await.expect("a tailing consumer is never out of range");
        for record in records {
            let is_new = seen.lock().insert((record.partition, record.offset));
            assert!(is_new, "{}/{} was delivered twice", record.partition, record.offset);
        }
    }
}

/// Checks that end offsets never decrease, whichever node responds.
async fn watch(client: Client, name: TopicName, over: Arc<AtomicBool>) -> u64 {
    let mut ends: BTreeMap<u32, u64> = BTreeMap::new();
    let mut answers = 0;
    while !over.load(Relaxed) {
        if let Ok(now) = client.admin().list_offsets(&name, Position::Latest).await {
            answers += 1;
            for (partition, end) in now {
                let before = ends.insert(partition, end).unwrap_or(0);
                assert!(before <= end, "the end of partition {partition} decreased from {before} to {end}");
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    answers
}

#[test]
fn what_was_acknowledged_survives_the_kill_of_all_nodes() {
    let _turn = support::turn();
    const PARTITIONS: u32 = 6;
    let mut cluster = Cluster::three("");
    let runtime = support::runtime();
    let name = topic("ledger");
    let client = runtime.block_on(cluster.client());
    runtime.block_on(support::create(&client, &name, PARTITIONS));

    let acked = Arc::<Mutex<Acked>>::default();
    let over = Arc::<AtomicBool>::default();
    let read = Arc::<AtomicBool>::default();
    let writing = runtime.spawn(write(client.clone(), name.clone(), PARTITIONS, acked.clone(), over.clone()));
    // The readers use separate clients, so that one connection's waits cannot block another.
    let reader = runtime.block_on(cluster.client());
    let seen = Seen::default();
    let reading = runtime.spawn(follow(reader, name.clone(), PARTITIONS, seen.clone(), read.clone()));
    let watching = runtime.spawn(watch(runtime.block_on(cluster.client()), name.clone(), read.clone()));

    for round in 1..=2 {
        let before = acked.lock().len();
        support::wait("records are acknowledged", || {
            assert!(!writing.is_finished(), "the producer task failed; see its panic message");
            (acked.lock().len() >= before + 1_000).then_some(())
        });

        cluster.kill_all();
        let at = Instant::now();
        let acknowledged = acked.lock().len();
        (1..=3).for_each(|id| cluster.start(id));
        cluster.ready();
        let ready = at.elapsed();
        support::wait("acknowledgements resume", || {
            assert!(!writing.is_finished(), "the producer task failed; see its panic message");
            (acked.lock().len() > acknowledged).then_some(())
        });
        eprintln!(
            "all killed, round {round}: {acknowledged} acknowledged before; ready after {}, \
             first acknowledgement after {}",
            seconds(ready),
            seconds(at.elapsed())
        );
    }

    over.store(true, Relaxed);
    runtime.block_on(writing).unwrap();
    let ends = runtime.block_on(client.admin().list_offsets(&name, Position::Latest)).unwrap();
    let records = runtime.block_on(read_all(&client, &name, &ends));
    let acked = acked.lock();
    let lost: Vec<_> = acked.iter().filter(|(place, value)| records.get(place) != Some(*value)).take(10).collect();
    assert!(lost.is_empty(), "acknowledged records are missing: {lost:?}");
    assert_eq!(records.len(), acked.len(), "no record is duplicated");

    // Both readers reach the end before they are stopped.
    support::wait("the tailing consumer has received all records", || {
        (reading.is_finished() || seen.lock().len() >= records.len()).then_some(())
    });
    std::thread::sleep(Duration::from_secs(1));
    read.store(true, Relaxed);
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

pub(crate) async fn read_all(client: &Client, name: &TopicName, ends: &BTreeMap<u32, u64>) -> Acked {
    let mut records = Acked::new();
    let put = |record: Delivery| {
        let value = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
        records.insert((record.partition, record.offset), value);
    };
    support::read_to(client, name, ends, put).await;
    records
}

#[test]
fn a_node_that_is_told_to_stop_hands_over_first() {
    let _turn = support::turn();
    const PARTITIONS: u32 = 6;
    let mut cluster = Cluster::three("");
    let runtime = support::runtime();
    let name = topic("ledger");
    let client = runtime.block_on(cluster.client());
    runtime.block_on(async {
        support::create(&client, &name, PARTITIONS).await;
        support::settled(&client).await;
    });

    let led = runtime.block_on(support::leaders(&client, &name));
    let leaver = led[&0];
    let acked = Arc::<Mutex<Acked>>::default();
    let over = Arc::<AtomicBool>::default();
    let writing = runtime.spawn(write(client.clone(), name.clone(), PARTITIONS, acked.clone(), over.clone()));
    support::wait("records are acknowledged", || (acked.lock().len() >= 500).then_some(()));

    let at = Instant::now();
    let status = cluster.stop(leaver, Signal::TERM);
    let ended = at.elapsed();
    assert!(status.success(), "expected a drained node to exit with 0, got {status}\n{}", cluster.log_of(leaver));

    let now = runtime.block_on(support::wait_for("other nodes lead all partitions", || async {
        let topic = client.admin().describe_topic(&name).await.ok()?;
        let leaders: Option<Vec<u32>> = topic.partitions.iter().map(|p| p.leader.map(|node| node.0)).collect();
        leaders.filter(|leaders| !leaders.contains(&leaver))
    }));
    let before = acked.lock().len();
    support::wait("the new leaders acknowledge records", || (acked.lock().len() >= before + 500).then_some(()));
    eprintln!(
        "SIGTERM to node {leaver}, which led {} of {PARTITIONS}: exit after {}, leaders now {now:?}",
        led.values().filter(|node| **node == leaver).count(),
        seconds(ended)
    );

    // The node rejoins without operator action.
    cluster.start(leaver);
    cluster.ready();
    runtime.block_on(support::settled(&client));

    over.store(true, Relaxed);
    runtime.block_on(writing).unwrap();
    let ends = runtime.block_on(client.admin().list_offsets(&name, Position::Latest)).unwrap();
    assert_eq!(runtime.block_on(read_all(&client, &name, &ends)), *acked.lock());

    // SIGINT stops at once, and cleanly.
    let at = Instant::now();
    let status = cluster.stop(leaver, Signal::INT);
    assert!(status.success(), "{status}");
    eprintln!("SIGINT: exit after {}", seconds(at.elapsed()));
}

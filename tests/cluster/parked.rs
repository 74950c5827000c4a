//! Parked fetches (long polls): their resource use, and which of them a record wakes.

use crate::support::{self, Cluster, Used, Wire, topic};
use bytes::Bytes;
use highwater::{
    api::{Fetch, FetchPartition, Message},
    client::{Client, Producer, Record},
    limits,
    types::TopicName,
    wire::{Frame, Link},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

const CONNECTIONS: u64 = 100;
const PARTITIONS: u32 = 12;
/// Wait of the fetches, longer than any wait of the test: a fetch with a response was woken and did not time out.
const WAIT_MS: u32 = limits::FETCH_WAIT_MS_MAX;
const _: () = assert!(WAIT_MS as u128 > support::SOON.as_millis());
/// Seconds of that wait that are reserved for the wake-up checks after the measurement.
const WAKING: u64 = 40;
/// Half a percent of a core, in milliseconds of CPU per second. Code without optimisation takes ten times as long.
const CPU_MS_MAX: u64 = if cfg!(debug_assertions) { 50 } else { 5 };
/// Extra voluntary context switches per second, three nodes together: a connection has one timer, for the first
/// deadline of its fetches, and no deadline falls within the measurement. If 10,000 fetches each polled once per 15
/// minutes, they would exceed this.
const SWITCHES_MAX: u64 = 10;
/// Maximum further context switches tolerated as measured noise.
const NOISE_SWITCHES_MAX: u64 = 50;
/// CPU budget of the fetches' connections: each exchanges a keep-alive every three seconds, which causes up to six
/// wake-ups.
const CONNECTIONS_CPU_MS_MAX: u64 = CPU_MS_MAX;
const CONNECTIONS_SWITCHES_MAX: u64 = 2 * CONNECTIONS;

/// Returns the resource use of all nodes together.
fn used(cluster: &Cluster) -> Used {
    let all = cluster.nodes.iter().map(|node| support::used(node.pid()));
    all.fold(Used { cpu_ms: 0, voluntary: 0, involuntary: 0 }, |a, b| Used {
        cpu_ms: a.cpu_ms + b.cpu_ms,
        voluntary: a.voluntary + b.voluntary,
        involuntary: a.involuntary + b.involuntary,
    })
}

fn rss(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| support::rss_kib(node.pid())).sum()
}

/// Measures each cluster's resource use per second. All are measured at once, so other programs disturb them alike.
async fn watch(clusters: [&Cluster; 3], time: Duration) -> [Used; 3] {
    let before = clusters.map(used);
    let begun = Instant::now();
    tokio::time::sleep(time).await;
    let after = clusters.map(used);
    let seconds = begun.elapsed().as_secs_f64();
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "estimates"
    )]
    let per_second = |n: u64| (n as f64 / seconds) as u64;
    [0, 1, 2].map(|n| {
        // The count of a thread that exits is lost.
        let more = |of: fn(&Used) -> u64| per_second(of(&after[n]).saturating_sub(of(&before[n])));
        Used { cpu_ms: more(|u| u.cpu_ms), voluntary: more(|u| u.voluntary), involuntary: more(|u| u.involuntary) }
    })
}

/// Takes three consecutive samples of each cluster, `duration` in total, since one may coincide with another program's
/// burst.
async fn three_looks(clusters: [&Cluster; 3], time: Duration) -> [[Used; 3]; 3] {
    let looks = [watch(clusters, time / 3).await, watch(clusters, time / 3).await, watch(clusters, time / 3).await];
    [0, 1, 2].map(|cluster| looks.map(|look| look[cluster]))
}

/// Creates the topic. Returns a client, and the leader of each partition.
async fn with_topic(cluster: &Cluster, name: &TopicName) -> (Client, BTreeMap<u32, u32>) {
    let client = cluster.client().await;
    support::create(&client, name, PARTITIONS).await;
    support::settled(&client).await;
    let leaders = support::leaders(&client, name).await;
    (client, leaders)
}

/// Opens connections to the partitions' leaders, in turn; each comes with its partition.
async fn connect(cluster: &Cluster, leaders: &BTreeMap<u32, u32>) -> Vec<(u32, Wire)> {
    let mut connections = Vec::new();
    for partition in (0..PARTITIONS).cycle().take(usize::try_from(CONNECTIONS).unwrap()) {
        connections.push((partition, cluster.wire(leaders[&partition]).await));
    }
    connections
}

fn median(mut of: [u64; 3]) -> u64 {
    of.sort_unstable();
    of[1]
}

/// Returns the median difference between measurements of the same cluster.
fn noise([a, b, c]: [u64; 3]) -> u64 {
    median([a.abs_diff(b), b.abs_diff(c), c.abs_diff(a)])
}

/// Whether the median of `after` is at most `allowance` above that of `before`. Noise is tolerated only up to a bound,
/// or any result would pass on a noisy machine.
fn is_no_more(before: [u64; 3], after: [u64; 3], more: u64, noise_max: u64) -> bool {
    median(after) <= median(before) + more + noise(before).min(noise_max)
}

#[test]
fn noise_forgives_no_more_than_the_bound() {
    assert!(is_no_more([30, 30, 30], [35, 90, 0], 5, 5));
    assert!(!is_no_more([30, 30, 30], [36, 36, 36], 5, 5));
    assert!(is_no_more([30, 33, 90], [41, 41, 41], 5, 5), "median 33, noise 57 capped at 5, allowance 5");
    assert!(!is_no_more([30, 33, 90], [44, 44, 44], 5, 5));
    assert!(is_no_more([30, 33, 90], [44, 44, 44], 5, 50));
    assert_eq!(noise([30, 33, 90]), 57);
}

/// Parks a fetch that needs two records, and checks that only the second record wakes it. Returns the response's body.
async fn woken_by_the_second(wire: &mut Wire, producer: &Producer, record: &Record, fetch: Fetch) -> Bytes {
    let end = fetch.partitions[0].offset + 2;
    wire.first.sender.send(vec![Frame::new(2, fetch)]).await.unwrap();
    producer.send(record.clone()).await.unwrap().await.unwrap();

    let early = tokio::time::timeout(Duration::from_millis(300), wire.first.receiver.receive()).await;
    assert!(early.is_err(), "woken by the first of two records: {early:?}");

    producer.send(record.clone()).await.unwrap().await.unwrap();
    let answer = tokio::time::timeout(support::SOON, wire.first.receiver.receive())
        .await
        .expect("the fetch was not woken")
        .unwrap();
    let Message::Fetched(fetched) = &answer.message else { panic!("{answer:?}") };
    assert_eq!(fetched.partitions[0].high_watermark, end);
    answer.body()
}

fn fetch(topic: highwater::types::TopicId, partition: u32, offset: u64, wait_ms: u32) -> Fetch {
    let want = FetchPartition { topic, partition, offset, bytes_max: 0, from_follower: false };
    Fetch { wait_ms_max: wait_ms, partitions: vec![want], ..Fetch::default() }
}

#[test]
fn ten_thousand_waits_cost_next_to_nothing_and_wake_alone() {
    let _turn = support::turn();
    let parked = support::number("HIGHWATER_PARKED", 10_000);
    let time = support::number("HIGHWATER_IDLE_SECONDS", if cfg!(debug_assertions) { 4 } else { 45 });
    let time = Duration::from_secs(time.min(u64::from(WAIT_MS) / 1_000 - WAKING));
    // Three equal clusters: the first is idle, the second has connections, the third has fetches parked on as many.
    let [unasked, only_connected, cluster] = [(); 3].map(|()| Cluster::three(""));
    let runtime = support::runtime();
    runtime.block_on(async {
        let name = topic("orders");
        let _client = with_topic(&unasked, &name).await;
        let (_client, leaders) = with_topic(&only_connected, &name).await;
        let _connections = connect(&only_connected, &leaders).await;
        let (client, leaders) = with_topic(&cluster, &name).await;
        let id = client.topic(&name).await.unwrap().id;
        // Raft groups send heartbeats for five seconds after their last entry.
        tokio::time::sleep(Duration::from_secs(6)).await;

        let rss_before = rss(&cluster);
        let connections = connect(&cluster, &leaders).await;
        let rss_connected = rss(&cluster);
        let mut waits: BTreeMap<u32, Vec<Link>> = BTreeMap::new();
        let first_ends = tokio::time::Instant::now() + Duration::from_millis(WAIT_MS.into());
        for (partition, wire) in &connections {
            for _ in 0..parked / CONNECTIONS {
                let mut link = wire.connection.open().await.unwrap();
                link.sender.send(vec![Frame::new(1, fetch(id, *partition, 0, WAIT_MS))]).await.unwrap();
                waits.entry(*partition).or_default().push(link);
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let rss_parked = rss(&cluster);

        let [without, connected, with] = three_looks([&unasked, &only_connected, &cluster], time).await;
        let cpu = |looks: [Used; 3]| looks.map(|used| used.cpu_ms);
        let switches = |looks: [Used; 3]| looks.map(|used| used.voluntary);
        for (what, looks, rss) in
            [("idle", without, rss_before), ("connections", connected, rss_connected), ("parked", with, rss_parked)]
        {
            eprintln!(
                "{what:12} {:?} ms of CPU/s, {:?} voluntary and {:?} nonvoluntary switches/s, RSS {rss} KiB \
                 (three nodes)",
                cpu(looks),
                switches(looks),
                looks.map(|used| used.involuntary),
            );
        }

        let more_us = |before, after| 1_000.0 * (median(cpu(after)) as f64 - median(cpu(before)) as f64);
        eprintln!(
            "per connection {:.1} KiB and {:.1} us of CPU/s, per fetch {:.2} KiB and {:.2} us of CPU/s",
            rss_connected.saturating_sub(rss_before) as f64 / CONNECTIONS as f64,
            more_us(without, connected) / CONNECTIONS as f64,
            rss_parked.saturating_sub(rss_connected) as f64 / parked as f64,
            more_us(connected, with) / parked as f64,
        );
        eprintln!(
            "noise of the cluster alone: {} ms of CPU/s, {} voluntary switches/s; with connections: {} and {}",
            noise(cpu(without)),
            noise(switches(without)),
            noise(cpu(connected)),
            noise(switches(connected)),
        );

        // The baseline has the connections too; their own cost is printed above.
        assert!(
            is_no_more(cpu(connected), cpu(with), CPU_MS_MAX, CPU_MS_MAX),
            "{parked} parked fetches cost {:?} ms/s, {:?} without",
            cpu(with),
            cpu(connected)
        );

        // Apart from the connections' keep-alives, nothing wakes up for the fetches: they have no timers of their own
        // and are not polled, and their first deadline is far away.
        assert!(
            is_no_more(switches(connected), switches(with), SWITCHES_MAX, NOISE_SWITCHES_MAX),
            "{parked} parked fetches cause {:?} switches/s, {:?} without",
            switches(with),
            switches(connected)
        );

        // Fetches and connections together, against the idle cluster.
        let more_cpu = CPU_MS_MAX + CONNECTIONS_CPU_MS_MAX;
        let more_switches = SWITCHES_MAX + CONNECTIONS_SWITCHES_MAX;
        for (what, nobody, with, more, noise_max) in [
            ("ms of CPU/s", cpu(without), cpu(with), more_cpu, CPU_MS_MAX),
            ("switches/s", switches(without), switches(with), more_switches, NOISE_SWITCHES_MAX),
        ] {
            assert!(
                is_no_more(nobody, with, more, noise_max),
                "{parked} parked fetches on {CONNECTIONS} connections cost {with:?} {what}, {nobody:?} without"
            );
        }

        // A record wakes only the fetches of its partition.
        let begun = Instant::now();
        let producer = client.producer().linger(Duration::ZERO).build();
        producer.send(Record::new(name.clone(), "wake").partition(5)).await.unwrap().await.unwrap();
        let acked = begun.elapsed();
        let woken = waits.remove(&5).unwrap();
        let count = woken.len();
        for mut link in woken {
            let answer = tokio::time::timeout_at(first_ends, link.receiver.receive())
                .await
                .expect("the fetch was not woken")
                .unwrap();
            let Message::Fetched(fetched) = &answer.message else { panic!("{answer:?}") };
            assert_eq!(fetched.partitions[0].high_watermark, 1);
            assert!(!answer.body().is_empty());
        }
        eprintln!(
            "one record woke {count} fetches: acknowledged after {} ms, the last response after {} ms",
            acked.as_millis(),
            begun.elapsed().as_millis()
        );

        let mut others = 0;
        for mut link in waits.into_values().flatten() {
            let early = tokio::time::timeout(Duration::ZERO, link.receiver.receive()).await;
            assert!(early.is_err(), "woken without a record: {early:?}");
            others += 1;
        }
        assert_eq!(others + count as u64, parked / CONNECTIONS * CONNECTIONS);

        // A fetch returns empty at its deadline, and no earlier.
        let mut wire: Wire = cluster.wire(leaders[&0]).await;
        let begun = Instant::now();
        let answer = wire.ask(Frame::new(1, fetch(id, 0, 0, 700))).await;
        let waited = begun.elapsed();
        assert!(waited >= Duration::from_millis(700), "responded after only {waited:?}");
        assert!(answer.body().is_empty() && matches!(answer.message, Message::Fetched(_)), "{answer:?}");
        eprintln!("a wait of 700 ms took {} ms", waited.as_millis());

        // `records_min` and `bytes_min`: the fetch is woken by the batch that reaches the minimum, not by the first.
        let record = Record::new(name.clone(), "one").partition(0);
        let enough = Fetch { records_min: 2, ..fetch(id, 0, 0, WAIT_MS) };
        let two = woken_by_the_second(&mut wire, &producer, &record, enough).await;
        let bytes_min = u32::try_from(two.len()).unwrap();
        let enough = Fetch { bytes_min, ..fetch(id, 0, 2, WAIT_MS) };
        let again = woken_by_the_second(&mut wire, &producer, &record, enough).await;
        assert_eq!(again.len(), two.len(), "two batches of the same size");
    });
}

//! Parked fetches (long polls): their resource use, and which of them a record wakes.

use crate::support::{self, Cluster, RawConnection, ResourceUsage, topic};
use bytes::Bytes;
use highwater::{
    api::{Fetch, FetchPartition, Message},
    client::{Client, Producer, Record},
    limits,
    types::TopicName,
    wire::{Frame, FrameStream},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

const CONNECTIONS: u64 = 100;
const PARTITIONS: u32 = 12;
/// Wait of the fetches, longer than any wait of the test: a fetch with a response was woken and did not time out.
const WAIT_MS: u32 = limits::FETCH_WAIT_MS_MAX;
const _: () = assert!(WAIT_MS as u128 > support::WAIT_TIMEOUT.as_millis());
/// Seconds of that wait that are reserved for the wake-up checks after the measurement.
const WAKE_UP_RESERVE_S: u64 = 40;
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
fn cluster_usage(cluster: &Cluster) -> ResourceUsage {
    let all = cluster.nodes.iter().map(|node| support::resource_usage(node.pid()));
    all.fold(ResourceUsage { cpu_ms: 0, voluntary: 0, involuntary: 0 }, |a, b| ResourceUsage {
        cpu_ms: a.cpu_ms + b.cpu_ms,
        voluntary: a.voluntary + b.voluntary,
        involuntary: a.involuntary + b.involuntary,
    })
}

fn cluster_rss_kib(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| support::rss_kib(node.pid())).sum()
}

/// Measures each cluster's resource use per second. All are measured at once, so other programs disturb them alike.
async fn measure_usage(clusters: [&Cluster; 3], duration: Duration) -> [ResourceUsage; 3] {
    let before = clusters.map(cluster_usage);
    let started = Instant::now();
    tokio::time::sleep(duration).await;
    let after = clusters.map(cluster_usage);
    let seconds = started.elapsed().as_secs_f64();
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "estimates"
    )]
    let per_second = |n: u64| (n as f64 / seconds) as u64;
    [0, 1, 2].map(|n| {
        // The count of a thread that exits is lost.
        let rate = |field: fn(&ResourceUsage) -> u64| per_second(field(&after[n]).saturating_sub(field(&before[n])));
        ResourceUsage {
            cpu_ms: rate(|u| u.cpu_ms),
            voluntary: rate(|u| u.voluntary),
            involuntary: rate(|u| u.involuntary),
        }
    })
}

/// Takes three consecutive samples of each cluster, `duration` in total, since one may coincide with another program's
/// burst.
async fn sample_three_times(clusters: [&Cluster; 3], duration: Duration) -> [[ResourceUsage; 3]; 3] {
    let samples = [
        measure_usage(clusters, duration / 3).await,
        measure_usage(clusters, duration / 3).await,
        measure_usage(clusters, duration / 3).await,
    ];
    [0, 1, 2].map(|cluster| samples.map(|sample| sample[cluster]))
}

/// Creates the topic. Returns a client, and the leader of each partition.
async fn set_up_topic(cluster: &Cluster, name: &TopicName) -> (Client, BTreeMap<u32, u32>) {
    let client = cluster.client().await;
    support::create_topic(&client, name, PARTITIONS).await;
    support::wait_until_healthy(&client).await;
    let leaders = support::wait_for_leaders(&client, name).await;
    (client, leaders)
}

/// Opens connections to the partitions' leaders, in turn; each comes with its partition.
async fn connect(cluster: &Cluster, leaders: &BTreeMap<u32, u32>) -> Vec<(u32, RawConnection)> {
    let mut connections = Vec::new();
    for partition in (0..PARTITIONS).cycle().take(usize::try_from(CONNECTIONS).unwrap()) {
        connections.push((partition, cluster.connect_raw(leaders[&partition]).await));
    }
    connections
}

fn median(mut values: [u64; 3]) -> u64 {
    values.sort_unstable();
    values[1]
}

/// Returns the median difference between measurements of the same cluster.
fn noise([a, b, c]: [u64; 3]) -> u64 {
    median([a.abs_diff(b), b.abs_diff(c), c.abs_diff(a)])
}

/// Whether the median of `after` is at most `allowance` above that of `before`. Noise is tolerated only up to a bound,
/// or any result would pass on a noisy machine.
fn is_within_allowance(before: [u64; 3], after: [u64; 3], allowance: u64, noise_max: u64) -> bool {
    median(after) <= median(before) + allowance + noise(before).min(noise_max)
}

#[test]
fn resource_usage_comparison_tolerates_only_a_limited_amount_of_measurement_noise() {
    assert!(is_within_allowance([30, 30, 30], [35, 90, 0], 5, 5));
    assert!(!is_within_allowance([30, 30, 30], [36, 36, 36], 5, 5));
    assert!(is_within_allowance([30, 33, 90], [41, 41, 41], 5, 5), "median 33, noise 57 capped at 5, allowance 5");
    assert!(!is_within_allowance([30, 33, 90], [44, 44, 44], 5, 5));
    assert!(is_within_allowance([30, 33, 90], [44, 44, 44], 5, 50));
    assert_eq!(noise([30, 33, 90]), 57);
}

/// Parks a fetch that needs two records, and checks that only the second record wakes it. Returns the response's body.
async fn assert_woken_by_second_record(
    connection: &mut RawConnection,
    producer: &Producer,
    record: &Record,
    fetch: Fetch,
) -> Bytes {
    let end = fetch.partitions[0].offset + 2;
    connection.stream.sender.send(vec![Frame::new(2, fetch)]).await.unwrap();
    producer.send(record.clone()).await.unwrap().await.unwrap();

    let early = tokio::time::timeout(Duration::from_millis(300), connection.stream.receiver.receive()).await;
    assert!(early.is_err(), "woken by the first of two records: {early:?}");

    producer.send(record.clone()).await.unwrap().await.unwrap();
    let response = tokio::time::timeout(support::WAIT_TIMEOUT, connection.stream.receiver.receive())
        .await
        .expect("the fetch was not woken")
        .unwrap();
    let Message::Fetched(fetched) = &response.message else { panic!("{response:?}") };
    assert_eq!(fetched.partitions[0].high_watermark, end);
    response.body()
}

fn fetch_request(topic: highwater::types::TopicId, partition: u32, offset: u64, wait_ms: u32) -> Fetch {
    let fetch_partition = FetchPartition { topic, partition, offset, bytes_max: 0, from_follower: false };
    Fetch { wait_ms_max: wait_ms, partitions: vec![fetch_partition], ..Fetch::default() }
}

#[test]
fn ten_thousand_long_poll_fetches_are_cheap_and_wake_only_for_their_own_partition() {
    let _guard = support::run_exclusively();
    let parked = support::env_or("HIGHWATER_PARKED", 10_000);
    let duration = support::env_or("HIGHWATER_IDLE_SECONDS", if cfg!(debug_assertions) { 4 } else { 45 });
    let duration = Duration::from_secs(duration.min(u64::from(WAIT_MS) / 1_000 - WAKE_UP_RESERVE_S));
    // Three equal clusters: the first is idle, the second has connections, the third has fetches parked on as many.
    let [idle, only_connected, cluster] = [(); 3].map(|()| Cluster::start_three_nodes(""));
    let runtime = support::runtime();
    runtime.block_on(async {
        let name = topic("orders");
        let _client = set_up_topic(&idle, &name).await;
        let (_client, leaders) = set_up_topic(&only_connected, &name).await;
        let _connections = connect(&only_connected, &leaders).await;
        let (client, leaders) = set_up_topic(&cluster, &name).await;
        let id = client.topic(&name).await.unwrap().id;
        // Raft groups send heartbeats for five seconds after their last entry.
        tokio::time::sleep(Duration::from_secs(6)).await;

        let rss_before = cluster_rss_kib(&cluster);
        let connections = connect(&cluster, &leaders).await;
        let rss_connected = cluster_rss_kib(&cluster);
        let mut streams: BTreeMap<u32, Vec<FrameStream>> = BTreeMap::new();
        let first_deadline = tokio::time::Instant::now() + Duration::from_millis(WAIT_MS.into());
        for (partition, connection) in &connections {
            for _ in 0..parked / CONNECTIONS {
                let mut stream = connection.connection.open().await.unwrap();
                stream.sender.send(vec![Frame::new(1, fetch_request(id, *partition, 0, WAIT_MS))]).await.unwrap();
                streams.entry(*partition).or_default().push(stream);
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        let rss_parked = cluster_rss_kib(&cluster);

        let [without, connected, with] = sample_three_times([&idle, &only_connected, &cluster], duration).await;
        let cpu = |samples: [ResourceUsage; 3]| samples.map(|used| used.cpu_ms);
        let switches = |samples: [ResourceUsage; 3]| samples.map(|used| used.voluntary);
        for (label, samples, rss) in
            [("idle", without, rss_before), ("connections", connected, rss_connected), ("parked", with, rss_parked)]
        {
            eprintln!(
                "{label:12} {:?} ms of CPU/s, {:?} voluntary and {:?} nonvoluntary switches/s, RSS {rss} KiB \
                 (three nodes)",
                cpu(samples),
                switches(samples),
                samples.map(|used| used.involuntary),
            );
        }

        let extra_us = |before, after| 1_000.0 * (median(cpu(after)) as f64 - median(cpu(before)) as f64);
        eprintln!(
            "per connection {:.1} KiB and {:.1} us of CPU/s, per fetch {:.2} KiB and {:.2} us of CPU/s",
            rss_connected.saturating_sub(rss_before) as f64 / CONNECTIONS as f64,
            extra_us(without, connected) / CONNECTIONS as f64,
            rss_parked.saturating_sub(rss_connected) as f64 / parked as f64,
            extra_us(connected, with) / parked as f64,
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
            is_within_allowance(cpu(connected), cpu(with), CPU_MS_MAX, CPU_MS_MAX),
            "{parked} parked fetches cost {:?} ms/s, {:?} without",
            cpu(with),
            cpu(connected)
        );

        // Apart from the connections' keep-alives, nothing wakes up for the fetches: they have no timers of their own
        // and are not polled, and their first deadline is far away.
        assert!(
            is_within_allowance(switches(connected), switches(with), SWITCHES_MAX, NOISE_SWITCHES_MAX),
            "{parked} parked fetches cause {:?} switches/s, {:?} without",
            switches(with),
            switches(connected)
        );

        // Fetches and connections together, against the idle cluster.
        let cpu_allowance = CPU_MS_MAX + CONNECTIONS_CPU_MS_MAX;
        let switches_allowance = SWITCHES_MAX + CONNECTIONS_SWITCHES_MAX;
        for (label, baseline, with, allowance, noise_max) in [
            ("ms of CPU/s", cpu(without), cpu(with), cpu_allowance, CPU_MS_MAX),
            ("switches/s", switches(without), switches(with), switches_allowance, NOISE_SWITCHES_MAX),
        ] {
            assert!(
                is_within_allowance(baseline, with, allowance, noise_max),
                "{parked} parked fetches on {CONNECTIONS} connections cost {with:?} {label}, {baseline:?} without"
            );
        }

        // A record wakes only the fetches of its partition.
        let started = Instant::now();
        let producer = client.producer().linger(Duration::ZERO).build();
        producer.send(Record::new(name.clone(), "wake").partition(5)).await.unwrap().await.unwrap();
        let acked = started.elapsed();
        let woken = streams.remove(&5).unwrap();
        let count = woken.len();
        for mut stream in woken {
            let response = tokio::time::timeout_at(first_deadline, stream.receiver.receive())
                .await
                .expect("the fetch was not woken")
                .unwrap();
            let Message::Fetched(fetched) = &response.message else { panic!("{response:?}") };
            assert_eq!(fetched.partitions[0].high_watermark, 1);
            assert!(!response.body().is_empty());
        }
        eprintln!(
            "one record woke {count} fetches: acknowledged after {} ms, the last response after {} ms",
            acked.as_millis(),
            started.elapsed().as_millis()
        );

        let mut others = 0;
        for mut stream in streams.into_values().flatten() {
            let early = tokio::time::timeout(Duration::ZERO, stream.receiver.receive()).await;
            assert!(early.is_err(), "woken without a record: {early:?}");
            others += 1;
        }
        assert_eq!(others + count as u64, parked / CONNECTIONS * CONNECTIONS);

        // A fetch returns empty at its deadline, and no earlier.
        let mut connection: RawConnection = cluster.connect_raw(leaders[&0]).await;
        let started = Instant::now();
        let response = connection.request(Frame::new(1, fetch_request(id, 0, 0, 700))).await;
        let waited = started.elapsed();
        assert!(waited >= Duration::from_millis(700), "responded after only {waited:?}");
        assert!(response.body().is_empty() && matches!(response.message, Message::Fetched(_)), "{response:?}");
        eprintln!("a wait of 700 ms took {} ms", waited.as_millis());

        // `records_min` and `bytes_min`: the fetch is woken by the batch that reaches the minimum, not by the first.
        let record = Record::new(name.clone(), "one").partition(0);
        let request = Fetch { records_min: 2, ..fetch_request(id, 0, 0, WAIT_MS) };
        let two = assert_woken_by_second_record(&mut connection, &producer, &record, request).await;
        let bytes_min = u32::try_from(two.len()).unwrap();
        let request = Fetch { bytes_min, ..fetch_request(id, 0, 2, WAIT_MS) };
        let again = assert_woken_by_second_record(&mut connection, &producer, &record, request).await;
        assert_eq!(again.len(), two.len(), "two batches of the same size");
    });
}

//! The main use case: keyed lines go in through `produce` and out through two consumer groups, while each node is
//! killed in turn.

use crate::{
    gap::longest_gap,
    support::{self, ChildGuard, Cluster, RawConnection, format_seconds, topic, wait_until},
};
use bytes::Bytes;
use highwater::{
    api::{Fetch, FetchPartition},
    client::{Client, Consumer, Delivery, Record},
    types::{GroupName, Position, TopicName},
    wire::Frame,
};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead as _, BufReader, Read as _, Write as _},
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::sleep,
    time::{Duration, Instant},
};

const KEYS: u64 = 10_000;
const PARTITIONS: u32 = 12;
/// Coprime to `KEYS`: neighbours have different keys, and each key repeats after exactly `KEYS` lines.
const STRIDE: u64 = 7_919;
/// How long a node is paused before it is killed, so that requests to it are certainly in flight. Shorter than the
/// election timeout.
const PAUSE_BEFORE_KILL: Duration = Duration::from_millis(300);
/// Interval between checks of the consumer groups' membership.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Delay between the acknowledgement of a probe's record and its next send.
const SEND_INTERVAL: Duration = Duration::from_millis(20);

fn key(line: u64) -> u64 {
    line * STRIDE % KEYS
}

fn key_text(line: u64) -> String {
    format!("key-{:05}", key(line))
}

/// Returns a value of at least 100 bytes that encodes the line number.
fn value(line: u64) -> String {
    format!(
        "{line:012} {}",
        ["the tide comes in and goes out again; what it wrote on the sand is gone, ", "what is above the mark stays: "]
            [..]
            .concat()
            .repeat(1 + usize::try_from(line % 3).unwrap())
    )
}

/// A record as it was delivered to a consumer group member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DeliveredLine {
    member: u32,
    partition: u32,
    offset: u64,
    line: u64,
    redelivered: bool,
    at: Instant,
}

/// Returns a record's line number, and checks that its key and value match that line exactly.
fn verify_line(key: &[u8], found: &[u8]) -> u64 {
    let number = std::str::from_utf8(&found[..12]).unwrap().parse().unwrap();
    assert_eq!(found, value(number).as_bytes(), "the value of line {number}");
    assert_eq!(key, key_text(number).as_bytes(), "the key of line {number}");
    number
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Verdict {
    lost: u64,
    duplicated: u64,
    reordered: u64,
}

/// Compares the log with what was sent: the lines of each key must appear once, in input order.
fn check_log(logs: &BTreeMap<u32, Vec<(u64, u64)>>, lines: u64) -> Verdict {
    let mut verdict = Verdict::default();
    let mut seen = BTreeSet::new();
    let mut last = BTreeMap::new();
    for (offset, (at, line)) in logs.values().flat_map(|log| (0..).zip(log)) {
        assert_eq!(offset, *at, "offsets are dense");
        verdict.duplicated += u64::from(!seen.insert(*line));
        verdict.reordered += u64::from(last.insert(key(*line), *line).is_some_and(|before| before > *line));
    }

    verdict.lost = (0..lines).filter(|line| !seen.contains(line)).count() as u64;
    verdict
}

#[test]
fn checker_of_stored_records_detects_loss_duplication_and_reordering() {
    let log = |lines: &[u64]| BTreeMap::from([(0, (0..).zip(lines.iter().copied()).collect())]);
    assert_eq!(check_log(&log(&[0, 1, KEYS]), 2), Verdict::default());
    assert_eq!(check_log(&log(&[KEYS, 1, 0]), 2), Verdict { reordered: 1, ..Verdict::default() });
    assert_eq!(check_log(&log(&[0, 0]), 2), Verdict { lost: 1, duplicated: 1, ..Verdict::default() });
}

/// A consumer group's deliveries, compared with the log.
#[derive(Debug, Default, PartialEq, Eq)]
struct GroupVerdict {
    /// Number of repeated deliveries, to any member.
    repeated: u64,
    /// Number of those that were marked as redelivered.
    marked: u64,
    /// Descriptions of the violations.
    violations: Vec<String>,
}

/// The earliest possible time of some membership changes, and their number.
type MembershipChange = (Instant, u64);

/// Checks that deliveries have no gaps, are in order and match the log, and that a record is repeated at most once per
/// earlier membership change. `deliveries` is in order across all members, since partitions move between members; the
/// order within a partition is also the order of each of its keys.
fn check_deliveries(
    deliveries: &[DeliveredLine],
    logs: &BTreeMap<u32, Vec<(u64, u64)>>,
    changes: &[MembershipChange],
) -> GroupVerdict {
    let mut verdict = GroupVerdict::default();
    let mut seen: BTreeMap<(u32, u64), u64> = BTreeMap::new();
    let mut last: BTreeMap<u32, DeliveredLine> = BTreeMap::new();
    for delivery in deliveries {
        let in_log = logs[&delivery.partition].get(usize::try_from(delivery.offset).unwrap());
        if in_log != Some(&(delivery.offset, delivery.line)) {
            verdict.violations.push(format!("{delivery:?}, but the log has {in_log:?}"));
        }

        let times = seen.entry((delivery.partition, delivery.offset)).or_default();
        if *times > 0 {
            verdict.repeated += 1;
            verdict.marked += u64::from(delivery.redelivered);
            let changed: u64 = changes.iter().filter(|(at, _)| *at < delivery.at).map(|(_, times)| times).sum();
            if *times > changed {
                verdict.violations.push(format!(
                    "{delivery:?} was repeated after {times} deliveries and {changed} membership changes"
                ));
            }
        } else if let Some(before) = last.insert(delivery.partition, *delivery)
            && before.offset > delivery.offset
        {
            verdict.violations.push(format!("{delivery:?} was delivered after {before:?}"));
        }
        *times += 1;
    }

    let all: BTreeSet<(u32, u64)> =
        logs.iter().flat_map(|(p, log)| log.iter().map(|(offset, _)| (*p, *offset))).collect();
    let missing = support::missing(&all, &seen.into_keys().collect());
    verdict
        .violations
        .extend(missing.iter().map(|(partition, offset)| format!("{partition}/{offset} was never delivered")));
    verdict
}

#[test]
fn checker_of_consumer_deliveries_detects_gaps_reordering_and_duplicates_without_a_rebalance() {
    // Lines of one key, at the offsets 0 to 2.
    let logs = BTreeMap::from([(0, (0..3).map(|offset| (offset, offset * KEYS)).collect())]);
    let started = Instant::now();
    let after = |ms| started + Duration::from_millis(ms);
    let delivered = |member, offset, redelivered| DeliveredLine {
        member,
        partition: 0,
        offset,
        line: offset * KEYS,
        redelivered,
        at: after(10),
    };
    let check_with = |delivered: &[DeliveredLine], changes: &[MembershipChange]| {
        let GroupVerdict { repeated, marked, violations } = check_deliveries(delivered, &logs, changes);
        (repeated, marked, violations.len())
    };
    let check = |delivered: &[DeliveredLine]| check_with(delivered, &[(after(0), 1)]);
    let [first, second, third] = [0, 1, 2].map(|offset| delivered(0, offset, false));

    assert_eq!(check(&[first, second, third]), (0, 0, 0));
    assert_eq!(check(&[first, delivered(1, 2, false), second]), (0, 0, 1), "order is checked across members");
    assert_eq!(check(&[first, second, third, delivered(1, 1, true)]), (1, 1, 0));
    assert_eq!(check(&[first, second, third, delivered(1, 1, false)]), (1, 0, 0));
    assert_eq!(
        check(&[first, third, delivered(1, 1, true)]),
        (0, 0, 1),
        "a first delivery is out of order despite its flag"
    );
    assert_eq!(check(&[first, third]), (0, 0, 1), "a record is missing");
    assert_eq!(check(&[first, second, DeliveredLine { line: 1, ..third }]), (0, 0, 1), "a record differs from the log");

    let repeated = [first, second, third, delivered(1, 1, true)];
    assert_eq!(check_with(&repeated, &[]), (1, 1, 1), "repeated without a membership change");
    assert_eq!(check_with(&repeated, &[(after(20), 1)]), (1, 1, 1), "repeated before the membership change");
    let twice = [first, second, third, delivered(1, 1, true), delivered(0, 1, true)];
    assert_eq!(check(&twice), (2, 2, 1), "one membership change allows only one repeat");
    assert_eq!(check_with(&twice, &[(after(0), 2)]), (2, 2, 0));

    assert_eq!(membership_changes(&[(after(0), 3), (after(5), 3), (after(9), 5), (after(12), 5)]), [(after(5), 2)]);
}

/// A sample of a consumer group: the time of the request, and the generation in the response. The generation counts
/// members that join, leave and time out, and the resulting reassignments.
type GenerationSample = (Instant, u64);

/// Samples the consumer groups until `stop` is set, and once more.
async fn sample_generations(
    client: Client,
    groups: [GroupName; 2],
    samples: Arc<Mutex<[Vec<GenerationSample>; 2]>>,
    stop: Arc<AtomicBool>,
) {
    loop {
        let last = stop.load(Relaxed);
        for (n, group) in groups.iter().enumerate() {
            let requested_at = Instant::now();
            if let Ok(details) = client.admin().describe_group(group).await {
                samples.lock()[n].push((requested_at, details.generation.0));
            }
        }
        if last {
            return;
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Derives membership changes from consecutive samples that differ; each happened after the first sample's request.
fn membership_changes(samples: &[GenerationSample]) -> Vec<MembershipChange> {
    let differ = samples.windows(2).filter(|pair| pair[0].1 < pair[1].1);
    differ.map(|pair| (pair[0].0, pair[1].1 - pair[0].1)).collect()
}

/// Writes to one partition, one record after the other.
#[derive(Default)]
struct Probe {
    sent: AtomicU64,
    acks: Mutex<Vec<Instant>>,
}

impl Probe {
    async fn run(self: Arc<Self>, client: Client, name: TopicName, partition: u32, stop: Arc<AtomicBool>) {
        let producer = client.producer().linger(Duration::ZERO).build();
        while !stop.load(Relaxed) {
            let record = Record::new(name.clone(), Bytes::from_static(&[b'x'; 1_024])).partition(partition);
            let receipt = producer.send(record).await.unwrap();
            self.sent.fetch_add(1, Relaxed);
            receipt.await.unwrap();
            self.acks.lock().push(Instant::now());
            tokio::time::sleep(SEND_INTERVAL).await;
        }
    }

    fn last_ack(&self) -> Option<Instant> {
        self.acks.lock().last().copied()
    }

    /// Whether a record is in flight, and none has been acknowledged since `at`.
    fn is_waiting_since(&self, at: Instant) -> bool {
        let acks = self.acks.lock();
        self.sent.load(Relaxed) > acks.len() as u64 && acks.last().is_some_and(|last| *last < at)
    }
}

/// Writes lines to the stdin of `produce`: at a steady rate until all kills are done, then at full speed.
fn feed_lines(mut pipe: std::process::ChildStdin, lines: u64, fed: &AtomicU64, killed: &AtomicBool) {
    let steady = lines / 60;
    let tenth = Duration::from_millis(100);
    for line in 0..lines {
        writeln!(pipe, "{}|{}", key_text(line), value(line)).unwrap();
        fed.store(line + 1, Relaxed);
        let remaining = lines - line;
        let chunk = if remaining * 4 > lines { (steady / 10).max(1) } else { 20 };
        if !killed.load(Relaxed) && line % chunk == 0 {
            pipe.flush().unwrap();
            sleep(tenth);
        }
    }
}

/// Collects the output of `consume -o json`, the only member of its consumer group.
fn collect_cli_output(stdout: std::process::ChildStdout, collected: &Mutex<Vec<DeliveredLine>>) {
    for line in BufReader::new(stdout).lines() {
        let line = line.unwrap();
        let record: serde_json::Value = serde_json::from_str(&line).unwrap();
        let text = |name: &str| record[name].as_str().unwrap_or_default().to_owned();
        let delivery = DeliveredLine {
            member: 0,
            partition: u32::try_from(record["partition"].as_u64().unwrap()).unwrap(),
            offset: record["offset"].as_u64().unwrap(),
            line: verify_line(text("key").as_bytes(), text("value").as_bytes()),
            redelivered: record["redelivered"].as_bool().unwrap(),
            at: Instant::now(),
        };
        collected.lock().push(delivery);
    }
}

fn delivered_line(member: u32, record: &Delivery) -> DeliveredLine {
    DeliveredLine {
        member,
        partition: record.partition,
        offset: record.offset,
        line: verify_line(record.key.as_deref().unwrap(), record.value.as_deref().unwrap()),
        redelivered: record.redelivered,
        at: Instant::now(),
    }
}

/// Runs a consumer group member. It stores its records before it polls again, and only then may the partition move to
/// another member, so the shared list is in delivery order.
async fn run_member(
    mut consumer: Consumer,
    member: u32,
    collected: Arc<Mutex<Vec<DeliveredLine>>>,
    stop: Arc<AtomicBool>,
) {
    while !stop.load(Relaxed) {
        let records = consumer.poll(Duration::from_millis(200)).await.unwrap();
        let records: Vec<DeliveredLine> = records.iter().map(|record| delivered_line(member, record)).collect();
        collected.lock().extend(records);
    }
    consumer.close().await.unwrap();
}

async fn read_all(client: &Client, name: &TopicName) -> BTreeMap<u32, Vec<(u64, u64)>> {
    let ends = client.admin().list_offsets(name, Position::Latest).await.unwrap();
    let mut logs: BTreeMap<u32, Vec<(u64, u64)>> = ends.keys().map(|partition| (*partition, Vec::new())).collect();
    let on_record = |record: Delivery| {
        let delivery = delivered_line(0, &record);
        logs.get_mut(&delivery.partition).unwrap().push((delivery.offset, delivery.line));
    };
    support::read_to_offsets(client, name, &ends, on_record).await;
    logs
}

#[test]
fn produced_records_are_stored_once_and_in_order_while_nodes_are_killed_one_by_one() {
    let _guard = support::run_exclusively();
    let lines = support::env_or("HIGHWATER_LINES", if cfg!(debug_assertions) { 100_000 } else { 1_000_000 });
    let mut cluster =
        Cluster::start_three_nodes("\n[log]\nwal_file_bytes = 16_777_216\nfree_bytes_min = 134_217_728\n");
    let runtime = support::runtime();
    let client = runtime.block_on(cluster.client());
    let name = topic("lines");
    let probes = topic("probes");
    runtime.block_on(async {
        support::create_topic(&client, &name, PARTITIONS).await;
        support::create_topic(&client, &probes, PARTITIONS).await;
        support::wait_until_healthy(&client).await;
    });

    // One consumer group has two library members; the other has one command-line member.
    let stop = Arc::new(AtomicBool::new(false));
    let pair: Arc<Mutex<Vec<DeliveredLine>>> = Arc::default();
    let members: Vec<_> = (0..2)
        .map(|member| {
            let consumer = runtime.block_on(async {
                let builder = cluster.client().await.consumer().start(Position::Earliest);
                builder.subscribe("pair".parse().unwrap(), [name.clone()]).await.unwrap()
            });
            runtime.spawn(run_member(consumer, member, pair.clone(), stop.clone()))
        })
        .collect();

    let single: Arc<Mutex<Vec<DeliveredLine>>> = Arc::default();
    let mut command = cluster.command(&["-o", "json", "consume", "lines", "-g", "alone", "--follow"]);
    let mut consuming = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
    let stdout = consuming.0.stdout.take().unwrap();
    let collected = single.clone();
    let reading = std::thread::spawn(move || collect_cli_output(stdout, &collected));

    let generation = |group: &str| {
        let details = runtime.block_on(client.admin().describe_group(&group.parse().unwrap()));
        details.ok().filter(|d| d.partitions.iter().filter(|p| p.member.is_some()).count() == PARTITIONS as usize)
    };
    wait_until("the group of one has all partitions", || generation("alone"));
    wait_until("two members share the partitions", || generation("pair").filter(|d| d.members.len() == 2));

    let groups = ["pair", "alone"].map(|group| group.parse().unwrap());
    let samples: Arc<Mutex<[Vec<GenerationSample>; 2]>> = Arc::default();
    let stop_sampling = Arc::<AtomicBool>::default();
    let watched = samples.clone();
    let watching = runtime.spawn(sample_generations(client.clone(), groups, watched, stop_sampling.clone()));
    wait_until("both consumer groups have been sampled", || {
        samples.lock().iter().all(|samples| !samples.is_empty()).then_some(())
    });

    let probing: Vec<Arc<Probe>> = (0..PARTITIONS).map(|_| Arc::default()).collect();
    let writers: Vec<_> = (0..PARTITIONS)
        .zip(&probing)
        .map(|(partition, probe)| {
            runtime.spawn(probe.clone().run(client.clone(), probes.clone(), partition, stop.clone()))
        })
        .collect();

    let started = Instant::now();
    let mut command = cluster.command(&["produce", "lines", "--key-separator", "|"]);
    let mut producing = ChildGuard(command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let pipe = producing.0.stdin.take().unwrap();
    let fed = Arc::new(AtomicU64::new(0));
    let killed = Arc::new(AtomicBool::new(false));
    let counted = fed.clone();
    let all_killed = killed.clone();
    let feeding = std::thread::spawn(move || feed_lines(pipe, lines, &counted, &all_killed));
    wait_until("lines are being consumed", || (single.lock().len() > 1_000).then_some(()));

    let mut kills = Vec::new();
    for victim in 1..=3 {
        let led_of = |name: &TopicName| -> BTreeSet<u32> {
            let leaders = runtime.block_on(support::wait_for_leaders(&client, name));
            leaders.into_iter().filter(|(_, node)| *node == victim).map(|(partition, _)| partition).collect()
        };
        let (led, probed) = wait_until(&format!("node {victim} leads partitions of both topics"), || {
            let led = led_of(&name);
            let probed = led_of(&probes);
            (!led.is_empty() && !probed.is_empty()).then_some((led, probed))
        });

        let polls = runtime.block_on(park_fetches(&cluster, &client, victim, &name, &led));
        cluster.node(victim).signal(Signal::STOP);
        // Acknowledgements that it sent before have arrived by then.
        sleep(PAUSE_BEFORE_KILL / 2);
        let paused_at = Instant::now();
        sleep(PAUSE_BEFORE_KILL / 2);
        let produces =
            probed.iter().filter(|partition| probing[**partition as usize].is_waiting_since(paused_at)).count();
        let fetches = runtime.block_on(count_pending(polls));

        let at = Instant::now();
        cluster.kill(victim);
        assert!(produces > 0 && fetches > 0, "node {victim}: {produces} produces and {fetches} fetches in flight");
        let line = fed.load(Relaxed);

        cluster.start(victim);
        cluster.wait_until_ready();
        runtime.block_on(support::wait_until_healthy(&client));
        eprintln!(
            "kill of node {victim} at line {line}: led {} of {PARTITIONS} and {} probes, {produces} produces and \
             {fetches} fetches in flight; healthy again after {}",
            led.len(),
            probed.len(),
            format_seconds(at.elapsed()),
        );

        for partition in &probed {
            let probe = &probing[*partition as usize];
            wait_until("a probe is acknowledged again", || probe.last_ack().filter(|last| *last > at));
        }
        kills.push((victim, probed, (at, Instant::now())));
    }

    killed.store(true, Relaxed);
    feeding.join().unwrap();
    let status = wait_until("produce exits", || producing.0.try_wait().unwrap());
    let mut stderr = String::new();
    producing.0.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
    assert!(status.success(), "produce: {status}\n{stderr}");
    eprintln!("produce: {} ({} in all)", stderr.trim(), format_seconds(started.elapsed()));

    for (victim, probed, times) in kills {
        assert!(!probed.is_empty(), "node {victim} led no probe: no write gap can be measured");
        let gaps = probed.iter().map(|partition| longest_gap(&probing[*partition as usize].acks, times));
        let gap = gaps.max().unwrap_or_default();
        eprintln!(
            "write gap of the kill of node {victim}: {}, {} of it before the kill, while it was paused",
            format_seconds(gap),
            format_seconds(PAUSE_BEFORE_KILL)
        );
    }

    let logs = runtime.block_on(read_all(&client, &name));
    let verdict = check_log(&logs, lines);
    eprintln!("log: {lines} lines sent, {verdict:?}");
    assert_eq!(verdict, Verdict::default());

    let has_all = |deliveries: &Mutex<Vec<DeliveredLine>>| {
        let deliveries = deliveries.lock();
        let distinct =
            || deliveries.iter().map(|delivery| (delivery.partition, delivery.offset)).collect::<BTreeSet<_>>().len();
        (deliveries.len() as u64 >= lines && distinct() as u64 >= lines).then_some(())
    };
    wait_until("the group of one has received all records", || has_all(&single));
    wait_until("the group of two has received all records", || has_all(&pair));
    wait_until("the group of two has all partitions assigned", || generation("pair"));
    wait_until("the group of one has all partitions assigned", || generation("alone"));

    // Membership changes caused by the members' shutdown are not counted.
    stop_sampling.store(true, Relaxed);
    runtime.block_on(watching).unwrap();
    stop.store(true, Relaxed);
    for task in members.into_iter().chain(writers) {
        runtime.block_on(task).unwrap();
    }
    consuming.signal(Signal::INT);
    assert!(consuming.wait_for_exit("the member of the group of one exits").success());
    reading.join().unwrap();

    let pair = pair.lock();
    let single = single.lock();
    let shares = [0, 1].map(|member| pair.iter().filter(|delivery| delivery.member == member).count());
    assert!(shares.iter().all(|share| *share > 0), "both members receive records: {shares:?}");

    let samples = samples.lock();
    for (name, deliveries, samples) in [("two", &pair, &samples[0]), ("one", &single, &samples[1])] {
        let changes = membership_changes(samples);
        let GroupVerdict { repeated, marked: stderr, violations } = check_deliveries(deliveries, &logs, &changes);
        eprintln!(
            "group of {name}: {} records, {repeated} repeated, {stderr} marked as such, generation {} -> {} in {} samples",
            deliveries.len(),
            samples[0].1,
            samples[samples.len() - 1].1,
            samples.len()
        );
        assert!(
            violations.is_empty(),
            "group of {name}: {} violations, {:#?}",
            violations.len(),
            &violations[..violations.len().min(10)]
        );
        assert_eq!(stderr, repeated, "group of {name}: every repeat is marked as redelivered");
        assert!(
            repeated == 0 || !changes.is_empty(),
            "group of {name}: {repeated} repeats without a membership change"
        );
    }
    eprintln!("records per member of the group of two: {shares:?}");
}

/// Parks a fetch at the end of each of these partitions on the node.
async fn park_fetches(
    cluster: &Cluster,
    client: &Client,
    node: u32,
    name: &TopicName,
    partitions: &BTreeSet<u32>,
) -> Vec<RawConnection> {
    let id = client.topic(name).await.unwrap().id;
    let ends = client.admin().list_offsets(name, Position::Latest).await.unwrap();
    let mut connections = Vec::new();
    for partition in partitions {
        let mut connection = cluster.connect_raw(node).await;
        let fetch_partition = FetchPartition {
            topic: id,
            partition: *partition,
            offset: ends[partition],
            bytes_max: 0,
            from_follower: false,
        };
        let fetch =
            Fetch { wait_ms_max: 60_000, records_min: u32::MAX, partitions: vec![fetch_partition], ..Fetch::default() };
        connection.stream.sender.send(vec![Frame::new(1, fetch)]).await.unwrap();
        connections.push(connection);
    }
    connections
}

/// Counts the connections that have received no response.
async fn count_pending(connections: Vec<RawConnection>) -> usize {
    let mut waiting = 0;
    for mut connection in connections {
        let response = tokio::time::timeout(Duration::from_millis(1), connection.stream.receiver.receive()).await;
        waiting += usize::from(response.is_err());
    }
    waiting
}

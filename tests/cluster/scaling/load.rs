//! Clients of both protocols that run throughout the test, and check that they see no error, loss or duplicate.
//!
//! Each record's value is `PRODUCER NUMBER`, followed by padding. A producer numbers its records from 0.

use crate::support::{ChildGuard, format_seconds, wait_until_async};
use highwater::{Client, Delivery, Failure, GroupName, Position, Record, TopicName};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::task::JoinHandle;

pub(super) const ORDERS: TopicName = TopicName::from_static("orders");
pub(super) const DEAD_LETTERS: TopicName = TopicName::from_static("orders.shipping.dead");
/// A consumer group.
pub(super) const BILLING: GroupName = GroupName::from_static("billing");
/// A work queue.
pub(super) const SHIPPING: GroupName = GroupName::from_static("shipping");
pub(super) const PARTITIONS: u32 = 6;

/// The delay between two records of a producer.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Workers dead-letter the records whose number is a multiple of this.
const DEAD_LETTER_INTERVAL: u64 = 10;

/// The numbers of the records that a client has seen, by producer.
#[derive(Clone, Default)]
pub(super) struct Seen(Arc<Mutex<BTreeMap<String, Vec<u64>>>>);

impl Seen {
    /// Records a value, and returns its number.
    pub(super) fn add(&self, value: &[u8]) -> u64 {
        let mut words = str::from_utf8(value).unwrap().split(' ');
        let producer = words.next().unwrap();
        let number = words.next().unwrap().parse().unwrap();
        self.0.lock().entry(producer.to_owned()).or_default().push(number);
        number
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().values().map(Vec::len).sum()
    }

    /// Asserts that these are exactly the records of `sent`, in any order.
    pub(super) fn assert_equals(&self, sent: &Self, client: &str) {
        let mut differences = BTreeMap::new();
        for (records, weight) in [(self, 1), (sent, -1)] {
            for (producer, numbers) in &*records.0.lock() {
                numbers
                    .iter()
                    .for_each(|number| *differences.entry((producer.clone(), *number)).or_insert(0) += weight);
            }
        }
        let differences: Vec<_> = differences.into_iter().filter(|(_, surplus)| *surplus != 0).take(20).collect();
        assert!(differences.is_empty(), "{client}: lost (-1) or duplicated (1) records: {differences:?}");
    }

    fn dead_letters(&self) -> Self {
        let mut records = self.0.lock().clone();
        records.values_mut().for_each(|numbers| numbers.retain(|number| number.is_multiple_of(DEAD_LETTER_INTERVAL)));
        Self(Arc::new(Mutex::new(records)))
    }
}

/// The padding keeps records from waiting in kcat's input buffer.
pub(super) fn value(producer: &str, number: u64) -> String {
    format!("{producer} {number} {:.<500}", "")
}

/// The running clients.
#[derive(Default)]
pub(super) struct Load {
    sent: Seen,
    stop_producing: Arc<AtomicBool>,
    stop_consuming: Arc<AtomicBool>,
    producers: Vec<JoinHandle<()>>,
    consumers: Vec<JoinHandle<()>>,
    /// What the group, the workers and the consumer of dead letters have seen.
    consumed: Seen,
    worked: Seen,
    dead_letters: Seen,
    /// kcat's consumer and its output, if kcat is installed.
    kcat: Option<(ChildGuard, PathBuf)>,
}

impl Load {
    /// Starts all clients. The Kafka clients write their output to `directory`.
    pub(super) async fn start(client: &Client, kafka_address: &str, directory: &Path) -> Self {
        let mut load = Self::default();
        load.start_producer(client, "native-1");
        load.start_producer(client, "native-2");

        let member = client.consumer().start(Position::Earliest).subscribe(BILLING, [ORDERS]).await.unwrap();
        load.start_consumer(member, load.consumed.clone());
        let follower = client.consumer().follow([DEAD_LETTERS], Position::Earliest).await.unwrap();
        load.start_consumer(follower, load.dead_letters.clone());
        load.start_worker(client);
        load.start_worker(client);

        match Command::new("kcat").arg("-V").output() {
            Ok(_) => load.start_kcat(kafka_address, directory),
            Err(_) => eprintln!("not run: Kafka clients; kcat is not installed"),
        }
        load
    }

    fn start_producer(&mut self, client: &Client, name: &'static str) {
        let producer = client.producer().build();
        let sent = self.sent.clone();
        let stop = self.stop_producing.clone();
        self.producers.push(tokio::spawn(async move {
            let mut receipts = Vec::new();
            for number in (0..).take_while(|_| !stop.load(Relaxed)) {
                let value = value(name, number);
                sent.add(value.as_bytes());
                let record = Record::new(ORDERS, value).partition(u32::try_from(number).unwrap() % PARTITIONS);
                let sent_at = Instant::now();
                let receipt = producer.send(record).await.unwrap();
                receipts.push(tokio::spawn(async move { receipt.await.map(|_| sent_at.elapsed()) }));
                tokio::time::sleep(SEND_INTERVAL).await;
            }

            let mut longest = Duration::ZERO;
            for receipt in receipts {
                longest = longest.max(receipt.await.unwrap().unwrap());
            }
            eprintln!("{name}: longest wait for an acknowledgement: {}", format_seconds(longest));
            producer.close().await.unwrap();
        }));
    }

    fn start_consumer(&mut self, mut consumer: highwater::Consumer, seen: Seen) {
        let stop = self.stop_consuming.clone();
        self.consumers.push(tokio::spawn(async move {
            while !stop.load(Relaxed) {
                for record in consumer.poll(Duration::from_millis(100)).await.unwrap() {
                    seen.add(&record.value.unwrap());
                }
            }
            consumer.close().await.unwrap();
        }));
    }

    fn start_worker(&mut self, client: &Client) {
        let seen = self.worked.clone();
        let work = move |job: Delivery| {
            let is_dead = seen.add(&job.value.unwrap()).is_multiple_of(DEAD_LETTER_INTERVAL);
            std::future::ready(if is_dead { Err(Failure::dead("invalid order")) } else { Ok(()) })
        };
        let worker = client.worker(SHIPPING).concurrency(128);
        let stop = self.stop_consuming.clone();
        self.consumers.push(tokio::spawn(async move {
            tokio::select! {
                result = worker.run(work) => panic!("the worker has stopped: {result:?}"),
                () = async { while !stop.load(Relaxed) { tokio::time::sleep(SEND_INTERVAL).await } } => {}
            }
        }));
    }

    fn start_kcat(&mut self, address: &str, directory: &Path) {
        // Without -E, kcat exits when its last open connection is closed.
        let kcat = |args: &[&str]| {
            let mut command = Command::new("kcat");
            command.args(["-E", "-q", "-b", address]).args(args);
            command
        };

        let output = directory.join("kcat.out");
        let mut consumer = kcat(&["-u", "-X", "auto.offset.reset=earliest", "-G", "audit", ORDERS.as_str()]);
        consumer.stdout(fs::File::create(&output).unwrap());
        self.kcat = Some((ChildGuard(consumer.spawn().unwrap()), output));

        let mut producer = kcat(&["-P", "-X", "enable.idempotence=true", "-t", ORDERS.as_str()]);
        let mut producer = ChildGuard(producer.stdin(Stdio::piped()).spawn().unwrap());
        let sent = self.sent.clone();
        let stop = self.stop_producing.clone();
        self.producers.push(tokio::spawn(async move {
            let mut input = producer.0.stdin.take().unwrap();
            for number in (0..).take_while(|_| !stop.load(Relaxed)) {
                let value = value("kcat", number);
                sent.add(value.as_bytes());
                tokio::task::block_in_place(|| writeln!(input, "{value}")).unwrap();
                tokio::time::sleep(SEND_INTERVAL).await;
            }
            drop(input);
            let status = tokio::task::block_in_place(|| producer.wait_for_exit("kcat has sent all records"));
            assert!(status.success(), "kcat failed to deliver records: {status}");
        }));
    }

    /// Returns what each kind of consumer has seen, with what it must see in the end.
    fn progress(&mut self) -> Vec<(&'static str, Seen, Seen)> {
        let mut progress = vec![
            ("consumer group", self.consumed.clone(), self.sent.clone()),
            ("workers", self.worked.clone(), self.sent.clone()),
            ("dead letters", self.dead_letters.clone(), self.sent.dead_letters()),
        ];
        if let Some((process, output)) = &mut self.kcat {
            assert_eq!(process.0.try_wait().unwrap(), None, "kcat's consumer has exited");
            let seen = Seen::default();
            let output = fs::read_to_string(output).unwrap();
            output
                .split_inclusive('\n')
                .filter(|line| line.ends_with('\n'))
                .for_each(|line| _ = seen.add(line.as_bytes()));
            progress.push(("kcat", seen, self.sent.clone()));
        }
        progress
    }

    /// Waits until each kind of consumer has seen as many records as it must have seen of those sent so far.
    pub(super) async fn wait_for_consumers(&mut self) {
        let expected: Vec<usize> = self.progress().iter().map(|(_, _, sent)| sent.count().max(1)).collect();
        for (index, expected) in expected.into_iter().enumerate() {
            let (name, seen, _) = &self.progress()[index];
            let condition = format!("{name}: {expected} records, {} of them before the wait", seen.count());
            wait_until_async(&condition, || {
                assert!(
                    !self.consumers.iter().chain(&self.producers).any(JoinHandle::is_finished),
                    "a client has failed"
                );
                std::future::ready((self.progress()[index].1.count() >= expected).then_some(()))
            })
            .await;
        }
    }

    /// Stops the clients, checks that each has seen every record once, and returns the records.
    pub(super) async fn finish(mut self) -> Seen {
        self.stop_producing.store(true, Relaxed);
        for producer in self.producers.drain(..) {
            producer.await.unwrap();
        }
        self.wait_for_consumers().await;
        self.stop_consuming.store(true, Relaxed);
        for consumer in self.consumers.drain(..) {
            consumer.await.unwrap();
        }

        for (name, seen, sent) in self.progress() {
            seen.assert_equals(&sent, name);
        }
        self.sent
    }
}

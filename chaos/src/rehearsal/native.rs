//! The native clients: a stream, the service's orders, and the harness's workloads of jobs and transactions.

use super::{RETRY_DELAY, Rehearsal, ledger::Workload, service::ORDERS};
use futures_util::future::join_all;
use highwater::{Client, GroupName, Position, Record, TopicName, types::QueueMode};
use highwater_checker::history::{EventKind, TransactionEvent, UNKNOWN_EPOCH};
use highwater_harness::{
    jobs::{self, QueueHarness, QueueWorkload},
    transactions::{self, parse_ids},
};
use highwater_raft::env::Env;
use std::{cell::Cell, rc::Rc, time::Duration};
use tokio::time::sleep;

pub(super) const STREAM: TopicName = TopicName::from_static("stream");
const STREAM_PARTITIONS: u32 = 3;
const READERS: GroupName = GroupName::from_static("readers");
/// A producer's pause after each record.
const PAUSE: Duration = Duration::from_millis(400);
const MARKER_PREFIX: &str = "<stream record ";

/// Returns a text that only the stream's record with this value contains.
pub(super) fn marker(value: u64) -> String {
    format!("{MARKER_PREFIX}{value}>")
}

/// Whether `bytes` have the marker of a record that follows `value` in its partition.
pub(super) fn has_later_marker(bytes: &[u8], value: u64) -> bool {
    let parse = |at: usize| {
        let digits = bytes[at + MARKER_PREFIX.len()..].split(|byte| *byte == b'>').next()?;
        str::from_utf8(digits).ok()?.parse::<u64>().ok()
    };
    let mut values = memchr::memmem::find_iter(bytes, MARKER_PREFIX).filter_map(parse);
    values.any(|other| other > value && other >> 32 == value >> 32)
}

/// Runs a workload of the harness.
struct Harness {
    rehearsal: Rc<Rehearsal>,
    workload: Workload,
    settings: QueueWorkload,
    env: Env,
    is_drained: Cell<bool>,
}

impl Harness {
    fn new(rehearsal: &Rc<Rehearsal>, workload: Workload) -> Rc<Self> {
        // The schedule keeps its records as usual, since a mirror cannot copy what is removed during its outage.
        let settings = QueueWorkload {
            pause_ms: (400, 1_200),
            schedule_retention_ms: None,
            ..QueueWorkload::mixed(QueueMode::Keyed)
        };
        let rehearsal = rehearsal.clone();
        Rc::new(Self { rehearsal, workload, settings, env: Env::real(), is_drained: Cell::default() })
    }
}

impl QueueHarness for Harness {
    fn workload(&self) -> &QueueWorkload {
        &self.settings
    }

    fn record(&self, process: u32, kind: EventKind) {
        self.rehearsal.record(self.workload, process, kind);
    }

    fn set_wait_reason(&self, reason: String) {
        self.rehearsal.wait_reasons.borrow_mut().insert(self.workload, reason);
    }

    fn env(&self) -> &Env {
        &self.env
    }

    async fn connect(&self, _: u32) -> Client {
        self.rehearsal.connect().await
    }

    fn faults_stopped(&self) -> bool {
        self.rehearsal.is_draining.get()
    }

    fn is_drained(&self) -> bool {
        self.is_drained.get()
    }

    fn switchovers(&self) -> u32 {
        self.rehearsal.switchovers.get()
    }

    fn transaction_pause(&self) -> Duration {
        Duration::from_millis(1_500)
    }
}

/// Creates the topics of the harness's workloads.
pub(super) async fn create_topics(rehearsal: &Rc<Rehearsal>, admin: &Client) {
    jobs::create_queue(&*Harness::new(rehearsal, Workload::NativeJobs), admin, QueueMode::Keyed).await;
    transactions::create_topics(&*Harness::new(rehearsal, Workload::NativeTransactions), admin).await;
}

/// Runs all clients but the stream's reader, until the rehearsal drains and the harness's workloads are audited.
pub(super) async fn run(rehearsal: Rc<Rehearsal>) {
    let queue = Harness::new(&rehearsal, Workload::NativeJobs);
    let send_jobs = async {
        jobs::produce(queue.clone(), jobs::PRODUCER_CLIENT_ID).await;
        jobs::drain_and_record_outcomes(&*queue).await;
        queue.is_drained.set(true);
    };
    let transactions = Harness::new(&rehearsal, Workload::NativeTransactions);
    tokio::join!(
        send_jobs,
        join_all(jobs::WORKER_CLIENT_IDS.map(|process| jobs::run_worker(queue.clone(), process))),
        transactions::run(&*transactions, async {}),
        join_all((0..STREAM_PARTITIONS).map(|partition| write_stream(&rehearsal, partition))),
        write_orders(&rehearsal),
    );
}

/// Calls `send` with a client of the primary and the numbers from 1 on, until the rehearsal drains.
async fn produce(rehearsal: &Rehearsal, send: impl AsyncFn(&Client, u64)) {
    let mut count = 0;
    while !rehearsal.is_draining.get() {
        let switchovers = rehearsal.switchovers.get();
        let client = rehearsal.connect().await;
        while !rehearsal.is_draining.get() && rehearsal.switchovers.get() == switchovers {
            count += 1;
            send(&client, count).await;
            sleep(PAUSE).await;
        }
        client.close();
    }
}

async fn write_stream(rehearsal: &Rehearsal, partition: u32) {
    let record = |event| rehearsal.record(Workload::NativeStream, partition + 1, event);
    let send = async |client: &Client, count| {
        let value = (u64::from(partition + 1) << 32) | count;
        record(EventKind::Send { partition, value });
        // The padding fills segments, so that records leave the disks for the bucket.
        let padded = Record::new(STREAM, value.to_string()).header(marker(value), vec![b'.'; 4_000]);
        record(match client.publish(padded.partition(partition)).await.map(|acked| acked.offset) {
            Ok(Some(offset)) => EventKind::SendOk { partition, value, offset, epoch: UNKNOWN_EPOCH },
            Ok(None) => EventKind::SendOkWithoutOffset { partition, value },
            Err(error) if error.maybe_done() => EventKind::SendInfo { partition, value },
            Err(_) => EventKind::SendFail { partition, value },
        });
    };
    produce(rehearsal, send).await;
}

async fn write_orders(rehearsal: &Rehearsal) {
    let record = |event| rehearsal.record(Workload::Service, 1, EventKind::Transaction(event));
    let send = async |client: &Client, first: u64| {
        record(TransactionEvent::Began { first, records: 1 });
        match client.publish(Record::new(ORDERS, first.to_string()).key((first % 10).to_string())).await {
            Err(error) if error.maybe_done() => {}
            result => record(TransactionEvent::Ended { first, is_committed: result.is_ok() }),
        }
    };
    produce(rehearsal, send).await;
}

/// Runs a member of the stream's consumer group until the future is dropped.
pub(super) async fn read_stream(rehearsal: Rc<Rehearsal>) {
    loop {
        let switchovers = rehearsal.switchovers.get();
        let client = rehearsal.connect().await;
        let mut consumer = client.consumer().start(Position::Earliest).subscribe(READERS, [STREAM]).await.ok();

        while let Some(consumer) = consumer.as_mut().filter(|_| rehearsal.switchovers.get() == switchovers) {
            let Ok(records) = consumer.poll(RETRY_DELAY).await else { break };
            for record in records {
                let (partition, offset) = (record.partition, record.offset);
                let (value, _) = parse_ids(record.value.as_deref().unwrap_or_default());
                // Each cluster has its own epochs, and a mirror does not copy which records were delivered.
                let event = EventKind::Delivered { group: 1, partition, offset, value, epoch: 0, redelivered: true };
                rehearsal.record(Workload::NativeStream, 0, event);
            }
        }
        client.close();
        sleep(RETRY_DELAY).await;
    }
}

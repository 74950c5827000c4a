//! The demo traffic: orders that a consumer group reads and the ledger verifies, and a work queue of emails of which
//! some fail until they are replayed.

use super::{Demo, Operations, Result};
use crate::console::model::{Acknowledge, Acquire, ReadRecords};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_client::{Client, NewQueue, NewTopic, Record};
use highwater_protocol::{
    clock,
    types::{GroupName, Position, TopicName, settings::Setting},
};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

pub(super) const ORDERS: &str = "demo.orders";
pub(super) const EMAILS: &str = "demo.emails";
pub(super) const MAILER: &str = "demo.mailer";
const BILLING: &str = "demo.billing";
const PARTITIONS: u32 = 6;
const TICK: Duration = Duration::from_millis(100);
/// Retention by size only, so that no record expires while the traffic is paused.
const RETENTION: Setting<'static> = Setting::RetentionBytes(Some(64 << 20));
/// Every so many emails have an address that fails.
const FAILING_EMAIL_INTERVAL: u64 = 120;
const UNACKNOWLEDGED_MAX: usize = 2_000;

/// Runs the traffic once it is started, and restarts it after errors.
pub(super) async fn run(demo: Arc<Demo>, client: Client, operations: Operations) {
    let traffic = Traffic { first_number: demo.env.now_ms() % 100_000 * 1_000, demo, client, operations };
    let mut topic_id = None;
    // These outlast a restart, so that no order or email is sent twice.
    let mut last_order = traffic.first_number;
    let mut emails = Emails::default();
    loop {
        traffic.wait_until_running().await;
        let result: Result<!> = async {
            let orders = NewTopic::new(topic(ORDERS)).partitions(PARTITIONS).with(RETENTION);
            let id = traffic.client.admin().ensure_topic(orders).await?.topic.id;
            if topic_id.replace(id) != Some(id) {
                traffic.demo.ledger.lock().forget_records();
            }
            tokio::select! {
                biased;
                result = traffic.produce(&mut last_order) => result,
                result = traffic.verify() => result,
                result = traffic.consume() => result,
                result = traffic.send_emails(&mut emails) => result,
            }
        }
        .await;

        let Err(error) = result;
        traffic.demo.ledger.lock().problem = Some(error.message);
        sleep(Duration::from_secs(2)).await;
    }
}

fn topic(name: &'static str) -> TopicName {
    TopicName::from_static(name)
}

/// Returns the value of an order, which depends only on its number.
fn order(number: u64) -> String {
    let mixed = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    let item = ["kayak", "paddle", "dry bag", "life vest", "tide table"][(mixed % 5) as usize];
    format!(r#"{{"order":{number},"item":"{item}","quantity":{},"cents":{}}}"#, 1 + mixed % 3, 500 + mixed % 19_500)
}

#[derive(Default)]
struct Emails {
    sent: u64,
    /// The offsets of the emails that fail. A replayed email has another offset, and succeeds.
    failing: HashSet<u64>,
}

struct Traffic {
    demo: Arc<Demo>,
    client: Client,
    operations: Operations,
    first_number: u64,
}

impl Traffic {
    async fn wait_until_running(&self) {
        let _ = self.demo.is_running.subscribe().wait_for(|is_running| *is_running == Some(true)).await;
    }

    fn is_running(&self) -> bool {
        *self.demo.is_running.borrow() == Some(true)
    }

    async fn produce(&self, last_order: &mut u64) -> Result<!> {
        let producer = self.client.producer().build();
        let mut receipts = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                Some(result) = receipts.next() => result?,
                _ = ticks.tick() => {
                    if !self.is_running() || receipts.len() >= UNACKNOWLEDGED_MAX || self.demo.ledger.lock().is_full() {
                        continue;
                    }
                    // From 50 to 200 records per second, in a wave of one minute.
                    for _ in 0..5 + (self.demo.env.now_ms() / 2_000 % 30).abs_diff(15) {
                        *last_order += 1;
                        let number = *last_order;
                        let record = Record::new(topic(ORDERS), order(number)).key(format!("customer-{}", number % 97));
                        let receipt = producer.send(record.header("content-type", "application/json")).await?;
                        receipts.push(self.await_receipt(receipt, number));
                    }
                }
            }
        }
    }

    async fn await_receipt(&self, receipt: highwater_client::producer::Receipt, number: u64) -> Result<()> {
        let sent = clock::now();
        let acked = receipt.await?;
        let waited_ms = u64::try_from((clock::now() - sent).as_millis()).unwrap_or(u64::MAX);

        let mut ledger = self.demo.ledger.lock();
        ledger.problem = None;
        if let Some(offset) = acked.offset {
            ledger.record_acknowledged((acked.partition, offset), number, waited_ms);
        }
        Ok(())
    }

    /// Reads each acknowledged record back from its offset.
    async fn verify(&self) -> Result<!> {
        loop {
            sleep(5 * TICK).await;
            for partition in 0..PARTITIONS {
                let (expected, kills) = {
                    let ledger = self.demo.ledger.lock();
                    (ledger.unverified(partition, 1_000), ledger.kills)
                };
                let Some((first, _)) = expected.first() else { continue };

                let query = ReadRecords {
                    topic: ORDERS.into(),
                    partition: Some(partition),
                    from: Some(first.to_string()),
                    limit: Some(1_000),
                    ..ReadRecords::default()
                };
                // A partition without a leader is read in a later round.
                let Ok(read) = self.operations.read_records(query).await else { continue };
                let last = read.records.last().map(|record| record.offset);
                let values: HashMap<_, _> = read.records.into_iter().map(|it| (it.offset, it.value)).collect();

                let mut ledger = self.demo.ledger.lock();
                for (offset, number) in expected {
                    if ledger.kills == kills && (read.is_at_end || Some(offset) <= last) {
                        let text = values.get(&offset).and_then(|value| value.as_ref()?.text.as_ref());
                        ledger.record_read((partition, offset), text == Some(&order(number)));
                    }
                }
            }
        }
    }

    async fn consume(&self) -> Result<!> {
        loop {
            self.wait_until_running().await;
            let consumer = self.client.consumer().start(Position::Earliest).auto_commit(Some(Duration::from_secs(1)));
            let mut consumer = consumer.subscribe(GroupName::from_static(BILLING), [topic(ORDERS)]).await?;
            while self.is_running() {
                match consumer.poll(5 * TICK).await {
                    Err(error) if !error.is_transient() => return Err(error.into()),
                    _ => sleep(TICK).await,
                }
            }
            // The member leaves, so that the group can be reset while the traffic is paused.
            consumer.close().await?;
        }
    }

    async fn send_emails(&self, emails: &mut Emails) -> Result<!> {
        let admin = self.client.admin();
        admin.ensure_topic(NewTopic::new(topic(EMAILS)).with(RETENTION)).await?;
        let queue = NewQueue::new(GroupName::from_static(MAILER), [topic(EMAILS)]);
        admin.ensure_queue(queue.attempts(3).backoff(2 * TICK).start(Position::Earliest)).await?;

        loop {
            self.wait_until_running().await;
            let number = emails.sent;
            emails.sent += 1;
            let fails = number.is_multiple_of(FAILING_EMAIL_INTERVAL);
            let address = format!("customer-{}@{}.example", number % 97, if fails { "full" } else { "mail" });
            let email =
                format!(r#"{{"to":"{address}","subject":"Your order {} has shipped"}}"#, self.first_number + number);
            let acked = self.client.publish(Record::new(topic(EMAILS), email).key(address)).await?;
            emails.failing.extend(acked.offset.filter(|_| fails));

            let request = Acquire { topic: EMAILS.into(), queue: MAILER.into(), limit: Some(20), ..Acquire::default() };
            for job in self.operations.acquire(request).await?.jobs {
                let fails = emails.failing.contains(&job.record.offset);
                if job.attempt >= 3 {
                    emails.failing.remove(&job.record.offset);
                }
                let outcome = Acknowledge {
                    topic: EMAILS.into(),
                    queue: MAILER.into(),
                    receipts: vec![job.receipt],
                    outcome: fails.then(|| "retry".into()),
                    reason: Some("SMTP 452: the recipient's mailbox is full".into()),
                    delay_ms: None,
                };
                self.operations.acknowledge(outcome).await?;
            }
            sleep(5 * TICK).await;
        }
    }
}

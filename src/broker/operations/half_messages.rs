//! Transactional messages, and the recall of delayed ones: what the right to write a topic implies for its schedules.
//!
//! A *half message* waits in `TOPIC.rmq-half`, a schedule with `due=commit`, in the partition that it is meant for.
//!
//! ```text
//!  prepare ─▶ waiting ─┬─ commit ─▶ forwarded to TOPIC, exactly once
//!              ▲  │    └─ rollback, 15 checks, or 3 days ─▶ removed
//!              └ check: a timed lease, taken by a node that has a producer of the group
//! ```
//! **Invariants**
//! - All state is in the partition's log: the first commit or rollback decides, through whichever node it comes.
//! - Only a caller who may write to the topic can end its transactions, or is asked about them.
//! - A check carries the message, so a caller who may not read it is asked only about its own messages.

use super::LeasedRecord;
use crate::Broker;
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{AcquireOptions, PurgeQueue, TimedLease, Verdict},
    batch::{Record, RecordHeader},
    types::{SCHEDULE_CHECK_PREFIX, SCHEDULE_QUEUE, TopicName, TopicPartition, security::Operation},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

/// The header with the producer group of a half message: RocketMQ's property of this name.
const PRODUCER_GROUP_HEADER: &str = "PGROUP";
/// The header with the time of the first check, in milliseconds since 1970. Forwarding removes it, by its prefix.
const CHECK_AT_HEADER: &str = "schedule-check-at-ms";
/// The header with the principal that sent a half message. Forwarding removes it too.
const SENDER_HEADER: &str = "schedule-check-sender";
/// The time before the first check of a message that does not choose one.
const IMMUNITY_DEFAULT: Duration = Duration::from_secs(6);
/// The longest time before the first check: the checks must fit into the message's time to live.
const IMMUNITY_MAX: Duration = Duration::from_secs(2 * 86_400);
/// The time between two checks of a message, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 30_000;
/// The number of checks after which a message without a decision is rolled back.
const CHECKS_MAX: u32 = 15;
/// The interval at which a node polls for a producer group's half messages. A long poll would lease nearly every one,
/// although most are decided within milliseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most half messages that one poll leases.
const POLL_RECORDS_MAX: u32 = 256;

/// The position of a half message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HalfMessageId {
    /// The message's destination.
    pub topic: TopicName,
    /// The partition among the half messages. Its topic id keeps a late decision from a new topic of the same name.
    pub partition: TopicPartition,
    /// The offset in that partition.
    pub offset: u64,
}

/// A producer's decision about a half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The message goes to its destination.
    Commit,
    /// The message is removed.
    Rollback,
}

/// A half message whose producer group is to be asked for its decision.
#[derive(Clone, Debug)]
pub struct HalfMessage {
    /// Its position.
    pub id: HalfMessageId,
    /// The number of this check, from 1.
    pub check: u32,
    /// The record.
    pub record: Record,
}

/// A topic of half messages: its name, that of its destination, and its last partition.
type HalfTopic = (TopicName, TopicName, TopicPartition);

impl Broker {
    /// Adds to a half message the headers that say whom to ask about it, and when.
    pub fn mark_half_message(
        &self,
        headers: &mut Vec<RecordHeader>,
        producer_group: &str,
        check_after: Option<Duration>,
    ) {
        let immunity = check_after.unwrap_or(IMMUNITY_DEFAULT).min(IMMUNITY_MAX);
        let check_at_ms = self.env.now_ms() + u64::try_from(immunity.as_millis()).unwrap_or(0);
        headers
            .retain(|header| header.name != PRODUCER_GROUP_HEADER && !header.name.starts_with(SCHEDULE_CHECK_PREFIX));
        headers.extend([
            RecordHeader::new(PRODUCER_GROUP_HEADER, producer_group.to_owned()),
            RecordHeader::new(SENDER_HEADER, self.caller().principal().to_string()),
            RecordHeader::new(CHECK_AT_HEADER, check_at_ms.to_string()),
        ]);
    }

    /// Commits or rolls back a half message; requires `Write` on its destination. Succeeds without effect if its
    /// transaction has ended before, in either way.
    pub async fn end_half_message(&self, id: &HalfMessageId, decision: Decision) -> Result<()> {
        self.check(Operation::Write, (&id.topic).into())?;
        let name = id.topic.half_messages_topic()?;
        let exists = || {
            let found = self.half_message_topics(Some(&name));
            found.iter().any(|(.., last)| last.topic == id.partition.topic && last.partition >= id.partition.partition)
        };
        // Another node may have created the schedule a moment ago.
        if !exists() && self.sync_metadata().await.map(|()| !exists())? {
            let message = format!("the transaction does not exist in topic {}", id.topic);
            return Err(Error::new(ErrorKind::NotFound, message)
                .with_advice("if it began in another cluster, answer the check of its state"));
        }

        let purge = PurgeQueue {
            group: SCHEDULE_QUEUE,
            topic: id.partition.topic,
            partition: id.partition.partition,
            ranges: vec![(id.offset, id.offset.saturating_add(1))],
            keep_pending_dead_letters: true,
            is_commit: decision == Decision::Commit,
        };
        self.node_client()?.purge(&name, purge).await
    }

    /// Cancels the delayed message at a partition and offset of a topic's schedule; requires `Write` on the topic.
    /// Returns `false` if it no longer waits.
    pub async fn recall_delayed_message(&self, topic: &TopicName, position: (u32, u64)) -> Result<bool> {
        self.check(Operation::Write, topic.into())?;
        let schedule = topic.scheduled_records_topic()?;
        // A denial on the schedule applies, and an ordinary topic of its name is not the caller's.
        self.check(Operation::Write, (&schedule).into())?;
        self.node_client()?.cancel(&schedule, position).await
    }

    /// Waits until half messages of a producer group are due for a check, in `topic` or in any topic that the caller
    /// may write to. Each counts as checked once it is returned. The callers on one node take turns.
    pub async fn half_messages_to_check(&self, producer_group: &str, topic: Option<&TopicName>) -> Vec<HalfMessage> {
        let principal = self.caller().principal().to_string();
        let turns = self.check_turns.find(format!("{principal}\n{topic:?}\n{producer_group}"));
        let Ok(only) = topic.map(TopicName::half_messages_topic).transpose() else {
            return std::future::pending().await;
        };
        let of_group = equals(PRODUCER_GROUP_HEADER, producer_group);
        let of_sender = format!("{of_group} AND {}", equals(SENDER_HEADER, &principal));

        let mut work = self.controller.background().work("check half messages");
        loop {
            let _turn = turns.lock().await;
            let mut permitted = self.half_message_topics(only.as_ref());
            permitted.retain(|_| !self.has_stale_rights());
            let (readable, write_only): (Vec<_>, Vec<_>) =
                permitted.into_iter().partition(|(name, ..)| self.may(Operation::Read, name.into()));

            let mut has_more = false;
            let mut result = Ok(());
            for (topics, filter) in [(readable, &of_group), (write_only, &of_sender)] {
                match self.lease_half_messages(producer_group, &topics, filter).await {
                    Ok(leased) => {
                        has_more |= leased.len() >= POLL_RECORDS_MAX as usize;
                        let due = self.select_due(producer_group, &topics, leased);
                        if !due.is_empty() {
                            return due;
                        }
                    }
                    Err(error) => result = Err(format!("producer group {producer_group:?}: {error}")),
                }
            }
            work.record(&result);
            if !has_more {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn lease_half_messages(
        &self,
        producer_group: &str,
        topics: &[HalfTopic],
        filter: &str,
    ) -> Result<Vec<LeasedRecord>> {
        if topics.is_empty() {
            return Ok(Vec::new());
        }
        let options = AcquireOptions {
            worker: producer_group.to_owned(),
            lease_ms: CHECK_INTERVAL_MS,
            filter: filter.to_owned(),
            ..AcquireOptions::default()
        };
        let schedules = topics.iter().map(|(name, _, last_partition)| (name.clone(), *last_partition)).collect();
        self.node_client()?.lease(schedules, POLL_RECORDS_MAX, options).await
    }

    /// Returns the leased messages that are due, postpones the early ones, and removes the exhausted ones.
    fn select_due(&self, producer_group: &str, topics: &[HalfTopic], leased: Vec<LeasedRecord>) -> Vec<HalfMessage> {
        let mut due = Vec::new();
        let mut verdicts: Vec<(TimedLease, Verdict)> = Vec::new();
        for LeasedRecord { lease, attempt, mut record } in leased {
            let Some((_, topic, _)) = topics.iter().find(|(.., last)| last.topic == lease.partition.topic) else {
                continue;
            };
            let delay_ms = check_time_ms(&record.headers).unwrap_or(0).saturating_sub(self.env.now_ms());
            if delay_ms > 0 {
                verdicts.push((lease, Verdict::Interrupt { delay_ms }));
            } else if attempt > CHECKS_MAX {
                let (partition, offset) = (lease.partition.partition, lease.offset);
                tracing::warn!(%topic, producer_group, partition, offset, "undecided half message rolled back");
                verdicts.push((lease, Verdict::Expire));
            } else {
                record.headers.retain(|header| !header.name.starts_with(SCHEDULE_CHECK_PREFIX));
                let id = HalfMessageId { topic: topic.clone(), partition: lease.partition, offset: lease.offset };
                due.push(HalfMessage { id, check: attempt, record });
            }
        }

        for verdicts in verdicts.chunk_by(|(a, _), (b, _)| a.partition == b.partition) {
            let (Ok(client), verdicts) = (self.node_client(), verdicts.to_vec()) else { break };
            self.env.spawn(async move { client.settle(verdicts).await });
        }
        due
    }
}

/// The locks with which a node's producers of one group take turns, so that more producers cause no more polls.
#[derive(Clone, Default)]
pub(super) struct CheckTurns(Arc<Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>>);

impl CheckTurns {
    fn find(&self, key: String) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(&key).and_then(Weak::upgrade) {
            return lock;
        }

        // Sweeping at powers of two keeps the cost of an insertion constant on average.
        if locks.len().is_power_of_two() {
            locks.retain(|_, lock| lock.strong_count() > 0);
        }
        let lock = Arc::default();
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }
}

/// Returns the filter that compares a header with a text.
fn equals(header: &str, text: &str) -> String {
    format!("\"{header}\" = '{}'", text.replace('\'', "''"))
}

fn check_time_ms(headers: &[RecordHeader]) -> Option<u64> {
    let header = headers.iter().rfind(|header| header.name == CHECK_AT_HEADER)?;
    str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()
}

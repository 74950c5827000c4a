//! Transactional messages, for both protocols.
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
//! - A check carries the message, so a caller who may not read the topic is asked only about its own messages.

use super::{Context, Error, ErrorKind, access, message::property, publish};
use crate::schedules;
use highwater_broker::operations::on_demand::Due;
use highwater_client::{
    Admin, Delivery, Record, Topic,
    worker::{LeaseQuery, TimedLease},
};
use highwater_protocol::{
    api::{AcquireOptions, PurgeQueue, Verdict},
    batch::RecordHeader,
    limits::MIB,
    types::{
        SCHEDULE_CHECK_PREFIX, TopicId, TopicName, TopicPartition, security::Operation, settings::TopicSettings as _,
    },
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt,
    str::FromStr,
    sync::{Arc, Weak},
    time::Duration,
};

/// The header with the time of the first check, in milliseconds since 1970. Forwarding removes it, by its prefix.
const CHECK_AT_HEADER: &str = "schedule-check-at-ms";
/// The header with the principal that sent a half message. Forwarding removes it too.
const SENDER_HEADER: &str = "schedule-check-sender";
/// The property with the seconds before the first check.
const IMMUNITY_PROPERTY: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";
/// The time before the first check of a message that does not choose one.
const IMMUNITY_DEFAULT: Duration = Duration::from_secs(6);
/// The time between two checks of a message, in milliseconds.
const CHECK_INTERVAL_MS: u64 = 30_000;
/// The number of checks after which a message without a decision is rolled back.
const CHECKS_MAX: u32 = 15;
/// The longest time before the first check: the checks must fit into the message's time to live.
const IMMUNITY_MAX: Duration = Duration::from_secs(2 * 86_400);
/// The interval at which a node polls for a producer group's half messages. A long poll would lease nearly every one,
/// although most are decided within milliseconds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most half messages that one poll leases.
const POLL_RECORDS_MAX: u32 = 256;

/// The position of a half message. Its text is `TOPIC_ID-PARTITION-OFFSET-TOPIC`, which clients repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionId {
    /// The message's destination.
    pub(super) topic: TopicName,
    pub(super) partition: u32,
    /// The offset among the half messages.
    pub offset: u64,
    /// The id of the topic of half messages, so that a late decision cannot apply to a new topic of the same name.
    half_topic: TopicId,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, partition, offset, half_topic } = self;
        write!(f, "{:032x}-{partition}-{offset}-{topic}", u128::from_be_bytes(half_topic.0))
    }
}

impl FromStr for TransactionId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let mut parts = text.splitn(4, '-');
            let half_topic = TopicId(u128::from_str_radix(parts.next()?, 16).ok()?.to_be_bytes());
            let partition = parts.next()?.parse().ok()?;
            let offset = parts.next()?.parse().ok().filter(|offset| *offset < u64::MAX)?;
            Some(Self { topic: parts.next()?.parse().ok()?, partition, offset, half_topic })
        };
        parse()
            .ok_or_else(|| Error::invalid("invalid transaction id: send the one from the send's response or the check"))
    }
}

/// A producer's decision about a half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Commit,
    Rollback,
}

/// A half message whose producer group is to be asked for its decision.
#[derive(Clone, Debug)]
pub struct Check {
    pub id: TransactionId,
    /// The record, with the name of its destination.
    pub delivery: Delivery,
}

/// Stores a half message for a partition of `record`'s topic. Without `check_after`, the record's property or the
/// default gives the time before the first check.
pub async fn prepare(
    context: &Context,
    mut record: Record,
    partition: u32,
    producer_group: &str,
    check_after: Option<Duration>,
) -> Result<TransactionId, Error> {
    let topic = publish::find_topic(context, &record.topic, None).await?;
    half_topic_name(&topic.name)?;
    let clients = (context.broker(), context.producer());
    let half_topic = schedules::find(clients, (&topic, Some(partition)), Due::OnCommit).await?;

    let own_immunity = || number_in(&record.headers, IMMUNITY_PROPERTY).map(Duration::from_secs);
    let immunity = check_after.or_else(own_immunity).unwrap_or(IMMUNITY_DEFAULT).min(IMMUNITY_MAX);
    let check_at_ms = context.env().now_ms() + u64::try_from(immunity.as_millis()).unwrap_or(0);
    record
        .headers
        .retain(|header| header.name != property::PRODUCER_GROUP && !header.name.starts_with(SCHEDULE_CHECK_PREFIX));
    let record = Record { topic: half_topic.name.clone(), ..record }
        .partition(partition)
        .header(property::PRODUCER_GROUP, producer_group.to_owned())
        .header(SENDER_HEADER, context.broker().caller().principal().to_string())
        .header(CHECK_AT_HEADER, check_at_ms.to_string());

    let half_topic_id = half_topic.id;
    let offset = publish::enqueue_records(context, half_topic, &[record]).await?.stored().await?.offset;
    Ok(TransactionId { topic: topic.name.clone(), partition, offset, half_topic: half_topic_id })
}

/// Commits or rolls back a half message. Succeeds without effect if its transaction has ended before, in either way.
pub async fn end(context: &Context, id: &TransactionId, decision: Decision) -> Result<(), Error> {
    let TransactionId { ref topic, partition, offset, half_topic } = *id;
    let client = access::node_client_for_topic(context, topic)?;
    let found = client.topic_with_id(&half_topic_name(topic)?, TopicPartition { topic: half_topic, partition }).await?;
    if partition >= found.partitions || !holds_half_messages(&found, topic) {
        return Err(Error::new(ErrorKind::NotFound, format!("transaction {id} does not exist")));
    }

    let purge = PurgeQueue {
        group: Admin::schedule_group(),
        topic: half_topic,
        partition,
        ranges: vec![(offset, offset.saturating_add(1))],
        keep_pending_dead_letters: true,
        is_commit: decision == Decision::Commit,
    };
    Ok(client.purge_records(purge).await?)
}

/// Waits until half messages of a producer group are due for a check, in `topic` or in any topic that the caller may
/// write to. Each counts as checked once it is returned. The callers on one node take turns.
pub async fn checks(context: &Context, producer_group: &str, topic: Option<&TopicName>) -> Vec<Check> {
    let principal = context.broker().caller().principal().to_string();
    let key = format!("{principal}\n{topic:?}\n{producer_group}");
    let turns = context.shared().check_turns.find(key);
    let Ok(only) = topic.map(TopicName::half_messages_topic).transpose() else { return std::future::pending().await };
    loop {
        let _turn = turns.lock().await;
        let permitted = context.broker().half_message_topics(only.as_ref());
        let (readable, write_only): (Vec<_>, Vec<_>) = permitted
            .into_iter()
            .partition(|(_, destination, _)| context.broker().may(Operation::Read, destination.into()));

        let of_group = equals(property::PRODUCER_GROUP, producer_group);
        let of_sender = format!("{of_group} AND {}", equals(SENDER_HEADER, &principal));
        let mut has_more = false;
        for (topics, filter) in [(readable, of_group), (write_only, of_sender)] {
            match poll(context, producer_group, &topics, filter).await {
                Ok(polled) if !polled.checks.is_empty() => return polled.checks,
                Ok(polled) => has_more |= polled.is_full,
                Err(error) => tracing::debug!(producer_group, %error, "failed to poll for half messages"),
            }
        }
        if !has_more {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The locks with which a node's producers of one group take turns, so that more producers cause no more polls.
#[derive(Default)]
pub(super) struct CheckTurns(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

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

/// The outcome of one poll for half messages.
#[derive(Default)]
struct Polled {
    checks: Vec<Check>,
    /// Whether the poll has leased as many messages as it may, so that due ones may wait after them.
    is_full: bool,
}

/// Leases waiting half messages. Returns those that are due, postpones the early ones, and removes the exhausted ones.
/// `permitted` has entries of `Broker::half_message_topics`.
async fn poll(
    context: &Context,
    producer_group: &str,
    permitted: &[(TopicName, TopicName, TopicPartition)],
    filter: String,
) -> Result<Polled, Error> {
    if permitted.is_empty() {
        return Ok(Polled::default());
    }

    let client = context.node_client();
    let mut topics = Vec::new();
    for (name, _, last_partition) in permitted {
        topics.extend(client.topic_with_id(name, *last_partition).await.ok());
    }
    let group = Admin::schedule_group();
    let query = LeaseQuery {
        group: group.clone(),
        topics,
        partition: None,
        records_max: POLL_RECORDS_MAX,
        bytes_max: MIB,
        wait: Duration::ZERO,
        options: AcquireOptions {
            worker: producer_group.to_owned(),
            lease_ms: CHECK_INTERVAL_MS,
            filter,
            ..AcquireOptions::default()
        },
    };

    let leased = client.lease_records(query).await?;
    let is_full = leased.len() >= POLL_RECORDS_MAX as usize;
    let mut checks = Vec::new();
    let mut verdicts: Vec<(TimedLease, Verdict)> = Vec::new();
    for (lease, mut delivery) in leased {
        let Some((_, topic, _)) = permitted.iter().find(|(name, ..)| *name == delivery.topic) else { continue };
        let TopicPartition { topic: half_topic, partition } = lease.partition;
        let id = TransactionId { topic: topic.clone(), partition, offset: lease.offset, half_topic };
        let check_at_ms = number_in(&delivery.headers, CHECK_AT_HEADER).unwrap_or(0);
        let delay_ms = check_at_ms.saturating_sub(context.env().now_ms());

        if delay_ms > 0 {
            verdicts.push((lease, Verdict::Interrupt { delay_ms }));
        } else if delivery.attempt > CHECKS_MAX {
            tracing::warn!(%topic, producer_group, transaction = %id, "undecided half message rolled back");
            verdicts.push((lease, Verdict::Expire));
        } else {
            delivery.topic = topic.clone();
            delivery.headers.retain(|header| !header.name.starts_with(SCHEDULE_CHECK_PREFIX));
            checks.push(Check { id, delivery });
        }
    }

    for verdicts in verdicts.chunk_by(|(a, _), (b, _)| a.partition == b.partition) {
        let (client, group, verdicts) = (client.clone(), group.clone(), verdicts.to_vec());
        // If this fails, the leases run out, and the next poll decides again.
        context.env().spawn(async move { drop(client.settle_leases(&group, verdicts).await) });
    }
    Ok(Polled { checks, is_full })
}

/// Whether `found` is a schedule whose records go to `destination` when they are committed.
fn holds_half_messages(found: &Topic, destination: &TopicName) -> bool {
    found
        .settings
        .queues()
        .any(|(_, queue)| queue.waits_for_commit() && queue.spec.dead_letter.as_ref() == Some(destination))
}

fn half_topic_name(topic: &TopicName) -> Result<TopicName, Error> {
    topic.half_messages_topic().map_err(|error| {
        Error::new(ErrorKind::InvalidTopic, format!("topic {topic} cannot have transactional messages: {error}"))
    })
}

/// Returns the filter that compares a header with a text.
fn equals(header: &str, text: &str) -> String {
    format!("\"{header}\" = '{}'", text.replace('\'', "''"))
}

fn number_in(headers: &[RecordHeader], name: &str) -> Option<u64> {
    let header = headers.iter().rfind(|header| header.name == name)?;
    str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()
}

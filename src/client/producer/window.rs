//! Window of a producer: its unacknowledged batches for one partition. A state machine without a clock, I/O or tasks.
//!
//! A batch is sealed when it is encoded for sending. A hold suspends sending after a rejection or a lost response. A
//! batch is abandoned when the producer stops waiting for its response.
//!
//! ```text
//!  acknowledged │ in flight (≤ 5, in sequence) │ waiting, sealed or not │ open: accepts records
//!               └ front                                                 back ┘
//! ```
//! **Invariants**
//! - batches are sent in the order of their records, and numbered in that order when they are first sent;
//! - after a rejection or a lost response nothing is sent (see [`SendPauseReason`]) until every batch in flight has a
//!   response or is abandoned; then all unacknowledged batches are resent, from the front;
//! - a batch with an unknown outcome is only ever sent again under its own sequence number. Before the sequence
//!   restarts, such batches fail ([`ProduceError::OutcomeUnknown`]), so nothing is in the log twice;
//! - the sequence restarts under the next epoch of the same producer id, so the partition rejects a batch that was
//!   abandoned and arrives after a later one;
//! - a batch of several records that is rejected as too large is split in two, which keep its sequence numbers,
//!   unless some of them were added together;
//! - a batch with deduplication ids is sent only after those are assigned to the partition (`dedup`);
//! - each record's outcome is reported exactly once; a closed window accepts no records.

mod coalescing;
mod dedup;
mod retries;
mod timeouts;

pub(super) use dedup::Misplaced;

use super::receipt::{BatchWaiters, Destination, Outcome, OutcomeFuture, Receipt, UnreportedFailures};
use crate::{ProduceError, SendError, Topic, connection::cluster::Route};
use bytes::Bytes;
use coalescing::Coalescing;
use futures_util::future::FutureExt as _;
use highwater_protocol::{
    api::{IdConflicts, Produced, Refused},
    batch::{Batch, BuildError, Builder, Compression, Producer, Record, RecordHeader},
    limits,
    types::{
        ProducerId,
        dedup::{DedupId, DedupIds},
        settings::TopicSettings as _,
    },
};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, oneshot},
    time::Instant,
};

/// Largest sequence number; Kafka's numbers wrap from here to 0.
const SEQUENCE_MAX: u32 = 0x7fff_ffff;

/// Settings of batches and of their delivery.
#[derive(Clone, Debug)]
pub(super) struct BatchSettings {
    pub(super) batch_bytes: usize,
    pub(super) linger: Duration,
    /// Compression of batches; `None` uses the topic's `compression` setting.
    pub(super) compression: Option<Compression>,
    /// Whether a compressed batch that is too large is compressed again with more effort.
    pub(super) recompress: bool,
    pub(super) in_flight_max: usize,
    pub(super) delivery_timeout: Duration,
    /// Whether the application has set the delivery timeout. Otherwise progress restarts it.
    pub(super) is_timeout_fixed: bool,
    pub(super) idempotent: bool,
    /// Whether the records come from senders at the other end of a connection.
    pub(super) has_remote_senders: bool,
}

/// Id and epoch of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProducerIdentity {
    pub(super) id: ProducerId,
    pub(super) epoch: u16,
}

/// Reason why sending is suspended; when two apply, the later variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SendPauseReason {
    /// A batch is too large, and has to be split.
    Split,
    /// The rejection is transient: the same node may accept the batch after a delay.
    Backoff,
    /// The connection broke.
    Reconnect,
    /// Another node leads the partition.
    Reroute,
    /// The partition does not know the producer, or the sequence numbers have a gap: numbering must restart under a new
    /// producer epoch.
    BumpEpoch,
}

/// Result of a produce request.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ProduceResult {
    Acked(Produced),
    /// Nothing was appended, because ids of the batch are in use.
    Conflicts(IdConflicts),
    Rejected(Refused),
    Lost(String),
}

/// Encoded batch that is ready to be sent, with its id in the window and whether it was sent before.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct OutgoingBatch {
    pub(super) id: u64,
    pub(super) batch: Bytes,
    pub(super) ids: DedupIds,
    pub(super) is_retry: bool,
}

/// Borrowed fields of a record that is added to a batch, with its timestamp in milliseconds since 1970.
pub(super) struct RecordRef<'a> {
    pub(super) timestamp: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: &'a [RecordHeader],
    pub(super) id: Option<DedupId>,
}

struct PendingBatch {
    id: u64,
    content: BatchContent,
    sequence: Option<u32>,
    closed: bool,
    in_flight: bool,
    sent_at: Instant,
    attempts: u32,
    maybe_appended: bool,
    rejected_by: Option<Route>,
    created_at: Instant,
    last_error: String,
    too_large: bool,
    /// Whether the batch has records that must be stored together.
    is_atomic: bool,
    ids: DedupIds,
    /// Whether the ids are not assigned to the partition yet.
    needs_assignment: bool,
    permit: Option<OwnedSemaphorePermit>,
    outcome_sender: oneshot::Sender<Outcome>,
    outcome_future: OutcomeFuture,
    waiters: Arc<BatchWaiters>,
}

enum BatchContent {
    Open(Box<Builder>),
    Sealed(Batch),
}

impl PendingBatch {
    fn record_count(&self) -> u32 {
        match &self.content {
            BatchContent::Open(builder) => builder.count(),
            BatchContent::Sealed(batch) => batch.count(),
        }
    }
}

pub(super) struct SendWindow {
    /// Settings as the application chose them for the producer.
    configured: BatchSettings,
    /// Settings in effect: `configured`, adjusted to the topic's compression and batch size limit.
    settings: BatchSettings,
    topic: Arc<Topic>,
    /// The topic's `max.batch.bytes`.
    batch_bytes_max: u32,
    destination: Arc<Destination>,
    unreported: Arc<UnreportedFailures>,
    closed: bool,
    entries: VecDeque<PendingBatch>,
    next_id: u64,
    identity: Option<ProducerIdentity>,
    next_sequence: u32,
    /// Whether the epochs of the producer id are used up, so that a fresh one is needed.
    needs_new_id: bool,
    hold: Option<SendPauseReason>,
    out_of_order_errors: u32,
    /// Number of holds since the last acknowledgement; the delay before a retry grows with it.
    consecutive_holds: u32,
    /// The last time at which a batch was acknowledged, or was still being transferred.
    progress_at: Option<Instant>,
    /// The signal that wakes the partition's sender.
    wake: Arc<Notify>,
    coalescing: Coalescing,
    /// Records for other partitions that the sender has not taken yet.
    misplaced: Vec<Misplaced>,
    /// The outcomes of such records, for a flush.
    outcomes_elsewhere: Vec<OutcomeFuture>,
}

impl SendWindow {
    pub(super) fn new(
        configured: BatchSettings,
        destination: Arc<Destination>,
        unreported: Arc<UnreportedFailures>,
    ) -> Self {
        Self {
            settings: effective_settings(&configured, &destination.topic),
            configured,
            batch_bytes_max: batch_bytes_max(&destination.topic),
            topic: destination.topic.clone(),
            destination,
            unreported,
            closed: false,
            entries: VecDeque::new(),
            next_id: 0,
            identity: None,
            next_sequence: 0,
            needs_new_id: false,
            hold: None,
            out_of_order_errors: 0,
            consecutive_holds: 0,
            progress_at: None,
            wake: Arc::default(),
            coalescing: Coalescing::default(),
            misplaced: Vec::new(),
            outcomes_elsewhere: Vec::new(),
        }
    }

    /// Returns the signal that wakes the partition's sender.
    pub(super) fn wake_signal(&self) -> Arc<Notify> {
        self.wake.clone()
    }

    /// Applies the topic's current settings, if they changed.
    pub(super) fn update_topic(&mut self, topic: &Arc<Topic>) {
        if !Arc::ptr_eq(&self.topic, topic) {
            self.settings = effective_settings(&self.configured, topic);
            self.batch_bytes_max = batch_bytes_max(topic);
            self.topic = topic.clone();
        }
    }

    /// Adds all of the records to the open batch or to a new one, or none of them. Returns the receipt of the first, and
    /// whether a batch may be due for sending now. If they start a batch, `compression` overrides the window's.
    pub(super) fn push_all(
        &mut self,
        records: &[RecordRef<'_>],
        compression: Option<Compression>,
        permit: OwnedSemaphorePermit,
        now: Instant,
    ) -> Result<(Receipt, bool), SendError> {
        if self.closed {
            return Err(SendError::Closed);
        }
        if records.is_empty() {
            return Err(BuildError::Empty.into());
        }

        let was_small = self.entries.back().is_some_and(PendingBatch::is_small);
        let open = self.entries.back_mut().filter(|entry| !entry.closed).and_then(|entry| match &mut entry.content {
            BatchContent::Open(builder) if fits(builder, records, self.settings.batch_bytes) => Some(builder),
            _ => None,
        });
        let index = open.as_ref().map_or(0, |builder| builder.count());
        if let Some(builder) = open {
            push_records(builder, records)?;
        } else {
            let mut builder = Builder::new(compression.or(self.settings.compression).unwrap_or_default());
            builder.allow_batch_bytes(self.batch_bytes_max);
            if self.settings.recompress {
                builder.recompress_to_fit();
            }
            push_records(&mut builder, records)?;
            if let Some(entry) = self.entries.back_mut() {
                entry.closed = true;
            }
            self.start_batch(builder, now);
        }

        let entry = self.entries.back_mut().expect("a batch was started if the window had none");
        entry.is_atomic |= records.len() > 1;
        for (index, id) in (index..).zip(records).filter_map(|(index, record)| Some((index, record.id?))) {
            if entry.ids.is_empty() {
                let Destination { topic, partition } = &*self.destination;
                entry.needs_assignment = *partition != 0 || topic.schedule_destination().is_some();
            }
            entry.ids.push(index, id);
        }
        match &mut entry.permit {
            Some(held) => held.merge(permit),
            none => *none = Some(permit),
        }
        if let BatchContent::Open(builder) = &entry.content {
            entry.closed |= builder.bytes_len() >= self.settings.batch_bytes;
        }

        let receipt = Receipt::new(entry.outcome_future.clone(), index, self.destination.clone(), &entry.waiters);
        let is_new_or_closed = index == 0 || entry.closed;
        let has_become_large = was_small && !entry.is_small();
        let added = index..entry.record_count();
        Ok((receipt, is_new_or_closed || has_become_large || self.may_end_wait(&added)))
    }

    fn start_batch(&mut self, builder: Builder, now: Instant) {
        let (outcome, receiver) = oneshot::channel();
        self.entries.push_back(PendingBatch {
            id: self.next_id,
            content: BatchContent::Open(Box::new(builder)),
            sequence: None,
            closed: false,
            in_flight: false,
            sent_at: now,
            attempts: 0,
            maybe_appended: false,
            rejected_by: None,
            created_at: now,
            last_error: "not sent yet".into(),
            too_large: false,
            is_atomic: false,
            ids: DedupIds::default(),
            needs_assignment: false,
            permit: None,
            outcome_sender: outcome,
            outcome_future: receiver.shared(),
            waiters: Arc::new(BatchWaiters(self.wake.clone())),
        });
        self.next_id += 1;
    }

    /// Counts the records that are not acknowledged.
    pub(super) fn record_count(&self) -> usize {
        self.entries.iter().map(|batch| batch.record_count() as usize).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Closes the last batch, so that it does not linger for more records; returns futures for the outcomes of all
    /// batches.
    pub(super) fn flush(&mut self) -> Vec<OutcomeFuture> {
        if let Some(entry) = self.entries.back_mut() {
            entry.closed = true;
        }
        self.entries.iter().map(|entry| &entry.outcome_future).chain(&self.outcomes_elsewhere).cloned().collect()
    }

    /// Returns the settings as the application chose them.
    pub(super) fn configured_settings(&self) -> BatchSettings {
        self.configured.clone()
    }

    pub(super) fn unreported_failures(&self) -> Arc<UnreportedFailures> {
        self.unreported.clone()
    }

    /// Closes the window: it accepts no more records, and all unacknowledged batches fail.
    pub(super) fn close(&mut self, reason: &str) {
        self.closed = true;
        while let Some(entry) = self.entries.front() {
            let error = match entry.maybe_appended || entry.in_flight {
                true => self.destination.outcome_unknown(reason.to_owned()),
                false => ProduceError::Closed,
            };
            self.fail(0, error);
        }
    }

    /// Fails all unacknowledged batches with this error.
    pub(super) fn fail_all(&mut self, refused: &Refused) {
        while let Some(entry) = self.entries.front() {
            self.fail(0, self.destination.refused(refused.clone(), entry.maybe_appended || entry.in_flight));
        }
    }

    pub(super) fn needs_identity(&self) -> bool {
        self.settings.idempotent && self.identity.is_none()
    }

    /// Whether the epochs of the producer id are used up, so that a fresh one is needed.
    pub(super) fn needs_new_producer_id(&self) -> bool {
        self.needs_new_id
    }

    pub(super) fn set_identity(&mut self, identity: ProducerIdentity) {
        debug_assert!(
            self.entries.iter().all(|entry| entry.sequence.is_none()),
            "the producer identity must not change while batches have sequence numbers"
        );
        self.identity = Some(identity);
    }

    /// Returns when the next batch may be sent: now, at the end of its linger time, or not until the window's state
    /// changes.
    pub(super) fn next_send(&self, now: Instant) -> NextSend {
        if self.hold.is_some() || self.in_flight() >= self.settings.in_flight_max {
            return NextSend::Never;
        }

        let span_max = u64::try_from(self.settings.in_flight_max).unwrap_or(u64::MAX);
        let front = self.entries.front().map_or(0, |entry| entry.id);
        match self.entries.iter().find(|entry| !entry.in_flight) {
            None => NextSend::Never,
            // The partition remembers a limited number of batches: the first one must be among them until it is
            // acknowledged.
            Some(entry) if entry.id - front >= span_max => NextSend::Never,
            Some(entry) if entry.closed || entry.attempts > 0 => NextSend::Now,
            Some(entry) => match self.due_at(entry) {
                at if at <= now => NextSend::Now,
                at => NextSend::At(at),
            },
        }
    }

    /// Returns the next batch to send if one is due, sealed with its sequence number and marked as in flight.
    pub(super) fn take_next_batch(&mut self, now: Instant) -> Option<OutgoingBatch> {
        while self.next_send(now) == NextSend::Now && !self.needs_identity() {
            let index = self.entries.iter().position(|entry| !entry.in_flight)?;
            if self.entries[index].needs_assignment {
                return None;
            }
            if let Err(error) = self.seal(index) {
                // The batch never had a number, so its failure leaves no gap.
                self.fail(index, error.into());
                continue;
            }

            let entry = &mut self.entries[index];
            entry.in_flight = true;
            entry.sent_at = now;
            entry.attempts += 1;
            let BatchContent::Sealed(batch) = &entry.content else {
                unreachable!("a batch must be sealed before it is sent")
            };
            let (batch, ids) = (batch.bytes().clone(), entry.ids.clone());
            return Some(OutgoingBatch { id: entry.id, batch, ids, is_retry: entry.attempts > 1 });
        }
        None
    }

    fn seal(&mut self, index: usize) -> Result<(), BuildError> {
        let sequence = self.next_sequence;
        let producer = self.identity.map(|ProducerIdentity { id, epoch }| Producer { id, epoch, sequence });
        let entry = &mut self.entries[index];
        entry.closed = true;

        match &mut entry.content {
            BatchContent::Open(builder) => {
                let mut builder = std::mem::take(&mut **builder);
                builder.producer(producer);
                entry.content = BatchContent::Sealed(builder.build()?);
            }
            BatchContent::Sealed(batch) => {
                if let Some(producer) = producer.filter(|_| entry.sequence.is_none()) {
                    *batch = batch.with_producer(producer);
                }
            }
        }

        if producer.is_some() && entry.sequence.is_none() {
            entry.sequence = Some(sequence);
            self.next_sequence = sequence.wrapping_add(entry.record_count()) & SEQUENCE_MAX;
        }
        Ok(())
    }

    fn fail(&mut self, index: usize, error: ProduceError) {
        if let Some(entry) = self.entries.remove(index) {
            let _ = entry.outcome_sender.send(self.unreported.failed_outcome(error));
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.entries.iter().filter(|entry| entry.in_flight).count()
    }

    /// Whether sending is suspended by a hold.
    pub(super) fn is_sending_paused(&self) -> bool {
        self.hold.is_some()
    }
}

/// Time at which the next batch may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextSend {
    Now,
    At(Instant),
    Never,
}

/// Summary of a response for the client's counters and routing: an acknowledgement, or a rejection by a node that no
/// longer leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseSummary {
    Acked { duplicate: bool },
    NotLeader { is_repeat: bool },
}

/// Returns the producer's settings adjusted to a topic: the topic's compression if the producer sets none, and a batch
/// size of at most the topic's `max.batch.bytes`.
fn effective_settings(configured: &BatchSettings, topic: &Topic) -> BatchSettings {
    let mut settings = configured.clone();
    settings.compression = settings.compression.or_else(|| topic.settings.compression());
    settings.batch_bytes = settings.batch_bytes.min(batch_bytes_max(topic) as usize);
    settings
}

/// Returns the topic's `max.batch.bytes`.
pub(crate) fn batch_bytes_max(topic: &Topic) -> u32 {
    topic.settings.max_batch_bytes().unwrap_or(limits::BATCH_BYTES_MAX)
}

fn build_batch(records: &[Record], compression: Compression, producer: Option<Producer>) -> Result<Batch, BuildError> {
    let mut builder = Builder::new(compression);
    builder.producer(producer);
    for Record { timestamp, key, value, headers, .. } in records {
        builder.push(*timestamp, key.as_deref(), value.as_deref(), headers)?;
    }
    builder.build()
}

/// Whether an open batch is certain to accept all of the records, and then has at most `bytes_max` bytes.
fn fits(builder: &Builder, records: &[RecordRef<'_>], bytes_max: usize) -> bool {
    /// Most bytes by which a record grows with its index: in its offset delta, and so in its length.
    const INDEX_BYTES_MAX: usize = 5;

    let added = |&RecordRef { timestamp, key, value, headers, .. }| {
        builder.bytes_with_record(timestamp, key, value, headers) - builder.bytes_len()
    };
    let bytes = builder.bytes_len() + records.iter().map(added).sum::<usize>() + (records.len() - 1) * INDEX_BYTES_MAX;
    let has_room_for_ids = builder.count() as usize + records.len() <= limits::DEDUP_IDS_PER_BATCH_MAX
        || records.iter().all(|record| record.id.is_none());
    bytes <= bytes_max
        && has_room_for_ids
        && records.iter().all(|record| record.headers.len() <= limits::RECORD_HEADERS_MAX as usize)
}

fn push_records(builder: &mut Builder, records: &[RecordRef<'_>]) -> Result<(), BuildError> {
    records.iter().try_for_each(|record| builder.push(record.timestamp, record.key, record.value, record.headers))
}

#[cfg(test)]
mod tests;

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
//! - after a rejection or a lost response nothing is sent (see [`Hold`]) until every batch in flight has a response or
//!   is abandoned; then all unacknowledged batches are resent, from the front;
//! - a batch with an unknown outcome is only ever sent again under its own sequence number. Before the sequence
//!   restarts, such batches fail ([`ProduceError::OutcomeUnknown`]), so nothing is in the log twice;
//! - the sequence restarts under the next epoch of the same producer id, so the partition rejects a batch that was
//!   abandoned and arrives after a later one;
//! - a batch of several records that is rejected as too large is split in two, which keep its sequence numbers;
//! - each record's outcome is reported exactly once; a closed window accepts no records.

use super::receipt::{Outcome, Place, Receipt, Told, Untold};
use crate::{
    api::{Code, Produced, Refused},
    batch::{Batch, BuildError, Builder, Compression, Producer, Record, RecordHeader},
    client::{ProduceError, SendError, Topic, cluster::Route},
    types::ProducerId,
};
use bytes::Bytes;
use futures_util::future::FutureExt as _;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::Instant,
};

/// Number of consecutive `OutOfOrderSequence` rejections of the oldest batch after which sequence numbers restart under
/// a new producer epoch.
const MISORDERED_MAX: u32 = 4;

/// Largest sequence number; Kafka's numbers wrap from here to 0.
const SEQUENCE_MAX: u32 = 0x7fff_ffff;
/// Largest producer epoch that fits into a batch's header.
const EPOCH_MAX: u16 = 0x7fff;

/// Settings of batches and of their delivery.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) batch_bytes: usize,
    pub(super) linger: Duration,
    /// Compression of batches; `None` uses the topic's `compression` setting.
    pub(super) compression: Option<Compression>,
    pub(super) in_flight_max: usize,
    pub(super) delivery_timeout: Duration,
    pub(super) idempotent: bool,
}

/// Id and epoch of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProducerIdentity {
    pub(super) id: ProducerId,
    pub(super) epoch: u16,
}

/// Reason why sending is suspended; when two apply, the later variant takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hold {
    /// A batch is too large, and has to be split.
    Split,
    /// The rejection is transient: the same node may accept the batch after a delay.
    Pause,
    /// The connection broke.
    Reconnect,
    /// Another node leads the partition.
    Reroute,
    /// The partition does not know the producer, or the sequence numbers have a gap: numbering must restart under a new
    /// producer epoch.
    Renew,
}

/// Result of a produce request.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum BatchOutcome {
    Acked(Produced),
    Refused(Refused),
    Lost(String),
}

/// Encoded batch that is ready to be sent, with its id in the window and whether it was sent before.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Shipment {
    pub(super) id: u64,
    pub(super) batch: Bytes,
    pub(super) repeated: bool,
}

/// Borrowed fields of a record that is added to a batch, with its timestamp in milliseconds since 1970.
pub(super) struct Timed<'a> {
    pub(super) timestamp: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: &'a [RecordHeader],
}

struct Entry {
    id: u64,
    content: Content,
    sequence: Option<u32>,
    closed: bool,
    in_flight: bool,
    sent_at: Instant,
    sends: u32,
    unknown: bool,
    refused_by: Option<Route>,
    born: Instant,
    last: String,
    too_large: bool,
    permit: Option<OwnedSemaphorePermit>,
    outcome: oneshot::Sender<Outcome>,
    told: Told,
}

enum Content {
    Open(Box<Builder>),
    Sealed(Batch),
}

impl Entry {
    fn count(&self) -> u32 {
        match &self.content {
            Content::Open(builder) => builder.count(),
            Content::Sealed(batch) => batch.count(),
        }
    }
}

pub(super) struct Window {
    /// Settings as the application chose them for the producer.
    wanted: Settings,
    /// Settings in effect: `configured`, adjusted to the topic's compression and batch size limit.
    settings: Settings,
    topic: Arc<Topic>,
    place: Arc<Place>,
    untold: Arc<Untold>,
    ended: bool,
    entries: VecDeque<Entry>,
    next_id: u64,
    identity: Option<ProducerIdentity>,
    next_sequence: u32,
    /// Whether the epochs of the producer id are used up, so that a fresh one is needed.
    renewed: bool,
    hold: Option<Hold>,
    misordered: u32,
    /// Number of holds since the last acknowledgement; the delay before a retry grows with it.
    setbacks: u32,
}

impl Window {
    pub(super) fn new(wanted: Settings, place: Arc<Place>, untold: Arc<Untold>) -> Self {
        Self {
            settings: within(&wanted, &place.topic),
            wanted,
            topic: place.topic.clone(),
            place,
            untold,
            ended: false,
            entries: VecDeque::new(),
            next_id: 0,
            identity: None,
            next_sequence: 0,
            renewed: false,
            hold: None,
            misordered: 0,
            setbacks: 0,
        }
    }

    /// Applies the topic's current settings, if they changed.
    pub(super) fn follow(&mut self, topic: &Arc<Topic>) {
        if !Arc::ptr_eq(&self.topic, topic) {
            self.settings = within(&self.wanted, topic);
            self.topic = topic.clone();
        }
    }

    /// Adds a record to the open batch or to a new one; returns the record's receipt, and whether a batch may be due
    /// for sending now.
    pub(super) fn push(
        &mut self,
        record: &Timed<'_>,
        permit: OwnedSemaphorePermit,
        now: Instant,
    ) -> Result<(Receipt, bool), SendError> {
        if self.ended {
            return Err(SendError::Closed);
        }

        let mut begun = false;
        let fits = self.entries.back().is_some_and(|entry| match &entry.content {
            Content::Open(builder) if !entry.closed => {
                let Timed { timestamp, key, value, headers } = *record;
                builder.bytes_with_record(timestamp, key, value, headers) <= self.settings.batch_bytes
            }
            _ => false,
        });
        if !fits {
            let mut builder = Builder::new(self.settings.compression.unwrap_or_default());
            push(&mut builder, record)?;
            if let Some(entry) = self.entries.back_mut() {
                entry.closed = true;
            }
            self.begin(builder, now);
            begun = true;
        } else if let Some(Entry { content: Content::Open(builder), .. }) = self.entries.back_mut() {
            push(builder, record)?;
        }

        let entry = self.entries.back_mut().expect("a batch was started if the window had none");
        match &mut entry.permit {
            Some(held) => held.merge(permit),
            none => *none = Some(permit),
        }
        if let Content::Open(builder) = &entry.content {
            entry.closed |= builder.bytes_len() >= self.settings.batch_bytes;
        }

        let receipt = Receipt { outcome: entry.told.clone(), index: entry.count() - 1, place: self.place.clone() };
        Ok((receipt, begun || entry.closed))
    }

    fn begin(&mut self, builder: Builder, now: Instant) {
        let (outcome, receiver) = oneshot::channel();
        self.entries.push_back(Entry {
            id: self.next_id,
            content: Content::Open(Box::new(builder)),
            sequence: None,
            closed: false,
            in_flight: false,
            sent_at: now,
            sends: 0,
            unknown: false,
            refused_by: None,
            born: now,
            last: "not sent yet".into(),
            too_large: false,
            permit: None,
            outcome,
            told: receiver.shared(),
        });
        self.next_id += 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Closes the last batch, so that it does not linger for more records; returns futures for the outcomes of all
    /// batches.
    pub(super) fn flush(&mut self) -> Vec<Told> {
        if let Some(entry) = self.entries.back_mut() {
            entry.closed = true;
        }
        self.entries.iter().map(|entry| entry.told.clone()).collect()
    }

    /// Closes the window: it accepts no more records, and all unacknowledged batches fail.
    pub(super) fn end(&mut self, why: &str) {
        self.ended = true;
        while let Some(entry) = self.entries.front() {
            let topic = self.place.topic.name.clone();
            let partition = self.place.partition;
            let error = match entry.unknown || entry.in_flight {
                true => ProduceError::OutcomeUnknown { topic, partition, last: why.to_owned() },
                false => ProduceError::Closed,
            };
            self.fail(0, error);
        }
    }

    pub(super) fn needs_identity(&self) -> bool {
        self.settings.idempotent && self.identity.is_none()
    }

    /// Whether the epochs of the producer id are used up, so that a fresh one is needed.
    pub(super) fn renewed(&self) -> bool {
        self.renewed
    }

    pub(super) fn identify(&mut self, identity: ProducerIdentity) {
        debug_assert!(
            self.entries.iter().all(|entry| entry.sequence.is_none()),
            "the producer identity must not change while batches have sequence numbers"
        );
        self.identity = Some(identity);
    }

    /// Returns when the next batch may be sent: now, at the end of its linger time, or not until the window's state
    /// changes.
    pub(super) fn due(&self, now: Instant) -> Due {
        let in_flight = self.entries.iter().filter(|entry| entry.in_flight).count();
        if self.hold.is_some() || in_flight >= self.settings.in_flight_max {
            return Due::Never;
        }

        let span_max = u64::try_from(self.settings.in_flight_max).unwrap_or(u64::MAX);
        let front = self.entries.front().map_or(0, |entry| entry.id);
        match self.entries.iter().find(|entry| !entry.in_flight) {
            None => Due::Never,
            // The partition remembers a limited number of batches: the first one must be among them until it is
            // acknowledged.
            Some(entry) if entry.id - front >= span_max => Due::Never,
            Some(entry) if entry.closed || entry.sends > 0 => Due::Now,
            Some(entry) => match entry.born + self.settings.linger {
                at if at <= now => Due::Now,
                at => Due::At(at),
            },
        }
    }

    /// Returns the next batch to send if one is due, sealed with its sequence number and marked as in flight.
    pub(super) fn take(&mut self, now: Instant) -> Option<Shipment> {
        while self.due(now) == Due::Now && !self.needs_identity() {
            let at = self.entries.iter().position(|entry| !entry.in_flight)?;
            if let Err(error) = self.seal(at) {
                // The batch never had a number, so its failure leaves no gap.
                self.fail(at, error.into());
                continue;
            }

            let entry = &mut self.entries[at];
            entry.in_flight = true;
            entry.sent_at = now;
            entry.sends += 1;
            let Content::Sealed(batch) = &entry.content else { unreachable!("the batch was sealed above") };
            return Some(Shipment { id: entry.id, batch: batch.bytes().clone(), repeated: entry.sends > 1 });
        }
        None
    }

    fn seal(&mut self, at: usize) -> Result<(), BuildError> {
        let sequence = self.next_sequence;
        let producer = self.identity.map(|ProducerIdentity { id, epoch }| Producer { id, epoch, sequence });
        let entry = &mut self.entries[at];
        entry.closed = true;

        match &mut entry.content {
            Content::Open(builder) => {
                let mut builder = std::mem::take(&mut **builder);
                builder.producer(producer);
                entry.content = Content::Sealed(builder.build()?);
            }
            Content::Sealed(batch) => {
                if let Some(producer) = producer.filter(|_| entry.sequence.is_none()) {
                    *batch = batch.with_producer(producer);
                }
            }
        }

        if producer.is_some() && entry.sequence.is_none() {
            entry.sequence = Some(sequence);
            self.next_sequence = sequence.wrapping_add(entry.count()) & SEQUENCE_MAX;
        }
        Ok(())
    }

    /// Applies the result of a batch's produce request. Results for abandoned batches are ignored.
    pub(super) fn answered(&mut self, id: u64, from: Route, answer: BatchOutcome) -> Option<Noted> {
        let at = self.entries.iter().position(|entry| entry.id == id && entry.in_flight)?;
        let first = at == 0;
        let entry = &mut self.entries[at];
        entry.in_flight = false;

        match answer {
            BatchOutcome::Acked(produced) => {
                self.misordered = 0;
                self.setbacks = 0;
                let duplicate = produced.duplicate;
                if let Some(entry) = self.entries.remove(at) {
                    let _ = entry.outcome.send(Outcome::Acked(produced));
                }
                Some(Noted::Acked { duplicate })
            }
            BatchOutcome::Lost(why) => {
                self.lose(at, why);
                self.hold(Hold::Reconnect);
                None
            }
            BatchOutcome::Refused(refused) => {
                entry.last.clone_from(&refused.message);
                match refused.code {
                    Code::NotLeader | Code::UnknownPartition | Code::OutcomeUnknown => {
                        let again = entry.refused_by.replace(from) == Some(from);
                        if refused.code == Code::OutcomeUnknown {
                            self.lose(at, refused.message);
                        }
                        self.hold(Hold::Reroute);
                        return Some(Noted::NotLeader { again });
                    }
                    // A lagging node may not know the topic yet. If it was deleted, the next metadata refresh shows
                    // that.
                    Code::NotReady | Code::Overloaded | Code::DiskFull | Code::UnknownTopic => self.hold(Hold::Pause),
                    Code::NoQuorum | Code::TimedOut | Code::Internal => {
                        self.lose(at, refused.message);
                        self.hold(Hold::Pause);
                    }
                    Code::ShuttingDown => {
                        self.lose(at, refused.message);
                        self.hold(Hold::Reroute);
                        return Some(Noted::NotLeader { again: false });
                    }
                    Code::OutOfOrderSequence => {
                        self.misordered += u32::from(first);
                        let lasting = self.misordered >= MISORDERED_MAX;
                        self.hold(if lasting { Hold::Renew } else { Hold::Pause });
                    }
                    Code::Offline => self.unserved(&refused),
                    Code::BatchTooLarge if entry.count() > 1 && !entry.unknown => {
                        entry.too_large = true;
                        self.hold(Hold::Split);
                    }
                    // For a later batch this only means that earlier ones are not in the log yet; for the first, the
                    // partition has lost the producer's state.
                    Code::UnknownProducer => self.hold(if first { Hold::Renew } else { Hold::Pause }),
                    _ => {
                        let maybe_appended = entry.unknown;
                        let topic = self.place.topic.name.clone();
                        let partition = self.place.partition;
                        self.fail(at, ProduceError::Refused { topic, partition, refused, maybe_appended });
                        if self.settings.idempotent {
                            self.hold(Hold::Renew);
                        }
                    }
                }
                None
            }
        }
    }

    /// Records that the outcome of a batch is unknown. An idempotent producer keeps the batch to send it again;
    /// otherwise the batch fails.
    fn lose(&mut self, at: usize, why: String) {
        if self.settings.idempotent {
            let entry = &mut self.entries[at];
            entry.unknown = true;
            entry.last = why;
        } else {
            let topic = self.place.topic.name.clone();
            let partition = self.place.partition;
            self.fail(at, ProduceError::OutcomeUnknown { topic, partition, last: why });
        }
    }

    /// Fails all batches that are not in flight: the partition is offline or deleted.
    pub(super) fn unserved(&mut self, refused: &Refused) {
        let mut hole = false;
        for at in (0..self.entries.len()).rev().filter(|at| !self.entries[*at].in_flight).collect::<Vec<_>>() {
            let entry = &self.entries[at];
            hole |= entry.sequence.is_some();
            let topic = self.place.topic.name.clone();
            let partition = self.place.partition;
            let refused = refused.clone();
            let maybe_appended = entry.unknown;
            let error = match refused.code {
                Code::Offline => ProduceError::Offline { topic, partition, refused, maybe_appended },
                _ => ProduceError::Refused { topic, partition, refused, maybe_appended },
            };
            self.fail(at, error);
        }

        if hole {
            self.hold(Hold::Renew);
        }
    }

    fn hold(&mut self, hold: Hold) {
        if self.hold.is_none() {
            self.setbacks += 1;
        }
        self.hold = self.hold.max(Some(hold));
    }

    /// Ends the current hold once nothing is in flight; returns its reason, and the number of holds since the last
    /// acknowledgement.
    pub(super) fn release(&mut self) -> Option<(Hold, u32)> {
        if self.in_flight() > 0 {
            return None;
        }

        let hold = self.hold.take()?;
        if hold == Hold::Renew {
            self.renumber();
        }

        for at in (0..self.entries.len()).rev().filter(|at| self.entries[*at].too_large).collect::<Vec<_>>() {
            self.split(at);
        }
        Some((hold, self.setbacks))
    }

    /// Splits a batch into two halves, which keep the sequence numbers of their records. No batch may be in flight.
    fn split(&mut self, at: usize) {
        let entry = &mut self.entries[at];
        entry.too_large = false;
        let Content::Sealed(batch) = &entry.content else { return };

        let records: Vec<_> =
            batch.records().map(|record| record.expect("a batch built by this window is valid")).collect();
        let cut = records.len() / 2;
        let (first, second) = records.split_at(cut);
        let cut = u32::try_from(cut).expect("a batch's record count fits in u32");

        let producer = |skipped: u32| {
            let ProducerIdentity { id, epoch } = self.identity?;
            let sequence = entry.sequence?;
            Some(Producer { id, epoch, sequence: sequence.wrapping_add(skipped) & SEQUENCE_MAX })
        };
        let compression = self.settings.compression.unwrap_or_default();
        let batches = rebuild(first, compression, producer(0))
            .and_then(|first| Ok([first, rebuild(second, compression, producer(cut))?]));
        let [first, second] = match batches {
            Ok(batches) => batches,
            Err(error) => {
                self.fail(at, error.into());
                return self.renumber();
            }
        };

        let permit = entry.permit.as_mut().and_then(|permit| permit.split(permit.num_permits() / 2));
        let [(outcome, told), (other_outcome, other_told)] = [(), ()].map(|()| {
            let (outcome, told) = oneshot::channel();
            (outcome, told.shared())
        });
        let other = Entry {
            content: Content::Sealed(second),
            sequence: entry.sequence.map(|sequence| sequence.wrapping_add(cut) & SEQUENCE_MAX),
            refused_by: None,
            last: entry.last.clone(),
            permit,
            outcome: other_outcome,
            told: other_told.clone(),
            ..*entry
        };

        entry.content = Content::Sealed(first);
        entry.told = told.clone();
        let whole = std::mem::replace(&mut entry.outcome, outcome);
        let _ = whole.send(Outcome::Split(cut, [told, other_told]));
        self.entries.insert(at + 1, other);

        // All batches get new consecutive ids, so that late responses to abandoned batches match none of them.
        for entry in &mut self.entries {
            entry.id = self.next_id;
            self.next_id += 1;
        }
    }

    fn renumber(&mut self) {
        if let Some(ProducerIdentity { id, epoch }) = self.identity {
            self.identity = (epoch < EPOCH_MAX).then(|| ProducerIdentity { id, epoch: epoch + 1 });
            self.renewed |= self.identity.is_none();
        }

        self.next_sequence = 0;
        self.misordered = 0;

        for at in (0..self.entries.len()).rev() {
            if self.entries[at].unknown {
                let topic = self.place.topic.name.clone();
                let partition = self.place.partition;
                let last = self.entries[at].last.clone();
                self.fail(at, ProduceError::OutcomeUnknown { topic, partition, last });
            } else {
                self.entries[at].sequence = None;
            }
        }
    }

    /// Stops waiting for the responses to all batches in flight, whose outcome is then unknown. Starts no hold, so
    /// unacknowledged batches may be sent again at once.
    pub(super) fn give_up(&mut self, why: &str) {
        for at in (0..self.entries.len()).rev() {
            if std::mem::take(&mut self.entries[at].in_flight) {
                self.lose(at, why.to_owned());
            }
        }
    }

    /// Records why sending is not possible now, as the last failure of the oldest batch.
    pub(super) fn note(&mut self, why: &str) {
        if let Some(entry) = self.entries.front_mut() {
            why.clone_into(&mut entry.last);
        }
    }

    /// Returns the timeout error that the oldest batch would get if it expired now; `None` unless that batch has
    /// waited for `threshold` beyond its linger time.
    pub(super) fn stalled(&self, after: Duration, now: Instant) -> Option<ProduceError> {
        let patience = self.settings.linger.saturating_add(after);
        let entry = self.entries.front().filter(|entry| now.duration_since(entry.born) >= patience)?;
        Some(self.timed_out(entry, now))
    }

    fn timed_out(&self, entry: &Entry, now: Instant) -> ProduceError {
        ProduceError::TimedOut {
            topic: self.place.topic.name.clone(),
            partition: self.place.partition,
            waited: now.duration_since(entry.born),
            sends: entry.sends,
            last: entry.last.clone(),
            maybe_appended: entry.unknown || entry.in_flight,
        }
    }

    /// Fails batches whose delivery timeout has expired. If such a batch has a sequence number, numbering restarts,
    /// and all other batches of unknown outcome fail too: sent again under new numbers, they could be in the log twice.
    pub(super) fn expire(&mut self, now: Instant) {
        let over = |entry: &Entry| now >= entry.born + self.settings.delivery_timeout;
        let expired = self.entries.iter().take_while(|entry| over(entry)).count();
        let hole = self.entries.iter().take(expired).any(|entry| entry.sequence.is_some());
        if expired == 0 {
            return;
        }

        for at in (0..self.entries.len()).rev() {
            let entry = &self.entries[at];
            if at < expired || hole && (entry.unknown || entry.in_flight) {
                self.fail(at, self.timed_out(entry, now));
            }
        }

        if hole {
            self.hold = self.hold.filter(|hold| *hold != Hold::Renew);
            self.renumber();
        }
    }

    fn fail(&mut self, at: usize, error: ProduceError) {
        if let Some(entry) = self.entries.remove(at) {
            let _ = entry.outcome.send(self.untold.outcome(error));
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.entries.iter().filter(|entry| entry.in_flight).count()
    }

    /// Whether sending is suspended by a hold.
    pub(super) fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    /// Time at which the oldest request without a response was sent.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        self.entries.iter().find(|entry| entry.in_flight).map(|entry| entry.sent_at)
    }

    /// Returns when to check for timeouts next: the oldest record's deadline, or in an empty window that of a record
    /// added now.
    pub(super) fn looks_at(&self, now: Instant) -> Instant {
        self.expires_at().unwrap_or(now + self.settings.delivery_timeout)
    }

    /// Returns when the delivery timeout of the oldest batch ends; `None` in an empty window.
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.entries.front().map(|entry| entry.born + self.settings.delivery_timeout)
    }
}

/// Time at which the next batch may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Now,
    At(Instant),
    Never,
}

/// Summary of a response for the client's counters and routing: an acknowledgement, or a rejection by a node that no
/// longer leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Noted {
    Acked { duplicate: bool },
    NotLeader { again: bool },
}

/// Returns the producer's settings adjusted to a topic: the topic's compression if the producer sets none, and a batch
/// size of at most the topic's `max.batch.bytes`.
fn within(wanted: &Settings, topic: &Topic) -> Settings {
    let of_topic = |name| topic.settings.iter().find(|(set, _)| set == name).map(|(_, value)| value);
    let mut settings = wanted.clone();
    settings.compression = settings.compression.or_else(|| of_topic("compression")?.parse().ok());
    if let Some(most) = of_topic("max.batch.bytes").and_then(|most| most.parse().ok()) {
        settings.batch_bytes = settings.batch_bytes.min(most);
    }
    settings
}

fn rebuild(records: &[Record], compression: Compression, producer: Option<Producer>) -> Result<Batch, BuildError> {
    let mut builder = Builder::new(compression);
    builder.producer(producer);
    for Record { timestamp, key, value, headers, .. } in records {
        builder.push(*timestamp, key.as_deref(), value.as_deref(), headers)?;
    }
    builder.build()
}

fn push(builder: &mut Builder, record: &Timed<'_>) -> Result<(), BuildError> {
    builder.push(record.timestamp, record.key, record.value, record.headers)
}

#[cfg(test)]
mod tests;

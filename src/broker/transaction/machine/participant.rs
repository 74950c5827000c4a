//! The transactions that are open in one participant: a partition, or the coordinator of consumer groups.
//!
//! **Invariants**
//! - A producer has at most one open transaction.
//! - A transaction whose marker was applied never opens again while its producer is remembered. If it does later, its
//!   coordinator no longer knows it, and it is aborted.

use highwater_protocol::{
    limits,
    types::{ProducerId, TransactionOutcome, TransactionalProducer},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The coordinator's confirmation that a participant belongs to a transaction, and will get its marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The transaction's producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// The transaction's number, which rises with each transaction of a producer id. Kafka's first protocol uses one
    /// epoch for many transactions.
    #[serde(rename = "n")]
    pub number: u64,
}

impl Ticket {
    /// Returns the marker that aborts this transaction.
    pub fn abort_marker(&self) -> Marker {
        let TransactionalProducer { producer, epoch, .. } = self.producer;
        Marker { producer, epoch, number: self.number, outcome: TransactionOutcome::Abort }
    }
}

/// The outcome of a transaction, as its participants get it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The transaction's producer.
    #[serde(rename = "p")]
    pub producer: ProducerId,
    /// The producer's epoch after the transaction.
    #[serde(rename = "e")]
    pub epoch: u16,
    /// The transaction's [number](Ticket::number).
    #[serde(rename = "n")]
    pub number: u64,
    /// The outcome.
    #[serde(rename = "o")]
    pub outcome: TransactionOutcome,
}

/// A transaction that is open in a participant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// The ticket that opened it.
    #[serde(rename = "t")]
    pub ticket: Ticket,
    /// The offset of its first record in this partition.
    #[serde(rename = "o", default)]
    pub first_offset: Option<u64>,
}

/// What a marker has changed in a participant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MarkerEffect {
    /// It has ended this transaction.
    Ended(OpenTransaction),
    /// Its transaction has not opened here, and now never will.
    Preempted,
    /// Nothing: it is repeated or late.
    Ignored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastMarker {
    #[serde(rename = "n")]
    number: u64,
    #[serde(rename = "e")]
    epoch: u16,
    /// The value of [`Participant::markers`] when it was applied.
    #[serde(rename = "s")]
    serial: u64,
    /// Release 0.1.3 did not store it, and only a repair reads it.
    #[serde(rename = "c", default, skip_serializing_if = "std::ops::Not::not")]
    is_commit: bool,
}

/// The open transactions of a participant, and the last marker of its recent producers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Participant {
    #[serde(rename = "o", default)]
    open: BTreeMap<ProducerId, OpenTransaction>,
    #[serde(rename = "l", default)]
    last_markers: BTreeMap<ProducerId, LastMarker>,
    /// The number of markers that have had an effect.
    #[serde(rename = "m", default)]
    markers: u64,
}

impl Participant {
    /// Whether no transaction has ever involved this participant.
    pub fn is_unused(&self) -> bool {
        self.open.is_empty() && self.last_markers.is_empty() && self.markers == 0
    }

    /// Returns the open transactions by producer.
    pub fn open(&self) -> &BTreeMap<ProducerId, OpenTransaction> {
        &self.open
    }

    /// Returns a producer's open transaction, to record what it does here.
    pub fn open_mut(&mut self, producer: ProducerId) -> Option<&mut OpenTransaction> {
        self.open.get_mut(&producer)
    }

    /// Whether a transaction of this producer and epoch is open.
    pub fn is_open(&self, producer: ProducerId, epoch: u16) -> bool {
        self.open.get(&producer).is_some_and(|open| open.ticket.producer.epoch == epoch)
    }

    /// Returns the epoch of a producer's last marker, which fences lower ones.
    pub fn marker_epoch(&self, producer: ProducerId) -> Option<u16> {
        self.last_markers.get(&producer).map(|last| last.epoch)
    }

    /// Returns the producers' last markers that are commits.
    pub fn last_commits(&self) -> Vec<Marker> {
        let outcome = TransactionOutcome::Commit;
        let commits = self.last_markers.iter().filter(|(_, last)| last.is_commit);
        commits.map(|(&producer, last)| Marker { producer, epoch: last.epoch, number: last.number, outcome }).collect()
    }

    /// Whether [`forget_idle`](Self::forget_idle) would forget a producer.
    pub fn has_idle(&self, before_ms: u64) -> bool {
        self.last_markers.values().any(|last| last.number < before_ms)
    }

    /// Forgets the producers whose last ended transaction began before this time, in milliseconds since 1970. A
    /// transaction's number is at least the time at which it began.
    pub fn forget_idle(&mut self, before_ms: u64) {
        self.last_markers.retain(|_, last| last.number >= before_ms);
    }

    /// Opens a transaction, and returns whether it is open. It is not if it has ended, if another one of its producer is
    /// open, or if there are too many.
    pub fn begin(&mut self, ticket: Ticket) -> bool {
        let producer = ticket.producer.producer;
        if let Some(open) = self.open.get(&producer) {
            return open.ticket == ticket;
        }

        let has_ended = self.last_markers.get(&producer).is_some_and(|last| ticket.number <= last.number);
        if has_ended || self.open.len() >= limits::OPEN_TRANSACTIONS_PER_PARTICIPANT_MAX {
            return false;
        }
        self.open.insert(producer, OpenTransaction { ticket, first_offset: None });
        true
    }

    /// Opens a mirrored transaction, unless its producer has one. Returns `false` if there are too many.
    pub fn open_unchecked(&mut self, ticket: Ticket) -> bool {
        let producer = ticket.producer.producer;
        let has_room =
            self.open.contains_key(&producer) || self.open.len() < limits::OPEN_TRANSACTIONS_PER_PARTICIPANT_MAX;
        if has_room {
            self.open.entry(producer).or_insert(OpenTransaction { ticket, first_offset: None });
        }
        has_room
    }

    /// Ends a producer's transaction in a mirror, whatever its number.
    pub fn remove(&mut self, producer: ProducerId) -> Option<OpenTransaction> {
        let removed = self.open.remove(&producer)?;
        self.markers = self.markers.saturating_add(1);
        Some(removed)
    }

    /// Applies a marker. It also ends an earlier transaction that has lost its own marker, if it aborts or has the same
    /// epoch: in Kafka's first protocol, the later transaction's batches have joined the earlier one.
    pub fn end(&mut self, marker: &Marker) -> MarkerEffect {
        let Marker { producer, epoch, number, .. } = *marker;
        let is_new = self.last_markers.get(&producer).is_none_or(|last| last.number < number);
        if is_new {
            self.remember(*marker);
        }
        debug_assert!(self.last_markers[&producer].number >= number, "an ended transaction must not open again");

        let is_ended = |open: &OpenTransaction| {
            let takes_outcome = open.ticket.producer.epoch == epoch || marker.outcome == TransactionOutcome::Abort;
            open.ticket.number == number || (open.ticket.number < number && takes_outcome)
        };
        match self.open.get(&producer).map(is_ended) {
            Some(true) => self.open.remove(&producer).map_or(MarkerEffect::Ignored, MarkerEffect::Ended),
            None if is_new => MarkerEffect::Preempted,
            Some(false) | None => MarkerEffect::Ignored,
        }
    }

    fn remember(&mut self, Marker { producer, epoch, number, outcome }: Marker) {
        let is_commit = outcome == TransactionOutcome::Commit;
        self.markers = self.markers.saturating_add(1);
        self.last_markers.insert(producer, LastMarker { number, epoch, serial: self.markers, is_commit });

        // Forgetting half at a time needs no index by age.
        if self.last_markers.len() > limits::MARKERS_REMEMBERED_MAX {
            let forgotten = self.markers.saturating_sub(limits::MARKERS_REMEMBERED_MAX as u64 / 2);
            self.last_markers.retain(|_, last| last.serial > forgotten);
        }
    }
}

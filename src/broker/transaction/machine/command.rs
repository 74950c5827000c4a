//! The commands of a transaction coordinator, and its replies.

use super::Ticket;
use highwater_protocol::{
    limits,
    types::{GroupName, ProducerId, TopicPartition, TransactionOutcome, TransactionalId, TransactionalProducer},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use thiserror::Error;

/// A command of a transaction coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// See [`Init`].
    #[serde(rename = "i")]
    Init(Init),
    /// See [`Enlist`].
    #[serde(rename = "l")]
    Enlist(Enlist),
    /// See [`End`].
    #[serde(rename = "e")]
    End(End),
    /// See [`TimeOut`].
    #[serde(rename = "t")]
    TimeOut(TimeOut),
    /// See [`Close`].
    #[serde(rename = "c")]
    Close(Close),
}

impl Command {
    /// Returns the transactional id that the command is about.
    pub fn id(&self) -> &TransactionalId {
        match self {
            Self::Init(Init { id, .. }) | Self::TimeOut(TimeOut { id, .. }) | Self::Close(Close { id, .. }) => id,
            Self::Enlist(Enlist { producer, .. }) | Self::End(End { producer, .. }) => &producer.id,
        }
    }
}

/// Issues a new epoch for a transactional id, and aborts its open transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Init {
    /// The transactional id.
    #[serde(rename = "i")]
    pub id: TransactionalId,
    /// The timeout of the producer's transactions, in milliseconds.
    #[serde(rename = "w")]
    pub timeout_ms: u32,
    /// The producer id and epoch that the requester has, if it is running already.
    #[serde(rename = "c", default)]
    pub current: Option<(ProducerId, u16)>,
    /// An unused producer id, for a new transactional id or one whose epochs are used up.
    #[serde(rename = "s")]
    pub spare: ProducerId,
    /// The number of ids that the coordinator may keep. It needs feature level 4.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub ids_max: Option<usize>,
}

/// The partitions and consumer groups that a transaction changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Participants {
    /// The partitions.
    #[serde(rename = "p", default)]
    pub partitions: BTreeSet<TopicPartition>,
    /// The consumer groups.
    #[serde(rename = "g", default)]
    pub groups: BTreeSet<GroupName>,
}

impl Participants {
    /// Returns the number of partitions and consumer groups.
    pub fn len(&self) -> usize {
        self.partitions.len() + self.groups.len()
    }

    /// Whether there is neither a partition nor a consumer group.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Counts the participants that `other` lacks.
    pub fn count_missing_from(&self, other: &Self) -> usize {
        let partitions = self.partitions.iter().filter(|partition| !other.partitions.contains(*partition));
        partitions.count() + self.groups.iter().filter(|group| !other.groups.contains(*group)).count()
    }
}

/// What happens to participants that a transaction does not have yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Enlistment {
    /// They are added.
    #[serde(rename = "a")]
    Add,
    /// The request fails: in Kafka's first protocol, the producer must have added them.
    #[serde(rename = "v")]
    Verify,
}

/// Requests a [`Ticket`] for participants. Adding the first one begins a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enlist {
    /// The producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// The participants.
    #[serde(rename = "l")]
    pub participants: Participants,
    /// Whether they may be added.
    #[serde(rename = "m")]
    pub enlistment: Enlistment,
}

/// How long a producer uses an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    /// Until it is initialized again: Kafka's first protocol.
    #[serde(rename = "1")]
    EpochPerProducer,
    /// For one transaction, so that a late request cannot affect the next: the native protocol, and KIP-890.
    #[serde(rename = "2")]
    EpochPerTransaction,
}

/// Decides the outcome of a producer's transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The producer.
    #[serde(rename = "p")]
    pub producer: TransactionalProducer,
    /// The outcome.
    #[serde(rename = "o")]
    pub outcome: TransactionOutcome,
    /// The producer's protocol.
    #[serde(rename = "v")]
    pub protocol: Protocol,
    /// An unused producer id, which must be given if [`End::needs_spare`].
    #[serde(rename = "s", default)]
    pub spare: Option<ProducerId>,
}

impl End {
    /// Whether the producer's epochs may be used up after this command.
    pub fn needs_spare(&self) -> bool {
        self.protocol == Protocol::EpochPerTransaction && self.producer.epoch >= limits::PRODUCER_EPOCH_MAX
    }
}

/// Aborts a transaction without its producer's request, if it is still open, and raises the epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOut {
    /// The transactional id.
    #[serde(rename = "i")]
    pub id: TransactionalId,
    /// The transaction's [number](Ticket::number).
    #[serde(rename = "n")]
    pub number: u64,
}

/// Records that all participants have applied a transaction's marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Close {
    /// The transactional id.
    #[serde(rename = "i")]
    pub id: TransactionalId,
    /// The transaction's [number](Ticket::number).
    #[serde(rename = "n")]
    pub number: u64,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// After `Init` and `End`: the producer id and epoch to continue with.
    #[serde(rename = "r")]
    Ready(ProducerId, u16),
    /// After `Enlist`. The ticket must not be used before the previous transaction's participants have its marker.
    #[serde(rename = "l")]
    Enlisted(Ticket),
    /// After `TimeOut` and `Close`.
    #[serde(rename = "d")]
    Done,
}

/// Why a command changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    /// The transactional id is unknown, or has another producer id.
    #[error("the id has expired or has another producer id; initialize the producer again")]
    UnknownProducer,
    /// The epoch is not the current one.
    #[error("a newer producer has taken over the id; stop this one")]
    Fenced,
    /// The coordinator has aborted the transaction.
    #[error("the transaction has timed out and was aborted; abort it and begin a new one, or raise the timeout")]
    TimedOut,
    /// The previous transaction is not closed yet.
    #[error("not all participants have applied the outcome of the previous transaction; try again")]
    Ending,
    /// A participant was to be verified, and is not part of an open transaction.
    #[error("the partition or consumer group was not added to an open transaction; add it first")]
    NotEnlisted,
    /// There is no transaction to end in this way.
    #[error("no transaction is open, or it has ended with the other outcome; begin a new one")]
    NotOpen,
    /// The coordinator has too many unfinished transactions, or they have too many participants.
    #[error(
        "the coordinator has no room for more transactions, participants or offsets; try again when some have ended"
    )]
    Full,
}

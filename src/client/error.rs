//! Errors of the client: one enum for each kind of operation, each with advice on what to do next.

use crate::{
    advice::{Advice, Reaction},
    api::{Code, Refused},
    batch::{BuildError, RecordsError},
    types::{GroupName, TopicName},
    wire::quic::NEEDS_CERTIFICATE,
};
use std::time::Duration;

/// Error of connecting to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// No address was given.
    #[error("no bootstrap address was given")]
    NoBootstrap,
    /// No address answered.
    #[error("no node answers: {}", attempts.iter().map(|(a, why)| format!("{a}: {why}")).collect::<Vec<_>>().join("; "))]
    Unreachable {
        /// Each bootstrap address, with the reason why connecting to it failed.
        attempts: Vec<(String, String)>,
    },
    /// The client's own TLS settings or socket cannot be used.
    #[error("the client cannot be set up: {why}")]
    Setup {
        /// Description of what is wrong with the TLS settings or the socket.
        why: String,
    },
}

impl Advice for ConnectError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NoBootstrap | Self::Setup { .. } => Reaction::Reject,
            Self::Unreachable { .. } => Reaction::Retry { after_ms: 500 },
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NoBootstrap => "give at least one address of a node, host:port".into(),
            Self::Unreachable { attempts } if attempts.iter().any(|(_, why)| why.contains(NEEDS_CERTIFICATE)) => {
                "show a certificate that its CA signed (command line: --certificate FILE --key FILE; `highwater cert \
                 client` makes one)"
                    .into()
            }
            Self::Unreachable { .. } => "check that a node runs and that address and certificates fit".into(),
            Self::Setup { .. } => "check the certificates that the client was given".into(),
        }
    }
}

/// Error of a request to a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// A broker refused the request.
    #[error("{}", refused.message)]
    Refused {
        /// Refusal of the broker.
        refused: Refused,
    },
    /// The connection broke, or could not be made.
    #[error("{node} is not reachable: {why}")]
    Unreachable {
        /// Node or address that was asked.
        node: String,
        /// Description of why the connection broke or could not be made.
        why: String,
    },
    /// No answer came in time; the outcome is unknown.
    #[error("no answer from {node} within {} ms", waited.as_millis())]
    TimedOut {
        /// Node or address that was asked.
        node: String,
        /// Time that the client waited.
        waited: Duration,
    },
    /// The node answered with a type of message that does not fit the request.
    #[error("{node} answered with {found}, which is no answer to {asked}")]
    Unexpected {
        /// Node that answered.
        node: String,
        /// Message type of the request.
        asked: &'static str,
        /// Message type of the answer.
        found: String,
    },
    /// The client was closed.
    #[error("the client is closed")]
    Closed,
}

impl RequestError {
    /// Code of the broker's refusal; absent when no broker refused.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused { refused } => Some(refused.code),
            _ => None,
        }
    }
}

impl Advice for RequestError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Refused { refused } => refusal_reaction(refused.code),
            Self::Unreachable { .. } => Reaction::Refresh,
            Self::TimedOut { .. } => Reaction::Retry { after_ms: 500 },
            Self::Unexpected { .. } | Self::Closed => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Refused { refused } => refusal_advice(refused.code).into(),
            Self::Unreachable { .. } => "check that the node runs and is reachable from here".into(),
            Self::TimedOut { .. } => "look whether it took effect before asking again".into(),
            Self::Unexpected { .. } => "report it: client and broker do not understand each other".into(),
            Self::Closed => "make a new client".into(),
        }
    }
}

/// Error of looking up a topic.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// No node knows the topic.
    #[error("there is no topic {topic}")]
    UnknownTopic {
        /// Name of the topic.
        topic: TopicName,
    },
    /// No node gave a usable answer to the look-up.
    #[error("topic {topic} could not be looked up: {why}")]
    Unreachable {
        /// Name of the topic.
        topic: TopicName,
        /// Description of the last failed attempt.
        why: String,
    },
}

impl Advice for LookupError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::UnknownTopic { .. } => Reaction::Reject,
            Self::Unreachable { .. } => Reaction::Retry { after_ms: 500 },
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::UnknownTopic { topic } => {
                format!("create it with `highwater topic create {topic}`, or check its name")
            }
            Self::Unreachable { .. } => "check that a node runs and is reachable from here".into(),
        }
    }
}

/// Error of a record that was not taken into a producer's buffer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The topic could not be looked up.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The record names a partition that the topic does not have.
    #[error("topic {topic} has partitions 0 to {}, not {partition}", partitions.saturating_sub(1))]
    UnknownPartition {
        /// Topic of the record.
        topic: TopicName,
        /// Partition that the record names.
        partition: u32,
        /// Number of partitions that the topic has.
        partitions: u32,
    },
    /// The record cannot be encoded into a batch, not even into one of its own.
    #[error(transparent)]
    Record(#[from] BuildError),
    /// The record is larger than the producer's whole buffer.
    #[error("the record takes {bytes} bytes, the producer's buffer has {buffer_bytes}")]
    TooLarge {
        /// Bytes that the record would take in the producer's buffer.
        bytes: usize,
        /// Capacity of the producer's buffer, in bytes.
        buffer_bytes: usize,
    },
    /// The producer or its client is closed.
    #[error("the producer or its client is closed")]
    Closed,
}

impl Advice for SendError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Lookup(error) => error.reaction(),
            Self::Record(error) => error.reaction(),
            Self::UnknownPartition { .. } | Self::TooLarge { .. } | Self::Closed => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Lookup(error) => error.advice(),
            Self::Record(error) => error.advice(),
            Self::UnknownPartition { .. } => "leave the partition to the producer, or name one that exists".into(),
            Self::TooLarge { .. } => "give the producer a larger buffer, or send smaller records".into(),
            Self::Closed => "make a new producer".into(),
        }
    }
}

/// Error of a record that a producer took into its buffer, but that was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProduceError {
    /// The broker refused the batch with an error that a retry cannot cure. `maybe_appended` says whether the batch may
    /// be in the log all the same.
    #[error("{topic}/{partition} refused the batch: {}", refused.message)]
    Refused {
        /// Topic of the batch.
        topic: TopicName,
        /// Partition of the batch.
        partition: u32,
        /// Refusal of the broker.
        refused: Refused,
        /// Whether the batch may be in the log, because an earlier attempt to send it has an unknown outcome.
        maybe_appended: bool,
    },
    /// The record was not acknowledged within the delivery time-out. `maybe_appended` says whether it may be in the log
    /// all the same.
    #[error(
        "{topic}/{partition} did not acknowledge within {} ms (sent {sends} times; last: {last})",
        waited.as_millis()
    )]
    TimedOut {
        /// Topic of the record.
        topic: TopicName,
        /// Partition of the record.
        partition: u32,
        /// Time that the record waited.
        waited: Duration,
        /// Number of times that the record's batch was sent.
        sends: u32,
        /// Description of the last failed attempt.
        last: String,
        /// Whether the record may be in the log, because an attempt to send it has an unknown outcome.
        maybe_appended: bool,
    },
    /// An attempt may have succeeded, and sending again could store the batch twice: the producer is not idempotent, or
    /// the partition has forgotten the producer.
    #[error("a batch for {topic}/{partition} may or may not be in the log (last: {last})")]
    OutcomeUnknown {
        /// Topic of the batch.
        topic: TopicName,
        /// Partition of the batch.
        partition: u32,
        /// Description of the last failed attempt.
        last: String,
    },
    /// A majority of the partition's replicas is damaged: the partition takes no records until an operator has repaired
    /// it.
    #[error("{topic}/{partition} takes no records: {}", refused.message)]
    Offline {
        /// Topic of the record.
        topic: TopicName,
        /// Partition of the record.
        partition: u32,
        /// Refusal of the broker, which names the damaged replicas.
        refused: Refused,
        /// Whether the record may be in the log, because an attempt to send it has an unknown outcome.
        maybe_appended: bool,
    },
    /// The batch could not be built.
    #[error(transparent)]
    Batch(#[from] BuildError),
    /// The client was closed before the record was acknowledged.
    #[error("the client was closed before the record was acknowledged")]
    Closed,
}

impl Advice for ProduceError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Refused { .. } | Self::OutcomeUnknown { .. } | Self::Closed => Reaction::Reject,
            Self::TimedOut { maybe_appended: true, .. } | Self::Offline { maybe_appended: true, .. } => {
                Reaction::Reject
            }
            Self::TimedOut { .. } => Reaction::Retry { after_ms: 1_000 },
            Self::Offline { refused, .. } => refusal_reaction(refused.code),
            Self::Batch(error) => error.reaction(),
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Refused { refused, maybe_appended: false, .. } => refusal_advice(refused.code).into(),
            Self::Refused { refused, .. } => {
                let advice = refusal_advice(refused.code);
                format!("{advice}; read the end of the partition before sending it again: it may be there")
            }
            Self::OutcomeUnknown { .. } => {
                "read the end of the partition before sending it again; an idempotent producer sends again by itself"
                    .into()
            }
            Self::TimedOut { maybe_appended: true, .. } => {
                "read the end of the partition before sending it again: it may be there".into()
            }
            Self::TimedOut { .. } => "check the cluster (highwater cluster status), then send it again".into(),
            Self::Offline { refused, maybe_appended: false, .. } => refusal_advice(refused.code).into(),
            Self::Offline { refused, .. } => {
                format!("{}; read its end before sending the record again", refusal_advice(refused.code))
            }
            Self::Batch(error) => error.advice(),
            Self::Closed => "close the producer before its client".into(),
        }
    }
}

/// Error of consuming or committing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsumeError {
    /// The topic could not be looked up, or was deleted.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The topic has no such partition.
    #[error("{topic} has no partition {partition}")]
    UnknownPartition {
        /// Topic that was asked for.
        topic: TopicName,
        /// Number of the missing partition.
        partition: u32,
    },
    /// The consumer's position is below the log start or above the end of the log, and its policy for that case is
    /// `OutOfRange::Error`.
    #[error("{topic}/{partition} {}", not_there(*offset, *nearest))]
    OutOfRange {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Offset that the consumer tried to read from.
        offset: u64,
        /// Nearest valid offset: the log start, or the end of the log.
        nearest: u64,
    },
    /// A batch is damaged: its checksum or its records do not decode.
    #[error("{topic}/{partition} at offset {offset}: {why}")]
    Damaged {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Offset at which reading failed.
        offset: u64,
        /// Description of the damage.
        why: String,
    },
    /// The partition's leader refused the fetch or offset look-up.
    #[error("{topic}/{partition}: {}", refused.message)]
    Refused {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Refusal of the broker.
        refused: Refused,
    },
    /// The group's coordinator refused a request.
    #[error("group {group}: {}", refused.message)]
    Group {
        /// Name of the group.
        group: GroupName,
        /// Refusal of the coordinator.
        refused: Refused,
    },
    /// A request failed, or got no answer in time.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The partition is not assigned to this consumer now.
    #[error("{topic}/{partition} is not assigned to this consumer")]
    NotAssigned {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
    },
    /// A commit was requested, but the consumer belongs to no group.
    #[error("the consumer belongs to no group, so there is nothing to commit to")]
    NoGroup,
    /// The consumer is closed.
    #[error("the consumer is closed")]
    Closed,
}

fn not_there(offset: u64, nearest: u64) -> String {
    match offset < nearest {
        true => format!("begins at offset {nearest}, offset {offset} is gone"),
        false => format!("ends at offset {nearest}, offset {offset} is not there yet"),
    }
}

impl ConsumeError {
    pub(super) fn damaged(topic: &TopicName, partition: u32, offset: u64, why: &RecordsError) -> Self {
        Self::Damaged { topic: topic.clone(), partition, offset, why: why.to_string() }
    }
}

impl Advice for ConsumeError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Lookup(error) => error.reaction(),
            Self::Request(error) => error.reaction(),
            Self::Refused { refused, .. } | Self::Group { refused, .. } => refusal_reaction(refused.code),
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Lookup(error) => error.advice(),
            Self::Request(error) => error.advice(),
            Self::Refused { refused, .. } if refused.code == Code::Internal => {
                "start the nodes with its other replicas: what is damaged is copied from there; without any, go on behind it"
                    .into()
            }
            Self::Refused { refused, .. } | Self::Group { refused, .. } => refusal_advice(refused.code).into(),
            Self::UnknownPartition { topic, .. } => {
                format!("look at the partitions (highwater topic describe {topic})")
            }
            Self::OutOfRange { .. } => "choose where to go on: earliest, latest or an offset".into(),
            Self::Damaged { .. } => "go on behind it, and look at the log of the partition's leader".into(),
            Self::NotAssigned { .. } => "assign the partition first, or wait until the group gives it to you".into(),
            Self::NoGroup => "subscribe with a group, or keep positions yourself".into(),
            Self::Closed => "make a new consumer".into(),
        }
    }
}

/// Returns how an application should react to a refusal with this code: retry, refresh its metadata, or give up.
pub(super) fn refusal_reaction(code: Code) -> Reaction {
    match code {
        Code::NotLeader | Code::NotCoordinator | Code::ShuttingDown | Code::UnknownPartition | Code::OutcomeUnknown => {
            Reaction::Refresh
        }
        Code::NotReady => Reaction::Retry { after_ms: 50 },
        Code::Overloaded | Code::NoQuorum | Code::TimedOut => Reaction::Retry { after_ms: 200 },
        Code::DiskFull => Reaction::Retry { after_ms: 1_000 },
        Code::Offline => Reaction::Retry { after_ms: 10_000 },
        Code::StaleGeneration | Code::UnknownMember => Reaction::Refresh,
        Code::BadRequest
        | Code::UnsupportedVersion
        | Code::UnknownTopic
        | Code::TopicExists
        | Code::BadName
        | Code::OffsetOutOfRange
        | Code::BatchTooLarge
        | Code::BadBatch
        | Code::OutOfOrderSequence
        | Code::ProducerFenced
        | Code::UnknownProducer
        | Code::UnknownGroup
        | Code::GroupNotEmpty
        | Code::Unsupported
        | Code::BadSetting
        | Code::Internal
        | Code::Denied => Reaction::Reject,
    }
}

/// Returns the advice that is shown to a person together with a refusal of this code.
pub(super) fn refusal_advice(code: Code) -> &'static str {
    match code {
        Code::NotLeader | Code::NotCoordinator => "ask for the leader again, then retry",
        Code::OutcomeUnknown => "send the same batch with the same sequence to the new leader: it drops what it has",
        Code::NotReady => "retry in a moment: an election has just ended",
        Code::ShuttingDown => "retry at another node",
        Code::Overloaded => "send less at a time, or retry later",
        Code::NoQuorum => "bring back enough nodes for a majority (highwater cluster status)",
        Code::TimedOut => "look whether it took effect before asking again",
        Code::DiskFull => "free space in the node's data directory, or shorten retention",
        Code::BadRequest | Code::Internal => "report it with the node's log",
        Code::UnsupportedVersion | Code::Unsupported => "use versions of client and broker that fit together",
        Code::UnknownTopic => "create the topic, or check its name",
        Code::UnknownPartition => "look at the topic's partitions (highwater topic describe)",
        Code::TopicExists => "choose another name, or use the topic that is there",
        Code::BadName => "use letters, digits, '.', '_' and '-'",
        Code::OffsetOutOfRange => "choose where to go on: earliest, latest or an offset",
        Code::BatchTooLarge => "send smaller batches",
        Code::BadBatch => {
            "correct what it names; if the program has no say in that, report it: the client made a batch that is wrong"
        }
        Code::OutOfOrderSequence | Code::UnknownProducer | Code::ProducerFenced => "make a new producer",
        Code::UnknownGroup => "check the group's name (highwater group list)",
        Code::UnknownMember | Code::StaleGeneration => "join the group again",
        Code::GroupNotEmpty => "stop the group's members first",
        Code::BadSetting => "choose a value that the cluster can serve",
        Code::Offline => {
            "start one of these nodes with the data directory that it had, if that was only moved or not mounted; otherwise keep copies of what is left, delete the topic and create it again"
        }
        Code::Denied => "ask for the permission, or use another principal",
    }
}

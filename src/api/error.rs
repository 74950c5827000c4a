//! Error responses: a machine-readable code and a human-readable message.

use crate::{limits::RESERVED_PREFIX, types::NodeId};
use serde::{Deserialize, Serialize};

/// Error code of a rejected request. A code's number is never reused for another reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "u16", into = "u16")]
#[repr(u16)]
pub enum Code {
    /// The request or a field of it is invalid.
    BadRequest = 1,
    /// Client and broker have no protocol version in common.
    UnsupportedVersion = 2,
    /// This node does not lead the partition: the client must find the leader.
    NotLeader = 3,
    /// The leader was just elected and does not serve yet, or the consumer group's coordinator has just moved: try
    /// again.
    NotReady = 4,
    /// The topic does not exist.
    UnknownTopic = 5,
    /// The topic does not have this partition.
    UnknownPartition = 6,
    /// A topic with this name exists.
    TopicExists = 7,
    /// A name has characters or a length that are not allowed.
    BadName = 8,
    /// The offset is below the log start or above the high watermark.
    OffsetOutOfRange = 9,
    /// A batch is larger than allowed.
    BatchTooLarge = 10,
    /// A batch is invalid: checksum, count, length, magic or a timestamp.
    BadBatch = 11,
    /// The batch's sequence does not follow the producer's last one.
    OutOfOrderSequence = 12,
    /// The producer has a newer epoch than the request.
    ProducerFenced = 13,
    /// The partition has forgotten the idempotent producer, which must request a new producer id.
    UnknownProducer = 14,
    /// Too many bytes of requests are in flight: try again later.
    Overloaded = 15,
    /// Too few replicas are reachable to commit a write.
    NoQuorum = 16,
    /// The request timed out; the outcome is unknown.
    TimedOut = 17,
    /// The consumer group or work queue does not exist.
    UnknownGroup = 18,
    /// The consumer group does not have this member: join again.
    UnknownMember = 19,
    /// The member's generation is not the newest: join or heartbeat again.
    StaleGeneration = 20,
    /// The request needs a consumer group without members, and this group has some.
    GroupNotEmpty = 21,
    /// This release does not support the request; the error's message names what is unsupported.
    Unsupported = 22,
    /// A setting is invalid or cannot be served, as with more replicas than nodes.
    BadSetting = 23,
    /// The node is shutting down.
    ShuttingDown = 24,
    /// The partition is offline: a majority of its replicas is damaged.
    Offline = 25,
    /// The node's free disk space is below the configured minimum.
    DiskFull = 26,
    /// The broker hit a bug, or a replica failed; the error's message has the details.
    Internal = 27,
    /// The client lacks the permission for this request.
    Denied = 28,
    /// This node is not the consumer group's coordinator.
    NotCoordinator = 29,
    /// The leader lost its leadership before the batches were committed: they may or may not end up in the log.
    OutcomeUnknown = 30,
}

impl From<Code> for u16 {
    fn from(code: Code) -> Self {
        code as Self
    }
}

impl From<u16> for Code {
    /// Finds the code with this number. A number from a later release gives [`Code::Internal`]; the error's message
    /// explains it.
    fn from(number: u16) -> Self {
        Self::ALL.iter().copied().find(|code| *code as u16 == number).unwrap_or(Self::Internal)
    }
}

impl Code {
    /// All error codes, in the order of their numbers.
    pub const ALL: &[Code] = &[
        Self::BadRequest,
        Self::UnsupportedVersion,
        Self::NotLeader,
        Self::NotReady,
        Self::UnknownTopic,
        Self::UnknownPartition,
        Self::TopicExists,
        Self::BadName,
        Self::OffsetOutOfRange,
        Self::BatchTooLarge,
        Self::BadBatch,
        Self::OutOfOrderSequence,
        Self::ProducerFenced,
        Self::UnknownProducer,
        Self::Overloaded,
        Self::NoQuorum,
        Self::TimedOut,
        Self::UnknownGroup,
        Self::UnknownMember,
        Self::StaleGeneration,
        Self::GroupNotEmpty,
        Self::Unsupported,
        Self::BadSetting,
        Self::ShuttingDown,
        Self::Offline,
        Self::DiskFull,
        Self::Internal,
        Self::Denied,
        Self::NotCoordinator,
        Self::OutcomeUnknown,
    ];

    /// Returns the code's name in snake case, for labels of metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::BadRequest => "bad_request",
            Self::UnsupportedVersion => "unsupported_version",
            Self::NotLeader => "not_leader",
            Self::NotReady => "not_ready",
            Self::UnknownTopic => "unknown_topic",
            Self::UnknownPartition => "unknown_partition",
            Self::TopicExists => "topic_exists",
            Self::BadName => "bad_name",
            Self::OffsetOutOfRange => "offset_out_of_range",
            Self::BatchTooLarge => "batch_too_large",
            Self::BadBatch => "bad_batch",
            Self::OutOfOrderSequence => "out_of_order_sequence",
            Self::ProducerFenced => "producer_fenced",
            Self::UnknownProducer => "unknown_producer",
            Self::Overloaded => "overloaded",
            Self::NoQuorum => "no_quorum",
            Self::TimedOut => "timed_out",
            Self::UnknownGroup => "unknown_group",
            Self::UnknownMember => "unknown_member",
            Self::StaleGeneration => "stale_generation",
            Self::GroupNotEmpty => "group_not_empty",
            Self::Unsupported => "unsupported",
            Self::BadSetting => "bad_setting",
            Self::ShuttingDown => "shutting_down",
            Self::Offline => "offline",
            Self::DiskFull => "disk_full",
            Self::Internal => "internal",
            Self::Denied => "denied",
            Self::NotCoordinator => "not_home",
            Self::OutcomeUnknown => "outcome_unknown",
        }
    }

    /// Whether the same request may succeed later, at the same node or another.
    pub fn is_retriable(self) -> bool {
        matches!(
            self,
            Self::NotLeader
                | Self::NotReady
                | Self::Overloaded
                | Self::NoQuorum
                | Self::TimedOut
                | Self::ShuttingDown
                | Self::DiskFull
                | Self::NotCoordinator
                | Self::OutcomeUnknown
                | Self::UnknownPartition
        )
    }
}

/// Error response to an entire request ([`Message::Refused`](super::Message::Refused)) or to a part of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The error code.
    #[serde(rename = "c")]
    pub code: Code,
    /// Human-readable explanation, with advice on what to do.
    #[serde(rename = "m", default)]
    pub message: String,
    /// Leader to send the request to instead, where it is known.
    #[serde(rename = "l", default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
    /// Leader epoch (Raft term) of the node in `leader`; 0 where it is unknown.
    #[serde(rename = "e", default)]
    pub leader_epoch: u64,
}

impl Refused {
    /// Creates an error without a leader hint.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), leader: None, leader_epoch: 0 }
    }

    /// Builds the error for a name that starts with [`RESERVED_PREFIX`]; `what` is the kind of name, `topic` or
    /// `group`.
    pub fn reserved(what: &str, name: &str) -> Self {
        let message = format!(
            "{what} name {name} is reserved (the prefix {RESERVED_PREFIX} is for the broker's use): choose another name"
        );
        Self::new(Code::BadName, message)
    }

    /// Builds the error for an offline partition that has this many `replicas`, of which those on the `damaged` nodes
    /// are damaged or lost.
    pub fn offline(damaged: &[NodeId], replicas: usize) -> Self {
        let nodes = damaged.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ");
        let message = format!(
            "the partition is offline: {} of its {replicas} replicas are damaged or lost ({nodes})",
            damaged.len()
        );
        Self::new(Code::Offline, message)
    }
}

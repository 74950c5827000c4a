//! Errors of workers.
//!
//! A worker leases records from a work queue, and each leased record is a job. The job's verdict (done, failed or
//! returned) is sent to the partition's leader.

use crate::{AdminError, ConsumeError, LookupError, RequestError};
use highwater_protocol::{
    advice::{Advice, Reaction},
    api::{Code, ErrorCode, Refused},
    error::{advice_for_code, reaction_for_code},
    types::{GroupName, TopicName},
};

/// Error that stops a worker, or that kept a verdict on a record from being applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkError {
    /// A topic could not be looked up, or is gone.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// A request got no usable response.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// Records could not be read.
    #[error(transparent)]
    Consume(#[from] ConsumeError),
    /// The group has no work queue in the named topic, or none in any topic.
    #[error(
    "queue {group} does not exist{}",
    topic.as_ref().map(|topic| format!(" in topic {topic}")).unwrap_or_default()
    )]
    NoQueue {
        /// Group whose queue was looked for.
        group: GroupName,
        /// Topic that lacks the queue; absent when no topic was named and none has a queue for the group.
        topic: Option<TopicName>,
    },
    /// The partition's leader rejected the request.
    #[error("{topic}/{partition}: {}", refused.message)]
    Refused {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// The broker's rejection.
        refused: Refused,
    },
    /// The record's lease ended before its verdict was confirmed. The record goes to another worker, unless it has left
    /// the queue: for example by this verdict, if only the confirmation was lost.
    #[error(
        "lease on {topic}/{partition}:{offset} expired before the job's outcome was confirmed: the record may be \
         redelivered to another worker"
    )]
    Lost {
        /// Topic of the record.
        topic: TopicName,
        /// Partition of the record.
        partition: u32,
        /// The record's offset.
        offset: u64,
    },
    /// The client or the worker is closed.
    #[error("the worker or its client is closed")]
    Closed,
}

impl WorkError {
    /// Converts the error of an administrative request.
    pub(crate) fn from_admin_error(error: AdminError) -> Self {
        match error {
            AdminError::Lookup(error) => Self::Lookup(error),
            AdminError::Request(error) => Self::Request(error),
            AdminError::NoLeader { topic, partition, why: reason } => Self::Request(RequestError::Unreachable {
                node: format!("the leader of {topic}/{partition}"),
                why: reason,
            }),
            AdminError::Partition { refused: rejection, .. } => {
                Self::Request(RequestError::Refused { refused: rejection })
            }
        }
    }

    /// Returns the class of [`error_code`](Self::error_code).
    pub fn code(&self) -> Option<Code> {
        self.error_code().map(ErrorCode::class)
    }

    /// Returns the broker's error code, or `None` if the error did not come from a broker.
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Request(error) => error.error_code(),
            Self::Refused { refused: rejection, .. } => Some(rejection.error_code()),
            Self::Consume(ConsumeError::Refused { refused: rejection, .. }) => Some(rejection.error_code()),
            Self::Lookup(LookupError::UnknownTopic { .. }) => Some(ErrorCode::UNKNOWN_TOPIC),
            Self::Consume(_) => None,
            Self::Lookup(_) | Self::NoQueue { .. } | Self::Lost { .. } | Self::Closed => None,
        }
    }
}

impl Advice for WorkError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Lookup(error) => error.reaction(),
            Self::Request(error) => error.reaction(),
            Self::Consume(error) => error.reaction(),
            Self::Refused { refused: rejection, .. } => reaction_for_code(rejection.code),
            Self::NoQueue { .. } | Self::Lost { .. } | Self::Closed => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Lookup(error) => error.advice(),
            Self::Request(error) => error.advice(),
            Self::Consume(error) => error.advice(),
            Self::Refused { refused: rejection, .. } => advice_for_code(rejection.error_code()).into(),
            Self::NoQueue { group, topic } => {
                let topic = topic.as_ref().map_or("TOPIC", |topic| topic.as_str());
                format!("create it with `highwater topic alter {topic} --set queue.{group}=`, or check its name")
            }
            Self::Lost { .. } => "make the handler idempotent, or increase the queue's lease duration".into(),
            Self::Closed => "create a new worker".into(),
        }
    }
}

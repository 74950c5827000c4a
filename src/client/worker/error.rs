//! Errors of workers, and failures of jobs.
//!
//! A worker leases records from a work queue, and each leased record is a job. The job's verdict (done, failed or
//! returned) is sent to the partition's leader.

use crate::{AdminError, ConsumeError, LookupError, RequestError};
use highwater_protocol::{
    advice::{Advice, Reaction},
    api::{Code, ErrorCode, Refused, Verdict},
    error::{advice_for_code, reaction_for_code},
    types::{GroupName, TopicName},
};
use std::{any::Any, error::Error, fmt, time::Duration};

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

/// Failure of a job: the reason, and how to treat the record. Any error converts to it by `?`; the record is then
/// redelivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    reason: String,
    kind: FailureKind,
    delay: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureKind {
    Retriable,
    Permanent,
    Interrupted,
}

impl Failure {
    /// Creates a permanent failure: the record goes to the dead-letter topic at once.
    pub fn dead(reason: impl fmt::Display) -> Self {
        Self { kind: FailureKind::Permanent, ..Self::again(reason) }
    }

    /// Creates a retriable failure: the record is redelivered after the queue's backoff.
    pub fn again(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), kind: FailureKind::Retriable, delay: None }
    }

    /// Creates an interruption, for a job that was ended by something other than its record, such as a shutdown or an
    /// outage of a service that all jobs need. The record uses up no attempt. It is redelivered at once, unless
    /// [`after`](Self::after) sets a delay.
    pub fn interrupted() -> Self {
        Self { kind: FailureKind::Interrupted, ..Self::again("interrupted") }
    }

    /// Sets the delay before the record is redelivered, in place of the queue's backoff.
    pub fn after(self, delay: Duration) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Whether the record must be dead-lettered at once.
    pub(crate) fn is_permanent(&self) -> bool {
        self.kind == FailureKind::Permanent
    }

    /// Whether the record is not at fault.
    pub(crate) fn is_interruption(&self) -> bool {
        self.kind == FailureKind::Interrupted
    }

    pub(super) fn timed_out(time_limit: Duration) -> Self {
        Self::again(format!("the job exceeded its time limit of {time_limit:?}"))
    }

    /// Converts the failure to a verdict that the record's leader understands.
    pub(crate) fn into_verdict(self, supports_interrupt: bool) -> Verdict {
        let Self { reason, kind, delay } = self;
        let delay_ms = delay.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        match kind {
            FailureKind::Retriable => Verdict::Release { delay_ms, reason },
            FailureKind::Permanent => Verdict::Reject { reason },
            FailureKind::Interrupted if supports_interrupt => Verdict::Interrupt { delay_ms: delay_ms.unwrap_or(0) },
            FailureKind::Interrupted => Verdict::Return,
        }
    }

    pub(crate) fn from_panic(panic: &(dyn Any + Send)) -> Self {
        let message = panic.downcast_ref::<&str>().map(ToString::to_string);
        let message = message.or_else(|| panic.downcast_ref::<String>().cloned());
        Self::again(format!("the handler panicked: {}", message.unwrap_or_default()))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error: Box<dyn Error + Send + Sync> = error.into();
        let mut reason = error.to_string();
        let mut cause = error.source();
        while let Some(error) = cause {
            reason += &format!(": {error}");
            cause = error.source();
        }
        Self::again(reason)
    }
}

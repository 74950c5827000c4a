//! The failure of a handler or a job.

use crate::RecordId;
use highwater_protocol::{ErrorKind, api::Verdict};
use std::{
    any::Any,
    error::Error,
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    time::Duration,
};

/// Failure of a job: the reason, and how to treat the record. Any error converts to it by `?`; the record is then
/// redelivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    reason: String,
    kind: FailureKind,
    delay: Option<Duration>,
    original: Original,
}

/// The error that a failure was converted from. Its text is the failure's reason, so comparisons ignore it.
#[derive(Clone, Debug, Default)]
struct Original(Option<Arc<dyn Error + Send + Sync>>);

impl PartialEq for Original {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Original {}
impl UnwindSafe for Original {}
impl RefUnwindSafe for Original {}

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
        Self { reason: reason.to_string(), kind: FailureKind::Retriable, delay: None, original: Original::default() }
    }

    /// Creates an interruption, for a job that was ended by something other than its record, such as a shutdown or an
    /// outage of a service that all jobs need. The record uses up no attempt. It is redelivered at once, unless
    /// [`after`](Self::after) sets a delay.
    pub fn interrupted() -> Self {
        Self::interrupted_by("interrupted")
    }

    pub(crate) fn interrupted_by(reason: impl fmt::Display) -> Self {
        Self { kind: FailureKind::Interrupted, ..Self::again(reason) }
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

    pub(crate) fn delay(&self) -> Option<Duration> {
        self.delay
    }

    /// Converts the failure to the error that ends a consumer.
    pub(crate) fn into_error(self, RecordId { topic, partition, offset }: &RecordId) -> highwater_protocol::Error {
        let message = format!("failed to handle {topic}/{partition} at offset {offset}: {self}");
        highwater_protocol::Error::new(ErrorKind::Handler, message).with_original(self.original.0)
    }

    pub(crate) fn timed_out(time_limit: Duration) -> Self {
        Self::again(format!("the job exceeded its time limit of {time_limit:?}"))
    }

    /// Converts the failure to a verdict that the record's leader understands.
    pub(crate) fn into_verdict(self, supports_interrupt: bool) -> Verdict {
        let Self { reason, kind, delay, original: _ } = self;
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
            if let Some(WrappedFailure(failure)) = error.downcast_ref() {
                return Self { reason, ..failure.clone() };
            }
            reason += &format!(": {error}");
            cause = error.source();
        }
        Self { original: Original(Some(error.into())), ..Self::again(reason) }
    }
}

/// Lets a handler that returns a [`HandlerResult`](crate::HandlerResult) choose how its record is treated.
impl From<Failure> for anyhow::Error {
    fn from(failure: Failure) -> Self {
        // Boxing hides the type of the outermost error, but not those of its sources.
        let reason = failure.reason.clone();
        Self::new(WrappedFailure(failure)).context(reason)
    }
}

/// A failure as an error. `Failure` itself cannot be one, since every error converts to it.
#[derive(Debug, thiserror::Error)]
#[error("the handler failed")]
struct WrappedFailure(Failure);

//! Errors of the client: one enum for each kind of operation, each with advice on what to do next.

pub(crate) use highwater_protocol::error::RequestError;
use highwater_protocol::{
    advice::{Advice, Reaction},
    api::{Code, ErrorCode, Refused},
    batch::BuildError,
    error::{advice_for_code, reaction_for_code},
    types::{CauseTag, GroupName, TopicName},
};
use std::time::Duration;

/// Error of connecting to a cluster.
///
/// This enum gains no variants. A new kind of failure is described in [`Setup`](Self::Setup) if it is local, and in
/// [`Unreachable`](Self::Unreachable) otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// No bootstrap address was specified.
    #[error("no bootstrap address specified")]
    NoBootstrap,
    /// No bootstrap address could be reached.
    #[error(
    "failed to connect to any node: {}",
    attempts.iter().map(|(address, reason)| format!("{address}: {reason}")).collect::<Vec<_>>().join(", ")
    )]
    Unreachable {
        /// Each bootstrap address, with the reason why connecting to it failed.
        attempts: Vec<(String, String)>,
    },
    /// The client's own TLS settings or socket cannot be used, or its login was rejected.
    #[error("{}{why}", if login_cause(why).is_some() { "" } else { "failed to initialize the client: " })]
    Setup {
        /// Description of what is wrong.
        why: String,
    },
}

impl ConnectError {
    /// Converts a node's rejection of a login. Its error code decides the cause.
    pub(super) fn login_rejected(rejection: &Refused) -> Self {
        let is_missing = rejection.error_code() == ErrorCode::LOGIN_REQUIRED;
        let cause = if is_missing { CauseTag::LoginRequired } else { CauseTag::LoginFailed };
        Self::Setup { why: cause.attach(rejection.message.clone()) }
    }

    /// Returns the cause, if it is more specific than the variant.
    pub(super) fn cause_tag(&self) -> Option<CauseTag> {
        match self {
            Self::NoBootstrap => None,
            Self::Setup { why } => login_cause(why),
            Self::Unreachable { attempts } => [CauseTag::CertificateRequired, CauseTag::UntrustedCertificate]
                .into_iter()
                .find(|cause| attempts.iter().any(|(_, reason)| cause.is_in(reason))),
        }
    }
}

/// Returns the cause of a [`ConnectError::Setup`] if that is a rejected or missing login.
fn login_cause(why: &str) -> Option<CauseTag> {
    [CauseTag::LoginRequired, CauseTag::LoginFailed].into_iter().find(|cause| cause.is_in(why))
}

impl Advice for ConnectError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NoBootstrap | Self::Setup { .. } => Reaction::Reject,
            Self::Unreachable { .. } => Reaction::Retry { after_ms: 500 },
        }
    }

    fn advice(&self) -> String {
        match (self, self.cause_tag()) {
            (Self::NoBootstrap, _) => "specify at least one node address as host:port".into(),
            (_, Some(CauseTag::CertificateRequired)) => {
                "present a client certificate signed by the cluster CA (command line: --certificate FILE --key FILE; \
                 create one with `highwater cert client`)"
                    .into()
            }
            (Self::Unreachable { .. }, _) => {
                "check that a node is running and that the address and certificates are correct".into()
            }
            (_, Some(CauseTag::LoginRequired)) => {
                "log in: on the command line with --user or --token-file, in a program with `Builder::credentials`"
                    .into()
            }
            (_, Some(CauseTag::LoginFailed)) => "check the user and its password or token".into(),
            (Self::Setup { .. }, _) => "check the client's TLS certificates".into(),
        }
    }
}

/// Error of looking up a topic.
///
/// This enum gains no variants. A new kind of failure is described in [`Unreachable`](Self::Unreachable).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// No node knows the topic.
    #[error("topic {topic} does not exist")]
    UnknownTopic {
        /// Name of the topic.
        topic: TopicName,
    },
    /// No node returned a usable response to the lookup.
    #[error("failed to look up topic {topic}: {why}")]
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
                format!("create it with `highwater topic create {topic}`, or check its name and your permissions")
            }
            Self::Unreachable { .. } => "check that a node is running and reachable from this host".into(),
        }
    }
}

/// Error of a record that was not accepted into a producer's buffer.
///
/// This enum gains no variants. A new kind of invalid record is a new [`BuildError`] in [`Record`](Self::Record); any
/// other new failure is reported by the receipt, as a [`ProduceError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The topic could not be looked up.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The record names a partition that the topic does not have.
    #[error("partition {partition} not found: topic {topic} has partitions 0 to {}", partitions.saturating_sub(1))]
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
    /// The record is larger than the producer's entire buffer.
    #[error("record of {bytes} bytes exceeds the producer's buffer size of {buffer_bytes} bytes")]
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
            Self::UnknownPartition { .. } => "specify an existing partition, or let the producer choose one".into(),
            Self::TooLarge { .. } => "increase the producer's buffer size, or send smaller records".into(),
            Self::Closed => "create a new producer".into(),
        }
    }
}

/// Error of a record that a producer accepted into its buffer, but that was not acknowledged.
///
/// This enum gains no variants. A new kind of failure is a new [`ErrorCode`] in [`Refused`](Self::Refused), or a new
/// [`BuildError`] in [`Batch`](Self::Batch).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProduceError {
    /// The broker rejected the batch with a non-retriable error. `maybe_appended` says whether the batch may still be
    /// in the log.
    #[error("batch for {topic}/{partition} was rejected: {}", refused.message)]
    Refused {
        /// Topic of the batch.
        topic: TopicName,
        /// Partition of the batch.
        partition: u32,
        /// Error returned by the broker.
        refused: Refused,
        /// Whether the batch may be in the log, because an earlier attempt to send it has an unknown outcome.
        maybe_appended: bool,
    },
    /// The record was not acknowledged within the delivery timeout. `maybe_appended` says whether it may still be in
    /// the log.
    #[error(
        "delivery to {topic}/{partition} timed out after {} ms (attempts: {sends}; last error: {last})",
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
    /// the partition no longer has the producer's state.
    #[error("outcome unknown: a batch for {topic}/{partition} may or may not have been written (last error: {last})")]
    OutcomeUnknown {
        /// Topic of the batch.
        topic: TopicName,
        /// Partition of the batch.
        partition: u32,
        /// Description of the last failed attempt.
        last: String,
    },
    /// A majority of the partition's replicas is damaged: the partition accepts no records until an operator has
    /// repaired it.
    #[error("cannot produce to {topic}/{partition}: {}", refused.message)]
    Offline {
        /// Topic of the record.
        topic: TopicName,
        /// Partition of the record.
        partition: u32,
        /// Error returned by the broker, which names the damaged replicas.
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
            Self::Offline { refused: rejection, .. } => reaction_for_code(rejection.code),
            Self::Batch(error) => error.reaction(),
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Refused { refused: rejection, maybe_appended: false, .. }
            | Self::Offline { refused: rejection, maybe_appended: false, .. } => {
                advice_for_code(rejection.error_code()).into()
            }
            Self::Refused { refused: rejection, .. } => {
                let advice = advice_for_code(rejection.error_code());
                format!("{advice}; check the end of the partition before resending: the batch may have been written")
            }
            Self::OutcomeUnknown { .. } => {
                "check the end of the partition before resending; an idempotent producer retries automatically".into()
            }
            Self::TimedOut { maybe_appended: true, .. } => {
                "check the end of the partition before resending: the record may have been written".into()
            }
            Self::TimedOut { .. } => "check the cluster (highwater cluster status), then resend the record".into(),
            Self::Offline { refused: rejection, .. } => {
                format!(
                    "{}; check the end of the partition before resending the record",
                    advice_for_code(rejection.error_code())
                )
            }
            Self::Batch(error) => error.advice(),
            Self::Closed => "close the producer before its client".into(),
        }
    }
}

/// Error of consuming or committing.
///
/// This enum gains no variants. A new kind of failure is a new [`ErrorCode`] in [`Refused`](Self::Refused),
/// [`Group`](Self::Group) or [`Request`](Self::Request).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsumeError {
    /// The topic could not be looked up, or was deleted.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The topic has no such partition.
    #[error("partition {partition} not found in topic {topic}")]
    UnknownPartition {
        /// Topic that was asked for.
        topic: TopicName,
        /// Number of the missing partition.
        partition: u32,
    },
    /// The consumer's position is below the log start or above the end of the log, and its policy for that case is
    /// `OutOfRange::Error`.
    #[error("offset {offset} is out of range: {topic}/{partition} {}", describe_log_bound(*offset, *nearest))]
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
    /// A batch is corrupt: its checksum does not match, or its records cannot be decoded.
    #[error("failed to decode {topic}/{partition} at offset {offset}: {why}")]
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
    /// The partition's leader rejected the fetch or offset lookup.
    #[error("{topic}/{partition}: {}", refused.message)]
    Refused {
        /// Topic of the partition.
        topic: TopicName,
        /// Number of the partition.
        partition: u32,
        /// Error returned by the broker.
        refused: Refused,
    },
    /// The consumer group's coordinator rejected a request.
    #[error("consumer group {group}: {}", refused.message)]
    Group {
        /// Name of the group.
        group: GroupName,
        /// Error returned by the coordinator.
        refused: Refused,
    },
    /// A request failed, or got no response in time.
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
    #[error("cannot commit offsets: the consumer is not in a consumer group")]
    NoGroup,
    /// The consumer is closed.
    #[error("the consumer is closed")]
    Closed,
}

fn describe_log_bound(offset: u64, nearest: u64) -> String {
    match offset < nearest {
        true => format!("starts at offset {nearest}, and earlier records were deleted"),
        false => format!("currently ends at offset {nearest}"),
    }
}

impl ConsumeError {
    pub(super) fn damaged(topic: &TopicName, partition: u32, offset: u64, error: &impl std::fmt::Display) -> Self {
        Self::Damaged { topic: topic.clone(), partition, offset, why: error.to_string() }
    }
}

impl Advice for ConsumeError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Lookup(error) => error.reaction(),
            Self::Request(error) => error.reaction(),
            Self::Refused { refused: rejection, .. } | Self::Group { refused: rejection, .. } => {
                reaction_for_code(rejection.code)
            }
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Lookup(error) => error.advice(),
            Self::Request(error) => error.advice(),
            Self::Refused { refused: rejection, .. }
                if rejection.code == Code::Internal && !self.is_for_lost_records() =>
            {
                "start the nodes with the partition's other replicas so that the damaged data is repaired from them; \
                 if there are none, seek past the damaged data"
                    .into()
            }
            Self::Refused { refused: rejection, .. } | Self::Group { refused: rejection, .. } => {
                advice_for_code(rejection.error_code()).into()
            }
            Self::UnknownPartition { topic, .. } => {
                format!("check the topic's partitions (highwater topic describe {topic})")
            }
            Self::OutOfRange { .. } => "choose where to resume: earliest, latest or a specific offset".into(),
            Self::Damaged { .. } => "seek past the corrupt batch, and check the logs of the partition's leader".into(),
            Self::NotAssigned { .. } => {
                "assign the partition first, or wait until the consumer group assigns it".into()
            }
            Self::NoGroup => "subscribe with a consumer group, or store the offsets yourself".into(),
            Self::Closed => "create a new consumer".into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AdminError, WorkError};

    #[test]
    fn rejected_login_is_denied_whatever_the_wording_of_the_node() {
        for (code, advice) in [(ErrorCode::LOGIN_FAILED, "check the user"), (ErrorCode::LOGIN_REQUIRED, "log in:")] {
            for message in ["access refused", "login required", "login failed"] {
                let error = highwater_protocol::Error::from(ConnectError::login_rejected(&Refused::with_error_code(
                    code, message,
                )));
                assert_eq!(error.kind(), highwater_protocol::ErrorKind::Denied, "{error}");
                assert!(error.advice().starts_with(advice), "{error:?}");
            }
        }
    }

    #[test]
    fn failed_connection_has_the_kind_of_its_cause_whatever_its_description() {
        let kind = |reason: String| {
            let attempts = vec![("a:7420".to_owned(), format!("a:7420 is unreachable: {reason}"))];
            highwater_protocol::Error::from(ConnectError::Unreachable { attempts }).kind()
        };
        assert_eq!(
            kind(CauseTag::UntrustedCertificate.attach("reworded".into())),
            highwater_protocol::ErrorKind::Untrusted
        );
        assert_eq!(
            kind(CauseTag::CertificateRequired.attach("reworded".into())),
            highwater_protocol::ErrorKind::Denied
        );
        assert_eq!(kind("reworded".into()), highwater_protocol::ErrorKind::Unreachable);
    }

    #[test]
    fn lookup_with_a_closed_client_has_the_kind_closed() {
        let topic = TopicName::from_static("orders");
        let error = LookupError::Unreachable { topic, why: RequestError::Closed.to_string() };
        assert_eq!(highwater_protocol::Error::from(error).kind(), highwater_protocol::ErrorKind::Closed);
    }

    #[test]
    fn client_preserves_unknown_error_code_and_handles_it_like_known_code_of_same_category() {
        for &class in Code::ALL {
            let future = ErrorCode::from(u16::from(class) * 1_000 + 999);
            let error = RequestError::Refused { refused: Refused::with_error_code(future, "") };
            let released = RequestError::Refused { refused: Refused::new(class, "") };
            assert_eq!((error.reaction(), error.advice()), (released.reaction(), released.advice()));

            let admin = AdminError::from(error.clone());
            let work = WorkError::from(error.clone());
            assert_eq!([error.error_code(), admin.error_code(), work.error_code()], [Some(future); 3]);
            assert_eq!([error.code(), admin.code(), work.code()], [Some(class); 3]);
        }
    }
}

//! The error of a request to a node, and the reaction and advice for each of the broker's error codes.

use super::{Class, Classify, Error, ErrorKind, maybe_done};
use crate::{
    advice::{Advice, Reaction},
    api::{Code, ErrorCode, Refused},
    types::CauseTag,
};
use std::time::Duration;

/// Error of a request to a node.
///
/// This enum gains no variants. A new kind of failure is a new [`ErrorCode`] in [`Refused`](Self::Refused).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// A broker rejected the request.
    #[error("{}", refused.message)]
    Refused {
        /// Error returned by the broker.
        refused: Refused,
    },
    /// The connection was lost or could not be established.
    #[error("{node} is unreachable: {why}")]
    Unreachable {
        /// Node or address that the request was for.
        node: String,
        /// Reason why the connection was lost or could not be established.
        why: String,
    },
    /// No response arrived in time; the outcome is unknown.
    #[error("request to {node} timed out after {} ms", waited.as_millis())]
    TimedOut {
        /// Node or address that the request was for.
        node: String,
        /// Time that the client waited.
        waited: Duration,
    },
    /// The type of the response does not match the request.
    #[error("{node} sent an unexpected response to the {asked} request: {found}")]
    Unexpected {
        /// Node that responded.
        node: String,
        /// Message type of the request.
        asked: &'static str,
        /// Message type of the response.
        found: String,
    },
    /// The client was closed.
    #[error("{}", CauseTag::ClientClosed.text())]
    Closed,
}

impl RequestError {
    /// Returns the class of [`error_code`](Self::error_code).
    pub fn code(&self) -> Option<Code> {
        self.error_code().map(ErrorCode::class)
    }

    /// Returns the broker's error code, or `None` if the error did not come from a broker.
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused { refused: rejection } => Some(rejection.error_code()),
            _ => None,
        }
    }
}

impl Advice for RequestError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Refused { refused: rejection } => reaction_for_code(rejection.code),
            Self::Unreachable { .. } => Reaction::Refresh,
            Self::TimedOut { .. } => Reaction::Retry { after_ms: 500 },
            Self::Unexpected { .. } | Self::Closed => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Refused { refused: rejection } => advice_for_code(rejection.error_code()).into(),
            Self::Unreachable { .. } => "check that the node is running and reachable from this host".into(),
            Self::TimedOut { .. } => "check whether the request took effect before retrying".into(),
            Self::Unexpected { .. } => {
                "report this as a bug: the client and the broker disagree on the protocol".into()
            }
            Self::Closed => "create a new client".into(),
        }
    }
}

/// Returns how an application should react to errors of this class: retry, refresh its metadata, or give up.
pub fn reaction_for_code(code: Code) -> Reaction {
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

/// Returns the advice that is shown to the user for this error code.
pub fn advice_for_code(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::NOT_LEADER | ErrorCode::NOT_COORDINATOR => "refresh the metadata to find the leader, then retry",
        ErrorCode::OUTCOME_UNKNOWN => {
            "resend the batch with the same sequence number to the new leader, which discards duplicates"
        }
        ErrorCode::DUPLICATE_ID => {
            "if this repeats a whole transaction, it is stored already; otherwise send its new records again"
        }
        ErrorCode::NOT_READY => "retry shortly; if it persists, check highwater cluster status",
        ErrorCode::TRANSACTION_ENDING => "retry; if it persists, check the partitions (highwater transaction describe)",
        ErrorCode::TRANSACTION_ABORTED => "run the transaction again, with a longer timeout if it needs one",
        ErrorCode::UNKNOWN_TRANSACTIONAL_ID => "initialize the producer again",
        ErrorCode::INVALID_TRANSACTION_STATE => "begin a new transaction",
        ErrorCode::INVALID_TRANSACTION_TIMEOUT => "use a shorter timeout, or raise groups.transaction_timeout_ms_max",
        ErrorCode::NOT_ENLISTED => "enlist the partition or consumer group, and send the request again",
        ErrorCode::SHUTTING_DOWN => "retry on another node",
        ErrorCode::NODE_FAILED => "follow the advice of the error from `Node::failed`, then open the node again",
        ErrorCode::OVERLOADED => "reduce the load, or retry later",
        ErrorCode::NO_QUORUM => "restart enough nodes to restore a majority (highwater cluster status)",
        ErrorCode::TIMED_OUT => "check whether the request took effect before retrying",
        ErrorCode::DISK_FULL => "free up space or inodes in the node's data directory, or reduce retention",
        ErrorCode::BAD_REQUEST | ErrorCode::INTERNAL => "report this as a bug, and include the node's logs",
        ErrorCode::UNSUPPORTED_VERSION | ErrorCode::UNSUPPORTED => "use compatible client and broker versions",
        ErrorCode::UNKNOWN_TOPIC => "create the topic, or check its name",
        ErrorCode::UNKNOWN_PARTITION => "check the topic's partitions (highwater topic describe)",
        ErrorCode::TOPIC_EXISTS => "choose another name, or use the existing topic",
        ErrorCode::BAD_NAME => "use only letters, digits, '.', '_' and '-'",
        ErrorCode::OFFSET_OUT_OF_RANGE => "choose where to resume: earliest, latest or a specific offset",
        ErrorCode::BATCH_TOO_LARGE => "send smaller batches",
        ErrorCode::BAD_BATCH => {
            "fix the reported problem; if the application does not control it, report this as a bug: the client built \
             an invalid batch"
        }
        ErrorCode::OUT_OF_ORDER_SEQUENCE | ErrorCode::UNKNOWN_PRODUCER | ErrorCode::PRODUCER_FENCED => {
            "create a new producer"
        }
        ErrorCode::UNKNOWN_GROUP => "check the consumer group's name (highwater group list)",
        ErrorCode::UNKNOWN_MEMBER | ErrorCode::STALE_GENERATION => "rejoin the consumer group",
        ErrorCode::GROUP_NOT_EMPTY => "stop the consumer group's members first",
        ErrorCode::CHANGE_REFUSED => "check the nodes and replicas (highwater cluster status)",
        ErrorCode::LOGIN_FAILED => "check the user and its password or token",
        ErrorCode::LOGIN_REQUIRED => "log in with a password or a token",
        ErrorCode::LOGIN_THROTTLED => "find the client with wrong credentials in the audit log, and retry in a minute",
        ErrorCode::STORAGE_QUOTA_EXCEEDED => {
            "delete topics or records, or have the quota raised (highwater quota list)"
        }
        ErrorCode::ARCHIVE_REFUSED => "see `highwater archive --help`",
        ErrorCode::ARCHIVE_UNAVAILABLE => "retry; `highwater cluster status` shows the state of the bucket",
        ErrorCode::ARCHIVE_DAMAGED => "put the object back from a copy, or continue after its offsets",
        ErrorCode::MIRROR_REFUSED => "see `highwater mirror --help`",
        ErrorCode::MIRRORED_TOPIC => "use the source cluster, or promote the mirror",
        ErrorCode::POLICY_VIOLATION => "check the topic's `cleanup.policy`",
        ErrorCode::PLAN_OUTDATED => "plan the change again",
        ErrorCode::BAD_SETTING => "choose a value that the cluster supports",
        ErrorCode::OFFLINE => {
            "start one of these nodes with its original data directory, if that was only moved or not mounted; \
             otherwise run `highwater repair` to continue from a surviving replica"
        }
        ErrorCode::RECORDS_LOST => {
            "start any node that is down; if no copy is left, drop the lost records with `highwater repair`"
        }
        ErrorCode::DENIED => "request the permission, or use another principal",
        ErrorCode::REPLY_DESTINATION_GONE => "discard the reply: the requester no longer waits for it",
        ErrorCode::REPLY_NODE_UNREACHABLE => "check that the node is running (highwater cluster status)",
        // Every class has an arm above, so this recurses only once.
        specific => advice_for_code(specific.class().into()),
    }
}

impl Classify for RequestError {
    fn class(&self) -> Class {
        match self {
            Self::Refused { refused } => refused.error_code().into(),
            // The connection may have ended after the request was sent.
            Self::Unreachable { .. } => maybe_done(ErrorKind::Unreachable, true),
            Self::TimedOut { .. } => maybe_done(ErrorKind::TimedOut, true),
            Self::Unexpected { .. } => maybe_done(ErrorKind::Internal, true),
            Self::Closed => maybe_done(ErrorKind::Closed, true),
        }
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        Self::wrap(error.class(), error)
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        RequestError::Refused { refused }.into()
    }
}

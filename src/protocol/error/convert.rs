//! Conversions into [`Error`] from error codes, and from the errors of the layers beneath the client.

use super::{Cause, Class, maybe_done};
use crate::{
    Error, ErrorKind,
    api::{Code, ErrorCode},
    batch::{BatchError, BuildError, RecordsError},
    filter::FilterError,
    types::NameError,
    wire::StreamClosed,
};
use std::{io, sync::Arc};

impl From<ErrorCode> for ErrorKind {
    /// Returns the kind of the code's class, so a code that this release does not know has a kind too.
    fn from(code: ErrorCode) -> Self {
        if code == ErrorCode::PLAN_OUTDATED || code == ErrorCode::CHANGE_REFUSED {
            return Self::Conflict;
        }

        match code.class() {
            Code::UnknownTopic | Code::UnknownPartition | Code::UnknownGroup => Self::NotFound,
            Code::TopicExists => Self::AlreadyExists,
            Code::GroupNotEmpty | Code::OutOfOrderSequence | Code::ProducerFenced | Code::UnknownProducer => {
                Self::Conflict
            }
            Code::BadRequest | Code::BadName | Code::BatchTooLarge | Code::BadBatch | Code::BadSetting => Self::Invalid,
            Code::Denied => Self::Denied,
            Code::NotLeader
            | Code::NotReady
            | Code::NotCoordinator
            | Code::NoQuorum
            | Code::ShuttingDown
            | Code::OutcomeUnknown => Self::Unavailable,
            Code::TimedOut => Self::TimedOut,
            Code::Overloaded | Code::DiskFull => Self::Overloaded,
            Code::Offline => Self::Offline,
            Code::OffsetOutOfRange => Self::OutOfRange,
            Code::UnknownMember | Code::StaleGeneration => Self::Lost,
            Code::UnsupportedVersion | Code::Unsupported => Self::Unsupported,
            Code::Internal => Self::Internal,
        }
    }
}

impl From<ErrorCode> for Class {
    fn from(code: ErrorCode) -> Self {
        // A leader may have proposed a change before it lost its quorum or began to shut down.
        let maybe_done = matches!(
            code.class(),
            Code::TimedOut | Code::OutcomeUnknown | Code::NoQuorum | Code::ShuttingDown | Code::Internal
        );
        Self { kind: code.into(), code: Some(code), maybe_done }
    }
}

impl From<NameError> for Error {
    fn from(error: NameError) -> Self {
        Self::wrap(ErrorKind::Invalid.into(), error)
    }
}

impl From<FilterError> for Error {
    fn from(error: FilterError) -> Self {
        Self::wrap(ErrorKind::Invalid.into(), error)
    }
}

impl From<BuildError> for Error {
    fn from(error: BuildError) -> Self {
        Self::wrap(ErrorKind::Invalid.into(), error)
    }
}

impl From<BatchError> for Error {
    fn from(error: BatchError) -> Self {
        Self::wrap(ErrorKind::Damaged.into(), error)
    }
}

impl From<RecordsError> for Error {
    fn from(error: RecordsError) -> Self {
        Self::wrap(ErrorKind::Damaged.into(), error)
    }
}

impl From<StreamClosed> for Error {
    fn from(error: StreamClosed) -> Self {
        Self::wrap(maybe_done(ErrorKind::Unreachable, true), error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        let mut converted = Self::new(ErrorKind::Io, error.to_string());
        converted.0.cause = Some(Cause::Original(Arc::new(error)));
        converted
    }
}

#[cfg(feature = "net")]
impl From<crate::tls::TlsError> for Error {
    fn from(error: crate::tls::TlsError) -> Self {
        use crate::tls::TlsError;

        let kind = match error {
            TlsError::Read { .. } | TlsError::Write { .. } => ErrorKind::Io,
            TlsError::AuthorityExists { .. } => ErrorKind::AlreadyExists,
            _ => ErrorKind::Invalid,
        };
        Self::wrap(kind.into(), error)
    }
}

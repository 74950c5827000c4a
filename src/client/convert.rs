//! Conversions of the client's errors into [`Error`]. A failure has the same kind whichever operation reports it.

use super::{
    AdminError, BackupError, ConnectError, ConsumeError, Failure, LookupError, ProduceError, ReplayError, SendError,
    WorkError, producer::FlushError,
};
use highwater_protocol::{
    Error, ErrorKind,
    api::ErrorCode,
    error::{Class, Classify, maybe_done},
    types::CauseTag,
};

macro_rules! into_error {
    ($($error:ty),*) => {$(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::wrap(error.class(), error)
            }
        }
    )*};
}

into_error!(ConnectError, LookupError, SendError, ProduceError, FlushError, ConsumeError);
into_error!(AdminError, WorkError, BackupError, ReplayError);

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::new(ErrorKind::Handler, failure.to_string())
    }
}

impl Classify for ConnectError {
    fn class(&self) -> Class {
        let kind = match (self, self.cause_tag()) {
            (_, Some(CauseTag::LoginFailed | CauseTag::LoginRequired | CauseTag::CertificateRequired)) => {
                ErrorKind::Denied
            }
            (_, Some(CauseTag::UntrustedCertificate)) => ErrorKind::Untrusted,
            (Self::Unreachable { .. }, _) => ErrorKind::Unreachable,
            (Self::Setup { .. } | Self::NoBootstrap, _) => ErrorKind::Invalid,
        };
        kind.into()
    }
}

impl Classify for LookupError {
    fn class(&self) -> Class {
        match self {
            Self::UnknownTopic { .. } => ErrorCode::UNKNOWN_TOPIC.into(),
            Self::Unreachable { why, .. } if CauseTag::ClientClosed.is_in(why) => ErrorKind::Closed.into(),
            Self::Unreachable { .. } => ErrorKind::Unreachable.into(),
        }
    }
}

impl Classify for SendError {
    fn class(&self) -> Class {
        match self {
            Self::Lookup(error) => error.class(),
            Self::UnknownPartition { .. } => ErrorCode::UNKNOWN_PARTITION.into(),
            Self::Record(_) | Self::TooLarge { .. } => ErrorKind::Invalid.into(),
            Self::Closed => ErrorKind::Closed.into(),
        }
    }
}

impl Classify for ProduceError {
    fn class(&self) -> Class {
        match self {
            Self::Refused { refused, maybe_appended, .. } | Self::Offline { refused, maybe_appended, .. } => {
                maybe_done(refused.error_code(), *maybe_appended)
            }
            Self::TimedOut { maybe_appended, .. } => maybe_done(ErrorKind::TimedOut, *maybe_appended),
            Self::OutcomeUnknown { .. } => maybe_done(ErrorKind::Unavailable, true),
            Self::Batch(_) => ErrorKind::Invalid.into(),
            Self::Closed => ErrorKind::Closed.into(),
        }
    }
}

impl Classify for FlushError {
    fn class(&self) -> Class {
        // The other batches of the flush may be stored.
        maybe_done(self.first.class(), true)
    }
}

impl Classify for ConsumeError {
    fn class(&self) -> Class {
        match self {
            Self::Lookup(error) => error.class(),
            Self::Request(error) => error.class(),
            Self::Refused { refused, .. } => maybe_done(refused.error_code(), false),
            Self::Group { refused, .. } => refused.error_code().into(),
            Self::UnknownPartition { .. } => ErrorCode::UNKNOWN_PARTITION.into(),
            Self::OutOfRange { .. } => ErrorCode::OFFSET_OUT_OF_RANGE.into(),
            Self::Damaged { .. } => ErrorKind::Damaged.into(),
            Self::NotAssigned { .. } => ErrorKind::Lost.into(),
            Self::NoGroup => ErrorKind::Invalid.into(),
            Self::Closed => ErrorKind::Closed.into(),
        }
    }
}

impl Classify for AdminError {
    fn class(&self) -> Class {
        match self {
            Self::Lookup(error) => error.class(),
            Self::Request(error) => error.class(),
            Self::NoLeader { .. } => maybe_done(ErrorKind::Unavailable, true),
            Self::Partition { refused, .. } => refused.error_code().into(),
        }
    }
}

impl Classify for WorkError {
    fn class(&self) -> Class {
        match self {
            Self::Lookup(error) => error.class(),
            Self::Request(error) => error.class(),
            Self::Consume(error) => error.class(),
            Self::NoQueue { .. } => ErrorCode::UNKNOWN_GROUP.into(),
            Self::Refused { refused, .. } => refused.error_code().into(),
            Self::Lost { .. } => maybe_done(ErrorKind::Lost, true),
            Self::Closed => maybe_done(ErrorKind::Closed, true),
        }
    }
}

impl Classify for BackupError {
    fn class(&self) -> Class {
        let kind = match self {
            Self::Cluster(error) => return error.class(),
            Self::Io { .. } => ErrorKind::Io,
            Self::NotEmpty { .. } | Self::TopicExists { .. } => ErrorKind::AlreadyExists,
            Self::Incomplete { .. } | Self::Damaged { .. } => ErrorKind::Damaged,
            Self::UnsupportedVersion { .. } | Self::UnknownKey { .. } => ErrorKind::Unsupported,
            Self::ScheduleOvertaken { .. } => ErrorKind::OutOfRange,
            Self::Restoring { .. } => ErrorKind::Conflict,
            Self::Schedule { .. } | Self::TooFewNodes { .. } | Self::Name(_) => ErrorKind::Invalid,
        };
        kind.into()
    }
}

impl Classify for ReplayError {
    fn class(&self) -> Class {
        match self {
            Self::NoQueue { .. } => ErrorCode::UNKNOWN_GROUP.into(),
            Self::Lookup(error) => error.class(),
            // Earlier letters may have been replayed.
            Self::Send(error) => maybe_done(error.class(), true),
            Self::Produce(error) => maybe_done(error.class(), true),
            Self::Purge(error) => maybe_done(error.class(), true),
        }
    }
}

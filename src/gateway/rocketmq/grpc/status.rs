//! RocketMQ's status codes, and the mapping of errors to them.

use super::proto::Status;
use crate::rocketmq::{Error, ErrorKind};

const MESSAGE_CHARS_MAX: usize = 500;

/// The values of the enum `Code` that the gateway sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    Ok = 20_000,
    MultipleResults = 30_000,
    BadRequest = 40_000,
    IllegalAccessPoint = 40_001,
    IllegalTopic = 40_002,
    IllegalConsumerGroup = 40_003,
    IllegalMessageTag = 40_004,
    IllegalMessageKey = 40_005,
    IllegalMessageGroup = 40_006,
    IllegalMessagePropertyKey = 40_007,
    InvalidTransactionId = 40_008,
    IllegalMessageId = 40_009,
    IllegalFilterExpression = 40_010,
    IllegalInvisibleTime = 40_011,
    IllegalDeliveryTime = 40_012,
    InvalidReceiptHandle = 40_013,
    MessagePropertyConflictWithType = 40_014,
    UnrecognizedClientType = 40_015,
    MessageCorrupted = 40_016,
    ClientIdRequired = 40_017,
    IllegalOffset = 40_019,
    Unauthorized = 40_100,
    Forbidden = 40_300,
    NotFound = 40_400,
    MessageNotFound = 40_401,
    TopicNotFound = 40_402,
    ConsumerGroupNotFound = 40_403,
    RequestTimeout = 40_800,
    PayloadTooLarge = 41_300,
    MessageBodyTooLarge = 41_301,
    MessageBodyEmpty = 41_302,
    TooManyRequests = 42_900,
    MessagePropertiesTooLarge = 43_101,
    InternalServerError = 50_001,
    HaNotAvailable = 50_002,
    Unsupported = 50_500,
}

/// The failure of a call, or of one of its entries. `?` converts everything that converts to an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) code: Code,
    /// The problem and the next step, for the client's exception.
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub(super) fn into_status(self) -> Status {
        Status { code: self.code as i32, message: self.short_message() }
    }

    /// Converts the failure to gRPC's own status, which ends a stream.
    pub(super) fn into_grpc_status(self) -> tonic::Status {
        let code = match self.code {
            Code::Unauthorized => tonic::Code::Unauthenticated,
            Code::Forbidden => tonic::Code::PermissionDenied,
            Code::TooManyRequests => tonic::Code::ResourceExhausted,
            Code::HaNotAvailable => tonic::Code::Unavailable,
            Code::InternalServerError => tonic::Code::Internal,
            _ => tonic::Code::InvalidArgument,
        };
        tonic::Status::new(code, self.short_message())
    }

    /// Returns the start of the message, which may quote a request of any size.
    fn short_message(&self) -> String {
        self.message.chars().take(MESSAGE_CHARS_MAX).collect()
    }

    /// Returns the label of the failure in the metrics, in the words of the native protocol.
    pub(super) fn label(&self) -> &'static str {
        use highwater_protocol::api::Code as Class;

        let class = match self.code {
            Code::Unauthorized | Code::Forbidden => Class::Denied,
            Code::IllegalTopic | Code::IllegalConsumerGroup => Class::BadName,
            Code::TopicNotFound => Class::UnknownTopic,
            Code::ConsumerGroupNotFound => Class::UnknownGroup,
            Code::PayloadTooLarge | Code::MessageBodyTooLarge => Class::BatchTooLarge,
            Code::TooManyRequests => Class::Overloaded,
            Code::HaNotAvailable => Class::NotReady,
            Code::InternalServerError => Class::Internal,
            Code::Unsupported => Class::Unsupported,
            _ => Class::BadRequest,
        };
        class.name()
    }
}

impl<E: Into<Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        let Error { kind, message } = error.into();
        Self { code: code_of(kind), message }
    }
}

fn code_of(kind: ErrorKind) -> Code {
    match kind {
        // Java's client has no exception for `PRECONDITION_FAILED`.
        ErrorKind::InvalidRequest | ErrorKind::Conflict => Code::BadRequest,
        ErrorKind::InvalidTopic => Code::IllegalTopic,
        ErrorKind::InvalidGroup => Code::IllegalConsumerGroup,
        ErrorKind::InvalidMessage => Code::MessageCorrupted,
        ErrorKind::MessageTooLarge => Code::MessageBodyTooLarge,
        ErrorKind::InvalidFilter => Code::IllegalFilterExpression,
        ErrorKind::TopicNotFound => Code::TopicNotFound,
        ErrorKind::GroupNotFound => Code::ConsumerGroupNotFound,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::OffsetOutOfRange => Code::IllegalOffset,
        ErrorKind::Unauthenticated => Code::Unauthorized,
        ErrorKind::Denied => Code::Forbidden,
        ErrorKind::Overloaded => Code::TooManyRequests,
        ErrorKind::Unavailable => Code::HaNotAvailable,
        ErrorKind::Unsupported => Code::Unsupported,
        ErrorKind::Internal => Code::InternalServerError,
    }
}

/// Returns the status of a success, as a response holds it.
pub(super) fn ok() -> Option<Status> {
    Some(Status { code: Code::Ok as i32, message: "OK".into() })
}

/// Returns the status of a response whose entries have these statuses.
pub(super) fn summarize<'a>(mut statuses: impl Iterator<Item = &'a Status>) -> Option<Status> {
    let first = statuses.next()?;
    match statuses.all(|status| status.code == first.code) {
        true => Some(first.clone()),
        false => Some(Failure::new(Code::MultipleResults, "some entries have failed; see their status").into_status()),
    }
}

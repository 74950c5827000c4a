//! Conversions of the broker's errors into AMQP's.
//!
//! An error that another node may not have gets the condition `connection:forced`, which closes the connection. Clients
//! retry only by failing over, and they take any other error to mean that their request had no effect.

use super::protocol::{Error, condition};
use highwater_broker::operations::{ClaimError, on_demand::SubscriptionError};
use highwater_protocol::{
    ErrorKind,
    api::{Code, ErrorCode},
};

impl<E: Into<highwater_protocol::Error>> From<E> for Error {
    fn from(error: E) -> Self {
        convert(&error.into())
    }
}

impl Error {
    /// Converts the failure to claim a name. An implementation of `From` would overlap with the one above.
    pub(super) fn from_claim(error: ClaimError) -> Self {
        match error {
            ClaimError::Held => Self::new(condition::RESOURCE_LOCKED, error.to_string()),
            ClaimError::Unconfirmed => Self::new(condition::CONNECTION_FORCED, error.to_string()),
        }
    }

    pub(super) fn from_subscription(error: SubscriptionError) -> Self {
        match error {
            SubscriptionError::InUse(description) => Self::new(condition::RESOURCE_LOCKED, description),
            SubscriptionError::NotFound(description) => Self::new(condition::NOT_FOUND, description),
            SubscriptionError::Claim(error) => Self::from_claim(error),
            SubscriptionError::Other(error) => error.into(),
        }
    }
}

fn convert(error: &highwater_protocol::Error) -> Error {
    let description = match error.code() {
        // The broker's messages include their next step.
        Some(_) => error.to_string(),
        None => format!("{error}; {}", error.advice()),
    };
    Error::new(condition_of(error), description)
}

fn condition_of(error: &highwater_protocol::Error) -> &'static str {
    use ErrorKind as Kind;

    match error.code() {
        // A temporary destination ends with its node.
        Some(ErrorCode::REPLY_NODE_UNREACHABLE) => return condition::NOT_FOUND,
        Some(ErrorCode::LIMIT_EXCEEDED | ErrorCode::STORAGE_QUOTA_EXCEEDED) => {
            return condition::RESOURCE_LIMIT_EXCEEDED;
        }
        Some(code) if code.class() == Code::BatchTooLarge => return condition::MESSAGE_SIZE_EXCEEDED,
        _ => {}
    }

    match error.kind() {
        Kind::Unreachable | Kind::Unavailable | Kind::TimedOut | Kind::Closed => condition::CONNECTION_FORCED,
        Kind::NotFound => condition::NOT_FOUND,
        Kind::Denied => condition::UNAUTHORIZED_ACCESS,
        Kind::Overloaded => condition::RESOURCE_LIMIT_EXCEEDED,
        Kind::Invalid | Kind::Decode => condition::INVALID_FIELD,
        Kind::AlreadyExists | Kind::Conflict | Kind::Lost | Kind::OutOfRange => condition::PRECONDITION_FAILED,
        Kind::Unsupported => condition::NOT_IMPLEMENTED,
        _ => condition::INTERNAL_ERROR,
    }
}

/// Returns the class of native errors under which the metrics count an error.
pub(super) fn class_of(error: &Error) -> Code {
    match &*error.condition {
        condition::NOT_FOUND => Code::UnknownTopic,
        condition::UNAUTHORIZED_ACCESS => Code::Denied,
        condition::RESOURCE_LIMIT_EXCEEDED => Code::Overloaded,
        condition::MESSAGE_SIZE_EXCEEDED => Code::BatchTooLarge,
        condition::DECODE_ERROR => Code::BadBatch,
        condition::CONNECTION_FORCED => Code::NotReady,
        condition::NOT_IMPLEMENTED => Code::Unsupported,
        condition::INTERNAL_ERROR => Code::Internal,
        _ => Code::BadRequest,
    }
}

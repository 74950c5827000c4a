//! The statuses of responses, which RocketMQ calls response codes.

use crate::rocketmq::ErrorKind;

/// The status of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status(pub i32);

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $number:literal;)*) => {
        impl Status {
            $($(#[$doc])* pub const $name: Self = Self($number);)*
        }
    };
}

// 10, 11 and 12 are never sent: for them a send returns without an exception, although nothing may be stored.
statuses! {
    SUCCESS = 0;
    SYSTEM_ERROR = 1;
    SYSTEM_BUSY = 2;
    NOT_SUPPORTED = 3;
    MESSAGE_ILLEGAL = 13;
    /// Synchronous sends are retried after this status.
    SERVICE_NOT_AVAILABLE = 14;
    NO_PERMISSION = 16;
    TOPIC_NOT_EXIST = 17;
    PULL_NOT_FOUND = 19;
    PULL_RETRY_IMMEDIATELY = 20;
    PULL_OFFSET_MOVED = 21;
    QUERY_NOT_FOUND = 22;
    SUBSCRIPTION_PARSE_FAILED = 23;
    SUBSCRIPTION_NOT_EXIST = 24;
    SUBSCRIPTION_GROUP_NOT_EXIST = 26;
    INVALID_PARAMETER = 29;
    CONSUMER_NOT_ONLINE = 206;
}

impl From<ErrorKind> for Status {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::InvalidRequest | ErrorKind::InvalidTopic | ErrorKind::InvalidGroup => Self::INVALID_PARAMETER,
            ErrorKind::InvalidMessage | ErrorKind::MessageTooLarge => Self::MESSAGE_ILLEGAL,
            ErrorKind::InvalidFilter => Self::SUBSCRIPTION_PARSE_FAILED,
            ErrorKind::TopicNotFound => Self::TOPIC_NOT_EXIST,
            ErrorKind::GroupNotFound => Self::SUBSCRIPTION_GROUP_NOT_EXIST,
            ErrorKind::Unauthenticated | ErrorKind::Denied => Self::NO_PERMISSION,
            ErrorKind::Overloaded => Self::SYSTEM_BUSY,
            ErrorKind::Unavailable => Self::SERVICE_NOT_AVAILABLE,
            ErrorKind::Unsupported => Self::NOT_SUPPORTED,
            // `QUERY_NOT_FOUND` would make a consumer start anew, and `PULL_OFFSET_MOVED` needs offsets.
            ErrorKind::NotFound | ErrorKind::OffsetOutOfRange | ErrorKind::Conflict | ErrorKind::Internal => {
                Self::SYSTEM_ERROR
            }
        }
    }
}

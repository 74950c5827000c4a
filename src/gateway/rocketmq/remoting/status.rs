//! The statuses of responses, which RocketMQ calls response codes.

use crate::rocketmq::ErrorKind;

/// The status of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status(pub i32);

// 10, 11 and 12 are never sent: for them a send returns without an exception, although nothing may be stored.
impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const SYSTEM_ERROR: Self = Self(1);
    pub const SYSTEM_BUSY: Self = Self(2);
    pub const NOT_SUPPORTED: Self = Self(3);
    pub const MESSAGE_ILLEGAL: Self = Self(13);
    /// Synchronous sends are retried after this status.
    pub const SERVICE_NOT_AVAILABLE: Self = Self(14);
    pub const NO_PERMISSION: Self = Self(16);
    pub const TOPIC_NOT_EXIST: Self = Self(17);
    pub const PULL_NOT_FOUND: Self = Self(19);
    pub const PULL_RETRY_IMMEDIATELY: Self = Self(20);
    pub const PULL_OFFSET_MOVED: Self = Self(21);
    pub const QUERY_NOT_FOUND: Self = Self(22);
    pub const SUBSCRIPTION_PARSE_FAILED: Self = Self(23);
    pub const SUBSCRIPTION_NOT_EXIST: Self = Self(24);
    pub const SUBSCRIPTION_GROUP_NOT_EXIST: Self = Self(26);
    pub const INVALID_PARAMETER: Self = Self(29);
    pub const CONSUMER_NOT_ONLINE: Self = Self(206);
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

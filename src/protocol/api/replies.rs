//! Messages about reply destinations: mailboxes in the memory of one node, which belong to a connection.

use super::{ErrorCode, Refused};
use crate::types::NodeId;
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// Lowest feature level at which a node has reply destinations.
pub const REPLIES_SINCE: u32 = 3;

/// Header of a request that holds the [`ReplyAddress`] for its reply.
pub const REPLY_TO_HEADER: &str = "reply-to";
/// Header that identifies a request. The reply repeats it.
pub const REPLY_ID_HEADER: &str = "reply-id";
/// Header with the time at which a requester stops waiting, in milliseconds since 1970.
pub const REPLY_DEADLINE_HEADER: &str = "reply-deadline-ms";
/// Header of a reply that holds the reason why the request's handler failed.
pub const REPLY_ERROR_HEADER: &str = "reply-error";

const ADDRESS_PREFIX: &str = "reply-";
const SECRET_DIGITS: usize = 32;

/// The name of a reply destination: `reply-<node>-<32 hexadecimal digits>`. It is valid as a topic name in every
/// protocol, and knowing it is the permission to send there.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ReplyAddress {
    node: NodeId,
    secret: u128,
}

impl ReplyAddress {
    /// Creates the address of the destination that `secret` identifies on `node`.
    pub const fn new(node: NodeId, secret: u128) -> Self {
        Self { node, secret }
    }

    /// Returns the node that holds the destination.
    pub const fn node(self) -> NodeId {
        self.node
    }

    /// Returns the random part of the address.
    pub const fn secret(self) -> u128 {
        self.secret
    }
}

/// Error for a text that is not a [`ReplyAddress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid reply address: expected reply-<node>-<32 hexadecimal digits>")]
pub struct InvalidReplyAddress;

impl FromStr for ReplyAddress {
    type Err = InvalidReplyAddress;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (node, secret) = text.strip_prefix(ADDRESS_PREFIX)?.split_once('-')?;
            Some(Self::new(NodeId(node.parse().ok()?), u128::from_str_radix(secret, 16).ok()?))
        };
        // An address has one spelling, so that gateways may compare the texts.
        parse().filter(|address| address.to_string() == text).ok_or(InvalidReplyAddress)
    }
}

impl TryFrom<String> for ReplyAddress {
    type Error = InvalidReplyAddress;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<ReplyAddress> for String {
    fn from(address: ReplyAddress) -> Self {
        address.to_string()
    }
}

impl fmt::Display for ReplyAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ADDRESS_PREFIX}{}-{:0SECRET_DIGITS$x}", self.node, self.secret)
    }
}

/// Leaves out the secret, so that it does not reach a log.
impl fmt::Debug for ReplyAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyAddress").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Refused {
    /// Builds the error for a reply destination that does not exist, or that belongs to another connection.
    pub fn reply_destination_gone() -> Self {
        let message = "the reply destination does not exist: it was closed, or its connection has ended";
        Self::with_error_code(ErrorCode::REPLY_DESTINATION_GONE, message)
    }
}

/// Creates a reply destination on the responding node. It lasts until it is closed, or this connection ends.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OpenReplyDestination {}

/// Response to [`OpenReplyDestination`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyDestinationOpened {
    /// Address of the new destination.
    #[serde(rename = "a")]
    pub address: ReplyAddress,
    /// Random numbers that only this client learns. It derives the ids of its requests from them, so that the handler
    /// of one request cannot reply to another.
    #[serde(rename = "s", default)]
    pub id_seed: (u64, u64),
}

/// Long poll that removes the oldest replies from a destination of this connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceiveReplies {
    /// Address of the destination.
    #[serde(rename = "a")]
    pub address: ReplyAddress,
    /// Longest wait for a first reply, in milliseconds.
    #[serde(rename = "w", default)]
    pub wait_ms: u32,
}

/// Response to [`ReceiveReplies`]. The frame's body holds one batch per reply.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReceivedReplies {}

/// Adds the batch in the frame's body to a reply destination. Any node accepts it; the response is `Done`. Without a
/// body, it checks that the destination exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendReply {
    /// Address of the destination.
    #[serde(rename = "a")]
    pub address: ReplyAddress,
}

/// Deletes a reply destination of this connection with its replies. The response is `Done`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseReplyDestination {
    /// Address of the destination.
    #[serde(rename = "a")]
    pub address: ReplyAddress,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TopicName;

    #[test]
    fn reply_address_has_one_spelling_which_is_a_valid_topic_name() {
        let address = ReplyAddress::new(NodeId(7), 0xab);
        let text = address.to_string();
        assert_eq!(text, "reply-7-000000000000000000000000000000ab");
        assert_eq!(text.parse(), Ok(address));
        assert!(text.parse::<TopicName>().is_ok());

        for invalid in ["", "reply-7", "reply-7-ab", &text.replace("ab", "AB"), &text.replace("-7", "-+7")] {
            assert_eq!(invalid.parse::<ReplyAddress>(), Err(InvalidReplyAddress), "{invalid}");
        }
    }

    #[test]
    fn debug_output_of_a_reply_address_hides_its_secret() {
        let shown = format!("{:?}", SendReply { address: ReplyAddress::new(NodeId(7), 0x5555) });
        assert!(!shown.contains("5555") && !shown.contains("21845"), "{shown}");
    }
}

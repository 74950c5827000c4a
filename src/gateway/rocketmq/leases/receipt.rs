//! Receipt handles: the text by which a consumer names the lease of a message.

use crate::rocketmq::Error;
use highwater_client::worker::TimedLease;
use highwater_protocol::types::{TopicId, TopicPartition};
use std::{fmt, str::FromStr};

/// The lease of one message. Its text is `TOPIC_ID-PARTITION-OFFSET-LEASE_ID`, with the ids in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Receipt(pub(super) TimedLease);

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TimedLease { partition: TopicPartition { topic, partition }, offset, id } = self.0;
        write!(f, "{:032x}-{partition}-{offset}-{id:x}", u128::from_be_bytes(topic.0))
    }
}

impl FromStr for Receipt {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let mut parts = text.splitn(4, '-');
            let topic = TopicId(u128::from_str_radix(parts.next()?, 16).ok()?.to_be_bytes());
            let partition = TopicPartition { topic, partition: parts.next()?.parse().ok()? };
            let offset = parts.next()?.parse().ok().filter(|offset| *offset < u64::MAX)?;
            // The id 0 would stand for any lease that the gateway's connection holds.
            let id = u64::from_str_radix(parts.next()?, 16).ok().filter(|id| *id != 0)?;
            Some(Self(TimedLease { partition, offset, id }))
        };
        parse().ok_or_else(|| Error::invalid("invalid receipt handle: send the one that came with the message"))
    }
}

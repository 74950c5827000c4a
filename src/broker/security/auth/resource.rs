//! The resources on which clients operate.

use highwater_protocol::types::{GroupName, TopicId, TopicName};
use std::fmt;

/// The object of an operation. It need not exist, and its name need not be valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// The cluster.
    Cluster,
    /// The topic with this name.
    Topic(&'a str),
    /// The topic with this id.
    TopicId(TopicId),
    /// A consumer group or work queue.
    Group(&'a str),
    /// A producer's transactional id.
    TransactionalId(&'a str),
}

impl<'a> From<&'a TopicName> for Resource<'a> {
    fn from(topic: &'a TopicName) -> Self {
        Self::Topic(topic.as_str())
    }
}

impl From<TopicId> for Resource<'_> {
    fn from(topic: TopicId) -> Self {
        Self::TopicId(topic)
    }
}

impl<'a> From<&'a GroupName> for Resource<'a> {
    fn from(group: &'a GroupName) -> Self {
        Self::Group(group.as_str())
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A client chooses the name: it is cut to the length of the longest valid one, and escaped.
        let limit = highwater_protocol::types::NAME_BYTES_MAX;
        let printable = |name: &str| name.chars().take(limit).flat_map(char::escape_debug).collect::<String>();
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Topic(name) => write!(f, "topic {}", printable(name)),
            Self::TopicId(id) => write!(f, "topic {id}"),
            Self::Group(name) => write!(f, "group {}", printable(name)),
            Self::TransactionalId(name) => write!(f, "transactional id {}", printable(name)),
        }
    }
}

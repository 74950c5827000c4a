//! The cluster that a mirror copies, whichever protocol it speaks. Its responses are not trusted.

pub(crate) mod denials;
mod highwater;
mod identity;
mod kafka;
pub(crate) mod reload;
mod url;

pub(crate) use url::{Protocol, Url};

use crate::{
    Node,
    error::{Error, Result},
};
use bytes::Bytes;
use highwater_protocol::{
    api::{Binary, Divergence, GroupState, SourcePartition},
    types::{AppendTimes, GroupName, TopicId, TopicName, TopicPartition, security::SecurityChange},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::sync::OwnedSemaphorePermit;

/// The most bytes of responses that a node holds. It has room for the largest batch.
pub(crate) const RESPONSE_POOL_BYTES: usize = 64 << 20;
/// Longest time that the source may take for a response, beyond the wait of a long poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A client of a source.
pub(crate) enum Source {
    Kafka(Box<kafka::Kafka>),
    Highwater(highwater::Highwater),
}

/// A topic of the source.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) id: TopicId,
    pub(crate) replication_factor: u32,
    /// The leader of each partition.
    pub(crate) leaders: Vec<Option<Leader>>,
    /// The settings, as they are stored here. [`Source::read_settings`] completes them.
    pub(crate) settings: Vec<(String, String)>,
    pub(crate) creator: Option<String>,
    /// Why the topic cannot be copied.
    pub(crate) error: Option<Error>,
    /// What does not carry over.
    pub(crate) notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: u32,
    pub(crate) epoch: u64,
}

/// A place in a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) offset: u64,
    /// The source's leader epoch of the record before the offset.
    pub(crate) epoch: Option<u64>,
}

/// A fetch from one node of the source.
#[derive(Clone, Copy)]
pub(crate) struct Fetch<'a> {
    pub(crate) leader: u32,
    pub(crate) wanted: &'a [FetchPartition],
    pub(crate) bytes_max: u32,
    pub(crate) wait_ms: u32,
}

/// A partition to fetch.
#[derive(Clone, Debug)]
pub(crate) struct FetchPartition {
    pub(crate) name: TopicName,
    /// The partition, with the source's id of its topic.
    pub(crate) partition: TopicPartition,
    pub(crate) leader: Leader,
    pub(crate) position: Position,
    pub(crate) bytes_max: u32,
    /// Whether [`FetchedPartition::comparison`] is due.
    pub(crate) wants_comparison: bool,
    /// See [`highwater_protocol::api::MirrorPosition::queues_checksum`].
    pub(crate) queues_checksum: Option<u32>,
    /// See [`highwater_protocol::api::MirrorPosition::promoted_at`].
    pub(crate) promoted_at: Option<u64>,
    /// See [`highwater_protocol::api::MirrorPosition::wants_checksum`].
    pub(crate) wants_checksum: bool,
}

/// A partition at the source.
#[derive(Clone, Debug, Default)]
pub(crate) struct FetchedPartition {
    /// The batches, of which the last one may be incomplete.
    pub(crate) records: Bytes,
    /// When the source has appended them; `None` for Kafka.
    pub(crate) append_times: Option<AppendTimes>,
    pub(crate) log_start: u64,
    pub(crate) end: u64,
    pub(crate) divergence: Option<Divergence>,
    /// What else a Highwater source knows of the partition. It is present whenever there is a gap before the records.
    pub(crate) comparison: Option<SourcePartition>,
    /// Whether the source has said nothing about the partition, so that the other fields are void.
    pub(crate) is_omitted: bool,
}

/// The response to a fetch.
pub(crate) struct Fetched {
    /// The partitions, in the order of the request.
    pub(crate) partitions: Vec<Result<FetchedPartition>>,
    /// The response's share of the node's pool.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

/// What a mirror has copied, by which it selects consumer groups.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The topics, by their ids at the source.
    pub(crate) topics: BTreeMap<TopicId, TopicName>,
    /// The share groups and RocketMQ groups that have queues in those.
    pub(crate) queues: BTreeSet<GroupName>,
    /// The groups that had a config at the last copy. The source lists some of them only while they have one.
    pub(crate) customized: BTreeSet<GroupName>,
}

/// The consumer groups of the source.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    pub(crate) groups: Vec<Group>,
    /// Kafka's share groups, which are not copied.
    pub(crate) share_groups: Vec<String>,
    /// What else does not carry over.
    pub(crate) notes: Vec<String>,
    /// Why groups may be missing.
    pub(crate) error: Option<Error>,
}

#[derive(Debug)]
pub(crate) struct Group {
    /// The state of a Highwater group, or else only the name.
    pub(crate) state: GroupState,
    pub(crate) has_members: bool,
    /// The offsets that may be in mirrored topics.
    pub(crate) offsets: Vec<GroupOffset>,
}

#[derive(Debug)]
pub(crate) struct GroupOffset {
    pub(crate) topic: String,
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) metadata: String,
}

/// The users, ACLs and quotas of the source.
#[derive(Debug, Default)]
pub(crate) struct Security {
    /// The changes that create them; `None` if they have the known version, or may not be read.
    pub(crate) changes: Option<Vec<SecurityChange>>,
    pub(crate) version: u64,
    /// The keys of the items that the source copied from this cluster before the two exchanged their roles.
    pub(crate) copied: Vec<Binary>,
    /// What does not carry over.
    pub(crate) notes: Vec<String>,
}

impl Source {
    pub(crate) async fn connect(node: &Node, url: &str) -> Result<Self> {
        let url = Url::parse(url, &node.service.secrets_dir)?;
        Ok(match url.protocol {
            Protocol::Kafka => Self::Kafka(Box::new(kafka::Kafka::new(node, url))),
            Protocol::Highwater => Self::Highwater(highwater::Highwater::connect(node, &url).await?),
        })
    }

    /// Returns this cluster itself as a source.
    pub(crate) async fn local(node: &Node) -> Result<Self> {
        highwater::Highwater::local(node).await.map(Self::Highwater)
    }

    pub(crate) fn as_highwater(&self) -> Option<&highwater::Highwater> {
        match self {
            Self::Kafka(_) => None,
            Self::Highwater(source) => Some(source),
        }
    }

    /// Describes the protections that the source lacks, as far as its responses so far have shown them.
    pub(crate) fn limitations(&self) -> Vec<String> {
        match self {
            Self::Kafka(source) => source.limitations(),
            Self::Highwater(_) => Vec::new(),
        }
    }

    /// Describes the named topics, as far as they exist, or all.
    pub(crate) async fn topics(&self, names: Option<Vec<TopicName>>) -> Result<Vec<Topic>> {
        match self {
            Self::Kafka(source) => source.topics(names).await,
            Self::Highwater(source) => source.topics(names).await,
        }
    }

    /// Completes the topics' own settings, and returns those that they inherit.
    pub(crate) async fn read_settings(&self, topics: &mut [Topic]) -> Result<BTreeMap<String, String>> {
        match self {
            Self::Kafka(source) => source.read_settings(topics).await.map(|()| BTreeMap::new()),
            Self::Highwater(source) => source.read_settings(topics).await,
        }
    }

    /// Fetches partitions from their leader, including the records of open and aborted transactions.
    pub(crate) async fn fetch(&self, request: Fetch<'_>) -> Result<Fetched> {
        match self {
            Self::Kafka(source) => source.fetch(request).await,
            Self::Highwater(source) => source.fetch(request).await,
        }
    }

    /// Reads the consumer groups. With `is_final`, an offset that a transaction is about to change is an error.
    pub(crate) async fn groups(&self, selection: &Selection, is_final: bool) -> Result<Groups> {
        match self {
            Self::Kafka(source) => source.groups(selection, is_final).await,
            Self::Highwater(source) => source.groups(selection).await,
        }
    }

    pub(crate) async fn security(&self, mirror: &str, known_version: Option<u64>) -> Result<Security> {
        match self {
            Self::Kafka(source) => source.security().await,
            Self::Highwater(source) => source.security(mirror, known_version).await,
        }
    }
}

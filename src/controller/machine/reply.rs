//! Replies to the proposer of a controller command.

use super::settings::SettingError;
use crate::{
    advice::{Advice, Reaction},
    limits,
    types::{NodeId, ProducerId, TopicId, TopicName},
};
use highwater_raft::{GroupId, ReplicaId};
use thiserror::Error;

/// Outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The cluster is bootstrapped, by this command or by an earlier one with the same cluster id.
    Bootstrapped {
        /// The cluster's id.
        cluster_id: u64,
    },
    /// The node is registered.
    Registered {
        /// The cluster's id.
        cluster_id: u64,
        /// The node's replica of the controller group.
        controller: ReplicaId,
        /// The number of replicas that the node lost because its data directory changed.
        lost: u32,
    },
    /// The topic was created.
    TopicCreated {
        /// The topic's id.
        id: TopicId,
        /// The topic's number of partitions.
        partitions: u32,
        /// The number of replicas of each partition.
        replication_factor: u32,
    },
    /// The topic was altered as requested.
    TopicAltered,
    /// The topic was deleted.
    TopicDeleted {
        /// The deleted topic's id.
        id: TopicId,
    },
    /// The report about a replica or group was recorded, or was already known.
    Noted,
    /// A block of producer ids, `first .. first + count`, was reserved for the node that asked.
    ProducerBlock {
        /// The first id of the block.
        first: ProducerId,
        /// The number of ids.
        count: u64,
    },
    /// The command was refused, and changed nothing.
    Refused(Refusal),
}

/// The reason why a command was refused. A refused command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The cluster is not bootstrapped yet, so only the bootstrap command is accepted.
    #[error("the cluster is not bootstrapped yet")]
    NotBootstrapped,
    /// The cluster was already bootstrapped with a different cluster id.
    #[error("the cluster is bootstrapped with id {cluster_id:016x}")]
    Bootstrapped {
        /// The existing cluster's id.
        cluster_id: u64,
    },
    /// The bootstrap's parameters are invalid.
    #[error("the bootstrap makes no sense: {why}")]
    BadBootstrap {
        /// A description of the problem.
        why: &'static str,
    },
    /// The node id is outside `1..2^16`.
    #[error("{node} is not a node id: they are 1 to {}", limits::NODE_ID_END - 1)]
    BadNode {
        /// The node's id.
        node: NodeId,
    },
    /// The command names a node that never registered.
    #[error("node {node} is not known")]
    UnknownNode {
        /// The node's id.
        node: NodeId,
    },
    /// A topic with this name already exists.
    #[error("topic {name} exists")]
    TopicExists {
        /// The topic's name.
        name: TopicName,
    },
    /// A topic with this id already exists.
    #[error("a topic with id {id} exists")]
    TopicIdExists {
        /// The topic's id.
        id: TopicId,
    },
    /// The creation arrived late: another request created the topic, which has been deleted since.
    #[error("topic {name} was created and deleted while this request was on its way")]
    TopicDeleted {
        /// The topic's name.
        name: TopicName,
    },
    /// No such topic.
    #[error("topic {name} does not exist")]
    UnknownTopic {
        /// The topic's name.
        name: TopicName,
    },
    /// The replication factor exceeds the number of nodes: a node holds at most one replica of a partition.
    #[error("replication factor {replication_factor} needs as many nodes, there are {nodes}")]
    TooFewNodes {
        /// The requested replication factor.
        replication_factor: u32,
        /// The number of nodes in the cluster.
        nodes: usize,
    },
    /// The replication factor is above the limit.
    #[error("replication factor {replication_factor} is above the limit of {}", limits::REPLICATION_FACTOR_MAX)]
    TooManyCopies {
        /// The requested replication factor.
        replication_factor: u32,
    },
    /// The topic would have more partitions than the limit per topic.
    #[error("{partitions} partitions are above the limit of {} per topic", limits::PARTITIONS_PER_TOPIC_MAX)]
    TooManyPartitions {
        /// The number of partitions that the topic would have.
        partitions: u32,
    },
    /// The number of a topic's partitions cannot be reduced.
    #[error("topic {name} has {partitions} partitions and cannot have {wanted}")]
    FewerPartitions {
        /// The topic's name.
        name: TopicName,
        /// The current number of partitions.
        partitions: u32,
        /// The requested number of partitions.
        wanted: u32,
    },
    /// A node would host more replicas than the fixed limit per node, `limits::REPLICAS_PER_NODE_MAX`.
    #[error("node {node} would host more than {} replicas", limits::REPLICAS_PER_NODE_MAX)]
    NodesFull {
        /// The first node that would host too many replicas.
        node: NodeId,
    },
    /// A node has reported too little memory for the replicas of the topic that it would host.
    #[error("node {node} has memory for {room} replicas and would host more")]
    NoMemory {
        /// The first node that lacks the memory.
        node: NodeId,
        /// The number of replicas that the node has memory for.
        room: u32,
    },
    /// A node's release does not know a setting, or the node has not reported its release yet.
    #[error("node {node} has not said that it knows the setting {setting}")]
    OlderNode {
        /// The first node that is not known to support the setting.
        node: NodeId,
        /// The setting's name.
        setting: &'static str,
    },
    /// The data directory belongs to another node.
    #[error("the data directory belongs to node {owner}, and the config says node {node}")]
    OtherNodesDirectory {
        /// The node that owns the directory.
        owner: NodeId,
        /// The node that tried to register with it.
        node: NodeId,
    },
    /// An unknown setting, or an invalid value.
    #[error(transparent)]
    BadSetting(#[from] SettingError),
    /// The Raft group does not exist, or no longer does.
    #[error("group {group} does not exist (any more)")]
    UnknownGroup {
        /// The Raft group.
        group: GroupId,
    },
    /// The Raft group has no replica with this id, or no longer has.
    #[error("group {group} has no replica {replica} (any more)")]
    UnknownReplica {
        /// The Raft group.
        group: GroupId,
        /// The replica's id.
        replica: ReplicaId,
    },
    /// All producer ids of the cluster are given out.
    #[error("no producer ids are left")]
    NoProducerIds,
    /// The bytes of a command do not decode.
    #[error("command {kind} does not decode: {why}")]
    Malformed {
        /// The number that identifies the command's type in the log.
        kind: u8,
        /// A description of the problem.
        why: String,
    },
    /// The command is of a type that this release does not know.
    #[error("command {kind} is not known to this version")]
    UnknownCommand {
        /// The number that identifies the command's type in the log.
        kind: u8,
    },
}

impl Advice for Refusal {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotBootstrapped => Reaction::Retry { after_ms: 200 },
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotBootstrapped => "wait until all seeds of the config are up".into(),
            Self::Bootstrapped { .. } => "start the node with an empty data directory to join this cluster".into(),
            Self::BadBootstrap { .. } => "correct the [cluster] section of the config".into(),
            Self::BadNode { .. } => "correct the id in the [node] section of the config".into(),
            Self::UnknownNode { .. } => "start the node: it registers itself".into(),
            Self::TopicExists { .. } => "choose another name, or alter the topic".into(),
            Self::TopicIdExists { .. } => "draw another id".into(),
            Self::TopicDeleted { .. } => "create it again, if it is to be there".into(),
            Self::UnknownTopic { .. } => "check the name, or create the topic".into(),
            Self::TooFewNodes { nodes, .. } => {
                format!("ask for a replication factor of {nodes} or less, or start more nodes")
            }
            Self::TooManyCopies { .. } => {
                format!("ask for a replication factor of {} or less", limits::REPLICATION_FACTOR_MAX)
            }
            Self::TooManyPartitions { .. } => {
                format!("ask for {} partitions or fewer", limits::PARTITIONS_PER_TOPIC_MAX)
            }
            Self::FewerPartitions { .. } => "make another topic with fewer partitions and copy the records".into(),
            Self::NodesFull { .. } => "add nodes, or delete topics that nobody uses".into(),
            Self::NoMemory { .. } => {
                "ask for fewer partitions, delete topics that nobody uses, add nodes or memory, or raise topics.replicas_max in the \
                 node's config"
                    .into()
            }
            Self::OlderNode { node, .. } => {
                format!("start node {node}, with this release if it has an older one, and try again")
            }
            Self::OtherNodesDirectory { .. } => {
                "give node.data_dir the directory of this node, or correct node.id in its config".into()
            }
            Self::BadSetting(error) => error.advice(),
            Self::UnknownGroup { .. } | Self::UnknownReplica { .. } => "read the metadata again: it has changed".into(),
            Self::NoProducerIds => "make a new cluster: ids are never used twice".into(),
            Self::Malformed { .. } | Self::UnknownCommand { .. } => "bring all nodes to the same version".into(),
        }
    }
}

//! Replies to the proposer of a controller command.

use super::{AdminState, settings::SettingError};
use highwater_protocol::{
    advice::{Advice, Reaction},
    filter::FilterError,
    limits,
    types::{GroupName, NodeId, ProducerId, QueueMode, TopicId, TopicName},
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
    /// The report about a replica or Raft group was recorded, or was already known.
    Recorded,
    /// A block of producer ids, `first .. first + count`, was reserved for the requesting node.
    ProducerBlock {
        /// The first id of the block.
        first: ProducerId,
        /// The number of ids.
        count: u64,
    },
    /// The command was rejected, and changed nothing.
    Rejected(Rejection),
}

/// The reason why a command was rejected. A rejected command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    /// The cluster is not bootstrapped yet, so only the bootstrap command is accepted.
    #[error("the cluster is not bootstrapped yet")]
    NotBootstrapped,
    /// The cluster was already bootstrapped with a different cluster id.
    #[error("the cluster is already bootstrapped with id {cluster_id:016x}")]
    AlreadyBootstrapped {
        /// The existing cluster's id.
        cluster_id: u64,
    },
    /// The bootstrap's parameters are invalid.
    #[error("invalid bootstrap parameters: {reason}")]
    InvalidBootstrap {
        /// A description of the problem.
        reason: &'static str,
    },
    /// The node id is outside `1..2^16`.
    #[error("invalid node id {node}: expected 1 to {}", limits::NODE_ID_END - 1)]
    InvalidNodeId {
        /// The node's id.
        node: NodeId,
    },
    /// The command names a node that never registered.
    #[error("node {node} is not registered")]
    UnknownNode {
        /// The node's id.
        node: NodeId,
    },
    /// The node was removed from the cluster.
    #[error("node {node} was removed from the cluster, and its id cannot be used again")]
    NodeRemoved {
        /// The node's id.
        node: NodeId,
    },
    /// A reassignment would add a replica to a node that is draining or being removed.
    #[error("node {node} gets no new replicas: it is {state}")]
    NodeNotActive {
        /// The node's id.
        node: NodeId,
        /// The node's state.
        state: AdminState,
    },
    /// The removal would leave the cluster without nodes.
    #[error("cannot remove node {node}: no other node would remain")]
    LastNode {
        /// The node's id.
        node: NodeId,
    },
    /// The change does not fit the state of its mirror.
    #[error("{reason}")]
    InvalidMirrorChange {
        /// A description of the problem.
        reason: String,
    },
    /// A reassignment's target is invalid, or its plan is outdated.
    #[error("cannot reassign Raft group {group}: {reason}")]
    InvalidReassignment {
        /// The Raft group.
        group: GroupId,
        /// A description of the problem.
        reason: &'static str,
    },
    /// A topic with this name already exists.
    #[error("topic {name} already exists")]
    TopicExists {
        /// The topic's name.
        name: TopicName,
    },
    /// A topic with this id already exists.
    #[error("a topic with id {id} already exists")]
    TopicIdExists {
        /// The topic's id.
        id: TopicId,
    },
    /// The creation arrived late: another request created the topic, which has been deleted since.
    #[error("topic {name} was created and deleted while this request was in flight")]
    TopicDeleted {
        /// The topic's name.
        name: TopicName,
    },
    /// A deleted topic cannot return under a name that another topic has.
    #[error("another topic has the name {name}")]
    NameTaken {
        /// The name.
        name: TopicName,
    },
    /// The new name of a deleted topic leaves no room for the names of its schedules.
    #[error("the name is too long for a topic with scheduled records or half messages")]
    NameTooLongForSchedule,
    /// The command rests on an outdated state of a deleted topic.
    #[error("the deleted topic changed while this request was in flight")]
    DeletionChanged,
    /// No such topic.
    #[error("topic {name} does not exist")]
    UnknownTopic {
        /// The topic's name.
        name: TopicName,
    },
    /// The replication factor exceeds the number of nodes: a node holds at most one replica of a partition.
    #[error("replication factor {replication_factor} exceeds the number of nodes ({nodes})")]
    TooFewNodes {
        /// The requested replication factor.
        replication_factor: u32,
        /// The number of nodes in the cluster.
        nodes: usize,
    },
    /// The replication factor is above the limit.
    #[error("replication factor {replication_factor} exceeds the limit of {}", limits::REPLICATION_FACTOR_MAX)]
    ReplicationFactorTooHigh {
        /// The requested replication factor.
        replication_factor: u32,
    },
    /// The topic would have more partitions than the limit per topic.
    #[error("{partitions} partitions exceed the limit of {} per topic", limits::PARTITIONS_PER_TOPIC_MAX)]
    TooManyPartitions {
        /// The number of partitions that the topic would have.
        partitions: u32,
    },
    /// The number of a topic's partitions cannot be reduced.
    #[error("cannot reduce the partitions of topic {name} from {partitions} to {requested}")]
    PartitionCountDecrease {
        /// The topic's name.
        name: TopicName,
        /// The current number of partitions.
        partitions: u32,
        /// The requested number of partitions.
        requested: u32,
    },
    /// A node would host more replicas than the fixed limit per node, `limits::REPLICAS_PER_NODE_MAX`.
    #[error("node {node} would host more than {} replicas", limits::REPLICAS_PER_NODE_MAX)]
    NodeReplicaLimit {
        /// The first node that would host too many replicas.
        node: NodeId,
    },
    /// The command would exceed a quota of partitions.
    #[error("{scope} have {used} partitions, and {added} more would exceed their quota of {limit}")]
    PartitionQuota {
        /// The topics that share the quota.
        scope: highwater_protocol::types::security::QuotaScope,
        /// The number of their partitions.
        used: u64,
        /// The number of partitions that the command adds.
        added: u64,
        /// The quota.
        limit: u64,
    },
    /// A node has reported too little memory for the replicas of the topic that it would host.
    #[error("node {node} would exceed its capacity of {replica_capacity} replicas")]
    InsufficientMemory {
        /// The first node that lacks the memory.
        node: NodeId,
        /// The number of replicas that the node has memory for.
        replica_capacity: u32,
    },
    /// A node's release does not know a setting, or the node has not reported its release yet.
    #[error("node {node} has not reported support for the setting {setting}")]
    UnsupportedByNode {
        /// The first node that is not known to support the setting.
        node: NodeId,
        /// The setting's name.
        setting: &'static str,
    },
    /// A node's release does not know reassignments, or the node has not reported its release yet.
    #[error("node {node} has not reported support for moving replicas and for draining and removing nodes")]
    ClusterChangeUnsupported {
        /// The first node that is not known to support them.
        node: NodeId,
    },
    /// The data directory was declared lost in a repair.
    #[error("`highwater repair` declared this data directory lost, and the cluster has continued without it")]
    DirectoryFenced,
    /// The data directory belongs to another node.
    #[error("the data directory belongs to node {owner}, but the config has node id {node}")]
    DirectoryMismatch {
        /// The node that owns the directory.
        owner: NodeId,
        /// The node that tried to register with it.
        node: NodeId,
    },
    /// An unknown setting, or an invalid value.
    #[error(transparent)]
    InvalidSetting(#[from] SettingError),
    /// A queue's filter does not parse.
    #[error("queue {group}: {error}")]
    InvalidFilter {
        /// The queue's name.
        group: GroupName,
        /// The parser's error, with its position in the filter.
        error: FilterError,
    },
    /// The definitions of queues would not fit in a metadata response.
    #[error("the queue settings of the {scope} would take {bytes} bytes, the limit is {bytes_max}")]
    QueueSettingsTooLarge {
        /// What the limit applies to: `topic` or `cluster`.
        scope: &'static str,
        /// The size that the settings would have.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A failing record would return to its topic as a dead letter, and be copied without end.
    #[error("the dead-letter topics would form a cycle: {}", format_cycle(cycle))]
    DeadLetterCycle {
        /// The topics of the cycle, each with its queue that moves records to the next one.
        cycle: Vec<(TopicName, GroupName)>,
    },
    /// An option would make a schedule lose its records.
    #[error("cannot set {option} on queue {group}, which is a schedule: {consequence}")]
    InvalidScheduleOption {
        /// The queue's name.
        group: GroupName,
        /// The option's name.
        option: &'static str,
        /// What would happen to the scheduled records.
        consequence: &'static str,
    },
    /// More partitions would break the order that a queue guarantees.
    #[error(
        "cannot add partitions to topic {name}: keys would move to other partitions, \
         which breaks the order of the {mode} queue {group} of {queue_topic}"
    )]
    PartitionsOfOrderedQueue {
        /// The topic's name.
        name: TopicName,
        /// The topic that has the queue: `name`, or its destination if `name` is a schedule.
        queue_topic: TopicName,
        /// The queue's name.
        group: GroupName,
        /// The queue's mode.
        mode: QueueMode,
    },
    /// The Raft group does not exist, or no longer does.
    #[error("Raft group {group} does not exist or was deleted")]
    UnknownRaftGroup {
        /// The Raft group.
        group: GroupId,
    },
    /// The Raft group has no replica with this id, or no longer has.
    #[error("replica {replica} of Raft group {group} does not exist or was removed")]
    UnknownReplica {
        /// The Raft group.
        group: GroupId,
        /// The replica's id.
        replica: ReplicaId,
    },
    /// All producer ids of the cluster have been allocated.
    #[error("the cluster's producer ids are exhausted")]
    ProducerIdsExhausted,
    /// A change to users, tokens, ACLs or quotas is invalid.
    #[error("{reason}")]
    InvalidSecurityChange {
        /// A description of the problem.
        reason: String,
    },
    /// There would be too many users, tokens, ACLs or quotas.
    #[error("too many {what}: the limit is {limit}")]
    SecurityLimit {
        /// The items that are counted.
        what: &'static str,
        /// Their maximum number.
        limit: usize,
    },
    /// The bytes of a command do not decode.
    #[error("failed to decode controller command of type {kind}: {reason}")]
    Malformed {
        /// The number that identifies the command's type in the log.
        kind: u8,
        /// A description of the problem.
        reason: String,
    },
    /// The command is of a type that this release does not know.
    #[error("controller command type {kind} is not supported by this release")]
    UnknownCommand {
        /// The number that identifies the command's type in the log.
        kind: u8,
    },
}

/// Formats a cycle like `a (queue x) -> b (queue y) -> a`.
fn format_cycle(cycle: &[(TopicName, GroupName)]) -> String {
    let steps = cycle.iter().map(|(topic, group)| format!("{topic} (queue {group}) -> "));
    steps.chain(cycle.first().map(|(topic, _)| topic.to_string())).collect()
}

impl Advice for Rejection {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotBootstrapped | Self::DeletionChanged => Reaction::Retry { after_ms: 200 },
            _ => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotBootstrapped => "wait until all configured seed nodes are running".into(),
            Self::AlreadyBootstrapped { .. } => {
                "start the node with an empty data directory to join this cluster".into()
            }
            Self::InvalidBootstrap { .. } => "correct the [cluster] section of the config".into(),
            Self::InvalidNodeId { .. } => "correct the id in the [node] section of the config".into(),
            Self::UnknownNode { .. } => "start the node: it registers itself".into(),
            Self::NodeRemoved { .. } => {
                "to add the machine again, give it a new node.id, a certificate for that id and an empty data directory"
                    .into()
            }
            Self::NodeNotActive { .. } => "choose another node, or undo the drain or the removal".into(),
            Self::InvalidMirrorChange { .. } => "`highwater mirror status` shows the mirrors and their states".into(),
            Self::LastNode { .. } => "add another node first".into(),
            Self::InvalidReassignment { .. } => "make a new plan, then retry".into(),
            Self::TopicExists { .. } => "choose another name, or alter the topic".into(),
            Self::TopicIdExists { .. } => "generate a new topic id".into(),
            Self::TopicDeleted { .. } => "create the topic again if you still need it".into(),
            Self::NameTaken { .. } => "undelete the topic under another name (--as NAME), or delete the other".into(),
            Self::NameTooLongForSchedule => "choose a shorter name".into(),
            Self::DeletionChanged => "try again".into(),
            Self::UnknownTopic { .. } => "check the name, or create the topic".into(),
            Self::TooFewNodes { nodes, .. } => {
                format!("use a replication factor of {nodes} or less, or start more nodes")
            }
            Self::ReplicationFactorTooHigh { .. } => {
                format!("use a replication factor of {} or less", limits::REPLICATION_FACTOR_MAX)
            }
            Self::TooManyPartitions { .. } => {
                format!("use {} partitions or fewer", limits::PARTITIONS_PER_TOPIC_MAX)
            }
            Self::PartitionCountDecrease { .. } => {
                "create a new topic with fewer partitions and copy the records".into()
            }
            Self::PartitionQuota { .. } => "delete unused topics, or raise the quota with `highwater quota set`".into(),
            Self::NodeReplicaLimit { .. } => "add nodes, or delete unused topics".into(),
            Self::InsufficientMemory { .. } => "use fewer partitions, delete unused topics, add nodes or memory, \
                 or raise topics.replicas_max in the node's config"
                .into(),
            Self::UnsupportedByNode { node, .. } | Self::ClusterChangeUnsupported { node } => {
                format!("make sure that node {node} is running and upgraded to this release, then retry")
            }
            Self::DirectoryFenced => {
                "move the directory aside and start the node with an empty one; see docs/operations/recovery.md".into()
            }
            Self::DirectoryMismatch { .. } => {
                "set node.data_dir to this node's own directory, or correct node.id in the config".into()
            }
            Self::InvalidSetting(error) => error.advice(),
            Self::InvalidFilter { error, .. } => {
                format!("{} (the queue's other options go before filter=)", error.advice())
            }
            Self::QueueSettingsTooLarge { .. } => "shorten the filters, or delete unused queues".into(),
            Self::DeadLetterCycle { .. } => {
                "give one of these queues a dead-letter topic outside the cycle (dead=TOPIC)".into()
            }
            Self::InvalidScheduleOption { .. } => "set the option on a queue of the destination topic".into(),
            Self::PartitionsOfOrderedQueue { queue_topic, group, mode, .. } => format!(
                "stop the producers, wait until the queue and the topic's scheduled records are drained, \
                 set queue.{group} to mode=any, add the partitions to {queue_topic}, then set it back to mode={mode}"
            ),
            Self::UnknownRaftGroup { .. } | Self::UnknownReplica { .. } => {
                "refresh the metadata: it has changed".into()
            }
            Self::InvalidSecurityChange { .. } => "correct the request".into(),
            Self::SecurityLimit { .. } => "delete those that are no longer needed, or request fewer".into(),
            Self::ProducerIdsExhausted => "create a new cluster: producer ids are never reused".into(),
            Self::Malformed { .. } | Self::UnknownCommand { .. } => "upgrade all nodes to the same release".into(),
        }
    }
}

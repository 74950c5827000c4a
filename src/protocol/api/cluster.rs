//! Messages of connections, nodes and the cluster. The controller is the Raft group that keeps the cluster's metadata.

use super::TopicMetadata;
use crate::types::{NodeId, TopicName};
use serde::{Deserialize, Serialize};

/// First message of a connection: protocol versions and name of the client.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Hello {
    /// Oldest protocol version that the client speaks.
    #[serde(rename = "a", default)]
    pub version_min: u16,
    /// Newest protocol version that the client speaks.
    #[serde(rename = "b", default)]
    pub version_max: u16,
    /// Self-reported name of the client, for logs.
    #[serde(rename = "n", default)]
    pub client_name: String,
}

/// Response to [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Welcome {
    /// Protocol version that both sides use from now on.
    #[serde(rename = "v", default)]
    pub version: u16,
    /// Id of the responding node.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Id of the cluster, generated when the cluster was first started.
    #[serde(rename = "c", default)]
    pub cluster_id: u64,
    /// Largest batch that the node accepts, in bytes, unless the topic's `max.batch.bytes` is higher.
    #[serde(rename = "b", default)]
    pub batch_bytes_max: u32,
    /// Feature level of the node's release; 0 below level 3. A node closes the connection on a request of a kind that
    /// it does not know.
    #[serde(rename = "l", default, skip_serializing_if = "crate::types::is_zero")]
    pub feature_level: u32,
    /// Wall clock of the node, in milliseconds since 1970; 0 before release 0.1.4.
    #[serde(rename = "t", default, skip_serializing_if = "crate::types::is_zero")]
    pub time_ms: u64,
    /// Whether the client may open a second connection for fetches: no connection quota applies to it, and the node has
    /// connections to spare. Never set before release 0.1.4.
    #[serde(rename = "f", default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_bulk_connection: bool,
    /// Whether `Fetch` may have a `sequence`.
    #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
    pub supports_fetch_sequences: bool,
}

/// Requests nodes, topics and leaders.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Metadata {
    /// Names of the topics to describe; all topics when absent.
    #[serde(rename = "t", default)]
    pub topics: Option<Vec<TopicName>>,
    /// Longest time for which the node may delay its response while it waits for the metadata or a leader to change, in
    /// milliseconds.
    #[serde(rename = "w", default)]
    pub wait_ms: u32,
    /// Value of `change_count` in this node's last response to the client; the node responds immediately if the
    /// metadata or a leader of `topics` has changed since.
    #[serde(rename = "a", default)]
    pub last_change_count: u64,
}

/// Response to [`Metadata`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetadataAnswer {
    /// Version of the metadata; rises with each change.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// Ids and client addresses of all nodes of the cluster.
    #[serde(rename = "n", default)]
    pub nodes: Vec<NodeAddress>,
    /// Requested topics that exist.
    #[serde(rename = "t", default)]
    pub topics: Vec<TopicMetadata>,
    /// Marks the metadata and leader changes that this node has seen; the client sends it back as `last_change_count`.
    #[serde(rename = "c", default)]
    pub change_count: u64,
    /// Whether this node reaches no majority of the nodes; never set before release 0.1.4.
    #[serde(rename = "i", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
}

/// Address of a node for clients.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Id of the node.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Address of the node's native listener as advertised, `host:port`; empty when it has none.
    #[serde(rename = "a", default)]
    pub address: String,
}

/// Response to a request that returns nothing.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Done {}

/// Requests the state of the cluster, as the responding node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterStatus {}

/// Response to [`ClusterStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterStatusAnswer {
    /// Name of the cluster.
    #[serde(rename = "n", default)]
    pub name: String,
    /// Id of the cluster, generated when the cluster was first started.
    #[serde(rename = "c", default)]
    pub cluster_id: u64,
    /// Node that leads the controller's Raft group; absent if no reachable leader is known.
    #[serde(rename = "l", default)]
    pub controller: Option<NodeId>,
    /// State of each node that is registered in the cluster.
    #[serde(rename = "m", default)]
    pub nodes: Vec<NodeStatus>,
    /// Number of topics.
    #[serde(rename = "t", default)]
    pub topics: u32,
    /// Number of partitions of all topics.
    #[serde(rename = "p", default)]
    pub partitions: u32,
    /// Number of partitions that cannot commit: they have no known leader, or no quorum of in-sync replicas.
    #[serde(rename = "u", default)]
    pub leaderless: u32,
    /// Number of partitions that are offline because a majority of their replicas is damaged.
    #[serde(rename = "o", default)]
    pub offline: u32,
    /// Replicas that are not healthy voters of their Raft group: damaged, failed, under repair or still catching up.
    #[serde(rename = "r", default)]
    pub replicas: Vec<ReplicaStatus>,
}

/// State of a replica that is not a healthy voter of its Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Id of the replica's Raft group.
    #[serde(rename = "g", default)]
    pub group: u64,
    /// Topic of the replica's partition; absent for a coordinator of consumer groups and for the controller.
    #[serde(rename = "t", default)]
    pub topic: Option<TopicName>,
    /// Number of the replica's partition; 0 when `topic` is absent.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// Node that hosts the replica.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Id of the replica; 0 where it is unknown.
    #[serde(rename = "r", default)]
    pub replica: u64,
    /// Reason why the replica is not a healthy voter.
    #[serde(rename = "s", default)]
    pub state: ReplicaState,
}

/// State of a replica that is not a healthy voter of its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ReplicaState {
    /// The replica copies the log of its peers, to replace a faulty one.
    #[serde(rename = "l")]
    Learner,
    /// The replica has caught up with the log, and is about to become a voter.
    #[serde(rename = "r")]
    Ready,
    /// The replica's data are lost or damaged: it never votes or serves again.
    #[serde(rename = "d")]
    Faulty,
    /// The replica has failed repeatedly, and waits up to some minutes before it is restarted.
    #[serde(rename = "f")]
    Failed,
    /// A damaged segment of the replica is being fetched from a peer.
    #[serde(rename = "m")]
    Mending,
    /// A state that only later releases know.
    #[default]
    #[serde(other)]
    Other,
}

/// State of a node.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Id of the node.
    #[serde(rename = "n", default)]
    pub node: NodeId,
    /// Address of the node's native listener, `host:port`; empty when it has none.
    #[serde(rename = "a", default)]
    pub address: String,
    /// Whether the responding node can reach the described node.
    #[serde(rename = "u", default)]
    pub alive: bool,
    /// Number of partitions that the node leads.
    #[serde(rename = "l", default)]
    pub leaders: u32,
    /// Number of replicas of partitions that are placed on the node.
    #[serde(rename = "r", default)]
    pub replicas: u32,
    /// Whether the node has too little free disk space to accept records.
    #[serde(rename = "f", default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
}

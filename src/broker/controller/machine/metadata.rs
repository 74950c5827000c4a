//! Cluster metadata: a snapshot of the controller's state, which each node compares with the replicas it hosts.
//!
//! A *group* is a Raft group here. A replica whose data is lost or damaged is *faulty*. Its *replacement* is a new
//! replica on the same node, which copies the log as a learner and then takes the faulty one's place among the voters.

use super::{
    AllGroupSettings, ArchiveRecord, DeletedTopics, Mirrors, Reassignment, Recoveries, Security, settings::Settings,
};
use highwater_protocol::types::{NodeId, TopicId, TopicName, TopicPartition};
use highwater_raft::{DirectoryId, GroupId, ReplicaId};
use imbl::{OrdMap, ordmap::DiffItem};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A node's addresses, each `host:port`, or empty if the node has no such listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The advertised address for clients of the native protocol.
    #[serde(rename = "n", default)]
    pub native: String,
    /// The address to which other nodes send log entries and bulk data.
    #[serde(rename = "p", default)]
    pub peer: String,
    /// The address to which other nodes send control traffic, such as heartbeats and votes.
    #[serde(rename = "c", default)]
    pub control: String,
    /// The HTTP address for health, metrics and administration.
    #[serde(rename = "h", default)]
    pub http: String,
}

/// The state that an operator has given a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminState {
    /// The node gets replicas and leaderships.
    #[default]
    #[serde(rename = "a")]
    Active,
    /// The node keeps its replicas and votes, but hands over its leaderships, and gets replicas of new topics only if
    /// there are not enough other nodes.
    #[serde(rename = "d")]
    Draining,
    /// The node hands over its leaderships and gets no replicas. It is forgotten as soon as it has none left.
    #[serde(rename = "r")]
    Removing,
}

impl AdminState {
    fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

impl std::fmt::Display for AdminState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Removing => "being removed",
        })
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The id of the node's data directory; absent for a seed (a founding node listed in the config) that has not
    /// registered yet.
    #[serde(rename = "d", default)]
    pub directory: Option<DirectoryId>,
    /// The node's addresses.
    #[serde(rename = "a", default)]
    pub addresses: Addresses,
    /// The state that an operator has given the node.
    #[serde(rename = "s", default, skip_serializing_if = "AdminState::is_active")]
    pub state: AdminState,
    /// The rack that the node's config names.
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The rate limit, in bytes per second, for data that this node sends for moves without a throttle of their own.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub send_rate: Option<u64>,
    /// The rate limit, in bytes per second, for data that this node receives for moves without a throttle of their own.
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    pub receive_rate: Option<u64>,
}

/// The life-cycle state of a replica.
///
/// ```text
///  initial voter: Voter
///  later replica: Learner ─ caught up ▶ CaughtUp ─ swapped in ▶ Voter
///  Voter ─ directory changed, or damaged ▶ Faulty ─ swapped out ▶ (removed; its id is never reused)
///    ▲                                       │
///    └───────────────────────────────────────┘ its directory returned before it was replaced
///  Observer: stays a learner (controller group on nodes that do not vote)
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ReplicaState {
    /// The replica votes.
    #[serde(rename = "v")]
    Voter,
    /// The replica is copying the log in order to replace a faulty one, or because its Raft group is moving.
    #[serde(rename = "l")]
    Learner,
    /// The replica is a learner that has caught up with the log, and may be made a voter.
    #[serde(rename = "r")]
    CaughtUp,
    /// The replica's data is lost or damaged, and it is to be removed from the voters.
    #[serde(rename = "d")]
    Faulty,
    /// The replica is a permanent learner: a replica of the controller group on a node that does not vote in that
    /// group.
    #[serde(rename = "o")]
    Observer,
}

/// A replica of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The replica's id.
    #[serde(rename = "i")]
    pub id: ReplicaId,
    /// The node that hosts the replica.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// The replica's life-cycle state.
    #[serde(rename = "s")]
    pub state: ReplicaState,
    /// The former data directory of a faulty replica whose node restarted with a different directory. If the node comes
    /// back with the former one, the replica is intact.
    #[serde(rename = "w", default, skip_serializing_if = "Option::is_none")]
    pub previous_directory: Option<DirectoryId>,
}

impl Replica {
    pub(crate) fn new(id: ReplicaId, node: NodeId, state: ReplicaState) -> Self {
        Self { id, node, state, previous_directory: None }
    }
}

/// The purpose of a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GroupPurpose {
    /// The controller.
    #[serde(rename = "c")]
    Controller,
    /// A coordinator of consumer groups.
    #[serde(rename = "h")]
    Coordinator,
    /// A partition.
    #[serde(rename = "p")]
    Partition(TopicPartition),
}

/// A Raft group and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The group's purpose.
    #[serde(rename = "p")]
    pub purpose: GroupPurpose,
    /// The group's first replicas and their nodes. Each of them starts its log with this membership, which never
    /// changes here.
    #[serde(rename = "f", default)]
    pub initial_voters: BTreeMap<ReplicaId, NodeId>,
    /// The group's replicas, the preferred leader first. A replacement directly follows the replica that it replaces.
    #[serde(rename = "r", default)]
    pub replicas: Vec<Replica>,
    /// The move to other nodes that is in progress.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub reassignment: Option<Box<Reassignment>>,
    /// The number of voters, faulty ones included, at the last report; `None` while it is that of `initial_voters`.
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    pub confirmed_voters: Option<usize>,
    /// A number that rises with each change of this placement, from its first reassignment on; 0 until then.
    #[serde(rename = "e", default, skip_serializing_if = "highwater_protocol::types::is_zero")]
    pub epoch: u64,
}

impl Placement {
    /// Creates the placement of a new Raft group from its voters, the preferred leader first.
    pub fn new(purpose: GroupPurpose, voters: &[(ReplicaId, NodeId)]) -> Self {
        let replicas = voters.iter().map(|(id, node)| Replica::new(*id, *node, ReplicaState::Voter)).collect();
        let mut initial_voters = BTreeMap::new();
        initial_voters.extend(voters.iter().copied());
        Self { purpose, initial_voters, replicas, reassignment: None, confirmed_voters: None, epoch: 0 }
    }

    /// Returns the number of voters, faulty ones included.
    pub fn size(&self) -> usize {
        self.confirmed_voters.unwrap_or(self.initial_voters.len())
    }

    /// Counts the intact voters.
    pub fn voter_count(&self) -> usize {
        self.replicas.iter().filter(|r| r.state == ReplicaState::Voter).count()
    }

    /// Returns the number of voters that make a majority of the group.
    pub fn quorum(&self) -> usize {
        self.size() / 2 + 1
    }

    /// Whether too few intact voters remain for a majority. Such a group cannot elect a leader, and is not repaired
    /// until a node comes back with a lost data directory.
    pub fn is_offline(&self) -> bool {
        self.voter_count() < self.quorum()
    }

    /// Returns the nodes whose replica of this group is damaged or lost, and has not been replaced.
    pub fn faulty_nodes(&self) -> Vec<NodeId> {
        self.replicas.iter().filter(|r| r.state == ReplicaState::Faulty).map(|r| r.node).collect()
    }

    /// Returns the preferred leader: the node that should lead the group while all replicas are healthy.
    pub fn preferred_leader(&self) -> Option<NodeId> {
        self.nodes().first().copied()
    }

    /// Returns the nodes that host a replica of this group other than an observer, each once, the preferred leader
    /// first. A node that a reassignment adds is listed only once its replica votes.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::with_capacity(self.replicas.len());
        for replica in self.replicas.iter().filter(|r| r.state != ReplicaState::Observer) {
            if !nodes.contains(&replica.node) && !self.is_joining(replica.node) {
                nodes.push(replica.node);
            }
        }
        nodes
    }

    /// Returns the group's replica with this id.
    pub fn replica(&self, id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|r| r.id == id)
    }

    /// Returns the replica that a node should host. The node opens it, or creates it if none with this id is on disk. A
    /// faulty replica is returned only while it has no replacement, and is never created: its remaining data is left
    /// untouched.
    pub fn hosted_by(&self, node: NodeId) -> Option<&Replica> {
        let mut on_node = self.replicas.iter().filter(|r| r.node == node);
        on_node.clone().find(|r| r.state != ReplicaState::Faulty).or_else(|| on_node.next())
    }

    /// Returns the voters that the group's leader should set, given Raft's `actual` ones; one membership change always
    /// suffices. A lost voter stays among the voters until its replacement has caught up, so that the quorum never
    /// shrinks.
    pub fn desired_voters(&self, actual: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
        if self.reassignment.is_some() {
            return self.desired_voters_while_moving(actual);
        }

        let in_state = |state| self.replicas.iter().filter(move |r| r.state == state).map(|r| r.id);
        let mut desired: BTreeSet<_> = in_state(ReplicaState::Voter).chain(in_state(ReplicaState::CaughtUp)).collect();
        let outgoing: Vec<_> = actual.difference(&desired).copied().collect();
        let vacancies = self.size().saturating_sub(desired.len());
        desired.extend(outgoing.into_iter().take(vacancies));
        desired
    }

    /// Returns the replicas that the group's leader should have as members, learners included.
    pub fn desired_members(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.state != ReplicaState::Faulty)
    }
}

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topic {
    /// The topic's id.
    #[serde(rename = "i")]
    pub id: TopicId,
    /// The number of replicas of each partition.
    #[serde(rename = "r", default)]
    pub replication_factor: u32,
    /// The settings that were set explicitly; all others have their defaults.
    #[serde(rename = "s", default)]
    pub settings: Settings,
    /// The Raft groups of the topic's partitions, in order from partition 0.
    #[serde(rename = "p", default)]
    pub partitions: Vec<GroupId>,
    /// The user against whose quotas the topic counts.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
}

/// The cluster's metadata. Each node publishes immutable snapshots of it, and every change raises `version`. Snapshots
/// share what has not changed, so a change costs no more in a large cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// The metadata version, which rises with each change; 0 before the bootstrap.
    #[serde(rename = "v", default)]
    pub version: u64,
    /// The cluster's id, generated at bootstrap.
    #[serde(rename = "c", default)]
    pub cluster_id: Option<u64>,
    /// The number of consumer group coordinators, which are Raft groups 1 to this number.
    #[serde(rename = "h", default)]
    pub coordinators: u64,
    /// Nodes by id.
    #[serde(rename = "n", default)]
    pub nodes: BTreeMap<NodeId, Node>,
    /// Topics by name.
    #[serde(rename = "t", default)]
    pub topics: OrdMap<TopicName, Topic>,
    /// The deleted topics that can be undeleted.
    #[serde(rename = "d", default, skip_serializing_if = "DeletedTopics::is_unused")]
    pub deleted: DeletedTopics,
    /// All Raft groups: controller, coordinators, partitions.
    #[serde(rename = "g", default)]
    pub groups: OrdMap<GroupId, Placement>,
    /// The ids of removed nodes, which are never accepted again.
    #[serde(rename = "x", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed_nodes: BTreeSet<NodeId>,
    /// The record of repairs after a lost majority.
    #[serde(rename = "y", default, skip_serializing_if = "Recoveries::is_empty")]
    pub recoveries: Recoveries,
    /// The record of the cluster's archive.
    #[serde(rename = "a", default, skip_serializing_if = "ArchiveRecord::is_empty")]
    pub archive: ArchiveRecord,
    /// Users, tokens, ACLs and quotas.
    #[serde(rename = "s", default, skip_serializing_if = "Security::is_unused")]
    pub security: Security,
    /// The settings of consumer groups.
    #[serde(rename = "k", default, skip_serializing_if = "AllGroupSettings::is_empty")]
    pub group_settings: AllGroupSettings,
    /// The catch-up throttle, in bytes per second and node. `None` selects the default, and 0 means unlimited.
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    pub catch_up_rate: Option<u64>,
    /// The links to other clusters, and the topics that they copy.
    #[serde(rename = "m", default, skip_serializing_if = "Mirrors::is_unused")]
    pub mirrors: Mirrors,
    /// Topic names by id, derived from `topics`.
    #[serde(skip)]
    pub(super) names: OrdMap<TopicId, TopicName>,
}

impl Metadata {
    /// Returns the bytes per second that each node may send to replicas that lag or are being rebuilt; 0 is no limit.
    pub fn catch_up_throttle(&self) -> u64 {
        self.catch_up_rate.unwrap_or(highwater_protocol::limits::CATCH_UP_BYTES_PER_S_DEFAULT)
    }

    /// Returns this snapshot with only the Raft groups that `earlier` lacks; `None` if others have changed.
    pub fn with_groups_added_since(&self, earlier: &Self) -> Option<Self> {
        let added = earlier.groups.diff(&self.groups).map(|difference| match difference {
            DiffItem::Add(id, placement) => Some((*id, placement.clone())),
            DiffItem::Update { .. } | DiffItem::Remove(..) => None,
        });
        let is_rest_unchanged = earlier.recoveries == self.recoveries && earlier.deleted.keys == self.deleted.keys;
        let groups = added.collect::<Option<_>>().filter(|_| is_rest_unchanged)?;
        Some(Self { groups, ..self.clone() })
    }

    /// Returns the Raft groups that were added, changed or removed since `earlier`. It skips what the snapshots share.
    pub fn groups_changed_since(&self, earlier: &Self) -> Vec<GroupId> {
        let changed = earlier.groups.diff(&self.groups).map(|difference| match difference {
            DiffItem::Add(id, _) | DiffItem::Update { new: (id, _), .. } | DiffItem::Remove(id, _) => *id,
        });
        changed.collect()
    }

    /// Returns the topics that were added, changed or removed since `earlier`.
    pub fn topics_changed_since(&self, earlier: &Self) -> Vec<TopicName> {
        let changed = earlier.topics.diff(&self.topics).map(|difference| match difference {
            DiffItem::Add(name, _) | DiffItem::Update { new: (name, _), .. } | DiffItem::Remove(name, _) => name,
        });
        changed.cloned().collect()
    }

    /// Whether a topic with matching settings is new or differs from that in `earlier`.
    pub fn has_changed_topic(&self, earlier: &Self, matches: impl Fn(&Settings) -> bool) -> bool {
        let changed = self.topics_changed_since(earlier);
        changed.iter().filter_map(|name| self.topics.get(name)).any(|topic| matches(&topic.settings))
    }

    /// Returns the name of the topic with this id.
    pub fn name_of(&self, topic: TopicId) -> Option<&TopicName> {
        self.names.get(&topic)
    }

    /// Returns the topic with this id.
    pub fn topic(&self, topic: TopicId) -> Option<&Topic> {
        self.topics.get(self.names.get(&topic)?)
    }

    /// The Raft group of a partition.
    pub fn group_of(&self, partition: TopicPartition) -> Option<GroupId> {
        self.topic(partition.topic)?.partitions.get(usize::try_from(partition.partition).ok()?).copied()
    }

    /// Returns the partition that a Raft group replicates.
    pub fn partition_of(&self, group: GroupId) -> Option<TopicPartition> {
        match self.groups.get(&group)?.purpose {
            GroupPurpose::Partition(partition) => Some(partition),
            GroupPurpose::Controller | GroupPurpose::Coordinator => None,
        }
    }

    /// Returns a partition's placement.
    pub fn placement_of(&self, partition: TopicPartition) -> Option<&Placement> {
        self.groups.get(&self.group_of(partition)?)
    }

    /// Returns the replicas that a node should host. The node removes any other replica that it has.
    pub fn hosted_by(&self, node: NodeId) -> impl Iterator<Item = (GroupId, &Placement, &Replica)> {
        self.groups.iter().filter_map(move |(id, group)| group.hosted_by(node).map(|replica| (*id, group, replica)))
    }
}

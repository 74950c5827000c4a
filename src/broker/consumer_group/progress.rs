//! Which partitions a consumer group reads, and from where its lag counts. `group describe` and the metrics both use
//! these rules.
//!
//! **Invariant:** a group reads every partition of each topic in which it has an offset, an assignment or a
//! subscription, whether or not it has committed there. The internal topic of offsets is left out.

use super::{
    OFFSETS_TOPIC_ID,
    classic::{self, CONSUMER_PROTOCOL_TYPE, ClassicGroups},
    machine::{Client, CoordinatorMachine, Group, to_native_id},
};
use highwater_protocol::{
    api,
    types::{GroupName, MemberId, Position, TopicId, TopicName, TopicPartition},
};
use std::collections::{BTreeMap, BTreeSet};

/// A consumer group's offsets in one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicProgress {
    /// The consumer group.
    pub group: GroupName,
    /// The topic's id.
    pub topic: TopicId,
    /// The topic's name.
    pub name: TopicName,
    /// The topic's number of partitions.
    pub partitions: u32,
    /// The committed offsets by partition.
    pub committed: BTreeMap<u32, u64>,
    /// The position from which lag counts in the partitions without a committed offset.
    pub uncommitted_start: Position,
}

impl TopicProgress {
    /// Lists the topic's partitions, each with the position from which its lag counts.
    pub fn positions(&self) -> impl Iterator<Item = (TopicPartition, Position)> {
        (0..self.partitions).map(|partition| {
            let position = self.committed.get(&partition).copied().map_or(self.uncommitted_start, Position::Offset);
            (TopicPartition { topic: self.topic, partition }, position)
        })
    }
}

/// Returns the progress of all groups of a coordinator.
pub(super) fn of_all_groups(machine: &CoordinatorMachine, classic: &ClassicGroups) -> Vec<TopicProgress> {
    let unstored = classic.overview().map(|overview| overview.group).filter(|name| machine.group(name).is_none());
    let names = machine.groups().keys().cloned().chain(unstored);
    names.flat_map(|name| of_group(machine, &name, classic.describe(&name).as_ref())).collect()
}

/// Returns a group's progress in each topic that it reads.
pub(super) fn of_group(
    machine: &CoordinatorMachine,
    name: &GroupName,
    classic: Option<&classic::GroupDescription>,
) -> Vec<TopicProgress> {
    let mut topics = BTreeMap::<TopicId, BTreeMap<u32, u64>>::new();
    if let Some(group) = machine.group(name) {
        for partition in group.partitions() {
            let committed = group.committed(partition).map(|committed| (partition.partition, committed.offset));
            topics.entry(partition.topic).or_default().extend(committed);
        }
    }

    let mut subscribed = BTreeSet::new();
    for member in consumers(classic) {
        subscribed.extend(classic::parse_subscription(&member.metadata).unwrap_or_default());
        subscribed.extend(classic::parse_assignment(&member.assignment).into_iter().flatten().map(|(topic, _)| topic));
    }
    let members = machine.group(name).filter(|group| group.is_self_assigning()).map(Group::members);
    subscribed.extend(members.into_iter().flatten().flat_map(|(_, member)| &member.topics).map(TopicName::as_str));
    for topic in subscribed.into_iter().filter_map(|topic| machine.topic_id(topic)) {
        topics.entry(topic).or_default();
    }
    topics.remove(&OFFSETS_TOPIC_ID);

    let uncommitted_start = uncommitted_start(machine, machine.group(name), classic);
    let progress = |(topic, committed)| {
        let info = machine.topics().get(&topic)?;
        let partitions = info.partitions;
        Some(TopicProgress {
            group: name.clone(),
            topic,
            name: info.name.clone(),
            partitions,
            committed,
            uncommitted_start,
        })
    };
    topics.into_iter().filter_map(progress).collect()
}

/// Returns the position from which a group's lag counts in partitions without a committed offset.
///
/// Native members start at the group's start position. Kafka members choose their own (`auto.offset.reset`) and do not
/// tell the coordinator, so any retained record may be unread. That stays so when they have left. Self-assigning
/// members choose their own start, too.
pub(super) fn uncommitted_start(
    machine: &CoordinatorMachine,
    group: Option<&Group>,
    classic: Option<&classic::GroupDescription>,
) -> Position {
    match group.filter(|group| classic.is_none() && !group.is_self_assigning()) {
        // Every group that no native member has created has the start position `Latest`.
        Some(group) if group.spec().start != Position::Latest || machine.has_had_native_members(group) => {
            group.spec().start
        }
        _ => Position::Earliest,
    }
}

/// Returns the Kafka member to which each partition is assigned; none during a rebalance.
pub(super) fn kafka_owners(
    machine: &CoordinatorMachine,
    classic: Option<&classic::GroupDescription>,
) -> BTreeMap<TopicPartition, MemberId> {
    let mut owners = BTreeMap::new();
    for member in consumers(classic) {
        let Some(id) = to_native_id(&member.id) else { continue };
        for (topic, partitions) in classic::parse_assignment(&member.assignment).unwrap_or_default() {
            let Some(topic) = machine.topic_id(topic) else { continue };
            owners.extend(partitions.into_iter().map(|partition| (TopicPartition { topic, partition }, id.clone())));
        }
    }
    owners
}

/// Describes a group's Kafka members for native clients, each with the topics that it subscribes to.
pub(super) fn kafka_members(classic: &classic::GroupDescription) -> Vec<(api::KafkaMember, Vec<TopicName>)> {
    let describe = |member: &classic::MemberDescription| {
        let subscription = classic::parse_subscription(&member.metadata);
        let topics = subscription.filter(|_| classic.protocol_type == CONSUMER_PROTOCOL_TYPE).unwrap_or_default();
        // Kafka's form of a host starts with a slash.
        let host = member.client_host.trim_start_matches('/').to_owned();
        let described = api::KafkaMember::new(to_native_id(&member.id)?, member.client_id.clone(), host);
        Some((described, topics.into_iter().filter_map(|topic| topic.parse().ok()).collect()))
    };
    classic.members.iter().filter_map(describe).collect()
}

/// Describes each self-assigning client of a group once, with a member id that is made of its own id, and its topics.
pub(super) fn self_assigning_clients(group: &Group) -> Vec<(MemberId, api::GroupClient, Vec<TopicName>)> {
    let mut seen = BTreeSet::new();
    let mut clients = Vec::new();
    for member in group.members().values() {
        let Some(client) = member.client.as_ref().filter(|client| seen.insert(client.id.as_str())) else { continue };
        let Client { id, address, details } = client.clone();
        let topics = member.topics.iter().cloned().collect();
        clients.extend(to_native_id(&id).map(|member| (member, api::GroupClient { id, address, details }, topics)));
    }
    clients
}

fn consumers(classic: Option<&classic::GroupDescription>) -> impl Iterator<Item = &classic::MemberDescription> {
    classic.filter(|group| group.protocol_type == CONSUMER_PROTOCOL_TYPE).into_iter().flat_map(|group| &group.members)
}

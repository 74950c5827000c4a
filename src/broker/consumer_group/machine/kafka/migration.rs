//! The conversion of a running group between Kafka's classic protocol and its consumer protocol.
//!
//! The first member of the consumer protocol turns the members of the group's roster into members of the machine, with
//! the partitions that they have. When the last such member has gone, those that remain become a roster again.

use super::{GroupType, KafkaMember, to_native_id};
use crate::consumer_group::{
    classic::{CONSUMER_PROTOCOL_TYPE, encode_assignment, has_user_data, parse_assignment, parse_subscription},
    machine::{CoordinatorMachine, Effect, Member, OpaqueBytes, Roster, RosterMember, state::PartitionOwner},
};
use bytes::Bytes;
use highwater_protocol::types::{Generation, GroupName, TopicPartition};

impl Roster {
    /// Whether the coordinator can assign the members' partitions in place of their own assignor.
    pub(super) fn is_convertible(&self) -> bool {
        let is_plain = |(id, member): (&String, &RosterMember)| {
            to_native_id(id).is_some()
                && member.protocols.first().is_some_and(|(_, metadata)| parse_subscription(&metadata.0).is_some())
                && (member.assignment.0.is_empty() || has_user_data(&member.assignment.0) == Some(false))
        };
        self.protocol_type == CONSUMER_PROTOCOL_TYPE && self.members.iter().all(is_plain)
    }
}

impl CoordinatorMachine {
    /// Gives an existing group the type that a joining member asks for.
    pub(super) fn convert_to(&mut self, name: &GroupName, group_type: GroupType, effects: &mut Vec<Effect>) {
        let Some(group) = self.groups.get_mut(name).filter(|group| group.group_type != group_type) else { return };
        group.group_type = group_type;
        let Some(roster) = self.rosters.remove(name) else { return };
        self.roster_bytes -= roster.size_bytes();

        let generation = Generation(u64::try_from(roster.generation).unwrap_or(0));
        group.generation = group.generation.max(generation);
        for (id, stored) in roster.members {
            let Some(key) = to_native_id(&id) else { continue };
            for (topic, partitions) in parse_assignment(&stored.assignment.0).unwrap_or_default() {
                let Some(&topic) = self.topic_ids.get(topic) else { continue };
                for partition in partitions.into_iter().map(|partition| TopicPartition { topic, partition }) {
                    let owner = PartitionOwner {
                        member: key.clone(),
                        assigned_generation: generation,
                        revoked_generation: None,
                    };
                    group.target.insert(partition, key.clone());
                    group.owners.insert(partition, owner);
                }
            }

            let mut kafka = KafkaMember {
                id,
                instance_id: stored.instance_id,
                client_id: stored.client_id,
                client_host: stored.client_host,
                rebalance_timeout_ms: stored.rebalance_timeout_ms,
                epoch: roster.generation,
                classic_protocols: stored.protocols,
                ..KafkaMember::default()
            };
            let names = kafka.classic_protocols.first().and_then(|(_, metadata)| parse_subscription(&metadata.0));
            kafka.names.extend(names.into_iter().flatten().filter_map(|name| name.parse().ok()));

            self.last_session_id += 1;
            let member = Member::of_kafka(kafka, self.last_session_id, stored.session_timeout_ms);
            effects.push(member.session_timer(name, &key));
            group.members.insert(key, member);
        }
        group.start_epoch(&self.topics, &self.topic_ids);
    }

    /// Turns a group whose members all speak the classic protocol into a classic group. Its roster has no leader, so
    /// that it rebalances.
    pub(in super::super) fn convert_to_classic(&mut self, name: &GroupName, effects: &mut Vec<Effect>) {
        let Some(group) = self.group_of_type(name, GroupType::Consumer) else { return };
        let Some((_, first)) = group.kafka_members().next() else { return };
        let is_common = |protocol: &&String| {
            group.kafka_members().all(|(_, member)| member.classic_protocols.iter().any(|(it, _)| it == *protocol))
        };
        let Some(protocol) = first.classic_protocols.iter().map(|(protocol, _)| protocol).find(is_common) else {
            return;
        };

        let mut roster =
            Roster { protocol_type: CONSUMER_PROTOCOL_TYPE.into(), protocol: protocol.clone(), ..Roster::default() };
        for (key, member) in group.kafka_members() {
            let owned: Vec<_> = group.owned_by(key).map(|(partition, _)| partition).collect();
            let stored = RosterMember {
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                session_timeout_ms: group.members[key].session_timeout_ms,
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                protocols: member.classic_protocols.clone(),
                assignment: OpaqueBytes(self.to_classic_assignment(&owned)),
            };
            roster.generation = roster.generation.max(member.epoch);
            roster.members.insert(member.id.clone(), stored);
            effects.push(Effect::MemberRemoved { group: name.clone(), member: key.clone() });
        }

        self.roster_bytes += roster.size_bytes();
        self.roster_bytes -= self.rosters.insert(name.clone(), roster).map_or(0, |old| old.size_bytes());
        if let Some(group) = self.groups.get_mut(name) {
            group.group_type = GroupType::Classic;
            group.members.clear();
            group.target.clear();
            group.owners.clear();
        }
        effects.push(Effect::ConvertedToClassic { group: name.clone() });
    }

    /// Encodes ordered partitions for a member that speaks the classic protocol.
    pub fn to_classic_assignment(&self, partitions: &[TopicPartition]) -> Bytes {
        let topics = partitions.chunk_by(|one, next| one.topic == next.topic).filter_map(|partitions| {
            let name = self.topics.get(&partitions[0].topic)?.name.as_str();
            Some((name, partitions.iter().map(|it| it.partition).collect()))
        });
        encode_assignment(&topics.collect::<Vec<_>>())
    }
}

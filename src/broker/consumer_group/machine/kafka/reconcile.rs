//! The targets of a group of Kafka members, and the steps by which each member reaches its own.

use super::{Assignor, GroupType, KafkaMember, MemberStage};
use crate::consumer_group::machine::{Group, TopicInfo, state::PartitionOwner};
use highwater_protocol::types::{MemberId, TopicId, TopicName, TopicPartition};
use std::collections::{BTreeMap, BTreeSet};

/// The partitions that a member reports as its own; `None` if they have not changed since its last report.
type Report<'a> = Option<&'a BTreeSet<TopicPartition>>;

impl Group {
    /// Returns the assignor that most members prefer.
    pub fn assignor(&self) -> Assignor {
        let votes = |assignor| self.kafka_members().filter(|(_, member)| member.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    /// Starts a generation with new targets. The owners stay until their members' next heartbeats.
    pub(in super::super) fn start_epoch(
        &mut self,
        topics: &BTreeMap<TopicId, TopicInfo>,
        ids: &BTreeMap<TopicName, TopicId>,
    ) {
        self.generation.0 += 1;
        match (self.group_type, self.assignor()) {
            (GroupType::Share, _) => {}
            (_, Assignor::Uniform) => self.assign_uniformly(topics, ids),
            (_, Assignor::Range) => self.assign_ranges(topics, ids),
        }
    }

    fn assign_ranges(&mut self, topics: &BTreeMap<TopicId, TopicInfo>, ids: &BTreeMap<TopicName, TopicId>) {
        // Static members come first, in the order of their instance ids, so that a restart does not move their ranges.
        let mut subscriptions = Vec::new();
        for (key, member) in &self.members {
            let instance_id = member.kafka.as_ref().and_then(|kafka| kafka.instance_id.as_deref());
            let topics = member.topics.iter().filter_map(|name| ids.get(name));
            subscriptions.extend(topics.map(|topic| (*topic, instance_id.is_none(), instance_id, key)));
        }
        subscriptions.sort_unstable();

        self.target.clear();
        for subscribers in subscriptions.chunk_by(|one, next| one.0 == next.0) {
            let topic = subscribers[0].0;
            let mut partitions = 0..topics.get(&topic).map_or(0, |info| info.partitions);
            for (index, (.., member)) in subscribers.iter().enumerate() {
                let share = partitions.len().div_ceil(subscribers.len() - index);
                let range = partitions.by_ref().take(share);
                self.target.extend(range.map(|partition| (TopicPartition { topic, partition }, (*member).clone())));
            }
        }
    }

    /// Whether a heartbeat with this report would bring a member closer to its target.
    pub fn can_reconcile(&self, key: &MemberId, member: &KafkaMember, report: Report<'_>) -> bool {
        match member.stage {
            MemberStage::Revoking => !self.holds_revoked(key, report),
            MemberStage::Away => false,
            _ if member.epoch != self.epoch() => true,
            MemberStage::Stable => false,
            MemberStage::Waiting => self.target_of(key).any(|partition| !self.owners.contains_key(&partition)),
        }
    }

    /// Revokes the member's partitions that are meant for others. Once it has given them up, moves it to the group's
    /// epoch and grants it those of its target that are free. Returns whether its assignment has changed.
    pub(super) fn reconcile_member(&mut self, key: &MemberId, report: Report<'_>) -> bool {
        if self.holds_revoked(key, report) {
            return false;
        }
        self.release_revoked(key);

        let generation = self.generation;
        let mut has_changed = false;
        for (partition, owner) in &mut self.owners {
            if owner.member == *key && self.target.get(partition) != Some(key) {
                owner.revoked_generation = Some(generation);
                has_changed = true;
            }
        }
        if self.holds_revoked(key, report) {
            self.kafka_member_mut(key).stage = MemberStage::Revoking;
            return true;
        }
        self.release_revoked(key);

        let mut is_waiting = false;
        for (partition, _) in self.target.iter().filter(|(_, target)| *target == key) {
            let owner = self.owners.entry(*partition).or_insert_with(|| {
                has_changed = true;
                PartitionOwner { member: key.clone(), assigned_generation: generation, revoked_generation: None }
            });
            is_waiting |= owner.member != *key;
        }

        let epoch = self.epoch();
        let is_shared = self.group_type == GroupType::Share;
        let member = self.kafka_member_mut(key);
        member.stage = if is_waiting { MemberStage::Waiting } else { MemberStage::Stable };
        if member.epoch != epoch {
            member.previous_epoch = std::mem::replace(&mut member.epoch, epoch);
            has_changed |= is_shared;
        }
        has_changed
    }

    fn holds_revoked(&self, key: &MemberId, report: Report<'_>) -> bool {
        let is_reported = |partition| report.is_none_or(|report| report.contains(&partition));
        self.owned_by(key).any(|(partition, is_revoked)| is_revoked && is_reported(partition))
    }

    pub(super) fn release_revoked(&mut self, key: &MemberId) {
        self.owners.retain(|_, owner| owner.member != *key || owner.revoked_generation.is_none());
    }
}

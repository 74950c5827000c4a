//! Commit, start, reset, delete: the commands that change a group's offsets.

use super::{
    Commit, CommitOffset, CoordinatorMachine, Delete, DeleteOffsets, Group, GroupType, OffsetAndMetadata, Rejection,
    Reply, Reset, RestoreOffsets, SetKafkaOptions, SetStartPosition, Start, TopicInfo, state::PartitionProgress,
};
use highwater_protocol::{
    limits,
    types::{Generation, GroupName, MemberId, TopicId, TopicPartition},
};
use highwater_util::Bug;
use std::collections::BTreeMap;

impl CoordinatorMachine {
    pub(super) fn commit(&mut self, command: Commit) -> Result<Reply, Rejection> {
        let Commit { group: name, member, generation, sequence, offsets } = command;
        match &member {
            Some(_) if Bug::GenerationUnchecked.is_injected() => drop(self.ensure_group(&name, None)?),
            Some(member) => {
                let group = self.group_with_member(&name, member)?;
                let last_sequence =
                    &mut group.members.get_mut(member).expect("member was found above").last_commit_sequence;
                if sequence > 0 && sequence < *last_sequence {
                    return Err(Rejection::OutOfOrderCommit { sequence, last_sequence: *last_sequence });
                }
                *last_sequence = sequence.max(*last_sequence);
            }
            None => {
                self.ensure_has_offsets(&name)?;
                self.ensure_group(&name, None)?;
                self.ensure_empty(&name)?;
            }
        }

        Ok(self.store_offsets(&name, member.as_ref().map(|member| (member, generation)), offsets))
    }

    /// Commits the valid offsets in an existing group. With an `owner`, only those of its partitions are valid.
    pub(super) fn store_offsets(
        &mut self,
        name: &GroupName,
        owner: Option<(&MemberId, Generation)>,
        offsets: Vec<CommitOffset>,
    ) -> Reply {
        let mut rejected = Vec::new();
        for (index, offset) in (0u32..).zip(offsets) {
            let validated = self.validate_offset(&offset);
            let group = self.groups.get_mut(name).expect("the caller has found or created the consumer group");
            let check_ownership = || {
                owner.map_or(Ok(()), |(member, generation)| group.check_ownership(member, generation, offset.partition))
            };
            match validated.and_then(|()| check_ownership()) {
                Ok(()) => {
                    // A native member commits what it has finished outside transactions, which may be less.
                    let is_native = owner.is_some() && group.group_type() != GroupType::Consumer;
                    self.transactions.supersede(
                        name,
                        offset.partition,
                        if is_native { offset.offset } else { u64::MAX },
                    );
                    let progress = group.progress.entry(offset.partition).or_default();
                    self.metadata_bytes -= progress.metadata_bytes();
                    progress.commit(offset);
                    self.metadata_bytes += progress.metadata_bytes();
                }
                Err(rejection) => rejected.push((index, rejection)),
            }
        }
        Reply::Committed { rejected }
    }

    pub(super) fn set_start_offsets(&mut self, command: &Start) -> Result<Reply, Rejection> {
        let is_valid = |(partition, offset): &(TopicPartition, u64)| {
            partition_exists(&self.topics, *partition) && i64::try_from(*offset).is_ok()
        };
        let mut offsets: Vec<_> = command.offsets.iter().copied().filter(is_valid).collect();

        let group = self.group_with_member(&command.group, &command.member)?;
        offsets.retain(|(at, _)| group.check_ownership(&command.member, command.generation, *at).is_ok());
        for (partition, offset) in &mut offsets {
            let start = OffsetAndMetadata { offset: *offset, leader_epoch: 0, metadata: String::new() };
            *offset = group.progress.entry(*partition).or_default().committed.get_or_insert(start).offset;
        }
        Ok(Reply::Started { offsets })
    }

    pub(super) fn reset(&mut self, command: Reset) -> Result<Reply, Rejection> {
        self.ensure_has_offsets(&command.group)?;
        self.ensure_empty(&command.group)?;
        command.offsets.iter().try_for_each(|offset| self.validate_offset(offset))?;

        Ok(self.replace_offsets(&command.group, command.offsets))
    }

    pub(super) fn restore_offsets(&mut self, command: RestoreOffsets) -> Result<Reply, Rejection> {
        command.offsets.iter().try_for_each(|offset| self.validate_offset(offset))?;
        self.ensure_has_offsets(&command.group)?;
        self.ensure_group(&command.group, Some(command.start))?;

        Ok(self.replace_offsets(&command.group, command.offsets))
    }

    pub(super) fn set_start_position(&mut self, command: SetStartPosition) -> Result<Reply, Rejection> {
        let SetStartPosition { group, start } = command;
        self.groups.get_mut(&group).ok_or(Rejection::UnknownGroup { group })?.spec.start = start;
        Ok(Reply::Done)
    }

    fn replace_offsets(&mut self, group: &GroupName, offsets: Vec<CommitOffset>) -> Reply {
        if let Some(group) = self.groups.get_mut(group) {
            for offset in offsets {
                let progress = group.progress.entry(offset.partition).or_default();
                self.metadata_bytes -= progress.metadata_bytes();
                *progress = PartitionProgress { at_source: progress.at_source.take(), ..PartitionProgress::default() };
                progress.commit(offset);
                self.metadata_bytes += progress.metadata_bytes();
            }
        }
        Reply::Reset
    }

    pub(super) fn delete(&mut self, command: &Delete) -> Result<Reply, Rejection> {
        self.ensure_empty(&command.group)?;
        let (group, state) = self.groups.remove_entry(&command.group).expect("the consumer group was found above");
        self.generation_floor = self.generation_floor.max(state.generation);
        self.metadata_bytes -= state.progress.values().map(PartitionProgress::metadata_bytes).sum::<u64>();
        Ok(Reply::Deleted { group, state: Box::new(state) })
    }

    pub(super) fn delete_offsets(&mut self, command: &DeleteOffsets) -> Result<Reply, Rejection> {
        let is_subscribed = |group: &Group| {
            let mut topics =
                command.partitions.chunk_by(|a, b| a.topic == b.topic).filter_map(|it| self.topics.get(&it[0].topic));
            topics.any(|topic| group.members.values().any(|member| member.topics.contains(&topic.name)))
        };
        if self.group_of_type(&command.group, GroupType::Consumer).is_none_or(is_subscribed) {
            self.ensure_empty(&command.group)?;
        }
        if let Some(group) = self.groups.get_mut(&command.group) {
            for partition in &command.partitions {
                let progress = group.progress.remove(partition);
                self.metadata_bytes -= progress.as_ref().map_or(0, PartitionProgress::metadata_bytes);
            }
        }
        Ok(Reply::Reset)
    }

    pub(super) fn set_kafka_options(&mut self, command: SetKafkaOptions) -> Result<Reply, Rejection> {
        let SetKafkaOptions { group, options } = command;
        let state = self.groups.get_mut(&group).ok_or(Rejection::UnknownGroup { group })?;
        state.kafka_options = options;
        Ok(Reply::Reset)
    }

    /// Whether the coordinator can store commit metadata of these lengths, in bytes, for a group's partitions. At its
    /// limit, it still accepts metadata that replaces at least as much.
    pub fn has_room_for_metadata(
        &self,
        group: &GroupName,
        lengths: impl Iterator<Item = (TopicPartition, usize)>,
    ) -> bool {
        if self.metadata_bytes < limits::COORDINATOR_METADATA_BYTES_MAX {
            return true;
        }

        let lengths: BTreeMap<_, _> = lengths.collect();
        let stored = |partition: &TopicPartition| Some(self.groups.get(group)?.committed(*partition)?.metadata.len());
        lengths.values().sum::<usize>() <= lengths.keys().filter_map(stored).sum()
    }

    /// Fails for a share group. Its progress is in its queues, and offsets would show a lag that never shrinks.
    pub(super) fn ensure_has_offsets(&self, name: &GroupName) -> Result<(), Rejection> {
        match self.group_of_type(name, GroupType::Share) {
            Some(_) => Err(Rejection::UnknownGroup { group: name.clone() }),
            None => Ok(()),
        }
    }

    pub(super) fn ensure_empty(&self, name: &GroupName) -> Result<(), Rejection> {
        let group = self.groups.get(name).ok_or_else(|| Rejection::UnknownGroup { group: name.clone() })?;
        match u32::try_from(group.member_count()).unwrap_or(u32::MAX) {
            0 => Ok(()),
            members => Err(Rejection::NotEmpty { group: name.clone(), members }),
        }
    }

    pub(super) fn validate_offset(&self, offset: &CommitOffset) -> Result<(), Rejection> {
        let bytes = offset.metadata.len();
        if bytes > limits::COMMIT_METADATA_BYTES_MAX as usize {
            return Err(Rejection::MetadataTooLong { bytes });
        }
        if i64::try_from(offset.offset).is_err() {
            return Err(Rejection::InvalidOffset { offset: offset.offset });
        }
        if !partition_exists(&self.topics, offset.partition) {
            return Err(Rejection::UnknownPartition { partition: offset.partition });
        }
        Ok(())
    }
}

fn partition_exists(topics: &BTreeMap<TopicId, TopicInfo>, partition: TopicPartition) -> bool {
    topics.get(&partition.topic).is_some_and(|info| partition.partition < info.partitions)
}

impl Group {
    /// Checks that the member owns the partition, and has owned it without a break since `generation`, the generation
    /// that the member states.
    pub(super) fn check_ownership(
        &self,
        member: &MemberId,
        generation: Generation,
        partition: TopicPartition,
    ) -> Result<(), Rejection> {
        match self.owners.get(&partition) {
            _ if Bug::GenerationUnchecked.is_injected() => Ok(()),
            _ if i32::try_from(generation.0).is_ok_and(|epoch| self.may_commit(member, epoch, partition)) => Ok(()),
            Some(owner) if owner.member == *member && generation >= owner.assigned_generation => Ok(()),
            Some(owner) if owner.member == *member => Err(Rejection::StaleGeneration {
                partition,
                assigned_generation: owner.assigned_generation,
                generation,
            }),
            other => Err(Rejection::NotOwner { partition, owner: other.map(|owner| owner.member.clone()) }),
        }
    }
}

impl PartitionProgress {
    pub(super) fn metadata_bytes(&self) -> u64 {
        self.committed.as_ref().map_or(0, |committed| committed.metadata.len() as u64)
    }

    pub(super) fn commit(&mut self, CommitOffset { offset, leader_epoch, metadata, .. }: CommitOffset) {
        self.committed = Some(OffsetAndMetadata { offset, leader_epoch, metadata });
        self.copied_version = 0;
        if offset >= self.handover_offset && !self.is_delivered_unknown {
            (self.handover_offset, self.attempts) = (0, 0);
        }
    }
}

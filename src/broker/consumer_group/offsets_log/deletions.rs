//! The latest deletions of groups and offsets, which every replica remembers for the start of its next log.
//!
//! A snapshot shows only what exists. Without these tombstones, a reader would keep a group that was deleted while the
//! coordinator moved, or while the reader was away.

use super::{Change, Record, compacted::CompactedLog};
use crate::consumer_group::machine::{Command, CoordinatorMachine, DELETE_OFFSETS, Group, GroupType, Reply};
use highwater_protocol::types::{GroupName, TopicPartition};
use highwater_raft::machine::Command as RawCommand;
use std::{collections::VecDeque, sync::Arc};

/// The bytes of deletions that a replica remembers besides the newest: some 200 groups with ten offsets each.
const BYTES_MAX: usize = 64 << 10;
/// The age at which a deletion may be forgotten: a week. Kafka keeps these tombstones for a day by default.
const AGE_MS_MAX: u64 = 7 * 86_400_000;

#[derive(Default)]
pub(super) struct Deletions {
    /// Oldest first.
    latest: VecDeque<Deletion>,
    bytes: usize,
}

struct Deletion {
    time_ms: u64,
    group: GroupName,
    kafka_id: Option<Arc<str>>,
    partitions: Box<[TopicPartition]>,
    is_whole_group: bool,
}

impl Deletion {
    fn size_bytes(&self) -> usize {
        let text_bytes = self.group.as_str().len() + self.kafka_id.as_deref().map_or(0, str::len);
        size_of::<Self>() + text_bytes + size_of_val(&*self.partitions)
    }
}

impl Deletions {
    /// Remembers what an applied command has deleted, if anything.
    pub(super) fn follow(&mut self, machine: &CoordinatorMachine, command: &RawCommand, reply: &Reply, time_ms: u64) {
        let kafka_id_of = |group: &Group| group.kafka_options().id.as_deref().map(Arc::from);
        let deletion = match reply {
            Reply::Deleted { group, state } if state.group_type() != GroupType::Share => Deletion {
                time_ms,
                group: group.clone(),
                kafka_id: kafka_id_of(state),
                partitions: state.partitions().into_iter().collect(),
                is_whole_group: true,
            },
            Reply::Reset if command.kind == DELETE_OFFSETS => {
                let Some(Ok(Command::DeleteOffsets(deleted))) = Command::decode(command) else { return };
                Deletion {
                    time_ms,
                    kafka_id: machine.group(&deleted.group).and_then(kafka_id_of),
                    group: deleted.group,
                    partitions: deleted.partitions.into(),
                    is_whole_group: false,
                }
            }
            _ => return,
        };
        self.push(deletion);
    }

    fn push(&mut self, deletion: Deletion) {
        let is_expired = |earlier: &Deletion| deletion.time_ms.saturating_sub(earlier.time_ms) > AGE_MS_MAX;
        while (self.bytes > BYTES_MAX || self.latest.front().is_some_and(is_expired))
            && let Some(oldest) = self.latest.pop_front()
        {
            self.bytes -= oldest.size_bytes();
        }
        self.bytes += deletion.size_bytes();
        self.latest.push_back(deletion);
    }

    /// Appends the tombstones. A snapshot must follow, since some of their keys may exist again.
    pub(super) fn append_to(&self, log: &mut CompactedLog, machine: &CoordinatorMachine) {
        for Deletion { time_ms, group, kafka_id, partitions, is_whole_group } in &self.latest {
            let offsets = partitions.iter().filter_map(|at| {
                machine.topics().get(&at.topic).map(|topic| Change::Offset(topic.name.clone(), at.partition, None))
            });
            for change in offsets.chain(is_whole_group.then_some(Change::Members(None))) {
                let (group, kafka_id) = (group.clone(), kafka_id.clone());
                log.append(Record { offset: log.end(), timestamp_ms: *time_ms, group, kafka_id, change }, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_of_a_group_is_forgotten_after_a_week() {
        let mut deletions = Deletions::default();
        for time_ms in [0, 1, AGE_MS_MAX + 1] {
            let group = GroupName::from_static("billing");
            deletions.push(Deletion { time_ms, group, kafka_id: None, partitions: [].into(), is_whole_group: true });
        }
        assert_eq!(Vec::from_iter(deletions.latest.iter().map(|deletion| deletion.time_ms)), [1, AGE_MS_MAX + 1]);
    }
}

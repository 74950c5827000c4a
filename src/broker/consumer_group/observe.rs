//! Trace events for coordinator activity that no client sees: assignments sent, members' reports, commits.

use super::{
    actor::CoordinatorLogic,
    machine::{Command, CommitOffset, CoordinatorMachine, Reply},
};
use crate::replica::{AppliedEntry, RaftStatus};
use highwater_protocol::{
    api,
    types::{Generation, GroupName, MemberId, NodeId},
};
use highwater_raft::observe::{TARGET, is_on};

pub(super) use highwater_raft::observe::reached;

/// The node that last led this coordinator, as far as its replica knows.
#[derive(Default)]
pub(super) struct LastLeader(Option<NodeId>);

impl LastLeader {
    /// Whether leadership has just moved here from another node. False if this node is re-elected, or has just started
    /// and knows no earlier leader.
    pub(super) fn leadership_moved_to_this_node(&mut self, status: &RaftStatus) -> bool {
        let Some(leader) = status.leader else { return false };
        self.0.replace(leader).is_some_and(|last| last != leader) && status.leading
    }
}

/// Traces an assignment sent to a member.
#[inline]
pub(super) fn trace_assignment_sent(group: &GroupName, member: &MemberId, answer: &api::HeartbeatAnswer) {
    if is_on() {
        let partitions = format_partitions(answer.assigned.iter().map(|assigned| (assigned.topic, assigned.partition)));
        let generation = answer.generation.0;
        tracing::trace!(
            target: TARGET, fact = "told", of = group.as_str(), member = member.as_str(), generation,
            partitions = &*partitions
        );
    }
}

/// Traces a member's report of the partitions it consumes.
#[inline]
pub(super) fn trace_ownership_reported(beat: &api::Heartbeat) {
    if is_on() {
        let partitions = format_partitions(beat.owned.iter().map(|owned| (owned.topic, owned.partition)));
        let of = beat.group.as_str();
        let member = beat.member.as_str();
        let generation = beat.generation.0;
        tracing::trace!(target: TARGET, fact = "said", of, member, generation, partitions = &*partitions);
    }
}

/// Traces the commits, resets and removed members of an applied entry.
#[inline]
pub(super) fn trace_entry_applied(machine: &CoordinatorMachine, entry: &AppliedEntry<'_, CoordinatorLogic>) {
    if is_on() {
        for (raw, reply) in entry.commands.iter().zip(entry.replies) {
            if let Some(Ok(command)) = Command::decode(raw) {
                trace_command_applied(machine, entry.at.index, &command, reply);
            } else if let Reply::Resolved { committed } = reply {
                committed.iter().for_each(|(group, offset)| trace_offset(group, entry.at.index, offset, false));
            }
        }
    }
}

fn trace_offset(of: &GroupName, index: u64, offset: &CommitOffset, reset: bool) {
    let partition = offset.partition.to_string();
    tracing::trace!(
        target: TARGET, fact = "committed", of = of.as_str(), index, place = &*partition, offset = offset.offset, reset
    );
}

fn trace_command_applied(machine: &CoordinatorMachine, index: u64, command: &Command, reply: &Reply) {
    let offset = |of: &GroupName, offset: &CommitOffset, reset: bool| trace_offset(of, index, offset, reset);
    let gone = |of: &GroupName, member: &MemberId| {
        let generation = machine.group(of).map_or(Generation::default(), |group| group.generation()).0;
        tracing::trace!(target: TARGET, fact = "gone", of = of.as_str(), member = member.as_str(), generation, index);
    };

    match (command, reply) {
        (Command::Commit(commit), Reply::Committed { rejected: refused }) => {
            let accepted = (0u32..).zip(&commit.offsets).filter(|(i, _)| !refused.iter().any(|(at, _)| at == i));
            accepted.for_each(|(_, committed)| offset(&commit.group, committed, false));
        }
        (Command::Reset(reset), Reply::Reset) => reset.offsets.iter().for_each(|one| offset(&reset.group, one, true)),
        (Command::Leave(leave), Reply::Left) => gone(&leave.group, &leave.member),
        (Command::Expire(expire), Reply::Expired) => gone(&expire.group, &expire.member),
        _ => {}
    }
}

fn format_partitions(partitions: impl Iterator<Item = (highwater_protocol::types::TopicId, u32)>) -> String {
    partitions.map(|(topic, partition)| format!("{topic}/{partition}")).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_coordinator_is_reported_as_moved_only_when_a_different_node_becomes_leader() {
        let mut last = LastLeader::default();
        let mut moves = |leader: Option<u32>, leading| {
            last.leadership_moved_to_this_node(&RaftStatus {
                leader: leader.map(NodeId),
                leading,
                ..RaftStatus::default()
            })
        };

        assert!(!moves(Some(1), true), "the previous leader is unknown");
        assert!(!moves(None, false));
        assert!(!moves(Some(1), true), "re-election of the same node is not a move");
        assert!(!moves(Some(2), false), "only the new leader reports a move");
        assert!(moves(Some(1), true));
        assert!(!moves(Some(1), true), "a move is reported only once");
    }
}

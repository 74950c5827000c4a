//! Commands that a leader has proposed about its queues, and what happens when their outcomes are known.

use crate::{
    partition::{
        PartitionLogic, PendingRequest, Unavailable,
        machine::{CommandRejection, Reply},
    },
    queue::{
        LeaseGrant,
        machine::{RangeUpdate, RecordChange, UpdateRecords},
        requests::QueueReplySlot,
    },
    replica::{Outbox, Outcome, RaftStatus},
};
use highwater_protocol::api::SettleResult;
use highwater_raft::machine::Command;

/// The updates per command: with the longest reasons, a command then stays below the size of a log entry.
pub(super) const UPDATES_PER_COMMAND_MAX: usize = 1_024;

/// A proposed command, with the request that waits for it.
pub(crate) struct PendingProposal {
    pub(super) queue: u64,
    pub(super) follow_up: FollowUp,
    pub(super) response: Response,
}

/// What the leader has to bring up to date once a command has succeeded or failed.
#[derive(Debug)]
pub(super) enum FollowUp {
    Nothing,
    /// The busy leases at these offsets begin.
    Granted(Vec<u64>),
    /// The busy leases at these offsets end.
    Ended(Vec<u64>),
    /// The busy leases at these offsets get staged verdicts.
    Staged(Vec<u64>),
    /// The running leases at these offsets enter the log.
    Logged(Vec<u64>),
    /// These withheld ranges leave the queue undelivered.
    Dropped(Vec<(u64, u64)>),
    /// The reservation moves to `end`. `withdrawals` counts the times that it had been withdrawn before.
    Reserved {
        end: u64,
        withdrawals: u64,
    },
}

/// The response that a request gets when its command is applied.
pub(super) enum Response {
    None,
    Grant(QueueReplySlot<LeaseGrant>, LeaseGrant),
    /// The result for each lease of a settle or renew request, and for each updated record the index of its lease.
    LeaseResults(QueueReplySlot<Vec<SettleResult>>, Vec<SettleResult>, Vec<(u64, usize)>),
    /// The number of records that changed state.
    Count(QueueReplySlot<u64>),
}

/// A command whose outcome is known.
#[derive(Debug)]
pub(crate) struct CompletedProposal {
    pub(super) queue: u64,
    pub(super) follow_up: FollowUp,
    pub(super) was_applied: bool,
}

impl PendingProposal {
    pub(super) fn propose(self, command: Command, outbox: &mut Outbox<PartitionLogic>) {
        outbox.propose(command, PendingRequest::Queue(self));
    }

    pub(super) fn propose_updates(self, updates: Vec<RangeUpdate>, outbox: &mut Outbox<PartitionLogic>) {
        let command = UpdateRecords { queue: self.queue, updates }.command();
        self.propose(command, outbox);
    }

    /// Responds to the waiting request, and returns what is left to do.
    pub(crate) fn complete(self, outcome: Outcome<PartitionLogic>, status: &RaftStatus) -> CompletedProposal {
        let not_leader = Unavailable::NotLeader { leader: status.leader, epoch: status.term };
        let result = match outcome {
            Outcome::Applied(_, Reply::RecordsUpdated { records, skipped }) => Ok((records, skipped)),
            // The queue is not attached yet, or no longer: the client refreshes its metadata and finds out which.
            Outcome::Applied(_, Reply::Rejected(CommandRejection::UnknownQueue { .. })) => Err(not_leader),
            Outcome::Applied(_, Reply::Rejected(_)) | Outcome::Stopped => Err(Unavailable::Gone),
            Outcome::Applied(..) | Outcome::BarrierPassed => Ok((0, Vec::new())),
            Outcome::NoQuorum => Err(Unavailable::NoQuorum),
            Outcome::NotLeader | Outcome::Unknown => Err(not_leader),
        };

        let was_applied = result.is_ok();
        match self.response {
            Response::None => {}
            Response::Grant(slot, grant) => slot.respond(result.map(|_| grant)),
            Response::Count(slot) => slot.respond(result.map(|(records, _)| records)),
            Response::LeaseResults(slot, mut results, records) => slot.respond(result.map(|(_, skipped)| {
                // A lease is lost if its update skipped a record: a purge or a trim earlier in the log has removed it.
                for (offset, lease) in records {
                    let range = skipped.get(skipped.partition_point(|(_, end)| *end <= offset));
                    if range.is_some_and(|(first, _)| *first <= offset) {
                        results[lease] = SettleResult::LeaseLost;
                    }
                }
                results
            })),
        }
        CompletedProposal { queue: self.queue, follow_up: self.follow_up, was_applied }
    }
}

/// Turns changes to single records, in offset order, into as few updates as possible.
pub(super) fn merge_changes(changes: impl IntoIterator<Item = (u64, RecordChange)>) -> Vec<RangeUpdate> {
    let mut updates: Vec<RangeUpdate> = Vec::new();
    for (offset, change) in changes {
        match updates.last_mut() {
            Some(update) if update.end == offset && update.change == change => update.end += 1,
            _ => updates.push(RangeUpdate { first: offset, end: offset + 1, change }),
        }
    }
    updates
}

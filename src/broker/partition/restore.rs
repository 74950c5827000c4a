//! A leader's part in restoring its partition from a backup: turns each request into commands of `machine::restore`.

use super::{
    Handle, ProduceError,
    actor::{PartitionLogic, PendingRequest},
    handle::Request,
    machine::{
        self, CommandRejection, PartitionMachine, Reply, StartAt, Trim,
        restore::{SKIPPED_OFFSETS_MAX, SkipOffsets},
    },
};
use crate::{
    replica::{Outbox, Outcome, RaftStatus},
    runtime::{BytePermit, ReplySlot},
};
use highwater_protocol::batch::Batch;
use highwater_raft::machine::Command;

/// The most offsets that the batches of one step may span, which bounds the number of its commands.
const STEP_OFFSETS_MAX: u64 = SKIPPED_OFFSETS_MAX << 18;

/// A step in the restore of a partition, or in mirroring.
#[derive(Debug)]
pub(crate) enum RestoreStep {
    /// Moves the log start up to this offset, which may lie beyond the end only if the log has never had records.
    SetLogStart(u64),
    /// Appends those batches that continue the log. There may be gaps between them, and after the given offset.
    Append(u64, Vec<Batch>),
    /// Proposes these commands.
    Commands(Vec<Command>),
    /// Proposes a step in the restore of an archive, which may move the end of the log.
    Archive(Command),
}

/// A request that waits for the last command of its step.
#[derive(Debug)]
pub(crate) struct PendingRestore {
    /// Gets the end of the log after the step.
    pub(super) slot: ReplySlot<Result<u64, ProduceError>>,
    _permit: BytePermit,
}

impl Handle {
    /// Submits a step before returning, so that calls keep their order. Resolves to the end of the log.
    pub(crate) fn restore(
        &self,
        step: RestoreStep,
        permit: BytePermit,
    ) -> impl Future<Output = Result<u64, ProduceError>> + use<> {
        let (slot, response) = ReplySlot::channel();
        self.send(Request::Restore(step, PendingRestore { slot, _permit: permit }));
        response
    }
}

impl PartitionLogic {
    pub(super) fn restore(&mut self, step: RestoreStep, pending: PendingRestore, outbox: &mut Outbox<Self>) {
        // Nothing may follow a `StartAt` in its entry.
        if self.is_setting_log_start || self.quorum_lost {
            return pending.slot.respond(Err(ProduceError::NoQuorum));
        }
        if self.lacks_space_for_records() {
            return pending.slot.respond(Err(ProduceError::DiskFull));
        }

        let sets_log_start = matches!(step, RestoreStep::SetLogStart(_) | RestoreStep::Archive(_));
        let mut commands: Vec<_> = match step {
            RestoreStep::Commands(commands) => commands,
            RestoreStep::Archive(command) => vec![command],
            RestoreStep::SetLogStart(offset) => {
                vec![StartAt { offset }.command(), Trim { offset }.command()]
            }
            RestoreStep::Append(from, batches) => match append_commands(from, &batches) {
                Ok(commands) => commands,
                Err(rejection) => return pending.slot.respond(Err(rejection.into())),
            },
        };
        let Some(last) = commands.pop() else { return };

        self.is_setting_log_start = sets_log_start;
        commands.into_iter().for_each(|command| outbox.propose(command, PendingRequest::Internal));
        outbox.propose(last, PendingRequest::Restore { pending, sets_log_start });
    }
}

fn append_commands(from: u64, batches: &[Batch]) -> Result<Vec<Command>, CommandRejection> {
    let mut commands = Vec::new();
    let mut end = from;
    for batch in batches {
        let base_offset = batch.header().base_offset.max(0).unsigned_abs();
        if base_offset.saturating_sub(from) > STEP_OFFSETS_MAX {
            let reason = format!("the gaps before offset {base_offset} are too large to restore");
            return Err(CommandRejection::Malformed { kind: machine::RESTORE_BATCH, reason });
        }

        while end < base_offset {
            let to = base_offset.min(end + SKIPPED_OFFSETS_MAX);
            commands.push(SkipOffsets { from: end, to }.command());
            end = to;
        }
        commands.push(machine::restore_batch(batch.bytes().clone()));
        end = end.max(batch.offsets().end);
    }
    Ok(commands)
}

/// Converts the outcome of a step's last command to the step's result.
pub(super) fn step_result(
    outcome: Outcome<PartitionLogic>,
    machine: &PartitionMachine,
    status: &RaftStatus,
) -> Result<u64, ProduceError> {
    match outcome {
        Outcome::Applied(_, Reply::Rejected(rejection)) => Err(ProduceError::Rejected(rejection)),
        Outcome::Applied(..) => Ok(machine.next_offset()),
        _ => Err(ProduceError::OutcomeUnknown { leader: status.leader, epoch: status.term }),
    }
}

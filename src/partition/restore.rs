//! A leader's part in restoring its partition from a backup: turns each request into commands of `machine::restore`.

use super::{
    Handle, ProduceError,
    actor::{PartitionLogic, PendingRequest},
    handle::Request,
    machine::{self, PartitionMachine, Reply, StartAt, Trim},
};
use crate::{
    batch::Batch,
    replica::{Outbox, Outcome, RaftStatus},
    runtime::{BytePermit, LostResponse, ReplySlot},
};

/// A step in the restore of a partition.
#[derive(Debug)]
pub(crate) enum RestoreStep {
    /// Moves the log start up to this offset, which may lie beyond the end only if the log has never had records.
    SetLogStart(u64),
    /// Appends those batches that continue the log.
    Append(Vec<Batch>),
}

/// The end of the log after a step.
pub(crate) struct RestoreResponse(Result<u64, ProduceError>);

impl LostResponse for RestoreResponse {
    fn lost() -> Self {
        Self(Err(ProduceError::OutcomeUnknown { leader: None, epoch: 0 }))
    }
}

/// A request that waits for the last command of its step.
#[derive(Debug)]
pub(crate) struct PendingRestore {
    slot: ReplySlot<RestoreResponse>,
    _permit: BytePermit,
}

impl PendingRestore {
    pub(super) fn respond(self, result: Result<u64, ProduceError>) {
        self.slot.respond(RestoreResponse(result));
    }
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
        async move {
            let RestoreResponse(result) = response.await;
            result
        }
    }
}

impl PartitionLogic {
    pub(super) fn restore(&mut self, step: RestoreStep, pending: PendingRestore, outbox: &mut Outbox<Self>) {
        // Nothing may follow a `StartAt` in its entry.
        if self.is_setting_log_start || self.quorum_lost {
            return pending.respond(Err(ProduceError::NoQuorum));
        }
        if self.lacks_space_for_records() {
            return pending.respond(Err(ProduceError::DiskFull));
        }

        let mut commands: Vec<_> = match &step {
            RestoreStep::SetLogStart(offset) => {
                vec![StartAt { offset: *offset }.command(), Trim { offset: *offset }.command()]
            }
            RestoreStep::Append(batches) => {
                batches.iter().map(|it| machine::restore_batch(it.bytes().clone())).collect()
            }
        };
        let Some(last) = commands.pop() else { return };

        let sets_log_start = matches!(step, RestoreStep::SetLogStart(_));
        self.is_setting_log_start = sets_log_start;
        commands.into_iter().for_each(|command| outbox.propose(command, PendingRequest::Internal));
        outbox.propose(last, PendingRequest::Restore { pending, sets_log_start });
    }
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

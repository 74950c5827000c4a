//! The logic of a partition's replica: it handles produce requests, publishes the watermarks, and wakes waiting
//! fetches.
//!
//! The *watermarks* are what readers see of the replica: log start, high watermark, epoch and role. A *barrier* is a
//! read-index round, in which a quorum confirms that this replica still leads.

use super::{
    dedup::{CheckedIds, ProposedIds, Reservation},
    error::{ProduceError, Unavailable},
    handle::{self, ParkRequest, PartitionContext, Produce, Produced, Request, SharedPartitionState},
    machine::{self, CommandRejection, DedupWindow, PartitionMachine, Reply, archive::Archive},
    observe,
    restore::{self, PendingRestore},
    serve::{self, BatchIndexItem},
    watermarks::{Role, Watermarks},
};
use crate::{
    metrics::Metrics,
    partition::{Waiters, WakeReason},
    queue::{CompletedProposal, LeaderQueues, PendingProposal, Replica, machine::QueueEffect},
    replica::{AppliedEntry, EntryAnnotation, Outbox, Outcome, RaftStatus, ReplicaLogic},
    runtime::{Env, ReplySlot},
    transaction::machine::AbortedIndex,
};
use highwater_protocol::{
    api::IdConflicts,
    limits,
    types::{AckLevel, AppendTimes},
};
use highwater_raft::{group::Group, log::Directory};
use highwater_util::Bug;
use std::{
    cell::RefCell,
    rc::Rc,
    sync::{
        Arc,
        atomic::Ordering::{Relaxed, Release},
    },
};
use tokio::time::Instant;

/// A request waiting for a command or a barrier of this partition.
pub(crate) enum PendingRequest {
    /// A batch of a produce request.
    Batch(Rc<PendingProduce>),
    /// An assignment of deduplication ids, with its response.
    AssignIds(ReplySlot<CheckedIds>, IdConflicts, Reservation),
    Barrier(ReplySlot<Result<(), Unavailable>>),
    /// A command whose requester gets the machine's reply.
    Execute(ReplySlot<Result<Reply, Unavailable>>),
    /// A command about records of a work queue.
    Queue(PendingProposal),
    /// The last command of a step in a restore.
    Restore {
        pending: PendingRestore,
        sets_log_start: bool,
    },
    /// A command for which no request waits, such as a trim by retention. Its effect shows only in the watermarks or in
    /// the machine.
    Internal,
}

/// A produce request whose batches are in flight.
pub(crate) struct PendingProduce {
    ack: AckLevel,
    batches: usize,
    progress: RefCell<ProduceProgress>,
    ids: Option<(DedupWindow, Reservation)>,
}

struct ProduceProgress {
    remaining: usize,
    flushed: usize,
    result: Option<Result<Produced, ProduceError>>,
    /// The channel for the request's response; `None` once it is sent. `_permit` is held longer, until all batches have
    /// their outcomes.
    slot: Option<ReplySlot<Result<Produced, ProduceError>>>,
    _permit: crate::runtime::BytePermit,
}

impl PendingProduce {
    /// Records one batch's result. After the last batch, responds to the request with the first rejection, or else with
    /// the first batch's offset.
    fn record_result(&self, result: Result<Produced, ProduceError>) {
        let mut progress = self.progress.borrow_mut();
        progress.remaining -= 1;
        match &mut progress.result {
            Some(Ok(first)) => match result {
                Ok(next) => first.duplicate &= next.duplicate,
                Err(error) => progress.result = Some(Err(error.after_partial_append())),
            },
            Some(Err(_)) => {}
            none => *none = Some(result),
        }

        if progress.remaining == 0
            && let (Some(slot), Some(result)) = (progress.slot.take(), progress.result.take())
        {
            slot.respond(result);
        }
    }

    /// Records that one batch is on this replica's disk. At acknowledgement level `leader`, responds to the request
    /// once all batches are.
    fn record_flush(&self, status: &RaftStatus) {
        let mut progress = self.progress.borrow_mut();
        progress.flushed += 1;
        if self.ack == AckLevel::Leader
            && progress.flushed == self.batches
            && let Some(slot) = progress.slot.take()
        {
            slot.respond(Ok(build_ack(None, status.term, AckLevel::Leader, status, false)));
        }
    }
}

pub(super) fn build_ack(
    base_offset: Option<u64>,
    epoch: u64,
    level: AckLevel,
    status: &RaftStatus,
    duplicate: bool,
) -> Produced {
    let quorum = match level {
        AckLevel::None => 0,
        AckLevel::Leader => 1,
        AckLevel::Quorum => status.quorum(),
    };
    Produced { base_offset, leader_epoch: epoch, level, quorum, voters: status.voter_count(), duplicate }
}

/// The partition's replica logic: its state outside the replicated machine.
pub(crate) struct PartitionLogic {
    pub(super) shared: Arc<SharedPartitionState>,
    directory: Directory,
    metrics: Metrics,
    waiters: Waiters,
    bytes_at_hw: u64,
    /// The offset at which the next entry begins. Its first batch may follow a gap.
    next_entry_offset: u64,
    /// The last watermarks of an earlier replica of this partition that failed in this process. As a follower, this
    /// replica serves nothing until it has reached them, so that readers never see them go back.
    previous_watermarks: Option<Watermarks>,
    /// Whether this replica leads while most replicas are damaged and no majority responds. It stays leader, because no
    /// other replica could be elected, but rejects produce requests and barriers.
    pub(super) quorum_lost: bool,
    /// Whether a restore has proposed a log start, and that has no outcome yet.
    pub(super) is_setting_log_start: bool,
    pub(super) env: Env,
    pub(super) proposed_ids: ProposedIds,
    /// This turn's outcomes of proposals about work queues, which the leader's queues have yet to follow up on.
    completed: Vec<CompletedProposal>,
    /// The number of records that have ever become pending in the work queues, when it was last published.
    pending_total: u64,
    published_aborted: Arc<AbortedIndex>,
    published_mirror_revision: u64,
    published_archive: Option<Arc<Archive>>,
    published_append_times: Arc<AppendTimes>,
}

impl PartitionLogic {
    pub(super) fn new(
        shared: Arc<SharedPartitionState>,
        context: &PartitionContext,
        previous_watermarks: Option<Watermarks>,
    ) -> Self {
        Self {
            shared,
            directory: context.directory.clone(),
            metrics: context.metrics.clone(),
            waiters: Waiters::default(),
            bytes_at_hw: 0,
            next_entry_offset: 0,
            previous_watermarks,
            quorum_lost: false,
            is_setting_log_start: false,
            env: context.env.clone(),
            proposed_ids: ProposedIds::default(),
            completed: Vec::new(),
            pending_total: 0,
            published_aborted: Arc::default(),
            published_mirror_revision: 0,
            published_archive: None,
            published_append_times: Arc::default(),
        }
    }

    fn has_caught_up(&self, machine: &PartitionMachine) -> bool {
        self.previous_watermarks.is_none_or(|previous_watermarks| {
            machine.log_start() >= previous_watermarks.log_start
                && machine.next_offset() >= previous_watermarks.high_watermark
        })
    }

    pub(super) fn lacks_space_for_records(&self) -> bool {
        self.shared.raft.get().map_or_else(|| self.directory.is_low_on_space(), Group::lacks_space_for_records)
    }

    pub(super) fn produce(
        &mut self,
        machine: &PartitionMachine,
        status: &RaftStatus,
        produce: Produce,
        ids: Option<(DedupWindow, Reservation)>,
        outbox: &mut Outbox<Self>,
    ) {
        let Produce { ack, batches, permit, slot } = produce;

        let rejection = match batches.iter().find_map(|batch| machine.check_fencing(batch.header()).err()) {
            Some(rejection) => Some(ProduceError::Rejected(rejection)),
            None if batches.is_empty() => Some(ProduceError::Rejected(CommandRejection::Malformed {
                kind: machine::PRODUCE,
                reason: "the request has no batches".into(),
            })),
            None if self.quorum_lost => Some(ProduceError::NoQuorum),
            None if self.lacks_space_for_records() => Some(ProduceError::DiskFull),
            None => None,
        };
        if let Some(rejection) = rejection {
            return slot.respond(Err(rejection));
        }

        let slot = if Bug::OffsetsAtPropose.is_injected() { self.guess_offset(machine, &batches, slot) } else { slot };
        let slot = if ack == AckLevel::None {
            slot.respond(Ok(build_ack(None, status.term, ack, status, false)));
            None
        } else {
            Some(slot)
        };

        if Bug::ReadAboveMark.is_injected() {
            self.remember_uncommitted_batches(machine, status.term, &batches);
        }

        let progress = ProduceProgress { remaining: batches.len(), flushed: 0, result: None, slot, _permit: permit };
        let pending = Rc::new(PendingProduce { ack, batches: batches.len(), progress: RefCell::new(progress), ids });
        for batch in batches {
            let command = match &pending.ids {
                Some((window, reserved)) => machine::produce_with_ids(batch.bytes(), *window, reserved.ids()),
                None => machine::produce(batch.into_bytes()),
            };
            outbox.propose(command, PendingRequest::Batch(pending.clone()));
        }
    }

    fn publish_queues(&mut self, machine: &PartitionMachine) {
        let mut first_unsettled = handle::NO_QUEUE;
        let mut pending = 0_u64;
        let mut pending_total = 0_u64;
        for (queue, cursor) in machine.queues() {
            first_unsettled = first_unsettled.min(cursor.start());
            if machine.queue_state().frozen().contains(queue) {
                continue;
            }
            pending = pending.saturating_add(cursor.pending_count());
            pending_total = pending_total.wrapping_add(cursor.counts().next_dead_letter_ordinal);
        }

        self.shared.first_unsettled.store(first_unsettled, Relaxed);
        self.shared.pending_forwards.store(pending, Relaxed);
        if std::mem::replace(&mut self.pending_total, pending_total) != pending_total && pending > 0 {
            self.shared.forwarding_signal.notify_one();
        }
    }

    fn park(&mut self, status: &RaftStatus, park: ParkRequest) {
        let watermarks = self.shared.watermarks.read();
        let ParkRequest { wake_at, epoch, seen, waiter } = park;
        observe::waiter_parked(&self.shared, wake_at, waiter.token());
        self.waiters.park(
            wake_at,
            waiter,
            watermarks.bytes_at_hw,
            watermarks.high_watermark,
            epoch != watermarks.epoch || !status.open || seen.is_some_and(|seen| *seen != watermarks),
        );
    }
}

impl ReplicaLogic for PartitionLogic {
    type Machine = PartitionMachine;
    type Request = Request;
    type Slot = PendingRequest;
    type TermState = LeaderQueues;

    fn next_offset(machine: &PartitionMachine) -> u64 {
        machine.next_offset()
    }

    fn start_term(&mut self, _: &PartitionMachine, status: &RaftStatus, _: &mut Outbox<Self>) -> LeaderQueues {
        self.metrics.leaderships_won.inc();
        self.quorum_lost = false;
        self.is_setting_log_start = false;
        self.completed.clear();
        tracing::debug!(partition = %self.shared.partition, epoch = status.term, "became partition leader");
        LeaderQueues::new(status.term)
    }

    fn handle_as_leader(
        &mut self,
        queues: &mut LeaderQueues,
        machine: &PartitionMachine,
        status: &RaftStatus,
        request: Request,
        outbox: &mut Outbox<Self>,
    ) {
        match request {
            Request::Produce(request) => self.produce(machine, status, request, None, outbox),
            Request::UseIds(request) => self.use_ids(machine, status, *request, outbox),
            Request::Restore(step, pending) => self.restore(step, pending, outbox),
            Request::Barrier(slot) if Bug::StaleLeader.is_injected() => slot.respond(Ok(())),
            Request::Barrier(slot) if self.quorum_lost => slot.respond(Err(Unavailable::NoQuorum)),
            Request::Barrier(slot) => outbox.barrier(PendingRequest::Barrier(slot)),
            Request::Queue(request) => {
                queues.handle_request(Replica { machine, status, env: &self.env }, request, outbox)
            }
            Request::EndOfEpoch(epoch, slot) => slot.respond(Ok(machine.end_of_epoch(epoch))),
            Request::ListProducers(slot) => slot.respond(Ok(machine.producers())),
            Request::ListTransactions(producer, slot) => {
                let open = machine.open_transactions();
                let listed = producer.map_or_else(|| open.range(..), |producer| open.range(producer..=producer));
                slot.respond(Ok(listed.map(|(_, transaction)| transaction.clone()).collect()));
            }
            Request::Execute(_, slot) if self.quorum_lost => slot.respond(Err(Unavailable::NoQuorum)),
            Request::Execute(command, slot) => outbox.propose(command, PendingRequest::Execute(slot)),
            // These commands carry a batch, so they are dropped whenever the produce request that follows them will be
            // rejected.
            Request::Propose(command)
                if matches!(command.kind, machine::PRODUCE_ALLOWING_UNKNOWN_PRODUCER | machine::PRODUCE_AFTER_GAP)
                    && (self.quorum_lost || self.lacks_space_for_records()) => {}
            Request::Propose(command) => outbox.propose(command, PendingRequest::Internal),
            Request::SetDedupWindow(window) => {
                if let Some(command) = machine.change_of_dedup_window(window) {
                    outbox.propose(command, PendingRequest::Internal);
                }
            }
            Request::ExpireProducers(expire) => {
                if machine.producer_count() > limits::PRODUCERS_KEPT as usize
                    && machine.oldest_producer_timestamp_ms().is_some_and(|oldest| oldest < expire.before_ms)
                {
                    outbox.propose(expire.command(), PendingRequest::Internal);
                }
            }
            Request::Park(_) | Request::Unpark { .. } | Request::SetQuorumLost(_) | Request::Inspect(_) => {
                self.handle_as_follower(machine, status, request)
            }
            #[cfg(any(test, feature = "testing"))]
            Request::Panic => self.handle_as_follower(machine, status, request),
        }
    }

    fn handle_as_follower(&mut self, machine: &PartitionMachine, status: &RaftStatus, request: Request) {
        match request {
            Request::Inspect(inspection) => (inspection.0)(machine),
            Request::Park(park) => self.park(status, park),
            Request::Unpark { token } => {
                observe::waiter_unparked(&self.shared, token);
                self.waiters.unpark(token);
            }
            Request::Produce(produce) => {
                produce.slot.respond(Err(ProduceError::NotLeader { leader: status.leader, epoch: status.term }));
            }
            Request::UseIds(request) => {
                let error = ProduceError::NotLeader { leader: status.leader, epoch: status.term };
                request.slot.respond(Err(error.to_error_response()));
            }
            Request::Restore(_, pending) => {
                pending.slot.respond(Err(ProduceError::NotLeader { leader: status.leader, epoch: status.term }));
            }
            Request::Barrier(slot) => {
                slot.respond(Err(Unavailable::NotLeader { leader: status.leader, epoch: status.term }))
            }
            Request::SetQuorumLost(quorum_lost) => self.quorum_lost = quorum_lost && status.leading,
            // The dropped reply slot tells the requester that this replica does not lead.
            Request::Queue(_) | Request::EndOfEpoch(..) | Request::ListProducers(_) => {}
            Request::ListTransactions(..) | Request::Execute(..) => {}
            Request::Propose(_) | Request::SetDedupWindow(_) | Request::ExpireProducers(_) => {}
            #[cfg(any(test, feature = "testing"))]
            Request::Panic => panic!("panic requested by a test"),
        }
    }

    fn on_applied(&mut self, machine: &PartitionMachine, entry: &AppliedEntry<'_, Self>) -> EntryAnnotation {
        let mut items = Vec::new();
        let commands = entry.commands.iter().zip(entry.positions).zip(entry.replies);
        for ((command, position), reply) in commands {
            if let Reply::Produced { base_offset, records, max_timestamp, duplicate: false } = *reply {
                let batch = machine::batch_of(command);
                let len = u32::try_from(batch.len()).expect("batch size is limited and fits in u32");
                let item = BatchIndexItem { position: *position, len, base_offset, records, max_timestamp };
                items.push(item);
                self.shared.tail.push(serve::prepare_batch(item, &batch, entry.at.term, entry.at.stamp_ms));
                self.bytes_at_hw += u64::from(len);
            }
        }

        let offset = std::mem::replace(&mut self.next_entry_offset, machine.next_offset());
        EntryAnnotation {
            max_timestamp: items.iter().map(|item| item.max_timestamp).max(),
            data: serve::encode_batch_index(offset, &items),
        }
    }

    fn on_restored(&mut self, machine: &PartitionMachine) {
        self.next_entry_offset = machine.next_offset();
        // The cached tail may be separated from the new end by a gap.
        self.shared.tail.clear();
    }

    fn publish(&mut self, machine: &PartitionMachine, status: &RaftStatus) {
        if !status.open {
            return;
        }

        self.publish_queues(machine);
        let mirror = machine.mirror();
        if std::mem::replace(&mut self.published_mirror_revision, mirror.revision) != mirror.revision {
            self.shared.mirror.store(Some(Arc::new(mirror.clone())));
        }
        let archive = machine.archive();
        if !archive.is_unused() && self.published_archive.as_ref().is_none_or(|it| !Arc::ptr_eq(it, archive)) {
            self.published_archive = Some(archive.clone());
            self.shared.archive.store(Some(archive.clone()));
            self.shared.local_start.store(archive.local_start(), Release);
        }
        let (_, append_times) = machine.export();
        if !Arc::ptr_eq(&self.published_append_times, append_times) {
            self.published_append_times = append_times.clone();
            self.shared.append_times.store(append_times.clone());
        }
        self.shared.has_open_transactions.store(!machine.open_transactions().is_empty(), Relaxed);
        if !self.published_aborted.is_same_as(machine.aborted_index()) {
            self.published_aborted = Arc::new(machine.aborted_index().clone());
            self.shared.aborted.store(self.published_aborted.clone());
        }
        // After the index, so that a reader that finds markers compacted away also sees that the index has moved.
        self.shared.compacted_end.store(machine.compacted_end(), Release);
        self.shared.timestamp_ms.store(machine.timestamp_ms(), Relaxed);

        let previous = self.shared.watermarks.read();
        let end = if Bug::ReadAboveMark.is_injected() {
            self.expose_uncommitted_batches(machine)
        } else {
            machine.next_offset()
        };
        let watermarks = Watermarks {
            log_start: machine.log_start(),
            high_watermark: end,
            last_stable: if machine.last_stable() == machine.next_offset() { end } else { machine.last_stable() },
            bytes_at_hw: self.bytes_at_hw,
            epoch: status.term,
            role: if status.leading { Role::Leader } else { Role::Follower },
            ready: if status.leading { status.ready && !self.quorum_lost } else { self.has_caught_up(machine) },
            leader: status.leader,
        };
        if previous == watermarks {
            return;
        }

        if !status.leading && !watermarks.ready {
            observe::reached("opened again below what was served");
        }
        self.shared.watermarks.write(&watermarks);
        observe::watermarks_published(&self.shared, &watermarks);

        if (previous.epoch, previous.role, previous.ready) != (watermarks.epoch, watermarks.role, watermarks.ready) {
            self.waiters.queue_all_wakeups(WakeReason::RoleChanged);
        } else if previous.log_start != watermarks.log_start {
            self.waiters.queue_all_wakeups(WakeReason::Truncated);
        } else if previous.high_watermark == end && previous.last_stable != watermarks.last_stable {
            // Readers of committed records wait for the high watermark, which has not moved.
            self.waiters.queue_all_wakeups(WakeReason::Ready);
        } else {
            self.waiters.queue_due_wakeups(watermarks.bytes_at_hw, watermarks.high_watermark);
        }
    }

    fn on_outcome(
        &mut self,
        slot: PendingRequest,
        outcome: Outcome<Self>,
        machine: &PartitionMachine,
        status: &RaftStatus,
    ) {
        let leader = status.leader;
        let epoch = status.term;
        let unavailable = |outcome: Outcome<Self>| match outcome {
            Outcome::NoQuorum => Unavailable::NoQuorum,
            Outcome::Stopped => Unavailable::Gone,
            _ => Unavailable::NotLeader { leader, epoch },
        };

        match slot {
            PendingRequest::Internal => {}
            PendingRequest::AssignIds(slot, response, _reservation) => slot.respond(match outcome {
                Outcome::Applied(_, Reply::Rejected(rejection)) => {
                    Err(ProduceError::from(rejection).to_error_response())
                }
                Outcome::Applied(..) => Ok(response),
                other => Err(unavailable(other).to_error_response()),
            }),
            PendingRequest::Execute(slot) => slot.respond(match outcome {
                Outcome::Applied(_, reply) => Ok(reply),
                other => Err(unavailable(other)),
            }),
            PendingRequest::Restore { pending, sets_log_start } => {
                self.is_setting_log_start &= !sets_log_start;
                pending.slot.respond(restore::step_result(outcome, machine, status));
            }
            PendingRequest::Queue(pending) => self.completed.push(pending.complete(outcome, status)),
            PendingRequest::Barrier(slot) => slot.respond(match outcome {
                Outcome::BarrierPassed => Ok(()),
                other => Err(unavailable(other)),
            }),
            PendingRequest::Batch(waiting) => waiting.record_result(match outcome {
                Outcome::Applied(at, Reply::Produced { base_offset, duplicate, .. }) => {
                    if duplicate {
                        observe::reached("duplicate answered with its original offset");
                    }
                    Ok(build_ack(Some(base_offset), at.term, AckLevel::Quorum, status, duplicate))
                }
                Outcome::Applied(_, Reply::Rejected(rejection)) => Err(ProduceError::Rejected(rejection)),
                Outcome::NotLeader => Err(ProduceError::NotLeader { leader, epoch }),
                Outcome::NoQuorum => Err(ProduceError::NoQuorum),
                Outcome::Stopped => Err(ProduceError::Gone),
                Outcome::Unknown | Outcome::BarrierPassed | Outcome::Applied(..) => {
                    observe::reached("leader change with produce in flight");
                    Err(ProduceError::OutcomeUnknown { leader, epoch })
                }
            }),
        }
    }

    fn wants_flush(slot: &PendingRequest) -> bool {
        matches!(slot, PendingRequest::Batch(pending) if pending.ack == AckLevel::Leader)
    }

    fn on_flushed(&mut self, slot: &mut PendingRequest, status: &RaftStatus) {
        if let PendingRequest::Batch(pending) = slot {
            pending.record_flush(status);
        }
    }

    fn run_effects(
        &mut self,
        queues: &mut LeaderQueues,
        machine: &PartitionMachine,
        effects: Vec<QueueEffect>,
        _: &mut Outbox<Self>,
    ) {
        queues.apply_effects(machine, effects);
    }

    fn finish_turn(
        &mut self,
        queues: Option<&mut LeaderQueues>,
        machine: &PartitionMachine,
        status: &RaftStatus,
        _: Instant,
        outbox: &mut Outbox<Self>,
    ) -> Option<Instant> {
        self.waiters.deliver_wakeups(|wakeup| observe::waiter_woken(&self.shared, wakeup));
        let watermarks = self.shared.watermarks.read();
        debug_assert!(
            // The checker must find the injected bug without help.
            Bug::ParkBlind.is_injected()
                || !self.waiters.has_due_waiter(watermarks.bytes_at_hw, watermarks.high_watermark),
            "a waiting fetch has enough data but was not woken"
        );
        let completed = std::mem::take(&mut self.completed);
        queues.and_then(|queues| queues.finish_turn(Replica { machine, status, env: &self.env }, completed, outbox))
    }

    fn on_stopped(&mut self) {
        let last = self.shared.watermarks.read();
        self.shared.watermarks.write(&Watermarks { role: Role::Gone, ready: false, leader: None, ..last });
        self.waiters.queue_all_wakeups(WakeReason::Gone);
        self.waiters.deliver_wakeups(|wakeup| observe::waiter_woken(&self.shared, wakeup));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::BytePermit;

    #[tokio::test]
    async fn produce_request_reports_unknown_outcome_when_only_some_of_its_batches_were_appended() {
        let appended = || {
            let base_offset = Some(7);
            let level = AckLevel::Quorum;
            Ok(Produced { base_offset, leader_epoch: 3, level, quorum: 2, voters: 3, duplicate: false })
        };
        let not_leader = || Err(ProduceError::NotLeader { leader: None, epoch: 4 });

        for (outcomes, expected) in [
            ([appended(), not_leader()], Err(ProduceError::OutcomeUnknown { leader: None, epoch: 4 })),
            ([not_leader(), not_leader()], not_leader()),
            ([appended(), appended()], appended()),
        ] {
            let (slot, response) = ReplySlot::channel();
            let permit = BytePermit::for_internal_request();
            let progress =
                ProduceProgress { remaining: 2, flushed: 0, result: None, slot: Some(slot), _permit: permit };
            let pending =
                PendingProduce { ack: AckLevel::Quorum, batches: 2, progress: RefCell::new(progress), ids: None };

            outcomes.into_iter().for_each(|outcome| pending.record_result(outcome));
            assert_eq!(response.await, expected);
        }
    }
}

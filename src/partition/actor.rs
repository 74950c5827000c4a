//! The logic of a partition's replica: it handles produce requests, publishes the watermarks, and wakes waiting
//! fetches.
//!
//! The *watermarks* are what readers see of the replica: log start, high watermark, epoch and role. A *barrier* is a
//! read-index round, in which a quorum confirms that this replica still leads.

use super::{
    error::{ProduceError, Unavailable},
    handle::{self, Park, PartitionContext, Produce, Produced, Request, Shared},
    machine::{self, Effect, PartitionMachine, Refusal, Reply},
    marks::{Marks, Role},
    observe,
    queue::{Pending, Queues, Undone},
    serve::{self, Item},
};
use crate::{
    limits,
    metrics::Metrics,
    partition::{Waiters, Why},
    replica::{Entry, Noted, Outbox, Outcome, ReplicaLogic, Status},
    runtime::{Env, ReplySlot},
    types::AckLevel,
};
use highwater_raft::log::Directory;
use highwater_util::Bug;
use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::time::Instant;

/// A request waiting for a command or a barrier of this partition.
pub(super) enum Slot {
    /// A batch of a produce request.
    Batch(Rc<Waiting>),
    Barrier(ReplySlot<Result<(), Unavailable>>),
    /// A command about records of a work queue.
    Queue(Pending),
    /// A command for which no request waits, such as a trim by retention. Its effect shows only in the watermarks or in
    /// the machine.
    Own,
}

/// A produce request whose batches are in flight.
pub(super) struct Waiting {
    ack: AckLevel,
    batches: usize,
    state: RefCell<State>,
}

struct State {
    open: usize,
    flushed: usize,
    first: Option<Result<Produced, ProduceError>>,
    /// The channel for the request's response; `None` once it is sent. `_permit` is held longer, until all batches have
    /// their outcomes.
    slot: Option<ReplySlot<Result<Produced, ProduceError>>>,
    _permit: crate::runtime::BytePermit,
}

impl Waiting {
    /// Records one batch's result. After the last batch, responds to the request with the first rejection, or else with
    /// the first batch's offset.
    fn decided(&self, result: Result<Produced, ProduceError>) {
        let mut state = self.state.borrow_mut();
        state.open -= 1;
        match &mut state.first {
            Some(Ok(first)) => match result {
                Ok(next) => first.duplicate &= next.duplicate,
                Err(error) => state.first = Some(Err(error.behind_an_appended_one())),
            },
            Some(Err(_)) => {}
            none => *none = Some(result),
        }

        if state.open == 0
            && let (Some(slot), Some(result)) = (state.slot.take(), state.first.take())
        {
            slot.answer(result);
        }
    }

    /// Records that one batch is on this replica's disk. At acknowledgement level `leader`, responds to the request
    /// once all batches are.
    fn flushed(&self, status: &Status) {
        let mut state = self.state.borrow_mut();
        state.flushed += 1;
        if self.ack == AckLevel::Leader
            && state.flushed == self.batches
            && let Some(slot) = state.slot.take()
        {
            slot.answer(Ok(produced(None, status.term, AckLevel::Leader, status, false)));
        }
    }
}

fn produced(base_offset: Option<u64>, epoch: u64, level: AckLevel, status: &Status, duplicate: bool) -> Produced {
    let quorum = match level {
        AckLevel::None => 0,
        AckLevel::Leader => 1,
        AckLevel::Quorum => status.quorum(),
    };
    Produced { base_offset, leader_epoch: epoch, level, quorum, voters: status.voters(), duplicate }
}

/// The partition's replica logic: its state outside the replicated machine.
pub(super) struct PartitionLogic {
    pub(super) shared: Arc<Shared>,
    directory: Directory,
    metrics: Metrics,
    parked: Waiters,
    bytes_at_hw: u64,
    /// The last watermarks of an earlier replica of this partition that failed in this process. As a follower, this
    /// replica serves nothing until it has reached them, so that readers never see them go back.
    served: Option<Marks>,
    /// Whether this replica leads while most replicas are damaged and no majority responds. It stays leader, because no
    /// other replica could be elected, but rejects produce requests and barriers.
    stranded: bool,
    env: Env,
    /// Failed proposals about work queues, whose changes to the leader's leases are still to be rolled back.
    undone: Vec<Undone>,
}

impl PartitionLogic {
    pub(super) fn new(shared: Arc<Shared>, context: &PartitionContext, served: Option<Marks>) -> Self {
        Self {
            shared,
            directory: context.directory.clone(),
            metrics: context.metrics.clone(),
            parked: Waiters::default(),
            bytes_at_hw: 0,
            served,
            stranded: false,
            env: context.env.clone(),
            undone: Vec::new(),
        }
    }

    fn has_caught_up(&self, machine: &PartitionMachine) -> bool {
        self.served.is_none_or(|served| {
            machine.log_start() >= served.log_start && machine.next_offset() >= served.high_watermark
        })
    }

    fn produce(&mut self, machine: &PartitionMachine, status: &Status, produce: Produce, out: &mut Outbox<Self>) {
        let Produce { ack, batches, permit, slot } = produce;

        let refusal = match batches.iter().find_map(|batch| machine.check(batch.header()).err()) {
            Some(refusal) => Some(ProduceError::Refused(refusal)),
            None if batches.is_empty() => Some(ProduceError::Refused(Refusal::Malformed {
                kind: machine::PRODUCE,
                why: "the request has no batches".into(),
            })),
            None if self.stranded => Some(ProduceError::NoQuorum),
            None if self.directory.is_low() => Some(ProduceError::DiskFull),
            None => None,
        };
        if let Some(refusal) = refusal {
            return slot.answer(Err(refusal));
        }

        let slot = if Bug::OffsetsAtPropose.is_injected() { self.guess_offset(machine, &batches, slot) } else { slot };
        let slot = if ack == AckLevel::None {
            slot.answer(Ok(produced(None, status.term, ack, status, false)));
            None
        } else {
            Some(slot)
        };

        if Bug::ReadAboveMark.is_injected() {
            self.remember_proposed(machine, status.term, &batches);
        }

        let state = State { open: batches.len(), flushed: 0, first: None, slot, _permit: permit };
        let waiting = Rc::new(Waiting { ack, batches: batches.len(), state: RefCell::new(state) });
        for batch in batches {
            out.propose(machine::produce(batch.into_bytes()), Slot::Batch(waiting.clone()));
        }
    }

    fn park(&mut self, status: &Status, park: Park) {
        let marks = self.shared.marks.read();
        let Park { wake_at, epoch, waiter } = park;
        observe::parked(&self.shared, wake_at, waiter.token());
        self.parked.park(
            wake_at,
            waiter,
            marks.bytes_at_hw,
            marks.high_watermark,
            epoch != marks.epoch || !status.open,
        );
    }

    fn serve(&mut self, status: &Status, request: Request) {
        match request {
            Request::Park(park) => self.park(status, park),
            Request::Unpark { token } => {
                observe::unparked(&self.shared, token);
                self.parked.unpark(token);
            }
            Request::Produce(produce) => {
                produce.slot.answer(Err(ProduceError::NotLeader { leader: status.leader, epoch: status.term }));
            }
            Request::Barrier(slot) => {
                slot.answer(Err(Unavailable::NotLeader { leader: status.leader, epoch: status.term }))
            }
            Request::Strand(stranded) => self.stranded = stranded && status.leading,
            // The dropped reply slot tells the requester that this replica does not lead.
            Request::Queue(_) | Request::EndOfEpoch(..) | Request::Producers(_) => {}
            Request::Propose(_) | Request::Tidy(_) => {}
            #[cfg(any(test, feature = "testing"))]
            Request::Panic => panic!("panic requested by a test"),
        }
    }
}

impl ReplicaLogic for PartitionLogic {
    type Machine = PartitionMachine;
    type Request = Request;
    type Slot = Slot;
    type Term = Queues;

    fn offset(machine: &PartitionMachine) -> u64 {
        machine.next_offset()
    }

    fn promoted(&mut self, _: &PartitionMachine, status: &Status, _: &mut Outbox<Self>) -> Queues {
        self.metrics.leaderships_won.inc();
        self.stranded = false;
        self.undone.clear();
        tracing::debug!(partition = %self.shared.partition, epoch = status.term, "became partition leader");
        Queues::new(status.term)
    }

    fn lead(
        &mut self,
        queues: &mut Queues,
        machine: &PartitionMachine,
        status: &Status,
        request: Request,
        out: &mut Outbox<Self>,
    ) {
        match request {
            Request::Produce(request) => self.produce(machine, status, request, out),
            Request::Barrier(slot) if Bug::StaleLeader.is_injected() => slot.answer(Ok(())),
            Request::Barrier(slot) if self.stranded => slot.answer(Err(Unavailable::NoQuorum)),
            Request::Barrier(slot) => out.barrier(Slot::Barrier(slot)),
            Request::Queue(request) => queues.serve(machine, status, &self.env, request, out),
            Request::EndOfEpoch(epoch, slot) => slot.answer(Ok(machine.end_of_epoch(epoch))),
            Request::Producers(slot) => slot.answer(Ok(machine.producers())),
            // A `RESUME_PRODUCE` command carries a batch, so it is dropped whenever the produce request that follows it
            // will be rejected.
            Request::Propose(command)
                if command.kind == machine::RESUME && (self.stranded || self.directory.is_low()) => {}
            Request::Propose(command) => out.propose(command, Slot::Own),
            Request::Tidy(expire) => {
                if machine.producers_len() > limits::PRODUCERS_KEPT as usize
                    && machine.oldest_producer_stamp_ms().is_some_and(|oldest| oldest < expire.before_ms)
                {
                    out.propose(expire.command(), Slot::Own);
                }
            }
            Request::Park(_) | Request::Unpark { .. } | Request::Strand(_) => self.serve(status, request),
            #[cfg(any(test, feature = "testing"))]
            Request::Panic => self.serve(status, request),
        }
    }

    fn follow(&mut self, _: &PartitionMachine, status: &Status, request: Request) {
        self.serve(status, request);
    }

    fn applied(&mut self, machine: &PartitionMachine, entry: &Entry<'_, Self>) -> Noted {
        let mut items = Vec::new();
        let each = entry.commands.iter().zip(entry.positions).zip(entry.replies);
        for ((command, position), reply) in each {
            if let Reply::Produced { base_offset, records, max_timestamp, duplicate: false } = *reply {
                let len = u32::try_from(command.body.len()).expect("batch size is limited and fits in u32");
                let item = Item { position: *position, len, base_offset, records, max_timestamp };
                items.push(item);
                self.shared.tail.push(serve::place(item, &command.body, entry.at.term));
                self.bytes_at_hw += u64::from(len);
            }
        }

        let offset = items.first().map_or(machine.next_offset(), |item| item.base_offset);
        Noted { max_timestamp: items.iter().map(|item| item.max_timestamp).max(), note: serve::note(offset, &items) }
    }

    fn restored(&mut self, _: &PartitionMachine) {
        // The cached tail may be separated from the new end by a gap.
        self.shared.tail.clear();
    }

    fn publish(&mut self, machine: &PartitionMachine, status: &Status) {
        if !status.open {
            return;
        }

        let unsettled = machine.queues().values().map(|cursor| cursor.start()).min();
        self.shared.unsettled.store(unsettled.unwrap_or(handle::NO_QUEUE), Relaxed);
        self.shared.dying.store(machine.queues().values().map(|cursor| cursor.dying_len()).sum(), Relaxed);
        self.shared.stamp_ms.store(machine.stamp_ms(), Relaxed);

        let before = self.shared.marks.read();
        let end = if Bug::ReadAboveMark.is_injected() { self.serve_proposed(machine) } else { machine.next_offset() };
        let marks = Marks {
            log_start: machine.log_start(),
            high_watermark: end,
            bytes_at_hw: self.bytes_at_hw,
            epoch: status.term,
            role: if status.leading { Role::Leader } else { Role::Follower },
            ready: if status.leading { status.ready && !self.stranded } else { self.has_caught_up(machine) },
            leader: status.leader,
        };
        if before == marks {
            return;
        }

        if !status.leading && !marks.ready {
            observe::reached("opened again below what was served");
        }
        self.shared.marks.write(&marks);
        observe::marks(&self.shared, &marks);

        if (before.epoch, before.role, before.ready) != (marks.epoch, marks.role, marks.ready) {
            self.parked.fire_all(Why::Moved);
        } else if before.log_start != marks.log_start {
            self.parked.fire_all(Why::Truncated);
        } else {
            self.parked.advance(marks.bytes_at_hw, marks.high_watermark);
        }
    }

    fn answer(&mut self, slot: Slot, outcome: Outcome<Self>, _: &PartitionMachine, status: &Status) {
        let leader = status.leader;
        let epoch = status.term;
        match slot {
            Slot::Own => {}
            Slot::Queue(pending) => self.undone.extend(pending.answer(outcome, status)),
            Slot::Barrier(slot) => slot.answer(match outcome {
                Outcome::Shown => Ok(()),
                Outcome::NoQuorum => Err(Unavailable::NoQuorum),
                Outcome::Gone => Err(Unavailable::Gone),
                Outcome::NotLeader | Outcome::Unknown | Outcome::Applied(..) => {
                    Err(Unavailable::NotLeader { leader, epoch })
                }
            }),
            Slot::Batch(waiting) => waiting.decided(match outcome {
                Outcome::Applied(at, Reply::Produced { base_offset, duplicate, .. }) => {
                    if duplicate {
                        observe::reached("duplicate answered with its original offset");
                    }
                    Ok(produced(Some(base_offset), at.term, AckLevel::Quorum, status, duplicate))
                }
                Outcome::Applied(_, Reply::Refused(refusal)) => Err(ProduceError::Refused(refusal)),
                Outcome::NotLeader => Err(ProduceError::NotLeader { leader, epoch }),
                Outcome::NoQuorum => Err(ProduceError::NoQuorum),
                Outcome::Gone => Err(ProduceError::Gone),
                Outcome::Unknown | Outcome::Shown | Outcome::Applied(..) => {
                    observe::reached("leader change with produce in flight");
                    Err(ProduceError::Unknown { leader, epoch })
                }
            }),
        }
    }

    fn wants_flush(slot: &Slot) -> bool {
        matches!(slot, Slot::Batch(waiting) if waiting.ack == AckLevel::Leader)
    }

    fn flushed(&mut self, slot: &mut Slot, status: &Status) {
        if let Slot::Batch(waiting) = slot {
            waiting.flushed(status);
        }
    }

    fn effects(&mut self, queues: &mut Queues, machine: &PartitionMachine, effects: Vec<Effect>, _: &mut Outbox<Self>) {
        queues.became(machine, effects);
    }

    fn settle(
        &mut self,
        queues: Option<&mut Queues>,
        machine: &PartitionMachine,
        status: &Status,
        _: Instant,
        out: &mut Outbox<Self>,
    ) -> Option<Instant> {
        self.parked.wake(|woken| observe::woken(&self.shared, woken));
        let marks = self.shared.marks.read();
        debug_assert!(
            !self.parked.is_satisfiable(marks.bytes_at_hw, marks.high_watermark),
            "a satisfied waiter is still parked"
        );
        let undone = std::mem::take(&mut self.undone);
        queues.and_then(|queues| queues.settle(machine, status, &self.env, undone, out))
    }

    fn gone(&mut self) {
        let last = self.shared.marks.read();
        self.shared.marks.write(&Marks { role: Role::Gone, ready: false, leader: None, ..last });
        self.parked.fire_all(Why::Gone);
        self.parked.wake(|woken| observe::woken(&self.shared, woken));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::BytePermit;

    #[tokio::test]
    async fn a_request_that_left_something_in_the_log_is_not_refused_as_one_that_left_nothing() {
        let appended = || {
            let base_offset = Some(7);
            let level = AckLevel::Quorum;
            Ok(Produced { base_offset, leader_epoch: 3, level, quorum: 2, voters: 3, duplicate: false })
        };
        let moved = || Err(ProduceError::NotLeader { leader: None, epoch: 4 });

        for (outcomes, expected) in [
            ([appended(), moved()], Err(ProduceError::Unknown { leader: None, epoch: 4 })),
            ([moved(), moved()], moved()),
            ([appended(), appended()], appended()),
        ] {
            let (slot, answer) = ReplySlot::channel();
            let permit = BytePermit::internal();
            let state = State { open: 2, flushed: 0, first: None, slot: Some(slot), _permit: permit };
            let waiting = Waiting { ack: AckLevel::Quorum, batches: 2, state: RefCell::new(state) };

            outcomes.into_iter().for_each(|outcome| waiting.decided(outcome));
            assert_eq!(answer.await, expected);
        }
    }
}

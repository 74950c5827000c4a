//! A turn, which is one pass of a replica's actor: it takes the pending events and requests, applies committed entries,
//! then acts once.
//!
//! Order within a turn: events and requests → publish the new state → respond to requests → wake readers → one proposal
//! → respond to Raft.
//!
//! A *barrier* is a read-index round, in which a quorum confirms that this replica still leads. A *slot* is a request
//! that waits for the outcome of a command or a barrier.

use super::{
    Replica,
    events::ReplicaEvent,
    logic::{AppliedEntry, EntryAnnotation, Outbox, Outcome, ReplicaLogic},
    observe,
    proposals::ProposalQueue,
    sequence::ProposalSequence,
};
use highwater_protocol::{clock, limits};
use highwater_raft::{
    group::{AppliedAnswer, BarrierError, Committed, Event, MachineState, Refusal},
    log::Stamp,
    machine::{self, Damaged, EntryContext, Machine},
};
use std::{collections::VecDeque, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// Delay between a failed barrier and the next one. Without a majority, Raft rejects proposals and barriers at once, so
/// a caller that retries every rejected proposal would spin.
const BARRIER_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A leader's state for one term.
pub(super) struct LeaderState<D: ReplicaLogic> {
    pub(super) term: u64,
    pub(super) state: D::TermState,
    pub(super) proposals: ProposalQueue<D>,
    /// Whether any request in this term wanted a response at the local flush. Stays set, since more such requests
    /// are likely.
    flush_wanted: bool,
    /// The last index flushed locally in this term; entries flushed in another term may have been truncated since.
    flushed_index: Option<u64>,
    barriers: PendingBarriers<D>,
}

struct PendingBarriers<D: ReplicaLogic> {
    round: u64,
    running: bool,
    /// The end of the [`BARRIER_RETRY_DELAY`]. Set when a barrier fails that rejected proposals were waiting for; those
    /// fail with it.
    not_before: Option<Instant>,
    /// The slots that the running barrier will complete.
    current: Vec<D::Slot>,
    /// The slots that requested a barrier after the running one started; the next barrier completes them.
    waiting: Vec<D::Slot>,
}

/// The result of a turn: when the next turn is due at the latest, and whether the replica stays with its actor.
pub(super) struct TurnResult {
    pub(super) next_turn: Option<Instant>,
    pub(super) transition: Transition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    Stay,
    /// The role or the term has changed, so the replica goes to a new actor.
    HandOver,
    /// The node closed the replica.
    Close,
    /// The replica has failed, for this reason: Raft reported a failure, or the turn panicked.
    Failed(String),
}

type SlotOutcomes<D> = Vec<(<D as ReplicaLogic>::Slot, Outcome<D>)>;
type ApplyResponses = Vec<(oneshot::Sender<AppliedAnswer>, AppliedAnswer)>;

/// The outcomes, side effects and proposals that a turn collects before it carries them out.
struct TurnOutput<D: ReplicaLogic> {
    outcomes: SlotOutcomes<D>,
    effects: Vec<<D::Machine as Machine>::Effect>,
    apply_responses: ApplyResponses,
    outbox: Outbox<D>,
    transition: Transition,
}

impl<D: ReplicaLogic> LeaderState<D> {
    pub(super) fn new(replica: &mut Replica<D>) -> Self {
        let mut out = Outbox::default();
        let _ = replica.events.take_flushed_index();
        let state = replica.logic.start_term(&replica.machine, &replica.status, &mut out);

        let barriers =
            PendingBarriers { round: 0, running: false, not_before: None, current: Vec::new(), waiting: Vec::new() };
        let proposals = ProposalQueue::default();
        let mut leader =
            Self { term: replica.status.term, state, proposals, flush_wanted: false, flushed_index: None, barriers };
        leader.enqueue(out);
        leader
    }

    fn enqueue(&mut self, out: Outbox<D>) {
        for (command, slot) in out.commands {
            self.flush_wanted |= D::wants_flush(&slot);
            self.proposals.push(command, slot);
        }
        self.barriers.waiting.extend(out.barriers);
    }

    /// Takes all waiting slots at the end of the term. Slots of commands that may be applied get the outcome
    /// `Unknown`, all others `not_applied`.
    fn drain(&mut self, not_applied: impl Fn() -> Outcome<D>) -> SlotOutcomes<D> {
        let (unapplied, uncertain) = self.proposals.drain();
        let barriers = self.barriers.current.drain(..).chain(self.barriers.waiting.drain(..));
        let mut outcomes: SlotOutcomes<D> = uncertain.into_iter().map(|slot| (slot, Outcome::Unknown)).collect();
        outcomes.extend(unapplied.into_iter().chain(barriers).map(|slot| (slot, not_applied())));
        outcomes
    }
}

impl<D: ReplicaLogic> Replica<D> {
    /// Runs one turn. `leading` is `Some` in the leader actor.
    pub(super) fn run_turn(
        &mut self,
        mut leader: Option<&mut LeaderState<D>>,
        requests: &mut VecDeque<D::Request>,
    ) -> TurnResult {
        self.wake.start_turn();
        let started = clock::now();
        let is_over_budget = || clock::now() - started > Duration::from_micros(limits::TURN_US_MAX);
        let mut output = TurnOutput {
            outcomes: Vec::new(),
            effects: Vec::new(),
            apply_responses: Vec::new(),
            outbox: Outbox::default(),
            transition: Transition::Stay,
        };

        if let Some(index) = self.events.take_flushed_index()
            && let Some(leader) = leader.as_deref_mut()
        {
            leader.flushed_index = leader.flushed_index.max(Some(index));
            self.notify_flushed(leader);
        }

        while let Some(event) = self.events.pop() {
            self.handle_event(event, leader.as_deref_mut(), &mut output);
            if is_over_budget() || output.transition != Transition::Stay {
                break;
            }
        }

        while !(is_over_budget() || output.transition != Transition::Stay)
            && let Some(request) = requests.pop_front()
        {
            match leader.as_deref_mut() {
                Some(leader) => self.logic.handle_as_leader(
                    &mut leader.state,
                    &self.machine,
                    &self.status,
                    request,
                    &mut output.outbox,
                ),
                None => self.logic.handle_as_follower(&self.machine, &self.status, request),
            }
        }

        if !self.events.is_empty() || !requests.is_empty() {
            self.wake.arm();
        }

        let leading_term = self.status.leading.then_some(self.status.term);
        if output.transition == Transition::Stay && leading_term != leader.as_deref().map(|leader| leader.term) {
            output.transition = Transition::HandOver;
        }

        let next = self.dispatch(leader, &mut output);
        TurnResult { next_turn: next, transition: output.transition }
    }

    fn dispatch(&mut self, mut leader: Option<&mut LeaderState<D>>, output: &mut TurnOutput<D>) -> Option<Instant> {
        if let Some(leader) = leader.as_deref_mut()
            && output.transition != Transition::Stay
        {
            let is_stopping = matches!(output.transition, Transition::Close | Transition::Failed(_));
            let not_applied = || if is_stopping { Outcome::Stopped } else { Outcome::NotLeader };
            leader.enqueue(std::mem::take(&mut output.outbox));
            output.outcomes.extend(leader.drain(not_applied));
        }

        self.logic.publish(&self.machine, &self.status);
        for (slot, outcome) in output.outcomes.drain(..) {
            self.logic.on_outcome(slot, outcome, &self.machine, &self.status);
        }

        let stays = output.transition == Transition::Stay;
        if let Some(leader) = leader.as_deref_mut().filter(|_| stays) {
            let effects = std::mem::take(&mut output.effects);
            self.logic.run_effects(&mut leader.state, &self.machine, effects, &mut output.outbox);
        }
        let state = leader.as_deref_mut().filter(|_| stays).map(|leader| &mut leader.state);
        let next = self.logic.finish_turn(state, &self.machine, &self.status, clock::now(), &mut output.outbox);

        let eager = leader.filter(|_| stays).is_some_and(|leader| {
            leader.enqueue(std::mem::take(&mut output.outbox));
            let is_held = !leader.flush_wanted && leader.proposals.should_hold(|| self.consensus.get()?.round_trip());
            if !is_held {
                self.propose(leader);
            }
            self.fail_barriers_if_isolated(leader);
            self.start_barrier(leader);
            leader.flush_wanted || (!is_held && leader.proposals.has_waiting())
        });
        self.events.set_wake_on_every_event(eager);

        for (done, response) in output.apply_responses.drain(..) {
            // Raft may have closed the group meanwhile: then the response is not needed.
            let _ = done.send(response);
        }
        next
    }

    fn handle_event(
        &mut self,
        event: ReplicaEvent,
        mut leader: Option<&mut LeaderState<D>>,
        output: &mut TurnOutput<D>,
    ) {
        match event {
            ReplicaEvent::Opened => self.status.open = true,
            ReplicaEvent::Isolated { term, isolated } => {
                self.isolated_in_term = isolated.then_some(term);
                self.restrict_leadership();
            }
            ReplicaEvent::Resign { term } => {
                self.resigned_term = self.resigned_term.max(Some(term));
                self.restrict_leadership();
            }
            ReplicaEvent::Close => output.transition = Transition::Close,
            ReplicaEvent::Barrier { round, result } => {
                if let Some(leader) = leader.filter(|leader| leader.barriers.round == round) {
                    Self::on_barrier_result(leader, &result, output);
                }
            }
            ReplicaEvent::Raft(Event::Committed { entries, checkpoint_after, done }) => {
                let stamps = entries.iter().map(|entry| self.apply(entry, leader.as_deref_mut(), output)).collect();
                let machine = checkpoint_after.then(|| self.checkpoint());
                if let (Some(state), Some(last)) = (&machine, entries.last()) {
                    observe::state_at_segment_end(&self.identity, last.index, &state.machine);
                }
                output.apply_responses.push((done, AppliedAnswer { stamps, machine }));
            }
            ReplicaEvent::Raft(Event::Checkpoint { reply }) => drop(reply.send(self.checkpoint())),
            ReplicaEvent::Raft(Event::Restore { machine, offset, done, .. }) => {
                let restored = self.restore(machine, offset);
                // Raft may have closed the group meanwhile.
                let _ = done.send(restored);
            }
            ReplicaEvent::Raft(Event::HandedOver { proposal, index }) => {
                if let Some(leader) = leader {
                    leader.proposals.mark_appended_to_log(proposal, index);
                    self.notify_flushed(leader);
                }
            }
            // Flushes are not queued as events: the event queue keeps only the highest flushed index.
            ReplicaEvent::Raft(Event::Flushed { .. }) => {}
            ReplicaEvent::Raft(Event::Refused { proposal, why: reason }) => {
                if let Some(leader) = leader {
                    match reason {
                        Refusal::NotLeader { .. } | Refusal::NotNow => {
                            if leader.proposals.is_pipelined(proposal) {
                                observe::reached("proposal refused in mid-pipeline");
                            }
                            leader.proposals.mark_rejected(proposal);
                        }
                        Refusal::Unknown | Refusal::Fatal => leader.proposals.halt(),
                    }
                }
            }
            ReplicaEvent::Raft(Event::Role(role)) => {
                self.raft_ready = role.ready;
                self.status.update(role);
                self.restrict_leadership();
                self.identity.leaders.record(self.identity.group, self.status.leader, self.status.term);
            }
            ReplicaEvent::Raft(Event::Failed { why: reason }) => output.transition = Transition::Failed(reason),
        }
    }

    /// Narrows the role that Raft reported. A leader may serve once its term's first entry is applied, and while it can
    /// reach a majority; otherwise it may have been replaced. A leader that has resigned counts as a follower.
    fn restrict_leadership(&mut self) {
        let status = &mut self.status;
        if status.leading && self.resigned_term == Some(status.term) {
            status.leading = false;
            status.leader = None;
        }
        status.ready = status.leading && self.raft_ready && self.isolated_in_term != Some(status.term);
    }

    fn notify_flushed(&mut self, leader: &mut LeaderState<D>) {
        if let Some(index) = leader.flushed_index {
            for slot in leader.proposals.mark_flushed(index) {
                self.logic.on_flushed(slot, &self.status);
            }
        }
    }

    fn apply(&mut self, entry: &Committed, leader: Option<&mut LeaderState<D>>, output: &mut TurnOutput<D>) -> Stamp {
        let offset = D::next_offset(&self.machine);
        let annotation = self.apply_entry(entry, leader.filter(|leader| leader.term == entry.term), output);
        let offset_end = D::next_offset(&self.machine);
        observe::applied(&self.identity, entry);
        assert!(offset <= offset_end, "the next offset went back from {offset} to {offset_end}");

        Stamp {
            index: entry.index,
            offset,
            offset_end,
            max_timestamp: annotation.max_timestamp.unwrap_or(-1),
            note: annotation.data,
        }
    }

    fn apply_entry(
        &mut self,
        entry: &Committed,
        leader: Option<&mut LeaderState<D>>,
        output: &mut TurnOutput<D>,
    ) -> EntryAnnotation {
        if entry.payload.is_empty() {
            return EntryAnnotation::default();
        }
        let (header, commands) = match machine::decode(&entry.payload) {
            Ok(decoded) => decoded,
            Err(damaged) => {
                tracing::error!(index = entry.index, error = %damaged, "skipping log entry that cannot be decoded");
                return EntryAnnotation::default();
            }
        };

        if !self.sequence.admit(entry.term, &header) {
            if let Some(leader) = leader.filter(|leader| leader.term == header.term) {
                leader.proposals.mark_skipped(header.n);
            }
            return EntryAnnotation::default();
        }

        let at = EntryContext { index: entry.index, term: entry.term, stamp_ms: self.sequence.stamp_ms };
        let replies: Vec<_> =
            commands.iter().map(|command| self.machine.apply(at, command, &mut output.effects)).collect();

        let mut position = u32::try_from(entry.payload.len()).expect("entry size is bounded");
        position -= header.commands.iter().map(|(_, len)| len).sum::<u32>();
        let start_of = |(_, len): &(u8, u32)| {
            position += len;
            position - len
        };
        let positions: Vec<u32> = header.commands.iter().map(start_of).collect();

        let annotation = self.logic.on_applied(
            &self.machine,
            &AppliedEntry {
                at,
                payload: &entry.payload,
                positions: &positions,
                commands: &commands,
                replies: &replies,
            },
        );
        if let Some(leader) = leader {
            let outcomes = replies.into_iter().map(|reply| Outcome::Applied(at, reply));
            output.outcomes.extend(leader.proposals.take_accepted(header.n).into_iter().zip(outcomes));
        }
        annotation
    }

    fn checkpoint(&self) -> MachineState {
        MachineState {
            machine: self.sequence.prepend_to(&self.machine.checkpoint()),
            offset: D::next_offset(&self.machine),
        }
    }

    fn restore(&mut self, bytes: bytes::Bytes, offset: u64) -> Result<(), Damaged> {
        if bytes.is_empty() && offset == 0 {
            (self.machine, self.sequence) = (D::Machine::default(), ProposalSequence::default());
        } else {
            let (sequence, machine) = ProposalSequence::split_from(bytes)?;
            self.machine.restore(&machine)?;
            self.sequence = sequence;
            let found = D::next_offset(&self.machine);
            if found != offset {
                return Err(Damaged {
                    what: "replica checkpoint",
                    why: format!("next offset is {found}, expected {offset}"),
                });
            }
        }
        self.logic.on_restored(&self.machine);
        Ok(())
    }

    fn propose(&mut self, leader: &mut LeaderState<D>) {
        let Some(consensus) = self.consensus.get() else { return };
        let proposal = self.next_proposal_id;
        let last_accepted = self.sequence.last_accepted_in(leader.term);
        if let Some((n, commands)) = leader.proposals.next_proposal(proposal, last_accepted) {
            self.next_proposal_id += 1;
            let stamp_ms = self.env.now_ms().max(self.sequence.stamp_ms);
            consensus.propose(proposal, leader.term, machine::encode(leader.term, n, stamp_ms, commands));
        }
    }

    /// A request for several partitions would otherwise time out as a whole, because of one that has no quorum.
    fn fail_barriers_if_isolated(&mut self, leader: &mut LeaderState<D>) {
        if self.isolated_in_term == Some(leader.term) {
            for slot in leader.barriers.current.drain(..).chain(leader.barriers.waiting.drain(..)) {
                self.logic.on_outcome(slot, Outcome::NoQuorum, &self.machine, &self.status);
                self.wake.arm();
            }
        }
    }

    fn start_barrier(&mut self, leader: &mut LeaderState<D>) {
        let barriers = &mut leader.barriers;
        let wanted = !barriers.waiting.is_empty() || leader.proposals.needs_barrier();
        let Some(consensus) = self.consensus.get().filter(|_| wanted && !barriers.running) else { return };

        barriers.running = true;
        self.barrier_rounds += 1;
        barriers.round = self.barrier_rounds;
        barriers.current = std::mem::take(&mut barriers.waiting);

        let round = barriers.round;
        let events = self.events.clone();
        let barrier = consensus.barrier();
        let not_before = barriers.not_before.take().filter(|at| clock::now() < *at);
        self.env.spawn_local(async move {
            if let Some(at) = not_before {
                tokio::time::sleep_until(at).await;
            }
            let result = barrier.await;
            events.push(ReplicaEvent::Barrier { round, result });
        });
    }

    fn on_barrier_result(leader: &mut LeaderState<D>, result: &Result<u64, BarrierError>, output: &mut TurnOutput<D>) {
        let barriers = &mut leader.barriers;
        barriers.running = false;
        let slots = std::mem::take(&mut barriers.current);

        let outcome = || match result {
            Ok(_) => Outcome::BarrierPassed,
            Err(BarrierError::NotLeader { .. }) => Outcome::NotLeader,
            Err(BarrierError::NoQuorum { .. }) => Outcome::NoQuorum,
            Err(BarrierError::Gone { .. }) => Outcome::Stopped,
        };
        output.outcomes.extend(slots.into_iter().map(|slot| (slot, outcome())));

        match result {
            Ok(_) => leader.proposals.requeue_failed(),
            // The failed proposals are certainly in no log. Commands queued after them fail too, so that none
            // overtakes them.
            Err(_) if leader.proposals.needs_barrier() => {
                barriers.not_before = Some(clock::now() + BARRIER_RETRY_DELAY);
                let (unapplied, uncertain) = leader.proposals.drain();
                output.outcomes.extend(unapplied.into_iter().map(|slot| (slot, outcome())));
                output.outcomes.extend(uncertain.into_iter().map(|slot| (slot, Outcome::Unknown)));
            }
            Err(_) => {}
        }
    }
}

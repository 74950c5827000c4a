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
    events::Note,
    logic::{Entry, Noted, Outbox, Outcome, ReplicaLogic},
    observe,
    proposals::ProposalQueue,
    sequence::ProposalSequence,
};
use crate::{clock, limits};
use highwater_raft::{
    group::{AppliedAnswer, BarrierError, Committed, Event, MachineState, Refusal},
    log::Stamp,
    machine::{self, At, Damaged, Machine},
};
use std::{collections::VecDeque, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// Delay between a failed barrier and the next one. Without a majority, Raft rejects proposals and barriers at once, so
/// a caller that retries every rejected proposal would spin.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// A leader's state for one term.
pub(super) struct Leading<D: ReplicaLogic> {
    pub(super) term: u64,
    pub(super) state: D::Term,
    pub(super) proposals: ProposalQueue<D>,
    /// Whether any request in this term wanted a response at the local flush. Stays set, since more such requests
    /// are likely.
    flush_wanted: bool,
    /// The last index flushed locally in this term; entries flushed in another term may have been truncated since.
    flushed: Option<u64>,
    barriers: Barriers<D>,
}

struct Barriers<D: ReplicaLogic> {
    round: u64,
    running: bool,
    /// The end of the [`BARRIER_RETRY_DELAY`]. Set when a barrier fails that rejected proposals were waiting for; those
    /// fail with it.
    not_before: Option<Instant>,
    /// The slots that the running barrier will complete.
    asked: Vec<D::Slot>,
    /// The slots that requested a barrier after the running one started; the next barrier completes them.
    waiting: Vec<D::Slot>,
}

/// The result of a turn: when the next turn is due at the latest, and whether the replica stays with its actor.
pub(super) struct After {
    pub(super) next: Option<Instant>,
    pub(super) then: Then,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Then {
    Stay,
    /// The role or the term has changed, so the replica goes to a new actor.
    HandOver,
    /// The node closed the replica.
    Close,
    /// The replica has failed, for this reason: Raft reported a failure, or the turn panicked.
    Failed(String),
}

type Answers<D> = Vec<(<D as ReplicaLogic>::Slot, Outcome<D>)>;
type Dones = Vec<(oneshot::Sender<AppliedAnswer>, AppliedAnswer)>;

/// The outcomes, side effects and proposals that a turn collects before it carries them out.
struct Work<D: ReplicaLogic> {
    answers: Answers<D>,
    effects: Vec<<D::Machine as Machine>::Effect>,
    dones: Dones,
    out: Outbox<D>,
    then: Then,
}

/// The result of applying an entry.
enum Verdict<D: ReplicaLogic> {
    Blank,
    Skipped { term: u64, n: u64 },
    Counted { at: At, n: u64, replies: Vec<<D::Machine as Machine>::Reply> },
}

impl<D: ReplicaLogic> Leading<D> {
    pub(super) fn new(replica: &mut Replica<D>) -> Self {
        let mut out = Outbox::default();
        let _ = replica.events.flushed();
        let state = replica.logic.promoted(&replica.machine, &replica.status, &mut out);

        let barriers = Barriers { round: 0, running: false, not_before: None, asked: Vec::new(), waiting: Vec::new() };
        let proposals = ProposalQueue::default();
        let mut leading =
            Self { term: replica.status.term, state, proposals, flush_wanted: false, flushed: None, barriers };
        leading.take(out);
        leading
    }

    fn take(&mut self, out: Outbox<D>) {
        for (command, slot) in out.commands {
            self.flush_wanted |= D::wants_flush(&slot);
            self.proposals.push(command, slot);
        }
        self.barriers.waiting.extend(out.barriers);
    }

    /// Takes all waiting slots at the end of the term. Slots of commands that may be applied get the outcome
    /// `maybe_applied`, all others `not_applied`.
    fn drain(&mut self, not: impl Fn() -> Outcome<D>, maybe: impl Fn() -> Outcome<D>) -> Answers<D> {
        let (surely_not, open) = self.proposals.drain();
        let barriers = self.barriers.asked.drain(..).chain(self.barriers.waiting.drain(..));
        let mut answers: Answers<D> = open.into_iter().map(|slot| (slot, maybe())).collect();
        answers.extend(surely_not.into_iter().chain(barriers).map(|slot| (slot, not())));
        answers
    }
}

impl<D: ReplicaLogic> Replica<D> {
    /// Runs one turn. `leading` is `Some` in the leader actor.
    pub(super) fn turn(&mut self, mut leading: Option<&mut Leading<D>>, requests: &mut VecDeque<D::Request>) -> After {
        self.wake.taken();
        let begun = clock::now();
        let is_long = || clock::now() - begun > Duration::from_micros(limits::TURN_US_MAX);
        let mut work = Work {
            answers: Vec::new(),
            effects: Vec::new(),
            dones: Vec::new(),
            out: Outbox::default(),
            then: Then::Stay,
        };

        if let Some(index) = self.events.flushed()
            && let Some(leading) = leading.as_deref_mut()
        {
            leading.flushed = leading.flushed.max(Some(index));
            self.flushed_up_to(leading);
        }

        while let Some(note) = self.events.pop() {
            self.note(note, leading.as_deref_mut(), &mut work);
            if is_long() || work.then != Then::Stay {
                break;
            }
        }

        while !(is_long() || work.then != Then::Stay)
            && let Some(request) = requests.pop_front()
        {
            match leading.as_deref_mut() {
                Some(leading) => {
                    self.logic.lead(&mut leading.state, &self.machine, &self.status, request, &mut work.out)
                }
                None => self.logic.follow(&self.machine, &self.status, request),
            }
        }

        if !self.events.is_empty() || !requests.is_empty() {
            self.wake.arm();
        }

        let leads_on =
            leading.as_deref().is_some_and(|leading| self.status.leading && self.status.term == leading.term);
        if work.then == Then::Stay && (leads_on != leading.is_some() || (leading.is_none() && self.status.leading)) {
            work.then = Then::HandOver;
        }

        let next = self.act(leading, &mut work);
        After { next, then: work.then }
    }

    fn act(&mut self, mut leading: Option<&mut Leading<D>>, work: &mut Work<D>) -> Option<Instant> {
        if let Some(leading) = leading.as_deref_mut()
            && work.then != Then::Stay
        {
            let gone = matches!(work.then, Then::Close | Then::Failed(_));
            let not = || if gone { Outcome::Gone } else { Outcome::NotLeader };
            leading.take(std::mem::take(&mut work.out));
            work.answers.extend(leading.drain(not, || Outcome::Unknown));
        }

        self.logic.publish(&self.machine, &self.status);
        for (slot, outcome) in work.answers.drain(..) {
            self.logic.answer(slot, outcome, &self.machine, &self.status);
        }

        let stays = work.then == Then::Stay;
        if let Some(leading) = leading.as_deref_mut().filter(|_| stays) {
            let effects = std::mem::take(&mut work.effects);
            self.logic.effects(&mut leading.state, &self.machine, effects, &mut work.out);
        }
        let state = leading.as_deref_mut().filter(|_| stays).map(|leading| &mut leading.state);
        let next = self.logic.settle(state, &self.machine, &self.status, clock::now(), &mut work.out);

        let eager = leading.filter(|_| stays).is_some_and(|leading| {
            leading.take(std::mem::take(&mut work.out));
            self.propose(leading);
            self.begin_barrier(leading);
            leading.flush_wanted || leading.proposals.waits()
        });
        self.events.be_eager(eager);

        for (done, answer) in work.dones.drain(..) {
            // Raft may have closed the group meanwhile: then the response is not needed.
            let _ = done.send(answer);
        }
        next
    }

    fn note(&mut self, note: Note, mut leading: Option<&mut Leading<D>>, work: &mut Work<D>) {
        match note {
            Note::Opened => self.status.open = true,
            Note::Deaf { term, deaf } => {
                self.deaf = deaf.then_some(term);
                self.status.ready = self.is_ready();
            }
            Note::Close => work.then = Then::Close,
            Note::Barrier { round, result } => {
                if let Some(leading) = leading.filter(|leading| leading.barriers.round == round) {
                    Self::barrier_ended(leading, &result, work);
                }
            }
            Note::Raft(Event::Committed { entries, checkpoint_after, done }) => {
                let stamps = entries.iter().map(|entry| self.apply(entry, leading.as_deref_mut(), work)).collect();
                let machine = checkpoint_after.then(|| self.state());
                if let (Some(state), Some(last)) = (&machine, entries.last()) {
                    observe::boundary(&self.identity, last.index, &state.machine);
                }
                work.dones.push((done, AppliedAnswer { stamps, machine }));
            }
            Note::Raft(Event::Checkpoint { reply }) => drop(reply.send(self.state())),
            Note::Raft(Event::Restore { machine, offset, done, .. }) => {
                let restored = self.restore(machine, offset);
                // Raft may have closed the group meanwhile.
                let _ = done.send(restored);
            }
            Note::Raft(Event::HandedOver { proposal, index }) => {
                if let Some(leading) = leading {
                    leading.proposals.handed_over(proposal, index);
                    self.flushed_up_to(leading);
                }
            }
            // Flushes are not queued as events: the event queue keeps only the highest flushed index.
            Note::Raft(Event::Flushed { .. }) => {}
            Note::Raft(Event::Refused { proposal, why }) => {
                if let Some(leading) = leading {
                    match why {
                        Refusal::NotLeader { .. } | Refusal::NotNow => {
                            if leading.proposals.is_amid(proposal) {
                                observe::reached("proposal refused in mid-pipeline");
                            }
                            leading.proposals.refused(proposal);
                        }
                        Refusal::Unknown | Refusal::Fatal => leading.proposals.give_up(),
                    }
                }
            }
            Note::Raft(Event::Role(role)) => {
                self.is_sure = role.ready;
                self.status.take(role);
                self.status.ready = self.is_ready();
                self.identity.leaders.note(self.identity.group, self.status.leader, self.status.term);
            }
            Note::Raft(Event::Failed { why }) => work.then = Then::Failed(why),
        }
    }

    /// Whether this leader may serve: its term's first entry is applied, and it can reach a majority. Otherwise it may
    /// have been replaced.
    fn is_ready(&self) -> bool {
        self.is_sure && self.deaf != Some(self.status.term)
    }

    fn flushed_up_to(&mut self, leading: &mut Leading<D>) {
        if let Some(index) = leading.flushed {
            for slot in leading.proposals.flushed(index) {
                self.logic.flushed(slot, &self.status);
            }
        }
    }

    fn apply(&mut self, entry: &Committed, leading: Option<&mut Leading<D>>, work: &mut Work<D>) -> Stamp {
        let offset = D::offset(&self.machine);
        let (verdict, noted) = self.decide(entry, work);
        let offset_end = D::offset(&self.machine);
        observe::applied(&self.identity, entry);
        assert!(offset <= offset_end, "the next offset went back from {offset} to {offset_end}");

        let leading = leading.filter(|leading| leading.term == entry.term);
        match (verdict, leading) {
            (Verdict::Counted { at, n, replies }, Some(leading)) => {
                let slots = leading.proposals.counted(n);
                work.answers
                    .extend(slots.into_iter().zip(replies).map(|(slot, reply)| (slot, Outcome::Applied(at, reply))));
            }
            (Verdict::Skipped { term, n }, Some(leading)) if term == leading.term => leading.proposals.skipped(n),
            (Verdict::Blank | Verdict::Skipped { .. } | Verdict::Counted { .. }, _) => {}
        }

        Stamp {
            index: entry.index,
            offset,
            offset_end,
            max_timestamp: noted.max_timestamp.unwrap_or(-1),
            note: noted.note,
        }
    }

    fn decide(&mut self, entry: &Committed, work: &mut Work<D>) -> (Verdict<D>, Noted) {
        if entry.payload.is_empty() {
            return (Verdict::Blank, Noted::default());
        }
        let (head, commands) = match machine::decode(&entry.payload) {
            Ok(decoded) => decoded,
            Err(damaged) => {
                tracing::error!(index = entry.index, error = %damaged, "skipping log entry that cannot be decoded");
                return (Verdict::Blank, Noted::default());
            }
        };

        if !self.sequence.admit(entry.term, &head) {
            return (Verdict::Skipped { term: head.term, n: head.n }, Noted::default());
        }

        let at = At { index: entry.index, term: entry.term, stamp_ms: self.sequence.stamp_ms };
        let replies: Vec<_> =
            commands.iter().map(|command| self.machine.apply(at, command, &mut work.effects)).collect();

        let mut position = u32::try_from(entry.payload.len()).expect("entry size is bounded");
        position -= head.commands.iter().map(|(_, len)| len).sum::<u32>();
        let begin = |(_, len): &(u8, u32)| {
            position += len;
            position - len
        };
        let positions: Vec<u32> = head.commands.iter().map(begin).collect();

        let noted = self.logic.applied(
            &self.machine,
            &Entry { at, payload: &entry.payload, positions: &positions, commands: &commands, replies: &replies },
        );
        (Verdict::Counted { at, n: head.n, replies }, noted)
    }

    fn state(&self) -> MachineState {
        MachineState { machine: self.sequence.wrap(&self.machine.checkpoint()), offset: D::offset(&self.machine) }
    }

    fn restore(&mut self, bytes: bytes::Bytes, offset: u64) -> Result<(), Damaged> {
        if bytes.is_empty() && offset == 0 {
            (self.machine, self.sequence) = (D::Machine::default(), ProposalSequence::default());
        } else {
            let (sequence, machine) = ProposalSequence::unwrap(bytes)?;
            self.machine.restore(&machine)?;
            self.sequence = sequence;
            let found = D::offset(&self.machine);
            if found != offset {
                return Err(Damaged {
                    what: "replica checkpoint",
                    why: format!("next offset is {found}, expected {offset}"),
                });
            }
        }
        self.logic.restored(&self.machine);
        Ok(())
    }

    fn propose(&mut self, leading: &mut Leading<D>) {
        let Some(consensus) = self.consensus.get() else { return };
        let proposal = self.proposals;
        if let Some(entry) = leading.proposals.next(proposal, self.sequence.last_of(leading.term)) {
            self.proposals += 1;
            let stamp_ms = self.env.now_ms().max(self.sequence.stamp_ms);
            consensus.propose(
                proposal,
                leading.term,
                machine::encode(leading.term, entry.n, stamp_ms, &entry.commands),
            );
        }
    }

    fn begin_barrier(&mut self, leading: &mut Leading<D>) {
        let barriers = &mut leading.barriers;
        let wanted = !barriers.waiting.is_empty() || leading.proposals.wants_barrier();
        let Some(consensus) = self.consensus.get().filter(|_| wanted && !barriers.running) else { return };

        barriers.running = true;
        self.rounds += 1;
        barriers.round = self.rounds;
        barriers.asked = std::mem::take(&mut barriers.waiting);

        let round = barriers.round;
        let events = self.events.clone();
        let shown = consensus.barrier();
        let not_before = barriers.not_before.take().filter(|at| clock::now() < *at);
        self.env.spawn_local(async move {
            if let Some(at) = not_before {
                tokio::time::sleep_until(at).await;
            }
            let result = shown.await;
            events.push(Note::Barrier { round, result });
        });
    }

    fn barrier_ended(leading: &mut Leading<D>, result: &Result<u64, BarrierError>, work: &mut Work<D>) {
        let barriers = &mut leading.barriers;
        barriers.running = false;
        let asked = std::mem::take(&mut barriers.asked);

        let outcome = || match result {
            Ok(_) => Outcome::Shown,
            Err(BarrierError::NotLeader { .. }) => Outcome::NotLeader,
            Err(BarrierError::NoQuorum { .. }) => Outcome::NoQuorum,
            Err(BarrierError::Gone { .. }) => Outcome::Gone,
        };
        work.answers.extend(asked.into_iter().map(|slot| (slot, outcome())));

        match result {
            Ok(_) => leading.proposals.mend(),
            // The failed proposals are certainly in no log. Commands queued after them fail too, so that none
            // overtakes them.
            Err(_) if leading.proposals.wants_barrier() => {
                barriers.not_before = Some(clock::now() + REFUSED_PAUSE);
                let (surely_not, open) = leading.proposals.drain();
                work.answers.extend(surely_not.into_iter().map(|slot| (slot, outcome())));
                work.answers.extend(open.into_iter().map(|slot| (slot, Outcome::Unknown)));
            }
            Err(_) => {}
        }
    }
}

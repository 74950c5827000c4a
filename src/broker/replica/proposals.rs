//! The proposal queue in front of Raft, for one term. At most one proposal is not yet handed to the log; commands that
//! arrive meanwhile join the next entry. Proposals that were rejected or skipped are proposed again in order.
//! While commits wait for a busy CPU or disk, a small entry also waits until the one before it is applied.
//!
//! Each entry carries a number `n` that counts the term's proposals; apply skips an entry whose `n` is not the next. A
//! *slot* is the request that waits for a command's outcome. A *barrier* is a read-index round, in which a quorum
//! confirms that this replica still leads.
//!
//! ```text
//!  waiting ──▶ in flight (n, n+1, …) ──applied──▶ slots completed
//!     ▲               │ rejected, or skipped because an earlier one was rejected
//!     └── requeue ◀───┘ once all outcomes are known, and a barrier has confirmed that this replica still leads
//! ```
//! **Invariant:** `in_flight` holds consecutive numbers `n` in order, beginning after the last one that apply accepted.
//! **Invariant:** nothing is proposed again while the outcome of any proposal is pending.

use super::logic::ReplicaLogic;
use highwater_protocol::clock;
use highwater_raft::machine::Command;
use highwater_util::Bug;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// Limit on the bytes of commands in one entry. A single larger command makes an entry of its own.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Limit on the number of commands in one entry.
pub const ENTRY_COMMANDS_MAX: usize = 4_096;
/// Bytes and number of commands from which an entry is worth its cost, and is not held back.
const HELD_BYTES_MAX: usize = 32 << 10;
const HELD_COMMANDS_MAX: usize = 64;
/// Time by which a commit must exceed two round trips for the nodes to count as busy.
const BUSY_DELAY_MIN: Duration = Duration::from_millis(2);
/// Time by which a commit must exceed four round trips for the nodes to count as overloaded, and the factor by which
/// the limits of a held entry then grow.
const OVERLOAD_DELAY_MIN: Duration = Duration::from_millis(50);
const OVERLOAD_FACTOR: usize = 4;

pub(super) struct ProposalQueue<D: ReplicaLogic> {
    waiting: VecDeque<(Command, D::Slot)>,
    in_flight: VecDeque<InFlightProposal<D>>,
    needs_requeue: bool,
    /// Whether a proposal's outcome is unknown. Nothing more is proposed then: the term is over, as Raft will soon
    /// report.
    halted: bool,
    /// The time from proposing the last applied entry to applying it.
    commit_time: Duration,
}

struct InFlightProposal<D: ReplicaLogic> {
    proposal: u64,
    n: u64,
    proposed_at: Instant,
    handed_over: bool,
    index: Option<u64>,
    failed: bool,
    flushed: bool,
    commands: Vec<Command>,
    slots: Vec<D::Slot>,
}

impl<D: ReplicaLogic> Default for ProposalQueue<D> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            needs_requeue: false,
            halted: false,
            commit_time: Duration::ZERO,
        }
    }
}

impl<D: ReplicaLogic> ProposalQueue<D> {
    pub(super) fn push(&mut self, command: Command, slot: D::Slot) {
        self.waiting.push_back((command, slot));
    }

    /// Builds the next entry from the waiting commands; `None` if none waits or proposing is paused. `proposal` is the
    /// id under which Raft will report on the entry, and `last_accepted` is the last `n` that apply accepted in this
    /// term. Returns the entry's `n` and its commands.
    pub(super) fn next_proposal(&mut self, proposal: u64, last_accepted: u64) -> Option<(u64, &[Command])> {
        let needs_requeue = self.needs_requeue && !Bug::Unfenced.is_injected();
        let can_propose = !needs_requeue && !self.halted && self.in_flight.back().is_none_or(|entry| entry.handed_over);
        if !can_propose || self.waiting.is_empty() {
            return None;
        }

        let n = self.in_flight.back().map_or(last_accepted, |entry| entry.n) + 1;
        let mut commands = Vec::new();
        let mut slots = Vec::new();
        let mut bytes = 0;
        while let Some((command, _)) = self.waiting.front()
            && (commands.is_empty()
                || (bytes + command.body.len() <= ENTRY_BYTES_MAX && commands.len() < ENTRY_COMMANDS_MAX))
            && let Some((command, slot)) = self.waiting.pop_front()
        {
            bytes += command.body.len();
            commands.push(command);
            slots.push(slot);
        }

        self.in_flight.push_back(InFlightProposal {
            proposal,
            n,
            proposed_at: clock::now(),
            handed_over: false,
            index: None,
            failed: false,
            flushed: false,
            commands,
            slots,
        });
        self.in_flight.back().map(|entry| (n, entry.commands.as_slice()))
    }

    /// Whether the waiting commands should wait for more, until the entries in flight are applied. A small entry costs
    /// nearly as much as a large one, so more of them would make busy nodes busier. Distance alone holds nothing back.
    pub(super) fn should_hold(&self, round_trip: impl FnOnce() -> Option<Duration>) -> bool {
        let Some(oldest) = self.in_flight.front().filter(|_| self.has_waiting()) else { return false };
        // When a backlog begins, the last commit was still fast.
        let delay = self.commit_time.max(clock::now() - oldest.proposed_at);
        let may_be_busy = self.commit_time > BUSY_DELAY_MIN || delay > OVERLOAD_DELAY_MIN;
        let Some(round_trip) = may_be_busy.then(round_trip).flatten() else { return false };

        let is_overloaded = delay > 4 * round_trip + OVERLOAD_DELAY_MIN;
        let factor = if is_overloaded { OVERLOAD_FACTOR } else { 1 };
        (is_overloaded || self.commit_time > 2 * round_trip + BUSY_DELAY_MIN)
            && self.waiting.len() < factor * HELD_COMMANDS_MAX
            && self.waiting.iter().map(|(command, _)| command.body.len()).sum::<usize>() < factor * HELD_BYTES_MAX
    }

    /// Whether commands are waiting to be proposed.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Records that the log has the proposal at `index`.
    pub(super) fn mark_appended_to_log(&mut self, proposal: u64, index: u64) {
        if let Some(entry) = self.in_flight.iter_mut().find(|entry| entry.proposal == proposal) {
            entry.handed_over = true;
            entry.index = Some(index);
        }
    }

    /// Iterates over the slots of the entries up to `index`, which are now on this replica's disk. No later call
    /// returns them again.
    pub(super) fn mark_flushed(&mut self, index: u64) -> impl Iterator<Item = &mut D::Slot> {
        let unflushed = self.in_flight.iter_mut().filter(|entry| !entry.flushed);
        unflushed.filter(move |entry| entry.index.is_some_and(|at| at <= index)).flat_map(|entry| {
            entry.flushed = true;
            &mut entry.slots
        })
    }

    /// Takes the slots of this term's entry `n`, which apply accepted, in the order of its commands.
    pub(super) fn take_accepted(&mut self, n: u64) -> Vec<D::Slot> {
        let may_match = |entry: &InFlightProposal<D>| !(entry.failed && Bug::Unfenced.is_injected());
        let position = self.in_flight.iter().position(|entry| entry.n == n && may_match(entry));
        assert!(
            position == Some(0) || Bug::Unfenced.is_injected(),
            "applied proposal {n} is not the oldest in-flight proposal"
        );
        let Some(entry) = position.and_then(|position| self.in_flight.remove(position)) else { return Vec::new() };
        self.commit_time = clock::now() - entry.proposed_at;
        entry.slots
    }

    /// Records that apply skipped entry `n` of this term.
    pub(super) fn mark_skipped(&mut self, n: u64) {
        if let Some(entry) = self.in_flight.iter_mut().find(|entry| entry.n == n && !entry.failed) {
            entry.failed = true;
            entry.handed_over = true;
            self.needs_requeue = true;
        }
    }

    /// Whether `proposal` is in flight together with at least one other proposal.
    pub(super) fn is_pipelined(&self, proposal: u64) -> bool {
        self.in_flight.len() > 1 && self.in_flight.iter().any(|entry| entry.proposal == proposal)
    }

    /// Records that Raft rejected the proposal, which is therefore in no log.
    pub(super) fn mark_rejected(&mut self, proposal: u64) {
        if let Some(entry) = self.in_flight.iter_mut().find(|entry| entry.proposal == proposal) {
            entry.failed = true;
            entry.handed_over = true;
            self.needs_requeue = true;
        }
    }

    /// Stops proposing for this term, because a proposal's outcome is unknown.
    pub(super) fn halt(&mut self) {
        self.halted = true;
    }

    /// Whether all proposals in flight have failed, so that only a barrier is needed before they are proposed again.
    pub(super) fn needs_barrier(&self) -> bool {
        let has_outcome = |entry: &InFlightProposal<D>| entry.failed || Bug::Unfenced.is_injected();
        self.needs_requeue && !self.halted && self.in_flight.iter().all(has_outcome)
    }

    /// Puts the commands of all failed proposals back at the front of the queue. Called once a barrier has confirmed
    /// leadership.
    pub(super) fn requeue_failed(&mut self) {
        if !self.needs_barrier() {
            return;
        }

        self.needs_requeue = false;
        let (failed, pending): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.in_flight).into_iter().partition(|entry| entry.failed);
        self.in_flight = pending;
        for entry in failed.into_iter().rev() {
            for retry in entry.commands.into_iter().zip(entry.slots).rev() {
                self.waiting.push_front(retry);
            }
        }
    }

    /// Empties the queue. Returns two lists of slots: for commands that were certainly not applied, and for commands
    /// that may have been.
    pub(super) fn drain(&mut self) -> (Vec<D::Slot>, Vec<D::Slot>) {
        let (failed, pending): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.in_flight).into_iter().partition(|entry| entry.failed);
        let waiting = std::mem::take(&mut self.waiting).into_iter().map(|(_, slot)| slot);
        self.needs_requeue = false;
        (
            failed.into_iter().flat_map(|f| f.slots).chain(waiting).collect(),
            pending.into_iter().flat_map(|f| f.slots).collect(),
        )
    }
}

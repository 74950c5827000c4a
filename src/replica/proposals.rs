//! The proposal queue in front of Raft, for one term. At most one proposal is not yet handed to the log; commands that
//! arrive meanwhile join the next entry. Proposals that were rejected or skipped are proposed again in order.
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
use highwater_raft::machine::Command;
use highwater_util::Bug;
use std::collections::VecDeque;

/// Limit on the bytes of commands in one entry. A single larger command makes an entry of its own.
pub(super) const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Limit on the number of commands in one entry.
const ENTRY_COMMANDS_MAX: usize = 4_096;

pub(super) struct ProposalQueue<D: ReplicaLogic> {
    waiting: VecDeque<(Command, D::Slot)>,
    flying: VecDeque<Flying<D>>,
    mending: bool,
    /// Whether a proposal's outcome is unknown. Nothing more is proposed then: the term is over, as Raft will soon
    /// report.
    over: bool,
}

struct Flying<D: ReplicaLogic> {
    proposal: u64,
    n: u64,
    handed_over: bool,
    index: Option<u64>,
    failed: bool,
    flushed: bool,
    commands: Vec<Command>,
    slots: Vec<D::Slot>,
}

/// An entry to be proposed.
pub(super) struct Proposal {
    pub(super) n: u64,
    pub(super) commands: Vec<Command>,
}

impl<D: ReplicaLogic> Default for ProposalQueue<D> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), flying: VecDeque::new(), mending: false, over: false }
    }
}

impl<D: ReplicaLogic> ProposalQueue<D> {
    pub(super) fn push(&mut self, command: Command, slot: D::Slot) {
        self.waiting.push_back((command, slot));
    }

    /// Builds the next entry from the waiting commands; `None` if none waits or proposing is paused. `proposal` is the
    /// id under which Raft will report on the entry, and `last_accepted` is the last `n` that apply accepted in this
    /// term.
    pub(super) fn next(&mut self, proposal: u64, last: u64) -> Option<Proposal> {
        let mending = self.mending && !Bug::Unfenced.is_injected();
        let open = !mending && !self.over && self.flying.back().is_none_or(|flying| flying.handed_over);
        if !open || self.waiting.is_empty() {
            return None;
        }

        let n = self.flying.back().map_or(last, |flying| flying.n) + 1;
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

        let kept = commands.clone();
        self.flying.push_back(Flying {
            proposal,
            n,
            handed_over: false,
            index: None,
            failed: false,
            flushed: false,
            commands: kept,
            slots,
        });
        Some(Proposal { n, commands })
    }

    /// Whether commands are waiting to be proposed.
    pub(super) fn waits(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Records that the log has the proposal at `index`.
    pub(super) fn handed_over(&mut self, proposal: u64, index: u64) {
        if let Some(flying) = self.flying.iter_mut().find(|flying| flying.proposal == proposal) {
            flying.handed_over = true;
            flying.index = Some(index);
        }
    }

    /// Iterates over the slots of the entries up to `index`, which are now on this replica's disk. No later call
    /// returns them again.
    pub(super) fn flushed(&mut self, index: u64) -> impl Iterator<Item = &mut D::Slot> {
        let newly = move |flying: &mut Flying<D>| {
            let is_new = !flying.flushed && flying.index.is_some_and(|at| at <= index);
            flying.flushed |= is_new;
            is_new
        };
        self.flying
            .iter_mut()
            .filter_map(move |flying| newly(flying).then_some(flying))
            .flat_map(|flying| &mut flying.slots)
    }

    /// Takes the slots of this term's entry `n`, which apply accepted, in the order of its commands.
    pub(super) fn counted(&mut self, n: u64) -> Vec<D::Slot> {
        let may_match = |flying: &Flying<D>| !(flying.failed && Bug::Unfenced.is_injected());
        let position = self.flying.iter().position(|flying| flying.n == n && may_match(flying));
        assert!(position == Some(0) || Bug::Unfenced.is_injected(), "accepted entry {n} is not the oldest in flight");
        position.and_then(|position| self.flying.remove(position)).map(|flying| flying.slots).unwrap_or_default()
    }

    /// Records that apply skipped entry `n` of this term.
    pub(super) fn skipped(&mut self, n: u64) {
        if let Some(flying) = self.flying.iter_mut().find(|flying| flying.n == n && !flying.failed) {
            flying.failed = true;
            flying.handed_over = true;
            self.mending = true;
        }
    }

    /// Whether `proposal` is in flight together with at least one other proposal.
    pub(super) fn is_amid(&self, proposal: u64) -> bool {
        self.flying.len() > 1 && self.flying.iter().any(|flying| flying.proposal == proposal)
    }

    /// Records that Raft rejected the proposal, which is therefore in no log.
    pub(super) fn refused(&mut self, proposal: u64) {
        if let Some(flying) = self.flying.iter_mut().find(|flying| flying.proposal == proposal) {
            flying.failed = true;
            flying.handed_over = true;
            self.mending = true;
        }
    }

    /// Stops proposing for this term, because a proposal's outcome is unknown.
    pub(super) fn give_up(&mut self) {
        self.over = true;
    }

    /// Whether all proposals in flight have failed, so that only a barrier is needed before they are proposed again.
    pub(super) fn wants_barrier(&self) -> bool {
        let known = |flying: &Flying<D>| flying.failed || Bug::Unfenced.is_injected();
        self.mending && !self.over && self.flying.iter().all(known)
    }

    /// Puts the commands of all failed proposals back at the front of the queue. Called once a barrier has confirmed
    /// leadership.
    pub(super) fn mend(&mut self) {
        if !self.wants_barrier() {
            return;
        }

        self.mending = false;
        let (failed, open): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.flying).into_iter().partition(|flying| flying.failed);
        self.flying = open;
        for flying in failed.into_iter().rev() {
            for again in flying.commands.into_iter().zip(flying.slots).rev() {
                self.waiting.push_front(again);
            }
        }
    }

    /// Empties the queue. Returns two lists of slots: for commands that were certainly not applied, and for commands
    /// that may have been.
    pub(super) fn drain(&mut self) -> (Vec<D::Slot>, Vec<D::Slot>) {
        let (failed, open): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.flying).into_iter().partition(|flying| flying.failed);
        let waiting = std::mem::take(&mut self.waiting).into_iter().map(|(_, slot)| slot);
        self.mending = false;
        (
            failed.into_iter().flat_map(|f| f.slots).chain(waiting).collect(),
            open.into_iter().flat_map(|f| f.slots).collect(),
        )
    }
}

//! The logic that a partition, a coordinator or the controller adds to a replicated state machine.
//!
//! A *turn* is one pass of a replica's actor over its pending events and requests (`turn.rs`). A *barrier* is a
//! read-index round, in which a quorum confirms that this replica still leads. A *slot* is a request that waits for the
//! outcome of a command or a barrier.
//!
//! A turn calls [`ReplicaLogic`] in this order. `start_term` comes before a leader's first turn, `on_stopped` when the
//! replica stops.
//!
//! ```text
//!  1 Raft's events ──▶ on_flushed · on_applied · on_restored        the machine advances
//!  2 requests ───────▶ handle_as_leader │ _follower ──┐
//!  3                   publish                        │             readers see the new state …
//!  4                   on_outcome                     │             … before any writer gets a response
//!  5 leader only       run_effects ───────────────────┤
//!  6                   finish_turn ───────────────────┤             wake-ups and timers
//!  7 leader only                                      └─▶ Outbox ─▶ one proposal, one barrier
//! ```

use bytes::Bytes;
use highwater_protocol::types::NodeId;
use highwater_raft::{
    Payload,
    group::Role,
    machine::{Command, EntryContext, Machine},
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The logic of a partition, coordinator or controller. All methods run in the replica's turn, so none may block or
/// wait.
pub trait ReplicaLogic: Sized + Unpin + 'static {
    /// The replicated state machine. Its `Default` value is the state before the first entry.
    type Machine: Machine<Reply: std::fmt::Debug> + Default + Unpin;
    /// Messages to the replica's actor, whatever its role.
    type Request: Send + Unpin + 'static;
    /// A request waiting for a command or a barrier. Dropped when the term ends.
    type Slot: Unpin + 'static;
    /// The state that the logic keeps while it leads, apart from slots. Dropped when the term ends.
    type TermState: Unpin + 'static;

    /// Returns the offset that the machine's next record gets, for the log's sparse index.
    fn next_offset(machine: &Self::Machine) -> u64;

    /// Starts a term as leader, and returns the logic's state for that term.
    fn start_term(&mut self, machine: &Self::Machine, status: &RaftStatus, out: &mut Outbox<Self>) -> Self::TermState;

    /// Handles a request as leader. The leader may not be ready yet; see `status`.
    fn handle_as_leader(
        &mut self,
        term: &mut Self::TermState,
        machine: &Self::Machine,
        status: &RaftStatus,
        request: Self::Request,
        out: &mut Outbox<Self>,
    );

    /// Handles a request while not leading.
    fn handle_as_follower(&mut self, machine: &Self::Machine, status: &RaftStatus, request: Self::Request);

    /// Handles an applied entry, on leader and followers alike. The returned data is stored beside the entry in the
    /// log.
    fn on_applied(&mut self, machine: &Self::Machine, entry: &AppliedEntry<'_, Self>) -> EntryAnnotation;

    /// Reacts to the machine being replaced by a checkpoint.
    fn on_restored(&mut self, machine: &Self::Machine);

    /// Publishes this turn's changes to readers, before any response is sent.
    fn publish(&mut self, machine: &Self::Machine, status: &RaftStatus);

    /// Reports the outcome of a command or barrier to its slot.
    fn on_outcome(&mut self, slot: Self::Slot, outcome: Outcome<Self>, machine: &Self::Machine, status: &RaftStatus);

    /// Whether the slot waits for its command to be flushed to the local disk. If so, a flush triggers a turn, and with
    /// it [`ReplicaLogic::on_flushed`], at once.
    fn wants_flush(slot: &Self::Slot) -> bool {
        let _ = slot;
        false
    }

    /// Reports that this slot's command is on this replica's disk, though not yet on a quorum's.
    fn on_flushed(&mut self, slot: &mut Self::Slot, status: &RaftStatus) {
        let _ = (slot, status);
    }

    /// Carries out the side effects of this turn's entries; leader only.
    fn run_effects(
        &mut self,
        term: &mut Self::TermState,
        machine: &Self::Machine,
        effects: Vec<<Self::Machine as Machine>::Effect>,
        out: &mut Outbox<Self>,
    ) {
        let _ = (term, machine, effects, out);
    }

    /// Wakes waiting readers and handles timers, in each turn after responses are sent. `term` is present while
    /// leading. Returns the time at which the next turn is due even if no message arrives.
    fn finish_turn(
        &mut self,
        term: Option<&mut Self::TermState>,
        machine: &Self::Machine,
        status: &RaftStatus,
        now: Instant,
        out: &mut Outbox<Self>,
    ) -> Option<Instant>;

    /// Notifies readers and waiters that the replica is stopping.
    fn on_stopped(&mut self);
}

/// A replica's role and membership in its Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RaftStatus {
    /// Whether the log is open and the machine restored from its checkpoint.
    pub open: bool,
    /// The highest Raft term that this replica has seen.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// Whether this replica leads.
    pub leading: bool,
    /// Whether this replica leads, has applied the first entry of its term, and can reach a majority of the voters.
    pub ready: bool,
    /// The group's members by replica id: each one's node, and whether it is a voter.
    pub members: BTreeMap<u64, (NodeId, bool)>,
}

impl RaftStatus {
    pub(super) fn update(&mut self, role: Role) {
        assert!(role.term >= self.term, "term went back from {} to {}", self.term, role.term);
        self.term = role.term;
        self.leader = role.leader.map(|(_, node)| node.into());
        self.leading = role.leading;
        self.ready = role.ready;
        self.members =
            role.members.into_iter().map(|(id, member)| (id.0, (member.node.into(), member.voter))).collect();
    }

    /// Returns the number of voters.
    pub fn voter_count(&self) -> u32 {
        u32::try_from(self.members.values().filter(|(_, votes)| *votes).count()).expect("a Raft group has few voters")
    }

    /// Returns the number of voters that make a majority.
    pub fn quorum(&self) -> u32 {
        self.voter_count() / 2 + 1
    }
}

/// A log entry that was just applied, with its commands and the machine's replies.
pub struct AppliedEntry<'a, D: ReplicaLogic> {
    /// The entry's index, term and timestamp.
    pub at: EntryContext,
    /// The whole payload; the bodies of `commands` are slices of it.
    pub payload: &'a Payload,
    /// The byte position in `payload` at which each command's body begins.
    pub positions: &'a [u32],
    /// The entry's commands.
    pub commands: &'a [Command],
    /// The machine's reply to each command, in the order of `commands`.
    pub replies: &'a [<D::Machine as Machine>::Reply],
}

/// Data that apply stores beside an entry in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryAnnotation {
    /// The highest timestamp of the entry's records, in milliseconds since 1970; `None` for an entry without records.
    pub max_timestamp: Option<i64>,
    /// Logic-specific bytes, which the log returns with the entry when the entry is read. A partition lists its
    /// batches here.
    pub data: Bytes,
}

/// The outcome of a command or a barrier.
pub enum Outcome<D: ReplicaLogic> {
    /// The command was applied, with this reply.
    Applied(EntryContext, <D::Machine as Machine>::Reply),
    /// The barrier passed: this replica still led after the request arrived, and has applied all entries committed
    /// before then.
    BarrierPassed,
    /// The command was certainly not applied: another replica leads, or the term is over.
    NotLeader,
    /// The command was certainly not applied: no quorum responds.
    NoQuorum,
    /// The command may or may not be applied: its proposal was in flight when the term ended.
    Unknown,
    /// The replica has failed or was closed.
    Stopped,
}

impl<D: ReplicaLogic> std::fmt::Debug for Outcome<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Applied(at, reply) => write!(f, "Applied({}, {reply:?})", at.index),
            Self::BarrierPassed => f.write_str("BarrierPassed"),
            Self::NotLeader => f.write_str("NotLeader"),
            Self::NoQuorum => f.write_str("NoQuorum"),
            Self::Unknown => f.write_str("Unknown"),
            Self::Stopped => f.write_str("Stopped"),
        }
    }
}

/// The proposals and barriers to issue at the end of a turn.
pub struct Outbox<D: ReplicaLogic> {
    pub(super) commands: Vec<(Command, D::Slot)>,
    pub(super) barriers: Vec<D::Slot>,
}

impl<D: ReplicaLogic> Default for Outbox<D> {
    fn default() -> Self {
        Self { commands: Vec::new(), barriers: Vec::new() }
    }
}

impl<D: ReplicaLogic> Outbox<D> {
    /// Queues a command to be proposed; `slot` gets its outcome. Commands are applied in the order of these calls.
    pub fn propose(&mut self, command: Command, slot: D::Slot) {
        self.commands.push((command, slot));
    }

    /// Iterates over the proposed commands.
    #[cfg(test)]
    pub fn commands(&self) -> impl Iterator<Item = &Command> {
        self.commands.iter().map(|(command, _)| command)
    }

    /// Returns the proposed commands with their slots.
    #[cfg(test)]
    pub fn into_proposals(self) -> Vec<(Command, D::Slot)> {
        self.commands
    }

    /// Completes `slot` after a read-index round that begins after this call; all barriers of a turn share the round.
    pub fn barrier(&mut self, slot: D::Slot) {
        self.barriers.push(slot);
    }
}

//! Events that a Raft group sends to the owner of its state machine.
//!
//! A checkpoint is the serialized state of the state machine at one log index (Raft's snapshot). A `Stamp` holds the
//! record offsets and the highest timestamp that applying gave to one entry; the log stores it beside that entry.

use crate::{
    NodeId, Payload, ReplicaId,
    env::TaskGroup,
    log::{LogId, Stamp},
    machine::Damaged,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The owner of a group's state machine. Called on the group's thread, from Raft's tasks: an implementation only
/// enqueues and wakes.
pub trait Owner: Send + Sync + 'static {
    /// Receives one event of the group.
    fn event(&self, event: Event);

    /// Returns the task group that the owner runs in, so that Raft's tasks can join it.
    #[doc(hidden)]
    fn task_group(&self) -> Option<TaskGroup> {
        None
    }
}

/// An event of a Raft group.
#[derive(Debug)]
pub enum Event {
    /// Committed entries, to be applied in order and acknowledged with one stamp each. Dropping `done` fails this
    /// replica.
    Committed {
        /// Consecutive entries, bounded in bytes.
        entries: Vec<Committed>,
        /// Whether a log segment ends with the last entry. If so, the response must include the machine's state after
        /// that entry.
        checkpoint_after: bool,
        /// Channel for the response.
        done: oneshot::Sender<AppliedAnswer>,
    },
    /// A request for a checkpoint: the machine's state at the last applied entry.
    Checkpoint {
        /// Channel for the response; dropping it only skips this checkpoint.
        reply: oneshot::Sender<MachineState>,
    },
    /// A request to replace the state machine with a checkpoint.
    Restore {
        /// The serialized state to restore, as an earlier `MachineState` held it.
        machine: Bytes,
        /// The offset that the next record will get.
        offset: u64,
        /// The last entry that the checkpoint includes.
        last: LogId,
        /// Channel for the response; sending an error or dropping the channel fails this replica.
        done: oneshot::Sender<Result<(), Damaged>>,
    },
    /// A proposal got its log index and was passed to the log's writer; it may not be on disk yet.
    HandedOver {
        /// The `proposal` number that was passed to `Group::propose`.
        proposal: u64,
        /// The log index that the proposal got.
        index: u64,
    },
    /// All entries up to `index` are on this replica's disk.
    Flushed {
        /// Index of the last durable entry.
        index: u64,
    },
    /// A proposal will not be applied, or its outcome is unknown.
    Refused {
        /// The `proposal` number that was passed to `Group::propose`.
        proposal: u64,
        /// Why the proposal was rejected, which also determines whether it may still be applied.
        why: Refusal,
    },
    /// Role, term, leader, readiness or membership changed.
    Role(Role),
    /// This replica has failed and stopped: it no longer votes, acknowledges or applies entries.
    Failed {
        /// Description of the failure.
        why: String,
    },
}

/// A committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The entry's log index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The proposed bytes; empty for Raft's own entries (blank, membership).
    pub payload: Payload,
}

/// The response to [`Event::Committed`].
#[derive(Clone, Debug, Default)]
pub struct AppliedAnswer {
    /// The stamp (record offsets and highest timestamp) of each entry, in order.
    pub stamps: Vec<Stamp>,
    /// The machine's state after the last entry, if `checkpoint_after` asked for it.
    pub machine: Option<MachineState>,
}

/// The serialized state of a machine at some index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineState {
    /// The serialized state.
    pub machine: Bytes,
    /// The offset that the next record will get.
    pub offset: u64,
}

/// The reason why a proposal was rejected, or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The proposal is in no log: this replica does not lead, or not in the proposal's term.
    NotLeader {
        /// The leader, if known.
        hint: Option<(ReplicaId, NodeId)>,
    },
    /// The proposal is in no log: this replica leads, but its leader lease has expired or it is transferring
    /// leadership. Propose again after [`super::Group::barrier`].
    NotNow,
    /// The proposal was in the log of a leader that lost its role: it may or may not be applied later.
    Unknown,
    /// This replica has failed.
    Fatal,
}

/// A replica's view of its group: term, leader and members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// Highest term seen.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<(ReplicaId, NodeId)>,
    /// Whether this replica leads.
    pub leading: bool,
    /// Whether this replica leads and has applied the first entry of its term.
    pub ready: bool,
    /// All members, including those of an uncommitted change.
    pub members: BTreeMap<ReplicaId, Member>,
    /// Index of the entry that set the membership.
    pub members_at: u64,
}

/// A member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node that hosts the member.
    pub node: NodeId,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
}

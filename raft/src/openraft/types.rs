//! The types with which openraft is instantiated, and conversions to and from this crate's types.

use super::{apply::Applier, replica::UsageGuard, runtime::Runtime};
use crate::{
    NodeId, Payload, ReplicaId,
    group::{Event, Refusal},
    log,
};
use ::openraft::{
    EntryPayload, OptionalSend, RaftTypeConfig, alias,
    errors::{ClientWriteError, ForwardReason, ForwardToLeader},
    impls::{self, leader_id_std},
    raft::{ClientWriteResult, responder::Responder},
    vote::RaftTerm,
};
use std::{any::Any, fmt};

/// openraft's type parameters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = ();
    type NodeId = ReplicaId;
    type Node = NodeId;
    type Term = Term;
    type LeaderId = leader_id_std::LeaderId<Term, ReplicaId>;
    type Vote = impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = impls::ChangeMembers<ReplicaId, NodeId>;
    type Payload = EntryPayload<Proposal, Membership>;
    type Entry = alias::DefaultEntryOf<TypeConfig>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = ProposalResponder
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = anyerror::AnyError;
}

pub(crate) type Raft = ::openraft::Raft<TypeConfig, Applier>;
pub(super) type LogId = alias::LogIdOf<TypeConfig>;
pub(super) type Vote = alias::VoteOf<TypeConfig>;
pub(super) type Entry = alias::EntryOf<TypeConfig>;
pub(super) type EntryContent = alias::PayloadOf<TypeConfig>;
pub(super) type Membership = ::openraft::Membership<ReplicaId, NodeId>;
pub(super) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = alias::SnapshotOf<TypeConfig, log::Checkpoint>;

/// A term as openraft sees it: a whole one, or the earlier part of a [resumed](super::resumption) one. It holds twice the
/// term's number, less one for an earlier part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Term(u64);

impl Term {
    pub(super) fn new(number: u64) -> Self {
        Self(number.saturating_mul(2))
    }

    pub(super) fn earlier_part(number: u64) -> Self {
        Self(Self::new(number).0 - 1)
    }

    pub(super) fn number(self) -> u64 {
        self.0.div_ceil(2)
    }
}

impl RaftTerm for Term {
    fn next(&self) -> Self {
        Self::new(self.0 / 2 + 1)
    }

    fn as_u64(&self) -> Option<u64> {
        Some(self.number())
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number().fmt(f)
    }
}

/// Converts an id for encoding. An instance needs [`TermSplit::translate`](super::resumption::TermSplit::translate).
pub(super) fn to_openraft_log_id(id: log::LogId) -> LogId {
    LogId::new_term_index(Term::new(id.term), id.index)
}

pub(super) fn from_openraft_log_id(id: &LogId) -> log::LogId {
    log::LogId { term: id.leader_id.term.number(), index: id.index }
}

/// The application data of an openraft entry. It is empty in the entries that openraft reads back from the log for
/// applying.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Proposal {
    /// The proposed bytes.
    pub(super) payload: Payload,
    /// The number that the caller of `Group::propose` chose for the proposal; set only on the replica that proposed it.
    pub(super) id: Option<u64>,
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} B", self.payload.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The responder of one proposal: it sends `Event::Refused` to the owner of the state machine unless the proposal is
/// applied.
pub(crate) struct ProposalResponder {
    shared: UsageGuard,
    proposal: u64,
    completed: bool,
}

impl ProposalResponder {
    pub(super) fn new(shared: UsageGuard, proposal: u64) -> Self {
        ProposalResponder { shared, proposal, completed: false }
    }

    fn reject(&mut self, reason: Refusal) {
        self.completed = true;
        self.shared.owner.event(Event::Refused { proposal: self.proposal, why: reason });
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for ProposalResponder {
    fn on_complete(mut self, result: T) {
        self.completed = true;
        match (&result as &dyn Any).downcast_ref::<ClientWriteResult<TypeConfig>>() {
            Some(Ok(_)) => {}
            Some(Err(error)) => self.reject(rejection_reason(error)),
            None => debug_assert!(false, "a proposal's responder must be completed with a `ClientWriteResult`"),
        }
    }
}

impl Drop for ProposalResponder {
    fn drop(&mut self) {
        // Raft stopped while the proposal was pending: it may be in the log.
        if !self.completed {
            self.reject(Refusal::Unknown);
        }
    }
}

fn rejection_reason(error: &ClientWriteError<TypeConfig>) -> Refusal {
    match error {
        ClientWriteError::ForwardToLeader(forward) => match forward.reason {
            ForwardReason::NotLeader => Refusal::NotLeader { hint: leader_hint(forward) },
            ForwardReason::LeadershipTransfer | ForwardReason::LeaseExpired => Refusal::NotNow,
        },
        ClientWriteError::LogEntryDiscarded(_) => Refusal::Unknown,
        ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => Refusal::NotNow,
    }
}

/// Extracts the leader hint from an openraft error.
pub(super) fn leader_hint(forward: &ForwardToLeader<TypeConfig>) -> Option<(ReplicaId, NodeId)> {
    Some((forward.leader_id?, forward.leader_node?))
}

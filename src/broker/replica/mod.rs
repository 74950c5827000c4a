//! The common core of all replicated actors: a [`Replica`] around a state machine, the leader and follower actors that
//! hold the replica, and the proposal queue in front of Raft.
//!
//! ```text
//!  requests ─▶ mailbox ─────────┐                         ┌─▶ watermarks ─▶ acks ─▶ wake-ups ─▶ done
//!  Raft's events ─▶ EventQueue ─┴▶ Turn: apply, decide ───┤
//!                                                         └─▶ one proposal (term, n), if none waits for the log
//! ```
//! A [`ReplicaLogic`] (partition, coordinator, controller) supplies the machine and its specific behaviour.
//!
//! A *turn* is one pass of the actor over its pending events and requests. A *barrier* is a read-index round, in which
//! a quorum confirms that this replica still leads. *Watermarks* are the positions published to readers, such as the
//! high watermark. An *arbiter* is a thread that runs actors.
//!
//! **Invariants**
//! - A replica is held by exactly one actor: `LeaderActor` for one term, or the follower. A change of role
//!   hands it over on the same arbiter; the state of a term is dropped with its leader actor.
//! - Everything is decided in apply: an entry takes effect only if its proposal number `n` is the next of its term
//!   ([`ProposalSequence`]). Skipped or rejected proposals are proposed again in order, after the outcomes of all
//!   others are known.
//! - At most one proposal per Raft group is not yet handed to the log.
//! - Raft's events survive a change of actor: their queue belongs to the replica.
//! - A replica that has resigned does not lead again in the same term: its proposal numbers would repeat.
//! - The node is notified of every failure of the actor: a replica without an actor would silently stall Raft.

mod actors;
mod address;
mod events;
mod follower;
mod leader;
mod leaders;
mod logic;
mod observe;
mod proposals;
mod sequence;
#[cfg(test)]
mod tests;
mod turn;

pub use address::{ActorAddress, Envelope};
pub use events::EventQueue;
pub use leaders::{Leader, Leaders};
pub use logic::{AppliedEntry, EntryAnnotation, Outbox, Outcome, RaftStatus, ReplicaLogic};
pub use proposals::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX};
pub use sequence::ProposalSequence;

use crate::runtime::{Env, Wake};
use actors::ActorSequence;
use follower::FollowerActor;
use highwater_raft::{
    GroupId, Payload, ReplicaId,
    group::{BarrierError, Group},
};
use std::{
    future::Future,
    pin::Pin,
    rc::Rc,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::sync::watch;

/// The operations of a Raft group that the proposal queue needs.
pub trait Consensus: Send + Sync + 'static {
    /// Proposes an entry for `term`; the outcome comes as events under the number `proposal`. See [`Group::propose`].
    fn propose(&self, proposal: u64, term: u64, payload: Payload);
    /// Confirms with a quorum that this replica still leads, and waits until earlier commits are applied. See
    /// [`Group::barrier`].
    fn barrier(&self) -> Pin<Box<dyn Future<Output = Result<u64, BarrierError>> + Send>>;
    /// Returns the network's share of the time that a commit takes, if it is known.
    fn round_trip(&self) -> Option<Duration> {
        None
    }
}

impl Consensus for Group {
    fn propose(&self, proposal: u64, term: u64, payload: Payload) {
        Group::propose(self, proposal, term, payload);
    }

    fn barrier(&self) -> Pin<Box<dyn Future<Output = Result<u64, BarrierError>> + Send>> {
        let group = self.clone();
        Box::pin(async move { group.barrier().await })
    }

    fn round_trip(&self) -> Option<Duration> {
        Group::round_trip(self)
    }
}

/// A callback that gets the reason for a replica's failure: a panic in the replica's turn, or a failure of Raft.
pub type OnFailed = Rc<dyn Fn(String)>;

/// This node's replica of a Raft group, above Raft itself: the state machine, the logic around it, and its role.
pub struct Replica<D: ReplicaLogic> {
    logic: D,
    machine: D::Machine,
    sequence: ProposalSequence,
    status: RaftStatus,
    /// Whether Raft considers this replica a ready leader: the first entry of the term is applied.
    raft_ready: bool,
    /// The term in which this replica, as leader, cannot reach a majority of the voters; `None` while it can.
    isolated_in_term: Option<u64>,
    /// The term in which this replica acts as a follower although Raft may still consider it the leader.
    resigned_term: Option<u64>,
    next_proposal_id: u64,
    /// The number of barrier rounds started, over all terms.
    barrier_rounds: u64,
    stopped: bool,
    events: Arc<EventQueue>,
    wake: Wake,
    actors: ActorSequence,
    address: ActorAddress<D::Request>,
    consensus: Arc<OnceLock<Arc<dyn Consensus>>>,
    env: Env,
    identity: ReplicaIdentity,
    /// Dropped with the replica, which ends [`ReplicaHandle::stopped`].
    _running: watch::Sender<()>,
}

/// The start-up parameters of a replica.
#[derive(Clone)]
pub struct ReplicaIdentity {
    /// The replica's Raft group.
    pub group: GroupId,
    /// The replica's id.
    pub replica: ReplicaId,
    /// The table in which the replica records its group's leader.
    pub leaders: Leaders,
    /// The callback for the replica's failure.
    pub on_failed: OnFailed,
}

/// The node's handle to a replica.
#[derive(Clone)]
pub struct ReplicaHandle {
    events: Arc<EventQueue>,
    consensus: Arc<OnceLock<Arc<dyn Consensus>>>,
    running: watch::Receiver<()>,
}

impl ReplicaHandle {
    /// Returns the receiver of Raft's events, to pass to `RaftHost::open`.
    pub fn event_queue(&self) -> Arc<EventQueue> {
        self.events.clone()
    }

    /// Gives the replica its Raft group, once `RaftHost::open` has returned.
    pub fn set_consensus(&self, consensus: Arc<dyn Consensus>) {
        assert!(self.consensus.set(consensus).is_ok(), "a replica must be opened only once");
        self.events.push(events::ReplicaEvent::Opened);
    }

    /// Notifies the leader of `term` that the node has lost (`isolated`) or regained contact with a majority of the
    /// voters.
    pub fn set_isolated(&self, term: u64, isolated: bool) {
        self.events.push(events::ReplicaEvent::Isolated { term, isolated });
    }

    /// Makes the leader of `term` act as a follower for the rest of that term: waiting and new requests are told to find
    /// another leader. The caller must also have Raft end the term ([`Group::resign`]).
    pub fn resign(&self, term: u64) {
        self.events.push(events::ReplicaEvent::Resign { term });
    }

    /// Stops the replica's actor once it has handled the events that are queued; pending requests get a response.
    pub fn close(&self) {
        self.events.push(events::ReplicaEvent::Close);
    }

    /// Waits until the replica's actor has stopped. Until then it may publish state, so a replica that succeeds it must
    /// not start earlier.
    pub async fn stopped(&self) {
        // Nothing is ever sent, so this returns when the sender is dropped.
        let _ = self.running.clone().changed().await;
    }
}

/// Starts the actor of a replica on the current arbiter, as a follower that waits for Raft to restore its machine from
/// a checkpoint.
pub fn start<D: ReplicaLogic>(
    env: &Env,
    address: ActorAddress<D::Request>,
    logic: D,
    identity: ReplicaIdentity,
) -> ReplicaHandle {
    let wake = Wake::default();
    let (actors, tasks) = ActorSequence::spawn(env);
    let events = Arc::new(EventQueue::new(wake.clone(), tasks));
    let consensus = Arc::default();
    let (running_sender, running) = watch::channel(());
    let replica_handle = ReplicaHandle { events: events.clone(), consensus: Arc::clone(&consensus), running };

    let replica = Replica {
        logic,
        machine: D::Machine::default(),
        sequence: ProposalSequence::default(),
        status: RaftStatus::default(),
        raft_ready: false,
        isolated_in_term: None,
        resigned_term: None,
        next_proposal_id: 0,
        barrier_rounds: 0,
        stopped: false,
        events,
        wake,
        actors,
        address,
        consensus,
        env: env.clone(),
        identity,
        _running: running_sender,
    };

    FollowerActor::start(replica);
    replica_handle
}

//! Runtime support for actors, on top of actix: arbiters (actor threads), turns (passes in which an actor does all its
//! pending work), byte permits (memory limits of requests), reply slots (one-shot reply channels), a node's lifecycle
//! phases, the loops of background work, and the trait for requests to other nodes.
//!
//! **Invariants**
//! - A request that carries a [`ReplySlot`] always gets a response: from its handler, or from the slot's `Drop`.
//! - Memory of requests is bounded by [`BytePool`]s, never by the length of a mailbox.
//! - At most one [`Turn`] per actor is pending ([`Wake`]), and between two of them the thread's other actors run.
//! - A node's essential tasks never end unreported ([`catch_panic`], [`restart_on_panic`], [`run_critical`],
//!   [`Arbiters::on_unexpected_exit`]).
//!
//! Out of scope: the work done in a turn (`replica/`), and the listeners (`gateway/`).

mod arbiters;
mod background;
mod fairness;
mod peer_client;
mod permit;
mod phase;
mod reload;
mod slot;
mod wake;

pub(crate) use arbiters::create_task;
pub use arbiters::{Arbiters, ArbitersError, start};
pub use background::{Background, FailingWork, Period, RoundResult, Work};
pub use fairness::{Claim, Evicted, is_slow_transfer};
#[cfg(any(test, feature = "testing"))]
pub use highwater_raft::env::supervisor::testing;
pub use highwater_raft::env::{
    Env, TaskSet,
    supervisor::{catch_panic, panic_message, restart_on_panic, run_critical},
};
pub use highwater_raft::transport::delays::Delays;
pub use peer_client::{PeerClient, PeerClientError, Service};
pub use permit::{BytePermit, BytePool, PoolFull};
pub use phase::{Phase, PhaseTracker};
pub use reload::Reload;
pub use slot::{LostResponse, ReplySlot};
pub use wake::{Turn, Wake};

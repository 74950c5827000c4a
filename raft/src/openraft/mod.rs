//! The adapter to openraft, which no other module names. openraft decides commits and the outcome of elections; this
//! module decides when to elect, how appends are sent and how state is stored.
//!
//! ```text
//! RaftHost ─▶ RaftNode ─┬─ Replica ─ proposer ─▶ ╔══════════╗ ─▶ LogStore      ─▶ log::Group
//!                       │   │        driver   ─▶ ║ openraft ║ ─▶ Applier       ─▶ Owner
//!  transport::Rpc ─▶ Demux ─┴─ inbound ────────▶ ╚══════════╝ ─▶ ReplicaClient ─▶ transport::Rpc
//! ```
//!
//! **Invariant:** openraft's node id is a [`ReplicaId`](crate::ReplicaId); its node is the [`NodeId`](crate::NodeId)
//! where that replica lives. Nothing creates a replica because of a message.
//! **Invariant:** `IOFlushed` fires only after `fdatasync`, and so does the return of `save_vote` for a new candidate.
//! **Invariant:** openraft's timers are off, and no read relies on a lease. So nodes may differ in their timing.
//!
//! An idle replica may be unloaded: it then has no openraft instance (`lifecycle.rs`).

mod apply;
mod codec;
mod commit_hold;
mod completions;
mod driver;
mod election_backoff;
mod followers;
mod full_nodes;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod heartbeat_history;
mod idleness;
mod instance;
mod lifecycle;
mod load_window;
mod mailbox;
mod members;
mod mpsc;
mod network;
mod node;
mod operations;
mod proposer;
mod rate_limiter;
mod recovery;
mod replica;
mod residency;
mod resumption;
mod rounds;
mod runtime;
mod serve;
mod store;
mod stream;
mod types;
mod watch;

pub use members::{MemberChange, Members};
pub(crate) use node::RaftNode;
pub(crate) use proposer::QueuedProposal;
pub use rate_limiter::MoveLimit;
pub use recovery::TERMS_PER_ERA;
pub(crate) use replica::Replica;

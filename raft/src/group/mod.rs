//! Groups as the broker sees them: a [`RaftHost`] per node, a [`Group`] per replica hosted there, and an [`Owner`] per
//! group that receives the group's [`Event`]s. Nothing here is generic over the state machine, and no type of
//! openraft shows.
//!
//! ```text
//!  Group::propose ─▶ FIFO ─▶ Raft ─▶ HandedOver ─▶ Flushed ─▶ Committed { entries, done } ─▶ owner applies ─▶ done
//!                             └────▶ Refused (in the order of proposals, before any later outcome)
//! ```
//!
//! **Invariant:** `Committed` comes in index order, one batch at a time: the next only after the previous batch's
//! `done` has been sent.
//! **Invariant:** `HandedOver` and `Refused` of one group come in the order of its proposals.
//! **Invariant:** a rejected proposal is in no log, unless the reason is [`Refusal::Unknown`].
//! **Invariant:** all tasks of a group run on the runtime on which [`RaftHost::open`] was called.

#[doc(hidden)]
pub use crate::released::group::*;

mod error;
mod event;
mod handle;
mod host;
#[cfg(test)]
mod tests;

pub use crate::openraft::MoveLimit;
pub use crate::openraft::TERMS_PER_ERA;
pub use crate::openraft::{MemberChange, Members};
pub use error::{BarrierError, ChangeError, OpenError, RequestError, TransferError};
pub use event::{AppliedAnswer, Committed, Event, MachineState, Member, Owner, Refusal, Role};
pub use handle::Group;
pub use host::{Arbiters, HostOptions, RaftHost, Server, Timing};

//! A partition: a replicated log of record batches, its watermarks, and the readers that wait for them.
//!
//! Entry points: [`Handle`] for client sessions; `machine` for the replicated state machine.
//!
//! **Invariant:** nothing above the high watermark is served.

mod actor;
mod directory;
mod error;
mod handle;
mod injected_bugs;
pub mod machine;
mod marks;
mod observe;
mod queue;
mod serve;
mod tail;
mod waiters;

pub use directory::Partitions;
pub use error::{FetchError, ProduceError, Unavailable};
pub use handle::{Found, Handle, Park, PartitionContext, Produce, Produced, Read, Served};
pub use marks::{Marks, Role};
pub use queue::{Burying, Grant, Watch};
pub(crate) use queue::{Packed, time_in};
pub use tail::{TailBudget, TailLog};
pub use waiters::{Waiter, Waiters, WakeAt, WakeTarget, Wakeup, Why};

pub use crate::released::node::partition::*;

#[cfg(any(test, feature = "testing"))]
pub(crate) use serve::fuzz as fuzz_notes;

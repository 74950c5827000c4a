//! A partition: a replicated log of record batches, its watermarks, and the readers that wait for them.
//!
//! Entry points: [`Handle`] for client sessions; `machine` for the replicated state machine.
//!
//! **Invariant:** nothing above the high watermark is served.

mod actor;
pub mod archive;
mod committed;
mod dedup;
mod directory;
mod error;
pub(crate) mod handle;
mod injected_bugs;
pub mod machine;
mod mirror;
pub(crate) mod observe;
mod recency;
mod restore;
mod scans;
pub(crate) mod serve;
pub mod set_aside;
mod tail;
mod transactions;
mod waiters;
mod watermarks;

pub(crate) use actor::{PartitionLogic, PendingRequest};
pub(crate) use committed::with_gaps;
pub(crate) use dedup::{IdRequest, IdUse};
pub use directory::Partitions;
pub use error::{FetchError, ProduceError, Unavailable};
pub use handle::{Handle, ParkRequest, PartitionContext, Produce, Produced, ReadResult, ResolvedOffset, ServedBatch};
pub use recency::Recency;
pub(crate) use restore::RestoreStep;
pub use scans::{Scan, Scans};
pub use tail::{TailBudget, TailCache};
pub use waiters::{Waiter, Waiters, WakeAt, WakeReason, WakeTarget, Wakeup};
pub use watermarks::{Role, Watermarks};

#[cfg(any(test, feature = "testing"))]
pub use serve::fuzz as fuzz_notes;

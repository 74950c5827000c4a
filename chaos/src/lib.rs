//! Deterministic simulation of Highwater clusters: the product's own code runs in virtual time under a seeded fault
//! schedule. The workloads, the history and its checker are those of `highwater chaos`, in [`highwater_harness`]
//! and [`highwater_checker`].

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test fails by panicking"))]
#![forbid(unsafe_code)]

pub mod age;
// The tests of `injected_bugs` inject no bug, so they also run without the feature.
#[cfg(any(test, feature = "injected-bugs"))]
pub mod injected_bugs;
pub mod observe;
pub mod rehearsal;
pub mod scripted_kafka;
pub mod sim;
pub mod soak;

pub use highwater_checker::{self as checker, history};
use highwater_harness::{jobs, workload};
pub use highwater_harness::{jobs::QueueWorkload, real};

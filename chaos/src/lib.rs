//! Chaos testing for Highwater: injects faults into simulated and real clusters, records what clients saw in a history, and checks that
//! history for violated guarantees (anomalies).
//!
//! ```text
//! sim  ─┐                                 ┌─▶ anomalies, with evidence
//!       ├─ workload ─▶ history ─▶ checker ┤
//! real ─┘   + faults                      └─▶ one line of verdict
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test fails by panicking"))]
#![deny(unsafe_code)]

pub mod checker;
// The tests of `controls` need no planted bug, so they also run without the `injected-bugs` feature.
#[cfg(any(test, feature = "injected-bugs"))]
pub mod controls;
pub mod history;
mod jobs;
pub mod observe;
pub mod real;
pub mod sim;
pub mod soak;
mod workload;

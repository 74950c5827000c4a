//! Chaos tests: a workload runs while faults are injected, everything that clients observe goes into a history, and a
//! checker searches the history for violated guarantees (anomalies).
//!
//! ```text
//! workload + faults ─▶ history ─▶ checker ─▶ anomalies with evidence, and a one-line verdict
//! ```
//!
//! [`real`] does this on real processes, as `highwater chaos`. The `highwater-chaos` crate uses the same workloads,
//! history and checker in a deterministic simulation.
//!
//! **Owns:** the workloads, the recorder of nodes' events, and the faults on real nodes.
//!
//! **May use:** `highwater-checker`, the client, and the config of a node. It runs nodes only as processes.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
// The only exceptions are system calls that inject faults.
#![deny(unsafe_code)]

pub mod health;
pub mod jobs;
pub mod real;
pub mod recorder;
pub mod transactions;
pub mod workload;

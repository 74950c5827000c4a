//! Clusters under faults, and the tools that inject them.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod archive;
mod corpora;
mod dedup;
mod mirrors;
mod processes;
mod queues;
mod real;
mod simulated;
mod simulator;
mod upkeep;

//! Work queues under simulated faults.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use highwater::types::QueueMode;
use highwater_chaos::{
    checker::jobs_done,
    sim::{self, Options},
};

fn storm(seed: u64, mode: QueueMode) {
    let outcome = sim::run(&Options { queue: Some(mode), seconds: 6, ..Options::new(seed) }).unwrap();
    let good = outcome.verdict.is_clean() && outcome.stuck.is_none() && outcome.failures.is_empty();
    let lines: Vec<_> = outcome.verdict.lines().collect();
    assert!(good, "seed {seed}, {mode}: {:?} {:?} {lines:?}", outcome.stuck, outcome.failures);
    assert!(jobs_done(&outcome.history.events) > 20, "seed {seed}, {mode}: {}", jobs_done(&outcome.history.events));
}

/// Simulates seed 1, or the range in `HIGHWATER_SEEDS`, such as `100..120`.
fn storms(mode: QueueMode) {
    let seeds = std::env::var("HIGHWATER_SEEDS").unwrap_or_else(|_| "1..2".into());
    let (first, end) = seeds.split_once("..").unwrap();
    (first.parse().unwrap()..end.parse().unwrap()).for_each(|seed| storm(seed, mode));
}

#[test]
fn keyed_jobs_are_done_or_dead_once_whatever_happens_to_nodes() {
    storms(QueueMode::Keyed);
}

#[test]
fn jobs_in_any_order_are_done_or_dead_once_whatever_happens_to_nodes() {
    storms(QueueMode::Any);
}

//! The size of the searches in tests.
//!
//! Without `HIGHWATER_EFFORT`, each search has the small size of `cargo test`. With `HIGHWATER_EFFORT=N`, it has N
//! times the size of `tests/run full`. `HIGHWATER_SEEDS=FIRST..END` selects the seeds of a search.

use std::{env, ops::Range};

fn effort() -> Option<u64> {
    let effort = env::var("HIGHWATER_EFFORT").ok()?.parse().ok().filter(|effort| *effort > 0);
    Some(effort.expect("HIGHWATER_EFFORT must be a positive integer"))
}

/// Whether a search tries all of its cases instead of a sample.
pub fn is_exhaustive() -> bool {
    effort().is_some()
}

/// Returns the size of a search: `usual`, or `full` times the effort.
pub fn size(usual: u64, full: u64) -> u64 {
    effort().map_or(usual, |effort| full * effort)
}

/// Returns the seeds that the caller has selected.
///
/// # Panics
///
/// If the range is malformed or empty.
pub fn chosen_seeds() -> Option<Range<u64>> {
    let text = env::var("HIGHWATER_SEEDS").ok()?;
    let seeds = text.split_once("..").and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
    Some(seeds.filter(|seeds| !seeds.is_empty()).expect("HIGHWATER_SEEDS must be a range such as 100..120"))
}

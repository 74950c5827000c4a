//! Compaction: removes each record that a later one with the same key supersedes, and old tombstones.
//!
//! A leader works in *rounds*. It maps the keys of the *dirty* records, which no round has seen yet, and then copies
//! all records that survive into chunks (`machine::compaction`), from the log start upwards. The chunks go through the
//! Raft log, so replicas have the same records, and catch up, move and are repaired as they always do. A tiered topic
//! gets objects instead (`output`).
//!
//! **Invariants**
//! - Below the compacted end, no two records have the same key. Each chunk preserves this, so a round may stop anywhere.
//! - The last batch below the last stable offset keeps its last offset, so every read finds a batch.

mod age;
mod key_map;
mod output;
mod plan;
mod read;
mod rebuild;
mod rewrite;
mod round;
#[cfg(test)]
mod tests;

pub(crate) use age::AgeSearches;
pub use output::Destination;
pub(crate) use plan::Checks;
pub(crate) use read::Inspection;
pub use round::{Compactor, RoundError};

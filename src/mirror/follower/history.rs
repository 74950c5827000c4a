//! Copies the records that a side topic shares with the source into the side topic's successor, within this cluster.
//!
//! A partition may stop before it has them all. The source then supplies the rest, and the side topic keeps its own.

use super::{Follower, partition::Fetches};
use crate::source::FetchedPartition;
use highwater_broker::controller::machine::Metadata;
use highwater_protocol::batch;

/// The bytes of a batch's leader epoch.
const EPOCH_BYTES: std::ops::Range<usize> = 12..16;

/// Reduces a response of the side topic to the shared records from `offset` to `shared_end`. Returns `false` if the side
/// topic cannot supply those.
pub(super) fn keep_shared(fetched: &mut FetchedPartition, offset: u64, shared_end: u64) -> bool {
    // Compaction may have removed shared records in favour of later ones.
    let compacted_end = fetched.comparison.as_ref().map_or(0, |comparison| comparison.compacted_end);
    if fetched.log_start >= shared_end || compacted_end > shared_end || fetched.end <= offset {
        return false;
    }

    let received = std::mem::take(&mut fetched.records);
    let mut shared = Vec::with_capacity(received.len());
    let batches = batch::split_trusted(received.clone()).map_while(Result::ok);
    for batch in batches.take_while(|batch| batch.offsets().end <= shared_end) {
        let position = shared.len();
        shared.extend_from_slice(batch.bytes());
        // The side topic's leader epochs are not the source's.
        shared[position..][EPOCH_BYTES].copy_from_slice(&(-1_i32).to_be_bytes());
    }

    let is_usable = received.is_empty() || !shared.is_empty();
    (fetched.records, fetched.end) = (shared.into(), shared_end);
    is_usable
}

impl Follower {
    /// Whether the partition has all that it can get from its side topic.
    pub(super) fn has_history(&self, fetches: &Fetches, metadata: &Metadata) -> bool {
        self.shared_end.is_some_and(|end| {
            fetches.is_history_exhausted
                || self.handle.watermarks().high_watermark >= end
                || metadata.topic(self.source_id).is_none()
        })
    }
}

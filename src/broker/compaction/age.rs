//! The search for the first record that was appended at or after a given time, which retention, expiry and compaction
//! repeat every few seconds. Its results are remembered, so that an idle partition causes no reads.

use super::read::Location;
use crate::partition::{
    FetchError, Handle,
    machine::{archive::Object, compaction::TimedBatch},
};
use highwater_raft::{
    log::{Applied, Entry, ReadError},
    machine::stamp_ms,
};
use highwater_util::ArchiveBug;
use parking_lot::Mutex;
use std::{ops::RangeInclusive, time::Duration};

/// Number of results that a partition remembers: one for each of the periods that are in use.
const RESULTS_MAX: usize = 4;
/// A search that has read an object is repeated only once its cut-off time has moved by this part of the period.
const OBJECT_SEARCHES_PER_PERIOD: u64 = 100;
/// The longest wait for the bucket. A search that gets no response keeps the whole object.
const OBJECT_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The latest results of a partition's searches.
#[derive(Default)]
pub(crate) struct AgeSearches(Mutex<Vec<SearchResult>>);

struct SearchResult {
    /// The cut-off times that have this result.
    cutoffs_ms: RangeInclusive<u64>,
    log_start: u64,
    offset: Option<u64>,
    /// The high watermark before the search. Without an `offset`, a later record changes the result.
    end: u64,
}

impl Handle {
    /// Returns the offset of the first record that was appended at or after `cutoff_ms`, or of the gap before it.
    /// Damaged records count as such, unless a later record is older.
    pub async fn first_appended_since(&self, cutoff_ms: u64) -> Result<Option<u64>, FetchError> {
        let stored = self.first_stored_since(cutoff_ms).await?;
        let copied_end = self.append_times().end_before(cutoff_ms);
        Ok(stored.map(|offset| offset.max(copied_end)).filter(|_| copied_end < self.watermarks().high_watermark))
    }

    /// Searches by the times at which this cluster has stored the records.
    async fn first_stored_since(&self, cutoff_ms: u64) -> Result<Option<u64>, FetchError> {
        let watermarks = self.watermarks();
        let (log_start, end) = (watermarks.log_start, watermarks.high_watermark);
        let results = &self.shared().age_searches.0;
        let is_current = |it: &SearchResult| match it.offset {
            Some(offset) => it.log_start == log_start || offset >= log_start,
            None => it.log_start == log_start && it.end == end,
        };
        if let Some(result) = results.lock().iter().find(|it| is_current(it) && it.cutoffs_ms.contains(&cutoff_ms)) {
            return Ok(result.offset);
        }
        if log_start == end {
            return Ok(None);
        }

        // The timestamp is published before the watermarks.
        let is_all_older = self.last_applied_timestamp_ms() < cutoff_ms;
        // The log learns of applied entries a moment after the watermarks do.
        let is_final = is_all_older || self.log().is_ok_and(|log| log.applied() == log.last());
        let found = if is_all_older { None } else { self.search_by_age(cutoff_ms).await? };
        let offset = found.map(|(offset, _)| offset);
        let last_cutoff_ms = found.map_or(if is_final { u64::MAX } else { cutoff_ms }, |(_, appended_ms)| appended_ms);

        let mut results = results.lock();
        results.retain(|it| is_current(it) && it.offset != offset);
        results.truncate(RESULTS_MAX - 1);
        results.insert(0, SearchResult { cutoffs_ms: cutoff_ms..=last_cutoff_ms, log_start, offset, end });
        Ok(offset)
    }

    /// Returns the offset, and the latest cut-off time that is known to have the same result.
    async fn search_by_age(&self, cutoff_ms: u64) -> Result<Option<(u64, u64)>, FetchError> {
        let log = self.log()?;
        // The earliest time of the recent entries that the search has met.
        let earliest_ms = Mutex::new(None::<u64>);
        let is_recent = |entry: &Entry| {
            let ms = stamp_ms(&entry.payload).unwrap_or(cutoff_ms);
            let mut earliest_ms = earliest_ms.lock();
            *earliest_ms = earliest_ms.iter().copied().chain(Some(ms).filter(|ms| *ms >= cutoff_ms)).min();
            ms >= cutoff_ms
        };
        let with_time = |offset| (offset, earliest_ms.lock().unwrap_or(cutoff_ms));
        if self.is_plain() || ArchiveBug::RetentionIgnoresArchive.is_injected() {
            let start = log.start_offset();
            let found =
                log.first_kept(is_recent).await.map_err(|error| FetchError::Io { reason: error.to_string() })?;
            // The log may begin after records that were evicted meanwhile, or that a repair has left in the bucket.
            let is_complete = self.is_plain() && start <= self.watermarks().log_start;
            if is_complete || ArchiveBug::RetentionIgnoresArchive.is_injected() {
                return Ok(found.map(with_time));
            }
        }

        let start = match self.locate(0, move |_, appended_ms| appended_ms >= cutoff_ms).await?.1 {
            Location::Object(start, object) => return Ok(Some(self.search_object(object, start, cutoff_ms).await)),
            Location::Chunk(start, _) => {
                let batches = match self.read_timed(start, 0).await {
                    Err(FetchError::Corrupt { .. }) => Vec::new(),
                    other => other?,
                };
                return Ok(Some(first_since(&batches, start, cutoff_ms)));
            }
            Location::Dirty(start) => start,
        };

        // A search by index would read all chunks that lie between the records.
        let mut unknown = start..self.watermarks().high_watermark;
        let mut found = None;
        while !unknown.is_empty() {
            let probe = unknown.start.midpoint(unknown.end - 1);
            let entries = match log.read_applied(probe, 1).await {
                Err(ReadError::Damaged { .. } | ReadError::BelowStart { .. }) => Vec::new(),
                other => other.map_err(|error| FetchError::Io { reason: error.to_string() })?,
            };
            match entries.first() {
                Some(Applied { entry, stamp }) if !is_recent(entry) => unknown.start = stamp.offset_end,
                // An entry that the log does not know as applied yet is recent too.
                recent => {
                    unknown.end = recent.map_or(probe, |applied| applied.stamp.offset.clamp(start, probe));
                    found = Some(unknown.end);
                }
            }
        }
        Ok(found.map(with_time))
    }

    async fn search_object(&self, object: Object, start: u64, cutoff_ms: u64) -> (u64, u64) {
        if object.oldest_ms >= cutoff_ms {
            return (start, object.oldest_ms);
        }

        let search = async {
            let start = self.find_block(object, start, |_, newest_ms| newest_ms >= cutoff_ms).await.ok()??;
            let (batches, _) = self.read_object(object, start, usize::MAX).await.ok()??;
            Some(first_since(&batches, start, cutoff_ms))
        };
        let found = tokio::time::timeout(OBJECT_SEARCH_TIMEOUT, search).await.ok().flatten();
        let (offset, appended_ms) = found.unwrap_or((start, cutoff_ms));
        let delay_ms = self.last_applied_timestamp_ms().saturating_sub(cutoff_ms) / OBJECT_SEARCHES_PER_PERIOD;
        (offset, appended_ms.max(cutoff_ms + delay_ms))
    }
}

/// Searches batches that were read from `start` on.
fn first_since(batches: &[TimedBatch], start: u64, cutoff_ms: u64) -> (u64, u64) {
    let Some(first) = batches.iter().position(|timed| timed.appended_ms >= cutoff_ms) else {
        return (start, cutoff_ms);
    };
    // A log start that passed the gap would reset the consumers in it, although they have missed nothing.
    let gap_start = batches[..first].last().map_or(start, |older| older.offsets().end);
    (gap_start, batches[first].appended_ms)
}

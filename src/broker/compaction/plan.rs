//! Decides when a partition needs a round, and how far retention by size reaches into a compacted log.

use super::round::Round;
use crate::partition::{
    FetchError, Handle,
    machine::{PartitionMachine, archive::Object},
};
use highwater_protocol::{clock, limits, types::cleanup::CompactionSettings};
use std::ops::Range;
use tokio::time::Instant;

/// The size of the dirty records is estimated from this many reads, of this many bytes each.
const SAMPLES: u64 = 4;
const SAMPLE_BYTES: usize = 32 << 10;
/// The number of ranges that the checks of one partition sample: three for a round, one for a queue, one for retention.
const SAMPLED_RANGES: usize = 5;
/// The most estimates in the search for the start of the head. Two are enough if records have similar sizes.
const HEAD_ESTIMATES_MAX: usize = 24;
/// The size of unsettled records below which their queue is not reported, in bytes.
const HELD_BYTES_REPORTED_MIN: u64 = 64 << 20;

/// A summary of a partition's machine.
struct Extent {
    sequence: u64,
    log_start: u64,
    /// The offsets that no round has seen.
    dirty: Range<u64>,
    limit: u64,
    last_stable: u64,
    clean_bytes: u64,
    /// The time by which all tombstones that can be removed had been compacted.
    tombstones_ms: Option<u64>,
    /// The offset that the compacted end must pass before the entries of all present chunks can be deleted.
    chunks_after: Option<u64>,
}

/// What a replica keeps between checks, so that those of an idle partition read nothing and log nothing.
#[derive(Default)]
pub(crate) struct Checks {
    /// The latest samples of ranges of offsets, oldest first. Dirty records never change.
    samples: Vec<(Range<u64>, Sample)>,
    /// The last search for the start of the head: its offsets and bytes, and its result.
    head: Option<((Range<u64>, u64), u64)>,
    /// Whether a queue held compaction back at the last check.
    pub(super) was_held_back: bool,
    /// Whether the last round left dirty records for lack of memory.
    pub(super) is_incomplete: bool,
    /// The dirty offsets of the last round that changed nothing, because they end within their first batch.
    pub(super) fruitless: Range<u64>,
}

/// What a few reads tell about dirty records.
#[derive(Clone, Copy)]
struct Sample {
    bytes: u64,
    /// Their size if all were like those of the read with the smallest ones.
    bytes_min: u64,
    /// When the first was appended.
    oldest_ms: Option<u64>,
}

impl Extent {
    fn of(machine: &PartitionMachine) -> Self {
        let compaction = machine.compaction();
        let chunks = || compaction.chunks_from(0).map(|(_, chunk)| chunk);
        let objects = || machine.archive().evicted_from(0).map(|(_, it)| it).filter(|it| it.compacted_ms.is_some());
        let archived_tombstones_ms = objects().filter(|it| it.has_tombstones).filter_map(|it| it.compacted_ms);
        Self {
            sequence: compaction.next_sequence(),
            log_start: machine.log_start(),
            dirty: machine.compacted_end().max(machine.log_start())..machine.next_offset(),
            limit: machine.compaction_limit(),
            last_stable: machine.last_stable(),
            clean_bytes: chunks().map(|chunk| chunk.bytes).chain(objects().map(|object| object.bytes)).sum(),
            tombstones_ms: chunks().filter_map(|chunk| chunk.tombstones_ms).chain(archived_tombstones_ms).max(),
            chunks_after: chunks().map(|chunk| chunk.after_offset).max(),
        }
    }
}

impl Handle {
    /// Returns the round that is due, if any. Without `now_ms`, nothing depends on time but the minimum lag, which then
    /// holds back all records. The records from the offset `kept_from` on stay as they are.
    pub(super) async fn plan_round(
        &self,
        settings: &CompactionSettings,
        now_ms: Option<u64>,
        kept_from: u64,
    ) -> Result<Option<Round>, FetchError> {
        let Extent { sequence, log_start, dirty, limit, last_stable, clean_bytes, tombstones_ms, chunks_after } =
            self.inspect(Extent::of).await?;
        let limit = limit.min(kept_from.max(log_start));
        if limit < dirty.start {
            return Ok(None);
        }

        let old_enough_end = match (settings.min_lag_ms, now_ms) {
            (0, _) => limit,
            _ if limit == dirty.start => limit,
            (_, None) => dirty.start,
            (lag_ms, Some(now_ms)) => self.first_appended_since(now_ms.saturating_sub(lag_ms)).await?.unwrap_or(limit),
        };
        let old_enough_end = old_enough_end.clamp(dirty.start, limit);

        let oldest_ms = self.sample(dirty.start..old_enough_end.min(dirty.start + 1)).await?.oldest_ms;
        let age_ms = now_ms.zip(oldest_ms).map_or(0, |(now_ms, oldest_ms)| now_ms.saturating_sub(oldest_ms));
        // A round's copies are deleted only when the compacted end has passed the place at which they were written.
        let frees_copies = |end: u64| chunks_after < Some(end);
        let is_overdue = age_ms >= settings.max_lag_ms && frees_copies(old_enough_end);
        let end = match is_overdue || oldest_ms.is_none() {
            true => old_enough_end,
            false => self.start_of_head(dirty.clone(), settings, age_ms).await?.min(old_enough_end),
        };
        let mut dirty = dirty.start..end;

        let dirty_bytes = if is_overdue { 0 } else { self.sample(dirty.clone()).await?.bytes };
        #[allow(clippy::cast_precision_loss, reason = "the sizes are estimates")]
        let is_dirty_enough = dirty_bytes as f64 >= settings.dirty_ratio * (dirty_bytes + clean_bytes) as f64;
        let is_worth_a_round = dirty_bytes >= settings.segment_bytes.min(limits::COMPACTION_DIRTY_BYTES_MIN)
            || age_ms >= settings.segment_ms;
        let (is_incomplete, is_fruitless) = {
            let checks = self.shared().compaction_checks.lock();
            (checks.is_incomplete, checks.fruitless == dirty)
        };
        // Otherwise a low ratio would pile up copies that are larger than the records which they remove.
        let is_worth_a_copy = frees_copies(dirty.end) || dirty_bytes / 4 >= clean_bytes || is_incomplete;
        let is_due = is_overdue || (is_dirty_enough && is_worth_a_round && is_worth_a_copy);
        let has_dirty_work = is_due && !dirty.is_empty() && !is_fruitless;
        if !has_dirty_work {
            // New tombstones would make the next round due, whatever the dirty ratio.
            dirty.end = dirty.start;
        }

        let tombstones_until_ms = now_ms.and_then(|now_ms| now_ms.checked_sub(settings.delete_retention_ms));
        let removes_tombstones = tombstones_ms.is_some() && tombstones_ms <= tombstones_until_ms;

        let round = Round {
            sequence,
            log_start,
            dirty,
            last_stable,
            tombstones_until_ms,
            removes_tombstones,
            allows_gaps: false,
        };
        Ok((has_dirty_work || removes_tombstones).then_some(round))
    }

    /// Returns the first offset of the *head*: the newest of the `dirty` records, as many as the active segment of a
    /// Kafka partition may hold. Consumers that are a little late still get all of them. `age_ms` is the oldest one's age.
    async fn start_of_head(
        &self,
        dirty: Range<u64>,
        settings: &CompactionSettings,
        age_ms: u64,
    ) -> Result<u64, FetchError> {
        let mut start = dirty.start;
        // As in Kafka, only a later record ends a segment.
        if age_ms >= settings.segment_ms
            && let Some(newest_ms) = self.sample(dirty.end - 1..dirty.end).await?.oldest_ms
        {
            let first = self.first_appended_since(newest_ms.saturating_sub(settings.segment_ms)).await?;
            start = first.unwrap_or(dirty.start).clamp(dirty.start, dirty.end - 1);
        }

        if self.bytes_on_disk().await + self.evicted_bytes(&dirty) > settings.segment_bytes {
            start = self.start_of_newest_bytes(start..dirty.end, settings.segment_bytes).await?;
        }
        Ok(start)
    }

    /// Returns an offset from which the records in `offsets` take about `bytes`, or the first if they all take less.
    async fn start_of_newest_bytes(&self, offsets: Range<u64>, bytes: u64) -> Result<u64, FetchError> {
        let checks = &self.shared().compaction_checks;
        if let Some((_, start)) = checks.lock().head.clone().filter(|(of, _)| *of == (offsets.clone(), bytes)) {
            return Ok(start);
        }

        // Sizes may change over time, so each estimate is checked. The start lies within `bounds`.
        let mut bounds = offsets.start..offsets.end.saturating_sub(1);
        let mut start = offsets.start;
        for _ in 0..HEAD_ESTIMATES_MAX {
            let found = self.read_sample(start..offsets.end).await?.bytes.max(1);
            match found > bytes {
                true => bounds.start = start,
                false => bounds.end = start,
            }
            if found.abs_diff(bytes) <= bytes / 8 {
                bounds = start..start;
            }
            if bounds.end <= bounds.start + 1 {
                break;
            }

            let count = u128::from(offsets.end - start) * u128::from(bytes) / u128::from(found);
            start = offsets.end.saturating_sub(u64::try_from(count).unwrap_or(u64::MAX));
            if start <= bounds.start || start >= bounds.end {
                start = bounds.start.midpoint(bounds.end);
            }
        }

        let start = bounds.end.max(offsets.start);
        checks.lock().head = Some(((offsets, bytes), start));
        Ok(start)
    }

    /// Ends this replica's segments at a compacted topic's `segment.bytes`, so that the head keeps no old records on disk.
    pub fn limit_segments(&self, settings: Option<CompactionSettings>) {
        let bytes = settings.map_or(u64::MAX, |it| it.segment_bytes.max(limits::COMPACTION_DIRTY_BYTES_MIN));
        self.log().into_iter().for_each(|log| log.limit_segments(bytes));
    }

    /// Seals this replica's open segment if it has the age of a full one. `opened` keeps its age between calls.
    pub async fn seal_segment_if_due(&self, settings: &CompactionSettings, opened: &mut Option<Instant>) {
        let Ok(log) = self.log() else { return };
        let bytes = log.open_segment_bytes();
        if bytes == 0 {
            *opened = None;
            return;
        }

        let is_old = opened.get_or_insert_with(clock::now).elapsed().as_millis() >= settings.segment_ms.into();
        if bytes >= limits::COMPACTION_DIRTY_BYTES_MIN && is_old {
            log.roll().await;
            *opened = None;
        }
    }

    /// Whether a work queue keeps more records from compaction than the partition has compacted ones.
    pub(super) async fn is_held_back_by_queue(&self) -> Result<bool, FetchError> {
        if self.first_unsettled_offset().is_none() {
            return Ok(false);
        }
        let Extent { dirty, limit, last_stable, clean_bytes, .. } = self.inspect(Extent::of).await?;
        let first_held = limit.max(dirty.start);
        let held = self.sample(first_held..last_stable.max(first_held)).await?;
        Ok(held.bytes_min > clean_bytes.max(HELD_BYTES_REPORTED_MIN))
    }

    async fn sample(&self, offsets: Range<u64>) -> Result<Sample, FetchError> {
        let checks = &self.shared().compaction_checks;
        let known = checks.lock().samples.iter().find(|(range, _)| *range == offsets).map(|(_, sample)| *sample);
        let sample = match known {
            Some(sample) => sample,
            None => self.read_sample(offsets.clone()).await?,
        };

        if sample.oldest_ms.is_some() {
            let samples = &mut checks.lock().samples;
            samples.retain(|(range, _)| *range != offsets);
            samples.drain(..samples.len().saturating_sub(SAMPLED_RANGES - 1));
            samples.push((offsets, sample));
        }
        Ok(sample)
    }

    /// Estimates the size of the evicted records among `offsets`, without a request to the bucket.
    fn evicted_bytes(&self, offsets: &Range<u64>) -> u64 {
        let archive = self.archive().unwrap_or_default();
        let share = |(start, object): (u64, &Object)| {
            let count = object.id.end.min(offsets.end).min(archive.local_start()).saturating_sub(start);
            u128::from(object.bytes) * u128::from(count) / u128::from(object.id.end - object.id.first)
        };
        u64::try_from(archive.evicted_from(offsets.start).map(share).sum::<u128>()).unwrap_or(u64::MAX).min(1 << 62)
    }

    /// Only a sample of one offset reads from the bucket, and only that one is sure to have a time.
    async fn read_sample(&self, offsets: Range<u64>) -> Result<Sample, FetchError> {
        if offsets.end <= offsets.start + 1 || offsets.start >= self.evicted_end() {
            return self.read_local_sample(offsets).await;
        }
        let evicted = self.evicted_bytes(&offsets);
        let local = self.read_local_sample(self.evicted_end().min(offsets.end)..offsets.end).await?;
        Ok(Sample { bytes: local.bytes + evicted, bytes_min: local.bytes_min + evicted, ..local })
    }

    async fn read_local_sample(&self, offsets: Range<u64>) -> Result<Sample, FetchError> {
        let stride = (offsets.end - offsets.start).div_ceil(SAMPLES);
        let mut total_bytes = 0_u64;
        let mut bytes_min = u64::MAX;
        let mut oldest_ms = None;

        let mut offset = offsets.start;
        while offset < offsets.end {
            let batches = self.read_timed(offset, SAMPLE_BYTES).await?;
            let (Some(first), Some(last)) = (batches.first(), batches.last()) else { break };
            oldest_ms.get_or_insert(first.appended_ms);

            let bytes: u128 = batches.iter().map(|timed| u128::from(timed.batch.bytes_len())).sum();
            let sampled = last.offsets().end - first.offsets().start.min(offset);
            let end = last.offsets().end.max(offset + stride).min(offsets.end);
            let estimate =
                |count: u64| u64::try_from(bytes * u128::from(count) / u128::from(sampled)).unwrap_or(u64::MAX);
            total_bytes = total_bytes.saturating_add(estimate(end - offset)).min(1 << 62);
            bytes_min = bytes_min.min(estimate(offsets.end - offsets.start));
            offset = end;
        }
        Ok(Sample { bytes: total_bytes, bytes_min: bytes_min.min(total_bytes), oldest_ms })
    }

    /// Returns a log start that keeps about the newest `bytes` of a compacted log. The size of its files would count
    /// records that were superseded or copied.
    pub async fn compacted_offset_within(&self, bytes: u64) -> Result<u64, FetchError> {
        let log = self.log()?;
        let io_error = |error: std::io::Error| FetchError::Io { reason: error.to_string() };
        let stored_bytes = log.bytes().await.map_err(io_error)?;
        if stored_bytes <= bytes {
            return Ok(0);
        }

        // An estimate that is too high would delete records that have to stay.
        let Extent { dirty, clean_bytes, .. } = self.inspect(Extent::of).await?;
        let dirty_bytes = self.sample(dirty.clone()).await?.bytes_min.min(stored_bytes.saturating_sub(clean_bytes));
        if dirty_bytes > bytes {
            let kept = u128::from(dirty.end - dirty.start) * u128::from(bytes);
            let estimate = dirty.end - u64::try_from(kept.div_ceil(dirty_bytes.into())).unwrap_or(0);
            return Ok(estimate.min(log.offset_within(bytes).await.map_err(io_error)?.max(dirty.start)));
        }

        let first_kept = move |machine: &PartitionMachine| {
            let mut kept_bytes = dirty_bytes;
            for (_, chunk) in machine.compaction().chunks_from(0).rev().filter(|(_, it)| it.end <= dirty.start) {
                if kept_bytes >= bytes {
                    return chunk.end;
                }
                kept_bytes += chunk.bytes;
            }
            0
        };
        self.inspect(first_kept).await
    }
}

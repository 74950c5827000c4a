//! Queries on the size and age of a log's data, from which retention decides. Only whole sealed segments are deleted:
//! see [`Group::trim`] and [`Group::roll`].

use super::{
    Applied, Entry, Group, ReadError,
    context::DirectoryContext,
    jobs::RecyclerJob,
    reader::ReadPurpose,
    segment::SegmentRange,
    segment_cursor::{PAYLOAD_PREFIX_LEN, ReadMode, SegmentCursor},
    segment_reader::{self, Query},
    shared_reader,
    state::{GroupState, SharedGroupState},
};
use bytes::Bytes;
use std::{io, sync::Arc};
use tokio::sync::oneshot;

impl Group {
    /// Returns the size in bytes of the open segment, with the payloads that it refers to.
    pub fn open_segment_bytes(&self) -> u64 {
        self.open_segment_bytes_in(&self.shared.state())
    }

    fn open_segment_bytes_in(&self, state: &GroupState) -> u64 {
        self.bytes_of(&state.segment_range(state.segments.len() - 1))
    }

    fn bytes_of(&self, range: &SegmentRange) -> u64 {
        range.segment.len + self.core.context.references.bytes(self.shared.owner, range.entries())
    }

    /// Returns the open segment, and the size in bytes of all entries that are not in a sealed one.
    fn unsealed(&self) -> (SegmentRange, u64) {
        let state = self.shared.state();
        let unmoved_bytes: u64 = state.unmoved_slots().map(|slot| u64::from(slot.header.len)).sum();
        (state.segment_range(state.segments.len() - 1), unmoved_bytes + self.open_segment_bytes_in(&state))
    }

    /// Whether the open segment's file holds records below the log start.
    pub fn has_trimmed_open_segment(&self) -> bool {
        let state = self.shared.state();
        state.segments.last().is_some_and(|open| open.len > 0 && open.offset < state.start_offset)
    }

    /// Seals the open segment after the last applied entry, so that it can be deleted once the log start has passed
    /// that entry. The segment stays open if the owner supplies no checkpoint or the disk has no space.
    pub async fn roll(&self) {
        let (done, rolled) = oneshot::channel();
        self.core.context.submit_job(RecyclerJob::Roll(self.shared.clone(), done));
        let _ = rolled.await;
    }

    /// Has the applied entries moved to segments and a restart checkpoint saved, in the background. A start then needs
    /// none of those entries.
    pub fn request_checkpoint(&self) {
        let state = self.shared.state();
        if state.restart_checkpoint.as_ref().map(|checkpoint| checkpoint.last) < state.applied {
            self.core.context.submit_job(RecyclerJob::SaveCheckpoint(self.shared.clone()));
        }
    }

    /// Returns the offset of the first entry at or above the log start that `keeps` accepts; entries without records
    /// are skipped. `keeps` must accept all entries after an accepted one, because the search reads only a few entries:
    /// in steps that double, then by bisection. It may get only the first 64 bytes of a payload.
    ///
    /// Damaged and lost entries are kept unless a later entry is rejected. While the first entry is kept, repeated
    /// calls read nothing.
    pub async fn first_kept(&self, keeps: impl Fn(&Entry) -> bool) -> io::Result<Option<u64>> {
        let start = self.start_offset();
        if let Some(oldest) = self.peek_records(start).await.filter(|it| !it.entry.is_lost() && keeps(&it.entry)) {
            return Ok(Some(oldest.stamp.offset));
        }

        let (end, end_offset) = {
            let state = self.shared.state();
            (state.applied.map_or(0, |applied| applied.index + 1), state.next_offset)
        };
        // Entries below `low` are rejected, and end at `low_offset`. Entries from `high` on are not.
        let (mut low, mut low_offset) = match self.read_applied(start, 1).await {
            Ok(entries) if entries.is_empty() => return Ok(None),
            Ok(entries) => (entries[0].entry.index, entries[0].stamp.offset),
            Err(ReadError::Damaged { first, .. }) => (first, start),
            Err(error) => return Err(error.into()),
        };
        let mut high = end;
        let mut step = 0;
        while low < high {
            let probe = if high == end { low + step } else { low + (high - low) / 2 }.min(high - 1);
            match self.first_entry_with_records(probe, high).await? {
                Some(applied) if !keeps(&applied.entry) => {
                    (low, low_offset) = (applied.entry.index + 1, applied.stamp.offset_end);
                    step = 2 * step + 1;
                }
                _ => high = probe,
            }
        }
        Ok((low_offset < end_offset).then_some(low_offset))
    }

    /// Returns the first entry with records from `offset` on, with the unverified start of its payload.
    async fn peek_records(&self, offset: u64) -> Option<Applied> {
        let range = {
            let state = self.shared.state();
            if let Some((_, oldest)) = state.oldest_records.as_ref().filter(|(from, _)| *from == offset) {
                return Some(oldest.clone());
            }
            let position = state.segments.partition_point(|segment| segment.offset <= offset).checked_sub(1)?;
            Some(state.segment_range(position)).filter(|range| offset < range.end_offset)
        };

        let mut oldest = match range {
            Some(range) => {
                let (context, shared) = (self.core.context.clone(), self.shared.clone());
                let work = move || async move { peek_segment(&context, &shared, &range, offset).await };
                self.core.readers.run(ReadPurpose::Fetch, work).await.ok()?.ok()??
            }
            None => self.read_applied(offset, 1).await.ok()?.into_iter().next()?,
        };
        let payload = &oldest.entry.payload;
        oldest.entry.payload = Bytes::copy_from_slice(&payload.slice(0..payload.len().min(PAYLOAD_PREFIX_LEN))?).into();
        oldest.stamp.note = Bytes::new();
        self.shared.state().oldest_records = Some((offset, oldest.clone()));
        Some(oldest)
    }

    /// Finds the first entry of `from..to` that has records and can be read.
    async fn first_entry_with_records(&self, mut from: u64, to: u64) -> io::Result<Option<Applied>> {
        let has_records = |it: &Applied| it.stamp.offset < it.stamp.offset_end && !it.entry.is_lost();
        while from < to {
            let applied = match self.read_range(from, to, 1).await {
                Err(ReadError::Damaged { end, .. }) => {
                    from = end;
                    continue;
                }
                other => other?,
            };
            let Some(last) = applied.last() else { return Ok(None) };
            from = last.entry.index + 1;
            if let Some(with_records) = applied.into_iter().find(has_records) {
                return Ok(Some(with_records));
            }
        }
        Ok(None)
    }

    /// Returns the log start offset that keeps at least the newest `bytes` bytes. It is always the start of a segment,
    /// so that trimming to it frees whole files.
    pub async fn offset_within(&self, bytes: u64) -> io::Result<u64> {
        Ok(self.newest_segments(bytes).await?.0)
    }

    /// Size of all retained entries in bytes.
    pub async fn bytes(&self) -> io::Result<u64> {
        Ok(self.newest_segments(u64::MAX).await?.1)
    }

    /// Like [`bytes`](Self::bytes), without the records below the offset `start`. Their share of a segment is estimated
    /// from their number.
    pub async fn bytes_from(&self, start: u64) -> io::Result<u64> {
        let end = self.shared.state().next_offset;
        let share = |bytes: u64, first: u64, end: u64| match start > first {
            true => u64::try_from(
                u128::from(bytes) * u128::from(end.saturating_sub(start))
                    / u128::from(end.saturating_sub(first).max(1)),
            )
            .unwrap_or(bytes),
            false => bytes,
        };

        let (mut oldest, unsealed) = self.unsealed();
        let mut total = share(unsealed, oldest.segment.offset, end);
        while oldest.segment.offset > start
            && let Some(older) = self.segment_before(&oldest).await?
        {
            oldest = older;
            total += share(self.bytes_of(&oldest), oldest.segment.offset, oldest.end_offset);
        }
        Ok(total)
    }

    /// Returns the first offset and the size of the fewest newest segments that hold `bytes` bytes, or else of all.
    async fn newest_segments(&self, bytes: u64) -> io::Result<(u64, u64)> {
        let (mut oldest, mut total) = self.unsealed();
        while total < bytes
            && let Some(older) = self.segment_before(&oldest).await?
        {
            oldest = older;
            total += self.bytes_of(&oldest);
        }
        Ok((oldest.segment.offset, total))
    }

    /// Returns the previous segment, with its length.
    async fn segment_before(&self, range: &SegmentRange) -> io::Result<Option<SegmentRange>> {
        let last = range.segment.first.checked_sub(1);
        let Some(mut older) = last.and_then(|last| self.shared.state().segment_range_of(last)) else { return Ok(None) };
        if older.segment.len == 0 {
            older.segment.len = self.measure_sealed_segment(older).await?;
        }
        tokio::task::coop::consume_budget().await;
        Ok(Some(older))
    }

    /// Returns the length of a sealed segment's file, which is read from the disk once after a start.
    async fn measure_sealed_segment(&self, range: SegmentRange) -> io::Result<u64> {
        let context = self.core.context.clone();
        let path = range.segment.path(self.shared.owner);
        let read = move || async move { context.disk.open(&path, false).await?.len().await };
        // The file was deleted meanwhile, or is damaged.
        let Ok(len) = self.core.readers.run(ReadPurpose::Fetch, read).await? else { return Ok(0) };
        if let Some(segment) = self.shared.state().unchanged_segment(&range) {
            segment.len = len;
        }
        Ok(len)
    }
}

async fn peek_segment(
    context: &DirectoryContext,
    shared: &Arc<SharedGroupState>,
    range: &SegmentRange,
    offset: u64,
) -> io::Result<Option<Applied>> {
    let query = Query::by_offset(offset, 0);
    let Some((_, position)) = segment_reader::find_start(context, shared, range, &query, false).await? else {
        return Ok(None);
    };
    let segment = (&range.segment, range.is_open);
    let mut cursor = SegmentCursor::open(&*context.disk, shared.owner, segment, position, ReadMode::Prefixes).await?;
    while let Some(mut stored) = cursor.next().await? {
        if !query.matches(&stored.applied.stamp) {
            continue;
        }
        if let Some(reference) = stored.reference {
            let file = shared_reader::open(context, reference.file).await?;
            stored.applied.entry.payload = file.read_at(reference.position, PAYLOAD_PREFIX_LEN).await?.into();
        }
        return Ok(Some(stored.applied).filter(|applied| applied.stamp.offset <= offset));
    }
    Ok(None)
}

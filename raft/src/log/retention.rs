//! Queries on the size and age of a log's data, from which retention decides. Only whole sealed segments are deleted:
//! see [`Group::trim`] and [`Group::roll`].

use super::{
    Applied, Entry, Group, ReadError,
    core::RecyclerJob,
    io::corruption_error,
    reader::ReadPurpose,
    segment::Segment,
    state::{EntryLocation, GroupState},
};
use std::io;
use tokio::sync::oneshot;

impl Group {
    /// Returns the size in bytes of the open segment, with the payloads that it refers to.
    pub fn open_segment_bytes(&self) -> u64 {
        self.open_segment_bytes_in(&self.shared.state())
    }

    fn open_segment_bytes_in(&self, state: &GroupState) -> u64 {
        let end = state.moved.map_or(0, |moved| moved.index + 1);
        let references = &self.core.context.references;
        state.segments.last().map_or(0, |open| open.len + references.bytes(self.shared.owner, open.first..end))
    }

    /// Returns the segments, and the size in bytes of all entries that are not in a sealed one.
    fn segments_and_unsealed_bytes(&self) -> (Vec<Segment>, u64) {
        let state = self.shared.state();
        let unmoved = state.slots.iter().filter(|slot| slot.location != EntryLocation::Segment);
        let unmoved_bytes: u64 = unmoved.map(|slot| u64::from(slot.header.len)).sum();
        (state.segments.clone(), unmoved_bytes + self.open_segment_bytes_in(&state))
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
        for job in [RecyclerJob::Roll(self.shared.clone()), RecyclerJob::Barrier(done)] {
            let _ = self.core.recycler_jobs.send(job);
        }
        let _ = rolled.await;
    }

    /// Returns the offset of the first entry at or above the log start that `keeps` accepts; entries without records
    /// are skipped. `keeps` must accept all entries after an accepted one, because the search reads only a few entries:
    /// in steps that double, then by bisection.
    pub async fn first_kept(&self, keeps: impl Fn(&Entry) -> bool) -> io::Result<Option<u64>> {
        let first = self.read_applied(self.start_offset(), 1).await.map_err(into_io_error)?.into_iter().next();
        let Some(first) = first else { return Ok(None) };
        if keeps(&first.entry) {
            return Ok(Some(first.stamp.offset));
        }

        let end = self.applied().map_or(0, |applied| applied.index + 1);
        // `keeps` rejects entries up to `low`. Entries from `high` on are accepted or have no records.
        let mut low = first.entry.index;
        let mut high = end;
        let mut first_kept_offset = None;
        let mut step = 1;
        while low + 1 < high {
            let probe = if first_kept_offset.is_none() && high == end { low + step } else { low + (high - low) / 2 };
            let probe = probe.min(high - 1);
            match self.first_entry_with_records(probe, high).await? {
                Some(applied) if !keeps(&applied.entry) => {
                    low = applied.entry.index;
                    step *= 2;
                }
                applied => {
                    first_kept_offset = applied.map(|applied| applied.stamp.offset).or(first_kept_offset);
                    high = probe;
                }
            }
        }
        Ok(first_kept_offset)
    }

    /// Finds the first entry of `from..to` that has records.
    async fn first_entry_with_records(&self, mut from: u64, to: u64) -> io::Result<Option<Applied>> {
        while from < to {
            let applied = self.read_range(from, to, 1).await.map_err(into_io_error)?;
            let Some(last) = applied.last() else { return Ok(None) };
            from = last.entry.index + 1;
            if let Some(with_records) =
                applied.into_iter().find(|applied| applied.stamp.offset < applied.stamp.offset_end)
            {
                return Ok(Some(with_records));
            }
        }
        Ok(None)
    }

    /// Returns the log start offset that keeps at least the newest `bytes` bytes. It is always the start of a segment,
    /// so that trimming to it frees whole files.
    pub async fn offset_within(&self, bytes: u64) -> io::Result<u64> {
        let (segments, mut retained_bytes) = self.segments_and_unsealed_bytes();
        let mut start = segments.last().map_or(0, |open| open.offset);
        for pair in segments.windows(2).rev() {
            if retained_bytes >= bytes {
                break;
            }
            retained_bytes += self.sealed_segment_bytes(&pair[0], &pair[1]).await?;
            start = pair[0].offset;
        }
        Ok(start)
    }

    /// Size of all retained entries in bytes.
    pub async fn bytes(&self) -> io::Result<u64> {
        let (segments, mut bytes) = self.segments_and_unsealed_bytes();
        for pair in segments.windows(2) {
            bytes += self.sealed_segment_bytes(&pair[0], &pair[1]).await?;
        }
        Ok(bytes)
    }

    /// Returns the size in bytes of the segment before `next`, with the payloads that it refers to.
    async fn sealed_segment_bytes(&self, segment: &Segment, next: &Segment) -> io::Result<u64> {
        let referenced = self.core.context.references.bytes(self.shared.owner, segment.first..next.first);
        Ok(self.sealed_segment_len(segment).await? + referenced)
    }

    /// Returns the length of a sealed segment's file. It is read from the disk once after a start.
    async fn sealed_segment_len(&self, segment: &Segment) -> io::Result<u64> {
        if segment.len > 0 || segment.damaged {
            return Ok(segment.len);
        }
        let context = self.core.context.clone();
        let path = segment.path(self.shared.owner);
        let read = move || async move { context.disk.open(&path, false).await?.len().await };
        let len = match self.core.readers.run(ReadPurpose::Fetch, read).await? {
            // The file was deleted, or renamed as damaged, meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            other => other?,
        };
        if let Some(cached) = self.shared.state().segments.iter_mut().find(|cached| cached.first == segment.first) {
            cached.len = len;
        }
        Ok(len)
    }
}

fn into_io_error(error: ReadError) -> io::Error {
    match error {
        ReadError::Io(error) => error,
        ReadError::Damaged { .. } => corruption_error(error.to_string()),
        ReadError::BelowStart { .. } => io::Error::other(error),
    }
}

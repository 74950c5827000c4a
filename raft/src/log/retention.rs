//! Queries on the size and age of a log's data, from which retention decides. Only whole files are deleted: see
//! [`Group::trim`].

use super::{Applied, Entry, Group, ReadError, io::damaged, reader::For, segment::Segment, state::Place};
use std::io;

impl Group {
    /// Returns the offset of the first entry at or above the log start that `keeps` accepts; entries without records
    /// are skipped. `keeps` must accept all entries after an accepted one, because the search reads only a few entries:
    /// in steps that double, then by bisection.
    pub async fn first_kept(&self, keeps: impl Fn(&Entry) -> bool) -> io::Result<Option<u64>> {
        let first = self.read_applied(self.start_offset(), 1).await.map_err(unreadable)?.into_iter().next();
        let Some(first) = first else { return Ok(None) };
        if keeps(&first.entry) {
            return Ok(Some(first.stamp.offset));
        }

        let end = self.applied().map_or(0, |applied| applied.index + 1);
        // `keeps` rejects entries up to `low`. Entries from `high` on are accepted or have no records.
        let mut old = first.entry.index;
        let mut found = end;
        let mut kept = None;
        let mut step = 1;
        while old + 1 < found {
            let probe = if kept.is_none() && found == end { old + step } else { old + (found - old) / 2 };
            let probe = probe.min(found - 1);
            match self.serving(probe, found).await? {
                Some(applied) if !keeps(&applied.entry) => {
                    old = applied.entry.index;
                    step *= 2;
                }
                applied => {
                    kept = applied.map(|applied| applied.stamp.offset).or(kept);
                    found = probe;
                }
            }
        }
        Ok(kept)
    }

    /// Finds the first entry of `from..to` that has records.
    async fn serving(&self, mut from: u64, to: u64) -> io::Result<Option<Applied>> {
        while from < to {
            let applied = self.read_range(from, to, 1).await.map_err(unreadable)?;
            let Some(last) = applied.last() else { return Ok(None) };
            from = last.entry.index + 1;
            if let Some(serves) = applied.into_iter().find(|applied| applied.stamp.offset < applied.stamp.offset_end) {
                return Ok(Some(serves));
            }
        }
        Ok(None)
    }

    /// Returns the log start offset that keeps at least the newest `bytes` bytes. It is always the start of a segment,
    /// so that trimming to it frees whole files.
    pub async fn offset_within(&self, bytes: u64) -> io::Result<u64> {
        let (mut segments, mut kept) = {
            let state = self.shared.state();
            let ahead = state.slots.iter().filter(|slot| slot.place != Place::Segment);
            (state.segments.clone(), ahead.map(|slot| u64::from(slot.head.len)).sum::<u64>())
        };
        let Some(open) = segments.pop() else { return Ok(0) };
        kept += open.len;
        let mut start = open.offset;
        while kept < bytes
            && let Some(segment) = segments.pop()
        {
            kept += self.weigh(&segment).await?;
            start = segment.offset;
        }
        Ok(start)
    }

    /// Size of all retained entries in bytes.
    pub async fn bytes(&self) -> io::Result<u64> {
        let (mut segments, mut bytes) = {
            let state = self.shared.state();
            let ahead = state.slots.iter().filter(|slot| slot.place != Place::Segment);
            (state.segments.clone(), ahead.map(|slot| u64::from(slot.head.len)).sum::<u64>())
        };
        bytes += segments.pop().map_or(0, |open| open.len);
        for segment in &segments {
            bytes += self.weigh(segment).await?;
        }
        Ok(bytes)
    }

    /// Returns the size in bytes of a segment that is no longer written. The size is read from the disk once after a
    /// start.
    async fn weigh(&self, segment: &Segment) -> io::Result<u64> {
        if segment.len > 0 || segment.damaged {
            return Ok(segment.len);
        }
        let common = self.core.common.clone();
        let path = segment.path(self.shared.owner);
        let read = move || async move { common.disk.open(&path, false).await?.len().await };
        let len = match self.core.readers.run(For::Consumers, read).await? {
            // The file was deleted, or renamed as damaged, meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            other => other?,
        };
        if let Some(known) = self.shared.state().segments.iter_mut().find(|known| known.first == segment.first) {
            known.len = len;
        }
        Ok(len)
    }
}

fn unreadable(error: ReadError) -> io::Error {
    match error {
        ReadError::Io(error) => error,
        ReadError::Damaged { .. } => damaged(error.to_string()),
        ReadError::BelowStart { .. } => io::Error::other(error),
    }
}

//! Reads of applied entries by offset, index or time; reads from segments; and the replacement of damaged segments.
//!
//! An entry's *stamp* holds the record offsets and the highest timestamp that apply gave it. The *open* segment is the
//! last one, which is still being written; all others are *sealed*.

use super::{
    Applied, Checkpoint, Entry, Group, ReadError, Stamp, checkpoint,
    context::DirectoryContext,
    core::RecyclerJob,
    entry::{EntryHeader, ReplicaKey},
    index::SparseIndex,
    io::write_atomically,
    reader::{ReadPurpose, WalEntryRef},
    segment::{self, DAMAGED_SUFFIX, Segment, SegmentCursor, StoredEntry},
    shared_reader,
    state::{EntryLocation, GroupState, SharedGroupState},
};
use crate::observe;
use std::{io, sync::Arc};

/// A segment with the index range of its entries.
#[derive(Clone)]
struct SegmentRange {
    segment: Segment,
    is_open: bool,
    /// Index after the last entry (exclusive end).
    end: u64,
}

/// Result of planning a read of applied entries: the entries themselves if they are cached, else where on disk to find
/// them.
enum ReadPlan {
    Ready(Vec<Applied>),
    /// Entries to read from WAL files, each with its stamp.
    Wal(Vec<(WalEntryRef, Stamp)>),
    Segments(Vec<SegmentRange>),
}

fn segment_range(state: &GroupState, segment_index: usize) -> SegmentRange {
    let open = segment_index + 1 == state.segments.len();
    let end =
        state.segments.get(segment_index + 1).map_or_else(|| state.moved.map_or(0, |m| m.index + 1), |next| next.first);
    SegmentRange { segment: state.segments[segment_index].clone(), is_open: open, end }
}

impl Group {
    /// Reads applied entries that have records, beginning with the one that holds `offset`: up to `bytes_max` of
    /// payload, but at least one entry. Empty when `offset` is at or past the end of the applied records.
    pub async fn read_applied(&self, offset: u64, bytes_max: usize) -> Result<Vec<Applied>, ReadError> {
        for _ in 0..super::group::READ_ATTEMPTS_MAX {
            let planned = plan_read(&self.shared.state(), offset, bytes_max)?;
            match planned {
                ReadPlan::Ready(entries) => return Ok(entries),
                ReadPlan::Wal(wal_entries) => match self.read_applied_from_wal(wal_entries).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    other => return Ok(other?),
                },
                ReadPlan::Segments(segments) => {
                    for range in segments {
                        let entries = self
                            .scan_segment(
                                ReadPurpose::Fetch,
                                range,
                                move |index| index.position_of_offset(offset),
                                move |applied| {
                                    applied.stamp.offset_end > offset && applied.stamp.offset_end > applied.stamp.offset
                                },
                                bytes_max,
                            )
                            .await?;
                        if !entries.is_empty() {
                            return Ok(entries);
                        }
                    }
                }
            }
        }
        Err(ReadError::Io(io::Error::other("read retries exhausted: entries were relocated concurrently")))
    }

    async fn read_applied_from_wal(&self, wal_entries: Vec<(WalEntryRef, Stamp)>) -> io::Result<Vec<Applied>> {
        let (locations, stamps): (Vec<_>, Vec<_>) = wal_entries.into_iter().unzip();
        let entries = self.read_wal(ReadPurpose::Fetch, locations).await?;
        Ok(entries.into_iter().zip(stamps).map(|(entry, stamp)| Applied { entry, stamp }).collect())
    }

    /// Reads the entries of one segment for which `filter` is true, from the position that `start` finds in its index.
    /// `filter` must not depend on the payload, which may not be loaded yet.
    async fn scan_segment(
        &self,
        purpose: ReadPurpose,
        range: SegmentRange,
        start: impl Fn(&SparseIndex) -> u64 + Send + Sync + 'static,
        filter: impl Fn(&Applied) -> bool + Send + Sync + 'static,
        bytes_max: usize,
    ) -> Result<Vec<Applied>, ReadError> {
        let first = range.segment.first;
        let end = range.end;
        if range.segment.damaged {
            return Err(ReadError::Damaged { first, end });
        }
        if first >= end {
            return Ok(Vec::new());
        }

        let context = self.core.context.clone();
        let shared = self.shared.clone();
        let work = move || async move {
            match read_segment_range(&context, &shared, &range, &start, &filter, bytes_max).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    // The page cache may hold wrong bytes: read again from the disk itself.
                    if let Ok(file) = context.disk.open(&range.segment.path(shared.owner), false).await {
                        file.forget().await?;
                    }
                    read_segment_range(&context, &shared, &range, &start, &filter, bytes_max).await
                }
                other => other,
            }
        };

        match self.core.readers.run(purpose, work).await? {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => self.quarantine(first, end, &error).await,
            other => Ok(other?),
        }
    }

    /// Renames a damaged segment, so that it is fetched from a peer; other segments stay readable.
    async fn quarantine(&self, first: u64, end: u64, error: &io::Error) -> Result<Vec<Applied>, ReadError> {
        let (group, path) = {
            let mut state = self.shared.state();
            if state.removed {
                return Err(io::Error::new(io::ErrorKind::NotFound, "the replica has been removed").into());
            }
            let Some(segment) = state.segments.iter_mut().find(|s| s.first == first) else {
                // Retention removed the segment meanwhile.
                return Err(ReadError::BelowStart { start: state.start_offset });
            };
            segment.damaged = true;
            let path = segment.path(self.shared.owner);

            if state.segments.last().is_some_and(|open| open.first == first) {
                drop(state);
                // The open segment has no end yet, so a peer cannot replace it as a whole.
                self.mark_faulty(format!("open segment starting at entry {first}: {error}"));
                return Err(ReadError::Damaged { first, end });
            }
            (self.name(), path)
        };

        tracing::error!(raft_group = %group, first, end, %error, "quarantining damaged segment for repair from a peer");
        let context = self.core.context.clone();
        let quarantine_path = format!("{path}{DAMAGED_SUFFIX}");
        self.core
            .readers
            .run(ReadPurpose::Fetch, move || async move { context.disk.rename(&path, &quarantine_path).await })
            .await?
            .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })?;
        Err(ReadError::Damaged { first, end })
    }

    /// Index ranges (half-open) of damaged segments that are to be fetched from a peer.
    pub fn damaged(&self) -> Vec<(u64, u64)> {
        let state = self.shared.state();
        let all = (0..state.segments.len()).map(|segment_index| segment_range(&state, segment_index));
        all.filter(|f| f.segment.damaged).map(|f| (f.segment.first, f.end)).collect()
    }

    /// Reads applied entries `from..to` with their stamps, for a peer whose segment is damaged: up to `bytes_max` of
    /// payload, but at least one entry.
    pub async fn read_range(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Applied>, ReadError> {
        for _ in 0..super::group::READ_ATTEMPTS_MAX {
            let (slot_entries, segment) = {
                let state = self.shared.state();
                let to = to.min(state.applied.map_or(0, |applied| applied.index + 1));
                let slots = (from..to).map_while(|index| Some((state.slot(index)?, state.slot(index)?.stamp.clone()?)));
                let slots: Vec<_> = slots
                    .map(|(slot, stamp)| (slot.header, slot.location, slot.cached_entry(), stamp))
                    .take(1_024)
                    .collect();
                let segment_index = state.segments.partition_point(|s| s.first <= from).checked_sub(1);
                (slots, segment_index.map(|segment_index| segment_range(&state, segment_index)))
            };

            if let Some((header, location, cached, stamp)) = slot_entries.first().cloned() {
                match (cached, location) {
                    (Some(_), _) => return Ok(take_cached(slot_entries, bytes_max)),
                    (None, EntryLocation::Wal { file, position }) => {
                        match self.read_applied_from_wal(vec![(WalEntryRef { header, file, position }, stamp)]).await {
                            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                            other => return Ok(other?),
                        }
                    }
                    (None, EntryLocation::Segment | EntryLocation::Queued) => {}
                }
            }

            let Some(range) = segment.filter(|range| from < range.end) else {
                return Ok(Vec::new());
            };
            let filter = move |a: &Applied| (from..to).contains(&a.entry.index);
            let start = move |index: &SparseIndex| index.position_of_index(from);
            return self.scan_segment(ReadPurpose::Fetch, range, start, filter, bytes_max).await;
        }
        Err(ReadError::Io(io::Error::other("read retries exhausted: entries were relocated concurrently")))
    }

    /// Replaces a damaged segment by entries from a peer, which must cover exactly its index range.
    pub async fn replace_segment(&self, entries: Vec<Applied>) -> io::Result<()> {
        let first = entries.first().map_or(0, |applied| applied.entry.index);
        let neighbors = {
            let state = self.shared.state();
            let mut sealed = state.segments.iter().zip(state.segments.iter().skip(1));
            let neighbors = sealed.find(|(segment, _)| segment.damaged && segment.first == first);
            neighbors.map(|(segment, next)| (segment.clone(), next.clone()))
        };

        let invalid_input = |message: String| io::Error::new(io::ErrorKind::InvalidInput, message);
        let (segment, next) =
            neighbors.ok_or_else(|| invalid_input(format!("no quarantined sealed segment starts at entry {first}")))?;
        if !segment.consists_of_entries(&next, &entries) {
            return Err(invalid_input(format!(
                "invalid replacement segment: expected entries {first}..{} with offsets {}..{}",
                next.first, segment.offset, next.offset
            )));
        }

        let context = self.core.context.clone();
        let owner = self.shared.owner;
        self.core
            .readers
            .run(ReadPurpose::Fetch, move || async move { rewrite_segment(&context, owner, &segment, &entries).await })
            .await??;
        let _ = self.core.recycler_jobs.send(RecyclerJob::Reclaim);

        if let Some(replaced) = self.shared.state().segments.iter_mut().find(|s| s.first == first) {
            replaced.damaged = false;
            replaced.index = None;
            // The new file is longer if the old one had references.
            replaced.len = 0;
            observe::reached("damaged segment replaced");
        }
        Ok(())
    }

    /// Reads entries `from..to` of the segment that holds `from`.
    pub(super) async fn read_segment(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let found = {
            let state = self.shared.state();
            let segment_index = state.segments.partition_point(|s| s.first <= from).checked_sub(1);
            let segment_index = segment_index
                .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("entry {from} was trimmed")))?;
            segment_range(&state, segment_index)
        };
        let filter = move |a: &Applied| (from..to).contains(&a.entry.index);
        let start = move |index: &SparseIndex| index.position_of_index(from);
        match self.scan_segment(ReadPurpose::Replication, found, start, filter, bytes_max).await {
            Ok(applied) => Ok(applied.into_iter().map(|a| a.entry).collect()),
            Err(ReadError::Io(error)) => Err(error),
            Err(other) => Err(super::io::corruption_error(other.to_string())),
        }
    }

    /// Returns the offset of the first entry with `max_timestamp >= timestamp_ms`; entries wholly below the log start
    /// are skipped.
    pub async fn find_time(&self, timestamp_ms: i64) -> io::Result<Option<u64>> {
        self.find_time_from(0, timestamp_ms).await
    }

    /// Like [`find_time`](Self::find_time), and also skips entries wholly below `offset`.
    pub async fn find_time_from(&self, offset: u64, timestamp_ms: i64) -> io::Result<Option<u64>> {
        for _ in 0..super::group::READ_ATTEMPTS_MAX {
            if let Some(found) = self.try_find_by_timestamp(offset, timestamp_ms).await? {
                return Ok(found);
            }
        }
        Err(io::Error::other("timestamp search retries exhausted: entries were relocated concurrently"))
    }

    /// Makes one attempt of `find_time`. The outer `None` asks for another attempt, since entries were moved or trimmed
    /// meanwhile.
    async fn try_find_by_timestamp(&self, offset: u64, timestamp_ms: i64) -> io::Result<Option<Option<u64>>> {
        let (segments, log_start): (Vec<SegmentRange>, u64) = {
            let state = self.shared.state();
            let start = state.start_offset.max(offset);
            let first = state.segments.partition_point(|s| s.offset <= start).saturating_sub(1);
            ((first..state.segments.len()).map(|segment_index| segment_range(&state, segment_index)).collect(), start)
        };

        let searched_end = segments.last().map_or(0, |open| open.end);
        let is_match = move |stamp: &Stamp| {
            let has_retained_records = stamp.offset_end > stamp.offset.max(log_start);
            has_retained_records && stamp.max_timestamp >= timestamp_ms
        };
        let filter = move |applied: &Applied| is_match(&applied.stamp);

        for segment in segments {
            let start = move |index: &SparseIndex| index.position_of_time(timestamp_ms).unwrap_or(u64::MAX);
            match self.scan_segment(ReadPurpose::Fetch, segment, start, filter, 0).await {
                Ok(entries) => {
                    if let Some(entry) = entries.first() {
                        return Ok(Some(Some(entry.stamp.offset)));
                    }
                }
                Err(ReadError::BelowStart { .. }) => return Ok(None),
                Err(ReadError::Io(error)) => return Err(error),
                Err(other) => return Err(super::io::corruption_error(other.to_string())),
            }
        }

        let state = self.shared.state();
        if state.first > searched_end {
            return Ok(None);
        }
        let mut stamps = state.slots.iter().filter_map(|slot| slot.stamp.as_ref());
        Ok(Some(stamps.find(|stamp| is_match(stamp)).map(|stamp| stamp.offset)))
    }

    /// Returns the checkpoint from which a start resumes applying; `None` if it starts with the first entry.
    pub async fn newest_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        let base = self.base_checkpoint().await?;
        Ok([self.restart_checkpoint(), base].into_iter().flatten().max_by_key(|checkpoint| checkpoint.last))
    }

    /// Reads the checkpoint at the start of the first retained segment. A follower that lags behind the log start is
    /// initialised from that checkpoint.
    pub async fn base_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        let mut missing_path = None;
        loop {
            let path = {
                let state = self.shared.state();
                if let Some(installed) = state.installed.clone() {
                    return Ok(Some(installed));
                }
                let Some(segment) = state.first_retained_segment().filter(|s| s.first > 0) else { return Ok(None) };
                segment.base_path(self.shared.owner)
            };
            if missing_path.as_ref() == Some(&path) {
                return Ok(None);
            }

            let context = self.core.context.clone();
            let owner = self.shared.owner;
            let file = path.clone();
            let read = move || async move { checkpoint::read(&*context.disk, owner, &file).await };
            match self.core.readers.run(ReadPurpose::Replication, read).await? {
                // The file may be gone with its segment: look up again which segment is first. A second miss means that
                // there is no checkpoint.
                Ok(None) => missing_path = Some(path),
                other => return other.inspect_err(|error| self.mark_faulty_if_damaged(error)),
            }
        }
    }
}

/// Returns the leading entries of `slots` that are cached, up to `bytes_max` of payload but at least one.
fn take_cached(slots: Vec<(EntryHeader, EntryLocation, Option<Entry>, Stamp)>, bytes_max: usize) -> Vec<Applied> {
    let mut bytes = 0;
    let cached = slots.into_iter().map_while(|(_, _, entry, stamp)| Some(Applied { entry: entry?, stamp }));
    let fits = |applied: &Applied| {
        let first = bytes == 0;
        bytes += applied.entry.payload.len() + 1;
        first || bytes <= bytes_max
    };
    cached.take_while(fits).collect()
}

fn plan_read(state: &GroupState, offset: u64, bytes_max: usize) -> Result<ReadPlan, ReadError> {
    if offset < state.start_offset {
        return Err(ReadError::BelowStart { start: state.start_offset });
    }
    if offset >= state.next_offset {
        return Ok(ReadPlan::Ready(Vec::new()));
    }

    let in_slots = state.slots.front().and_then(|slot| slot.stamp.as_ref()).is_some_and(|stamp| stamp.offset <= offset);
    if !in_slots {
        let last = state.segments.partition_point(|s| s.offset <= offset).saturating_sub(1);
        return Ok(ReadPlan::Segments(
            (last..state.segments.len()).map(|segment_index| segment_range(state, segment_index)).collect(),
        ));
    }

    let first_slot = state.slots.partition_point(|slot| slot.stamp.as_ref().is_some_and(|s| s.offset_end <= offset));
    let with_records = state.slots.range(first_slot..).map_while(|slot| Some((slot, slot.stamp.clone()?)));
    let mut with_records = with_records.filter(|(_, stamp)| stamp.offset_end > stamp.offset).peekable();

    let mut ready = Vec::new();
    let mut wal_entries = Vec::new();
    let mut bytes = 0usize;
    let cached = with_records.peek().is_some_and(|(slot, _)| slot.payload.is_some());
    for (slot, stamp) in with_records {
        if bytes > 0 && bytes + slot.header.len as usize > bytes_max {
            break;
        }
        bytes += (slot.header.len as usize).max(1);
        match (slot.cached_entry(), slot.location) {
            (Some(entry), _) if cached => ready.push(Applied { entry, stamp }),
            (None, EntryLocation::Wal { file, position }) if !cached => {
                wal_entries.push((WalEntryRef { header: slot.header, file, position }, stamp))
            }
            (None, EntryLocation::Segment) if wal_entries.is_empty() && ready.is_empty() => {
                let last = state.segments.partition_point(|s| s.offset <= offset).saturating_sub(1);
                return Ok(ReadPlan::Segments(
                    (last..state.segments.len()).map(|segment_index| segment_range(state, segment_index)).collect(),
                ));
            }
            _ => break,
        }
    }

    Ok(if wal_entries.is_empty() { ReadPlan::Ready(ready) } else { ReadPlan::Wal(wal_entries) })
}

async fn rewrite_segment(
    context: &DirectoryContext,
    owner: ReplicaKey,
    segment: &Segment,
    entries: &[Applied],
) -> io::Result<()> {
    let mut parts = vec![segment::encode_header(owner, segment)];
    for applied in entries {
        segment::encode_entry(owner, applied, &mut parts);
    }

    // The new file holds all its payloads. After a crash in between, the segment is still damaged.
    context.release_references(owner, segment.first..segment.first + entries.len() as u64).await?;
    let path = segment.path(owner);
    write_atomically(&*context.disk, &segment::replica_dir(owner), &path, parts.concat().into()).await?;
    context.disk.remove(&segment.index_path(owner)).await?;
    context.disk.remove(&format!("{path}{DAMAGED_SUFFIX}")).await
}

/// Loads the sparse index of a segment and keeps it in memory.
async fn load_and_cache_index(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    range: &SegmentRange,
) -> io::Result<Arc<SparseIndex>> {
    let index = segment::load_index(&*context.disk, shared.owner, &range.segment, range.is_open).await?;
    let mut state = shared.state();
    if let Some(segment) =
        state.segments.iter_mut().find(|s| s.first == range.segment.first && s.len == range.segment.len)
    {
        segment.index.get_or_insert_with(|| index.clone());
    }
    Ok(index)
}

async fn read_segment_range(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    range: &SegmentRange,
    start: impl Fn(&SparseIndex) -> u64,
    filter: impl Fn(&Applied) -> bool,
    bytes_max: usize,
) -> io::Result<Vec<Applied>> {
    let start = start(&*load_and_cache_index(context, shared, range).await?);
    if start == u64::MAX {
        return Ok(Vec::new());
    }

    let mut cursor = SegmentCursor::open(&*context.disk, shared.owner, &range.segment, range.is_open, start).await?;
    if context.references.has_lists(shared.owner, range.segment.first..range.end) {
        cursor.expect_references();
    }
    let entries = collect_entries(&mut cursor, range, filter, bytes_max).await?;
    shared_reader::load_payloads(context, entries, &mut cursor).await
}

async fn collect_entries(
    cursor: &mut SegmentCursor,
    range: &SegmentRange,
    filter: impl Fn(&Applied) -> bool,
    bytes_max: usize,
) -> io::Result<Vec<StoredEntry>> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut next = None;
    while let Some(stored) = cursor.next().await? {
        let index = stored.applied.entry.index;
        if next.is_some_and(|next| next != index) || index >= range.end {
            return Err(super::io::corruption_error(format!("unexpected entry {index} in segment, expected {next:?}")));
        }
        next = Some(index + 1);

        if !filter(&stored.applied) {
            continue;
        }

        bytes += stored.payload_len();
        if bytes > bytes_max && !entries.is_empty() {
            return Ok(entries);
        }
        entries.push(stored);
        // The peeked length is unverified. If it is damaged, this read only ends early, and the next read detects the
        // damage.
        if bytes >= bytes_max || cursor.peek_len().await? > bytes_max - bytes {
            return Ok(entries);
        }
    }

    let next = next.unwrap_or(range.segment.first);
    if next < range.end && !range.is_open {
        Err(super::io::corruption_error(format!("segment is truncated: ends at entry {next}, expected {}", range.end)))
    } else {
        Ok(entries)
    }
}

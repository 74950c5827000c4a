//! Reads of applied entries by offset, index or time: from memory, the WAL or segments, and from a peer if they are
//! damaged here.
//!
//! An entry's *stamp* holds the record offsets and the highest timestamp that apply gave it.

use super::{
    Applied, Group, ReadError, Stamp,
    reader::{READ_ATTEMPTS_MAX, ReadPurpose, WalEntryRef},
    segment_reader::{self, Query},
    state::{EntryLocation, GroupState},
};
use crate::observe;
use highwater_util::StorageBug;
use std::{io, ops::Range, sync::atomic::Ordering::Relaxed};

/// Result of planning a read of applied entries: the entries themselves if they are cached, else where on disk to find
/// them.
enum ReadPlan {
    Ready(Vec<Applied>),
    /// Entries to read from WAL files, each with its stamp.
    Wal(Vec<(WalEntryRef, Stamp)>),
    /// In the segment that begins at this index.
    Segment(u64),
}

impl Group {
    /// Reads applied entries that have records, beginning with the one that holds `offset`: up to `bytes_max` of
    /// payload, but at least one entry. Empty when `offset` is at or past the end of the applied records.
    pub async fn read_applied(&self, offset: u64, bytes_max: usize) -> Result<Vec<Applied>, ReadError> {
        let start = self.start_offset();
        if offset < start {
            return Err(ReadError::BelowStart { start });
        }
        self.read_here_or_from_peers(Query::by_offset(offset, bytes_max)).await
    }

    /// Reads applied entries `from..to` with their stamps: up to `bytes_max` of payload, but at least one entry. Empty
    /// if the log does not have the entry `from`, or has not applied it.
    pub async fn read_range(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Applied>, ReadError> {
        self.read_here_or_from_peers(Query::by_index(from..to, bytes_max)).await
    }

    /// Like [`read_range`](Self::read_range), but only from this replica, for a peer whose own copy is damaged. With an
    /// `offset`, the read begins at the entry that holds it.
    pub async fn read_for_peer(
        &self,
        mut entries: Range<u64>,
        offset: Option<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Applied>, ReadError> {
        if let Some(offset) = offset {
            let found = self.read_here(&Query { entries: entries.clone(), ..Query::by_offset(offset, 0) }).await?;
            let Some(first) = found.first() else { return Ok(found) };
            entries.start = first.entry.index;
        }
        self.read_here(&Query::by_index(entries, bytes_max)).await
    }

    async fn read_here_or_from_peers(&self, query: Query) -> Result<Vec<Applied>, ReadError> {
        match self.read_here(&query).await {
            Err(ReadError::Damaged { end, .. }) if StorageBug::DamageSkipped.is_injected() => {
                self.read_here(&Query { entries: end..query.entries.end, ..query }).await
            }
            Err(ReadError::Damaged { first, end }) => self.read_from_peers(first..end, &query).await,
            other => other,
        }
    }

    async fn read_here(&self, query: &Query) -> Result<Vec<Applied>, ReadError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let planned = plan_read(&self.shared.state(), query)?;
            match planned {
                ReadPlan::Ready(entries) => return Ok(entries),
                ReadPlan::Wal(wal_entries) => {
                    let (locations, stamps): (Vec<_>, Vec<_>) = wal_entries.into_iter().unzip();
                    if let Some(entries) = self.read_wal(ReadPurpose::Fetch, locations).await? {
                        return Ok(entries
                            .into_iter()
                            .zip(stamps)
                            .map(|(entry, stamp)| Applied { entry, stamp })
                            .collect());
                    }
                }
                ReadPlan::Segment(first) => return self.read_segment(ReadPurpose::Fetch, first, query.clone()).await,
            }
        }
        Err(ReadError::relocated())
    }

    /// Reads from the segment that begins at the entry `first`.
    pub(super) async fn read_segment(
        &self,
        purpose: ReadPurpose,
        first: u64,
        query: Query,
    ) -> Result<Vec<Applied>, ReadError> {
        let (context, shared) = (self.core.context.clone(), self.shared.clone());
        let work = move || async move { segment_reader::read_or_verify(&context, &shared, first, &query).await };
        self.core.readers.run(purpose, work).await?
    }

    /// Serves a read that begins within the `damaged` entries from a peer's copy of them.
    pub(super) async fn read_from_peers(&self, damaged: Range<u64>, query: &Query) -> Result<Vec<Applied>, ReadError> {
        let error = ReadError::Damaged { first: damaged.start, end: damaged.end };
        let Some(peers) = self.peer_copies() else { return Err(error) };
        let mut wanted = damaged.start.max(query.entries.start)..damaged.end.min(query.entries.end);

        while !wanted.is_empty() {
            let mut copies = peers.entries(self.id(), wanted.clone(), query.offset).await;
            let Some(last) = copies.last().filter(|last| wanted.contains(&last.entry.index)) else { break };
            let is_first = query.offset.is_some() || copies[0].entry.index == wanted.start;
            if !is_first || !self.has_terms_of(&copies) {
                break;
            }
            wanted.start = last.entry.index + 1;

            let mut bytes = 0;
            copies.retain(|applied| query.matches(&applied.stamp));
            let fits = |applied: &&Applied| {
                bytes += applied.entry.payload.len();
                bytes <= query.bytes_max
            };
            copies.truncate(copies.iter().take_while(fits).count().max(1));
            if !copies.is_empty() {
                self.core.context.damage.reads_from_peers.fetch_add(1, Relaxed);
                observe::reached("damaged range read from a peer");
                return Ok(copies);
            }
        }
        Err(error)
    }

    /// Whether a peer's entries have the terms that this log has at their indexes, and so are the same entries.
    pub fn has_terms_of(&self, copies: &[Applied]) -> bool {
        let state = self.shared.state();
        copies.iter().all(|Applied { entry, .. }| state.term_of(entry.index).is_none_or(|term| term == entry.term))
    }

    /// Returns the offset of the first entry with `max_timestamp >= timestamp_ms`; entries wholly below the log start
    /// are skipped.
    pub async fn find_time(&self, timestamp_ms: i64) -> io::Result<Option<u64>> {
        self.find_time_from(0, timestamp_ms).await
    }

    /// Like [`find_time`](Self::find_time), and also skips entries wholly below `offset`. Damaged entries count as a
    /// match unless the records after them are too old, so that a reader does not pass them unknowingly.
    pub async fn find_time_from(&self, offset: u64, timestamp_ms: i64) -> io::Result<Option<u64>> {
        let mut query = Query { timestamp: Some(timestamp_ms), ..Query::by_offset(offset, 0) };
        loop {
            let range = {
                let state = self.shared.state();
                query.offset = query.offset.max(Some(state.start_offset));
                let is_passed = |first: u64, offset: u64| first <= query.entries.start || Some(offset) <= query.offset;
                let from = state.segments.partition_point(|it| is_passed(it.first, it.offset)).saturating_sub(1);
                let mut segments = state.segments[from..].iter();
                let skipped = segments.position(|it| it.max_timestamp.is_none_or(|newest| newest >= timestamp_ms));
                let range = state.segment_range(skipped.map_or(state.segments.len() - 1, |skipped| from + skipped));
                if query.entries.start >= range.end && range.is_open {
                    let mut stamps = state.unmoved_slots().map_while(|slot| slot.stamp.as_ref());
                    return Ok(stamps.find(|stamp| query.matches(stamp)).map(|stamp| stamp.offset));
                }
                range
            };

            query.entries.start = match self.read_segment(ReadPurpose::Fetch, range.segment.first, query.clone()).await
            {
                Ok(entries) if entries.is_empty() => range.end,
                Ok(entries) => return Ok(Some(entries[0].stamp.offset)),
                Err(ReadError::BelowStart { .. }) => range.end,
                Err(ReadError::Damaged { first, end }) => match self.find_time_in_damage(first..end, &query).await {
                    Some(offset) => return Ok(Some(offset)),
                    None => end,
                },
                Err(ReadError::Io(error)) => return Err(error),
            };
        }
    }

    /// Returns the first offset of damaged entries, unless they have no records or those after them are too old.
    async fn find_time_in_damage(&self, entries: Range<u64>, query: &Query) -> Option<u64> {
        let Some(damage) = self.damage().into_iter().find(|damage| damage.entries.contains(&entries.start)) else {
            // The range has been repaired meanwhile.
            return Some(self.read_range(entries.start, entries.end, 0).await.ok()?.first()?.stamp.offset);
        };
        let offsets = damage.offsets.filter(|offsets| !offsets.is_empty())?;
        let after = self.read_applied(offsets.end, 0).await.unwrap_or_default();
        after.first().is_none_or(|after| Some(after.stamp.max_timestamp) >= query.timestamp).then_some(offsets.start)
    }
}

fn plan_read(state: &GroupState, query: &Query) -> Result<ReadPlan, ReadError> {
    let applied_end = state.applied.map_or(0, |applied| applied.index + 1);
    if query.entries.start >= applied_end.min(query.entries.end) || query.offset >= Some(state.next_offset) {
        return Ok(ReadPlan::Ready(Vec::new()));
    }

    let is_passed = |index: u64, offset: u64| index <= query.entries.start || Some(offset) <= query.offset;
    let in_segment = || match state.segments.partition_point(|it| is_passed(it.first, it.offset)).checked_sub(1) {
        Some(position) => Ok(ReadPlan::Segment(state.segments[position].first)),
        None if query.offset.is_some() => Err(ReadError::BelowStart { start: state.segments[0].offset }),
        None => Ok(ReadPlan::Ready(Vec::new())),
    };
    let passed =
        state.slots.partition_point(|slot| slot.stamp.as_ref().is_some_and(|it| is_passed(it.index, it.offset)));
    let Some(first_slot) = passed.checked_sub(1) else { return in_segment() };

    let mut ready = Vec::new();
    let mut wal_entries = Vec::new();
    let mut bytes = 0usize;
    let applied = state.slots.range(first_slot..).map_while(|slot| Some((slot, slot.stamp.as_ref()?)));
    let applied = applied.take_while(|(_, stamp)| stamp.index < query.entries.end);
    for (slot, stamp) in applied.filter(|(_, stamp)| query.matches(stamp)) {
        let is_first = bytes == 0;
        if !is_first && bytes + slot.header.len as usize > query.bytes_max {
            break;
        }
        bytes += (slot.header.len as usize).max(1);
        match (slot.cached_entry(), slot.location) {
            (Some(entry), _) if wal_entries.is_empty() => ready.push(Applied { entry, stamp: stamp.clone() }),
            (None, EntryLocation::Segment) if is_first => return in_segment(),
            (None, _) if slot.is_damaged && is_first => return Err(state.damaged_slots_error(stamp.index)),
            (None, EntryLocation::Wal { file, position }) if ready.is_empty() && !slot.is_damaged => {
                wal_entries.push((WalEntryRef { header: slot.header, file, position }, stamp.clone()))
            }
            _ => break,
        }
    }

    Ok(if wal_entries.is_empty() { ReadPlan::Ready(ready) } else { ReadPlan::Wal(wal_entries) })
}

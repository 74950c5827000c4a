//! Reads of applied entries by offset, index or time; reads from segments; and the replacement of damaged segments.
//!
//! An entry's *stamp* holds the record offsets and the highest timestamp that apply gave it. The *open* segment is the
//! last one, which is still being written; all others are *sealed*.

use super::{
    Applied, Checkpoint, Entry, Group, ReadError, Stamp, checkpoint,
    common::Common,
    entry::{EntryHead, Owner},
    index::SparseIndex,
    io::write_whole,
    reader::{Cold, For},
    segment::{self, ASIDE, Cursor, Segment},
    state::{Place, Shared, State},
};
use crate::observe;
use std::{io, sync::Arc};

/// A segment with the index range of its entries.
#[derive(Clone)]
struct Found {
    segment: Segment,
    open: bool,
    /// Index after the last entry (exclusive end).
    end: u64,
}

/// Result of planning a read of applied entries: the entries themselves if they are cached, else where on disk to find
/// them.
enum Plan {
    Ready(Vec<Applied>),
    /// Entries to read from WAL files, each with its stamp.
    Wal(Vec<(Cold, Stamp)>),
    Segments(Vec<Found>),
}

fn found(state: &State, at: usize) -> Found {
    let open = at + 1 == state.segments.len();
    let end = state.segments.get(at + 1).map_or_else(|| state.moved.map_or(0, |m| m.index + 1), |next| next.first);
    Found { segment: state.segments[at].clone(), open, end }
}

impl Group {
    /// Reads applied entries that have records, beginning with the one that holds `offset`: up to `bytes_max` of
    /// payload, but at least one entry. Empty when `offset` is at or past the end of the applied records.
    pub async fn read_applied(&self, offset: u64, bytes_max: usize) -> Result<Vec<Applied>, ReadError> {
        for _ in 0..super::group::TRIES {
            let planned = plan(&self.shared.state(), offset, bytes_max)?;
            match planned {
                Plan::Ready(entries) => return Ok(entries),
                Plan::Wal(colds) => match self.read_stamped(colds).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    other => return Ok(other?),
                },
                Plan::Segments(segments) => {
                    for found in segments {
                        let entries = self
                            .in_segment(
                                For::Consumers,
                                found,
                                move |index| index.position_of_offset(offset),
                                move |a| a.stamp.offset_end > offset && a.stamp.offset_end > a.stamp.offset,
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

    async fn read_stamped(&self, colds: Vec<(Cold, Stamp)>) -> io::Result<Vec<Applied>> {
        let (places, stamps): (Vec<_>, Vec<_>) = colds.into_iter().unzip();
        let entries = self.read_wal(For::Consumers, places).await?;
        Ok(entries.into_iter().zip(stamps).map(|(entry, stamp)| Applied { entry, stamp }).collect())
    }

    /// Reads the entries of one segment for which `filter` is true, from the position that `start` finds in its index.
    async fn in_segment(
        &self,
        who: For,
        found: Found,
        start: impl Fn(&SparseIndex) -> u64 + Send + Sync + 'static,
        wanted: impl Fn(&Applied) -> bool + Send + Sync + 'static,
        bytes_max: usize,
    ) -> Result<Vec<Applied>, ReadError> {
        let first = found.segment.first;
        let end = found.end;
        if found.segment.damaged {
            return Err(ReadError::Damaged { first, end });
        }
        if first >= end {
            return Ok(Vec::new());
        }

        let common = self.core.common.clone();
        let shared = self.shared.clone();
        let work = move || async move {
            match read_found(&common, &shared, &found, &start, &wanted, bytes_max).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    // The page cache may hold wrong bytes: read again from the disk itself.
                    if let Ok(file) = common.disk.open(&found.segment.path(shared.owner), false).await {
                        file.forget().await?;
                    }
                    read_found(&common, &shared, &found, &start, &wanted, bytes_max).await
                }
                other => other,
            }
        };

        match self.core.readers.run(who, work).await? {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => self.quarantine(first, end, &error).await,
            other => Ok(other?),
        }
    }

    /// Renames a damaged segment, so that it is fetched from a peer; other segments stay readable.
    async fn quarantine(&self, first: u64, end: u64, error: &io::Error) -> Result<Vec<Applied>, ReadError> {
        let (group, path) = {
            let mut state = self.shared.state();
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
            (self.id(), path)
        };

        tracing::error!(%group, first, end, %error, "quarantining damaged segment for repair from a peer");
        let common = self.core.common.clone();
        let aside = format!("{path}{ASIDE}");
        self.core
            .readers
            .run(For::Consumers, move || async move { common.disk.rename(&path, &aside).await })
            .await?
            .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })?;
        Err(ReadError::Damaged { first, end })
    }

    /// Index ranges (half-open) of damaged segments that are to be fetched from a peer.
    pub fn damaged(&self) -> Vec<(u64, u64)> {
        let state = self.shared.state();
        let all = (0..state.segments.len()).map(|at| found(&state, at));
        all.filter(|f| f.segment.damaged).map(|f| (f.segment.first, f.end)).collect()
    }

    /// Reads applied entries `from..to` with their stamps, for a peer whose segment is damaged: up to `bytes_max` of
    /// payload, but at least one entry.
    pub async fn read_range(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Applied>, ReadError> {
        for _ in 0..super::group::TRIES {
            let (in_slots, segment) = {
                let state = self.shared.state();
                let to = to.min(state.applied.map_or(0, |applied| applied.index + 1));
                let slots = (from..to).map_while(|index| Some((state.slot(index)?, state.slot(index)?.stamp.clone()?)));
                let slots: Vec<_> =
                    slots.map(|(slot, stamp)| (slot.head, slot.place, slot.cached(), stamp)).take(1_024).collect();
                let at = state.segments.partition_point(|s| s.first <= from).checked_sub(1);
                (slots, at.map(|at| found(&state, at)))
            };

            if let Some((head, place, cached, stamp)) = in_slots.first().cloned() {
                match (cached, place) {
                    (Some(_), _) => return Ok(whole(in_slots, bytes_max)),
                    (None, Place::Wal { file, position }) => {
                        match self.read_stamped(vec![(Cold { head, file, position }, stamp)]).await {
                            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                            other => return Ok(other?),
                        }
                    }
                    (None, Place::Segment | Place::Queued) => {}
                }
            }

            let Some(found) = segment.filter(|found| from < found.end) else {
                return Ok(Vec::new());
            };
            let wanted = move |a: &Applied| (from..to).contains(&a.entry.index);
            let start = move |index: &SparseIndex| index.position_of_index(from);
            return self.in_segment(For::Consumers, found, start, wanted, bytes_max).await;
        }
        Err(ReadError::Io(io::Error::other("read retries exhausted: entries were relocated concurrently")))
    }

    /// Replaces a damaged segment by entries from a peer, which must cover exactly its index range.
    pub async fn replace_segment(&self, entries: Vec<Applied>) -> io::Result<()> {
        let first = entries.first().map_or(0, |a| a.entry.index);
        let found = {
            let state = self.shared.state();
            let mut sealed = state.segments.iter().zip(state.segments.iter().skip(1));
            let found = sealed.find(|(segment, _)| segment.damaged && segment.first == first);
            found.map(|(segment, next)| (segment.clone(), next.clone()))
        };

        let wrong = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
        let (segment, next) =
            found.ok_or_else(|| wrong(format!("no quarantined sealed segment starts at entry {first}")))?;
        if !segment.is_whole(&next, &entries) {
            return Err(wrong(format!(
                "invalid replacement segment: expected entries {first}..{} with offsets {}..{}",
                next.first, segment.offset, next.offset
            )));
        }

        let common = self.core.common.clone();
        let owner = self.shared.owner;
        self.core
            .readers
            .run(For::Consumers, move || async move { replace(&common, owner, &segment, &entries).await })
            .await??;

        if let Some(known) = self.shared.state().segments.iter_mut().find(|s| s.first == first) {
            known.damaged = false;
            known.index = None;
            observe::reached("damaged segment replaced");
        }
        Ok(())
    }

    /// Reads entries `from..to` of the segment that holds `from`.
    pub(super) async fn read_segment(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let found = {
            let state = self.shared.state();
            let at = state.segments.partition_point(|s| s.first <= from).checked_sub(1);
            let at =
                at.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("entry {from} was trimmed")))?;
            found(&state, at)
        };
        let wanted = move |a: &Applied| (from..to).contains(&a.entry.index);
        let start = move |index: &SparseIndex| index.position_of_index(from);
        match self.in_segment(For::Replicas, found, start, wanted, bytes_max).await {
            Ok(applied) => Ok(applied.into_iter().map(|a| a.entry).collect()),
            Err(ReadError::Io(error)) => Err(error),
            Err(other) => Err(super::io::damaged(other.to_string())),
        }
    }

    /// Returns the offset of the first entry with `max_timestamp >= timestamp_ms`; entries wholly below the log start
    /// are skipped.
    pub async fn find_time(&self, timestamp_ms: i64) -> io::Result<Option<u64>> {
        for _ in 0..super::group::TRIES {
            if let Some(found) = self.search_time(timestamp_ms).await? {
                return Ok(found);
            }
        }
        Err(io::Error::other("timestamp search retries exhausted: entries were relocated concurrently"))
    }

    /// Makes one attempt of `find_time`. The outer `None` asks for another attempt, since entries were moved or trimmed
    /// meanwhile.
    async fn search_time(&self, timestamp_ms: i64) -> io::Result<Option<Option<u64>>> {
        let (segments, log_start): (Vec<Found>, u64) = {
            let state = self.shared.state();
            let first = state.segments.partition_point(|s| s.offset <= state.start_offset).saturating_sub(1);
            ((first..state.segments.len()).map(|at| found(&state, at)).collect(), state.start_offset)
        };

        let searched = segments.last().map_or(0, |open| open.end);
        let hit = move |stamp: &Stamp| {
            let serves = stamp.offset_end > stamp.offset.max(log_start);
            serves && stamp.max_timestamp >= timestamp_ms
        };
        let wanted = move |a: &Applied| hit(&a.stamp);

        for segment in segments {
            let start = move |index: &SparseIndex| index.position_of_time(timestamp_ms).unwrap_or(u64::MAX);
            match self.in_segment(For::Consumers, segment, start, wanted, 0).await {
                Ok(entries) => {
                    if let Some(entry) = entries.first() {
                        return Ok(Some(Some(entry.stamp.offset)));
                    }
                }
                Err(ReadError::BelowStart { .. }) => return Ok(None),
                Err(ReadError::Io(error)) => return Err(error),
                Err(other) => return Err(super::io::damaged(other.to_string())),
            }
        }

        let state = self.shared.state();
        if state.first > searched {
            return Ok(None);
        }
        let mut stamps = state.slots.iter().filter_map(|slot| slot.stamp.as_ref());
        Ok(Some(stamps.find(|stamp| hit(stamp)).map(|stamp| stamp.offset)))
    }

    /// Reads the checkpoint at the start of the first retained segment. A follower that lags behind the log start is
    /// initialised from that checkpoint.
    pub async fn base_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        let mut missing = None;
        loop {
            let path = {
                let state = self.shared.state();
                if let Some(installed) = state.installed.clone() {
                    return Ok(Some(installed));
                }
                let Some(segment) = state.first_kept().filter(|s| s.first > 0) else { return Ok(None) };
                segment.base_path(self.shared.owner)
            };
            if missing.as_ref() == Some(&path) {
                return Ok(None);
            }

            let common = self.core.common.clone();
            let owner = self.shared.owner;
            let file = path.clone();
            let read = move || async move { checkpoint::read(&*common.disk, owner, &file).await };
            match self.core.readers.run(For::Replicas, read).await? {
                // The file may be gone with its segment: look up again which segment is first. A second miss means that
                // there is no checkpoint.
                Ok(None) => missing = Some(path),
                other => return other.inspect_err(|error| self.mark_faulty_if_damaged(error)),
            }
        }
    }
}

/// Returns the leading entries of `slots` that are cached, up to `bytes_max` of payload but at least one.
fn whole(slots: Vec<(EntryHead, Place, Option<Entry>, Stamp)>, bytes_max: usize) -> Vec<Applied> {
    let mut bytes = 0;
    let cached = slots.into_iter().map_while(|(_, _, entry, stamp)| Some(Applied { entry: entry?, stamp }));
    let fits = |applied: &Applied| {
        let first = bytes == 0;
        bytes += applied.entry.payload.len() + 1;
        first || bytes <= bytes_max
    };
    cached.take_while(fits).collect()
}

fn plan(state: &State, offset: u64, bytes_max: usize) -> Result<Plan, ReadError> {
    if offset < state.start_offset {
        return Err(ReadError::BelowStart { start: state.start_offset });
    }
    if offset >= state.offset {
        return Ok(Plan::Ready(Vec::new()));
    }

    let in_slots = state.slots.front().and_then(|slot| slot.stamp.as_ref()).is_some_and(|stamp| stamp.offset <= offset);
    if !in_slots {
        let last = state.segments.partition_point(|s| s.offset <= offset).saturating_sub(1);
        return Ok(Plan::Segments((last..state.segments.len()).map(|at| found(state, at)).collect()));
    }

    let stamped = state.slots.partition_point(|slot| slot.stamp.as_ref().is_some_and(|s| s.offset_end <= offset));
    let serving = state.slots.range(stamped..).map_while(|slot| Some((slot, slot.stamp.clone()?)));
    let mut serving = serving.filter(|(_, stamp)| stamp.offset_end > stamp.offset).peekable();

    let mut ready = Vec::new();
    let mut colds = Vec::new();
    let mut bytes = 0usize;
    let cached = serving.peek().is_some_and(|(slot, _)| slot.payload.is_some());
    for (slot, stamp) in serving {
        if bytes > 0 && bytes + slot.head.len as usize > bytes_max {
            break;
        }
        bytes += (slot.head.len as usize).max(1);
        match (slot.cached(), slot.place) {
            (Some(entry), _) if cached => ready.push(Applied { entry, stamp }),
            (None, Place::Wal { file, position }) if !cached => {
                colds.push((Cold { head: slot.head, file, position }, stamp))
            }
            (None, Place::Segment) if colds.is_empty() && ready.is_empty() => {
                let last = state.segments.partition_point(|s| s.offset <= offset).saturating_sub(1);
                return Ok(Plan::Segments((last..state.segments.len()).map(|at| found(state, at)).collect()));
            }
            _ => break,
        }
    }

    Ok(if colds.is_empty() { Plan::Ready(ready) } else { Plan::Wal(colds) })
}

async fn replace(common: &Common, owner: Owner, segment: &Segment, entries: &[Applied]) -> io::Result<()> {
    let mut parts = vec![segment::header(owner, segment)];
    for applied in entries {
        segment::encode(owner, applied, &mut parts);
    }
    let path = segment.path(owner);
    write_whole(&*common.disk, &segment::folder(owner), &path, parts.concat().into()).await?;
    common.disk.remove(&segment.index_path(owner)).await?;
    common.disk.remove(&format!("{path}{ASIDE}")).await
}

/// Loads the sparse index of a segment and keeps it in memory.
async fn index_of(common: &Common, shared: &Shared, found: &Found) -> io::Result<Arc<SparseIndex>> {
    let index = segment::load_index(&*common.disk, shared.owner, &found.segment, found.open).await?;
    let mut state = shared.state();
    if let Some(known) =
        state.segments.iter_mut().find(|s| s.first == found.segment.first && s.len == found.segment.len)
    {
        known.index.get_or_insert_with(|| index.clone());
    }
    Ok(index)
}

async fn read_found(
    common: &Common,
    shared: &Shared,
    found: &Found,
    start: impl Fn(&SparseIndex) -> u64,
    wanted: impl Fn(&Applied) -> bool,
    bytes_max: usize,
) -> io::Result<Vec<Applied>> {
    let index = index_of(common, shared, found).await?;
    collect(common, shared.owner, found, start(&index), wanted, bytes_max).await
}

async fn collect(
    common: &Common,
    owner: Owner,
    found: &Found,
    start: u64,
    wanted: impl Fn(&Applied) -> bool,
    bytes_max: usize,
) -> io::Result<Vec<Applied>> {
    let mut entries: Vec<Applied> = Vec::new();
    if start == u64::MAX {
        return Ok(entries);
    }

    let mut cursor = Cursor::open(&*common.disk, owner, &found.segment, found.open, start).await?;
    let mut bytes = 0;
    let mut next = None;
    while let Some((applied, _)) = cursor.next().await? {
        let index = applied.entry.index;
        if next.is_some_and(|next| next != index) || index >= found.end {
            return Err(super::io::damaged(format!("unexpected entry {index} in segment, expected {next:?}")));
        }
        next = Some(index + 1);

        if !wanted(&applied) {
            continue;
        }

        bytes += applied.entry.payload.len();
        if bytes > bytes_max && !entries.is_empty() {
            return Ok(entries);
        }
        entries.push(applied);
        // The peeked length is unverified. If it is damaged, this read only ends early, and the next read detects the
        // damage.
        if bytes >= bytes_max || cursor.peek_len().await? > bytes_max - bytes {
            return Ok(entries);
        }
    }

    let next = next.unwrap_or(found.segment.first);
    if next < found.end && !found.open {
        Err(super::io::damaged(format!("segment is truncated: ends at entry {next}, expected {}", found.end)))
    } else {
        Ok(entries)
    }
}

//! Reads from one segment. A read that fails has the segment [verified](super::verify), and is then repeated: it ends
//! before the damage, or reports it if there is nothing to return before it.

use super::{
    Applied, Damage, ReadError, Stamp,
    context::DirectoryContext,
    io::{corruption_error, is_damage},
    reader::READ_ATTEMPTS_MAX,
    segment::{SegmentRange, StoredEntry},
    segment_cursor::{ReadMode, SegmentCursor},
    shared_reader,
    state::SharedGroupState,
    verify::{self, Cause},
};
use std::{io, ops::Range, sync::Arc};

/// The applied entries that a read wants.
#[derive(Clone, Debug)]
pub(super) struct Query {
    pub(super) entries: Range<u64>,
    /// Only entries with records from this offset on.
    pub(super) offset: Option<u64>,
    /// Only entries with a record of at least this timestamp.
    pub(super) timestamp: Option<i64>,
    /// Limit on the payload bytes, which the first entry may exceed.
    pub(super) bytes_max: usize,
}

impl Query {
    pub(super) fn by_index(entries: Range<u64>, bytes_max: usize) -> Self {
        Self { entries, offset: None, timestamp: None, bytes_max }
    }

    pub(super) fn by_offset(offset: u64, bytes_max: usize) -> Self {
        Self { entries: 0..u64::MAX, offset: Some(offset), timestamp: None, bytes_max }
    }

    pub(super) fn matches(&self, stamp: &Stamp) -> bool {
        self.entries.contains(&stamp.index)
            && self.offset.is_none_or(|offset| stamp.offset_end > stamp.offset.max(offset))
            && Some(stamp.max_timestamp) >= self.timestamp
    }

    /// Whether all wanted entries come after a damaged range.
    fn begins_after(&self, damage: &Damage) -> bool {
        damage.entries.end <= self.entries.start
            || damage.offsets.as_ref().is_some_and(|offsets| Some(offsets.end) <= self.offset)
    }
}

/// Reads from the segment that begins at the entry `first`.
pub(super) async fn read_or_verify(
    context: &DirectoryContext,
    shared: &Arc<SharedGroupState>,
    first: u64,
    query: &Query,
) -> Result<Vec<Applied>, ReadError> {
    for attempt in 0..READ_ATTEMPTS_MAX {
        let (range, damage) = {
            let state = shared.state();
            if state.removed {
                return Err(io::Error::new(io::ErrorKind::NotFound, "the replica has been removed").into());
            }
            let range = state.segment_range_of(first).filter(|range| range.segment.first == first);
            let range = range.ok_or(ReadError::BelowStart { start: state.start_offset })?;
            let damage = state.damage.iter().filter(|damage| range.entries().contains(&damage.entries.start));
            (range, damage.cloned().collect::<Vec<_>>())
        };
        match read_before_damage(context, shared, &range, &damage, query).await {
            Err(ReadError::Io(error)) if is_damage(&error) => {}
            other => return other,
        }

        if attempt > 0 {
            verify::verify_segment(context, shared, range, Cause::FailedRead).await?;
        } else if let Ok(file) = context.disk.open(&range.segment.path(shared.owner), false).await {
            // The page cache may hold wrong bytes. If this fails, so does the next attempt.
            let _ = file.forget().await;
        }
    }
    Err(io::Error::other(format!("reads of the segment from entry {first} keep failing in different places")).into())
}

async fn read_before_damage(
    context: &DirectoryContext,
    shared: &Arc<SharedGroupState>,
    range: &SegmentRange,
    damage: &[Damage],
    query: &Query,
) -> Result<Vec<Applied>, ReadError> {
    let Some((from, position)) = find_start(context, shared, range, query, !damage.is_empty()).await? else {
        return Ok(Vec::new());
    };
    let end = range.end.min(query.entries.end);
    let next_damage = damage.iter().find(|damage| damage.entries.end > from && damage.entries.start < end);
    let end = next_damage.map_or(end, |damage| damage.entries.start);

    if from < end {
        let segment = (&range.segment, range.is_open);
        let mut cursor = SegmentCursor::open(&*context.disk, shared.owner, segment, position, ReadMode::Cached).await?;
        if context.references.has_lists(shared.owner, range.entries()) {
            cursor.expect_references();
        }
        let entries = collect_entries(&mut cursor, from..end, query).await?;
        if !entries.is_empty() {
            return Ok(shared_reader::load_payloads(context, entries, &mut cursor).await?);
        }
    }
    match next_damage {
        Some(damage) if query.begins_after(damage) => {
            Err(corruption_error("the index is older than the damage").into())
        }
        Some(damage) => Err(ReadError::Damaged { first: damage.entries.start, end: damage.entries.end }),
        None => Ok(Vec::new()),
    }
}

/// Returns the index and the position of the entry at which a read begins; `None` if the segment has no wanted entry.
pub(super) async fn find_start(
    context: &DirectoryContext,
    shared: &Arc<SharedGroupState>,
    range: &SegmentRange,
    query: &Query,
    has_damage: bool,
) -> io::Result<Option<(u64, u64)>> {
    let Query { entries, offset, timestamp, .. } = query;
    if range.entries().is_empty() || entries.start >= range.end || *offset >= Some(range.end_offset) {
        return Ok(None);
    }
    if entries.start <= range.segment.first
        && *offset <= Some(range.segment.offset)
        && timestamp.is_none()
        && !has_damage
    {
        return Ok(Some((range.segment.first, 0)));
    }

    // An index that lacks the newest entries of an open segment is enough if the read begins before its last block.
    if let Some(index) = context.indexes.get(shared.owner, range)
        && let Some(point) = index.find(entries.start, *offset, *timestamp)
        && index.points.last() != Some(&point)
    {
        return Ok(Some((point.index, point.position)));
    }
    let point = context.load_index(shared, range).await?.find(entries.start, *offset, *timestamp);
    Ok(point.map(|point| (point.index, point.position)))
}

/// Collects the wanted entries among `entries`, at the first of which the cursor is.
async fn collect_entries(
    cursor: &mut SegmentCursor,
    entries: Range<u64>,
    query: &Query,
) -> io::Result<Vec<StoredEntry>> {
    let mut collected = Vec::new();
    let mut bytes = 0;
    for index in entries {
        let stored = cursor.next().await?.filter(|stored| stored.applied.entry.index == index);
        let stored = stored.ok_or_else(|| corruption_error(format!("entry {index} is missing from its segment")))?;
        if !query.matches(&stored.applied.stamp) {
            continue;
        }

        bytes += stored.payload_len();
        if bytes > query.bytes_max && !collected.is_empty() {
            break;
        }
        collected.push(stored);
        // The peeked length is unverified. If it is damaged, this read only ends early, and the next read detects the
        // damage.
        if bytes >= query.bytes_max || cursor.peek_len().await > query.bytes_max - bytes {
            break;
        }
    }
    Ok(collected)
}

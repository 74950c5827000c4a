//! Reads from a log whose older offsets are served from objects and chunks, by offset and by time.

use crate::{
    partition::{
        FetchError, Handle, ServedBatch,
        handle::{Request, read_from_disk},
        machine::{
            COMPACTED_CHUNK, PartitionMachine,
            archive::Object,
            compaction::{Chunk, TimedBatch, decode_chunk},
        },
        serve,
    },
    runtime::ReplySlot,
};
use highwater_protocol::batch::Batch;
use highwater_raft::{
    log::{Applied, Group, ReadError},
    machine::{decode, stamp_ms},
};
use std::{sync::atomic::Ordering::Acquire, time::Duration};

/// Attempts to read a chunk that is not in the log: the log learns of an applied entry a moment after the machine, and
/// may delete it as soon as another chunk has replaced it.
const READ_ATTEMPTS_MAX: u32 = 5;
const READ_RETRY_DELAY: Duration = Duration::from_millis(2);

/// A function that the partition's actor runs on its machine.
pub(crate) struct Inspection(pub(crate) Box<dyn FnOnce(&PartitionMachine) + Send>);

impl std::fmt::Debug for Inspection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inspection")
    }
}

/// The first object or chunk that a search accepts, with the offset from which it serves; or else the offset from which
/// the search continues among the local records that are not compacted.
pub(super) enum Location {
    Object(u64, Object),
    Chunk(u64, Chunk),
    Dirty(u64),
}

/// Lowers the leader epochs of batches to those in the partition's history, against which readers check their positions.
/// They are higher in records that were taken back from the bucket.
fn limit_epochs(machine: &PartitionMachine, mut batches: Vec<ServedBatch>) -> Vec<ServedBatch> {
    for batch in &mut batches {
        batch.limit_epoch(machine.epoch_of(batch.end_offset - 1).unwrap_or(u64::MAX));
    }
    batches
}

impl Handle {
    /// Returns the offset below which the log is compacted, and so may have gaps; 0 if no part of it is.
    pub fn compacted_end(&self) -> u64 {
        self.shared().compacted_end.load(Acquire)
    }

    /// Returns the offset below which this replica's log entries may be deleted.
    pub async fn floor(&self) -> Result<u64, FetchError> {
        let local_start = self.local_start();
        // A chunk that is applied meanwhile cannot lower the floor.
        if self.compacted_end() == 0 { Ok(local_start) } else { self.inspect(PartitionMachine::floor).await }
    }

    /// Runs `inspect` on this replica's machine, in any role. It must be quick.
    pub async fn inspect<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&PartitionMachine) -> T + Send + 'static,
    ) -> Result<T, FetchError> {
        let request = |slot: ReplySlot<_>| Request::Inspect(Inspection(Box::new(|it| slot.respond(Ok(inspect(it))))));
        self.call(request).await.map_err(|_| self.not_ready())
    }

    fn not_ready(&self) -> FetchError {
        FetchError::NotReady { epoch: self.watermarks().epoch }
    }

    /// Returns this replica's Raft log, once it is open.
    pub fn log(&self) -> Result<Group, FetchError> {
        self.shared().raft.get().map(|raft| raft.log()).ok_or_else(|| self.not_ready())
    }

    /// Whether all records are in the entries that appended them.
    pub(super) fn is_plain(&self) -> bool {
        self.compacted_end() == 0 && !self.has_evicted_records()
    }

    /// Returns the log start, and the first object or chunk with records from `offset` on that `accepts`, by their
    /// highest timestamp and the time of their last append.
    pub(super) async fn locate(
        &self,
        offset: u64,
        accepts: impl Fn(i64, u64) -> bool + Send + 'static,
    ) -> Result<(u64, Location), FetchError> {
        self.inspect(move |machine| (machine.log_start(), locate(machine, offset, accepts))).await
    }

    /// Reads from disk: the batches from `offset` on, at least one, then as many as fit into `bytes_max`.
    pub(crate) async fn read_stored(
        &self,
        epoch: u64,
        offset: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<ServedBatch>, FetchError> {
        if offset >= self.compacted_end().max(self.evicted_end()) {
            match read_from_disk(self.log()?, epoch, offset..end, bytes_max).await {
                // Only the machine knows whether the records are gone, or in a chunk or an object.
                Err(FetchError::OutOfRange { .. }) => {}
                read => return read,
            }
        }

        let stored = self.read_timed(offset, bytes_max).await?.into_iter();
        let stored = stored.map(|timed| ServedBatch::new(timed.batch, timed.appended_ms));
        let mut served = serve::take_within(stored.take_while(|batch| batch.end_offset <= end), bytes_max);
        if offset < self.evicted_end() {
            served = self.inspect(move |machine| limit_epochs(machine, served)).await?;
        }
        // A repair has dropped the last chunks, or a restored log ends in a gap.
        let gap_end = self.compacted_end().max(self.evicted_end());
        if served.is_empty() && (offset + 1..=end).contains(&gap_end) {
            served.push(serve::gap_marker(gap_end - 1, epoch));
        }
        if served.is_empty() { Err(self.not_ready()) } else { Ok(served) }
    }

    /// Reads the batches that end after `offset`: those of one chunk, or about `bytes_max` of others. The result is
    /// empty only at the end of the log.
    pub async fn read_timed(&self, mut offset: u64, bytes_max: usize) -> Result<Vec<TimedBatch>, FetchError> {
        let log = self.log()?;
        let mut attempts = 0;
        while attempts < READ_ATTEMPTS_MAX {
            let (log_start, location) = self.locate(offset, |_, _| true).await?;
            if offset < log_start {
                return Err(FetchError::OutOfRange { offset, log_start });
            }

            let (read, chunk) = match location {
                Location::Object(start, object) => {
                    (self.read_object(object, start, bytes_max).await?.ok_or(ReadError::BelowStart { start }), None)
                }
                Location::Chunk(start, chunk) => (read_chunk(&log, start, chunk).await, Some(start..chunk.end)),
                Location::Dirty(start) => (read_dirty(&log, start, bytes_max).await, None),
            };
            match read {
                Ok((batches, end)) if batches.is_empty() && end > offset => offset = end,
                Ok((mut batches, _)) => {
                    let copied = self.append_times();
                    for timed in &mut batches {
                        timed.appended_ms = copied.time_below(timed.offsets().end, timed.appended_ms);
                    }
                    return Ok(batches);
                }
                Err(ReadError::BelowStart { .. }) => {
                    attempts += 1;
                    tokio::time::sleep(READ_RETRY_DELAY * attempts).await;
                }
                Err(error) => return Err(FetchError::from_log(&log, error, offset, chunk)),
            }
        }
        Err(self.not_ready())
    }

    /// Returns an offset from which a scan soon finds the first record from `from` on with at least this timestamp.
    pub(crate) async fn find_time(&self, from: u64, timestamp: i64) -> Result<Option<u64>, FetchError> {
        let mut offset = from.max(self.watermarks().log_start);
        loop {
            let location = match self.is_plain() {
                true => Location::Dirty(offset),
                false => self.locate(offset, move |max_timestamp, _| max_timestamp >= timestamp).await?.1,
            };
            match location {
                Location::Object(start, object) => {
                    match self.find_block(object, start, |max_timestamp, _| max_timestamp >= timestamp).await? {
                        Some(start) => return Ok(Some(start)),
                        None => offset = object.id.end,
                    }
                }
                Location::Chunk(start, _) => return Ok(Some(start)),
                Location::Dirty(start) => {
                    let found = self.log()?.find_time_from(start, timestamp).await;
                    // The search misses records that have been evicted meanwhile.
                    if start >= self.evicted_end() {
                        let found = found.map_err(|error| FetchError::Io { reason: error.to_string() })?;
                        return Ok(found.map(|found| found.max(start)));
                    }
                    offset = offset.max(self.watermarks().log_start);
                }
            }
        }
    }
}

fn locate(machine: &PartitionMachine, offset: u64, accepts: impl Fn(i64, u64) -> bool) -> Location {
    let offset = offset.max(machine.log_start());
    let archive = machine.archive();
    let object = archive.evicted_from(offset).find(|(_, it)| it.bytes > 0 && accepts(it.max_timestamp, it.newest_ms));
    if let Some((start, object)) = object.filter(|(start, _)| *start == offset) {
        return Location::Object(start, *object);
    }

    let chunks = machine.compaction().chunks_from(offset);
    let chunks = chunks.filter(|(_, it)| it.bytes > 0 && accepts(it.max_timestamp, it.appended_ms));
    let chunk = chunks.map(|(start, it)| (archive.skip_evicted(start), it)).find(|(start, it)| *start < it.end);
    match (object, chunk) {
        (Some((start, object)), _) if chunk.is_none_or(|(first, _)| start < first) => Location::Object(start, *object),
        (_, Some((start, chunk))) => Location::Chunk(start, chunk),
        _ => Location::Dirty(offset.max(machine.compaction().end()).max(archive.local_start())),
    }
}

/// Returns the batches of a chunk that end after `start`, and the chunk's end.
async fn read_chunk(log: &Group, start: u64, chunk: Chunk) -> Result<(Vec<TimedBatch>, u64), ReadError> {
    let entries = log.read_range(chunk.index, chunk.index + 1, 1).await?;
    let Some(Applied { entry, .. }) = entries.first() else { return Err(ReadError::BelowStart { start }) };
    if entry.is_lost() {
        return Ok((Vec::new(), chunk.end));
    }

    let (envelope, commands) = decode(&entry.payload).map_err(|_| malformed(entry.index))?;
    let commands = commands.into_iter().filter(|command| command.kind == COMPACTED_CHUNK);
    let (_, mut batches) = commands
        .filter_map(|command| decode_chunk(command.body))
        .find(|(header, _)| (header.sequence, header.offsets.end) == (chunk.sequence, chunk.end))
        .ok_or_else(|| malformed(entry.index))?;

    batches.retain(|timed| timed.offsets().end > start);
    for timed in &mut batches {
        timed.compacted_ms.get_or_insert(envelope.stamp_ms);
    }
    Ok((batches, chunk.end))
}

/// Returns batches as they were produced, and the offset up to which it has read.
async fn read_dirty(log: &Group, start: u64, bytes_max: usize) -> Result<(Vec<TimedBatch>, u64), ReadError> {
    let entries = log.read_applied(start, bytes_max).await?;
    Ok((produced_batches(&entries, start)?, entries.last().map_or(0, |last| last.stamp.offset_end)))
}

/// Returns the batches that these entries have appended, as far as they end after `start`.
pub(super) fn produced_batches(entries: &[Applied], start: u64) -> Result<Vec<TimedBatch>, ReadError> {
    let mut batches = Vec::new();
    for applied in entries {
        let appended_ms = stamp_ms(&applied.entry.payload).unwrap_or(0);
        let served = serve::read_batches(std::slice::from_ref(applied), start, u64::MAX, usize::MAX);
        for ServedBatch { prefix, rest, .. } in served.map_err(malformed)? {
            let batch = Batch::trusted([prefix, rest].concat().into()).map_err(|_| malformed(applied.entry.index))?;
            batches.push(TimedBatch { batch, appended_ms, compacted_ms: None });
        }
    }
    Ok(batches)
}

fn malformed(index: u64) -> ReadError {
    ReadError::Damaged { first: index, end: index + 1 }
}

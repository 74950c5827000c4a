//! One request's pass over a partition: finds each window in the cache, or decodes it from the log.

use super::{
    INLINE_BYTES_MAX, RecordTableCache,
    window::{Window, is_compressed},
};
use crate::{
    partition::{FetchError, Handle, ReadResult, ServedBatch, with_gaps},
    runtime::Env,
};
use highwater_protocol::{
    api::{Code, Refused},
    types::TopicPartition,
};
use std::{collections::VecDeque, ops::Range, sync::Arc};
use tokio::sync::OwnedMutexGuard;

/// Maximum size of one read from the log, in bytes. A read returns at least one batch anyway.
const READ_BYTES_MAX: usize = 1 << 20;
/// Bytes to read from the log for each wanted record: a guess at a record's size.
const RECORD_BYTES_ESTIMATE: usize = 1 << 10;
/// Maximum number of unwanted records between two ranges that are fetched by one read.
const GAP_RECORDS_MAX: u64 = 64;
/// Uncompressed bytes after which a step of decoding takes no further batch.
const DECODE_STEP_BYTES: usize = 1 << 20;

/// The batches of a partition below its high watermark.
pub trait Log {
    fn partition(&self) -> TopicPartition;

    /// Returns the offset below which the log is compacted.
    fn compacted_end(&self) -> u64 {
        0
    }

    /// Reads batches from the one that holds `offset` on: at least one, and otherwise at most `bytes_max`.
    fn read(&self, offset: u64, bytes_max: usize) -> ReadResult;

    /// Like [`read`](Self::read), but with gaps in place of whatever is not a committed record.
    fn read_committed(
        &self,
        offset: u64,
        bytes_max: usize,
    ) -> impl Future<Output = Result<Vec<ServedBatch>, FetchError>> + Send {
        read_uncommitted(self.read(offset, bytes_max), offset)
    }
}

impl Log for Handle {
    fn partition(&self) -> TopicPartition {
        Handle::partition(self)
    }

    fn compacted_end(&self) -> u64 {
        Handle::compacted_end(self)
    }

    fn read(&self, offset: u64, bytes_max: usize) -> ReadResult {
        Handle::read(self, offset, bytes_max)
    }

    async fn read_committed(&self, offset: u64, bytes_max: usize) -> Result<Vec<ServedBatch>, FetchError> {
        Handle::read_committed(self, offset, bytes_max).await
    }
}

pub(super) struct Reader<'a, L> {
    tables: &'a RecordTableCache,
    log: &'a L,
    env: &'a Env,
    /// The size of the windows that this reader may cache, in bytes.
    share_bytes: usize,
    /// The end of the compacted part of the log when this pass began.
    compacted_end: u64,
    /// Whether the reader also gets the records of open and aborted transactions.
    reads_uncommitted: bool,
    /// Batches of the last read from the log that were not used yet; the decoded ones come first.
    decoded: VecDeque<Window>,
    undecoded: VecDeque<ServedBatch>,
    /// Held from the decoding of a large batch until its window is cached, since others may wait for the same batch.
    decode_guard: Option<OwnedMutexGuard<()>>,
}

impl<'a, L: Log> Reader<'a, L> {
    pub(super) fn new(tables: &'a RecordTableCache, log: &'a L, share_bytes: usize, env: &'a Env) -> Self {
        Self {
            tables,
            log,
            env,
            share_bytes,
            compacted_end: log.compacted_end(),
            reads_uncommitted: false,
            decoded: VecDeque::new(),
            undecoded: VecDeque::new(),
            decode_guard: None,
        }
    }

    pub(super) fn reading_uncommitted(self, reads_uncommitted: bool) -> Self {
        Self { reads_uncommitted, ..self }
    }

    /// Returns whether batches of the last read from the log are left.
    pub(super) fn has_read_ahead(&self) -> bool {
        !self.decoded.is_empty() || !self.undecoded.is_empty()
    }

    /// Returns the window with the first offset of `ranges`, and reads ahead for the ranges that follow it closely.
    pub(super) async fn seek_ranges(
        &mut self,
        mut ranges: impl Iterator<Item = Range<u64>>,
    ) -> Result<Arc<Window>, Refused> {
        let not_ready = || Refused::new(Code::NotReady, "the records are not readable yet; retry shortly");
        let mut wanted = ranges.next().ok_or_else(not_ready)?;
        if let Some(window) = self.find(wanted.start) {
            return Ok(window);
        }

        for next in ranges.take(READ_BYTES_MAX / RECORD_BYTES_ESTIMATE) {
            if next.start < wanted.end || next.start - wanted.end > GAP_RECORDS_MAX {
                break;
            }
            wanted.end = next.end;
        }
        let records = usize::try_from(wanted.end - wanted.start).unwrap_or(usize::MAX);
        self.load(wanted, records.saturating_mul(RECORD_BYTES_ESTIMATE)).await?.ok_or_else(not_ready)
    }

    /// Returns the window with the first offset of `wanted`, or `None` at the end of the log.
    pub(super) async fn seek(&mut self, wanted: Range<u64>, bytes_hint: usize) -> Result<Option<Arc<Window>>, Refused> {
        match self.find(wanted.start) {
            Some(window) => Ok(Some(window)),
            None => self.load(wanted, bytes_hint).await,
        }
    }

    /// Reports which offsets of a window the request has used, and caches what the next request is likely to want.
    pub(super) fn finish(&mut self, window: &Window, used: Range<u64>) {
        let partition = self.log.partition();
        if window.stored.is_none() {
            self.tables.windows.lock().touch(partition, &window.offsets, used.end);
        } else if let Some(offsets) = self.offsets_to_cache(window, &used) {
            let copy = Window { compacted_end: self.compacted_end, ..window.copy(offsets) };
            self.tables.windows.lock().insert(partition, copy, used.end);
        }
        self.decode_guard = None;
    }

    fn offsets_to_cache(&self, batch: &Window, used: &Range<u64>) -> Option<Range<u64>> {
        // All readers share the cache, so it must hold committed records only.
        let may_be_aborted = self.reads_uncommitted && batch.stored.as_ref().is_some_and(ServedBatch::is_transactional);
        if *used == batch.offsets || may_be_aborted {
            return None;
        }

        // Records that were just used are wanted again if their worker returns them, or if another queue follows.
        let first = if batch.bytes_len(batch.offsets.clone()) <= self.share_bytes {
            batch.offsets.start
        } else if batch.bytes_len(used.clone()) <= self.share_bytes / 4 {
            used.start
        } else {
            used.end
        };
        Some(first..batch.end_within(first, self.share_bytes)).filter(|offsets| !offsets.is_empty())
    }

    fn find(&mut self, offset: u64) -> Option<Arc<Window>> {
        while let Some(window) = self.decoded.pop_front() {
            if window.offsets.contains(&offset) {
                return Some(Arc::new(window));
            }
        }
        self.tables.windows.lock().find(self.log.partition(), offset, self.compacted_end)
    }

    async fn load(&mut self, wanted: Range<u64>, bytes_hint: usize) -> Result<Option<Arc<Window>>, Refused> {
        self.decode_guard = None;
        if !self.skip_undecoded_before(wanted.start) {
            let bytes_max = bytes_hint.min(READ_BYTES_MAX);
            let batches = match self.reads_uncommitted {
                true => read_uncommitted(self.log.read(wanted.start, bytes_max), wanted.start).await,
                false => self.log.read_committed(wanted.start, bytes_max).await,
            };
            self.undecoded = batches.map_err(|error| error.to_error_response())?.into();
            if !self.skip_undecoded_before(wanted.start) {
                return Ok(None);
            }
        }

        let count = self.undecoded.partition_point(|batch| batch.base_offset < wanted.end).max(1);
        let batches = || self.undecoded.range(..count);
        if batches().map(ServedBatch::bytes_len).sum::<usize>() <= INLINE_BYTES_MAX && !batches().any(is_compressed) {
            self.decoded = decode_step(&mut self.undecoded, count);
            return Ok(self.find(wanted.start));
        }

        let guard = self.tables.decode_lock.clone().lock_owned().await;
        if let Some(window) = self.find(wanted.start) {
            return Ok(Some(window));
        }

        // The guard moves into the job, which runs to its end even if this future is dropped.
        let mut undecoded = std::mem::take(&mut self.undecoded);
        let job = move || (decode_step(&mut undecoded, count), undecoded, Some(guard));
        (self.decoded, self.undecoded, self.decode_guard) = self.env.compute(job).await;
        Ok(self.find(wanted.start))
    }

    /// Drops undecoded batches until the first holds `offset`. Returns false if none does.
    fn skip_undecoded_before(&mut self, offset: u64) -> bool {
        while self.undecoded.front().is_some_and(|batch| !(batch.base_offset..batch.end_offset).contains(&offset)) {
            self.undecoded.pop_front();
        }
        !self.undecoded.is_empty()
    }
}

/// Decodes up to `count` batches from the front of `batches`, and at least one.
fn decode_step(batches: &mut VecDeque<ServedBatch>, count: usize) -> VecDeque<Window> {
    let mut windows = VecDeque::new();
    let mut bytes = 0;
    while windows.len() < count
        && bytes < DECODE_STEP_BYTES
        && let Some(batch) = batches.pop_front()
    {
        let window = Window::decode(batch);
        bytes += window.memory_bytes();
        windows.push_back(window);
    }
    windows
}

/// Completes a read from `offset`, with gaps in place of markers.
async fn read_uncommitted(read: ReadResult, offset: u64) -> Result<Vec<ServedBatch>, FetchError> {
    Ok(with_gaps(offset, read.into_batches().await?, |_| false))
}

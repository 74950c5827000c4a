//! Reads individual records out of a partition's batches: to scan them before they are leased, to deliver them, and to
//! forward them.
//!
//! Reading one record means reading and perhaps decompressing its whole batch. So a node caches a *window* of each
//! batch that it used in part: the encoded records from the wanted one on, as many as fit into the reader's share of
//! the cache. With more partitions and queues the windows shrink, but every reader keeps one, and a batch is decoded
//! once per window and not once per record.
//!
//! None of this runs in a partition's actor, and large or compressed batches are decoded off the arbiters.

mod cache;
mod delivery;
mod reader;
mod rules;
#[cfg(test)]
mod tests;
mod window;

pub(crate) use delivery::LeasedRecordsToSend;
pub(crate) use rules::{Disposition, RecordRules, ScannedRecord};

use crate::runtime::Env;
use cache::{SHARE_BYTES_MIN, WindowCache};
use delivery::Packer;
use highwater_protocol::{
    api::{Lease, Refused},
    batch::Record,
    limits,
    types::{GroupName, QueueMode, TopicPartition},
};
use parking_lot::Mutex;
use reader::{Log, Reader};
use rules::{ABSENT, Classifier, UNREADABLE};
use std::{
    collections::VecDeque,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    ops::Range,
    sync::Arc,
};
use window::Window;

/// Size in bytes up to which uncompressed records are processed on the calling thread: moving the work to another would
/// cost more.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// Maximum number of records that one scan returns.
pub(crate) const SCAN_RECORDS_MAX: u64 = 16_384;
/// Uncompressed bytes after which a scan takes no further batch. They may be a thousand times the bytes read.
const SCAN_BYTES_MAX: usize = 4 << 20;
/// Bytes of decoded batches after which a read of scattered records returns, however few it has found.
const READ_WORK_BYTES_MAX: usize = 64 << 20;

/// A node's access to individual records, with a cache of at most [`limits::QUEUE_CACHE_BYTES_MAX`]. Clones share the
/// cache. All methods are cancel safe.
#[derive(Clone)]
pub struct RecordTableCache {
    windows: Arc<Mutex<WindowCache>>,
    /// Held while large or compressed batches are decoded, so that one at a time is decompressed.
    decode_lock: Arc<tokio::sync::Mutex<()>>,
}

/// Why a partition is read. Each purpose proceeds at an offset of its own, and so gets a share of the cache.
#[derive(Hash)]
enum Purpose<'a> {
    Scan(&'a GroupName),
    Delivery(&'a GroupName),
    Forwarding,
}

impl Default for RecordTableCache {
    fn default() -> Self {
        Self::with_capacity(limits::QUEUE_CACHE_BYTES_MAX)
    }
}

impl RecordTableCache {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { windows: Arc::new(Mutex::new(WindowCache::new(bytes))), decode_lock: Arc::default() }
    }

    /// Frees what is cached of deleted records. `log_start` returns `None` for a partition that is not hosted.
    pub fn prune(&self, log_start: impl Fn(TopicPartition) -> Option<u64>) {
        self.windows.lock().prune(log_start);
    }

    /// Classifies consecutive records from the offset `from` on: at least one if there is one, at most 16,384, from
    /// about `bytes_hint` bytes of the log or from one batch.
    pub(crate) async fn scan(
        &self,
        handle: &impl Log,
        from: u64,
        bytes_hint: usize,
        rules: &RecordRules,
        env: &Env,
    ) -> Result<Vec<ScannedRecord>, Refused> {
        let mut reader =
            self.reader(handle, &Purpose::Scan(&rules.group), env).reading_uncommitted(rules.reads_uncommitted);
        let mut wanted = from..from.saturating_add(SCAN_RECORDS_MAX);
        let mut parts = Vec::new();
        let mut bytes = 0;
        while !wanted.is_empty() && bytes < SCAN_BYTES_MAX {
            let window = match reader.seek(wanted.clone(), bytes_hint).await {
                Ok(Some(window)) => window,
                Err(error) if parts.is_empty() => return Err(error),
                Ok(None) | Err(_) => break,
            };
            let offsets = wanted.start..wanted.end.min(window.offsets.end);
            reader.finish(&window, offsets.clone());

            wanted.start = offsets.end;
            bytes += window.bytes_len(offsets.clone());
            let is_last = !reader.has_read_ahead() && (window.stored.is_some() || bytes >= bytes_hint);
            parts.push((window, offsets));
            if is_last {
                break;
            }
        }

        let rules = rules.clone();
        let now_ms = env.now_ms();
        Ok(run_by_size(bytes, env, move || classify_all(&parts, Classifier::new(&rules, now_ms))).await)
    }

    /// Reads leased records in the order of `granted`, up to `bytes_max` bytes; the first record is included whatever
    /// its size. The worker's filter is not applied.
    pub(crate) async fn read_leased_records(
        &self,
        handle: &impl Log,
        granted: &[Lease],
        bytes_max: usize,
        rules: &RecordRules,
        env: &Env,
    ) -> Result<LeasedRecordsToSend, Refused> {
        let mut reader =
            self.reader(handle, &Purpose::Delivery(&rules.group), env).reading_uncommitted(rules.reads_uncommitted);
        let mut packer = Packer::new(granted, bytes_max, Classifier::new(rules, env.now_ms()).without_worker_filter());
        while packer.wants_more() {
            let window = match reader.seek_ranges(packer.remaining()).await {
                // The records before unreadable ones are delivered, and the next request gets the error.
                Err(_) if packer.has_records() => break,
                window => window?,
            };
            let used = packer.pack(&window);
            reader.finish(&window, used);
        }
        Ok(packer.finish())
    }

    /// Returns the timestamp of the record at `offset`, or `None` if it cannot be read. A scheduled record keeps its
    /// timestamp when it is delivered, so unless `mode` is a schedule, its due time is returned if that is later.
    pub async fn timestamp_of(&self, handle: &impl Log, offset: u64, mode: QueueMode, env: &Env) -> Option<i64> {
        let mut reader = Reader::new(self, handle, SHARE_BYTES_MIN, env);
        let window = reader.seek(offset..offset.checked_add(1)?, 0).await.ok()??;
        // The record counts as unread, because the same one is usually asked for again.
        reader.finish(&window, offset..offset);

        let records = window.records_at(offset)?;
        let record = records.get(offset);
        let timestamp = records.timestamp(&record);
        let due_ms = rules::due_time_ms(&record).filter(|_| mode != QueueMode::Schedule);
        Some(timestamp.max(due_ms.unwrap_or(timestamp)))
    }

    /// Decodes the records at `ranges`, which are sorted and disjoint, each `first .. end`. An unreadable record is
    /// `None`. Returns the first of them, at least one and up to about `bytes_max` bytes.
    pub(crate) async fn read_records(
        &self,
        handle: &impl Log,
        ranges: &[(u64, u64)],
        bytes_max: usize,
        env: &Env,
    ) -> Result<Vec<(u64, Option<Record>)>, Refused> {
        // A record becomes pending only if its queue could deliver it.
        let mut reader = self.reader(handle, &Purpose::Forwarding, env).reading_uncommitted(true);
        let mut remaining: VecDeque<_> =
            ranges.iter().map(|&(first, end)| first..end).filter(|offsets| !offsets.is_empty()).collect();

        let mut copies = RecordCopies { windows: Vec::new(), bytes: 0, bytes_max };
        let mut work_bytes = 0;
        while !remaining.is_empty() && !copies.is_full() && work_bytes < READ_WORK_BYTES_MAX {
            let window = match reader.seek_ranges(remaining.iter().cloned()).await {
                Ok(window) => window,
                Err(error) if copies.windows.is_empty() => return Err(error),
                Err(_) => break,
            };
            let used = copies.take_from(&window, &mut remaining);
            reader.finish(&window, used);
            work_bytes += window.memory_bytes();
        }

        Ok(run_by_size(copies.bytes, env, move || copies.decode()).await)
    }

    fn reader<'a, L: Log>(&'a self, log: &'a L, purpose: &Purpose<'_>, env: &'a Env) -> Reader<'a, L> {
        let id = BuildHasherDefault::<DefaultHasher>::new().hash_one((log.partition(), purpose));
        let share_bytes = self.windows.lock().register_reader(id);
        Reader::new(self, log, share_bytes, env)
    }
}

/// Encoded records that were copied out of their batches, so that a few records do not keep many batches in memory.
struct RecordCopies {
    windows: Vec<Window>,
    bytes: usize,
    bytes_max: usize,
}

impl RecordCopies {
    fn is_full(&self) -> bool {
        !self.windows.is_empty() && self.bytes >= self.bytes_max
    }

    /// Copies the records at the front of `remaining` that `window` holds. Returns the offsets from the first to the
    /// last of them.
    fn take_from(&mut self, window: &Window, remaining: &mut VecDeque<Range<u64>>) -> Range<u64> {
        let start = remaining.front().map_or(window.offsets.start, |offsets| offsets.start);
        let mut used = start..start;
        while !self.is_full()
            && let Some(wanted) = remaining.front_mut().filter(|wanted| window.offsets.contains(&wanted.start))
        {
            // Unreadable records have no size, so every record counts as at least the smallest possible one.
            let record_bytes_min = limits::RECORD_BYTES_MIN as usize;
            let bytes_left = self.bytes_max.saturating_sub(self.bytes);
            let first = wanted.start;
            let count_max = (bytes_left / record_bytes_min) as u64;
            let end = window.end_within(first, bytes_left).min(first.saturating_add(count_max));
            let end = end.clamp(first + 1, wanted.end);

            let count = usize::try_from(end - first).unwrap_or(usize::MAX);
            self.bytes += window.bytes_len(first..end).max(count * record_bytes_min);
            self.windows.push(window.copy(first..end));

            used.end = used.end.max(end);
            wanted.start = end;
            if end == wanted.end {
                remaining.pop_front();
            }
        }
        used
    }

    fn decode(self) -> Vec<(u64, Option<Record>)> {
        let mut decoded = Vec::new();
        for window in &self.windows {
            let decode = |offset| (offset, window.records_at(offset).map(|records| records.decode(offset)));
            decoded.extend(window.offsets.clone().map(decode));
        }
        decoded
    }
}

fn classify_all(parts: &[(Arc<Window>, Range<u64>)], mut classifier: Classifier<'_>) -> Vec<ScannedRecord> {
    let mut scanned = Vec::new();
    for (window, offsets) in parts {
        scanned.extend(offsets.clone().map(|offset| match window.records_at(offset) {
            Some(records) => classifier.classify(records, &records.get(offset)),
            None if window.is_gap => ABSENT,
            None => UNREADABLE,
        }));
    }
    scanned
}

/// Runs work on `bytes` of records: on this thread if they are few, and otherwise off the arbiters.
async fn run_by_size<T: Send + 'static>(bytes: usize, env: &Env, work: impl FnOnce() -> T + Send + 'static) -> T {
    if bytes <= INLINE_BYTES_MAX { work() } else { env.compute(work).await }
}

//! Record tables: keys, sizes and expiry of each record of a batch, so that some records can be delivered without the
//! others.
//!
//! Only a leader builds a table, when a worker's request first needs it. That never happens in the partition's actor,
//! and a large table is built on a thread that runs no actors. A node caches the newest tables, so that a batch is read
//! and decompressed once and not for each of its records.
//!
//! A worker's *credit* is the number of bytes that it is prepared to receive in one response.

use crate::{
    api::{Code, EXPIRY_HEADER, Lease, Refused},
    batch::{self, Batch, Compression, Header, Record, RecordHeader},
    limits,
    partition::{Handle, ReadResult, ServedBatch},
    runtime::Env,
    types::TopicPartition,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

/// Maximum size of one read from the partition's log, in bytes.
const READ_BYTES_MAX: usize = 256 << 10;
/// Bytes to read from the log for each record to deliver: a guess at a record's size. A read returns at least one batch
/// anyway.
const RECORD_BYTES_ESTIMATE: usize = 1 << 10;
/// Size in bytes up to which an uncompressed batch's table is built on the calling thread: moving the work to another
/// would cost more.
const INLINE_BUILD_BYTES_MAX: usize = 256 << 10;

/// A node's cache of record tables, which exceeds [`limits::QUEUE_CACHE_BYTES_MAX`] by one table at most. Clones share
/// the cache.
#[derive(Clone, Default)]
pub(crate) struct RecordTableCache {
    cache: Arc<Mutex<CacheState>>,
    /// Held while a large table is built, so that one batch at a time is decompressed.
    build_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct CacheState {
    /// The cached tables, by partition and first offset. Committed batches never change, so no table gets stale.
    tables: BTreeMap<(TopicPartition, u64), Arc<RecordTable>>,
    oldest_first: VecDeque<(TopicPartition, u64)>,
    bytes: usize,
}

/// Leased records, split into those to send to the worker, those that have expired, and those that did not fit.
#[derive(Default)]
pub(crate) struct LeasedRecordsToSend {
    /// The leases of the records that are sent to the worker.
    pub(crate) leased: Vec<Lease>,
    /// The batches that hold the worker's records.
    pub(crate) body: Vec<Bytes>,
    /// The bytes of credit that the sent records use: their size uncompressed or as sent, whichever is larger.
    pub(crate) bytes: usize,
    pub(crate) expired: Vec<Lease>,
    /// Records that did not fit into the worker's byte credit.
    pub(crate) surplus: Vec<Lease>,
}

impl RecordTableCache {
    /// Returns the key hashes of consecutive records from offset `from` on, as many as one bounded read yields.
    pub(crate) async fn read_keys(&self, handle: &Handle, from: u64, env: &Env) -> Result<Vec<Option<u64>>, Refused> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for served in read(handle, from, READ_BYTES_MAX).await? {
            let table = self.build_table(handle.partition(), served, env).await;
            keys.extend((from.max(table.first)..table.end).map(|offset| table.row(offset).key));
            bytes += table.bytes;
            self.insert(handle.partition(), table);
            // Decompressed batches may be a thousand times larger than the bytes read.
            if bytes > limits::QUEUE_CACHE_BYTES_MAX / 8 {
                break;
            }
        }
        Ok(keys)
    }

    /// Reads leased records in offset order, up to `bytes_max` bytes; the first record is included whatever its size.
    pub(crate) async fn read_leased_records(
        &self,
        handle: &Handle,
        granted: &[Lease],
        bytes_max: usize,
        env: &Env,
    ) -> Result<LeasedRecordsToSend, Refused> {
        let now_ms = env.now_ms();
        let split_per_record =
            |lease: Lease| (lease.first..lease.end).map(move |first| Lease { first, end: first + 1, ..lease });
        let mut remaining: VecDeque<Lease> = granted.iter().copied().flat_map(split_per_record).collect();

        let mut packed = LeasedRecordsToSend::default();
        let mut read_ahead = Vec::<ServedBatch>::new().into_iter();
        while let Some(next) = remaining.front().map(|lease| lease.first) {
            let table = match self.find(handle.partition(), next) {
                Some(table) => table,
                None => {
                    if read_ahead.as_slice().last().is_none_or(|served| served.end_offset <= next) {
                        let run =
                            remaining.iter().zip(next..).take_while(|(lease, offset)| lease.first == *offset).count();
                        read_ahead =
                            read(handle, next, (run * RECORD_BYTES_ESTIMATE).min(READ_BYTES_MAX)).await?.into_iter();
                    }
                    let not_ready = || Refused::new(Code::NotReady, "the records are not readable yet; retry shortly");
                    let served = read_ahead.find(|served| served.end_offset > next).ok_or_else(not_ready)?;
                    self.build_table(handle.partition(), served, env).await
                }
            };

            let before = remaining.len();
            let has_capacity = table.collect_leased_records(&mut remaining, &mut packed, bytes_max, now_ms);
            if ((before - remaining.len()) as u64) < table.end - table.first {
                self.insert(handle.partition(), table);
            }
            if !has_capacity {
                break;
            }
        }

        remaining.into_iter().for_each(|lease| append_lease(&mut packed.surplus, lease));
        Ok(packed)
    }

    async fn build_table(&self, partition: TopicPartition, served: ServedBatch, env: &Env) -> Arc<RecordTable> {
        if is_small_uncompressed_batch(&served) {
            return Arc::new(RecordTable::from_batch(&served));
        }

        let guard = self.build_lock.clone().lock_owned().await;
        // Other workers may have waited for the same batch.
        if let Some(table) = self.find(partition, served.base_offset) {
            return table;
        }

        // The lock guard moves into the job, which runs to its end even if this future is dropped.
        let (table, _guard) = env.compute(move || (Arc::new(RecordTable::from_batch(&served)), guard)).await;
        self.insert(partition, table.clone());
        table
    }

    fn find(&self, partition: TopicPartition, offset: u64) -> Option<Arc<RecordTable>> {
        let cache = self.cache.lock();
        let (_, table) = cache.tables.range((partition, 0)..=(partition, offset)).next_back()?;
        (offset < table.end).then(|| table.clone())
    }

    fn insert(&self, partition: TopicPartition, table: Arc<RecordTable>) {
        let mut cache = self.cache.lock();
        let key = (partition, table.first);
        if cache.tables.contains_key(&key) {
            return;
        }

        cache.bytes += table.bytes;
        while cache.bytes > limits::QUEUE_CACHE_BYTES_MAX
            && let Some(oldest) = cache.oldest_first.pop_front()
        {
            cache.bytes -= cache.tables.remove(&oldest).map_or(0, |table| table.bytes);
        }

        cache.tables.insert(key, table);
        cache.oldest_first.push_back(key);
    }
}

fn is_small_uncompressed_batch(served: &ServedBatch) -> bool {
    let header_bytes: Vec<u8> = served.prefix.iter().chain(&served.rest).take(batch::HEADER_LEN).copied().collect();
    served.bytes_len() <= INLINE_BUILD_BYTES_MAX
        && Header::read(&header_bytes).is_ok_and(|it| it.compression() == Ok(Compression::None))
}

async fn read(handle: &Handle, offset: u64, bytes_max: usize) -> Result<Vec<ServedBatch>, Refused> {
    match handle.read(offset, bytes_max) {
        ReadResult::Cached(served) => Ok(served),
        ReadResult::FromDisk(served) => served.await.map_err(|error| error.to_error_response()),
        ReadResult::Empty => Ok(Vec::new()),
        ReadResult::Rejected(error) => Err(error.to_error_response()),
    }
}

/// Parses a record header whose value is a time in milliseconds, written in decimal digits.
pub(crate) fn parse_time_header(header: &RecordHeader) -> Option<u64> {
    str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()
}

/// Appends a lease to a list, merging it into the last one if it continues that range with the same attempt.
fn append_lease(leases: &mut Vec<Lease>, next: Lease) {
    match leases.last_mut() {
        Some(last) if (last.end, last.attempt) == (next.first, next.attempt) => last.end = next.end,
        _ => leases.push(next),
    }
}

/// The record table of one batch, which holds the offsets `first .. end`.
struct RecordTable {
    first: u64,
    end: u64,
    epoch: u32,
    batch: Bytes,
    /// The key hash, expiry and size of each record, up to the first record that does not decode.
    rows: Vec<RecordInfo>,
    /// The decoded records, in the order of `rows`, until the table reaches `limits::QUEUE_CACHE_BYTES_MAX`.
    records: Vec<Record>,
    /// The table's memory use, in bytes.
    bytes: usize,
}

#[derive(Clone, Copy)]
struct RecordInfo {
    key: Option<u64>,
    expires_ms: u64,
    bytes: usize,
}

impl RecordInfo {
    fn from_record(record: &Record) -> Self {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let headers: usize = record.headers.iter().map(|header| header.name.len() + len(&header.value)).sum();
        let expiry = record.headers.iter().rfind(|header| header.name == EXPIRY_HEADER);
        Self {
            key: record.key.as_ref().map(|key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key)),
            expires_ms: expiry.and_then(parse_time_header).unwrap_or(u64::MAX),
            bytes: len(&record.key) + len(&record.value) + headers,
        }
    }
}

impl RecordTable {
    fn from_batch(served: &ServedBatch) -> Self {
        let batch: Bytes = [&served.prefix[..], &served.rest[..]].concat().into();
        let first = served.base_offset;
        let end = served.end_offset;
        let bytes = size_of::<Self>() + batch.len();
        let mut table = Self { first, end, epoch: 0, batch, rows: Vec::new(), records: Vec::new(), bytes };

        let Ok(batch) = Batch::trusted(table.batch.clone()) else { return table };
        table.epoch = u32::try_from(batch.header().partition_leader_epoch).unwrap_or(0);
        let is_compressed = batch.header().compression() != Ok(Compression::None);

        for record in batch.records() {
            let Ok(record) = record else {
                // The records decoded so far would keep the whole decompressed buffer alive.
                table.records.clear();
                break;
            };

            let row = RecordInfo::from_record(&record);
            table.rows.push(row);
            table.bytes += size_of::<RecordInfo>() + if is_compressed { row.bytes } else { 0 };
            if table.bytes < limits::QUEUE_CACHE_BYTES_MAX {
                table.bytes += size_of::<Record>() + record.headers.capacity() * size_of::<RecordHeader>();
                table.records.push(record);
            }
        }

        table.rows.shrink_to_fit();
        table.records.shrink_to_fit();
        table
    }

    fn index_of_offset(&self, offset: u64) -> usize {
        usize::try_from(offset - self.first).unwrap_or(usize::MAX)
    }

    /// Returns a record's key hash, expiry and size. A record that does not decode gets no key: it is delivered, and
    /// its worker rejects it.
    fn row(&self, offset: u64) -> RecordInfo {
        self.rows.get(self.index_of_offset(offset)).copied().unwrap_or(RecordInfo {
            key: None,
            expires_ms: u64::MAX,
            bytes: 0,
        })
    }

    /// Moves this batch's records from the front of `remaining` to `packed`, and returns whether more records fit.
    fn collect_leased_records(
        &self,
        remaining: &mut VecDeque<Lease>,
        packed: &mut LeasedRecordsToSend,
        bytes_max: usize,
        now_ms: u64,
    ) -> bool {
        let mut wanted = Vec::new();
        let mut bytes = 0;
        while let Some(lease) = remaining.front().copied().filter(|lease| lease.first < self.end) {
            let row = self.row(lease.first);
            let is_first = packed.leased.is_empty() && wanted.is_empty();
            if row.expires_ms <= now_ms {
                append_lease(&mut packed.expired, lease);
            } else if is_first || packed.bytes + bytes + row.bytes <= bytes_max {
                bytes += row.bytes;
                append_lease(&mut wanted, lease);
            } else {
                break;
            }
            remaining.pop_front();
        }

        let parts = self.extract_batches(&wanted).unwrap_or_else(|| vec![self.batch.clone()]);
        let bytes = bytes.max(parts.iter().map(Bytes::len).sum());
        if !packed.leased.is_empty() && packed.bytes + bytes > bytes_max {
            packed.surplus.extend(wanted);
            return false;
        }

        packed.bytes += bytes;
        packed.body.extend(parts);
        wanted.into_iter().for_each(|lease| append_lease(&mut packed.leased, lease));
        remaining.front().is_none_or(|lease| lease.first >= self.end)
    }

    /// Builds one batch from each range of `wanted` records. `None` if all records are wanted, or if the new batches
    /// cannot be built or would exceed the batch size limit: the complete batch is sent then, and the client picks its
    /// leased records out of it.
    fn extract_batches(&self, wanted: &[Lease]) -> Option<Vec<Bytes>> {
        if wanted.iter().map(|lease| lease.end - lease.first).sum::<u64>() == self.end - self.first {
            return None;
        }

        let mut parts = Vec::new();
        let mut bytes = 0;
        for Lease { first, end, .. } in wanted {
            let mut builder = batch::Builder::new(Compression::None);
            for record in self.records.get(self.index_of_offset(*first)..self.index_of_offset(*end))? {
                builder.push(record.timestamp, record.key.as_deref(), record.value.as_deref(), &record.headers).ok()?;
            }
            let (prefix, rest) = batch::patch_offset_and_epoch(builder.build().ok()?.bytes(), *first, self.epoch);
            bytes += prefix.len() + rest.len();
            if bytes > limits::BATCH_BYTES_MAX as usize {
                return None;
            }
            parts.extend([prefix, rest]);
        }
        Some(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served_batch(first: u64, compression: Compression) -> ServedBatch {
        let mut builder = batch::Builder::new(compression);
        for n in 0..1_000 {
            builder.push(1_000, Some(b"key"), Some(format!("value {n}").as_bytes()), &[]).unwrap();
        }
        let (prefix, rest) = batch::patch_offset_and_epoch(builder.build().unwrap().bytes(), first, 7);
        ServedBatch { base_offset: first, end_offset: first + 1_000, max_timestamp: 1_000, prefix, rest }
    }

    fn table(first: u64, compression: Compression) -> RecordTable {
        RecordTable::from_batch(&served_batch(first, compression))
    }

    #[tokio::test]
    async fn work_queue_cache_indexes_a_compressed_batch_only_once_for_concurrent_requests() {
        use futures_util::FutureExt as _;
        let tables = RecordTableCache::default();
        let env = Env::real();
        let partition = TopicPartition { topic: crate::types::TopicId([1; 16]), partition: 0 };
        let build = |compression| tables.build_table(partition, served_batch(0, compression), &env);

        let guard = tables.build_lock.lock().await;
        assert!(build(Compression::None).now_or_never().is_some());
        assert!(build(Compression::Zstd).now_or_never().is_none());
        drop(guard);

        let (first, second) = tokio::join!(build(Compression::Zstd), build(Compression::Zstd));
        assert!(Arc::ptr_eq(&first, &second) && first.rows.len() == 1_000);
    }

    #[test]
    fn work_queue_extracts_only_the_leased_records_from_a_batch() {
        let lease = |first, end| Lease { first, end, id: 1, attempt: 1 };
        for compression in Compression::ALL {
            let table = table(100, compression);
            assert_eq!(table.extract_batches(&[lease(100, 1_100)]), None);
            let parts = table.extract_batches(&[lease(103, 105), lease(900, 901)]).unwrap().concat();
            assert!(parts.len() < 300, "{} bytes", parts.len());

            let batches: Vec<_> = batch::split(parts.into()).map(Result::unwrap).collect();
            let records = batches.iter().flat_map(|batch| batch.records().map(Result::unwrap));
            let found: Vec<_> = records.map(|record| (record.offset, record.value.unwrap())).collect();
            let value = |n: u64| Bytes::from(format!("value {n}"));
            assert_eq!(found, [(103, value(3)), (104, value(4)), (900, value(800))]);
            assert_eq!(batches[0].header().partition_leader_epoch, 7);
        }
    }

    #[test]
    fn work_queue_cache_evicts_oldest_batches_when_its_size_limit_is_exceeded() {
        let tables = RecordTableCache::default();
        let bytes = limits::QUEUE_CACHE_BYTES_MAX / 2;
        let partition = |partition| TopicPartition { topic: crate::types::TopicId([1; 16]), partition };
        for first in [0, 1_000, 2_000, 2_000] {
            tables.insert(partition(0), Arc::new(RecordTable { bytes, ..table(first, Compression::None) }));
        }

        let found = [999, 1_000, 2_999, 3_000].map(|offset| tables.find(partition(0), offset).map(|table| table.first));
        assert_eq!(found, [None, Some(1_000), Some(2_000), None]);
        assert!(tables.find(partition(1), 2_000).is_none());
    }
}

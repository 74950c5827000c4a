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
    partition::{Handle, Read, Served},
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
const READ_BYTES: usize = 256 << 10;
/// Bytes to read from the log for each record to deliver: a guess at a record's size. A read returns at least one batch
/// anyway.
const RECORD_BYTES: usize = 1 << 10;
/// Size in bytes up to which an uncompressed batch's table is built on the calling thread: moving the work to another
/// would cost more.
const SMALL_BYTES: usize = 256 << 10;

/// A node's cache of record tables, which exceeds [`limits::QUEUE_TABLES_BYTES_MAX`] by one table at most. Clones share
/// the cache.
#[derive(Clone, Default)]
pub(crate) struct Tables {
    kept: Arc<Mutex<Kept>>,
    /// Held while a large table is built, so that one batch at a time is decompressed.
    making: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Kept {
    /// The cached tables, by partition and first offset. Committed batches never change, so no table gets stale.
    tables: BTreeMap<(TopicPartition, u64), Arc<Table>>,
    oldest_first: VecDeque<(TopicPartition, u64)>,
    bytes: usize,
}

/// Leased records, split into those to send to the worker, those that have expired, and those that did not fit.
#[derive(Default)]
pub(crate) struct Packed {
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

impl Tables {
    /// Returns the key hashes of consecutive records from offset `from` on, as many as one bounded read yields.
    pub(crate) async fn keys(&self, handle: &Handle, from: u64, env: &Env) -> Result<Vec<Option<u64>>, Refused> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for served in read(handle, from, READ_BYTES).await? {
            let table = self.make(handle.partition(), served, env).await;
            keys.extend((from.max(table.first)..table.end).map(|offset| table.row(offset).key));
            bytes += table.bytes;
            self.keep(handle.partition(), table);
            // Decompressed batches may be a thousand times larger than the bytes read.
            if bytes > limits::QUEUE_TABLES_BYTES_MAX / 8 {
                break;
            }
        }
        Ok(keys)
    }

    /// Reads leased records in offset order, up to `bytes_max` bytes; the first record is included whatever its size.
    pub(crate) async fn pack(
        &self,
        handle: &Handle,
        given: &[Lease],
        bytes_max: usize,
        env: &Env,
    ) -> Result<Packed, Refused> {
        let now_ms = env.now_ms();
        let single = |lease: Lease| (lease.first..lease.end).map(move |first| Lease { first, end: first + 1, ..lease });
        let mut left: VecDeque<Lease> = given.iter().copied().flat_map(single).collect();

        let mut packed = Packed::default();
        let mut ahead = Vec::<Served>::new().into_iter();
        while let Some(next) = left.front().map(|lease| lease.first) {
            let table = match self.find(handle.partition(), next) {
                Some(table) => table,
                None => {
                    if ahead.as_slice().last().is_none_or(|served| served.offset_end <= next) {
                        let run = left.iter().zip(next..).take_while(|(lease, offset)| lease.first == *offset).count();
                        ahead = read(handle, next, (run * RECORD_BYTES).min(READ_BYTES)).await?.into_iter();
                    }
                    let early = || Refused::new(Code::NotReady, "the records are not readable yet; retry shortly");
                    let served = ahead.find(|served| served.offset_end > next).ok_or_else(early)?;
                    self.make(handle.partition(), served, env).await
                }
            };

            let before = left.len();
            let has_room = table.pack(&mut left, &mut packed, bytes_max, now_ms);
            if ((before - left.len()) as u64) < table.end - table.first {
                self.keep(handle.partition(), table);
            }
            if !has_room {
                break;
            }
        }

        left.into_iter().for_each(|lease| append(&mut packed.surplus, lease));
        Ok(packed)
    }

    async fn make(&self, partition: TopicPartition, served: Served, env: &Env) -> Arc<Table> {
        if is_small(&served) {
            return Arc::new(Table::of(&served));
        }

        let turn = self.making.clone().lock_owned().await;
        // Other workers may have waited for the same batch.
        if let Some(table) = self.find(partition, served.base_offset) {
            return table;
        }

        // The lock guard moves into the job, which runs to its end even if this future is dropped.
        let (table, _turn) = env.compute(move || (Arc::new(Table::of(&served)), turn)).await;
        self.keep(partition, table.clone());
        table
    }

    fn find(&self, partition: TopicPartition, offset: u64) -> Option<Arc<Table>> {
        let kept = self.kept.lock();
        let (_, table) = kept.tables.range((partition, 0)..=(partition, offset)).next_back()?;
        (offset < table.end).then(|| table.clone())
    }

    fn keep(&self, partition: TopicPartition, table: Arc<Table>) {
        let mut kept = self.kept.lock();
        let place = (partition, table.first);
        if kept.tables.contains_key(&place) {
            return;
        }

        kept.bytes += table.bytes;
        while kept.bytes > limits::QUEUE_TABLES_BYTES_MAX
            && let Some(oldest) = kept.oldest_first.pop_front()
        {
            kept.bytes -= kept.tables.remove(&oldest).map_or(0, |table| table.bytes);
        }

        kept.tables.insert(place, table);
        kept.oldest_first.push_back(place);
    }
}

fn is_small(served: &Served) -> bool {
    let head: Vec<u8> = served.prefix.iter().chain(&served.rest).take(batch::HEADER_LEN).copied().collect();
    served.bytes_len() <= SMALL_BYTES && Header::read(&head).is_ok_and(|it| it.compression() == Ok(Compression::None))
}

async fn read(handle: &Handle, offset: u64, bytes_max: usize) -> Result<Vec<Served>, Refused> {
    match handle.read(offset, bytes_max) {
        Read::Hot(served) => Ok(served),
        Read::Cold(served) => served.await.map_err(|error| error.refused()),
        Read::Empty => Ok(Vec::new()),
        Read::Refused(error) => Err(error.refused()),
    }
}

/// Parses a record header whose value is a time in milliseconds, written in decimal digits.
pub(crate) fn time_in(header: &RecordHeader) -> Option<u64> {
    str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()
}

/// Appends a lease to a list, merging it into the last one if it continues that range with the same attempt.
fn append(leases: &mut Vec<Lease>, next: Lease) {
    match leases.last_mut() {
        Some(last) if (last.end, last.attempt) == (next.first, next.attempt) => last.end = next.end,
        _ => leases.push(next),
    }
}

/// The record table of one batch, which holds the offsets `first .. end`.
struct Table {
    first: u64,
    end: u64,
    epoch: u32,
    batch: Bytes,
    /// The key hash, expiry and size of each record, up to the first record that does not decode.
    rows: Vec<Row>,
    /// The decoded records, in the order of `rows`, until the table reaches `limits::QUEUE_TABLES_BYTES_MAX`.
    records: Vec<Record>,
    /// The table's memory use, in bytes.
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Row {
    key: Option<u64>,
    expires_ms: u64,
    bytes: usize,
}

impl Row {
    fn of(record: &Record) -> Self {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let headers: usize = record.headers.iter().map(|header| header.name.len() + len(&header.value)).sum();
        let expiry = record.headers.iter().rfind(|header| header.name == EXPIRY_HEADER);
        Self {
            key: record.key.as_ref().map(|key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key)),
            expires_ms: expiry.and_then(time_in).unwrap_or(u64::MAX),
            bytes: len(&record.key) + len(&record.value) + headers,
        }
    }
}

impl Table {
    fn of(served: &Served) -> Self {
        let batch: Bytes = [&served.prefix[..], &served.rest[..]].concat().into();
        let first = served.base_offset;
        let end = served.offset_end;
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

            let row = Row::of(&record);
            table.rows.push(row);
            table.bytes += size_of::<Row>() + if is_compressed { row.bytes } else { 0 };
            if table.bytes < limits::QUEUE_TABLES_BYTES_MAX {
                table.bytes += size_of::<Record>() + record.headers.capacity() * size_of::<RecordHeader>();
                table.records.push(record);
            }
        }

        table.rows.shrink_to_fit();
        table.records.shrink_to_fit();
        table
    }

    fn index(&self, offset: u64) -> usize {
        usize::try_from(offset - self.first).unwrap_or(usize::MAX)
    }

    /// Returns a record's key hash, expiry and size. A record that does not decode gets no key: it is delivered, and
    /// its worker rejects it.
    fn row(&self, offset: u64) -> Row {
        self.rows.get(self.index(offset)).copied().unwrap_or(Row { key: None, expires_ms: u64::MAX, bytes: 0 })
    }

    /// Moves this batch's records from the front of `remaining` to `packed`, and returns whether more records fit.
    fn pack(&self, left: &mut VecDeque<Lease>, packed: &mut Packed, bytes_max: usize, now_ms: u64) -> bool {
        let mut wanted = Vec::new();
        let mut bytes = 0;
        while let Some(lease) = left.front().copied().filter(|lease| lease.first < self.end) {
            let row = self.row(lease.first);
            let is_first = packed.leased.is_empty() && wanted.is_empty();
            if row.expires_ms <= now_ms {
                append(&mut packed.expired, lease);
            } else if is_first || packed.bytes + bytes + row.bytes <= bytes_max {
                bytes += row.bytes;
                append(&mut wanted, lease);
            } else {
                break;
            }
            left.pop_front();
        }

        let parts = self.cut(&wanted).unwrap_or_else(|| vec![self.batch.clone()]);
        let bytes = bytes.max(parts.iter().map(Bytes::len).sum());
        if !packed.leased.is_empty() && packed.bytes + bytes > bytes_max {
            packed.surplus.extend(wanted);
            return false;
        }

        packed.bytes += bytes;
        packed.body.extend(parts);
        wanted.into_iter().for_each(|lease| append(&mut packed.leased, lease));
        left.front().is_none_or(|lease| lease.first >= self.end)
    }

    /// Builds one batch from each range of `wanted` records. `None` if all records are wanted, or if the new batches
    /// cannot be built or would exceed the batch size limit: the complete batch is sent then, and the client picks its
    /// leased records out of it.
    fn cut(&self, wanted: &[Lease]) -> Option<Vec<Bytes>> {
        if wanted.iter().map(|lease| lease.end - lease.first).sum::<u64>() == self.end - self.first {
            return None;
        }

        let mut parts = Vec::new();
        let mut bytes = 0;
        for Lease { first, end, .. } in wanted {
            let mut builder = batch::Builder::new(Compression::None);
            for record in self.records.get(self.index(*first)..self.index(*end))? {
                builder.push(record.timestamp, record.key.as_deref(), record.value.as_deref(), &record.headers).ok()?;
            }
            let (prefix, rest) = batch::place(builder.build().ok()?.bytes(), *first, self.epoch);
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

    fn served(first: u64, compression: Compression) -> Served {
        let mut builder = batch::Builder::new(compression);
        for n in 0..1_000 {
            builder.push(1_000, Some(b"key"), Some(format!("value {n}").as_bytes()), &[]).unwrap();
        }
        let (prefix, rest) = batch::place(builder.build().unwrap().bytes(), first, 7);
        Served { base_offset: first, offset_end: first + 1_000, max_timestamp: 1_000, prefix, rest }
    }

    fn table(first: u64, compression: Compression) -> Table {
        Table::of(&served(first, compression))
    }

    #[tokio::test]
    async fn a_small_table_is_made_at_once_and_a_compressed_one_once_for_all_who_wait() {
        use futures_util::FutureExt as _;
        let tables = Tables::default();
        let env = Env::real();
        let partition = TopicPartition { topic: crate::types::TopicId([1; 16]), partition: 0 };
        let make = |compression| tables.make(partition, served(0, compression), &env);

        let other = tables.making.lock().await;
        assert!(make(Compression::None).now_or_never().is_some());
        assert!(make(Compression::Zstd).now_or_never().is_none());
        drop(other);

        let (first, second) = tokio::join!(make(Compression::Zstd), make(Compression::Zstd));
        assert!(Arc::ptr_eq(&first, &second) && first.rows.len() == 1_000);
    }

    #[test]
    fn some_records_of_a_batch_go_without_the_others() {
        let lease = |first, end| Lease { first, end, lease: 1, attempt: 1 };
        for compression in Compression::ALL {
            let table = table(100, compression);
            assert_eq!(table.cut(&[lease(100, 1_100)]), None);
            let parts = table.cut(&[lease(103, 105), lease(900, 901)]).unwrap().concat();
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
    fn the_oldest_tables_make_room() {
        let tables = Tables::default();
        let bytes = limits::QUEUE_TABLES_BYTES_MAX / 2;
        let partition = |partition| TopicPartition { topic: crate::types::TopicId([1; 16]), partition };
        for first in [0, 1_000, 2_000, 2_000] {
            tables.keep(partition(0), Arc::new(Table { bytes, ..table(first, Compression::None) }));
        }

        let found = [999, 1_000, 2_999, 3_000].map(|offset| tables.find(partition(0), offset).map(|table| table.first));
        assert_eq!(found, [None, Some(1_000), Some(2_000), None]);
        assert!(tables.find(partition(1), 2_000).is_none());
    }
}

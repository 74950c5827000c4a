//! Writing a batch.

use super::{Batch, BuildError, Compression, Header, Producer, RecordHeader, compression, header::HEADER_LEN, varint};
use crate::limits;

/// Builder that collects records and encodes them as one batch.
///
/// Sizes are checked when a record is pushed, so that a producer learns at once of a record that fits into no batch. It
/// can also close the batch before a record that would overfill it ([`bytes_with_record`](Self::bytes_with_record)).
#[derive(Clone, Debug, Default)]
pub struct Builder {
    compression: Compression,
    limits: Limits,
    producer: Option<Producer>,
    records: Vec<u8>,
    count: u32,
    /// The offsets between the records that have none.
    skipped: u32,
    base_timestamp: i64,
    max_timestamp: i64,
}

/// The limits of the batch that a builder encodes.
#[derive(Clone, Copy, Debug)]
struct Limits {
    batch_bytes: u32,
    records_bytes: u32,
    headers: u32,
    /// The size above which a batch is compressed again with more effort, if any.
    recompress_above: Option<u32>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_bytes: limits::BATCH_BYTES_MAX,
            records_bytes: limits::RECORDS_BYTES_MAX,
            headers: limits::RECORD_HEADERS_MAX,
            recompress_above: None,
        }
    }
}

impl Builder {
    /// Creates a builder for an empty batch that will use this compression.
    pub fn new(compression: Compression) -> Self {
        Self { compression, ..Self::default() }
    }

    /// Creates a builder for copies of stored records, with the limits of stored batches. With `recompress_above`, it
    /// tries to stay within that size as [`recompress_to_fit`](Self::recompress_to_fit) describes.
    #[doc(hidden)]
    pub fn for_copies(compression: Compression, recompress_above: Option<u32>) -> Self {
        let limits = Limits {
            batch_bytes: limits::STORED_LARGE_BATCH_BYTES_MAX,
            records_bytes: limits::STORED_RECORDS_BYTES_MAX,
            headers: limits::STORED_RECORD_HEADERS_MAX,
            recompress_above,
        };
        Self { limits, ..Self::new(compression) }
    }

    /// Like [`for_copies`](Self::for_copies), but within the limits of produced batches, which the nodes and clients of
    /// every release can read.
    #[doc(hidden)]
    pub fn for_portable_copies(compression: Compression) -> Self {
        let recompress_above = Some(limits::BATCH_BYTES_MAX);
        let limits = Limits { headers: limits::RECORD_HEADERS_READ_MAX, recompress_above, ..Limits::default() };
        Self { limits, ..Self::new(compression) }
    }

    /// Raises the size limit to a topic's `max.batch.bytes`, if that is above the default.
    #[doc(hidden)]
    pub fn allow_batch_bytes(&mut self, bytes_max: u32) {
        if bytes_max > limits::BATCH_BYTES_MAX {
            self.limits.batch_bytes = bytes_max.min(limits::LARGE_BATCH_BYTES_MAX);
            self.limits.records_bytes = limits::LARGE_BATCH_BYTES_MAX;
        }
    }

    /// Lets [`build`](Self::build) try stronger zstd settings on a compressed batch that exceeds the current limit.
    /// They can take seconds, but a stored record may need them: its producer may have compressed it that well.
    #[doc(hidden)]
    pub fn recompress_to_fit(&mut self) {
        self.limits.recompress_above = Some(self.limits.batch_bytes);
        self.limits.records_bytes = limits::LARGE_BATCH_BYTES_MAX;
    }

    /// Sets the idempotent producer. May be called until the batch is built.
    pub fn producer(&mut self, producer: Option<Producer>) -> &mut Self {
        self.producer = producer;
        self
    }

    /// Leaves a gap before the next record, as compaction does. The batch must span fewer than 2^31 offsets.
    #[doc(hidden)]
    pub fn skip_offsets(&mut self, count: u32) {
        self.skipped += count;
    }

    /// Appends a record; `timestamp` in milliseconds since 1970.
    pub fn push(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[RecordHeader],
    ) -> Result<(), BuildError> {
        if headers.len() > self.limits.headers as usize {
            return Err(BuildError::Headers { count: headers.len(), count_max: self.limits.headers });
        }

        let base_timestamp = if self.count == 0 { timestamp } else { self.base_timestamp };
        let body_len = self.body_len(timestamp.wrapping_sub(base_timestamp), key, value, headers);
        let bytes = self.records.len() as u64 + body_len as u64 + varint::encoded_len(len_to_i64(body_len)) as u64;
        if bytes > u64::from(self.limits.records_bytes) {
            return Err(BuildError::RecordsTooLarge { bytes, bytes_max: self.limits.records_bytes });
        }
        let uncompressed = bytes + HEADER_LEN as u64;
        if self.compression == Compression::None && uncompressed > u64::from(self.limits.batch_bytes) {
            return Err(BuildError::TooLarge { bytes: uncompressed, bytes_max: self.limits.batch_bytes });
        }

        self.base_timestamp = base_timestamp;
        self.max_timestamp = if self.count == 0 { timestamp } else { self.max_timestamp.max(timestamp) };

        let out = &mut self.records;
        varint::put(out, len_to_i64(body_len));
        out.push(0);
        varint::put(out, timestamp.wrapping_sub(base_timestamp));
        varint::put(out, i64::from(self.count + self.skipped));
        put_field(out, key);
        put_field(out, value);
        varint::put(out, len_to_i64(headers.len()));
        for header in headers {
            put_field(out, Some(header.name.as_bytes()));
            put_field(out, header.value.as_deref());
        }

        self.count += 1;
        debug_assert_eq!(out.len() as u64, bytes);
        Ok(())
    }

    /// Returns an upper bound of the batch's uncompressed size in bytes, if a record with this key and value and no
    /// headers were added.
    pub fn bytes_with(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> usize {
        const RECORD_OVERHEAD_BYTES_MAX: usize = 5 + 1 + 10 + 5 + 5 + 5 + 1;
        self.bytes_len() + RECORD_OVERHEAD_BYTES_MAX + key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len)
    }

    /// Returns the batch's uncompressed size in bytes, if this record were added.
    pub fn bytes_with_record(
        &self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[RecordHeader],
    ) -> usize {
        let base_timestamp = if self.count == 0 { timestamp } else { self.base_timestamp };
        let body_len = self.body_len(timestamp.wrapping_sub(base_timestamp), key, value, headers);
        self.bytes_len() + varint::encoded_len(len_to_i64(body_len)) + body_len
    }

    /// Returns the batch's uncompressed size in bytes.
    pub fn bytes_len(&self) -> usize {
        HEADER_LEN + self.records.len()
    }

    /// Number of records pushed so far.
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Whether the batch has no records.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Compresses the records and completes the batch with its header and checksum.
    pub fn build(self) -> Result<Batch, BuildError> {
        if self.count == 0 {
            return Err(BuildError::Empty);
        }

        let compressed = self.compress();
        let (codec, records) = match &compressed {
            Some((codec, records)) => (*codec, records),
            None => (Compression::None, &self.records),
        };
        let len = HEADER_LEN + records.len();
        if len > self.limits.batch_bytes as usize {
            return Err(BuildError::TooLarge { bytes: len as u64, bytes_max: self.limits.batch_bytes });
        }

        let count = i32::try_from(self.count).expect("record count is bounded by the size limit");
        // `assemble` sets the length and the checksum.
        let header = Header {
            base_offset: 0,
            batch_length: 0,
            partition_leader_epoch: -1,
            magic: 2,
            crc: 0,
            attributes: u16::from(codec.id()),
            last_offset_delta: count - 1 + self.skipped.cast_signed(),
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            producer_id: self.producer.map_or(-1, |p| p.id.0),
            producer_epoch: self.producer.map_or(-1, |p| p.epoch.cast_signed()),
            base_sequence: self.producer.map_or(-1, |p| p.sequence.cast_signed()),
            records_count: count,
        };

        Ok(Batch::assemble(header, records))
    }

    /// Returns the compressed records with their codec; `None` if they stay uncompressed.
    fn compress(&self) -> Option<(Compression, Vec<u8>)> {
        let compressed = compression::compress(self.compression, &self.records);
        if let Some(bytes_max) = self.limits.recompress_above.map(|bytes| bytes as usize - HEADER_LEN)
            && compressed.as_ref().unwrap_or(&self.records).len() > bytes_max
            && let Some(smaller) = compression::compress_within(&self.records, bytes_max)
        {
            return Some((Compression::Zstd, smaller));
        }
        compressed.map(|records| (self.compression, records))
    }

    fn body_len(&self, delta: i64, key: Option<&[u8]>, value: Option<&[u8]>, headers: &[RecordHeader]) -> usize {
        let header_lens = headers.iter().map(|h| field_len(Some(h.name.as_bytes())) + field_len(h.value.as_deref()));
        1 + varint::encoded_len(delta)
            + varint::encoded_len(i64::from(self.count + self.skipped))
            + field_len(key)
            + field_len(value)
            + varint::encoded_len(len_to_i64(headers.len()))
            + header_lens.sum::<usize>()
    }
}

fn len_to_i64(len: usize) -> i64 {
    i64::try_from(len).expect("length fits in an i64")
}

fn field_len(field: Option<&[u8]>) -> usize {
    field.map_or(1, |bytes| varint::encoded_len(len_to_i64(bytes.len())) + bytes.len())
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    varint::put(out, field.map_or(-1, |bytes| len_to_i64(bytes.len())));
    out.extend_from_slice(field.unwrap_or_default());
}

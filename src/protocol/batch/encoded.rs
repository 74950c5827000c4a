//! Random access to the records of a batch in their encoded form, without an allocation for each record.
//!
//! A record is *readable* if [`Batch::records`](super::Batch::records) yields it: it and all records before it are
//! well-formed.

use super::{
    Header, Record, RecordHeader,
    header::{CRC_START, HEADER_LEN, LENGTH_PREFIX_LEN, LOG_APPEND_TIME},
    varint,
};
use crate::limits;
use bytes::Bytes;
use std::ops::Range;

/// Consecutive readable records of one batch, uncompressed and addressed by offset.
///
/// Methods panic if they are given an offset outside [`offsets`](Self::offsets); ranges may end at its end.
#[doc(hidden)]
pub struct EncodedRecords {
    header: Header,
    first: u64,
    bytes: Bytes,
    /// The position in `bytes` of each record, and of the end of the last.
    positions: Vec<u32>,
}

/// A view of one encoded record.
#[doc(hidden)]
pub struct EncodedRecord<'a> {
    /// The key, if the record has one.
    pub key: Option<&'a [u8]>,
    /// The value; `None` in a tombstone.
    pub value: Option<&'a [u8]>,
    /// The number of headers and the headers, encoded. Records with equal bytes here have equal headers.
    pub header_bytes: &'a [u8],
    timestamp_delta: i64,
    offset_delta: i32,
    /// Key, value and headers, encoded: the part that does not depend on the record's place in a batch.
    content: &'a [u8],
}

impl EncodedRecords {
    /// Decompresses and indexes the readable records of a batch. `body` is what follows the header.
    pub fn index(header: Header, body: &Bytes) -> Self {
        let bytes = header.codec().ok().and_then(|codec| codec.decompress(body).ok()).unwrap_or_default();
        Self::index_run(header, bytes, 0, header.records_count)
    }

    /// Like [`index`](Self::index), for a batch from which compaction has removed records. Returns each run of
    /// consecutive ones.
    pub fn index_runs(header: Header, body: &Bytes) -> Vec<Self> {
        let mut bytes = header.codec().ok().and_then(|codec| codec.decompress(body).ok()).unwrap_or_default();
        let mut runs = Vec::new();
        let (mut next_delta, mut remaining) = (0, header.records_count);
        let has_gaps = header.last_offset_delta >= header.records_count;

        while let Some(delta) = EncodedRecord::read(&mut &bytes[..]).map(|record| record.offset_delta)
            && (next_delta..=header.last_offset_delta).contains(&delta)
            && (has_gaps || delta == 0)
        {
            let count_max = remaining.min((header.last_offset_delta - delta).saturating_add(1));
            let mut run = Self::index_run(header, bytes.clone(), delta, count_max);
            let Some(count) = i32::try_from(run.positions.len() - 1).ok().filter(|count| *count > 0) else { break };
            run.bytes = bytes.split_to(run.bytes_len(run.offsets()));
            (next_delta, remaining) = (delta.saturating_add(count), remaining - count);
            runs.push(run);
        }
        runs
    }

    /// Indexes up to `count` records at the start of `bytes`, whose offset deltas count up from `first_delta`.
    fn index_run(header: Header, bytes: Bytes, first_delta: i32, count: i32) -> Self {
        let count_max = (bytes.len() / limits::RECORD_BYTES_MIN as usize).min(count.unsigned_abs() as usize);
        let has_gaps = header.last_offset_delta >= header.records_count;
        let mut positions = Vec::with_capacity(if has_gaps { 2 } else { count_max + 1 });
        positions.push(0);
        let mut rest = &bytes[..];
        for delta in first_delta..first_delta.saturating_add(count) {
            let is_readable = EncodedRecord::read(&mut rest)
                .is_some_and(|record| record.offset_delta == delta && record.has_valid_headers());
            match u32::try_from(bytes.len() - rest.len()) {
                Ok(position) if is_readable => positions.push(position),
                _ => break,
            }
        }

        let first = header.base_offset.max(0).unsigned_abs() + u64::from(first_delta.unsigned_abs());
        Self { header, first, bytes, positions }
    }

    /// Returns the offsets of the records.
    pub fn offsets(&self) -> Range<u64> {
        self.first..self.first + (self.positions.len() as u64 - 1)
    }

    /// Returns the encoded size of the records at `offsets`, in bytes.
    pub fn bytes_len(&self, offsets: Range<u64>) -> usize {
        self.byte_range(offsets).len()
    }

    /// Returns the memory that the records and their index use, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.positions.capacity() * size_of::<u32>()
    }

    /// Returns the offset after the last of the records from `first` on that together fit into `bytes_max`.
    pub fn end_within(&self, first: u64, bytes_max: usize) -> u64 {
        let positions = &self.positions[self.index_of(first)..];
        first + positions[1..].partition_point(|&end| (end - positions[0]) as usize <= bytes_max) as u64
    }

    /// Copies the records at `offsets` to memory of their own, so that the batch can be freed.
    pub fn copy(&self, offsets: Range<u64>) -> Self {
        let positions = &self.positions[self.index_of(offsets.start)..=self.index_of(offsets.end)];
        Self {
            header: self.header,
            first: offsets.start,
            positions: positions.iter().map(|position| position - positions[0]).collect(),
            bytes: Bytes::copy_from_slice(&self.bytes[self.byte_range(offsets)]),
        }
    }

    /// Returns a view of the record at `offset`.
    pub fn get(&self, offset: u64) -> EncodedRecord<'_> {
        EncodedRecord::read(&mut &self.bytes[self.byte_range(offset..offset + 1)]).expect("indexed records are valid")
    }

    /// Returns the timestamp of one of these records.
    pub fn timestamp(&self, record: &EncodedRecord<'_>) -> i64 {
        match self.header.is_log_append_time() {
            true => self.header.max_timestamp,
            false => self.header.base_timestamp.wrapping_add(record.timestamp_delta),
        }
    }

    /// Decodes the record at `offset`. It shares the bytes of all these records.
    pub fn decode(&self, offset: u64) -> Record {
        let record = self.get(offset);
        let mut headers = Vec::new();
        self.decode_headers(&record, &mut headers);

        let share = |field: Option<&[u8]>| field.map(|bytes| self.bytes.slice_ref(bytes));
        let timestamp = self.timestamp(&record);
        Record { offset, timestamp, key: share(record.key), value: share(record.value), headers }
    }

    /// Replaces `headers` with those of one of these records, and reuses their memory.
    pub fn decode_headers(&self, record: &EncodedRecord<'_>, headers: &mut Vec<RecordHeader>) {
        let mut count = 0;
        for (name, value) in record.headers() {
            if count == headers.len() {
                headers.push(RecordHeader { name: String::new(), value: None });
            }
            let header = &mut headers[count];
            if header.name.as_bytes() != name {
                header.name.clear();
                header.name.push_str(&String::from_utf8_lossy(name));
            }
            header.value = value.map(|bytes| self.bytes.slice_ref(bytes));
            count += 1;
        }
        headers.truncate(count);
    }

    /// Builds an uncompressed batch of the records at `offsets`, which keep their offsets, timestamps and leader epoch.
    /// Its size is at most [`HEADER_LEN`] plus their [`bytes_len`](Self::bytes_len).
    pub fn to_batch(&self, offsets: Range<u64>) -> Bytes {
        let capacity = self.bytes_len(offsets.clone());
        self.encode_batch(offsets.start, offsets.map(|offset| (offset, self.get(offset))), capacity)
    }

    /// Builds an uncompressed batch that begins at the offset `first`, from records of the same batch as these.
    pub(super) fn encode_batch<'a>(
        &self,
        first: u64,
        records: impl Iterator<Item = (u64, EncodedRecord<'a>)>,
        capacity: usize,
    ) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_LEN + capacity);
        out.resize(HEADER_LEN, 0);

        let (mut count, mut last_offset_delta) = (0, -1);
        for (offset, EncodedRecord { timestamp_delta, content, .. }) in records {
            let delta = i32::try_from(offset - first).expect("the offsets are those of one batch");
            let len = 1 + varint::encoded_len(timestamp_delta) + varint::encoded_len(delta.into()) + content.len();
            varint::put(&mut out, i64::try_from(len).expect("record size is within the limit"));
            out.push(0);
            varint::put(&mut out, timestamp_delta);
            varint::put(&mut out, delta.into());
            out.extend_from_slice(content);
            (count, last_offset_delta) = (count + 1, delta);
        }

        let mut header = Header {
            base_offset: first.cast_signed(),
            batch_length: i32::try_from(out.len() - LENGTH_PREFIX_LEN).expect("batch size is within the limit"),
            attributes: self.header.attributes & LOG_APPEND_TIME,
            last_offset_delta,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            records_count: count,
            ..self.header
        };
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[CRC_START..]), &out[HEADER_LEN..]);
        out[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        out.into()
    }

    fn index_of(&self, offset: u64) -> usize {
        usize::try_from(offset - self.first).expect("the offset is among these records")
    }

    fn byte_range(&self, offsets: Range<u64>) -> Range<usize> {
        self.positions[self.index_of(offsets.start)] as usize..self.positions[self.index_of(offsets.end)] as usize
    }
}

impl<'a> EncodedRecord<'a> {
    /// Iterates over the names and values of the headers.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut rest = self.header_bytes;
        let count = read_i32(&mut rest).unwrap_or(0);
        (0..count).map_while(move |_| read_header(&mut rest))
    }

    /// Reads the record at the start of `input` up to its headers, and advances `input` past the record.
    fn read(input: &mut &'a [u8]) -> Option<Self> {
        let (_attributes, rest) = read_field(input)??.split_first()?;
        let mut position = 0;
        let timestamp_delta = varint::read_i64(rest, &mut position).ok()?;
        let offset_delta = varint::read_i32(rest, &mut position).ok()?;

        let content = &rest[position..];
        let mut rest = content;
        let key = read_field(&mut rest)?;
        let value = read_field(&mut rest)?;
        Some(Self { key, value, header_bytes: rest, timestamp_delta, offset_delta, content })
    }

    fn has_valid_headers(&self) -> bool {
        let mut rest = self.header_bytes;
        let Some(Ok(count)) = read_i32(&mut rest).map(u32::try_from) else { return false };
        count <= limits::STORED_RECORD_HEADERS_MAX
            && (0..count).all(|_| read_header(&mut rest).is_some())
            && rest.is_empty()
    }
}

fn read_header<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    Some((read_field(input)??, read_field(input)?))
}

/// Reads a length-prefixed field. Returns `None` if it is malformed, and `Some(None)` if it is null.
fn read_field<'a>(input: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let len = read_i32(input)?;
    if len == -1 {
        return Some(None);
    }
    let (field, rest) = input.split_at_checked(usize::try_from(len).ok()?)?;
    *input = rest;
    Some(Some(field))
}

fn read_i32(input: &mut &[u8]) -> Option<i32> {
    let mut position = 0;
    let value = varint::read_i32(input, &mut position).ok()?;
    *input = &input[position..];
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{Batch, Builder, Compression};
    use proptest::{collection::vec, option, prelude::*, sample::Index};

    fn field() -> impl Strategy<Value = Option<Vec<u8>>> {
        option::of(vec(0..3u8, 0..100))
    }

    fn batch() -> impl Strategy<Value = Batch> {
        let header = ("[a-c]{0,3}", field());
        let header = header.prop_map(|(name, value)| RecordHeader { name, value: value.map(Bytes::from) });
        let records = vec((any::<i64>(), field(), field(), vec(header, 0..3)), 1..10);

        (records, 0..3usize, any::<bool>()).prop_map(|(records, codec, has_append_time)| {
            let mut builder = Builder::new(Compression::ALL[codec]);
            for (timestamp, key, value, headers) in records {
                builder.push(timestamp, key.as_deref(), value.as_deref(), &headers).unwrap();
            }
            let batch = builder.build().unwrap();
            if has_append_time { batch.with_log_append_time(77) } else { batch }
        })
    }

    fn index(batch: &Batch) -> EncodedRecords {
        EncodedRecords::index(*batch.header(), &batch.bytes().slice(HEADER_LEN..))
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 128, ..ProptestConfig::default() })]
        #[test]
        fn index_of_damaged_batch_has_the_records_that_decoding_yields(batch in batch(), at: Index, byte: u8) {
            let mut bytes = batch.bytes().to_vec();
            let at = HEADER_LEN + at.index(bytes.len() - HEADER_LEN);
            bytes[at] = byte;
            let batch = Batch::trusted(bytes.into()).unwrap();

            let records = index(&batch);
            let found: Vec<_> = records.offsets().map(|offset| records.decode(offset)).collect();
            prop_assert_eq!(found, batch.records().map_while(Result::ok).collect::<Vec<_>>());
        }

        #[test]
        fn batch_built_from_copied_records_is_valid_and_has_the_same_records(batch in batch(), first: Index) {
            let first = first.index(batch.count() as usize);
            let offsets = first as u64..u64::from(batch.count());

            let extracted = Batch::parse(index(&batch).copy(offsets.clone()).to_batch(offsets)).unwrap();
            let found: Vec<_> = extracted.records().map(Result::unwrap).collect();
            prop_assert_eq!(found, batch.records().skip(first).map(Result::unwrap).collect::<Vec<_>>());
        }
    }
}

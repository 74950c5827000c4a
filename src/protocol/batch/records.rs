//! Reading the records of a batch.

use super::{Batch, RecordsError, compression::Codec, header::HEADER_LEN, varint};
use crate::limits;
use bytes::Bytes;

/// A decoded record. Its key and values are slices of the batch's bytes, or of their decompressed copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The record's offset in the partition.
    pub offset: u64,
    /// The record's timestamp, in milliseconds since 1970.
    pub timestamp: i64,
    /// The key. Records with the same key go to the same partition, and so keep their order.
    pub key: Option<Bytes>,
    /// The content; `None` deletes the key in a compacted topic.
    pub value: Option<Bytes>,
    /// The headers, in the producer's order; a name may occur twice.
    pub headers: Vec<RecordHeader>,
}

/// A record header: a name with an optional value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    /// The header's name.
    pub name: String,
    /// The header's value.
    pub value: Option<Bytes>,
}

impl RecordHeader {
    /// A header with a value.
    pub fn new(name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self { name: name.into(), value: Some(value.into()) }
    }
}

/// Iterates over the records of a batch; ends after the first error.
pub struct Records {
    batch: Batch,
    records: Option<Bytes>,
    position: usize,
    next_index: u32,
    /// The index of the first record to return.
    first_index: u32,
    finished: bool,
}

impl Records {
    pub(super) fn new(batch: Batch) -> Self {
        Self { batch, records: None, position: 0, next_index: 0, first_index: 0, finished: false }
    }

    /// Leaves out the records below an offset, without decoding their fields.
    #[doc(hidden)]
    pub fn starting_at(self, offset: u64) -> Self {
        let skipped = offset.saturating_sub(self.batch.header().base_offset.max(0).unsigned_abs());
        Self { first_index: u32::try_from(skipped).unwrap_or(u32::MAX).min(self.batch.count()), ..self }
    }

    fn read_next(&mut self) -> Result<Option<Record>, RecordsError> {
        let records = match &self.records {
            Some(records) => records.clone(),
            None => self.records.insert(decompress(&self.batch)?).clone(),
        };

        while self.next_index < self.first_index {
            let mut decoder =
                RecordDecoder { bytes: &records, position: self.position, end: records.len(), index: self.next_index };
            decoder.read_preamble(&self.batch)?;
            self.position = decoder.end;
            self.next_index += 1;
        }

        if self.next_index == self.batch.count() {
            return check_end(&records, self.position).map(|()| None);
        }

        let mut decoder =
            RecordDecoder { bytes: &records, position: self.position, end: records.len(), index: self.next_index };
        let record = decoder.read_record(&self.batch)?;
        self.position = decoder.position;
        self.next_index += 1;
        Ok(Some(record))
    }
}

/// Validates all records of a produced batch without keeping any, and returns their largest timestamp and their size.
pub(super) fn validate_records(batch: &Batch) -> Result<(i64, usize), RecordsError> {
    let records = decompress(batch)?;
    if records.len() > limits::LARGE_BATCH_BYTES_MAX as usize {
        return Err(RecordsError::TooLarge { bytes_max: limits::LARGE_BATCH_BYTES_MAX });
    }

    let mut position = 0;
    let mut max_timestamp = i64::MIN;
    for index in 0..batch.count() {
        let mut decoder = RecordDecoder { bytes: &records, position, end: records.len(), index };
        let (timestamp, _) = decoder.skip_record(batch, limits::RECORD_HEADERS_READ_MAX, |_, _| {})?;
        max_timestamp = max_timestamp.max(timestamp);
        position = decoder.position;
    }

    check_end(&records, position).map(|()| (max_timestamp, records.len()))
}

fn decompress(batch: &Batch) -> Result<Bytes, RecordsError> {
    batch.header().codec().unwrap_or(Codec::NONE).decompress(&batch.bytes().slice(HEADER_LEN..))
}

/// Checks that no bytes follow the last record, which ends at `position`.
fn check_end(records: &[u8], position: usize) -> Result<(), RecordsError> {
    match records.len() - position {
        0 => Ok(()),
        extra => Err(RecordsError::Trailing { extra: extra as u64 }),
    }
}

/// The size and some header values of a record, from [`Batch::summarize_records`].
#[derive(Clone, Copy, Debug)]
pub struct RecordSummary<'a, const N: usize> {
    /// The record's index in its batch.
    pub index: u32,
    /// The record's encoded size before compression, in bytes.
    pub bytes: usize,
    pub header_count: u32,
    /// The value of the last header with each of the requested names. A null value is empty.
    pub values: [Option<&'a [u8]>; N],
}

impl Batch {
    /// Visits the records that [`records`](Self::records) yields, and fails as it does, without allocating for each.
    #[doc(hidden)]
    pub fn summarize_records<const N: usize>(
        &self,
        names: [&str; N],
        mut visit: impl FnMut(RecordSummary<'_, N>),
    ) -> Result<(), RecordsError> {
        let records = decompress(self)?;

        let mut position = 0;
        for index in 0..self.count() {
            let mut decoder = RecordDecoder { bytes: &records, position, end: records.len(), index };
            let mut values = [None; N];
            let (_, header_count) = decoder.skip_record(self, limits::STORED_RECORD_HEADERS_MAX, |name, value| {
                if let Some(wanted) = names.iter().position(|wanted| wanted.as_bytes() == name) {
                    values[wanted] = Some(value.unwrap_or_default());
                }
            })?;

            visit(RecordSummary { index, bytes: decoder.position - position, header_count, values });
            position = decoder.position;
        }

        check_end(&records, position)
    }
}

impl Iterator for Records {
    type Item = Result<Record, RecordsError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.finished {
            return None;
        }
        let item = self.read_next().transpose();
        self.finished = !matches!(item, Some(Ok(_)));
        item
    }
}

struct RecordDecoder<'a> {
    bytes: &'a Bytes,
    position: usize,
    /// Position in `bytes` at which the current record ends; the end of `bytes` until the record's length is read.
    end: usize,
    index: u32,
}

impl<'a> RecordDecoder<'a> {
    fn read_record(&mut self, batch: &Batch) -> Result<Record, RecordsError> {
        let (timestamp, offset_delta) = self.read_preamble(batch)?;
        let key = self.read_field("invalid key length")?;
        let value = self.read_field("invalid value length")?;
        let headers = self.read_headers()?;
        self.check_fully_read()?;
        let offset = batch.header().base_offset.max(0).unsigned_abs() + u64::from(offset_delta);
        Ok(Record { offset, timestamp, key, value, headers })
    }

    fn check_fully_read(&self) -> Result<(), RecordsError> {
        match self.position == self.end {
            true => Ok(()),
            false => Err(self.malformed("trailing bytes after the record's fields")),
        }
    }

    /// Reads the fields before the key and returns the timestamp and the offset delta.
    fn read_preamble(&mut self, batch: &Batch) -> Result<(i64, u32), RecordsError> {
        let header = batch.header();
        let len = self.read_length("invalid record length")?.ok_or_else(|| self.malformed("negative record length"))?;
        self.end = self.position + len;

        self.read_slice(1, "missing attributes")?;
        let timestamp_delta = self.read_i64("invalid timestamp delta")?;
        let offset_delta = self.read_i32("invalid offset delta")?;
        let delta_max = if batch.has_gaps() { header.last_offset_delta.unsigned_abs() } else { self.index };
        let Some(offset_delta) = u32::try_from(offset_delta).ok().filter(|it| (self.index..=delta_max).contains(it))
        else {
            return Err(self.malformed("offset delta does not match the record's index"));
        };

        let timestamp = match header.is_log_append_time() {
            true => header.max_timestamp,
            false => header.base_timestamp.wrapping_add(timestamp_delta),
        };
        Ok((timestamp, offset_delta))
    }

    fn read_headers(&mut self) -> Result<Vec<RecordHeader>, RecordsError> {
        let mut headers = Vec::new();
        for _ in 0..self.read_header_count(limits::STORED_RECORD_HEADERS_MAX)? {
            let name =
                self.read_field("invalid header name length")?.ok_or_else(|| self.malformed("null header name"))?;
            // Kafka clients may write any bytes as a name; invalid UTF-8 is replaced on reading, as Java's client
            // does.
            let name = String::from_utf8_lossy(&name).into_owned();
            headers.push(RecordHeader { name, value: self.read_field("invalid header value length")? });
        }
        Ok(headers)
    }

    fn read_header_count(&mut self, count_max: u32) -> Result<u32, RecordsError> {
        let count = self.read_i32("invalid header count")?;
        let count = u32::try_from(count).map_err(|_| self.malformed("negative header count"))?;
        if count > count_max {
            return Err(self.malformed("too many headers"));
        }
        Ok(count)
    }

    /// Skips a record without copying, and returns its timestamp and its number of headers.
    fn skip_record(
        &mut self,
        batch: &Batch,
        headers_max: u32,
        mut visit_header: impl FnMut(&'a [u8], Option<&'a [u8]>),
    ) -> Result<(i64, u32), RecordsError> {
        let (timestamp, _) = self.read_preamble(batch)?;
        self.borrow_field("invalid key length")?;
        self.borrow_field("invalid value length")?;

        let header_count = self.read_header_count(headers_max)?;
        for _ in 0..header_count {
            let name = self.borrow_field("invalid header name length")?;
            let name = name.ok_or_else(|| self.malformed("null header name"))?;
            visit_header(name, self.borrow_field("invalid header value length")?);
        }
        self.check_fully_read()?;
        Ok((timestamp, header_count))
    }

    /// Like [`read_field`](Self::read_field), without sharing ownership of the bytes.
    fn borrow_field(&mut self, reason: &'static str) -> Result<Option<&'a [u8]>, RecordsError> {
        let Some(len) = self.read_length(reason)? else { return Ok(None) };
        self.position += len;
        Ok(Some(&self.bytes[self.position - len..self.position]))
    }

    /// Reads a length-prefixed field; a length of −1 gives `None`.
    fn read_field(&mut self, reason: &'static str) -> Result<Option<Bytes>, RecordsError> {
        match self.read_length(reason)? {
            Some(len) => self.read_slice(len, reason).map(Some),
            None => Ok(None),
        }
    }

    /// Reads a length, and checks that it fits into the remaining bytes.
    fn read_length(&mut self, reason: &'static str) -> Result<Option<usize>, RecordsError> {
        let len = self.read_i32(reason)?;
        if len == -1 {
            return Ok(None);
        }
        match usize::try_from(len) {
            Ok(len) if len <= self.end - self.position => Ok(Some(len)),
            _ => Err(self.malformed(reason)),
        }
    }

    fn read_slice(&mut self, len: usize, reason: &'static str) -> Result<Bytes, RecordsError> {
        if len > self.end - self.position {
            return Err(self.malformed(reason));
        }
        let slice = self.bytes.slice(self.position..self.position + len);
        self.position += len;
        Ok(slice)
    }

    fn read_i32(&mut self, reason: &'static str) -> Result<i32, RecordsError> {
        varint::read_i32(&self.bytes[..self.end], &mut self.position).map_err(|_| self.malformed(reason))
    }

    fn read_i64(&mut self, reason: &'static str) -> Result<i64, RecordsError> {
        varint::read_i64(&self.bytes[..self.end], &mut self.position).map_err(|_| self.malformed(reason))
    }

    fn malformed(&self, reason: &'static str) -> RecordsError {
        RecordsError::Malformed { index: self.index, position: self.position as u64, what: reason }
    }
}

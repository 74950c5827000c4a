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
    next: u32,
    ended: bool,
}

impl Records {
    pub(super) fn new(batch: Batch) -> Self {
        Self { batch, records: None, position: 0, next: 0, ended: false }
    }

    fn read(&mut self) -> Result<Option<Record>, RecordsError> {
        let records = match &self.records {
            Some(records) => records.clone(),
            None => {
                let codec = self.batch.header().codec().unwrap_or(Codec::NONE);
                self.records.insert(codec.decompress(&self.batch.bytes().slice(HEADER_LEN..))?).clone()
            }
        };

        if self.next == self.batch.count() {
            return match records.len() - self.position {
                0 => Ok(None),
                extra => Err(RecordsError::Trailing { extra: extra as u64 }),
            };
        }

        let mut cursor = Cursor { bytes: &records, position: self.position, end: records.len(), index: self.next };
        let record = cursor.record(&self.batch)?;
        self.position = cursor.position;
        self.next += 1;
        Ok(Some(record))
    }
}

/// Validates all records of a batch without keeping any, and returns their largest timestamp.
pub(super) fn newest(batch: &Batch) -> Result<i64, RecordsError> {
    let codec = batch.header().codec().unwrap_or(Codec::NONE);
    let records = codec.decompress(&batch.bytes().slice(HEADER_LEN..))?;

    let mut position = 0;
    let mut newest = i64::MIN;
    for index in 0..batch.count() {
        let mut cursor = Cursor { bytes: &records, position, end: records.len(), index };
        newest = newest.max(cursor.pass(batch)?);
        position = cursor.position;
    }

    match records.len() - position {
        0 => Ok(newest),
        extra => Err(RecordsError::Trailing { extra: extra as u64 }),
    }
}

impl Iterator for Records {
    type Item = Result<Record, RecordsError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let item = self.read().transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}

struct Cursor<'a> {
    bytes: &'a Bytes,
    position: usize,
    /// Position in `bytes` at which the current record ends; the end of `bytes` until the record's length is read.
    end: usize,
    index: u32,
}

impl Cursor<'_> {
    fn record(&mut self, batch: &Batch) -> Result<Record, RecordsError> {
        let timestamp = self.begin(batch)?;
        let key = self.field("invalid key length")?;
        let value = self.field("invalid value length")?;
        let headers = self.headers()?;
        self.end()?;
        let offset = batch.header().base_offset.max(0).unsigned_abs() + u64::from(self.index);
        Ok(Record { offset, timestamp, key, value, headers })
    }

    fn end(&self) -> Result<(), RecordsError> {
        match self.position == self.end {
            true => Ok(()),
            false => Err(self.malformed("trailing bytes after the record's fields")),
        }
    }

    /// Reads the fields before the key and returns the timestamp.
    fn begin(&mut self, batch: &Batch) -> Result<i64, RecordsError> {
        let header = batch.header();
        let len = self.length("invalid record length")?.ok_or_else(|| self.malformed("negative record length"))?;
        self.end = self.position + len;

        self.slice(1, "missing attributes")?;
        let timestamp_delta = self.i64("invalid timestamp delta")?;
        let offset_delta = self.i32("invalid offset delta")?;
        if u32::try_from(offset_delta) != Ok(self.index) {
            return Err(self.malformed("offset delta does not match the record's index"));
        }

        Ok(match header.is_log_append_time() {
            true => header.max_timestamp,
            false => header.base_timestamp.wrapping_add(timestamp_delta),
        })
    }

    fn headers(&mut self) -> Result<Vec<RecordHeader>, RecordsError> {
        let mut headers = Vec::new();
        for _ in 0..self.header_count()? {
            let name = self.field("invalid header name length")?.ok_or_else(|| self.malformed("null header name"))?;
            // Kafka's clients may write any bytes as a name; invalid UTF-8 is replaced on reading, as Java's client
            // does.
            let name = String::from_utf8_lossy(&name).into_owned();
            headers.push(RecordHeader { name, value: self.field("invalid header value length")? });
        }
        Ok(headers)
    }

    fn header_count(&mut self) -> Result<u32, RecordsError> {
        let count = self.i32("invalid header count")?;
        let count = u32::try_from(count).map_err(|_| self.malformed("negative header count"))?;
        if count > limits::RECORD_HEADERS_READ_MAX {
            return Err(self.malformed("too many headers"));
        }
        Ok(count)
    }

    /// Skips a record without copying, and returns its timestamp.
    fn pass(&mut self, batch: &Batch) -> Result<i64, RecordsError> {
        let timestamp = self.begin(batch)?;
        self.pass_field("invalid key length")?;
        self.pass_field("invalid value length")?;
        for _ in 0..self.header_count()? {
            if !self.pass_field("invalid header name length")? {
                return Err(self.malformed("null header name"));
            }
            self.pass_field("invalid header value length")?;
        }
        self.end()?;
        Ok(timestamp)
    }

    /// Skips a field. Returns false if it is null.
    fn pass_field(&mut self, what: &'static str) -> Result<bool, RecordsError> {
        let len = self.length(what)?;
        self.position += len.unwrap_or(0);
        Ok(len.is_some())
    }

    /// Reads a length-prefixed field; a length of −1 gives `None`.
    fn field(&mut self, what: &'static str) -> Result<Option<Bytes>, RecordsError> {
        match self.length(what)? {
            Some(len) => self.slice(len, what).map(Some),
            None => Ok(None),
        }
    }

    /// Reads a length, and checks that it fits into the remaining bytes.
    fn length(&mut self, what: &'static str) -> Result<Option<usize>, RecordsError> {
        let len = self.i32(what)?;
        if len == -1 {
            return Ok(None);
        }
        match usize::try_from(len) {
            Ok(len) if len <= self.end - self.position => Ok(Some(len)),
            _ => Err(self.malformed(what)),
        }
    }

    fn slice(&mut self, len: usize, what: &'static str) -> Result<Bytes, RecordsError> {
        if len > self.end - self.position {
            return Err(self.malformed(what));
        }
        let slice = self.bytes.slice(self.position..self.position + len);
        self.position += len;
        Ok(slice)
    }

    fn i32(&mut self, what: &'static str) -> Result<i32, RecordsError> {
        varint::read_i32(&self.bytes[..self.end], &mut self.position).map_err(|_| self.malformed(what))
    }

    fn i64(&mut self, what: &'static str) -> Result<i64, RecordsError> {
        varint::read_i64(&self.bytes[..self.end], &mut self.position).map_err(|_| self.malformed(what))
    }

    fn malformed(&self, what: &'static str) -> RecordsError {
        RecordsError::Malformed { index: self.index, position: self.position as u64, what }
    }
}

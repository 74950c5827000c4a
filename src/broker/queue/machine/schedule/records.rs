//! What the index needs to know about a batch of scheduled records.

use highwater_protocol::{
    batch::{Batch, RecordsError},
    types::{SCHEDULE_COPY_HEADER, SCHEDULE_HEADER, parse_schedule_copy},
};

/// The least that a batch costs to read: it has a log entry of its own, more often than not.
const BATCH_COST_MIN: u32 = 512;
/// The cost of a record beside its bytes. It bounds the number of records in a zone and in a pass.
const RECORD_COST: u32 = 64;

/// The headers and the size of a scheduled record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledRecord {
    /// The record's place in its batch.
    pub index: u32,
    /// The record's size before compression, in bytes.
    pub bytes: u32,
    /// The due time in milliseconds since 1970; 0 (at once) if its header is missing or not a number.
    pub due_ms: u64,
    /// The id and the replaced offset, if the record has the header of a copy.
    pub copy_of: Option<(u64, u64)>,
}

/// Returns the work of reading and decoding a batch with this many records and uncompressed bytes, in about bytes.
pub fn batch_cost(records: u32, bytes: u32) -> u32 {
    records.saturating_mul(RECORD_COST).saturating_add(bytes).max(BATCH_COST_MIN)
}

/// Parses a time in milliseconds, written in decimal digits, such as the value of a [`SCHEDULE_HEADER`].
pub fn parse_time_ms(value: &[u8]) -> Option<u64> {
    str::from_utf8(value).ok()?.parse().ok()
}

/// Calls `visit` for each record of the batch, and returns the batch's [cost](batch_cost).
pub fn visit_scheduled(batch: &Batch, mut visit: impl FnMut(ScheduledRecord)) -> Result<u32, RecordsError> {
    let mut total_bytes = 0_u32;
    batch.summarize_records([SCHEDULE_HEADER, SCHEDULE_COPY_HEADER], |record| {
        let [due, copy] = record.values;
        let bytes = u32::try_from(record.bytes).unwrap_or(u32::MAX);
        total_bytes = total_bytes.saturating_add(bytes);
        let due_ms = due.and_then(parse_time_ms).unwrap_or(0);
        visit(ScheduledRecord { index: record.index, bytes, due_ms, copy_of: copy.and_then(parse_schedule_copy) });
    })?;
    Ok(batch_cost(batch.count(), total_bytes))
}

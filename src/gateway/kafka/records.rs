//! Validation of records produced to a partition: one intact batch of format 2. All clients can read a batch that
//! passes.

use super::error::{ErrorCode, Refusal};
use crate::{
    batch::{self, Batch, BatchError, Compression, Header, RecordsError},
    limits,
};
use bytes::Bytes;

/// The oldest version of Produce whose clients support zstd.
const KNOWS_ZSTD: i16 = 7;
/// The position of the magic byte (the format's version) in a batch, the same as in older formats.
const MAGIC_AT: usize = 16;

/// Validates a partition's batch, and sets its largest timestamp from its records: some clients omit that field, and
/// lookups by time need it.
pub(super) fn checked(records: Option<Bytes>, version: i16) -> Result<Batch, Refusal> {
    let invalid = |why: &str| Refusal(ErrorCode::InvalidRecord, why.to_owned());
    let records = records.unwrap_or_default();
    if records.get(MAGIC_AT).is_some_and(|magic| *magic != 2) {
        return Err(invalid("unsupported message format version; use a client for Kafka 0.11 or later"));
    }

    let mut batches = batch::split(records);
    let batch = batches.next().ok_or_else(|| invalid("missing record batch"))?.map_err(|error| of_batch(&error))?;
    if batches.next().is_some() {
        return Err(invalid("expected exactly one record batch per partition, got more"));
    }

    // Kafka ignores epoch and sequence without a producer id; kafkajs and others send 0 there.
    let Header { producer_id, producer_epoch, base_sequence, .. } = *batch.header();
    let has_leftovers = producer_id == -1 && (producer_epoch, base_sequence) != (-1, -1);
    let batch = if has_leftovers { batch.without_producer() } else { batch };

    let header = batch.header();
    if header.is_log_append_time() {
        let said = "producers must not set the timestamp type to LogAppendTime";
        return Err(Refusal(ErrorCode::InvalidTimestamp, said.into()));
    }
    batch.check_produced().map_err(|error| of_batch(&error))?;
    if header.base_offset != 0 {
        return Err(invalid("base offset of a produced batch must be 0"));
    }
    if version < KNOWS_ZSTD && header.compression() == Ok(Compression::Zstd) {
        let said = "zstd compression requires Produce v7 or later; use a newer client";
        return Err(Refusal(ErrorCode::UnsupportedCompressionType, said.into()));
    }

    let newest = batch.check_records().map_err(|error| of_records(&error))?;
    Ok(if newest == header.max_timestamp { batch } else { batch.with_max_timestamp(newest) })
}

/// Whether checking these records may decompress them.
pub(super) fn is_compressed(records: &[u8]) -> bool {
    Header::read(records).is_ok_and(|header| header.compression() != Ok(Compression::None))
}

fn of_batch(error: &BatchError) -> Refusal {
    let code = match error {
        BatchError::Checksum { .. } => ErrorCode::CorruptMessage,
        BatchError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        BatchError::Codec { .. } => ErrorCode::UnsupportedCompressionType,
        _ => ErrorCode::InvalidRecord,
    };
    Refusal(code, error.to_string())
}

fn of_records(error: &RecordsError) -> Refusal {
    let code = match error {
        RecordsError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        _ => ErrorCode::InvalidRecord,
    };
    Refusal(code, error.to_string())
}

const _: () = assert!(MAGIC_AT < batch::HEADER_LEN && limits::BATCH_BYTES_MAX as usize > batch::HEADER_LEN);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Builder;

    fn batch() -> Bytes {
        let mut builder = Builder::new(Compression::None);
        builder.push(1_000, Some(b"key"), Some(b"value"), &[]).unwrap();
        builder.push(900, None, None, &[]).unwrap();
        builder.build().unwrap().into_bytes()
    }

    /// Builds a batch with a changed header and a matching checksum.
    fn with(change: impl Fn(&mut Header)) -> Bytes {
        let batch = Batch::parse(batch()).unwrap();
        let mut header = *batch.header();
        change(&mut header);
        let records = &batch.bytes()[batch::HEADER_LEN..];
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), records);
        [&header.to_bytes()[..], records].concat().into()
    }

    fn code(records: impl Into<Bytes>, version: i16) -> ErrorCode {
        checked(Some(records.into()), version).map_or_else(|Refusal(code, _)| code, |_| ErrorCode::None)
    }

    #[test]
    fn each_fault_of_a_batch_has_its_code() {
        let changed = |at: usize, byte: u8| {
            let mut bytes = batch().to_vec();
            bytes[at] = byte;
            bytes
        };

        use ErrorCode as E;
        assert_eq!(code(batch(), 13), E::None);
        assert_eq!(checked(None, 13).unwrap_err().0, E::InvalidRecord);
        assert_eq!(code(Bytes::new(), 13), E::InvalidRecord);
        assert_eq!([0, 1].map(|magic| code(changed(16, magic), 13)), [E::InvalidRecord; 2]);
        assert_eq!(code(changed(70, 7), 13), E::CorruptMessage, "corrupted record byte");
        assert_eq!(code([batch(), batch()].concat(), 13), E::InvalidRecord);
        assert_eq!(code(batch().slice(..70), 13), E::InvalidRecord);
        assert_eq!(code(with(|header| header.attributes = 1 << 5), 13), E::InvalidRecord, "a control batch");
        assert_eq!(code(with(|header| header.attributes = 1 << 3), 13), E::InvalidTimestamp);
        assert_eq!(code(with(|header| header.attributes = 5), 13), E::UnsupportedCompressionType);
        assert_eq!(
            code(with(|header| header.attributes = 4), 3),
            E::UnsupportedCompressionType,
            "zstd before Produce v7"
        );
        assert_eq!(code(with(|header| header.attributes = 1), 3), E::InvalidRecord, "invalid gzip data");
        assert_eq!(code(with(|header| header.base_offset = 7), 13), E::InvalidRecord);
        assert_eq!(code(with(|header| header.last_offset_delta = 5), 13), E::InvalidRecord);
        assert_eq!(code(with(|header| header.records_count = i32::MAX), 13), E::InvalidRecord);
        let many = with(|header| (header.records_count, header.last_offset_delta) = (3, 2));
        assert_eq!(code(many, 13), E::InvalidRecord, "fewer records than counted");
    }

    #[test]
    fn epoch_and_sequence_mean_nothing_without_a_producer_id() {
        let sent = with(|header| (header.producer_epoch, header.base_sequence) = (0, 0));
        assert_eq!(checked(Some(sent), 7).unwrap().into_bytes(), batch());
        assert_eq!(code(with(|header| header.producer_id = 5), 7), ErrorCode::InvalidRecord);
    }

    #[test]
    fn thousands_of_headers_whose_names_are_no_text_are_read_without_a_timestamp() {
        // Zigzag varints: a record of 12,295 bytes, without key and value, with 4,096 headers.
        let record = [&[0x8e, 0xc0, 0x01, 0, 0, 0, 1, 1, 0x80, 0x40][..], &[2, 0xff, 1].repeat(4_096)].concat();
        let mut header = *Batch::parse(batch()).unwrap().header();
        (header.records_count, header.last_offset_delta) = (1, 0);
        (header.base_timestamp, header.max_timestamp) = (-1, -1);
        header.batch_length = i32::try_from(record.len() + batch::HEADER_LEN - 12).unwrap();
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), &record);

        let taken = checked(Some([&header.to_bytes()[..], &record].concat().into()), 13).unwrap();
        let read = taken.records().next().unwrap().unwrap();
        assert_eq!((read.timestamp, read.headers.len(), read.headers[0].name.as_str()), (-1, 4_096, "\u{fffd}"));
    }

    #[test]
    fn the_largest_timestamp_is_that_of_the_records() {
        let newest = |records| checked(Some(records), 13).unwrap().header().max_timestamp;
        assert_eq!(newest(batch()), 1_000);
        assert_eq!(newest(with(|header| header.max_timestamp = -1)), 1_000, "some clients omit max_timestamp");
    }

    #[test]
    fn what_others_compress_is_read() {
        let plain = Batch::parse(batch()).unwrap();
        let records = &plain.bytes()[batch::HEADER_LEN..];

        let gzip = {
            use std::io::Write as _;
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(records).unwrap();
            encoder.finish().unwrap()
        };
        let snappy = snap::raw::Encoder::new().compress_vec(records).unwrap();
        let len = u32::try_from(snappy.len()).unwrap().to_be_bytes();
        let blocks = [&b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01"[..], &len, &snappy].concat();
        // Compressed with a window of 128 MB, as zstd's highest levels use.
        let zstd = {
            let mut compressor = zstd::bulk::Compressor::new(22).unwrap();
            compressor.window_log(27).unwrap();
            compressor.include_contentsize(false).unwrap();
            compressor.compress(records).unwrap()
        };

        for (codec, compressed) in [(1, gzip), (2, snappy), (2, blocks), (4, zstd)] {
            let mut header = *plain.header();
            header.attributes = codec;
            header.batch_length = i32::try_from(compressed.len() + batch::HEADER_LEN - 12).unwrap();
            header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), &compressed);
            let whole = Bytes::from([&header.to_bytes()[..], &compressed].concat());
            let taken = checked(Some(whole), 13).unwrap();
            let keys: Vec<_> = taken.records().map(|record| record.unwrap().key).collect();
            assert_eq!(keys, [Some(Bytes::from("key")), None], "codec {codec}");
        }
    }
}

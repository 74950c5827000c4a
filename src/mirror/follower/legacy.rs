//! Converts Kafka's message formats 0 and 1, from before Kafka 0.11, into batches with the same offsets.
//!
//! ```text
//!  offset │ length │ CRC-32 │ format │ attributes │ timestamp (format 1) │ key │ value
//! ```
//! A compressed message is a *wrapper*, whose value holds further messages. It has the offset of the last of them.
//!
//! **Invariant:** a message is converted as a whole or not at all, and only if its checksum is right.

use bytes::{Buf as _, Bytes};
use highwater_protocol::{
    batch::{Batch, BuildError, Builder, Compression, RecordsError},
    limits,
};

/// The bytes of a message's offset and length.
const PREFIX_BYTES: usize = 12;
pub(super) const FORMAT_POSITION: usize = 16;
const CODEC_MASK: u8 = 0b111;
const LZ4: u8 = 3;
const LOG_APPEND_TIME: u8 = 1 << 3;
/// The size at which a batch is completed, before compression. It is well within any topic's default limit.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The most offsets that a batch spans.
const BATCH_SPAN_MAX: u64 = 1 << 16;
/// The most batches that a wrapper may become. Only gaps that no compaction leaves could call for more.
const BATCHES_MAX: usize = 4_096;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Invalid {
    #[error("its checksum is wrong")]
    Checksum,
    #[error("it is malformed")]
    Malformed,
    #[error("its offsets are out of order, or too far apart")]
    Offsets,
    #[error("it has {0} bytes, and the limit is {limit}", limit = limits::LARGE_BATCH_BYTES_MAX)]
    TooLarge(usize),
    #[error(transparent)]
    Compressed(#[from] RecordsError),
    #[error(transparent)]
    Build(#[from] BuildError),
}

struct Message {
    offset: i64,
    format: u8,
    attributes: u8,
    /// −1 in format 0, as Kafka's consumers report it.
    timestamp: i64,
    key: Option<Bytes>,
    value: Option<Bytes>,
}

impl Message {
    fn codec(&self) -> u8 {
        self.attributes & CODEC_MASK
    }

    /// Returns the timestamp, if the broker has set it.
    fn append_time(&self) -> Option<i64> {
        (self.format == 1 && self.attributes & LOG_APPEND_TIME != 0).then_some(self.timestamp)
    }
}

/// Whether `records` begin with a message in format 0 or 1.
pub(super) fn is_next(records: &[u8]) -> bool {
    matches!(records.get(FORMAT_POSITION), Some(0 | 1))
}

/// Converts the next wrapper, or some plain messages, from the offset `from` on. Returns `None` if the next message is
/// incomplete.
pub(super) fn convert_next(records: &mut Bytes, from: u64) -> Result<Option<Vec<Batch>>, Invalid> {
    let Some(first) = split_message(records)? else { return Ok(None) };
    let mut writer = Writer { from, codec: first.codec(), last_offset: None, open: None, batches: Vec::new() };
    if first.codec() != 0 {
        unwrap(&first, &mut writer)?;
        return writer.finish().map(Some);
    }

    writer.push(first.offset, first.append_time(), &first)?;
    while writer.batches.is_empty() && is_next(records) {
        // The next call finds an invalid message again, after those before it have been appended.
        let mut rest = records.clone();
        let Ok(Some(message)) = split_message(&mut rest) else { break };
        if message.codec() != 0 || !writer.fits(message.offset, message.append_time(), &message) {
            break;
        }
        writer.push(message.offset, message.append_time(), &message)?;
        *records = rest;
    }
    writer.finish().map(Some)
}

/// Returns the next message; `None` if it is incomplete.
fn split_message(records: &mut Bytes) -> Result<Option<Message>, Invalid> {
    let Some(mut prefix) = records.get(..PREFIX_BYTES) else { return Ok(None) };
    let offset = prefix.get_i64();
    let bytes = PREFIX_BYTES.saturating_add(prefix.get_u32() as usize);
    if bytes > limits::LARGE_BATCH_BYTES_MAX as usize {
        return Err(Invalid::TooLarge(bytes));
    }
    if bytes > records.len() {
        return Ok(None);
    }

    let mut body = records.split_to(bytes).split_off(PREFIX_BYTES);
    let expected = body.try_get_u32().map_err(|_| Invalid::Malformed)?;
    let mut checksum = flate2::Crc::new();
    checksum.update(&body);
    if checksum.sum() != expected {
        return Err(Invalid::Checksum);
    }
    read_body(offset, body).map(Some).ok_or(Invalid::Malformed)
}

fn read_body(offset: i64, mut body: Bytes) -> Option<Message> {
    let format = body.try_get_u8().ok().filter(|format| *format <= 1)?;
    let attributes = body.try_get_u8().ok()?;
    let timestamp = if format == 0 { -1 } else { body.try_get_i64().ok()? };
    let mut read_field = || match usize::try_from(body.try_get_i32().ok()?) {
        Ok(length) => (length <= body.len()).then(|| Some(body.split_to(length))),
        Err(_) => Some(None),
    };
    let key = read_field()?;
    let value = read_field()?;
    body.is_empty().then_some(Message { offset, format, attributes, timestamp, key, value })
}

fn unwrap(wrapper: &Message, writer: &mut Writer) -> Result<(), Invalid> {
    let mut value = wrapper.value.clone().ok_or(Invalid::Malformed)?;
    if (wrapper.format, wrapper.codec()) == (0, LZ4) {
        value = with_lz4_header_checksum(&value).ok_or(Invalid::Malformed)?;
    }
    let inner = Batch::decompress_legacy(wrapper.codec(), &value)?;
    let messages = || {
        let mut rest = inner.clone();
        std::iter::from_fn(move || {
            let is_plain = |message: &Message| message.codec() == 0;
            (!rest.is_empty()).then(|| split_message(&mut rest)?.filter(is_plain).ok_or(Invalid::Malformed))
        })
    };

    // Offsets are absolute in format 0, and relative in format 1, where some clients leave the wrapper's offset at 0.
    let mut base_offset = 0;
    if wrapper.format == 1 && wrapper.offset != 0 {
        let last = messages().try_fold(0, |_, message| message.map(|message| message.offset))?;
        base_offset = wrapper.offset.checked_sub(last).filter(|base| *base >= 0).ok_or(Invalid::Offsets)?;
    }
    messages().try_for_each(|message| {
        let message = message?;
        writer.push(base_offset.checked_add(message.offset).ok_or(Invalid::Offsets)?, wrapper.append_time(), &message)
    })
}

/// Fixes the checksum of an LZ4 frame's header, which in format 0 wrongly covers the magic number too.
fn with_lz4_header_checksum(frame: &[u8]) -> Option<Bytes> {
    const MAGIC_BYTES: usize = 4;
    const HAS_CONTENT_SIZE: u8 = 1 << 3;
    let end = MAGIC_BYTES + if frame.get(MAGIC_BYTES)? & HAS_CONTENT_SIZE == 0 { 2 } else { 10 };
    let [_, checksum, ..] = twox_hash::XxHash32::oneshot(0, frame.get(MAGIC_BYTES..end)?).to_le_bytes();

    let mut fixed = frame.to_vec();
    *fixed.get_mut(end)? = checksum;
    Some(fixed.into())
}

/// Collects messages into batches.
struct Writer {
    /// The offset below which messages have been copied already.
    from: u64,
    codec: u8,
    last_offset: Option<u64>,
    open: Option<OpenBatch>,
    batches: Vec<Batch>,
}

struct OpenBatch {
    builder: Builder,
    base_offset: u64,
    append_time: Option<i64>,
}

impl Writer {
    /// Whether a message can follow the last one without beginning another batch.
    fn fits(&self, offset: i64, append_time: Option<i64>, message: &Message) -> bool {
        let Some(offset) = u64::try_from(offset).ok().filter(|offset| Some(*offset) > self.last_offset) else {
            return false;
        };
        self.open.as_ref().is_none_or(|open| {
            open.append_time == append_time
                && offset - open.base_offset < BATCH_SPAN_MAX
                && open.builder.bytes_with(message.key.as_deref(), message.value.as_deref()) <= BATCH_BYTES_MAX
        })
    }

    fn push(&mut self, offset: i64, append_time: Option<i64>, message: &Message) -> Result<(), Invalid> {
        if !self.fits(offset, append_time, message) {
            self.close()?;
        }
        let offset = u64::try_from(offset).ok().filter(|offset| Some(*offset) > self.last_offset);
        let offset = offset.filter(|_| self.batches.len() < BATCHES_MAX).ok_or(Invalid::Offsets)?;
        let previous = self.last_offset.replace(offset);
        if offset < self.from {
            return Ok(());
        }

        if let Some((open, previous)) = self.open.as_mut().zip(previous) {
            open.builder.skip_offsets(u32::try_from(offset - previous - 1).expect("the span of a batch is limited"));
        }
        let new =
            || OpenBatch { builder: Builder::for_copies(Compression::None, None), base_offset: offset, append_time };
        let builder = &mut self.open.get_or_insert_with(new).builder;
        Ok(builder.push(
            append_time.unwrap_or(message.timestamp),
            message.key.as_deref(),
            message.value.as_deref(),
            &[],
        )?)
    }

    fn close(&mut self) -> Result<(), Invalid> {
        let Some(OpenBatch { builder, base_offset, append_time }) = self.open.take() else { return Ok(()) };
        let mut batch = builder.build()?.compressed_like(self.codec);
        if let Some(time) = append_time {
            batch = batch.with_log_append_time(time);
        }

        // The checksum does not cover the base offset.
        let mut bytes = Vec::from(batch.into_bytes());
        bytes[..size_of::<u64>()].copy_from_slice(&base_offset.to_be_bytes());
        self.batches.push(Batch::trusted(bytes.into()).expect("only the base offset has changed"));
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<Batch>, Invalid> {
        self.close()?;
        Ok(self.batches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::io::Read as _;

    const GZIP: u8 = 1;

    /// Encodes a message without a key, whose timestamp is 1,000 above its offset.
    fn message(offset: i64, format: u8, attributes: u8, value: &[u8]) -> Vec<u8> {
        let timestamp = &offset.wrapping_add(1_000).to_be_bytes()[..usize::from(format) * 8];
        let length = |bytes: usize| u32::try_from(bytes).unwrap().to_be_bytes();
        let body = [&[format, attributes], timestamp, &[0xff; 4], &length(value.len()), value].concat();
        let mut checksum = flate2::Crc::new();
        checksum.update(&body);
        [&offset.to_be_bytes()[..], &length(4 + body.len()), &checksum.sum().to_be_bytes(), &body].concat()
    }

    fn plain(format: u8, offsets: &[i64]) -> Vec<u8> {
        offsets.iter().flat_map(|offset| message(*offset, format, 0, b"value")).collect()
    }

    fn wrapper(offset: i64, format: u8, attributes: u8, inner: &[u8]) -> Vec<u8> {
        let mut value = Vec::new();
        flate2::read::GzEncoder::new(inner, flate2::Compression::fast()).read_to_end(&mut value).unwrap();
        message(offset, format, attributes | GZIP, &value)
    }

    /// Returns the offsets and timestamps in each batch of the next step.
    fn convert(records: &mut Bytes, from: u64) -> Result<Vec<Vec<(u64, i64)>>, Invalid> {
        let list = |batch: Batch| {
            let runs = batch.split_at_gaps(0);
            runs.iter()
                .flat_map(Batch::records)
                .map(Result::unwrap)
                .map(|record| (record.offset, record.timestamp))
                .collect()
        };
        Ok(convert_next(records, from)?.into_iter().flatten().map(list).collect())
    }

    #[test]
    fn plain_messages_share_a_batch_across_small_gaps_up_to_an_invalid_one() {
        let mut bytes = plain(1, &[3, 4, 9, 1 << 20, 1 << 21]);
        *bytes.last_mut().unwrap() ^= 1;
        let mut records = bytes.into();
        assert_eq!(convert(&mut records, 4).unwrap(), [[(4, 1_004), (9, 1_009)]]);
        assert_eq!(convert(&mut records, 10).unwrap(), [[(1 << 20, 1_000 + (1 << 20))]]);
        assert_eq!(convert(&mut records, 1 << 20), Err(Invalid::Checksum));
    }

    #[test]
    fn wrapper_has_absolute_offsets_in_format_0_and_relative_ones_in_format_1() {
        let convert = |bytes: Vec<u8>, from| convert(&mut bytes.into(), from).unwrap().concat();
        assert_eq!(convert(wrapper(12, 0, 0, &plain(0, &[10, 12])), 0), [(10, -1), (12, -1)]);
        assert_eq!(convert(wrapper(15, 1, 0, &plain(1, &[0, 2, 5])), 11), [(12, 1_002), (15, 1_005)]);
        assert_eq!(convert(wrapper(0, 1, 0, &plain(1, &[0, 1])), 0), [(0, 1_000), (1, 1_001)]);
        assert_eq!(convert(wrapper(8, 1, LOG_APPEND_TIME, &plain(1, &[0, 1])), 0), [(7, 1_008), (8, 1_008)]);
    }

    #[test]
    fn invalid_wrapper_is_rejected_as_a_whole() {
        let far_apart = Vec::from_iter((0..5_000).map(|number| number << 20));
        for (bytes, error) in [
            (wrapper(5, 0, 0, &plain(0, &[5, 4])), Invalid::Offsets),
            (wrapper(1, 1, 0, &plain(1, &[0, 7])), Invalid::Offsets),
            (wrapper(0, 0, 0, &plain(0, &far_apart)), Invalid::Offsets),
            (wrapper(1, 1, 0, &plain(1, &[0, 1])[..50]), Invalid::Malformed),
            (wrapper(1, 1, 0, &wrapper(1, 1, 0, &plain(1, &[0]))), Invalid::Malformed),
        ] {
            assert_eq!(convert(&mut bytes.into(), 0), Err(error));
        }
    }

    proptest! {
        #[test]
        fn arbitrary_messages_cause_no_panic(
            offsets: Vec<i64>, offset: i64, format in 0..2_u8, attributes: u8, value: Vec<u8>, from: u64,
        ) {
            let inner = plain(format, &offsets);
            let outer = wrapper(offset, format, 0, &inner);
            for bytes in [message(offset, format, attributes, &value), outer, inner, value] {
                let _ = convert_next(&mut bytes.into(), from);
            }
        }
    }
}

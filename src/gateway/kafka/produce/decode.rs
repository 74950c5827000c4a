//! Decoder of Produce requests. The codec library limits only the length of each single list; a frame of up to 64 MiB
//! needs a limit on the partitions of all its topics together.

use super::TOPIC_ID_MIN_VERSION;
use crate::kafka::wire::{
    self, DecodeError, Decoder, ProduceRequest, StrBytes, Uuid, message,
    produce_request::{PartitionProduceData, TopicProduceData},
};
use bytes::Bytes;
use highwater_protocol::limits;

/// The first version whose fields are compact and may be tagged.
const FLEXIBLE_MIN_VERSION: i16 = 9;

/// Decodes a Produce frame. The records are slices of the frame, not copies; tagged fields are dropped.
pub(in crate::kafka) fn decode_request(frame: Bytes, version: i16) -> Result<ProduceRequest, DecodeError> {
    let flexible = version >= FLEXIBLE_MIN_VERSION;
    let mut decoder = wire::decoder(frame)?;
    wire::skip_header(&mut decoder, flexible)?;
    let transactional_id =
        if flexible { decoder.read_compact_nullable_string()? } else { decoder.read_nullable_string()? };
    let acks = decoder.read_i16()?;
    let timeout_ms = decoder.read_i32()?;
    let count = if flexible { decoder.read_compact_array_len()? } else { decoder.read_array_len()? };
    let mut partition_count = 0;
    let topic_data = decoder.read_vec(count, |decoder| decode_topic(decoder, version, &mut partition_count))?;
    skip_tags(&mut decoder, flexible)?;
    Ok(message!(ProduceRequest { transactional_id, acks, timeout_ms, topic_data }))
}

fn decode_topic(
    decoder: &mut Decoder,
    version: i16,
    partition_count: &mut usize,
) -> Result<TopicProduceData, DecodeError> {
    let flexible = version >= FLEXIBLE_MIN_VERSION;
    let (name, topic_id) = match version {
        ..FLEXIBLE_MIN_VERSION => (decoder.read_string()?, Uuid::ZERO),
        FLEXIBLE_MIN_VERSION..TOPIC_ID_MIN_VERSION => (decoder.read_compact_string()?, Uuid::ZERO),
        TOPIC_ID_MIN_VERSION.. => (StrBytes::default(), decoder.read_uuid()?),
    };

    let offset = decoder.offset();
    let count = if flexible { decoder.read_compact_array_len()? } else { decoder.read_array_len()? };
    *partition_count += count.get().max(1);
    if *partition_count > limits::PARTITIONS_PER_SESSION_MAX as usize {
        return Err(DecodeError::LengthOverflow { kind: "partitions", offset });
    }

    let partition_data = decoder.read_vec(count, |decoder| {
        let index = decoder.read_i32()?;
        let records = if flexible { decoder.read_compact_nullable_bytes()? } else { decoder.read_nullable_bytes()? };
        skip_tags(decoder, flexible)?;
        Ok(message!(PartitionProduceData { index, records }))
    })?;
    skip_tags(decoder, flexible)?;
    Ok(message!(TopicProduceData { name, topic_id, partition_data }))
}

fn skip_tags(decoder: &mut Decoder, flexible: bool) -> Result<(), DecodeError> {
    if flexible { decoder.read_tagged_fields().map(drop) } else { Ok(()) }
}

//! Decoder of Produce requests. The codec library limits only the length of each single list; a frame of up to 64 MiB
//! needs a limit on the partitions of all its topics together.

use super::BY_ID;
use crate::{
    gateway::kafka::wire::{
        self, DecodeError, Decoder, ProduceRequest, StrBytes, Uuid, message,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    limits,
};
use bytes::Bytes;

/// The first version whose fields are compact and may be tagged.
const FLEXIBLE: i16 = 9;

/// Decodes a Produce frame. The records are slices of the frame, not copies; tagged fields are dropped.
pub(in crate::gateway::kafka) fn request(frame: Bytes, version: i16) -> Result<ProduceRequest, DecodeError> {
    let flexible = version >= FLEXIBLE;
    let mut from = wire::decoder(frame)?;
    wire::pass_header(&mut from, flexible)?;
    let transactional_id = if flexible { from.read_compact_nullable_string()? } else { from.read_nullable_string()? };
    let acks = from.read_i16()?;
    let timeout_ms = from.read_i32()?;
    let count = if flexible { from.read_compact_array_len()? } else { from.read_array_len()? };
    let mut partitions = 0;
    let topic_data = from.read_vec(count, |from| topic(from, version, &mut partitions))?;
    pass_tags(&mut from, flexible)?;
    Ok(message!(ProduceRequest { transactional_id, acks, timeout_ms, topic_data }))
}

fn topic(from: &mut Decoder, version: i16, partitions: &mut usize) -> Result<TopicProduceData, DecodeError> {
    let flexible = version >= FLEXIBLE;
    let (name, topic_id) = match version {
        ..FLEXIBLE => (from.read_string()?, Uuid::ZERO),
        FLEXIBLE..BY_ID => (from.read_compact_string()?, Uuid::ZERO),
        BY_ID.. => (StrBytes::default(), from.read_uuid()?),
    };

    let offset = from.offset();
    let count = if flexible { from.read_compact_array_len()? } else { from.read_array_len()? };
    *partitions += count.get().max(1);
    if *partitions > limits::PARTITIONS_PER_SESSION_MAX as usize {
        return Err(DecodeError::LengthOverflow { kind: "partitions", offset });
    }

    let partition_data = from.read_vec(count, |from| {
        let index = from.read_i32()?;
        let records = if flexible { from.read_compact_nullable_bytes()? } else { from.read_nullable_bytes()? };
        pass_tags(from, flexible)?;
        Ok(message!(PartitionProduceData { index, records }))
    })?;
    pass_tags(from, flexible)?;
    Ok(message!(TopicProduceData { name, topic_id, partition_data }))
}

fn pass_tags(from: &mut Decoder, flexible: bool) -> Result<(), DecodeError> {
    if flexible { from.read_tagged_fields().map(drop) } else { Ok(()) }
}

//! Encoding of a ShareFetch response in chunks, so that its records are shared rather than copied.

use super::{PartitionResult, Results};
use crate::kafka::{
    client::{Endpoint, to_broker_id, to_kafka_offset},
    error::ApiError,
    fetch::encode::ResponseWriter,
};
use bytes::{BufMut, Bytes};
use highwater_protocol::types::NodeId;
use std::collections::BTreeMap;

/// Encodes the complete response, which is the same in all versions.
pub(super) fn encode_response(
    correlation_id: i32,
    throttle_ms: i32,
    error: Option<ApiError>,
    results: Results,
    leaders: &BTreeMap<NodeId, Endpoint>,
) -> Result<Vec<Bytes>, &'static str> {
    let mut out = ResponseWriter::flexible(correlation_id);
    out.framing.put_i32(throttle_ms);
    put_error(&mut out, error)?;
    out.framing.put_i32(results.lock_duration_ms);

    let topics = results.by_topic();
    out.put_length(topics.len())?;
    for (topic, partitions) in topics {
        out.framing.put_slice(topic.as_bytes());
        out.put_length(partitions.len())?;
        partitions.into_iter().try_for_each(|(index, result)| put_partition(&mut out, index, result))?;
        out.put_empty_tags();
    }

    out.put_length(leaders.len())?;
    for (node, Endpoint { host, port }) in leaders {
        out.framing.put_i32(to_broker_id(*node));
        out.put_string(host)?;
        out.framing.put_i32(*port);
        // No rack.
        out.framing.put_u8(0);
        out.put_empty_tags();
    }
    out.put_empty_tags();
    out.finish()
}

fn put_partition(out: &mut ResponseWriter, index: i32, mut result: PartitionResult) -> Result<(), &'static str> {
    let (leader, leader_epoch) = result.kafka_leader();
    out.framing.put_i32(index);
    put_error(out, result.fetch_error)?;
    put_error(out, result.acknowledge_error)?;
    out.framing.put_i32(leader);
    out.framing.put_i32(leader_epoch);
    out.put_empty_tags();

    out.put_records(&mut result.records)?;
    out.put_length(result.locks.len())?;
    for lock in result.locks {
        out.framing.put_i64(to_kafka_offset(lock.first));
        out.framing.put_i64(to_kafka_offset(lock.end - 1));
        out.framing.put_i16(i16::try_from(lock.attempt).unwrap_or(i16::MAX));
        out.put_empty_tags();
    }
    out.put_empty_tags();
    Ok(())
}

fn put_error(out: &mut ResponseWriter, error: Option<ApiError>) -> Result<(), &'static str> {
    let (code, message) = ApiError::to_fields(error);
    out.framing.put_i16(code);
    match message {
        Some(message) => out.put_string(&message)?,
        None => out.framing.put_u8(0),
    }
    Ok(())
}

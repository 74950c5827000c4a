//! The records of `__consumer_offsets`, in the versions of Kafka's schemas that every reader of that topic knows.
//!
//! Batches have no leader epoch, so that clients do not validate their position after a coordinator has moved.

use super::{
    client::to_kafka_offset,
    error::{ErrorCode, ErrorScope},
    group_id,
};
use bytes::{BufMut, Bytes};
use highwater_broker::operations::offsets_log::{Change, OffsetAndMetadata, Record, Roster};
use highwater_protocol::{
    api::{Code, Refused},
    batch::{BuildError, Builder, Compression},
};
use std::sync::Arc;

/// The versions of the keys, which also tell the two kinds of records apart.
const OFFSET_COMMIT_KEY: i16 = 1;
const GROUP_METADATA_KEY: i16 = 2;
/// The version of both kinds of values: the last one without compact fields.
const VALUE_VERSION: i16 = 3;

/// Maps an error of a coordinator to that of a partition.
pub(super) fn error_code(error: &Refused) -> ErrorCode {
    match error.code {
        Code::NotCoordinator | Code::TimedOut => ErrorCode::NotLeaderOrFollower,
        _ => ErrorCode::from_broker(error, ErrorScope::Partition),
    }
}

/// Encodes a batch for each run of consecutive offsets.
pub(super) fn encode_batches(records: &[Arc<Record>]) -> Result<Bytes, BuildError> {
    let mut out = Vec::new();
    for run in records.chunk_by(|one, next| one.offset + 1 == next.offset) {
        let mut builder = Builder::for_copies(Compression::None, None);
        for record in run {
            let (key, value) = encode_record(record);
            builder.push(record.timestamp_ms.cast_signed(), Some(&key), value.as_deref(), &[])?;
        }

        // The checksum does not cover the base offset, which is the first field.
        out.put_i64(to_kafka_offset(run[0].offset));
        out.put_slice(&builder.build()?.bytes()[size_of::<i64>()..]);
    }
    Ok(out.into())
}

fn encode_record(record: &Record) -> (Vec<u8>, Option<Vec<u8>>) {
    let group = record.kafka_id.as_deref().map_or_else(|| group_id::from_group_name(&record.group), str::to_owned);
    let time_ms = record.timestamp_ms.cast_signed();

    let mut key = Vec::new();
    let value = match &record.change {
        Change::Offset(topic, partition, committed) => {
            key.put_i16(OFFSET_COMMIT_KEY);
            put_string(&mut key, &group);
            put_string(&mut key, topic.as_str());
            key.put_u32(*partition);
            committed.as_ref().map(|committed| offset_commit_value(committed, time_ms))
        }
        Change::Members(roster) => {
            key.put_i16(GROUP_METADATA_KEY);
            put_string(&mut key, &group);
            roster.as_deref().map(|roster| group_metadata_value(roster, time_ms))
        }
    };
    (key, value)
}

fn offset_commit_value(committed: &OffsetAndMetadata, time_ms: i64) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i16(VALUE_VERSION);
    out.put_i64(to_kafka_offset(committed.offset));
    // Leader epochs begin at 1, so 0 means that none was committed.
    out.put_i32(i32::try_from(committed.leader_epoch).ok().filter(|epoch| *epoch > 0).unwrap_or(-1));
    put_string(&mut out, &committed.metadata);
    out.put_i64(time_ms);
    out
}

fn group_metadata_value(roster: &Roster, time_ms: i64) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i16(VALUE_VERSION);
    put_string(&mut out, &roster.protocol_type);
    out.put_i32(roster.generation);
    for text in [&roster.protocol, &roster.leader] {
        put_nullable_string(&mut out, (!text.is_empty()).then_some(text.as_str()));
    }
    out.put_i64(time_ms);

    out.put_uint(roster.members.len() as u64, 4);
    for (id, member) in &roster.members {
        put_string(&mut out, id);
        put_nullable_string(&mut out, member.instance_id.as_deref());
        put_string(&mut out, &member.client_id);
        put_string(&mut out, &member.client_host);
        out.put_u32(member.rebalance_timeout_ms);
        out.put_u32(member.session_timeout_ms);

        let subscription = member.protocols.iter().find(|(protocol, _)| *protocol == roster.protocol);
        for bytes in [subscription.map_or(&[][..], |(_, metadata)| &metadata.0[..]), &member.assignment.0[..]] {
            out.put_uint(bytes.len() as u64, 4);
            out.put_slice(bytes);
        }
    }
    out
}

/// Writes a string, cut to the longest that the format allows.
fn put_string(out: &mut Vec<u8>, text: &str) {
    let fits = |len: &usize| text.is_char_boundary(*len);
    let len = (0..=text.len().min(i16::MAX.unsigned_abs().into())).rfind(fits).unwrap_or(0);
    out.put_uint(len as u64, 2);
    out.put_slice(&text.as_bytes()[..len]);
}

fn put_nullable_string(out: &mut Vec<u8>, text: Option<&str>) {
    match text {
        Some(text) => put_string(out, text),
        None => out.put_i16(-1),
    }
}

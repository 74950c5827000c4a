//! Workload code shared by simulated and real runs: test records, each of which carries a unique number (its value),
//! outcomes of admin operations, and reading a single replica.

use highwater_checker::history::{CORRUPT_VALUE, EventKind, FailureReason, Operation, Value};
use highwater_client::{AdminError, Code, Delivery};
use highwater_protocol::{
    api::{Fetch, FetchPartition, Hello, Message},
    batch,
    types::{NodeId, TopicPartition},
    wire::{Connection, Frame, FrameStream, StreamClosed},
};
use highwater_raft::observe::digest;
use std::ops::Range;

/// Size of a record's payload in bytes: large enough for a log write of several records to cross disk sector
/// boundaries.
const PAYLOAD_BYTES: usize = 96;
/// The byte that pads a record's payload after its value.
const PADDING: u8 = b'.';
/// Maximum size of a replica's fetch response, in bytes.
const RESPONSE_BYTES_MAX: u32 = 1 << 20;

/// Encodes a value as the payload of a record.
pub fn encode(value: Value) -> Vec<u8> {
    let mut bytes = value.to_be_bytes().to_vec();
    bytes.resize(PAYLOAD_BYTES, PADDING);
    bytes
}

/// Returns the value of a record that [`encode`] produced, or `CORRUPT_VALUE` for any other.
pub fn decode(record: &Delivery) -> Value {
    record.value.as_deref().and_then(parse_value).unwrap_or(CORRUPT_VALUE)
}

/// Returns the value of a payload that [`encode`] produced.
pub fn parse_value(bytes: &[u8]) -> Option<Value> {
    let (value, rest) = bytes.split_first_chunk::<8>()?;
    let is_intact = bytes.len() == PAYLOAD_BYTES && rest.iter().all(|byte| *byte == PADDING);
    is_intact.then(|| Value::from_be_bytes(*value))
}

/// Converts the result of an admin operation to a history event.
pub fn admin_outcome<T>(operation: Operation, result: &Result<T, AdminError>) -> EventKind {
    let is_topic_operation = !matches!(operation, Operation::Reset { .. });
    let Err(error) = result else { return EventKind::AdminOk { operation } };
    match (error, error.code()) {
        // Offsets are requested from the leaders before any request goes to the coordinator.
        (AdminError::NoLeader { .. } | AdminError::Partition { .. }, _) => {
            EventKind::AdminFail { operation, reason: FailureReason::NotSent }
        }
        (_, Some(Code::TopicExists)) if is_topic_operation => {
            EventKind::AdminFail { operation, reason: FailureReason::AlreadyExists }
        }
        (_, Some(Code::UnknownTopic)) if is_topic_operation => {
            EventKind::AdminFail { operation, reason: FailureReason::NotFound }
        }
        _ => EventKind::AdminInfo { operation },
    }
}

/// A summary of a replica's content: first offset, next offset, and a hash over the bytes in between.
pub type ReplicaSummary = (u64, u64, u64);

/// Reads a range from one replica, as a follower fetch would. `on_damaged` is called for a batch that fails
/// verification.
///
/// # Errors
/// When the range cannot be read now; the text gives the reason.
pub async fn read_replica(
    connection: &dyn Connection,
    node: NodeId,
    TopicPartition { topic, partition }: TopicPartition,
    range: Range<u64>,
    on_damaged: impl Fn(String),
) -> Result<ReplicaSummary, String> {
    let mut stream = open_stream(connection, node, "replica reader").await?;
    let mut offset = range.start;
    let mut first_offset = None;
    let mut hash = 0u64;
    while offset < range.end {
        let part = FetchPartition { topic, partition, offset, bytes_max: 0, from_follower: true };
        let frame =
            request(&mut stream, Fetch { bytes_max: RESPONSE_BYTES_MAX, partitions: vec![part], ..Fetch::default() })
                .await?;
        let Message::Fetched(fetched) = &frame.message else {
            return Err(format!("unexpected response to a fetch: {:?}", frame.message));
        };

        let response = fetched.partitions.first().ok_or("the fetch response has no partitions")?;
        if let Some(refused) = &response.error {
            return Err(refused.message.clone());
        }
        if response.high_watermark < range.end || frame.body().is_empty() {
            return Err(format!("the replica's high watermark is {}, expected {}", response.high_watermark, range.end));
        }

        for batch in batch::split_stored(frame.body()) {
            let batch = batch.map_err(|error| {
                let text = format!("node {node} served a corrupt batch at or after offset {offset}: {error}");
                on_damaged(text.clone());
                text
            })?;

            let base = batch.header().base_offset.try_into().unwrap_or(0u64);
            if base >= range.end {
                // This batch is from a send with an unknown outcome; other replicas may not have it yet.
                break;
            }
            first_offset.get_or_insert(base);
            offset = base + u64::from(batch.count());
            hash = digest([&hash.to_be_bytes()[..], &batch.into_bytes()]);
        }
    }

    Ok((first_offset.unwrap_or(range.start), offset, hash))
}

/// Opens a stream and completes the handshake, which must be answered by `node`.
pub(super) async fn open_stream(connection: &dyn Connection, node: NodeId, name: &str) -> Result<FrameStream, String> {
    let mut stream = connection.open().await.map_err(describe_closed_stream)?;
    let hello = Hello { version_min: 1, version_max: 1, client_name: name.into() };
    match request(&mut stream, hello).await?.message {
        Message::Welcome(welcome) if welcome.node == node => Ok(stream),
        other => Err(format!("unexpected response to the handshake: {other:?}")),
    }
}

pub(super) async fn request(stream: &mut FrameStream, message: impl Into<Message>) -> Result<Frame, String> {
    stream.sender.send(vec![Frame::new(0, message)]).await.map_err(describe_closed_stream)?;
    stream.receiver.receive().await.map_err(describe_closed_stream)
}

fn describe_closed_stream(error: StreamClosed) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_workload_rejects_record_payload_that_is_corrupt_or_has_the_wrong_length() {
        let encoded = encode(7);
        assert_eq!(parse_value(&encoded), Some(7));
        let mut torn = encoded.clone();
        torn[90] = 0;
        let long = [&encoded[..], &[PADDING]].concat();
        assert_eq!([&torn[..], &encoded[..PAYLOAD_BYTES - 1], &long, &[]].map(parse_value), [None; 4]);
    }
}

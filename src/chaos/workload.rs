//! Workload code shared by simulated and real runs: test records, each of which carries a unique number (its value),
//! outcomes of admin operations, and reading a single replica.

use crate::chaos::history::{Because, GARBAGE, Operation, Value, What};
use crate::{
    api::{Fetch, FetchPartition, Hello, Message},
    batch,
    client::{AdminError, Code, Delivery},
    types::{NodeId, TopicPartition},
    wire::{Connection, Frame, Link, LinkClosed},
};
use highwater_raft::observe::digest;
use std::ops::Range;

/// Size of a record's payload in bytes: large enough for a log write of several records to cross disk sector
/// boundaries.
const BYTES: usize = 96;
/// The byte that pads a record's payload after its value.
const FILL: u8 = b'.';
/// Maximum size of a replica's fetch response, in bytes.
const ANSWER_BYTES: u32 = 1 << 20;

pub fn encode(value: Value) -> Vec<u8> {
    let mut bytes = value.to_be_bytes().to_vec();
    bytes.resize(BYTES, FILL);
    bytes
}

/// Returns the value of a record that [`encode`] produced, or `CORRUPT_VALUE` for any other.
pub fn decode(record: &Delivery) -> Value {
    record.value.as_deref().and_then(value_of).unwrap_or(GARBAGE)
}

fn value_of(bytes: &[u8]) -> Option<Value> {
    let (value, rest) = bytes.split_first_chunk::<8>()?;
    let is_whole = bytes.len() == BYTES && rest.iter().all(|byte| *byte == FILL);
    is_whole.then(|| Value::from_be_bytes(*value))
}

/// Converts the result of an admin operation to a history event.
pub fn told<T>(operation: Operation, answer: &Result<T, AdminError>) -> What {
    let topics = !matches!(operation, Operation::Reset { .. });
    let Err(error) = answer else { return What::AdminOk { operation } };
    match (error, error.code()) {
        // Offsets are requested from the leaders before any request goes to the coordinator.
        (AdminError::NoLeader { .. } | AdminError::Partition { .. }, _) => {
            What::AdminFail { operation, because: Because::NotSent }
        }
        (_, Some(Code::TopicExists)) if topics => What::AdminFail { operation, because: Because::Exists },
        (_, Some(Code::UnknownTopic)) if topics => What::AdminFail { operation, because: Because::Unknown },
        _ => What::AdminInfo { operation },
    }
}

/// A summary of a replica's content: first offset, next offset, and a hash over the bytes in between.
pub type Served = (u64, u64, u64);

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
    damaged: impl Fn(String),
) -> Result<Served, String> {
    let mut link = connection.open().await.map_err(closed)?;
    let hello = Hello { version_min: 1, version_max: 1, client: "replica reader".into() };
    match ask(&mut link, hello).await?.message {
        Message::Welcome(welcome) if welcome.node == node => {}
        other => return Err(format!("unexpected response to the handshake: {other:?}")),
    }

    let mut offset = range.start;
    let mut begins = None;
    let mut hash = 0u64;
    while offset < range.end {
        let part = FetchPartition { topic, partition, offset, bytes_max: 0, from_follower: true };
        let frame =
            ask(&mut link, Fetch { bytes_max: ANSWER_BYTES, partitions: vec![part], ..Fetch::default() }).await?;
        let Message::Fetched(fetched) = &frame.message else {
            return Err(format!("unexpected response to a fetch: {:?}", frame.message));
        };

        let answer = fetched.partitions.first().ok_or("the fetch response has no partitions")?;
        if let Some(refused) = &answer.refused {
            return Err(refused.message.clone());
        }
        if answer.high_watermark < range.end || frame.body().is_empty() {
            return Err(format!("the replica's high watermark is {}, expected {}", answer.high_watermark, range.end));
        }

        for batch in batch::split(frame.body()) {
            let batch = batch.map_err(|error| {
                let text = format!("node {node} served a corrupt batch at or after offset {offset}: {error}");
                damaged(text.clone());
                text
            })?;

            let base = batch.header().base_offset.try_into().unwrap_or(0u64);
            if base >= range.end {
                // This batch is from a send with an unknown outcome; other replicas may not have it yet.
                break;
            }
            begins.get_or_insert(base);
            offset = base + u64::from(batch.count());
            hash = digest([&hash.to_be_bytes()[..], &batch.into_bytes()]);
        }
    }

    Ok((begins.unwrap_or(range.start), offset, hash))
}

async fn ask(link: &mut Link, message: impl Into<Message>) -> Result<Frame, String> {
    link.sender.send(vec![Frame::new(0, message)]).await.map_err(closed)?;
    link.receiver.receive().await.map_err(closed)
}

fn closed(error: LinkClosed) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_producer_made_has_a_value() {
        let made = encode(7);
        assert_eq!(value_of(&made), Some(7));
        let mut torn = made.clone();
        torn[90] = 0;
        let long = [&made[..], &[FILL]].concat();
        assert_eq!([&torn[..], &made[..BYTES - 1], &long, &[]].map(value_of), [None; 4]);
    }
}

//! An object with the records of one partition. Its blocks hold batches as a chunk of compaction does, and its footer is
//! their index.

use super::{
    FormatError,
    container::{SEAL_BYTES_MAX, Writer, Written},
};
use bytes::Bytes;
use highwater_broker::partition::{
    archive::{Block, ObjectContents, ObjectIndex},
    machine::{
        archive::{Object, ObjectId},
        compaction::{TimedBatch, decode_batches},
    },
};
use highwater_protocol::{
    batch::{Batch, patch_offset_and_epoch},
    types::{AbortedTransaction, ProducerId, decode, encode},
};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The size up to which batches share a block.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;
/// What a block adds to each batch.
const BATCH_OVERHEAD_BYTES: usize = 16;

/// The producer, the first offset and the marker's offset of an aborted transaction.
type StoredAbort = (ProducerId, u64, u64);

#[derive(Serialize, Deserialize)]
struct Footer {
    /// The end offset, the end position, the highest timestamp and the last append time of each block.
    #[serde(rename = "b")]
    blocks: Vec<(u64, u64, i64, u64)>,
    #[serde(rename = "a", default)]
    aborted: Vec<StoredAbort>,
}

/// Returns the size that a batch takes in a block.
pub(crate) fn stored_bytes(timed: &TimedBatch) -> usize {
    BATCH_OVERHEAD_BYTES + timed.batch.bytes().len()
}

/// Returns the object with these contents, and what the partition's machine lists of it. `contents` must have batches.
pub(crate) fn encode_object(mut writer: Writer, id: ObjectId, contents: ObjectContents) -> (Written, Object) {
    let aborted = contents.aborted.iter().map(|row| (row.producer, row.first_offset, row.marker_offset)).collect();
    let mut footer = Footer { blocks: Vec::new(), aborted };
    let oldest_ms = contents.batches.iter().map(|timed| timed.appended_ms).min().unwrap_or(0);

    // Batches are dropped as they are copied, so that the records are in memory only once.
    let mut batches = VecDeque::from(contents.batches);
    while !batches.is_empty() {
        let sizes = batches.iter().scan(0, |bytes, timed| {
            *bytes += stored_bytes(timed);
            Some(*bytes)
        });
        let fitting = (1..).zip(sizes).take_while(|(count, bytes)| *count == 1 || *bytes <= BLOCK_BYTES);
        let (count, bytes) = fitting.last().unwrap_or_default();

        let mut block = Vec::with_capacity(bytes + SEAL_BYTES_MAX);
        let (mut end, mut max_timestamp, mut newest_ms) = (0, -1, 0);
        for timed in batches.drain(..count) {
            timed.encode(&mut block);
            end = timed.offsets().end;
            max_timestamp = timed.batch.header().max_timestamp.max(max_timestamp);
            newest_ms = timed.appended_ms.max(newest_ms);
        }
        footer.blocks.push((
            if batches.is_empty() { id.end } else { end },
            writer.push(block),
            max_timestamp,
            newest_ms,
        ));
    }

    let key_id = writer.seal.key_id();
    let written = writer.finish(encode(&footer).into());
    let object = Object {
        id,
        start: id.first,
        bytes: written.bytes,
        max_timestamp: footer.blocks.iter().map(|block| block.2).max().unwrap_or(-1),
        oldest_ms,
        newest_ms: footer.blocks.iter().map(|block| block.3).max().unwrap_or(0),
        has_tombstones: contents.has_tombstones,
        key_id,
        ..Object::default()
    };
    (written, object)
}

/// Decodes the footer of an object of `size` bytes.
pub(crate) fn decode_index(id: ObjectId, size: u64, footer: &[u8]) -> Result<ObjectIndex, FormatError> {
    let footer: Footer = decode(footer)?;
    let mut blocks: Vec<Block> = Vec::new();
    for (end, position, max_timestamp, newest_ms) in footer.blocks {
        let (first, start) = blocks.last().map_or((id.first, 0), |last| (last.offsets.end, last.position.end));
        blocks.push(Block { offsets: first..end, position: start..position, max_timestamp, newest_ms });
    }

    let ascends = blocks.iter().all(|block| !block.offsets.is_empty() && !block.position.is_empty());
    if !ascends || blocks.last().is_none_or(|last| last.offsets.end != id.end || last.position.end > size) {
        return Err(FormatError::Malformed("its index does not match its name".into()));
    }
    let load = |(producer, first_offset, marker_offset)| AbortedTransaction { producer, first_offset, marker_offset };
    Ok(ObjectIndex { blocks, aborted: footer.aborted.into_iter().map(load).collect() })
}

pub(crate) fn decode_block(block: &Block, bytes: Bytes) -> Result<Vec<TimedBatch>, FormatError> {
    let is_within = |timed: &TimedBatch| (block.offsets.start + 1..=block.offsets.end).contains(&timed.offsets().end);
    let batches = decode_batches(bytes).filter(|batches| batches.iter().all(is_within));
    batches.ok_or_else(|| FormatError::Malformed("a block does not match the index".into()))
}

/// Lowers the leader epoch of a batch from another history. Kafka's consumers would wait for this one to reach it.
pub(crate) fn limit_epoch(timed: &mut TimedBatch, epoch_max: u64) {
    if epoch_of(timed) > epoch_max {
        set_position(timed, timed.offsets().start, u32::try_from(epoch_max).unwrap_or(0));
    }
}

pub(crate) fn epoch_of(timed: &TimedBatch) -> u64 {
    u64::try_from(timed.batch.header().partition_leader_epoch).unwrap_or(0)
}

pub(crate) fn set_position(timed: &mut TimedBatch, offset: u64, epoch: u32) {
    let (prefix, rest) = patch_offset_and_epoch(timed.batch.bytes(), offset, epoch);
    if let Ok(batch) = Batch::trusted([prefix, rest].concat().into()) {
        timed.batch = batch;
    }
}

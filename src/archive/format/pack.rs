//! A *pack*: the newest records of many partitions, which are in no object of their own yet. Only a restore reads it.
//! Its blocks hold *slices* in the order of their partitions, and its footer says which partitions each block has.

use super::{
    FormatError,
    container::{Writer, Written},
    records::BLOCK_BYTES,
};
use highwater_broker::partition::{archive::ObjectContents, machine::compaction::decode_batches};
use highwater_protocol::{
    api::Binary,
    types::{TopicPartition, decode, encode},
};
use serde::{Deserialize, Serialize};
use std::ops::{Range, RangeInclusive};

/// Consecutive records of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Slice {
    pub(crate) partition: TopicPartition,
    /// The term of the leader that has read them.
    pub(crate) term: u64,
    /// It lists no aborted transactions, since some of them may still be open.
    pub(crate) contents: ObjectContents,
}

#[derive(Serialize, Deserialize)]
struct StoredSlice {
    #[serde(rename = "p")]
    partition: TopicPartition,
    #[serde(rename = "t")]
    term: u64,
    #[serde(rename = "o")]
    offsets: (u64, u64),
    #[serde(rename = "b")]
    batches: Binary,
}

/// The first partition, the last partition and the end position of each block.
type Footer = Vec<(TopicPartition, TopicPartition, u64)>;

/// The partitions and the position of each block.
pub(crate) type PackIndex = Vec<(RangeInclusive<TopicPartition>, Range<u64>)>;

pub(crate) fn encode_pack(mut writer: Writer, slices: Vec<Slice>) -> Written {
    let mut footer = Footer::new();
    let mut block = Vec::new();
    let mut block_bytes = 0;
    let mut slices = slices.into_iter().peekable();
    while let Some(Slice { partition, term, contents }) = slices.next() {
        let mut batches = Vec::new();
        contents.batches.iter().for_each(|timed| timed.encode(&mut batches));
        block_bytes += batches.len();
        let offsets = (contents.offsets.start, contents.offsets.end);
        block.push(StoredSlice { partition, term, offsets, batches: Binary(batches) });

        if block_bytes >= BLOCK_BYTES || slices.peek().is_none() {
            footer.push((block[0].partition, partition, writer.push(encode(&block).into())));
            block.clear();
            block_bytes = 0;
        }
    }
    writer.finish(encode(&footer).into())
}

/// Decodes the footer of a pack of `size` bytes.
pub(crate) fn decode_index(size: u64, footer: &[u8]) -> Result<PackIndex, FormatError> {
    let mut start = 0;
    let to_block = |(first, last, end)| {
        (start < end && end <= size).then(|| (first..=last, std::mem::replace(&mut start, end)..end))
    };
    let index: Option<_> = decode::<Footer>(footer)?.into_iter().map(to_block).collect();
    index.ok_or_else(|| FormatError::Malformed("its blocks do not ascend".into()))
}

pub(crate) fn decode_block(block: &[u8]) -> Result<Vec<Slice>, FormatError> {
    let load = |StoredSlice { partition, term, offsets: (from, to), batches }| {
        let batches = decode_batches(batches.0.into())?;
        let is_within = batches.iter().all(|timed| from < timed.offsets().end && timed.offsets().end <= to);
        let contents = ObjectContents { offsets: from..to, batches, ..ObjectContents::default() };
        is_within.then_some(Slice { partition, term, contents })
    };
    let slices: Option<_> = decode::<Vec<StoredSlice>>(block)?.into_iter().map(load).collect();
    slices.ok_or_else(|| FormatError::Malformed("a slice does not match its offsets".into()))
}

//! The list of aborted transactions that a `read_committed` consumer needs to skip their batches.

use super::encode::FetchPartitionData;
use crate::kafka::{
    client::Client,
    error::{ErrorCode, ErrorScope},
};
use bytes::Bytes;
use highwater_protocol::{
    batch::{HEADER_LEN, Header},
    types::TopicPartition,
};
use std::ops::Range;

/// Adds the list to a partition's result. If it cannot be had, the records are withheld, and the client fetches again.
pub(super) async fn add_aborted_transactions(
    client: &Client,
    partition: TopicPartition,
    offset: u64,
    data: &mut FetchPartitionData,
) {
    let aborted = match transactional_offsets(&data.records) {
        Some(offsets) => client.broker.aborted_transactions(partition, offsets.start.max(offset)..offsets.end).await,
        None => Ok(Vec::new()),
    };
    match aborted {
        Ok(aborted) => data.aborted = Some(aborted),
        Err(error) => {
            data.records.clear();
            data.error = ErrorCode::from_broker(&error, ErrorScope::Partition);
        }
    }
}

/// Returns the offsets from the first transactional batch to the last. Each batch begins with a chunk.
fn transactional_offsets(chunks: &[Bytes]) -> Option<Range<u64>> {
    let mut offsets: Option<Range<u64>> = None;
    let mut remaining = 0;
    for (index, chunk) in chunks.iter().enumerate() {
        if remaining == 0 && !chunk.is_empty() {
            let header = read_header(&chunks[index..])?;
            remaining = header.bytes_len().ok()?;
            if header.is_transactional() {
                let base_offset = header.base_offset.cast_unsigned();
                let end = base_offset + u64::from(header.last_offset_delta.cast_unsigned()) + 1;
                offsets = Some(offsets.map_or(base_offset, |offsets| offsets.start)..end);
            }
        }
        remaining = remaining.saturating_sub(chunk.len());
    }
    offsets
}

fn read_header(chunks: &[Bytes]) -> Option<Header> {
    let mut header = [0; HEADER_LEN];
    let mut filled = 0;
    for chunk in chunks {
        let len = chunk.len().min(HEADER_LEN - filled);
        header[filled..filled + len].copy_from_slice(&chunk[..len]);
        filled += len;
        if filled == HEADER_LEN {
            return Header::read(&header).ok();
        }
    }
    None
}

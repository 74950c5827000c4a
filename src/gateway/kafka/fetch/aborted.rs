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
    end_at_gap(&mut data.records);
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

/// Ends the records with the first gap marker. The gap may have held an abort marker, without which the client would take
/// the producer's later batches in this response for aborted ones.
fn end_at_gap(chunks: &mut Vec<Bytes>) {
    let mut from_gap = batches(chunks).skip_while(|(_, header)| !header.is_control() || header.producer_id != i64::MAX);
    let next = from_gap.nth(1).map(|(index, _)| index);
    drop(from_gap);
    chunks.truncate(next.unwrap_or(usize::MAX));
}

/// Returns the offsets from the first transactional batch to the last.
fn transactional_offsets(chunks: &[Bytes]) -> Option<Range<u64>> {
    let offsets = batches(chunks).filter(|(_, header)| header.is_transactional()).map(|(_, header)| {
        let base_offset = header.base_offset.cast_unsigned();
        base_offset..base_offset + u64::from(header.last_offset_delta.cast_unsigned()) + 1
    });
    offsets.reduce(|first, last| first.start..last.end)
}

/// Returns the header of each batch, with the index of the chunk that it begins with.
fn batches(chunks: &[Bytes]) -> impl Iterator<Item = (usize, Header)> {
    let mut remaining = 0_usize;
    chunks.iter().enumerate().filter_map(move |(index, chunk)| {
        let header = (remaining == 0 && !chunk.is_empty()).then(|| read_header(&chunks[index..])).flatten();
        remaining = header.and_then(|header| header.bytes_len().ok()).unwrap_or(remaining).saturating_sub(chunk.len());
        Some((index, header?))
    })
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

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{
        batch::Batch,
        types::{ProducerId, TransactionOutcome},
    };

    #[test]
    fn records_end_with_the_first_gap_marker() {
        let other = Batch::marker(ProducerId(7), 0, TransactionOutcome::Commit, 0).into_bytes();
        let gap = Batch::gap_marker(5).into_bytes();
        let mut chunks = vec![other.clone(), gap.slice(..20), gap.slice(20..), other];
        for _ in 0..2 {
            end_at_gap(&mut chunks);
            assert_eq!(chunks.len(), 3);
        }
    }
}

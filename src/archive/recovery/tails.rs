//! Collects the records of partitions from packs.

use crate::{
    Bucket, BucketError,
    bucket::if_readable,
    format::{
        names::{self, Folder},
        pack::{self, Slice},
        records::set_position,
    },
    store::Listed,
    uploader::contents::append,
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::partition::{archive::ObjectContents, machine::compaction::TimedBatch};
use highwater_protocol::{
    batch::Batch,
    types::{AbortedTransaction, ProducerId, TopicPartition, TransactionOutcome},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

const CONCURRENT_READS_MAX: usize = 4;

/// The records of a partition that a manifest refers to.
pub(super) struct WantedTail {
    pub(super) writer: u64,
    pub(super) term: u64,
    pub(super) rounds: RangeInclusive<u64>,
    /// What has been found so far. It begins at the end of the partition's objects.
    pub(super) contents: ObjectContents,
    /// The offsets within that whose packs are lost.
    pub(super) gaps: Vec<Range<u64>>,
}

/// A cluster's packs, each with its writer and its round, in that order.
pub(super) struct Packs(Vec<(u64, u64, Listed)>);

impl Packs {
    pub(super) async fn list(bucket: &Bucket, clusters: impl IntoIterator<Item = u64>) -> Result<Self, BucketError> {
        let parse =
            |listed: Listed| names::parse_numbers(&listed.name).map(|[writer, round, _]| (writer, round, listed));
        let mut packs = Vec::new();
        for cluster in BTreeSet::from_iter(clusters) {
            packs.extend(bucket.list(&Folder::Packs.of(cluster)).await?.into_iter().filter_map(parse));
        }
        Ok(Self(packs))
    }

    /// Extends each tail by its slices. Returns the errors of the packs that cannot be read.
    pub(super) async fn fill(
        &self,
        bucket: &Bucket,
        tails: &mut BTreeMap<TopicPartition, WantedTail>,
    ) -> Result<Vec<BucketError>, BucketError> {
        let Some((&first, &last)) = tails.keys().next().zip(tails.keys().next_back()) else { return Ok(Vec::new()) };
        let is_wanted = |(writer, round, _): &&(u64, u64, Listed)| {
            tails.values().any(|it| it.writer == *writer && it.rounds.contains(round))
        };
        let wanted: Vec<_> = self.0.iter().filter(is_wanted).collect();
        let read = async |(writer, round, listed): &(u64, u64, Listed)| {
            (*writer, *round, read(bucket, listed, first..=last).await)
        };
        let mut packs = stream::iter(wanted).map(read).buffered(CONCURRENT_READS_MAX);

        let mut unreadable = Vec::new();
        while let Some((writer, round, result)) = packs.next().await {
            let slices = match result {
                Ok(slices) => slices,
                Err(error) if !error.is_loss() => return Err(error),
                Err(error) => {
                    unreadable.push(error);
                    continue;
                }
            };
            for Slice { partition, term, contents } in slices {
                let Some(tail) = tails.get_mut(&partition) else { continue };
                let is_its_own = (tail.writer, tail.term) == (writer, term) && tail.rounds.contains(&round);
                if is_its_own {
                    let gap = tail.contents.offsets.end..contents.offsets.start;
                    if !gap.is_empty() {
                        // Kafka's fetches end at this batch, since the gap may have held an abort marker.
                        let appended_ms = contents.batches.first().map_or(0, |next| next.appended_ms);
                        let mut marker =
                            TimedBatch { batch: Batch::gap_marker(gap.end - 1), appended_ms, compacted_ms: None };
                        set_position(&mut marker, gap.end - 1, 0);
                        tail.contents.batches.push(marker);
                        tail.gaps.push(gap);
                    }
                    append(&mut tail.contents, contents);
                }
            }
        }
        Ok(unreadable)
    }
}

/// Returns what the intact packs of a cluster have of these offsets, without lists of aborted transactions, and the
/// partition's first offset in any of them.
pub(crate) async fn find_in_packs(
    bucket: &Bucket,
    cluster: u64,
    partition: TopicPartition,
    offsets: &Range<u64>,
) -> Result<(Vec<ObjectContents>, u64), BucketError> {
    let mut first = u64::MAX;
    let mut parts = Vec::new();
    for (.., pack) in Packs::list(bucket, [cluster]).await?.0 {
        let slices = if_readable(read(bucket, &pack, partition..=partition).await)?.unwrap_or_default();
        for Slice { mut contents, .. } in slices.into_iter().filter(|slice| slice.partition == partition) {
            first = first.min(contents.offsets.start);
            contents.offsets = contents.offsets.start.max(offsets.start)..contents.offsets.end.min(offsets.end);
            contents.batches.retain(|timed| (offsets.start + 1..=offsets.end).contains(&timed.offsets().end));
            parts.extend((!contents.offsets.is_empty()).then_some(contents));
        }
    }
    Ok((parts, first))
}

/// Lists the aborted transactions of a tail, and appends an abort marker for each one that is open at its end. Returns
/// the first offsets of those. One that is open at a gap counts as aborted, with its records after the gap.
pub(crate) fn end_transactions(tail: &mut ObjectContents, gaps: &[Range<u64>]) -> Vec<u64> {
    let (mut open, mut incomplete) = (BTreeMap::new(), BTreeMap::new());
    for timed in &mut tail.batches {
        let (header, offset) = (timed.batch.header(), timed.offsets().start);
        let (producer, epoch) = (ProducerId(header.producer_id), header.producer_epoch.cast_unsigned());
        if gaps.iter().any(|gap| gap.contains(&offset)) {
            for (producer, (first_offset, epoch)) in std::mem::take(&mut open) {
                tail.aborted.push(AbortedTransaction { producer, first_offset, marker_offset: offset });
                incomplete.insert(producer, epoch);
            }
        } else if !header.is_transactional() {
            continue;
        } else if !header.is_control() {
            open.entry(producer).or_insert((offset, epoch));
        } else if let (incomplete_epoch, Some((first_offset, first_epoch))) =
            (incomplete.remove(&producer), open.remove(&producer))
        {
            if incomplete_epoch == Some(first_epoch) {
                timed.batch =
                    Batch::marker(producer, epoch, TransactionOutcome::Abort, timed.appended_ms.cast_signed());
                set_position(timed, offset, 0);
            }
            if timed.batch.marker_outcome() == Some(TransactionOutcome::Abort) {
                tail.aborted.push(AbortedTransaction { producer, first_offset, marker_offset: offset });
            }
        }
    }

    let appended_ms = tail.batches.last().map_or(0, |last| last.appended_ms);
    for (&producer, &(first_offset, epoch)) in &open {
        let batch = Batch::marker(producer, epoch, TransactionOutcome::Abort, appended_ms.cast_signed());
        let mut marker = TimedBatch { batch, appended_ms, compacted_ms: None };
        set_position(&mut marker, tail.offsets.end, 0);
        tail.batches.push(marker);
        tail.aborted.push(AbortedTransaction { producer, first_offset, marker_offset: tail.offsets.end });
        tail.offsets.end += 1;
    }
    tail.aborted.sort_unstable_by_key(|row| row.first_offset);
    open.into_values().map(|(first_offset, _)| first_offset).collect()
}

/// Reads the blocks of a pack that may have slices of these partitions, with one request.
pub(super) async fn read(
    bucket: &Bucket,
    pack: &Listed,
    partitions: RangeInclusive<TopicPartition>,
) -> Result<Vec<Slice>, BucketError> {
    let unreadable = |error| BucketError::unreadable(&pack.name, error);
    let (seal, footer) = bucket.get_footer(&pack.name, pack.bytes).await?;
    let index = pack::decode_index(pack.bytes, &footer).map_err(unreadable)?;
    let overlapping = index.iter().filter(|(it, _)| it.start() <= partitions.end() && partitions.start() <= it.end());
    let blocks: Vec<_> = overlapping.map(|(_, position)| position.clone()).collect();
    let Some((first, last)) = blocks.first().zip(blocks.last()) else { return Ok(Vec::new()) };

    let bytes = bucket.get(&pack.name, first.start..last.end).await?;
    let at = |position: u64| usize::try_from(position - first.start).unwrap_or(0);
    let mut slices = Vec::new();
    for block in &blocks {
        let opened = seal.open(block.start, bytes.slice(at(block.start)..at(block.end)));
        slices.extend(opened.and_then(|block| pack::decode_block(&block)).map_err(unreadable)?);
        tokio::task::yield_now().await;
    }
    Ok(slices)
}

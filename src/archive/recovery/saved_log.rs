//! A partition's log as the bucket has it, for restores and repairs.

use super::{
    Catalog,
    tails::{Packs, WantedTail},
};
use crate::{
    BlockCache, Bucket, BucketError,
    format::manifest::{Key, Tail},
    inventory::Stored,
};
use highwater_broker::partition::{archive::ObjectContents, machine::archive::Object};
use highwater_protocol::types::TopicPartition;
use std::collections::BTreeMap;

pub(crate) struct SavedLog {
    pub(crate) partition: TopicPartition,
    /// The cluster, the process and the term that have saved it.
    pub(crate) cluster: u64,
    writer: u64,
    pub(crate) term: u64,
    pub(crate) log_start: u64,
    /// They cover the log from its start.
    pub(crate) objects: Vec<Object>,
    pub(crate) tail: Tail,
}

impl SavedLog {
    /// Returns what the manifests of `cluster` say of a partition.
    pub(crate) fn new(catalog: &Catalog, cluster: u64, partition: TopicPartition) -> Result<Self, BucketError> {
        let tail: Tail = catalog.get(Key::Tail(partition))?.unwrap_or_default();
        let mut objects: Vec<Object> = catalog.get(Key::Objects(partition))?.unwrap_or_default();
        objects.retain(|object| object.id.end > tail.log_start);

        // What compaction has brought back to the disks of a topic that is no longer tiered is lost.
        let last_hole = objects.windows(2).rposition(|pair| pair[0].id.end < pair[1].start);
        objects.drain(..last_hole.map_or(0, |before| before + 1));
        let log_start = objects.first().map_or(0, |first| first.start).max(tail.log_start);

        let found = catalog.newest.get(&Key::Tail(partition)).or(catalog.newest.get(&Key::Objects(partition)));
        let (cluster, writer, term) =
            found.map_or((cluster, 0, 0), |found| (found.cluster, found.writer, found.entry.term));
        Ok(Self { partition, cluster, writer, term, log_start, objects, tail })
    }

    pub(crate) fn objects_end(&self) -> u64 {
        self.objects.last().map_or(self.log_start, |last| last.id.end)
    }

    pub(crate) fn end(&self) -> u64 {
        self.objects_end().max(self.tail.end)
    }

    /// Whether a leader has uploaded an object after the manifest.
    pub(crate) fn is_newer(&self, object: &Object) -> bool {
        object.id.cluster == self.cluster && object.id.term >= self.term.max(1) && object.id.end > self.objects_end()
    }

    /// Adds such objects. In a compacted topic they may be a part of a round, so this is only for other topics.
    pub(crate) async fn extend(&mut self, cache: &BlockCache, stored: &[Object]) -> Result<(), BucketError> {
        let newer = Stored(stored.iter().filter(|object| self.is_newer(object)).copied().collect());
        let chain = newer.chain(cache, self.partition, self.objects_end()..u64::MAX).await?;
        self.objects.extend(chain);
        Ok(())
    }

    pub(super) fn wanted_tail(&self, start: u64) -> Option<WantedTail> {
        let (first, last) = self.tail.rounds.filter(|_| start < self.tail.end)?;
        let contents = ObjectContents { offsets: start..start, ..ObjectContents::default() };
        Some(WantedTail { writer: self.writer, term: self.term, rounds: first..=last, contents, gaps: Vec::new() })
    }

    /// Downloads the records in packs, from `start` up to the first that is lost.
    pub(crate) async fn read_tail(&self, bucket: &Bucket, start: u64) -> Result<ObjectContents, BucketError> {
        let mut tails = BTreeMap::from_iter(self.wanted_tail(start).map(|tail| (self.partition, tail)));
        if !tails.is_empty() {
            Packs::list(bucket, [self.cluster]).await?.fill(bucket, &mut tails).await?;
        }
        let Some((_, WantedTail { mut contents, gaps, .. })) = tails.pop_first() else {
            return Ok(ObjectContents { offsets: start..start, ..ObjectContents::default() });
        };
        if let Some(gap) = gaps.first() {
            contents.offsets.end = gap.start;
            contents.batches.retain(|timed| timed.offsets().end <= gap.start);
        }
        Ok(contents)
    }
}

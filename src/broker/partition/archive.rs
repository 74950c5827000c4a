//! The handle's part in tiered storage: the published state, and the reads of evicted records. The crate
//! `highwater-archive` implements the [`Bucket`], and decides what is uploaded, evicted and deleted.
//!
//! **Invariant:** no failure of the bucket becomes [`FetchError::OutOfRange`], which would reset consumers.

use super::{
    FetchError, Handle, Unavailable,
    handle::Request,
    machine::{
        Reply,
        archive::{Archive, ArchiveStep, Object},
        compaction::TimedBatch,
    },
};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    api::PartitionStorage,
    construct,
    types::{AbortedTransaction, CauseTag, TopicPartition},
};
use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Acquire},
    time::Duration,
};

/// The longest time that a step may take to commit.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time for which archived records hold up the local ones of a queue or a schedule.
pub const DOWNLOAD_WAIT_MAX: Duration = Duration::from_secs(1);

/// A node's access to the objects of its partitions.
pub trait Bucket: Send + Sync {
    /// Returns the state of the download that a read at `at` needs.
    fn download_state(&self, at: &ArchivedOffset) -> Download;

    /// Starts the download that a read at `at` needs, and returns a future for its end. The download outlives the future.
    fn download(&self, at: ArchivedOffset) -> BoxFuture<'static, ()>;

    /// Reads batches that end after the offset, within one block: at least one if it has any, then about `bytes_max`.
    /// Also returns the end of that block.
    fn read(&self, at: ArchivedOffset, bytes_max: usize) -> BucketFuture<(Vec<TimedBatch>, u64)>;

    /// Reads an object's index.
    fn index(&self, partition: TopicPartition, object: Object) -> BucketFuture<Arc<ObjectIndex>>;

    /// Returns the members of an object list, or else the object itself.
    fn members(&self, partition: TopicPartition, object: Object) -> BucketFuture<Arc<[Object]>>;

    /// Stores a new object, whose name carries the leader's `term`.
    fn upload(&self, partition: TopicPartition, term: u64, contents: ObjectContents) -> BucketFuture<Upload>;

    /// Returns the size at which an object is full, in bytes.
    fn object_bytes(&self) -> u64;
}

/// The state of the download of a block.
#[derive(Debug)]
pub enum Download {
    /// It has not begun, or only a moment ago.
    Pending,
    /// It has taken more than [`DOWNLOAD_WAIT_MAX`] so far, or the last request to the bucket has failed.
    Slow,
    /// It has failed, and is repeated after a moment.
    Failed(FetchError),
    /// The block is in memory, and ends at this offset.
    Done(u64),
}

/// The result of a request to a [`Bucket`].
pub type BucketFuture<T> = BoxFuture<'static, Result<T, FetchError>>;

/// An offset in an object.
#[derive(Clone, Debug)]
pub struct ArchivedOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The object that holds the offset, or its list.
    pub object: Object,
    /// The offset.
    pub offset: u64,
    /// The partition's objects, for reading ahead.
    pub archive: Arc<Archive>,
}

/// What an object holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectContents {
    /// The offsets that it covers. The first batch may begin before them.
    pub offsets: Range<u64>,
    /// The batches, in order.
    pub batches: Vec<TimedBatch>,
    /// The aborted transactions that overlap the offsets.
    pub aborted: Vec<AbortedTransaction>,
    /// Whether compaction has left tombstones among the batches that a later round can remove.
    pub has_tombstones: bool,
}

/// An object that is stored, and not committed yet.
pub struct Upload {
    /// The object.
    pub object: Object,
    /// Keeps the object from being taken for an orphan.
    pub guard: Box<dyn Send>,
}

/// The index of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectIndex {
    /// The blocks, in order.
    pub blocks: Vec<Block>,
    /// The aborted transactions that overlap the object.
    pub aborted: Vec<AbortedTransaction>,
}

/// The batches of an object that are downloaded together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Block {
    /// The offsets that the block covers.
    pub offsets: Range<u64>,
    /// Its bytes within the object.
    pub position: Range<u64>,
    /// The highest timestamp of a record.
    pub max_timestamp: i64,
    /// When the last record was appended, in milliseconds since 1970.
    pub newest_ms: u64,
}

impl FetchError {
    /// Creates the error for a request to the bucket that has failed.
    pub fn archive_unavailable(reason: impl std::fmt::Display) -> Self {
        Self::Io { reason: CauseTag::ArchiveUnavailable.attach(reason.to_string()) }
    }

    /// Creates the error for an object that is missing or damaged. `reason` names the object.
    pub fn archive_damaged(offset: u64, reason: impl std::fmt::Display) -> Self {
        Self::Corrupt { offset, reason: CauseTag::ArchiveDamaged.attach(reason.to_string()) }
    }
}

impl Handle {
    /// Returns the state of tiered storage; `None` if the partition has never had an object.
    pub fn archive(&self) -> Option<Arc<Archive>> {
        self.shared().archive.load_full()
    }

    /// Returns the first offset that is read from the disks.
    pub fn local_start(&self) -> u64 {
        self.evicted_end().max(self.watermarks().log_start)
    }

    /// Whether some records are read from the bucket.
    pub fn has_evicted_records(&self) -> bool {
        self.evicted_end() > self.watermarks().log_start
    }

    pub(crate) fn evicted_end(&self) -> u64 {
        self.shared().local_start.load(Acquire)
    }

    pub(crate) fn bucket(&self) -> Result<&dyn Bucket, FetchError> {
        let missing = || FetchError::archive_unavailable("this node's config has no archive.url");
        self.shared().bucket.as_deref().ok_or_else(missing)
    }

    fn find_evicted(&self, offset: u64) -> Option<(&dyn Bucket, ArchivedOffset)> {
        if offset >= self.evicted_end() {
            return None;
        }
        let archive = self.archive()?;
        let first = archive.evicted_from(offset).next().filter(|(start, _)| *start == offset);
        let (offset, &object) = first.and(archive.evicted_from(offset).find(|(_, object)| object.bytes > 0))?;
        Some((self.bucket().ok()?, ArchivedOffset { partition: self.partition(), object, offset, archive }))
    }

    /// Returns the offset from which records may be readable although a read from the bucket has failed in this way.
    pub(crate) fn end_of_unreadable(&self, error: &FetchError) -> u64 {
        let FetchError::Corrupt { offset, .. } = error else { return self.evicted_end() };
        self.find_evicted(*offset).map_or(u64::MAX, |(_, at)| at.object.id.end).min(self.evicted_end())
    }

    /// Estimates when a record was appended, in milliseconds since 1970, if reading it would need a download.
    pub fn estimate_archived_time(&self, offset: u64) -> Option<i64> {
        let (bucket, at) = self.find_evicted(offset)?;
        let Object { id, oldest_ms, newest_ms, .. } = at.object;
        let period_ms = if oldest_ms == 0 { 0 } else { newest_ms.saturating_sub(oldest_ms) };
        let age_ms = u128::from(period_ms) * u128::from(id.end - at.offset) / u128::from(id.end - id.first);
        let time_ms = i64::try_from(u128::from(newest_ms) - age_ms).ok();
        time_ms.filter(|_| !matches!(bucket.download_state(&at), Download::Done(_)))
    }

    /// Whether a read from `offset` would wait for the bucket. Sessions reserve no memory for such a read, so that a
    /// slow bucket holds up no others.
    pub(crate) fn needs_download(&self, offset: u64) -> bool {
        matches!(self.download_state(offset), Download::Pending | Download::Slow)
    }

    pub(crate) fn download_state(&self, offset: u64) -> Download {
        self.find_evicted(offset).map_or(Download::Done(u64::MAX), |(bucket, at)| bucket.download_state(&at))
    }

    /// Starts the download that a read from `offset` needs, and returns a future for its end.
    pub(crate) fn download(&self, offset: u64) -> BoxFuture<'static, ()> {
        self.find_evicted(offset).map_or_else(|| Box::pin(async {}) as _, |(bucket, at)| bucket.download(at))
    }

    /// Reads batches from one block of an object, and returns the end of that block too. `None` if the read has failed
    /// because the object is no longer in use.
    pub(crate) async fn read_object(
        &self,
        object: Object,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Option<(Vec<TimedBatch>, u64)>, FetchError> {
        let archive = self.archive().unwrap_or_default();
        let at = ArchivedOffset { partition: self.partition(), object, offset, archive };
        match self.bucket()?.read(at, bytes_max).await {
            Ok((mut batches, end)) => {
                batches.iter_mut().for_each(|timed| timed.compacted_ms = timed.compacted_ms.or(object.compacted_ms));
                Ok(Some((batches, end)))
            }
            Err(_) if !self.archive().is_some_and(|archive| archive.contains(object.id)) => Ok(None),
            Err(FetchError::Corrupt { .. }) if highwater_util::ArchiveBug::MissingObjectResets.is_injected() => {
                Err(FetchError::OutOfRange { offset, log_start: object.id.end })
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the first offset from `start` on in a block of the object that `accepts`, by its highest timestamp and the
    /// time of its last append.
    pub(crate) async fn find_block(
        &self,
        object: Object,
        start: u64,
        accepts: impl Fn(i64, u64) -> bool,
    ) -> Result<Option<u64>, FetchError> {
        for member in self.bucket()?.members(self.partition(), object).await?.iter() {
            if member.id.end <= start || !accepts(member.max_timestamp, member.newest_ms) {
                continue;
            }
            let start = start.max(member.start);
            let index = self.bucket()?.index(self.partition(), *member).await?;
            let is_accepted =
                |block: &&Block| block.offsets.end > start && accepts(block.max_timestamp, block.newest_ms);
            if let Some(block) = index.blocks.iter().find(is_accepted) {
                return Ok(Some(block.offsets.start.max(start)));
            }
        }
        Ok(None)
    }

    /// Returns the aborted transactions that overlap the evicted ones among `offsets`, and the offset up to which those
    /// are all.
    pub(super) async fn archived_aborts(
        &self,
        offsets: &Range<u64>,
    ) -> Result<(Vec<AbortedTransaction>, u64), FetchError> {
        let Some(archive) = self.archive() else { return Ok((Vec::new(), offsets.start)) };
        if offsets.start < archive.compacted_end() {
            // Compaction has removed the transactions since their records were read.
            return Err(FetchError::NotReady { epoch: self.watermarks().epoch });
        }

        let mut aborted = Vec::new();
        let mut end = offsets.start;
        for (start, object) in archive.evicted_from(offsets.start).take_while(|(start, _)| *start < offsets.end) {
            if start > end {
                return Err(FetchError::NotReady { epoch: self.watermarks().epoch });
            }
            end = object.id.end;
            for member in self.bucket()?.members(self.partition(), *object).await?.iter() {
                if member.bytes == 0 || !member.overlaps(&(start..offsets.end)) {
                    continue;
                }
                let index = self.bucket()?.index(self.partition(), *member).await?;
                let overlaps = |row: &&AbortedTransaction| row.first_offset < offsets.end && row.marker_offset >= start;
                aborted.extend(index.aborted.iter().filter(overlaps));
            }
        }
        Ok((aborted, end))
    }

    /// Commits a step, and returns whether it was accepted. After an error it may still take effect.
    pub async fn change_archive(&self, step: &ArchiveStep) -> Result<bool, Unavailable> {
        let reply = self.delays().timeout(STEP_TIMEOUT, self.call(|slot| Request::Execute(step.command(), slot))).await;
        Ok(reply.unwrap_or(Err(Unavailable::NoQuorum))? == Reply::Applied)
    }

    /// Returns a log start that keeps at least the newest `bytes` of a partition with evicted records.
    pub async fn archived_offset_within(&self, bytes: u64) -> Result<u64, FetchError> {
        let mut kept_bytes = 0_u64;
        let mut is_excess = |object: &&Object| {
            let has_enough = kept_bytes >= bytes;
            // A part of the object is gone, and its size is unknown.
            kept_bytes = kept_bytes.saturating_add(if object.start > object.id.first { 0 } else { object.bytes });
            has_enough
        };
        let archive = self.archive().unwrap_or_default();
        let archived =
            archive.objects().iter().rev().find(|object| is_excess(object)).map_or(0, |object| object.id.end);

        // The files of a compacted log hold superseded records too.
        if self.compacted_end() > 0 || self.bytes_on_disk().await < bytes {
            return Ok(archived);
        }
        let local = self.log()?.offset_within(bytes).await;
        Ok(archived.max(local.map_err(|error| FetchError::Io { reason: error.to_string() })?))
    }

    /// Describes where this replica's records are stored.
    pub async fn storage(&self) -> PartitionStorage {
        let archive = self.archive().unwrap_or_default();
        construct!(PartitionStorage {
            partition: self.partition().partition,
            local_bytes: self.bytes_on_disk().await,
            archived_bytes: archive.bytes(),
            objects: archive.count(),
            local_start: self.local_start(),
            archived_end: archive.objects().first().map(|_| archive.end(self.watermarks().log_start)),
        })
    }
}

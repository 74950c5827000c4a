//! Reads of archived records, through a cache of blocks in memory. One download of a block serves all readers, and
//! outlives those that give up. A reader that finishes a block has the next ones fetched ahead.

mod entries;
mod window;

use crate::{
    Bucket, BucketError,
    format::{container::Seal, names, records},
};
use entries::{Entries, Key, Outcome, Value};
use futures_util::{FutureExt as _, future::BoxFuture};
use highwater_broker::{
    controller::Controller,
    partition::{
        self, FetchError, Partitions,
        archive::{ArchivedOffset, Block, BucketFuture, ObjectContents, ObjectIndex, Upload},
        machine::{archive::Object, compaction::TimedBatch},
    },
};
use highwater_protocol::types::TopicPartition;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::sync::{Semaphore, watch};
use window::Window;

/// The most blocks that are fetched ahead of one reader.
const READ_AHEAD_BLOCKS_MAX: usize = 8;
/// The bytes of the downloads that run at a time, and the least that one counts as.
const DOWNLOAD_BYTES_MAX: u32 = 48 << 20;
const DOWNLOAD_BYTES_MIN: u32 = 512 << 10;
/// The longest time for which a read waits for its downloads while nothing arrives from the bucket.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// A node's downloaded blocks. Clones refer to the same ones.
#[derive(Clone)]
pub struct BlockCache(Arc<Shared>);

struct Shared {
    bucket: Bucket,
    controller: Controller,
    entries: Mutex<Entries>,
    download_bytes: Semaphore,
    window: Window,
}

/// An object whose index has been read.
#[derive(Clone)]
pub(crate) struct OpenObject {
    partition: TopicPartition,
    object: Object,
    pub(crate) index: Arc<ObjectIndex>,
    seal: Arc<Seal>,
}

impl OpenObject {
    fn block_at(&self, offset: u64) -> usize {
        self.index.blocks.partition_point(|block| block.offsets.end <= offset).min(self.index.blocks.len() - 1)
    }

    fn key(&self, block: usize) -> Key {
        (self.partition, self.object.id, Some(block))
    }
}

impl BlockCache {
    /// Creates an empty cache of the size that the bucket's config sets.
    pub fn new(bucket: Bucket, controller: Controller) -> Self {
        let entries = Mutex::new(Entries::new(bucket.config().cache_bytes));
        Self(Arc::new(Shared {
            bucket,
            controller,
            entries,
            download_bytes: Semaphore::new(DOWNLOAD_BYTES_MAX as usize),
            window: Window::new(),
        }))
    }

    pub(crate) fn bucket(&self) -> &Bucket {
        &self.0.bucket
    }

    pub(crate) async fn expire_periodically(&self, partitions: &Partitions) {
        let is_in_use = |partition, object| {
            let archive = partitions.find(partition).and_then(|handle| handle.archive());
            archive.is_some_and(|archive| archive.contains(object))
        };
        let expire = async || self.0.entries.lock().expire(is_in_use);
        self.0.controller.background().periodic("expire cached blocks", EXPIRY_INTERVAL, expire).await;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.entries.lock().bytes()
    }

    /// Reads an object's index from the bucket, whatever is cached.
    pub(crate) async fn download_index(
        &self,
        partition: TopicPartition,
        object: Object,
    ) -> Result<OpenObject, BucketError> {
        let name = names::object(partition, object.id);
        let (seal, footer) = self.bucket().get_footer(&name, object.bytes).await?;
        let index = records::decode_index(object.id, object.bytes, &footer);
        let index = index.map_err(|error| BucketError::unreadable(&name, error))?;
        Ok(OpenObject { partition, object, index: Arc::new(index), seal: Arc::new(seal) })
    }

    /// Reads a block from the bucket, whatever is cached.
    pub(crate) async fn download_block(&self, open: &OpenObject, block: usize) -> Result<Vec<TimedBatch>, BucketError> {
        let name = names::object(open.partition, open.object.id);
        let (block, seal) = (open.index.blocks[block].clone(), open.seal.clone());
        let sealed = self.bucket().get(&name, block.position.clone()).await?;

        let is_foreign =
            self.0.controller.with_metadata(|metadata| metadata.cluster_id != Some(open.object.id.cluster));
        let decode = move || {
            let mut batches = records::decode_block(&block, seal.open(block.position.start, sealed)?)?;
            batches.iter_mut().filter(|_| is_foreign).for_each(records::reset_epoch);
            Ok(batches)
        };
        let decoded: Result<_, crate::format::FormatError> = self.bucket().env().compute(decode).await;
        decoded.map_err(|error| BucketError::unreadable(&name, error))
    }

    /// Returns the window, if the store is behind a network: a directory reports no arriving bytes.
    fn window(&self) -> Option<&Window> {
        self.bucket().link().has_received_within(Duration::MAX).then_some(&self.0.window)
    }

    /// Runs the download of an entry that has begun, as a task of its own.
    fn spawn(
        &self,
        key: Key,
        object: Object,
        bytes: u64,
        download: BoxFuture<'static, Result<(Value, u64), BucketError>>,
    ) {
        let cache = self.clone();
        self.bucket().env().spawn(async move {
            let weight = u32::try_from(bytes).unwrap_or(u32::MAX).clamp(DOWNLOAD_BYTES_MIN, DOWNLOAD_BYTES_MAX);
            let download = async {
                let _permit = cache.0.download_bytes.acquire_many(weight).await;
                download.await
            };
            let result = match cache.window().filter(|_| bytes > 0) {
                Some(window) => window.run(bytes, stalled(cache.bucket()), download).await,
                None => download.await,
            };
            if let Err(error) = &result {
                cache.bucket().findings().record_damage(key.0, object, key.2, error);
            }
            cache.0.entries.lock().complete(key, result);
        });
    }

    fn request_index(
        &self,
        entries: &mut Entries,
        partition: TopicPartition,
        object: Object,
    ) -> watch::Receiver<Outcome> {
        let key = (partition, object.id, None);
        entries.find(key).unwrap_or_else(|| {
            let cache = self.clone();
            let download = async move {
                let OpenObject { index, seal, .. } = cache.download_index(partition, object).await?;
                let bytes = size_of_val(&index.blocks[..]) + size_of_val(&index.aborted[..]);
                Ok((Value::Index(index, seal), bytes as u64))
            };
            self.spawn(key, object, 0, download.boxed());
            entries.begin(key, 0, 0)
        })
    }

    /// Requests a block. A `depth` above 0 says that it is fetched ahead.
    fn request_block(
        &self,
        entries: &mut Entries,
        open: &OpenObject,
        block: usize,
        depth: usize,
    ) -> watch::Receiver<Outcome> {
        let key = open.key(block);
        entries.find(key).unwrap_or_else(|| {
            let bytes = block_bytes(&open.index.blocks[block]);
            let (cache, object) = (self.clone(), open.clone());
            let download = async move {
                let batches = cache.download_block(&object, block).await?;
                let memory_bytes = bytes + size_of_val(&batches[..]) as u64;
                Ok((Value::Block(batches.into()), memory_bytes))
            };
            self.spawn(key, open.object, bytes, download.boxed());
            entries.begin(key, if depth > 0 { bytes } else { 0 }, depth)
        })
    }

    async fn open(&self, partition: TopicPartition, object: Object) -> Result<OpenObject, BucketError> {
        let outcome = self.request_index(&mut self.0.entries.lock(), partition, object);
        let value = wait(outcome).await?;
        self.0.entries.lock().touch((partition, object.id, None), true);
        Ok(to_open(partition, object, value).expect("the entry of an index has one"))
    }

    /// Returns the block that holds an offset, with its number.
    async fn load(&self, at: &ArchivedOffset) -> Result<(OpenObject, usize, Arc<[TimedBatch]>), BucketError> {
        let open = self.open(at.partition, at.object).await?;
        let block = open.block_at(at.offset);
        let outcome = self.request_block(&mut self.0.entries.lock(), &open, block, 0);
        let Value::Block(batches) = wait(outcome).await? else { unreachable!("the entry of a block has one") };
        Ok((open, block, batches))
    }

    async fn read_block(&self, at: &ArchivedOffset, bytes_max: usize) -> Result<(Vec<TimedBatch>, u64), BucketError> {
        let (open, block, batches) = self.load(at).await?;
        let unread = &batches[batches.partition_point(|timed| timed.offsets().end <= at.offset)..];
        let mut bytes = 0_usize;
        let fits = |(index, timed): &(usize, &TimedBatch)| {
            bytes = bytes.saturating_add(timed.batch.bytes().len());
            *index == 0 || bytes <= bytes_max
        };
        let count = unread.iter().enumerate().take_while(fits).count();

        let end = open.index.blocks[block].offsets.end;
        let mut entries = self.0.entries.lock();
        let depth = entries.touch(open.key(block), count < unread.len());
        if count == unread.len() {
            let fitting = self.window().map(|window| window.bytes() / block_bytes(&open.index.blocks[block]));
            let fitting = fitting.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
            self.read_ahead(&mut entries, at, end, (2 * depth).min(fitting).clamp(1, READ_AHEAD_BLOCKS_MAX));
        }
        Ok((unread[..count].to_vec(), end))
    }

    /// Requests the `depth` blocks from `offset` on, as far as the budget allows. A missing index counts as one.
    fn read_ahead(&self, entries: &mut Entries, at: &ArchivedOffset, offset: u64, depth: usize) {
        let mut remaining = depth;
        for (start, &object) in at.archive.evicted_from(offset).filter(|(_, object)| object.bytes > 0) {
            if remaining == 0 || !entries.can_read_ahead(0) {
                return;
            }
            let index = self.request_index(entries, at.partition, object).borrow().clone();
            let Some(open) = index.and_then(|value| to_open(at.partition, object, value.ok()?)) else {
                remaining -= 1;
                continue;
            };
            for block in (open.block_at(start)..open.index.blocks.len()).take(remaining) {
                let is_requested = entries.find(open.key(block)).is_some();
                if !is_requested && !entries.can_read_ahead(block_bytes(&open.index.blocks[block])) {
                    return;
                }
                self.request_block(entries, &open, block, depth);
                remaining -= 1;
            }
        }
    }
}

fn block_bytes(block: &Block) -> u64 {
    block.position.end - block.position.start
}

fn to_open(partition: TopicPartition, object: Object, value: Value) -> Option<OpenObject> {
    let Value::Index(index, seal) = value else { return None };
    Some(OpenObject { partition, object, index, seal })
}

async fn wait(mut outcome: watch::Receiver<Outcome>) -> Result<Value, BucketError> {
    // An entry is dropped only after its outcome was sent.
    let _ = outcome.wait_for(Option::is_some).await;
    outcome.borrow().clone().unwrap_or_else(|| Err(BucketError::Unavailable("the node is stopping".into())))
}

async fn for_reader<T>(
    bucket: &Bucket,
    object: Object,
    read: impl Future<Output = Result<T, BucketError>>,
) -> Result<T, FetchError> {
    tokio::select! {
        biased;
        result = read => result.map_err(|error| error.for_reader(&object)),
        () = stalled(bucket) => {
            Err(FetchError::archive_unavailable(format_args!("no response within {} s", READ_TIMEOUT.as_secs())))
        }
    }
}

/// Resolves after a [`READ_TIMEOUT`] in which nothing has arrived from the bucket.
async fn stalled(bucket: &Bucket) {
    loop {
        tokio::time::sleep(READ_TIMEOUT).await;
        if !bucket.link().has_received_within(READ_TIMEOUT) {
            return;
        }
    }
}

impl partition::archive::Bucket for BlockCache {
    fn is_cached(&self, at: &ArchivedOffset) -> bool {
        let mut entries = self.0.entries.lock();
        let mut outcome = |key| entries.find(key).and_then(|outcome| outcome.borrow().clone());
        let Some(index) = outcome((at.partition, at.object.id, None)) else { return false };
        let open = index.ok().and_then(|value| to_open(at.partition, at.object, value));
        open.is_none_or(|open| outcome(open.key(open.block_at(at.offset))).is_some())
    }

    fn download(&self, at: ArchivedOffset) -> BoxFuture<'static, ()> {
        // The block is requested only when the index has arrived, by which time the reader may be gone.
        let (cache, (done, ended)) = (self.clone(), tokio::sync::oneshot::channel::<()>());
        self.bucket().env().spawn(async move {
            let _ = tokio::time::timeout(READ_TIMEOUT, cache.load(&at)).await;
            drop(done);
        });
        ended.map(drop).boxed()
    }

    fn read(&self, at: ArchivedOffset, bytes_max: usize) -> BucketFuture<(Vec<TimedBatch>, u64)> {
        let cache = self.clone();
        async move { for_reader(cache.bucket(), at.object, cache.read_block(&at, bytes_max)).await }.boxed()
    }

    fn index(&self, partition: TopicPartition, object: Object) -> BucketFuture<Arc<ObjectIndex>> {
        let cache = self.clone();
        async move { Ok(for_reader(cache.bucket(), object, cache.open(partition, object)).await?.index) }.boxed()
    }

    fn upload(&self, partition: TopicPartition, term: u64, contents: ObjectContents) -> BucketFuture<Upload> {
        let bucket = self.bucket().clone();
        async move { bucket.upload(partition, term, contents).await.map_err(FetchError::archive_unavailable) }.boxed()
    }

    fn object_bytes(&self) -> u64 {
        self.bucket().config().object_bytes
    }
}

//! Reads of archived records, through a cache of blocks in memory. One download of a block serves all readers, and
//! outlives those that give up. A reader that finishes a block has the next ones fetched ahead.

mod download;
mod entries;
mod window;

use crate::{
    Bucket, BucketError, SHORT_POLL_INTERVAL,
    format::{container::Seal, names::Folder},
    lists,
};
use entries::{Entries, Key, Outcome, Value};
use futures_util::{FutureExt as _, future::BoxFuture};
use highwater_broker::{
    controller::Controller,
    partition::{
        self, FetchError, Partitions,
        archive::{
            ArchivedOffset, Block, BucketFuture, DOWNLOAD_WAIT_MAX, Download, ObjectContents, ObjectIndex, Upload,
        },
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
    pub(crate) fn block_at(&self, offset: u64) -> usize {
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

    /// Checks that the bucket responds, and is not an empty mount point, before an object is taken for lost.
    pub(crate) async fn check_marker(&self) -> Result<(), BucketError> {
        let cluster = self.0.controller.with_metadata(|metadata| metadata.archive_id()).unwrap_or_default();
        self.bucket().check_marker(&Folder::Nodes.name(cluster, &[self.0.controller.node().0.into()])).await
    }

    pub(crate) async fn expire_periodically(&self, partitions: &Partitions) {
        let is_in_use = |partition, object| {
            let archive = partitions.find(partition).and_then(|handle| handle.archive());
            archive.is_some_and(|archive| archive.find(object).is_some())
        };
        let expire = async || self.0.entries.lock().expire(is_in_use);
        self.0.controller.background().periodic("expire cached blocks", EXPIRY_INTERVAL, expire).await;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.entries.lock().bytes()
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
            let mut result = match cache.window().filter(|_| bytes > 0) {
                Some(window) => window.run(bytes, stalled(cache.bucket()), download).await,
                None => download.await,
            };
            if matches!(result, Err(BucketError::Missing(_))) {
                result = cache.check_marker().await.and(result);
            }
            if let Err(error) = &result {
                cache.bucket().findings().record_damage(key.0, object, key.2, error);
            }
            cache.0.entries.lock().complete(key, result);
        });
    }

    /// Requests an object's index, or a list's members.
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
                if object.list.is_some() {
                    let members = lists::members(cache.bucket(), partition, object).await?;
                    let bytes = size_of_val(&members[..]) as u64;
                    return Ok((Value::Members(members.into()), bytes));
                }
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

    async fn load_members(&self, partition: TopicPartition, object: Object) -> Result<Arc<[Object]>, BucketError> {
        if object.list.is_none() {
            return Ok(Arc::new([object]));
        }
        let outcome = self.request_index(&mut self.0.entries.lock(), partition, object);
        let Value::Members(members) = wait(outcome).await? else { unreachable!("the entry of a list has its members") };
        self.0.entries.lock().touch((partition, object.id, None), true);
        Ok(members)
    }

    /// Returns the object that holds an offset.
    async fn resolve(&self, at: &ArchivedOffset) -> Result<Object, BucketError> {
        Ok(members_from(&self.load_members(at.partition, at.object).await?, at.offset)[0])
    }

    /// Returns the block that holds an offset, with its number.
    async fn load(&self, at: &ArchivedOffset) -> Result<(OpenObject, usize, Arc<[TimedBatch]>), BucketError> {
        let open = self.open(at.partition, self.resolve(at).await?).await?;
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
        let mut objects = Vec::new();
        for (_, &object) in at.archive.evicted_from(offset).filter(|(_, object)| object.bytes > 0) {
            if objects.len() >= depth {
                break;
            }
            match object.list.map(|_| self.request_index(entries, at.partition, object).borrow().clone()) {
                None => objects.push(object),
                Some(Some(Ok(Value::Members(members)))) => {
                    objects.extend(members_from(&members, offset).iter().take(depth))
                }
                Some(_) => break,
            }
        }

        let mut remaining = depth;
        for object in objects {
            let start = object.start.max(offset);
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

/// Returns the members from the one that holds `offset` on; at least the last.
fn members_from(members: &[Object], offset: u64) -> &[Object] {
    &members[members.partition_point(|member| member.id.end <= offset).min(members.len() - 1)..]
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
    fn download_state(&self, at: &ArchivedOffset) -> Download {
        let is_failing = self.bucket().findings().has_failed_read();
        let mut entries = self.0.entries.lock();
        let (mut object, mut block, mut end) = (at.object, None, 0);
        loop {
            let key = (at.partition, object.id, block);
            match entries.find(key).and_then(|outcome| outcome.borrow().clone()) {
                None if is_failing || entries.age(key) > DOWNLOAD_WAIT_MAX => return Download::Slow,
                None => return Download::Pending,
                Some(Err(error)) => return Download::Failed(error.for_reader(&object)),
                Some(Ok(Value::Block(_))) => return Download::Done(end),
                Some(Ok(Value::Members(members))) => object = members_from(&members, at.offset)[0],
                Some(Ok(Value::Index(index, seal))) => {
                    let open = OpenObject { partition: at.partition, object, index, seal };
                    end = open.index.blocks[*block.insert(open.block_at(at.offset))].offsets.end;
                }
            }
        }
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
        Box::pin(async move {
            let at = ArchivedOffset { object: for_reader(cache.bucket(), at.object, cache.resolve(&at)).await?, ..at };
            for_reader(cache.bucket(), at.object, cache.read_block(&at, bytes_max)).await
        })
    }

    fn members(&self, partition: TopicPartition, object: Object) -> BucketFuture<Arc<[Object]>> {
        let cache = self.clone();
        async move { for_reader(cache.bucket(), object, cache.load_members(partition, object)).await }.boxed()
    }

    fn index(&self, partition: TopicPartition, object: Object) -> BucketFuture<Arc<ObjectIndex>> {
        let cache = self.clone();
        async move { Ok(for_reader(cache.bucket(), object, cache.open(partition, object)).await?.index) }.boxed()
    }

    fn upload(&self, partition: TopicPartition, term: u64, contents: ObjectContents) -> BucketFuture<Upload> {
        let bucket = self.bucket().clone();
        Box::pin(async move {
            // A new leader has yet to compare its log with the bucket.
            let started = highwater_protocol::clock::now();
            while !bucket.agrees(partition, term) && started.elapsed() < READ_TIMEOUT {
                tokio::time::sleep(SHORT_POLL_INTERVAL).await;
            }
            bucket.upload(partition, term, contents).await.map_err(FetchError::archive_unavailable)
        })
    }

    fn object_bytes(&self) -> u64 {
        self.bucket().config().object_bytes
    }
}

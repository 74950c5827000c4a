//! A connection's reads from partitions, and the pages that it has read ahead.
//!
//! Clients pull 32 messages at a time, while a stored batch may hold thousands. The rest of a fetch is therefore kept
//! for the queue's next pulls.
//!
//! **Invariants**
//! - Pages count against a pool of their own, so slow consumers hold no memory that other responses need. While it is
//!   full, pulls are still served, but each reads its batch again. To avoid that, the queues of a connection whose
//!   batches are large take turns at having a page.
//! - Fetched batches count against the response pool until they are encoded.

use super::{
    Pull, Pulled,
    enabled::EnabledGroups,
    filters::Filters,
    page::{Layout, Page},
    shared_fetch::{PartitionRead, ReadOutcome, SharedFetcher},
};
use crate::rocketmq::{Context, Error, ErrorKind, remoting::Connection};
use bytes::Bytes;
use highwater_broker::runtime::{BytePermit, BytePool, Claim};
use highwater_client::Topic;
use highwater_protocol::{
    batch::{self, Compression, Record},
    clock, limits,
    types::{GroupName, TopicPartition},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

/// Size of a fetch from one partition, in bytes.
const FETCH_BYTES: u32 = 256 * limits::KIB;
/// Size of a fetch from one partition while there is no memory for its rest, in bytes.
const SCARCE_FETCH_BYTES: u32 = 32 * limits::KIB;
/// Size in bytes from which no more records are kept after one that was read alone.
const KEPT_RECORDS_BYTES_MAX: usize = 128 * limits::KIB as usize;
/// Number of records below which reading them again is cheaper than keeping them.
const KEPT_RECORDS_MIN: usize = 16;
/// Size in bytes up to which uncompressed batches are decoded on the connection's arbiter.
const INLINE_BYTES_MAX: usize = 64 * limits::KIB as usize;
/// Maximum number of other responses that a node decodes at once. Each takes a thread, and a decompressed batch.
const DECODERS_MAX: usize = 4;
/// Maximum number of those that belong to one connection, so that its pulls do not queue ahead of everybody else's.
const CONNECTION_DECODERS_MAX: usize = 2;
/// Longest wait for memory, for a decoder, or for a turn.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without a pull from any of the connection's pages after which no queue waits for their memory.
const PAGES_STALLED_TIME: Duration = Duration::from_millis(25);
/// Time after which a page that no pull has used is dropped. It may take twice as long.
const PAGE_IDLE_TIME: Duration = Duration::from_secs(5);

/// The resources that the readers of a node share.
pub struct ReadAhead {
    /// The pool for pages.
    pub pool: BytePool,
    decoders: Semaphore,
}

impl ReadAhead {
    pub(in crate::rocketmq) fn new(pool_bytes: u64) -> Self {
        Self { pool: BytePool::new("RocketMQ read-ahead", pool_bytes), decoders: Semaphore::new(DECODERS_MAX) }
    }
}

/// A connection's reader, from its first read on.
#[derive(Default)]
pub(in crate::rocketmq) struct State(RefCell<Option<Rc<Reader>>>);

pub(in crate::rocketmq::remoting) struct Reader {
    context: Context,
    fetcher: SharedFetcher,
    /// The connection's share of the pool for pages.
    pool: BytePool,
    pages: RefCell<BTreeMap<(TopicPartition, GroupName), KeptPage>>,
    /// The records that [`Self::record`] has read ahead.
    records: RefCell<BTreeMap<TopicPartition, (Vec<Record>, BytePermit)>>,
    /// The number of pulls that pages have served.
    page_hits: Cell<u64>,
    /// Whether a page was pulled during a fetch, and no wait for a turn has found the pages stalled since.
    are_pages_draining: Cell<bool>,
    page_dropped: Notify,
    decoders: Semaphore,
    pub(super) enabled_groups: EnabledGroups,
    pub(super) filters: Filters,
}

struct KeptPage {
    page: Page,
    /// The kind and text of the filter that selected the page's messages.
    expression: (String, String),
    /// Whether a pull has used the page since the last check for idle ones.
    is_used: bool,
}

impl Reader {
    /// Returns the reader for the connection's current caller.
    pub(in crate::rocketmq::remoting) fn of(connection: &Connection) -> Rc<Self> {
        let context = connection.context();
        let mut current = connection.state.pull.0.borrow_mut();
        if let Some(reader) = current.as_ref().filter(|it| std::ptr::eq(it.context.client(), context.client())) {
            return reader.clone();
        }

        let (fetcher, fetching) = SharedFetcher::new(context.client());
        let pool = &context.shared().read_ahead.pool;
        let pool = pool.share("connection's read-ahead", pool.limit() / limits::POOL_SHARE);
        let reader = Rc::new(Self {
            context,
            fetcher,
            pool,
            pages: RefCell::default(),
            records: RefCell::default(),
            page_hits: Cell::new(0),
            are_pages_draining: Cell::new(false),
            page_dropped: Notify::new(),
            decoders: Semaphore::new(CONNECTION_DECODERS_MAX),
            enabled_groups: EnabledGroups::default(),
            filters: Filters::default(),
        });
        connection.spawn(fetching);
        connection.spawn(drop_unused_state(Rc::downgrade(&reader)));
        current.insert(reader).clone()
    }

    /// Reads the record at an offset; `None` if there is none. Those after it are kept for a few seconds: a consumer
    /// that sends one message back often sends back the next ones too.
    pub(in crate::rocketmq::remoting) async fn record(
        &self,
        topic: Arc<Topic>,
        partition: u32,
        offset: u64,
    ) -> Result<Option<Record>, Error> {
        let key = TopicPartition { topic: topic.id, partition };
        if let Some((records, _)) = self.records.borrow().get(&key)
            && let Ok(index) = records.binary_search_by_key(&offset, |record| record.offset)
        {
            return Ok(Some(records[index].clone()));
        }

        let read = PartitionRead { topic, partition, offset, filter: None, bytes_max: 1, wait_until: clock::now() };
        let (ReadOutcome::Batches(_, batches), _permit) = self.read(&read).await? else { return Ok(None) };
        let (records, bytes) = self.decode(batches, move |batches| copy_records(batches, offset)).await?;

        let first = records.first().filter(|record| record.offset == offset).cloned();
        self.records.borrow_mut().remove(&key);
        if records.len() >= KEPT_RECORDS_MIN
            && let Ok(permit) = self.pool.try_acquire(bytes as u64)
        {
            self.records.borrow_mut().insert(key, (records, permit));
        }
        Ok(first)
    }

    /// Returns the size that the next fetch should have.
    pub(super) fn fetch_bytes(&self) -> u32 {
        if self.pool.try_acquire(FETCH_BYTES.into()).is_ok() { FETCH_BYTES } else { SCARCE_FETCH_BYTES }
    }

    /// Serves a pull from the queue's page, if that is possible. Drops the page unless it can serve the next pull.
    pub(super) fn take_read_ahead(&self, topic: &Topic, pull: &Pull<'_>) -> Option<Pulled> {
        let key = page_key(topic, pull);
        let mut pages = self.pages.borrow_mut();
        let kept = pages.get_mut(&key)?;
        kept.is_used = true;

        let has_same_filter = kept.expression.0 == pull.expression.kind && kept.expression.1 == pull.expression.text;
        let is_usable = has_same_filter && kept.page.covers(pull.offset);
        let pulled = is_usable.then(|| kept.page.slice(pull.offset, pull.limits));
        if !pulled.as_ref().is_some_and(|pulled| kept.page.covers(pulled.next_offset)) {
            pages.remove(&key);
            self.page_dropped.notify_one();
        }
        self.page_hits.set(self.page_hits.get() + u64::from(is_usable));
        pulled
    }

    /// Serves a pull with a new fetch, and keeps the rest of that.
    pub(super) async fn pull(&self, read: PartitionRead, layout: Layout, pull: &Pull<'_>) -> Result<Pulled, Error> {
        let key = page_key(&read.topic, pull);
        let limits = pull.limits;
        let fetch = Arc::new((read, layout));
        let read = &fetch.0;
        let mut may_wait = true;

        let page = loop {
            let hits_before = self.page_hits.get();
            let (outcome, permit) = self.read(read).await?;
            let (response, batches) = match outcome {
                ReadOutcome::Batches(response, batches) => (response, batches),
                ReadOutcome::OutOfRange(stored) => return Ok(Pulled::out_of_range(pull.offset, stored)),
                ReadOutcome::AtEnd => {
                    // An empty response has no log start, and no client needs it enough to justify another request.
                    let log_start = self.context.broker().replica_watermarks(key.0).map_or(0, |local| local.log_start);
                    return Ok(Pulled::at_end(log_start.min(pull.offset)..pull.offset));
                }
            };

            let has_large_batch = batches.len() > read.bytes_max as usize;
            let pool = self.pool.clone();
            let fetch = fetch.clone();
            let encode = move |batches: Bytes| Page::encode(&fetch.0, (response, batches), &fetch.1, limits, &pool);
            let page = self.decode(batches, encode).await?;

            // A client that pulls one queue at a time cannot finish another page while this pull waits.
            let are_pages_draining = self.are_pages_draining.get() || self.page_hits.get() != hits_before;
            self.are_pages_draining.set(are_pages_draining);
            if !(may_wait && page.lacked_memory && has_large_batch && are_pages_draining) {
                break page;
            }
            drop((page, permit));
            may_wait = false;
            let _ = timeout(CAPACITY_TIMEOUT, self.wait_for_turn()).await;
        };

        let pulled = page.slice(pull.offset, limits);
        if page.covers(pulled.next_offset) {
            let expression = (pull.expression.kind.to_owned(), pull.expression.text.to_owned());
            self.pages.borrow_mut().insert(key, KeptPage { page, expression, is_used: true });
        }
        Ok(pulled)
    }

    /// Waits until one of the connection's pages is dropped, or none is being pulled.
    async fn wait_for_turn(&self) {
        let mut dropped = std::pin::pin!(self.page_dropped.notified());
        loop {
            let hits_before = self.page_hits.get();
            if timeout(PAGES_STALLED_TIME, &mut dropped).await.is_ok() {
                return;
            }
            if self.page_hits.get() == hits_before {
                return self.are_pages_draining.set(false);
            }
        }
    }

    /// Makes a read, and reserves its batches in the response pool.
    async fn read(&self, read: &PartitionRead) -> Result<(ReadOutcome, Option<BytePermit>), Error> {
        let pool = &self.context.pools().response;
        let mut held: Option<(u64, BytePermit)> = None;
        loop {
            let outcome = self.fetcher.read(read).await?;
            let bytes = match &outcome {
                ReadOutcome::Batches(_, batches) => batches.len() as u64,
                ReadOutcome::AtEnd | ReadOutcome::OutOfRange(_) => 0,
            };
            if bytes <= held.as_ref().map_or(0, |(reserved, _)| *reserved) {
                return Ok((outcome, held.map(|(_, permit)| permit)));
            }

            let is_repeated = held.take().is_some();
            match pool.try_reserve(bytes, Claim::whole(bytes)) {
                Ok(permit) => return Ok((outcome, Some(permit))),
                Err(_) if is_repeated => return Err(overloaded()),
                // The batches are not kept while they wait for their memory: they are fetched again.
                Err(_) => drop(outcome),
            }
            let bytes = bytes.max(read.bytes_max.into());
            let permit = timeout(CAPACITY_TIMEOUT, pool.reserve(bytes, Claim::whole(bytes))).await;
            held = Some((bytes, permit.map_err(|_| overloaded())?));
        }
    }

    /// Runs `work` on fetched batches: on another thread, unless it is known to be short.
    async fn decode<T: Send + 'static>(
        &self,
        batches: Bytes,
        work: impl FnOnce(Bytes) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let is_plain = |batch: batch::Batch| matches!(batch.header().compression(), Ok(Compression::None));
        if batches.len() <= INLINE_BYTES_MAX && batch::split_trusted(batches.clone()).flatten().all(is_plain) {
            return work(batches);
        }

        let _turn = acquire(&self.decoders).await?;
        let _decoder = acquire(&self.context.shared().read_ahead.decoders).await?;
        self.context.env().compute(move || work(batches)).await
    }
}

/// Returns the first records of a batch from `offset` on, and their size. As copies, they do not keep it in memory.
fn copy_records(batches: Bytes, offset: u64) -> Result<(Vec<Record>, usize), Error> {
    let mut records = Vec::new();
    let mut bytes = 0;
    let Some(batch) = batch::split_stored(batches).next().transpose()? else { return Ok((records, bytes)) };

    for record in batch.records().starting_at(offset) {
        let mut record = record?;
        bytes += size_of::<Record>() + size_of_val(&record.headers[..]);
        bytes += record.headers.iter().map(|header| header.name.len()).sum::<usize>();
        let values = record.headers.iter_mut().map(|header| &mut header.value);
        for value in values.chain([&mut record.key, &mut record.value]).flatten() {
            bytes += value.len();
            *value = Bytes::copy_from_slice(value);
        }

        records.push(record);
        if bytes >= KEPT_RECORDS_BYTES_MAX {
            break;
        }
    }
    Ok((records, bytes))
}

fn page_key(topic: &Topic, pull: &Pull<'_>) -> (TopicPartition, GroupName) {
    (TopicPartition { topic: topic.id, partition: pull.queue.partition }, pull.group.clone())
}

async fn acquire(decoders: &Semaphore) -> Result<SemaphorePermit<'_>, Error> {
    timeout(CAPACITY_TIMEOUT, decoders.acquire()).await.ok().and_then(Result::ok).ok_or_else(overloaded)
}

fn overloaded() -> Error {
    Error::new(ErrorKind::Overloaded, "this node has too many reads in progress; retry later")
}

/// Drops the pages, settings and filters of queues that are no longer pulled, as after a rebalance.
async fn drop_unused_state(reader: Weak<Reader>) {
    loop {
        sleep(PAGE_IDLE_TIME).await;
        let Some(reader) = reader.upgrade() else { return };
        reader.pages.borrow_mut().retain(|_, kept| std::mem::take(&mut kept.is_used));
        reader.records.take();
        reader.enabled_groups.forget_unused();
        reader.filters.forget_unused();
    }
}

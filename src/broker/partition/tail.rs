//! A partition's *tail*: its newest batches, cached in memory in chunks and readable from any thread without a lock.
//!
//! ```text
//!  chunks: [ c0 (first 100) | c1 (first 412) | c2 (first 790, filling) ]   an ArcSwap of a short list
//!            up to 256 slots each, a slot is set once; readers search by offset and never pass their watermark
//! ```
//! All tails of a node share one [`TailBudget`]: above it the oldest chunk of the node is evicted, from any partition.
//! So memory goes to the partitions that were written last, and idle partitions lose theirs.
//!
//! **Invariants**
//! - Slots hold consecutive offsets: `slot[i].offset_end == slot[i+1].base_offset`, over chunks too.
//! - A tail has one writer at a time (its partition's actor appends; any actor that exceeds the budget evicts), under a
//!   lock that readers do not take. The budget's lock is never taken while a tail's is held.
//! - The tails of a node together exceed the budget by one batch at most.

use super::handle::ServedBatch;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

const BATCHES_PER_CHUNK_MAX: usize = 256;
/// The bytes of batches at which a chunk is full. The limit keeps each eviction small even with large batches.
const CHUNK_BYTES_MAX: u64 = 256 << 10;
/// The bytes of memory that an empty chunk uses.
const CHUNK_OVERHEAD_BYTES: u64 = (BATCHES_PER_CHUNK_MAX * size_of::<OnceLock<ServedBatch>>()) as u64;

/// The memory budget that all tails of a node share. Clones refer to the same budget.
#[derive(Clone)]
pub struct TailBudget(Arc<BudgetState>);

struct BudgetState {
    limit: u64,
    used: AtomicU64,
    /// The chunks of all tails, oldest first; entries of chunks that were dropped already are skipped.
    eviction_order: Mutex<VecDeque<(Weak<TailState>, Weak<Chunk>)>>,
}

impl TailBudget {
    /// Creates a budget of `limit` bytes for all tails together.
    pub fn new(limit: u64) -> Self {
        Self(Arc::new(BudgetState { limit, used: AtomicU64::new(0), eviction_order: Mutex::default() }))
    }

    /// Returns the bytes that all tails of the node hold now.
    pub fn used(&self) -> u64 {
        self.0.used.load(Ordering::Relaxed)
    }

    /// The budget's size in bytes.
    pub fn limit(&self) -> u64 {
        self.0.limit
    }

    fn add_to_eviction_order(&self, tail: &Arc<TailState>, chunk: &Arc<Chunk>) {
        let mut order = self.0.eviction_order.lock();
        // An idle partition's chunk may stay at the front for ever, so dropped chunks are searched for everywhere.
        if order.len() == order.capacity() {
            order.retain(|(_, chunk)| chunk.strong_count() > 0);
            let live = order.len();
            order.reserve(live);
        }
        order.push_back((Arc::downgrade(tail), Arc::downgrade(chunk)));
    }

    /// Drops the oldest chunks of the node until the rest is within the limit.
    fn evict_to_limit(&self) {
        while self.used() > self.0.limit {
            let Some((tail, chunk)) = self.0.eviction_order.lock().pop_front() else { return };
            if let (Some(tail), Some(chunk)) = (tail.upgrade(), chunk.upgrade()) {
                tail.evict_through(&chunk);
            }
        }
    }
}

/// The tail of one partition: the cache of its newest batches.
pub struct TailCache(Arc<TailState>);

struct TailState {
    chunks: ArcSwap<Vec<Arc<Chunk>>>,
    write_lock: Mutex<()>,
    budget: TailBudget,
}

struct Chunk {
    first_offset: u64,
    slots: Vec<OnceLock<ServedBatch>>,
    filled: AtomicUsize,
    bytes: AtomicU64,
}

impl Chunk {
    fn new(first_offset: u64) -> Self {
        Self {
            first_offset,
            slots: (0..BATCHES_PER_CHUNK_MAX).map(|_| OnceLock::new()).collect(),
            filled: AtomicUsize::new(0),
            bytes: AtomicU64::new(CHUNK_OVERHEAD_BYTES),
        }
    }

    fn has_capacity(&self) -> bool {
        self.filled.load(Ordering::Relaxed) < BATCHES_PER_CHUNK_MAX
            && self.bytes.load(Ordering::Relaxed) < CHUNK_BYTES_MAX + CHUNK_OVERHEAD_BYTES
    }

    fn batches(&self) -> impl DoubleEndedIterator<Item = &ServedBatch> {
        self.slots[..self.filled.load(Ordering::Acquire)].iter().filter_map(OnceLock::get)
    }

    /// Returns the index of the first slot whose batch contains `offset` or begins after it.
    fn slot_index_for_offset(&self, offset: u64) -> usize {
        let filled = self.filled.load(Ordering::Acquire);
        self.slots[..filled].partition_point(|slot| slot.get().is_some_and(|batch| batch.end_offset <= offset))
    }
}

impl TailState {
    /// Appends a batch; returns the new chunk if the batch started one.
    fn append(&self, batch: ServedBatch) -> Option<Arc<Chunk>> {
        let len = u64::try_from(batch.bytes_len()).expect("batch size fits in u64");
        let _guard = self.write_lock.lock();
        let chunks = self.chunks.load();

        let last = chunks.last().and_then(|chunk| Some((chunk, chunk.batches().next_back()?.end_offset)));
        let contiguous_chunk = last.filter(|(_, end)| *end == batch.base_offset).map(|(chunk, _)| chunk);
        let (chunk, is_new_chunk) = match contiguous_chunk.filter(|chunk| chunk.has_capacity()) {
            Some(chunk) => (chunk.clone(), false),
            None => (Arc::new(Chunk::new(batch.base_offset)), true),
        };

        let slot = chunk.filled.load(Ordering::Relaxed);
        assert!(chunk.slots[slot].set(batch).is_ok(), "tail cache slot was filled twice");
        chunk.filled.store(slot + 1, Ordering::Release);
        chunk.bytes.fetch_add(len, Ordering::Relaxed);
        self.budget.0.used.fetch_add(if is_new_chunk { len + CHUNK_OVERHEAD_BYTES } else { len }, Ordering::Relaxed);

        if !is_new_chunk {
            return None;
        }
        let retained = if contiguous_chunk.is_some() { &chunks[..] } else { self.release_budget(&chunks) };
        self.chunks.store(Arc::new(retained.iter().chain([&chunk]).cloned().collect()));
        Some(chunk)
    }

    /// Subtracts the bytes of these dropped chunks from the budget's use. Returns an empty slice, for the caller to
    /// keep in their place.
    fn release_budget<'a>(&self, chunks: &'a [Arc<Chunk>]) -> &'a [Arc<Chunk>] {
        let bytes = chunks.iter().map(|chunk| chunk.bytes.load(Ordering::Relaxed)).sum();
        self.budget.0.used.fetch_sub(bytes, Ordering::Relaxed);
        &[]
    }

    /// Drops a chunk and all older ones; does nothing if the chunk was dropped already.
    fn evict_through(&self, chunk: &Arc<Chunk>) {
        let _guard = self.write_lock.lock();
        let chunks = self.chunks.load();
        if let Some(index) = chunks.iter().position(|known| Arc::ptr_eq(known, chunk)) {
            self.release_budget(&chunks[..=index]);
            self.chunks.store(Arc::new(chunks[index + 1..].to_vec()));
        }
    }
}

impl Drop for TailState {
    fn drop(&mut self) {
        self.release_budget(&self.chunks.load());
    }
}

impl TailCache {
    /// Creates an empty tail that counts against `budget`.
    pub fn new(budget: TailBudget) -> Self {
        Self(Arc::new(TailState { chunks: ArcSwap::default(), write_lock: Mutex::new(()), budget }))
    }

    /// Appends a batch. If its base offset does not follow the last cached batch, all earlier batches are dropped.
    pub(super) fn push(&self, batch: ServedBatch) {
        let budget = &self.0.budget;
        if let Some(chunk) = self.0.append(batch) {
            budget.add_to_eviction_order(&self.0, &chunk);
        }
        budget.evict_to_limit();
    }

    /// Drops all cached batches.
    pub(super) fn clear(&self) {
        let _guard = self.0.write_lock.lock();
        self.0.release_budget(&self.0.chunks.swap(Arc::default()));
    }

    /// Reads batches below `end`, starting with the batch that contains `offset`: at least one, then as many as fit
    /// into `bytes_max`. `None` when the tail does not reach back to `offset`.
    pub fn read(&self, offset: u64, end: u64, bytes_max: usize) -> Option<Vec<ServedBatch>> {
        let chunks = self.0.chunks.load();
        let first_chunk = chunks.partition_point(|chunk| chunk.first_offset <= offset).checked_sub(1)?;

        let mut out = Vec::new();
        let mut bytes = 0;
        let first_slot = chunks[first_chunk].slot_index_for_offset(offset);
        for (n, chunk) in chunks[first_chunk..].iter().enumerate() {
            for batch in chunk.batches().skip(if n == 0 { first_slot } else { 0 }) {
                let len = batch.bytes_len();
                if batch.end_offset > end || (!out.is_empty() && bytes + len > bytes_max) {
                    return (!out.is_empty()).then_some(out);
                }
                bytes += len;
                out.push(batch.clone());
            }
        }

        (!out.is_empty()).then_some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn tail(limit: u64) -> (TailCache, TailBudget) {
        let budget = TailBudget::new(limit);
        (TailCache::new(budget.clone()), budget)
    }

    fn batch(base_offset: u64, records: u64, len: usize) -> ServedBatch {
        ServedBatch {
            appended_ms: 0,
            base_offset,
            end_offset: base_offset + records,
            max_timestamp: 0,
            prefix: Bytes::from_static(&[0; 16]),
            rest: vec![0; len - 16].into(),
        }
    }

    #[test]
    fn batch_cache_returns_batches_from_the_one_containing_the_offset_up_to_high_watermark() {
        let (tail, _) = tail(1 << 20);
        for n in 0..1000 {
            tail.push(batch(n * 3, 3, 100));
        }
        let read = tail.read(1000, 1500, 10_000).unwrap();
        assert_eq!((read[0].base_offset, read.len()), (999, 100));
        assert_eq!(tail.read(1000, 1500, 1).unwrap().len(), 1);
        assert_eq!(tail.read(1000, 1500, usize::MAX).unwrap().last().unwrap().end_offset, 1500);
        assert_eq!(tail.read(2999, 3000, 1).unwrap()[0].base_offset, 2997);
        assert!(tail.read(3000, 3000, 1).is_none());
    }

    #[test]
    fn batch_caches_sharing_a_memory_limit_evict_oldest_batches_across_partitions() {
        for len in [20, 100, 16 << 10, 1 << 20] {
            let budget = TailBudget::new(4 << 20);
            let idle = TailCache::new(budget.clone());
            let busy = TailCache::new(budget.clone());
            idle.push(batch(0, 1, len));
            assert!(idle.read(0, 1, 1).is_some());

            for n in 0..(16 << 20) / len as u64 {
                busy.push(batch(n, 1, len));
                assert!(budget.used() <= 4 << 20, "{} bytes used with {len}-byte batches", budget.used());
            }

            let end = (16 << 20) / len as u64;
            assert!(idle.read(0, 1, 1).is_none() && busy.read(0, end, 1).is_none(), "{len}");
            assert!(busy.read(end - 2, end, 1).is_some(), "{len}");

            // An idle partition that is written again gets a share of the budget.
            idle.push(batch(1, 1, len));
            assert!(idle.read(1, 2, 1).is_some());
            assert!(budget.used() > 2 << 20);

            drop((idle, busy));
            assert_eq!(budget.used(), 0);
        }
    }

    #[test]
    fn batch_cache_drops_its_contents_when_new_batch_leaves_a_gap_in_offsets() {
        let (tail, budget) = tail(1 << 20);
        tail.push(batch(0, 5, 100));
        tail.push(batch(7, 5, 100));
        assert!(tail.read(0, 12, 1).is_none());
        assert_eq!((tail.read(7, 12, 1).unwrap()[0].base_offset, budget.used()), (7, 100 + CHUNK_OVERHEAD_BYTES));
        tail.clear();
        assert_eq!((tail.read(7, 12, 1), budget.used()), (None, 0));
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "real threads, to race the writer")]
    fn batch_cache_returns_consecutive_batches_to_readers_while_another_thread_appends() {
        let tail = Arc::new(tail(128 << 10).0);
        let end = Arc::new(AtomicU64::new(0));

        let readers: Vec<_> = (0..2)
            .map(|_| {
                let tail = tail.clone();
                let end = end.clone();
                std::thread::spawn(move || {
                    let mut offset = 0;
                    while offset < 20_000 {
                        let high_watermark = end.load(Ordering::Acquire);
                        match tail.read(offset, high_watermark, 4_000) {
                            Some(read) => {
                                assert!(read.windows(2).all(|w| w[0].end_offset == w[1].base_offset));
                                offset = read.last().unwrap().end_offset;
                            }
                            None => {
                                offset = offset.max(high_watermark.saturating_sub(50));
                                std::thread::yield_now();
                            }
                        }
                    }
                })
            })
            .collect();

        for n in 0..20_000 {
            tail.push(batch(n, 1, 100));
            end.store(n + 1, Ordering::Release);
        }
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    }

    #[test]
    fn dropped_tails_are_forgotten_while_an_idle_tail_has_the_oldest_chunk() {
        let (idle, budget) = tail(1 << 20);
        idle.push(batch(0, 1, 100));
        for _ in 0..1_000 {
            TailCache::new(budget.clone()).push(batch(0, 1, 100));
        }
        assert!(budget.0.eviction_order.lock().len() < 10);
        assert!(idle.read(0, 1, 1).is_some());
    }
}

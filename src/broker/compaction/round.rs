//! Runs a round on a partition's leader: reads the log, has it rewritten off the arbiters, and proposes the chunks.

use super::{
    key_map::KeyMap,
    output::{Destination, Output},
    rewrite::{Rewriter, Source},
};
use crate::{
    controller::machine::Metadata,
    metrics::Metrics,
    partition::{
        FetchError, Handle, Role,
        machine::{PartitionMachine, compaction::TimedBatch},
        observe,
    },
    runtime::Env,
};
use highwater_protocol::{
    clock, limits,
    types::{ProducerId, cleanup::CompactionSettings},
};
use std::{collections::BTreeMap, ops::Range, time::Duration};
use tokio::time::Instant;

/// The size of one read of dirty records, in bytes.
pub(super) const READ_BYTES: usize = 1 << 20;
/// While producers use the node, each step is followed by a pause this many times as long, up to a maximum.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The time after a produce request for which producers count as using the node.
const BUSY_TIME: Duration = Duration::from_secs(1);

/// What a round is to do.
#[derive(Clone, Debug)]
pub(crate) struct Round {
    /// The sequence number of its first chunk.
    pub(super) sequence: u64,
    pub(super) log_start: u64,
    /// The offsets whose keys it maps.
    pub(super) dirty: Range<u64>,
    pub(super) last_stable: u64,
    /// It removes the tombstones that had been compacted by this time.
    pub(super) tombstones_until_ms: Option<u64>,
    /// Whether it is known to remove some.
    pub(super) removes_tombstones: bool,
    /// Whether all replicas can read batches with gaps. Otherwise each run of survivors becomes a batch.
    pub(super) allows_gaps: bool,
}

/// The reason why a round stopped. The chunks that it has written stay.
#[derive(Debug, thiserror::Error)]
pub enum RoundError {
    /// The leader changed, or a chunk was not accepted.
    #[error("the leader changed, or a chunk was not accepted")]
    Interrupted,
    /// Too little disk space is free for the copies.
    #[error("free space is below the minimum on the leader, or on a node that a majority needs")]
    DiskFull,
    /// The log could not be read.
    #[error(transparent)]
    Read(#[from] FetchError),
}

/// Compacts one partition at a time.
pub struct Compactor {
    env: Env,
    metrics: Metrics,
    /// The memory for keys, in bytes.
    memory_bytes: usize,
    /// The node's count of produced batches, and when it was last seen to change.
    produced: (u64, Option<Instant>),
}

impl Compactor {
    /// Creates a compactor whose key map takes at most `memory_bytes`.
    pub fn new(env: Env, metrics: Metrics, memory_bytes: u64) -> Self {
        Self { env, metrics, memory_bytes: usize::try_from(memory_bytes).unwrap_or(usize::MAX), produced: (0, None) }
    }

    /// Runs a round if this replica leads and one is due. Returns whether it left dirty records for lack of memory.
    /// `now_ms` is the time if the clock is trusted. `allows_gaps` is asked only if a round is due.
    pub async fn compact(
        &mut self,
        (handle, metadata): (&Handle, &Metadata),
        (settings, destination): (&CompactionSettings, Destination),
        now_ms: Option<u64>,
        allows_gaps: impl Future<Output = bool>,
    ) -> Result<bool, RoundError> {
        let epoch = handle.watermarks().epoch;
        let is_held_back = handle.is_held_back_by_queue().await?;
        let was_held_back =
            std::mem::replace(&mut handle.shared().compaction_checks.lock().was_held_back, is_held_back);
        if is_held_back && !was_held_back {
            tracing::warn!(partition = %handle.name(), "compaction is held back by a work queue or share group");
        }

        let Some(round) = handle.plan_round(settings, now_ms, handle.first_restorable_offset(metadata)).await? else {
            return Ok(false);
        };
        let round = Round { allows_gaps: allows_gaps.await, ..round };
        let dirty = round.dirty.clone();
        // A topic that is no longer tiered returns to the disks only with its next record.
        let can_store_chunks = handle.inspect(PartitionMachine::can_store_chunks).await?;
        let destination = if can_store_chunks { destination } else { Destination::Bucket };
        let mut output = Output::new(handle, destination, epoch, round.sequence);
        let keys = KeyMap::new(round.dirty.start, KeyMap::keys_within(self.memory_bytes), self.env.random_bytes());
        let mut rewriter = Rewriter::new(round, keys, limits::COMPACTION_CHUNK_BYTES.min(self.memory_bytes / 4));

        while !rewriter.is_pass_done() {
            let started = clock::now();
            rewriter = self.step(handle, epoch, rewriter, Rewriter::map_keys).await?;
            self.pause(started).await;
        }
        handle.shared().compaction_checks.lock().is_incomplete = rewriter.is_map_full;
        if !rewriter.rewind() {
            handle.shared().compaction_checks.lock().fruitless = dirty;
            return Ok(false);
        }

        observe::reached("compaction: keys mapped");
        while !rewriter.is_pass_done() {
            let started = clock::now();
            rewriter = self.step(handle, epoch, rewriter, Rewriter::fill_chunk).await?;
            if let Some(chunk) = rewriter.take_chunk(handle.watermarks().log_start) {
                let bytes = chunk.body.len() as u64;
                output.push(chunk).await?;
                self.metrics.compaction_written_bytes.inc_by(bytes);
                self.metrics.compaction_removed_records.inc_by(std::mem::take(&mut rewriter.removed));
            }
            self.pause(started).await;
        }

        output.flush().await?;
        tracing::debug!(partition = %handle.name(), end = rewriter.end, "compacted");
        Ok(rewriter.is_map_full)
    }

    /// Reads batches if none are left, and runs `work` on them.
    async fn step(
        &self,
        handle: &Handle,
        epoch: u64,
        mut rewriter: Rewriter,
        work: fn(&mut Rewriter),
    ) -> Result<Rewriter, RoundError> {
        let watermarks = handle.watermarks();
        if (watermarks.role, watermarks.epoch, watermarks.ready) != (Role::Leader, epoch, true) {
            return Err(RoundError::Interrupted);
        }
        if handle.shared().raft.get().is_some_and(|raft| raft.lacks_space_for_records()) {
            return Err(RoundError::DiskFull);
        }

        if rewriter.sources.is_empty() {
            match read_sources(handle, rewriter.position..rewriter.end).await {
                Err(FetchError::OutOfRange { log_start, .. }) => rewriter.position = log_start,
                sources => rewriter.sources = sources?.into(),
            }
        }
        let job = move || {
            work(&mut rewriter);
            rewriter
        };
        Ok(self.env.compute(job).await)
    }

    /// Leaves processor, disk and network to producers, if there are any.
    async fn pause(&mut self, step_started: Instant) {
        let produced = self.metrics.produce_batches.get();
        if produced != self.produced.0 {
            self.produced = (produced, Some(clock::now()));
        }
        match self.produced.1.is_some_and(|at| at.elapsed() < BUSY_TIME) {
            true => tokio::time::sleep((step_started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await,
            false => tokio::task::yield_now().await,
        }
    }
}

/// Reads at least one batch from the start of `offsets` on. Only those that begin within `offsets` are classified.
async fn read_sources(handle: &Handle, offsets: Range<u64>) -> Result<Vec<Source>, FetchError> {
    let batches = handle.read_timed(offsets.start, READ_BYTES).await?;
    let Some(last) = batches.last() else { return Err(FetchError::NotReady { epoch: handle.watermarks().epoch }) };

    let mut aborted: BTreeMap<(ProducerId, u64), u64> = BTreeMap::new();
    let first_transactional = batches.iter().find(|timed| timed.batch.header().is_transactional());
    let first = first_transactional.map_or(u64::MAX, |timed| timed.offsets().start.max(offsets.start));
    if first < offsets.end {
        let rows = handle.aborted_transactions(first..last.offsets().end.min(offsets.end)).await?;
        aborted.extend(rows.into_iter().map(|row| ((row.producer, row.marker_offset), row.first_offset)));
    }

    let classify = |timed: TimedBatch| {
        let header = timed.batch.header();
        let offsets = timed.offsets();
        let producer = ProducerId(header.producer_id);
        let next_abort = aborted.range((producer, offsets.start)..=(producer, u64::MAX)).next();
        let is_aborted = header.is_transactional() && next_abort.is_some_and(|(_, first)| *first < offsets.end);
        Source { is_void: header.is_control() || is_aborted, timed }
    };
    Ok(batches.into_iter().map(classify).collect())
}

//! Writes a damaged chunk again, while the log still has the records as they were produced.
//!
//! **Invariant:** no superseded record returns. That takes every key from the chunk up to the compacted end.

use super::{
    key_map::KeyMap,
    output::{Destination, Output},
    read::produced_batches,
    rewrite::{Rewriter, Source},
    round::{READ_BYTES, Round, RoundError},
};
use crate::{partition::Handle, runtime::Env};
use highwater_protocol::limits;
use highwater_raft::log::{Applied, Group, ReadError};
use std::{collections::VecDeque, ops::Range};

/// The memory for keys, in bytes.
const KEY_MAP_BYTES: usize = 64 << 20;

impl Handle {
    /// Replaces the chunk that serves `offsets`. Returns false if its input is incomplete, or has transactions, whose
    /// outcomes compaction has forgotten.
    ///
    /// # Errors
    /// Fails unless this replica leads.
    pub async fn rebuild_chunk(&self, offsets: Range<u64>, env: &Env) -> Result<bool, RoundError> {
        let log = self.log()?;
        let round = self.inspect(move |machine| Round {
            sequence: machine.compaction().next_sequence(),
            log_start: offsets.start,
            dirty: offsets.start..machine.compacted_end(),
            last_stable: machine.last_stable(),
            tombstones_until_ms: None,
            removes_tombstones: false,
            allows_gaps: false,
        });
        let round = round.await?;
        let compacted_end = round.dirty.end;
        let mut output = Output::new(self, Destination::Log, self.watermarks().epoch, round.sequence);
        let keys = KeyMap::new(offsets.start, KeyMap::keys_within(KEY_MAP_BYTES), env.random_bytes());
        let mut rewriter = Rewriter::new(round, keys, limits::COMPACTION_CHUNK_BYTES);

        let mut originals = Originals::new(&log);
        while !rewriter.is_pass_done() {
            let Some(next) = originals.step(env, rewriter, Rewriter::map_keys).await else { return Ok(false) };
            rewriter = next;
        }
        if rewriter.end < compacted_end || !rewriter.rewind() {
            return Ok(false);
        }

        rewriter.end = offsets.end;
        let mut originals = Originals::new(&log);
        while !rewriter.is_pass_done() {
            let Some(next) = originals.step(env, rewriter, Rewriter::fill_chunk).await else { return Ok(false) };
            rewriter = next;
            if let Some(chunk) = rewriter.take_chunk(self.watermarks().log_start) {
                output.push(chunk).await?;
            }
        }
        Ok(true)
    }
}

/// One pass over the stored entries. It goes by index, since the log serves no offsets that are compacted.
struct Originals<'a> {
    log: &'a Group,
    next_index: u64,
}

impl<'a> Originals<'a> {
    fn new(log: &'a Group) -> Self {
        Self { log, next_index: log.purged().map_or(0, |purged| purged.index + 1) }
    }

    /// Reads batches if none are left, and runs `work` on them. Returns `None` if one is missing or cannot be used.
    async fn step(&mut self, env: &Env, mut rewriter: Rewriter, work: fn(&mut Rewriter)) -> Option<Rewriter> {
        while rewriter.sources.is_empty() {
            match self.log.read_range(self.next_index, u64::MAX, READ_BYTES).await {
                Ok(entries) => {
                    self.next_index = entries.last()?.entry.index + 1;
                    rewriter.sources = to_sources(entries, rewriter.position..rewriter.end)?;
                }
                Err(ReadError::Damaged { end, .. }) if end > self.next_index => self.next_index = end,
                Err(_) => return None,
            }
        }
        let job = move || {
            work(&mut rewriter);
            rewriter
        };
        Some(env.compute(job).await)
    }
}

/// Returns the batches among `wanted`, if they begin at its start and have neither gaps nor transactions.
fn to_sources(mut entries: Vec<Applied>, mut wanted: Range<u64>) -> Option<VecDeque<Source>> {
    entries.retain(|applied| applied.stamp.offset_end > applied.stamp.offset.max(wanted.start));
    let mut sources = VecDeque::new();
    for timed in produced_batches(&entries, wanted.start).ok()? {
        if wanted.is_empty() {
            break;
        }
        if timed.offsets().start > wanted.start
            || timed.batch.is_gap_marker()
            || timed.batch.header().is_transactional()
        {
            return None;
        }
        wanted.start = timed.offsets().end;
        sources.push_back(Source { timed, is_void: false });
    }
    Some(sources)
}

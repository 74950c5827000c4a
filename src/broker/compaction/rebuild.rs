//! Writes a damaged chunk again, while the log still has the records as they were produced.
//!
//! **Invariant:** no superseded record returns. That takes every key from the chunk up to the compacted end.

use super::{
    key_map::KeyMap,
    output::{Destination, Output},
    read::read_dirty,
    rewrite::{Rewriter, Source},
    round::{READ_BYTES, Round, RoundError},
};
use crate::{
    partition::{Handle, machine::compaction::TimedBatch},
    runtime::Env,
};
use highwater_protocol::limits;
use highwater_raft::log::Group;
use std::ops::Range;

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

        while !rewriter.is_pass_done() {
            let Some(next) = step(&log, env, rewriter, Rewriter::map_keys).await else { return Ok(false) };
            rewriter = next;
        }
        if rewriter.end < compacted_end || !rewriter.rewind() {
            return Ok(false);
        }

        rewriter.end = offsets.end;
        while !rewriter.is_pass_done() {
            let Some(next) = step(&log, env, rewriter, Rewriter::fill_chunk).await else { return Ok(false) };
            rewriter = next;
            if let Some(chunk) = rewriter.take_chunk(self.watermarks().log_start) {
                output.push(chunk).await?;
            }
        }
        Ok(true)
    }
}

/// Reads batches if none are left, and runs `work` on them. Returns `None` if the next one cannot be used.
async fn step(log: &Group, env: &Env, mut rewriter: Rewriter, work: fn(&mut Rewriter)) -> Option<Rewriter> {
    if rewriter.sources.is_empty() {
        let (batches, _) = read_dirty(log, rewriter.position, READ_BYTES).await.ok()?;
        let mut end = rewriter.position;
        let is_usable = |timed: &TimedBatch| {
            let continues = timed.offsets().start <= std::mem::replace(&mut end, timed.offsets().end);
            continues && !timed.batch.is_gap_marker() && !timed.batch.header().is_transactional()
        };
        rewriter
            .sources
            .extend(batches.into_iter().take_while(is_usable).map(|timed| Source { timed, is_void: false }));
        rewriter.sources.front()?;
    }
    let job = move || {
        work(&mut rewriter);
        rewriter
    };
    Some(env.compute(job).await)
}

//! The WAL thread, which orders all writes to WAL files.
//!
//! ```text
//!  wait ─▶ drain queue ─▶ (rotate) ─▶ one frame ─▶ write ─▶ fdatasync ─▶ set locations, `Done`s in order ─▶ wait
//!    └─ idle for `seal_after` with an unsealed flush ─▶ a synced frame with new `Applied` records, or an empty one
//! ```
//! Operations that arrive during a flush form the next frame. There is no batching timer: a lone append is written as
//! soon as its sender wakes this thread.
//!
//! A *frame* is the data of one flush. A *seal* is one more frame, which proves to recovery that the flush before it
//! was synced. Each file has a *sequence* number and starts with a *table*: the hard state of all groups. The
//! *recycler* thread *retires* full files: it moves their live entries elsewhere, so that the files can be used again.

use super::{
    Done, LogId,
    cache::PayloadCache,
    context::{DirectoryContext, PanicGuard},
    core::{AppendOp, WalOp, WalOpBody},
    entry::ENTRY_HEADER_LEN,
    frame::{self, CrcSeed, FrameRecord},
    frame_writer::{write_and_sync, write_frame},
    io::{clone_error, closed_error},
    jobs::RecyclerJob,
    record::{HardState, NO_GROUP, Record, StateTable, kind},
    state::{EntrySlot, SharedGroupState},
    summary::{Durability, Summary},
    summary_schedule::SummarySchedule,
    wal_files,
    wal_rotation::Rotation,
};
use crate::{
    GroupId, clock,
    disk::{BLOCK, File},
};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::mpsc;

/// Maximum size of a frame's appends in bytes, unless a single one is larger.
const FRAME_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of records in a frame.
const FRAME_RECORDS_MAX: usize = 4096;
/// Number of the newest full files that are not retired yet, since they hold most of the unapplied entries.
const FULL_FILES_RETAINED: usize = 1;
/// Delay of a flush for each full WAL file above `Options::wal_files_max`, so that the recycler catches up.
const THROTTLE_DELAY_PER_FILE: Duration = Duration::from_millis(5);
/// Interval at which an idle log records how far its groups have applied.
const APPLIED_RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which an idle log writes to a slow disk.
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The same for any other disk. A hang takes 5 s more to count, and must be reported within 10 s.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(4);
static ZERO_BLOCK: [u8; 4096] = [0; 4096];
/// Number of flushes between two measurements of free space.
const FLUSHES_PER_FREE_SPACE_CHECK: u64 = 256;

/// Writer of the write-ahead log.
pub(super) struct WalWriter {
    pub(super) context: Arc<DirectoryContext>,
    pub(super) recycler_jobs: mpsc::UnboundedSender<RecyclerJob>,
    pub(super) sequence: u64,
    pub(super) file: Arc<dyn File>,
    pub(super) rotation: Rotation,
    pub(super) summaries: SummarySchedule,
    /// The flush of the last seal, and the position of the first one that no other frame has followed until then.
    pub(super) last_seals: Option<(u64, u64)>,
    /// Byte position of the next frame in the current file.
    pub(super) position: u64,
    pub(super) sync_seq: u64,
    pub(super) digest: u32,
    pub(super) groups: BTreeMap<GroupId, HardState>,
    pub(super) metadata: BTreeMap<String, Bytes>,
    pub(super) damage_locations: Vec<(u64, u64)>,
    /// Sequence below which all files are retired. The last retired file may still be in `context.files` for a moment.
    pub(super) retired_below: u64,
    pub(super) cache: PayloadCache,
    /// Bytes written since the recycler was last asked to free files, excluding the recycler's own records.
    pub(super) bytes_since_retire: u64,
    /// Groups with appended entries that are not yet recorded as applied; checked when the log is idle.
    pub(super) applying: BTreeMap<GroupId, Weak<SharedGroupState>>,
}

/// Encoded record of a frame.
pub(super) struct EncodedRecord {
    pub(super) group: u64,
    pub(super) kind: u8,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) parts: Vec<Bytes>,
}

impl EncodedRecord {
    pub(super) fn from_record(group: Option<GroupId>, record: &Record) -> Self {
        let (first, end) = index_range(record);
        EncodedRecord {
            group: group.map_or(NO_GROUP, |g| g.0),
            kind: record.kind(),
            first,
            end,
            parts: vec![record.encode()],
        }
    }
    pub(super) fn as_frame_record(&self) -> FrameRecord<'_> {
        let len = self.parts.iter().map(|p| p.len() as u64).sum();
        FrameRecord { group: self.group, kind: self.kind, first: self.first, end: self.end, parts: &self.parts, len }
    }
}

/// Returns the half-open range of entry indexes that a record concerns, for the list of records in the frame's header.
fn index_range(record: &Record) -> (u64, u64) {
    let single_index = |id: &LogId| (id.index, id.index + 1);
    match record {
        Record::Truncate { next } => (*next, u64::MAX),
        Record::Purge { upto: id, .. } => single_index(id),
        Record::Install(checkpoint) => single_index(&checkpoint.last),
        Record::MovedToSegments(moved) => single_index(&moved.upto),
        Record::Applied(id) => single_index(id),
        _ => (0, 0),
    }
}

impl WalWriter {
    /// Serves the queue until it closes, a `Close` comes, or storage fails.
    pub(super) async fn run(mut self, mut ops: mpsc::UnboundedReceiver<WalOp>, wakeups: mpsc::Receiver<()>) {
        let _panic_guard = PanicGuard(self.context.clone());
        let mut pending = VecDeque::new();
        let result = self.serve(&mut ops, wakeups, &mut pending).await;
        let error = result.err();
        if let Some(error) = &error {
            self.context.fail(error);
        }

        // Fail the operations that are pending or still arrive.
        loop {
            for op in pending.drain(..) {
                (op.done)(Err(error.as_ref().map_or_else(closed_error, clone_error)));
            }
            match ops.recv().await {
                Some(op) => pending.push_back(op),
                None => return,
            }
            if error.is_none() {
                ops.close();
            }
        }
    }

    async fn serve(
        &mut self,
        ops: &mut mpsc::UnboundedReceiver<WalOp>,
        mut wakeups: mpsc::Receiver<()>,
        pending: &mut VecDeque<WalOp>,
    ) -> io::Result<()> {
        // The first frame was written when the directory was opened and is not sealed yet.
        let mut seal_at = Some(clock::now() + self.context.options.seal_after);
        let mut sealed = false;
        loop {
            if pending.is_empty() {
                let summary_at = self.summaries.next(self.sync_seq).filter(|_| sealed).map(|(at, _)| at);
                let wakeup = tokio::select! {
                    biased;
                    wakeup = wakeups.recv() => wakeup,
                    Some(()) = OptionFuture::from(seal_at.map(tokio::time::sleep_until)) => {
                        seal_at = self.seal_or_probe(sealed).await?.map(|interval| clock::now() + interval);
                        sealed = true;
                        continue;
                    }
                    Some(()) = OptionFuture::from(summary_at.map(tokio::time::sleep_until)) => {
                        self.summarize();
                        continue;
                    }
                };
                match wakeup {
                    None if ops.is_empty() => return self.seal(sealed).await,
                    Some(()) if ops.is_empty() => continue,
                    None | Some(()) => {}
                }
            }

            self.throttle().await;
            while let Ok(op) = ops.try_recv() {
                pending.push_back(op);
            }

            let (batch, stop_op) = take_batch(pending);
            if !batch.is_empty() {
                self.flush(batch).await?;
                let now = clock::now();
                if self.summaries.is_overdue(now) {
                    self.summarize();
                }
                seal_at = Some(now + self.context.options.seal_after);
                sealed = false;
            }

            match stop_op {
                None => {}
                Some(WalOp { body: WalOpBody::Fail(error), done }) => {
                    done(Ok(()));
                    return Err(error);
                }
                Some(WalOp { done, .. }) => {
                    self.seal(sealed).await?;
                    self.rotation.finish(&self.context).await?;
                    self.submit_summary(true, Durability::Synced);
                    done(Ok(()));
                    return Ok(());
                }
            }
        }
    }

    fn summarize(&mut self) {
        if let Some((_, durability)) = self.summaries.next(self.sync_seq) {
            self.submit_summary(false, durability);
            self.summaries.note_taken(self.sync_seq, durability, self.groups.len());
        }
    }

    fn seals_from(&self) -> u64 {
        self.last_seals.filter(|(sync_seq, _)| *sync_seq == self.sync_seq).map_or(self.position, |(_, first)| first)
    }

    fn submit_summary(&mut self, is_final: bool, durability: Durability) {
        // The groups are moved into the table and back: a copy would allocate for each of them.
        let groups = std::mem::take(&mut self.groups);
        let table = StateTable { groups, ..self.state_table() };
        let summary =
            Summary { sequence: self.sequence, end: self.position, seals_from: self.seals_from(), is_final, table };
        self.context.submit_summary(summary.encode(self.context.id), durability);
        self.groups = summary.table.groups;
    }

    /// Seals an idle log or probes its disk, and returns when to do so again. Without probes, nothing would show that an
    /// idle disk has hung, or that a slow one has recovered.
    async fn seal_or_probe(&mut self, sealed: bool) -> io::Result<Option<Duration>> {
        let sync_seq = self.sync_seq;
        self.seal(sealed).await?;
        if self.sync_seq == sync_seq && self.probe_interval().is_some() && !self.context.is_low_on_space() {
            self.probe().await?;
        }
        Ok((!self.applying.is_empty()).then_some(APPLIED_RECORD_INTERVAL).or(self.probe_interval()))
    }

    fn probe_interval(&self) -> Option<Duration> {
        let gauges = &self.context.gauges;
        let slow = gauges.was_last_flush_slow().then_some(SLOW_PROBE_INTERVAL);
        slow.or(gauges.probes_when_idle.load(Relaxed).then_some(IDLE_PROBE_INTERVAL))
    }

    /// Times a write to the unused block after the last frame, so that the log does not grow.
    async fn probe(&mut self) -> io::Result<()> {
        if self.position + BLOCK > self.context.options.wal_file_bytes {
            return self.seal(false).await;
        }
        self.context.gauges.start_flush_timer();
        write_and_sync(&self.context, &*self.file, self.position, &[Bytes::from_static(&ZERO_BLOCK)]).await?;
        self.context.gauges.record_flush(self.sync_seq);
        Ok(())
    }

    /// Delays a flush while too many files wait for the recycler.
    async fn throttle(&self) {
        let excess = self.context.excess_wal_files();
        if excess > 0 {
            self.context.gauges.stalls.fetch_add(1, Relaxed);
            tokio::time::sleep(THROTTLE_DELAY_PER_FILE * u32::try_from(excess.min(10)).unwrap_or(10)).await;
        }
    }

    async fn flush(&mut self, batch: Vec<WalOp>) -> io::Result<()> {
        self.context.gauges.start_flush_timer();
        match self.write_batch(&batch).await {
            Ok((positions, rotated)) => {
                self.complete_synced_ops(batch, &positions);
                self.schedule_recycler_jobs(rotated);
                Ok(())
            }
            Err(error) => {
                self.context.fail(&error);
                batch.into_iter().for_each(|op| (op.done)(Err(clone_error(&error))));
                Err(error)
            }
        }
    }

    /// Writes one frame. Returns the position of each operation's record in the file, and whether that file is new.
    async fn write_batch(&mut self, batch: &[WalOp]) -> io::Result<(Vec<u64>, bool)> {
        let encode =
            |op: &WalOp| if let WalOpBody::Record(_, record) = &op.body { Some(record.encode()) } else { None };
        let encoded: Vec<Option<Bytes>> = batch.iter().map(encode).collect();
        let mut frame_records: Vec<FrameRecord<'_>> =
            batch.iter().zip(&encoded).filter_map(|(op, bytes)| to_frame_record(&op.body, bytes.as_ref())).collect();

        let body_len: u64 = frame_records.iter().map(|p| p.len).sum();
        let rotated = self.is_rotation_due(frame_records.len(), body_len)
            || (self.context.space.is_rotation_requested.swap(false, Relaxed) && self.position > 0);
        let preamble = if rotated { self.rotate().await? } else { Vec::new() };
        frame_records.splice(0..0, preamble.iter().map(EncodedRecord::as_frame_record));

        let mut positions = self.write_frame(&frame_records).await?;
        positions.drain(..preamble.len());
        Ok((positions, rotated))
    }

    /// Writes and syncs one frame; returns the position of each record in the file.
    pub(super) async fn write_frame(&mut self, frame_records: &[FrameRecord<'_>]) -> io::Result<Vec<u64>> {
        self.context.gauges.start_flush_timer();
        let seed = CrcSeed::new(self.context.id, self.sequence);
        let (sync_seq, digest) = (self.sync_seq + 1, self.digest);
        let encode = || frame::encode(seed, sync_seq, digest, frame_records);
        let frame = write_frame(&self.context, (&self.file, self.position), frame_records, encode).await?;

        self.sync_seq += 1;
        self.digest = frame.digest;
        let start = self.position;
        self.position += frame.len;
        self.bytes_since_retire += self.bytes_counted_for_recycling(frame_records, frame.len);

        self.context.gauges.record_frame(frame.len);
        self.context.files.add_flush(self.sequence, self.position);
        self.context.gauges.record_flush(self.sync_seq);
        if self.sync_seq.is_multiple_of(FLUSHES_PER_FREE_SPACE_CHECK) {
            self.context.update_free_bytes();
        }

        Ok(frame.record_positions.into_iter().map(|position| start + position).collect())
    }

    /// Writes the first frame of a file: the preamble, then the records in `tail`. Returns the file position of each
    /// record in `tail`.
    pub(super) async fn write_first_frame(&mut self, tail: &[EncodedRecord]) -> io::Result<Vec<u64>> {
        let preamble = self.file_preamble();
        let frame_records: Vec<_> = preamble.iter().chain(tail).map(EncodedRecord::as_frame_record).collect();
        let mut positions = self.write_frame(&frame_records).await?;
        positions.drain(..preamble.len());
        Ok(positions)
    }

    /// Seals the last flush with one more frame, which proves to recovery that the flush was synced. The frame holds
    /// new `Applied` records; if the flush is already `sealed` and there are none, nothing is written.
    async fn seal(&mut self, sealed: bool) -> io::Result<()> {
        let mut records = self.applied_index_records();
        if sealed && records.is_empty() {
            return Ok(());
        }
        self.context.gauges.start_flush_timer();
        let body_len = records.iter().map(|record| record.as_frame_record().len).sum();
        let rotated = self.is_rotation_due(records.len(), body_len);
        if rotated {
            records = self.rotate().await?;
        }
        let seals_from = self.seals_from();
        self.write_frame(&records.iter().map(EncodedRecord::as_frame_record).collect::<Vec<_>>()).await?;
        self.last_seals = (!rotated).then_some((self.sync_seq, seals_from));
        self.schedule_recycler_jobs(rotated);
        self.context.update_free_bytes();
        Ok(())
    }

    /// Returns an `Applied` record for each group that has applied entries since its last such record, so that later
    /// starts reject a truncation of those entries.
    fn applied_index_records(&mut self) -> Vec<EncodedRecord> {
        let mut records = Vec::new();
        let groups = &mut self.groups;
        self.applying.retain(|group, shared| {
            let (Some(shared), Some(hard_state)) = (shared.upgrade(), groups.get_mut(group)) else { return false };
            let (applied, last, removed) = {
                let state = shared.state();
                hard_state.outline.note_applied(state.applied_offset().filter(|_| !state.removed));
                (state.applied, state.last, state.removed)
            };
            if !removed && applied > hard_state.last_known_applied() {
                hard_state.applied = applied;
                records.extend(applied.map(|upto| EncodedRecord::from_record(Some(*group), &Record::Applied(upto))));
            }
            !removed && applied < last
        });
        records
    }

    /// Returns the records that begin each file: the table, and an `Applied` record for each group that has applied
    /// entries beyond its segments.
    fn file_preamble(&self) -> Vec<EncodedRecord> {
        let applied = self
            .groups
            .iter()
            .filter(|(_, hard_state)| hard_state.applied > hard_state.moved.as_ref().map(|moved| moved.upto));
        let applied = applied.filter_map(|(group, hard_state)| Some((*group, hard_state.applied?)));
        let applied = applied.map(|(group, upto)| EncodedRecord::from_record(Some(group), &Record::Applied(upto)));
        std::iter::once(EncodedRecord::from_record(None, &Record::Table(self.state_table()))).chain(applied).collect()
    }

    fn is_rotation_due(&mut self, records: usize, body_len: u64) -> bool {
        let len = frame::padded_size(records, body_len);
        self.position > 0 && self.rotation.is_due(&self.context, self.sequence + 1, self.position, len)
    }

    /// Switches to the next file; all frames of the current one are synced. Returns the records that must come first in
    /// the new file.
    async fn rotate(&mut self) -> io::Result<Vec<EncodedRecord>> {
        let next = self.sequence + 1;
        let file = self.rotation.next_file(&self.context, next).await?;
        wal_files::note_initial_len(&mut self.metadata, next, file.len().await?);
        let preamble = self.file_preamble();
        self.context.files.insert(next, file.clone(), 0);
        self.sequence = next;
        self.file = file;
        self.position = 0;
        Ok(preamble)
    }

    fn state_table(&self) -> StateTable {
        let files = self.context.files.end_positions().into_iter();
        let files = files.filter(|(sequence, end)| *sequence >= self.retired_below && *end > 0).collect();
        StateTable {
            files,
            damage_locations: self.damage_locations.clone(),
            groups: self.groups.clone(),
            metadata: self.metadata.clone(),
        }
    }

    /// Asks the recycler to free the oldest files, after a switch to a new file (`rotated`) or when there are too many
    /// (each start adds a file). Asks only if half a file was written since the last request. After a switch also asks
    /// for a spare file.
    fn schedule_recycler_jobs(&mut self, rotated: bool) {
        let is_due = rotated || self.context.files.totals().0 > self.context.options.wal_files_max;
        if is_due && self.bytes_since_retire >= self.context.options.wal_file_bytes / 2 {
            let files = self.context.files.end_positions();
            let full_files = files.len().saturating_sub(1);
            if full_files > FULL_FILES_RETAINED {
                self.bytes_since_retire = 0;
                let _ = self.recycler_jobs.send(RecyclerJob::Retire(files[full_files - 1 - FULL_FILES_RETAINED].0));
            }
        }
        if rotated {
            let _ = self.recycler_jobs.send(RecyclerJob::CreateSpare);
        }
    }

    /// Returns how many of a frame's `len` bytes count towards `bytes_since_retire`, which triggers the recycler's next
    /// round. The recycler's own records, and seals that follow only those, do not count: otherwise each round would
    /// trigger the next, and a long run of unapplied entries would be copied for ever.
    fn bytes_counted_for_recycling(&self, frame_records: &[FrameRecord<'_>], len: u64) -> u64 {
        if frame_records.is_empty() {
            return if self.bytes_since_retire > 0 { len } else { 0 };
        }
        let is_internal = |frame_record: &&FrameRecord<'_>| {
            matches!(
                frame_record.kind,
                kind::CARRIED_FORWARD_ENTRIES
                    | kind::MOVED_TO_SEGMENTS
                    | kind::WAL_FILES_RETIRED
                    | kind::HARD_STATE_TABLE
                    | kind::GROUP_FAULTY
                    | kind::APPLIED
            )
        };
        if frame_records.iter().all(|frame_record| is_internal(&frame_record)) {
            return 0;
        }
        len - frame_records.iter().filter(is_internal).map(|frame_record| frame_record.len).sum::<u64>()
    }

    /// Completes synced operations: updates hard state and entry locations, calls `done` in order, then shrinks the
    /// cache.
    fn complete_synced_ops(&mut self, batch: Vec<WalOp>, positions: &[u64]) {
        for (op, start) in batch.into_iter().zip(positions) {
            match op.body {
                WalOpBody::Append(append) => self.complete_append(append, *start, op.done),
                WalOpBody::Record(group, record) => {
                    self.apply_record(group, &record);
                    (op.done)(Ok(()));
                }
                WalOpBody::Close | WalOpBody::Fail(_) => unreachable!("`Close` and `Fail` are never part of a batch"),
            }
        }
        self.cache.evict_to_limit();
        self.context.gauges.cached_bytes.store(self.cache.bytes() as u64, Relaxed);
    }

    fn complete_append(&mut self, append: AppendOp, start: u64, done: Done) {
        let AppendOp { shared, first, end, term, later_terms, epoch, carried_from, entry_positions, len, .. } = append;
        let applied_offset = {
            let mut state = shared.state();
            state.set_wal_locations(first, &entry_positions, epoch, carried_from, self.sequence, start);
            state.applied_offset()
        };
        done(Ok(()));

        let ends = entry_positions.iter().skip(1).chain([&len]);
        let payload_lens = entry_positions.iter().zip(ends).map(|(start, end)| end - start - ENTRY_HEADER_LEN as u64);
        let large_bytes = payload_lens.filter(|len| *len >= self.context.large_payload_bytes_min().into()).sum();
        if large_bytes > 0 {
            self.context.files.add_large_payload_bytes(self.sequence, large_bytes);
        }

        if carried_from.is_none() {
            self.context.gauges.entries.fetch_add(end - first, Relaxed);
            if let Some(HardState { outline, .. }) = self.groups.get_mut(&shared.owner.group) {
                outline.append(LogId { term, index: first }, end);
                later_terms.into_iter().for_each(|first| outline.append(first, end));
                outline.note_applied(applied_offset);
            }
            self.applying.entry(shared.owner.group).or_insert_with(|| Arc::downgrade(&shared));
            let bytes = len + (end - first) * size_of::<EntrySlot>() as u64;
            self.cache.add(shared, first, end, epoch, usize::try_from(bytes).unwrap_or(usize::MAX));
        }
    }

    fn apply_record(&mut self, group: Option<GroupId>, record: &Record) {
        self.summaries.note_record(group, record, self.groups.len());
        match (group, record) {
            (Some(group), Record::Remove) => drop(self.groups.remove(&group)),
            (Some(group), Record::Create(_)) => self.groups.entry(group).or_default().apply(record),
            (Some(group), record) => {
                if let Some(hard_state) = self.groups.get_mut(&group) {
                    hard_state.apply(record);
                }
            }
            (None, Record::Metadata { key, value }) => drop(self.metadata.insert(key.clone(), value.clone())),
            (None, Record::Retired { next }) => {
                self.retired_below = *next;
                self.damage_locations.retain(|(file, _)| file >= next);
            }
            (None, _) => {}
        }
    }
}

fn to_frame_record<'a>(body: &'a WalOpBody, encoded: Option<&'a Bytes>) -> Option<FrameRecord<'a>> {
    match (body, encoded) {
        (WalOpBody::Append(append), _) => {
            let AppendOp { first, end, len, carried_from, parts, .. } = append;
            let kind = if carried_from.is_some() { kind::CARRIED_FORWARD_ENTRIES } else { kind::APPEND };
            Some(FrameRecord { group: append.shared.owner.group.0, kind, first: *first, end: *end, parts, len: *len })
        }
        (WalOpBody::Record(group, record), Some(bytes)) => {
            let (first, end) = index_range(record);
            let group = group.map_or(NO_GROUP, |g| g.0);
            let parts = std::slice::from_ref(bytes);
            Some(FrameRecord { group, kind: record.kind(), first, end, parts, len: bytes.len() as u64 })
        }
        _ => None,
    }
}

/// Takes the operations for one frame, and the `Close` or `Fail` that follows them, if any.
fn take_batch(pending: &mut VecDeque<WalOp>) -> (Vec<WalOp>, Option<WalOp>) {
    let mut batch = Vec::with_capacity(pending.len().min(FRAME_RECORDS_MAX));
    let mut bytes = 0;

    while let Some(op) = pending.pop_front() {
        if matches!(op.body, WalOpBody::Close | WalOpBody::Fail(_)) {
            return (batch, Some(op));
        }
        if let WalOpBody::Append(append) = &op.body {
            bytes += append.len;
            if bytes > FRAME_BYTES_MAX && !batch.is_empty() {
                pending.push_front(op);
                break;
            }
        }

        batch.push(op);
        if batch.len() == FRAME_RECORDS_MAX {
            break;
        }
    }
    (batch, None)
}

//! The WAL thread: the only writer of WAL files.
//!
//! ```text
//!  wait ─▶ drain queue ─▶ (rotate) ─▶ one frame ─▶ write ─▶ fdatasync ─▶ set locations, `Done`s in order ─▶ wait
//!    └─ idle for `seal_after` with an unsealed flush ─▶ a synced frame with new `Applied` records, or an empty one
//! ```
//! Operations that arrive during a flush form the next frame. There is no batching timer, so a lone append is written
//! at once.
//!
//! A *frame* is the data of one flush. A *seal* is one more frame, which proves to recovery that the flush before it
//! was synced. Each file has a *sequence* number and starts with a *table*: the hard state of all groups. The
//! *recycler* thread *retires* full files: it moves their live entries elsewhere, so that the files can be used again.

use super::{
    Done, LogId,
    cache::Cache,
    common::{Common, Running},
    core::{Append, Body, Job, Op},
    frame::{self, Piece, Seed},
    io::{again, closed},
    record::{Hard, NO_GROUP, Record, Table, kind},
    state::{Shared, Slot},
    walfiles,
};
use crate::{GroupId, clock, disk::File};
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
const FRAME_BYTES: u64 = 8 << 20;
/// Maximum number of records in a frame.
const FRAME_RECORDS: usize = 4096;
/// Number of the newest full files that are not retired yet, since they hold most of the unapplied entries.
const KEEP_FULL: usize = 1;
/// Delay of a flush for each full WAL file above `Options::wal_files_max`, so that the recycler catches up.
const SLOW: Duration = Duration::from_millis(5);
/// Interval at which an idle log records how far its groups have applied.
const NOTE_APPLIED: Duration = Duration::from_secs(1);
/// Number of flushes between two measurements of free space.
const MEASURE_EACH: u64 = 256;

/// Writer of the write-ahead log.
pub(super) struct Wal {
    pub(super) common: Arc<Common>,
    pub(super) jobs: mpsc::UnboundedSender<Job>,
    pub(super) sequence: u64,
    pub(super) file: Arc<dyn File>,
    /// Byte position of the next frame in the current file.
    pub(super) position: u64,
    pub(super) sync_seq: u64,
    pub(super) digest: u32,
    pub(super) groups: BTreeMap<GroupId, Hard>,
    pub(super) notes: BTreeMap<String, Bytes>,
    pub(super) damages: Vec<(u64, u64)>,
    /// Sequence below which all files are retired. The last retired file may still be in `context.files` for a moment.
    pub(super) retired: u64,
    pub(super) cache: Cache,
    /// Bytes written since the recycler was last asked to free files, excluding the recycler's own records.
    pub(super) fresh: u64,
    /// Groups with appended entries that are not yet recorded as applied; checked when the log is idle.
    pub(super) applying: BTreeMap<GroupId, Weak<Shared>>,
}

/// Encoded record of a frame.
pub(super) struct Raw {
    pub(super) group: u64,
    pub(super) kind: u8,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) parts: Vec<Bytes>,
}

impl Raw {
    pub(super) fn of(group: Option<GroupId>, record: &Record) -> Self {
        let (first, end) = range(record);
        Raw { group: group.map_or(NO_GROUP, |g| g.0), kind: record.kind(), first, end, parts: vec![record.encode()] }
    }
    pub(super) fn piece(&self) -> Piece<'_> {
        let len = self.parts.iter().map(|p| p.len() as u64).sum();
        Piece { group: self.group, kind: self.kind, first: self.first, end: self.end, parts: &self.parts, len }
    }
}

/// Returns the half-open range of entry indexes that a record concerns, for the list of records in the frame's header.
fn range(record: &Record) -> (u64, u64) {
    let upto = |id: &LogId| (id.index, id.index + 1);
    match record {
        Record::Truncate { next } => (*next, u64::MAX),
        Record::Purge { upto: id, .. } => upto(id),
        Record::Install(checkpoint) => upto(&checkpoint.last),
        Record::Moved(moved) => upto(&moved.upto),
        Record::Applied(id) => upto(id),
        _ => (0, 0),
    }
}

impl Wal {
    /// Serves the queue until it closes, a `Close` comes, or storage fails.
    pub(super) async fn run(mut self, mut ops: mpsc::UnboundedReceiver<Op>) {
        let _running = Running(self.common.clone());
        let mut waiting = VecDeque::new();
        let ended = self.serve(&mut ops, &mut waiting).await;
        let error = ended.err();
        if let Some(error) = &error {
            self.common.fail(error);
        }

        // Fail the operations that are pending or still arrive.
        loop {
            for op in waiting.drain(..) {
                (op.done)(Err(error.as_ref().map_or_else(closed, again)));
            }
            match ops.recv().await {
                Some(op) => waiting.push_back(op),
                None => return,
            }
            if error.is_none() {
                ops.close();
            }
        }
    }

    async fn serve(&mut self, ops: &mut mpsc::UnboundedReceiver<Op>, waiting: &mut VecDeque<Op>) -> io::Result<()> {
        // The first frame was written when the directory was opened and is not sealed yet.
        let mut seal_at = Some(clock::now() + self.common.options.seal_after);
        let mut sealed = false;
        let mut taken = Vec::new();
        loop {
            if waiting.is_empty() {
                let count = tokio::select! {
                    biased;
                    count = ops.recv_many(&mut taken, FRAME_RECORDS) => count,
                    Some(()) = OptionFuture::from(seal_at.map(tokio::time::sleep_until)) => {
                        self.seal(sealed).await?;
                        sealed = true;
                        seal_at = (!self.applying.is_empty()).then(|| clock::now() + NOTE_APPLIED);
                        continue;
                    }
                };
                if count == 0 {
                    return self.seal(sealed).await;
                }
                waiting.extend(taken.drain(..));
            }

            self.slow_down().await;
            while let Ok(op) = ops.try_recv() {
                waiting.push_back(op);
            }

            let (batch, end) = take_frame(waiting);
            if !batch.is_empty() {
                self.flush(batch).await?;
                seal_at = Some(clock::now() + self.common.options.seal_after);
                sealed = false;
            }

            match end {
                None => {}
                Some(Op { body: Body::Fail(error), done }) => {
                    done(Ok(()));
                    return Err(error);
                }
                Some(Op { done, .. }) => {
                    self.seal(sealed).await?;
                    done(Ok(()));
                    return Ok(());
                }
            }
        }
    }

    /// Delays a flush while too many files wait for the recycler.
    async fn slow_down(&self) {
        let (files, _) = self.common.files.totals();
        let excess = files.saturating_sub(self.common.options.wal_files_max + 1);
        if excess > 0 {
            self.common.gauges.stalls.fetch_add(1, Relaxed);
            tokio::time::sleep(SLOW * u32::try_from(excess.min(10)).unwrap_or(10)).await;
        }
    }

    async fn flush(&mut self, batch: Vec<Op>) -> io::Result<()> {
        self.common.gauges.flush_begins();
        match self.write_batch(&batch).await {
            Ok((starts, rotated)) => {
                self.complete(batch, &starts);
                self.written(rotated);
                Ok(())
            }
            Err(error) => {
                self.common.fail(&error);
                batch.into_iter().for_each(|op| (op.done)(Err(again(&error))));
                Err(error)
            }
        }
    }

    /// Writes one frame. Returns the position of each operation's record in the file, and whether that file is new.
    async fn write_batch(&mut self, batch: &[Op]) -> io::Result<(Vec<u64>, bool)> {
        let encode = |op: &Op| if let Body::Record(_, record) = &op.body { Some(record.encode()) } else { None };
        let encoded: Vec<Option<Bytes>> = batch.iter().map(encode).collect();
        let mut pieces: Vec<Piece<'_>> =
            batch.iter().zip(&encoded).filter_map(|(op, bytes)| piece(&op.body, bytes.as_ref())).collect();

        let body: u64 = pieces.iter().map(|p| p.len).sum();
        let full = self.position + frame::size(pieces.len(), body) > self.common.options.wal_file_bytes;
        let rotated = full && self.position > 0;
        let head = if rotated { self.rotate().await? } else { Vec::new() };
        pieces.splice(0..0, head.iter().map(Raw::piece));

        let mut starts = self.write_frame(&pieces).await?;
        starts.drain(..head.len());
        Ok((starts, rotated))
    }

    /// Writes and syncs one frame; returns the position of each record in the file.
    pub(super) async fn write_frame(&mut self, pieces: &[Piece<'_>]) -> io::Result<Vec<u64>> {
        self.common.gauges.flush_begins();
        let seed = Seed::new(self.common.id, self.sequence);
        let frame = frame::encode(seed, self.sync_seq + 1, self.digest, pieces);
        self.file.write_blocks(self.position, &frame.parts).await?;
        self.file.sync().await?;

        self.sync_seq += 1;
        self.digest = frame.digest;
        let start = self.position;
        self.position += frame.len;
        self.fresh += self.fresh_in(pieces, frame.len);

        self.common.files.extend(self.sequence, self.position);
        self.common.gauges.flush_ended(self.sync_seq);
        if self.sync_seq.is_multiple_of(MEASURE_EACH) {
            self.common.measure();
        }

        Ok(frame.starts.into_iter().map(|at| start + at).collect())
    }

    /// Writes the first frame of a file: the preamble, then the records in `tail`. Returns the file position of each
    /// record in `tail`.
    pub(super) async fn write_first(&mut self, raw: &[Raw]) -> io::Result<Vec<u64>> {
        let head = self.head();
        let pieces: Vec<_> = head.iter().chain(raw).map(Raw::piece).collect();
        let mut starts = self.write_frame(&pieces).await?;
        starts.drain(..head.len());
        Ok(starts)
    }

    /// Seals the last flush with one more frame, which proves to recovery that the flush was synced. The frame holds
    /// new `Applied` records; if the flush is already `sealed` and there are none, nothing is written.
    async fn seal(&mut self, sealed: bool) -> io::Result<()> {
        let mut raw = self.applied();
        if sealed && raw.is_empty() {
            return Ok(());
        }
        self.common.gauges.flush_begins();
        let body = raw.iter().map(|record| record.piece().len).sum();
        let full = self.position + frame::size(raw.len(), body) > self.common.options.wal_file_bytes;
        let rotated = full && self.position > 0;
        if rotated {
            raw = self.rotate().await?;
        }
        self.write_frame(&raw.iter().map(Raw::piece).collect::<Vec<_>>()).await?;
        self.written(rotated);
        self.common.measure();
        Ok(())
    }

    /// Returns an `Applied` record for each group that has applied entries since its last such record, so that later
    /// starts reject a truncation of those entries.
    fn applied(&mut self) -> Vec<Raw> {
        let mut news = Vec::new();
        let groups = &mut self.groups;
        self.applying.retain(|group, shared| {
            let (Some(shared), Some(hard)) = (shared.upgrade(), groups.get_mut(group)) else { return false };
            let (applied, last, gone) = {
                let state = shared.state();
                (state.applied, state.last, state.gone)
            };
            if !gone && applied > hard.known_applied() {
                hard.applied = applied;
                news.extend(applied.map(|upto| Raw::of(Some(*group), &Record::Applied(upto))));
            }
            !gone && applied < last
        });
        news
    }

    /// Returns the records that begin each file: the table, and an `Applied` record for each group that has applied
    /// entries beyond its segments.
    fn head(&self) -> Vec<Raw> {
        let applied = self.groups.iter().filter(|(_, hard)| hard.applied > hard.moved.as_ref().map(|moved| moved.upto));
        let applied = applied.filter_map(|(group, hard)| Some((*group, hard.applied?)));
        let applied = applied.map(|(group, upto)| Raw::of(Some(group), &Record::Applied(upto)));
        std::iter::once(self.table()).chain(applied).collect()
    }

    /// Switches to the next file; all frames of the current one are synced. Returns the records that must come first in
    /// the new file.
    async fn rotate(&mut self) -> io::Result<Vec<Raw>> {
        let next = self.sequence + 1;
        let file = walfiles::create(&*self.common.disk, self.common.id, &self.common.spares, next).await?;
        let head = self.head();
        self.common.files.insert(next, file.clone(), 0);
        self.sequence = next;
        self.file = file;
        self.position = 0;
        Ok(head)
    }

    fn table(&self) -> Raw {
        let files = self.common.files.ends().into_iter();
        let files = files.filter(|(sequence, end)| *sequence >= self.retired && *end > 0).collect();
        let table =
            Table { files, damages: self.damages.clone(), groups: self.groups.clone(), notes: self.notes.clone() };
        Raw::of(None, &Record::Table(table))
    }

    /// Asks the recycler to free the oldest files, after a switch to a new file (`rotated`) or when there are too many
    /// (each start adds a file). Asks only if half a file was written since the last request. After a switch also asks
    /// for a spare file.
    fn written(&mut self, rotated: bool) {
        let is_due = rotated || self.common.files.totals().0 > self.common.options.wal_files_max;
        if is_due && self.fresh >= self.common.options.wal_file_bytes / 2 {
            let files = self.common.files.ends();
            let full = files.len().saturating_sub(1);
            if full > KEEP_FULL {
                self.fresh = 0;
                let _ = self.jobs.send(Job::Retire(files[full - 1 - KEEP_FULL].0));
            }
        }
        if rotated {
            let _ = self.jobs.send(Job::Spare);
        }
    }

    /// Returns how many of a frame's `len` bytes count towards `bytes_since_retire`, which triggers the recycler's next
    /// round. The recycler's own records, and seals that follow only those, do not count: otherwise each round would
    /// trigger the next, and a long run of unapplied entries would be copied for ever.
    fn fresh_in(&self, pieces: &[Piece<'_>], len: u64) -> u64 {
        if pieces.is_empty() {
            return if self.fresh > 0 { len } else { 0 };
        }
        let own = |piece: &&Piece<'_>| {
            matches!(piece.kind, kind::CARRY | kind::MOVED | kind::RETIRED | kind::TABLE | kind::FAULTY | kind::APPLIED)
        };
        if pieces.iter().all(|piece| own(&piece)) {
            return 0;
        }
        len - pieces.iter().filter(own).map(|piece| piece.len).sum::<u64>()
    }

    /// Completes synced operations: updates hard state and entry locations, calls `done` in order, then shrinks the
    /// cache.
    fn complete(&mut self, batch: Vec<Op>, starts: &[u64]) {
        for (op, start) in batch.into_iter().zip(starts) {
            match op.body {
                Body::Append(append) => self.placed(append, *start, op.done),
                Body::Record(group, record) => {
                    self.take(group, &record);
                    (op.done)(Ok(()));
                }
                Body::Close | Body::Fail(_) => unreachable!("`Close` and `Fail` are never part of a batch"),
            }
        }
        self.cache.shrink();
        self.common.gauges.cached_bytes.store(self.cache.bytes() as u64, Relaxed);
    }

    fn placed(&mut self, append: Append, start: u64, done: Done) {
        let Append { shared, first, end, epoch, carried_from, at, len, .. } = append;
        shared.state().place(first, &at, epoch, carried_from, self.sequence, start);
        done(Ok(()));
        if carried_from.is_none() {
            self.applying.entry(shared.owner.group).or_insert_with(|| Arc::downgrade(&shared));
            let bytes = len + (end - first) * size_of::<Slot>() as u64;
            self.cache.add(shared, first, end, epoch, usize::try_from(bytes).unwrap_or(usize::MAX));
        }
    }

    fn take(&mut self, group: Option<GroupId>, record: &Record) {
        match (group, record) {
            (Some(group), Record::Remove) => drop(self.groups.remove(&group)),
            (Some(group), Record::Create(_)) => self.groups.entry(group).or_default().apply(record),
            (Some(group), record) => {
                if let Some(hard) = self.groups.get_mut(&group) {
                    hard.apply(record);
                }
            }
            (None, Record::Note { key, value }) => drop(self.notes.insert(key.clone(), value.clone())),
            (None, Record::Retired { next }) => {
                self.retired = *next;
                self.damages.retain(|(file, _)| file >= next);
            }
            (None, _) => {}
        }
    }
}

fn piece<'a>(body: &'a Body, encoded: Option<&'a Bytes>) -> Option<Piece<'a>> {
    match (body, encoded) {
        (Body::Append(append), _) => {
            let Append { first, end, len, carried_from, parts, .. } = append;
            let kind = if carried_from.is_some() { kind::CARRY } else { kind::APPEND };
            Some(Piece { group: append.shared.owner.group.0, kind, first: *first, end: *end, parts, len: *len })
        }
        (Body::Record(group, record), Some(bytes)) => {
            let (first, end) = range(record);
            let group = group.map_or(NO_GROUP, |g| g.0);
            let parts = std::slice::from_ref(bytes);
            Some(Piece { group, kind: record.kind(), first, end, parts, len: bytes.len() as u64 })
        }
        _ => None,
    }
}

/// Takes the operations for one frame, and the `Close` or `Fail` that follows them, if any.
fn take_frame(waiting: &mut VecDeque<Op>) -> (Vec<Op>, Option<Op>) {
    let mut batch = Vec::with_capacity(waiting.len().min(FRAME_RECORDS));
    let mut bytes = 0;

    while let Some(op) = waiting.pop_front() {
        if matches!(op.body, Body::Close | Body::Fail(_)) {
            return (batch, Some(op));
        }
        if let Body::Append(append) = &op.body {
            bytes += append.len;
            if bytes > FRAME_BYTES && !batch.is_empty() {
                waiting.push_front(op);
                break;
            }
        }

        batch.push(op);
        if batch.len() == FRAME_RECORDS {
            break;
        }
    }
    (batch, None)
}

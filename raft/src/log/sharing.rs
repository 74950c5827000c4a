//! Shared files: WAL files that stay after they retire, because segments refer to the payloads of large entries in them
//! instead of holding a copy.
//!
//! ```text
//!  write    references in a segment, and its reference table, synced ─▶ `MovedToSegments` record
//!  retire   `Retired` record ─▶ wal/<sequence>.wal is renamed to wal/<sequence>.shared if a list names it
//!  free     purge, install or removal, durable ─▶ lists deleted ─▶ file deleted, or holes punched between the payloads
//! ```
//! * **Invariant:** every reference that the WAL has recorded is in a [list](super::references) of a durable table.
//! * **Invariant:** a list is dropped only when no later start reads its references, so neither its deletion nor the
//!   freeing of its payloads needs a sync.
//! * **Invariant:** holes are punched only into retired files, which recovery does not read.

use super::{
    context::DirectoryContext,
    entry::ReplicaKey,
    io::{corruption_error, is_damage, is_out_of_space, read_medium, write_atomically},
    references::{ReclaimStep, ReferenceList},
    segment::SegmentRange,
    segment_cursor::{ReadMode, SegmentCursor},
    segment_reader::{self, Query},
    state::SharedGroupState,
    verify::{self, Cause},
    wal_files::{self, LiveWalFile},
};
use crate::{
    disk::{BLOCK, File},
    observe,
};
use highwater_util::Bug;
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// Length from which a payload is large. Alone between two holes, such a payload occupies 1.27 times its length on
/// average.
const LARGE_PAYLOAD_BYTES_MIN: u32 = 15 << 10;
/// Size up to which WAL files occur only in tests and simulations. Their entries are small, and their frames are mostly
/// padding, so the thresholds are lowered until both sharing and copying take place.
const SIMULATED_FILE_BYTES_MAX: u64 = 64 << 10;
const SIMULATED_LARGE_PAYLOAD_BYTES_MIN: u32 = 128;
/// Payload bytes that always justify a reference list. With less, copying costs no more than the table's two syncs.
const LIST_BYTES_MIN: u64 = 1 << 20;
/// Large payload bytes per flush from which a file is shared on a file system with a journal. A shared file is not
/// reused, so each flush into its successor also commits the journal, which writes about 20 KiB and takes longer than a
/// small flush.
const JOURNALED_FLUSH_BYTES_MIN: u64 = 96 << 10;
/// Number of files that are measured or deleted after a job of the recycler, even if other jobs wait.
const CHECKS_PER_JOB: usize = 256;
/// Temporary file with which the file system is tested.
const PROBE_PATH: &str = "wal/probe";

impl DirectoryContext {
    pub(super) fn has_simulated_sizes(&self) -> bool {
        self.options.wal_file_bytes <= SIMULATED_FILE_BYTES_MAX
    }

    /// Returns the length from which a segment may refer to a payload.
    pub(super) fn large_payload_bytes_min(&self) -> u32 {
        if self.has_simulated_sizes() { SIMULATED_LARGE_PAYLOAD_BYTES_MIN } else { LARGE_PAYLOAD_BYTES_MIN }
    }

    /// Returns the payload bytes in `file` below which a write to a segment copies them all. This limits the lists to
    /// about 64 per file. Less is enough while the file is still filling.
    fn list_bytes_min(&self, file: &LiveWalFile) -> u64 {
        let least = (self.options.wal_file_bytes / 64).min(LIST_BYTES_MIN) / 4;
        if self.has_simulated_sizes() { least } else { (file.end / 64).clamp(least, 4 * least) }
    }

    /// Whether sharing is allowed, and saves more than the recycling of this file would.
    fn is_worth_sharing(&self, sequence: u64, file: &LiveWalFile) -> bool {
        let flush_bytes_min = if self.sharing.has_journal.load(Relaxed) { JOURNALED_FLUSH_BYTES_MIN } else { 0 };
        let is_mostly_large = match self.has_simulated_sizes() {
            true => sequence % 2 == 1,
            false => file.large_payload_bytes > (file.end / 2).max(file.flushes * flush_bytes_min),
        };
        is_mostly_large && self.sharing.is_allowed.load(Relaxed) && !self.sharing.is_unsupported.load(Relaxed)
    }

    /// Whether the next WAL file will probably be shared, as the newest full one is. Filling it with zeros first would
    /// write each of its bytes twice.
    pub(super) fn expects_sharing(&self) -> bool {
        matches!(&self.files.all()[..], [.., (sequence, file), _] if self.is_worth_sharing(*sequence, file))
    }

    /// Returns the number of spares to keep ready. A referenced file yields none when it retires, and a full disk needs
    /// two files that can be reused in turn.
    pub(super) fn spares_wanted(&self) -> usize {
        let is_any_referenced = self.files.end_positions().iter().any(|(file, _)| self.references.is_referenced(*file));
        if is_any_referenced { wal_files::SPARES_MAX } else { 1 }
    }

    /// Returns the live WAL files to which segments may refer, each with the payload bytes that a list needs. When space
    /// is short, those are only the files that cannot be recycled anyway.
    pub(super) async fn shareable_files(&self) -> io::Result<BTreeMap<u64, u64>> {
        let mut shareable = BTreeMap::new();
        for (sequence, file) in self.files.all().into_iter().filter(|(_, file)| !file.is_damaged) {
            if (self.references.is_referenced(sequence) && self.has_reference_tables())
                || (self.is_worth_sharing(sequence, &file) && !self.is_short_of_space())
            {
                shareable.insert(sequence, self.list_bytes_min(&file));
            }
        }
        if shareable.is_empty() || !self.supports_holes().await? {
            return Ok(BTreeMap::new());
        }
        self.upgrade_format().await?;
        Ok(shareable)
    }

    /// Whether the file system can free parts of a file. Without that, one record could keep a whole file.
    async fn supports_holes(&self) -> io::Result<bool> {
        if !self.sharing.is_probed.load(Relaxed) {
            let probed = async { self.disk.open(PROBE_PATH, true).await?.punch_hole(0, BLOCK).await }.await;
            self.disk.remove(PROBE_PATH).await?;
            match probed {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    tracing::info!("file system cannot free parts of a file, so large batches are written twice");
                    self.sharing.is_unsupported.store(true, Relaxed);
                }
                // The next write tries again.
                Err(_) => return Ok(false),
            }
            self.sharing.is_probed.store(true, Relaxed);
        }
        Ok(!self.sharing.is_unsupported.load(Relaxed))
    }

    /// Drops the lists of a replica's entries `indexes`, whose references no start may read any more. Returns whether
    /// there were any.
    pub(super) async fn release_references(&self, owner: ReplicaKey, indexes: Range<u64>) -> io::Result<bool> {
        let lists = self.references.remove(owner, indexes);
        for list in lists.iter().filter(|_| !self.has_reference_tables()) {
            self.disk.remove(&list.path()).await?;
        }
        Ok(!lists.is_empty())
    }

    /// Keeps a retired WAL file as a shared file if segments refer to it; returns whether they do. If a crash undoes the
    /// renaming, the next start repeats it.
    pub(super) async fn keep_if_referenced(&self, sequence: u64) -> io::Result<bool> {
        if !self.references.is_referenced(sequence) {
            return Ok(false);
        }
        let path = wal_files::shared_path(sequence);
        if !wal_files::rename_if_present(&*self.disk, &wal_files::path(sequence), &path).await?
            && let Some(file) = self.files.file(sequence)
        {
            // The file has lost its name, but is still open.
            let len = usize::try_from(file.len().await?).map_err(io::Error::other)?;
            write_atomically(&*self.disk, wal_files::WAL_DIR, &path, read_medium(&*file, 0, len).await?.bytes).await?;
        }
        self.references.note_shared(sequence);
        observe::reached("write-ahead log file shared");
        Ok(true)
    }

    pub(super) fn has_space_to_reclaim(&self) -> bool {
        self.references.next_step(self.is_low_on_space()).is_some()
    }

    /// Frees what segments no longer use of shared files. While `has_waiting_job`, stops after one file with holes.
    pub(super) async fn reclaim_space(&self, has_waiting_job: impl Fn() -> bool) -> io::Result<()> {
        let mut steps = 0;
        while let Some(step) = self.references.next_step(self.is_low_on_space()) {
            let sequence = step.file();
            self.references.begin_step(step);
            match self.reclaim(step).await {
                Ok(occupied) => self.references.finish_step(step, occupied),
                // A hole may need a block for the file's metadata.
                Err(error) if is_out_of_space(&error) => {
                    self.references.request_check(sequence);
                    if !self.release_reserve().await? {
                        break;
                    }
                }
                // No record is at risk, and every start would meet the same file again.
                Err(error) => {
                    let path = wal_files::shared_path(sequence);
                    tracing::warn!(path, %error, "failed to free the unused parts of a shared file");
                }
            }

            steps += 1;
            if (step == ReclaimStep::Punch(sequence) || steps >= CHECKS_PER_JOB) && has_waiting_job() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the bytes that the step's file occupies afterwards; `None` if there is no such shared file.
    async fn reclaim(&self, step: ReclaimStep) -> io::Result<Option<u64>> {
        let sequence = step.file();
        let path = wal_files::shared_path(sequence);
        let mut lists = self.references.lists_in_file(sequence);
        if lists.is_empty() {
            return self.disk.remove(&path).await.map(|()| None);
        }
        if Bug::SharedFreedEarly.is_injected() {
            lists.truncate(1);
        }

        let file = match self.disk.open(&path, false).await {
            // The file is still part of the WAL, and is checked when it retires. Or it is lost, which reads report.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        if step == ReclaimStep::Punch(sequence) {
            let mut payloads = Vec::new();
            for list in &lists {
                // The segments of a faulty replica are not known.
                let Some(listed) = self.payloads_of(list).await? else { return file.occupied_bytes().await.map(Some) };
                payloads.extend(listed);
            }
            match punch_between(&*file, payloads).await {
                // The directory was moved to another file system.
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
                other => other?,
            }
        }
        file.occupied_bytes().await.map(Some)
    }

    /// Reads the byte ranges of a list's payloads from its segment; `None` if that is not open in this process.
    async fn payloads_of(&self, list: &ReferenceList) -> io::Result<Option<Vec<Range<u64>>>> {
        let shared = self.groups().get(&list.owner.group).filter(|shared| shared.owner == list.owner).cloned();
        let Some(shared) = shared else { return Ok(None) };
        let Some(range) = shared.state().segment_range_of(list.first) else { return Ok(None) };
        let payloads = self.read_references(&shared, &range, list).await;
        let is_known = shared.state().damage.iter().any(|damage| range.entries().contains(&damage.entries.start));
        if payloads.as_ref().is_err_and(is_damage) && !is_known {
            verify::verify_segment(self, &shared, range, Cause::FailedRead).await?;
        }
        payloads
    }

    async fn read_references(
        &self,
        shared: &Arc<SharedGroupState>,
        range: &SegmentRange,
        list: &ReferenceList,
    ) -> io::Result<Option<Vec<Range<u64>>>> {
        let query = Query::by_index(list.first..range.end, 0);
        let Some((from, position)) = segment_reader::find_start(self, shared, range, &query, false).await? else {
            return Ok(None);
        };

        let segment = (&range.segment, range.is_open);
        let mut cursor = SegmentCursor::open(&*self.disk, list.owner, segment, position, ReadMode::Prefixes).await?;
        let mut payloads = Vec::new();
        let mut bytes = 0;
        for index in from..range.end {
            let Some(stored) = cursor.next().await?.filter(|stored| stored.applied.entry.index == index) else { break };
            let listed = stored.reference.filter(|reference| index >= list.first && reference.file == list.file);
            bytes += listed.map_or(0, |reference| u64::from(reference.len));
            payloads.extend(listed.map(|reference| reference.range()));
            if bytes == list.bytes {
                return Ok(Some(payloads));
            }
        }
        Err(corruption_error(format!("{} lacks references that its table lists", range.segment.path(list.owner))))
    }
}

/// Frees the blocks of `file` that hold no byte of `payloads`.
async fn punch_between(file: &dyn File, mut payloads: Vec<Range<u64>>) -> io::Result<()> {
    let file_end = file.len().await?.next_multiple_of(BLOCK);
    payloads.push(file_end..file_end);
    payloads.sort_unstable_by_key(|payload| payload.start);

    let mut hole_start = 0;
    let mut has_punched = false;
    for payload in payloads {
        let hole_end = payload.start / BLOCK * BLOCK;
        if hole_start < hole_end {
            file.punch_hole(hole_start, hole_end - hole_start).await?;
            has_punched = true;
        }
        hole_start = hole_start.max(payload.end.next_multiple_of(BLOCK));
    }
    if !has_punched {
        return Ok(());
    }
    observe::reached("holes punched into a shared file");
    // Some file systems reuse the blocks only after a sync.
    file.sync().await
}

//! The recycler thread: recycles WAL files, and does all other work that no append should wait for.
//!
//! A WAL file is retired in these steps: move applied entries to segments (synced) → write restart checkpoints → copy
//! the other entries to the newest file ("carry forward") → sync a `Retired` record → recycle. A crash in between
//! repeats work but loses none. So does a lack of disk space; see [`space`](super::space). A file that segments refer to
//! is not recycled, but [shared](super::sharing).
//!
//! A *checkpoint* is a snapshot of a group's state machine; the next start resumes applying from the *restart*
//! checkpoint, which the group's *owner* (the replica code that uses its log) supplies. The *purge point* is the last
//! entry that Raft has dropped.

use super::{
    Checkpoint, Entry, LogId, checkpoint,
    context::{DirectoryContext, PanicGuard},
    core::{AppendOp, DirectoryCore, RecyclerJob, WalOpBody},
    entry::{self, ReplicaKey},
    io::{closed_error, completion_channel, is_out_of_space},
    reader::{self, WalEntryRef},
    record::Record,
    segment::{self, Segment},
    segment_writer::{move_applied_below, move_applied_to_segments},
    state::{EntryLocation, SharedGroupState},
    wal_files,
};
use crate::{clock, disk::BLOCK, observe};
use highwater_util::Bug;
use std::{
    io,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};

/// Time limit for a group's owner to supply a restart checkpoint. A missing checkpoint only makes the next start
/// slower.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before an owner whose checkpoint timed out is asked again. Otherwise each WAL file, which all groups share,
/// would wait for that owner.
const CHECKPOINT_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum payload bytes that are carried forward in one WAL record, unless a single entry is larger.
const COPY_FORWARD_BYTES_MAX: usize = 1 << 20;
/// Number of attempts to move one group's entries out of a WAL file; after them the file stays until the next `Retire`
/// job.
const FILE_DRAIN_ATTEMPTS_MAX: usize = 4;

pub(super) struct WalRecycler {
    context: Arc<DirectoryContext>,
    core: Weak<DirectoryCore>,
    spares_created: u64,
}

impl WalRecycler {
    pub(super) fn new(context: Arc<DirectoryContext>, core: Weak<DirectoryCore>) -> Self {
        Self { context, core, spares_created: 0 }
    }

    /// Runs jobs until all senders are dropped.
    pub(super) async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<RecyclerJob>) {
        let _panic_guard = PanicGuard(self.context.clone());
        while let Some(job) = jobs.recv().await {
            if self.context.failure().is_some() {
                continue;
            }
            if let RecyclerJob::Barrier(done) = job {
                let _ = done.send(());
                continue;
            }
            let work = async {
                self.run_or_postpone(&job).await?;
                self.context.reclaim_space(|| !jobs.is_empty()).await
            };
            match work.await {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Err(error) => self.stop(error),
                Ok(()) => {}
            }
        }
    }

    /// Runs a job. Without space it is given the reserve, and otherwise abandoned: waiting would hold up the deletions
    /// that are queued after it.
    async fn run_or_postpone(&mut self, job: &RecyclerJob) -> io::Result<()> {
        loop {
            match self.run_job(job).await {
                Err(error) if is_out_of_space(&error) => {}
                other => return other,
            }
            if !self.context.release_reserve().await? {
                self.context.space.has_postponed_job.store(true, Relaxed);
                return Ok(());
            }
        }
    }

    /// Stops the directory after a storage error, WAL thread included.
    fn stop(&self, error: io::Error) {
        self.context.fail(&error);
        if let Some(core) = self.core.upgrade() {
            core.submit(WalOpBody::Fail(error), Box::new(|_| ()));
        }
    }

    async fn run_job(&mut self, job: &RecyclerJob) -> io::Result<()> {
        match job {
            RecyclerJob::Retire(upto) => self.retire(*upto).await,
            RecyclerJob::CreateSpare => self.ensure_spares().await,
            RecyclerJob::PersistInstall(shared, last) => {
                persist_installed_checkpoint(&self.context, shared, *last).await
            }
            RecyclerJob::DeletePurgedSegments(shared, upto) => self.delete_purged_segments(shared, *upto).await,
            RecyclerJob::DeleteReplicaFiles(owner) => {
                self.context.references.remove(*owner, 0..u64::MAX);
                self.context.disk.remove(&segment::replica_dir(*owner)).await
            }
            RecyclerJob::ManageSpace => self.manage_space().await,
            RecyclerJob::Roll(shared) => self.roll(shared).await,
            RecyclerJob::Reclaim | RecyclerJob::Barrier(_) => Ok(()),
        }
    }

    /// Restores the reserve and a spare, which a start needs if the disk is full by then. If a job was postponed or there
    /// is no room for a spare, retires all full WAL files: that yields a spare, and frees the space of the other files.
    async fn manage_space(&mut self) -> io::Result<()> {
        self.context.space.is_check_queued.store(false, Relaxed);
        self.context.restore_reserve().await?;
        if let Some(number) = self.next_spare_number() {
            self.context.allocate_spare(number).await?;
        }

        let needs_files = self.context.space.has_postponed_job.swap(false, Relaxed) || self.context.spares.count() == 0;
        if let (true, [.., (newest_full, _), _]) = (needs_files, &self.context.files.end_positions()[..]) {
            // Queued, so that it runs after the `PersistInstall` jobs of the records in these files.
            let core = self.core.upgrade().ok_or_else(closed_error)?;
            let _ = core.recycler_jobs.send(RecyclerJob::Retire(*newest_full));
        }
        Ok(())
    }

    /// Ends a group's open segment at its last applied entry.
    async fn roll(&self, shared: &SharedGroupState) -> io::Result<()> {
        if !is_usable(shared) {
            return Ok(());
        }
        persist_postponed_install(&self.context, shared).await?;

        let core = self.core.upgrade().ok_or_else(closed_error)?;
        let Some(base) = request_checkpoint(shared).await else { return Ok(()) };
        let end = base.last.index + 1;
        shared.state().add_boundary(base);
        confine_damage(shared, move_applied_below(&self.context, &core, shared, end).await)
    }

    async fn ensure_spares(&mut self) -> io::Result<()> {
        for _ in 0..wal_files::SPARES_MAX {
            let Some(number) = self.next_spare_number() else { break };
            let DirectoryContext { disk, spares, options, .. } = &*self.context;
            match self.context.expects_sharing() {
                true => self.context.allocate_spare(number).await?,
                false => wal_files::create_spare(&**disk, spares, number, options.wal_file_bytes).await?,
            }
        }
        Ok(())
    }

    /// Returns an unused number for a new spare; `None` if enough spares are ready or space is short.
    fn next_spare_number(&mut self) -> Option<u64> {
        if self.context.spares.count() >= self.context.spares_wanted() || self.context.is_short_of_space() {
            return None;
        }
        self.spares_created += 1;
        let newest = self.context.files.end_positions().last().map_or(0, |(sequence, _)| *sequence);
        Some((newest << 8) | (self.spares_created & 0xff) | (1 << 63))
    }

    /// Retires the WAL files with numbers up to `upto`, oldest first. Stops early after a file of which more than a
    /// quarter had to be carried forward.
    async fn retire(&mut self, upto: u64) -> io::Result<()> {
        let files = self.context.files.end_positions();
        for (file, end) in files.iter().filter(|(file, _)| *file <= upto) {
            let core = self.core.upgrade().ok_or_else(closed_error)?;
            let Some(carried) = self.drain_file(&core, *file).await? else {
                tracing::warn!(file, "WAL file still has live entries, postponing recycling");
                return Ok(());
            };

            core.write_record(None, Record::Retired { next: file + 1 }).await?;
            let is_shared = self.context.keep_if_referenced(*file).await?;
            self.context.files.remove(*file);
            if !is_shared {
                self.recycle(*file, *end).await?;
            }
            if carried > self.context.options.wal_file_bytes / 4 {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Turns a retired file of `end` bytes into a spare, or deletes it.
    async fn recycle(&self, file: u64, end: u64) -> io::Result<()> {
        let is_short = self.context.is_short_of_space();
        let spares_max = match () {
            // A file that a large record made longer would never shrink, and each start reads WAL files whole.
            () if end > self.context.options.wal_file_bytes.next_multiple_of(BLOCK) => 0,
            () if is_short => 1,
            () => wal_files::SPARES_MAX,
        };
        wal_files::recycle(&*self.context.disk, &self.context.spares, file, spares_max).await?;
        if is_short {
            // A start after a power loss could not create another spare.
            self.context.disk.sync_directory(wal_files::WAL_DIR).await?;
        }
        observe::reached("write-ahead log file recycled");
        Ok(())
    }

    /// Moves the live entries of all groups out of a WAL file. Returns the bytes carried forward; `None` when the file
    /// is still needed.
    async fn drain_file(&self, core: &DirectoryCore, file: u64) -> io::Result<Option<u64>> {
        let groups: Vec<_> = self.context.groups().values().cloned().collect();
        for shared in &groups {
            persist_postponed_install(&self.context, shared).await?;
        }
        let is_short = self.context.is_short_of_space();
        if is_short {
            self.move_file_to_segments(core, &groups, file).await?;
        }

        let mut carried = 0;
        for shared in groups {
            match self.drain_group(core, &shared, file, !is_short).await {
                Ok(Some(bytes)) => carried += bytes,
                Ok(None) => return Ok(None),
                // Only this replica is damaged. The WAL's files do not wait for its replacement, which may never come.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    shared.mark_faulty(error.to_string());
                    record_fault(core, &shared).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Some(carried))
    }

    /// Uses scarce space to empty one WAL file: moves the applied entries up to those in `file` to segments, as far as
    /// they fit. Fails like a full disk unless the rest can be carried forward in half of the room that is left in the
    /// WAL; deletions need the other half for their records.
    async fn move_file_to_segments(
        &self,
        core: &DirectoryCore,
        groups: &[Arc<SharedGroupState>],
        file: u64,
    ) -> io::Result<()> {
        let groups: Vec<_> = groups.iter().filter(|shared| is_usable(shared)).collect();
        for shared in &groups {
            let end = shared.state().slots_in_wal_file(file).last().map(|slot| slot.header.id.index + 1);
            let Some(end) = end else { continue };
            match confine_damage(shared, move_applied_below(&self.context, core, shared, end).await) {
                Err(error) if is_out_of_space(&error) => break,
                other => other?,
            }
        }

        let mut remaining = 0;
        for shared in groups.into_iter().filter(|shared| is_usable(shared)) {
            let bytes: u64 = shared.state().slots_in_wal_file(file).map(|slot| slot.header.size()).sum();
            remaining += bytes.next_multiple_of(BLOCK);
        }
        let file_bytes = self.context.options.wal_file_bytes;
        let written = self.context.files.end_positions().last().map_or(0, |(_, end)| *end);
        let room = file_bytes.saturating_sub(written) + file_bytes * self.context.spares.count() as u64;
        if remaining <= room / 2 { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
    }

    /// Moves one group's live entries out of a WAL file: with `use_segments` the applied ones to segments, and the rest
    /// to the newest file. Returns the bytes carried forward; `None` when the group still needs the file.
    async fn drain_group(
        &self,
        core: &DirectoryCore,
        shared: &Arc<SharedGroupState>,
        file: u64,
        use_segments: bool,
    ) -> io::Result<Option<u64>> {
        if record_fault(core, shared).await? {
            return Ok(Some(0));
        }

        let mut carried = 0;
        let mut rounds = 0;
        while group_needs_wal_file(shared, file) {
            rounds += 1;
            if rounds > FILE_DRAIN_ATTEMPTS_MAX {
                return Ok(None);
            }
            if rounds == 1 && use_segments {
                self.move_to_segments_and_checkpoint(core, shared).await?;
            }
            if Bug::RecycledEarly.is_injected() {
                break;
            }
            carried += self.copy_entries_to_newest_file(core, shared, file).await?;
        }
        Ok(Some(carried))
    }

    /// Moves applied entries to segments. Then saves the state machine's checkpoint as the restart checkpoint, if it is
    /// newer than the saved one and the WAL has recorded that all entries that it covers are in segments.
    async fn move_to_segments_and_checkpoint(&self, core: &DirectoryCore, shared: &SharedGroupState) -> io::Result<()> {
        let candidate = request_checkpoint(shared).await;
        inject_early_checkpoint_bug(&self.context, shared.owner, candidate.as_ref()).await?;
        move_applied_to_segments(&self.context, core, shared).await?;

        let Some(candidate) = candidate else { return Ok(()) };
        let should_save = {
            let state = shared.state();
            let newer = state.restart_checkpoint.as_ref().is_none_or(|saved| saved.last < candidate.last);
            newer && state.installed.is_none() && !state.removed && state.recorded >= Some(candidate.last)
        };

        if should_save {
            let path = checkpoint::restart_checkpoint_path(shared.owner);
            let write = checkpoint::write(&*self.context.disk, shared.owner, &path, &candidate);
            self.context.gauges.time_background_write(write).await?;
            let mut state = shared.state();
            if state.restart_checkpoint.as_ref().is_none_or(|saved| saved.last < candidate.last) {
                state.restart_checkpoint = Some(candidate);
            }
        }
        Ok(())
    }

    /// Carries a group's entries in the WAL file `file` forward to the newest file. Returns their size in bytes.
    async fn copy_entries_to_newest_file(
        &self,
        core: &DirectoryCore,
        shared: &Arc<SharedGroupState>,
        file: u64,
    ) -> io::Result<u64> {
        let mut bytes = 0;
        while let Some(wal_entries) = next_entries_to_copy_forward(shared, file) {
            let cached = wal_entries
                .iter()
                .map(|c| shared.state().slot(c.header.id.index)?.cached_entry())
                .collect::<Option<Vec<_>>>();
            let entries = match cached {
                Some(entries) => entries,
                None => match reader::read_wal(&self.context, shared, &wal_entries).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(bytes),
                    other => other?,
                },
            };
            bytes += wal_entries.iter().map(|wal_entry| wal_entry.header.size()).sum::<u64>();
            observe::reached("tail carried forward");
            enqueue_copy_forward(core, shared, file, &wal_entries, entries).await?;
        }
        Ok(bytes)
    }

    /// Deletes whole segments that are below both the log start and `upto`, the purge point that the next start would
    /// find.
    async fn delete_purged_segments(&self, shared: &SharedGroupState, upto: LogId) -> io::Result<()> {
        let (purged, released_end) = {
            let mut state = shared.state();
            let start = state.start_offset;
            let keep = state.segments.iter().rposition(|s| s.offset <= start && s.base <= Some(upto)).unwrap_or(0);
            let purged: Vec<Segment> = state.segments.drain(..keep).collect();
            // A first segment past `upto` comes from a later install or purge, which may not be durable yet.
            let first = state.segments.first().filter(|segment| segment.base <= Some(upto));
            (purged, first.map_or(0, |segment| segment.first))
        };
        remove_segments(&self.context, shared.owner, purged).await?;
        self.context.release_references(shared.owner, 0..released_end).await.map(drop)
    }
}

/// With the injected bug `CheckpointAhead`, saves the restart checkpoint before the entries that it covers are durable.
async fn inject_early_checkpoint_bug(
    context: &DirectoryContext,
    owner: ReplicaKey,
    candidate: Option<&Checkpoint>,
) -> io::Result<()> {
    let (true, Some(candidate)) = (Bug::CheckpointAhead.is_injected(), candidate) else { return Ok(()) };
    context.disk.create_directory(&segment::replica_dir(owner)).await?;
    context.disk.sync_directory(super::io::GROUPS_DIR).await?;
    checkpoint::write(&*context.disk, owner, &checkpoint::restart_checkpoint_path(owner), candidate).await
}

/// Returns whether a replica is faulty. If so, records that in the WAL, so that the next start knows it without the
/// damaged file.
async fn record_fault(core: &DirectoryCore, shared: &SharedGroupState) -> io::Result<bool> {
    let written = {
        let state = shared.state();
        let Some(reason) = state.fault.clone() else { return Ok(false) };
        // Queued under the lock: after the replica's removal, the record would mark its successor.
        (!state.fault_recorded && !state.removed)
            .then(|| core.write_record(Some(shared.owner.group), Record::Faulty(reason)))
    };
    if let Some(written) = written {
        written.await?;
        shared.state().fault_recorded = true;
    }
    Ok(true)
}

/// Deletes the files of segments. Not synced: files that reappear after a crash are deleted at the next start.
pub(super) async fn remove_segments(
    context: &DirectoryContext,
    owner: ReplicaKey,
    segments: impl IntoIterator<Item = Segment>,
) -> io::Result<()> {
    for segment in segments {
        let path = segment.path(owner);
        // A damaged segment keeps its name if only its shared file is missing.
        let quarantined = segment.damaged.then(|| format!("{path}{}", segment::DAMAGED_SUFFIX));
        for path in quarantined.into_iter().chain([path, segment.index_path(owner), segment.base_path(owner)]) {
            context.disk.remove(&path).await?;
        }
    }
    Ok(())
}

/// Whether a group still needs a WAL file.
fn group_needs_wal_file(shared: &SharedGroupState, file: u64) -> bool {
    shared.state().slots_in_wal_file(file).next().is_some()
}

/// Whether a replica is neither removed nor faulty.
fn is_usable(shared: &SharedGroupState) -> bool {
    let state = shared.state();
    !state.removed && state.fault.is_none()
}

/// Turns an error about damaged data into a fault of this replica alone.
fn confine_damage(shared: &SharedGroupState, result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            shared.mark_faulty(error.to_string());
            Ok(())
        }
        other => other,
    }
}

/// Asks the owner for a restart checkpoint, and waits until the log knows that the entries covered by it are applied.
/// Returns `None` if the owner supplies none in time.
async fn request_checkpoint(shared: &SharedGroupState) -> Option<Checkpoint> {
    let checkpointer = {
        let state = shared.state();
        if state.skip_checkpoint_until.is_some_and(|until| clock::now() < until) {
            return None;
        }
        state.checkpointer.clone()?
    };

    let (tx, rx) = oneshot::channel();
    checkpointer(tx);
    let wait = async {
        let checkpoint = rx.await.ok()?;
        loop {
            let advanced = shared.applied_advanced.notified();
            if shared.state().applied >= Some(checkpoint.last) {
                return Some(checkpoint);
            }
            advanced.await;
        }
    };

    let result = tokio::time::timeout(CHECKPOINT_TIMEOUT, wait).await;
    shared.state().skip_checkpoint_until = result.is_err().then(|| clock::now() + CHECKPOINT_RETRY_DELAY);
    result.ok().flatten()
}

/// Returns the next consecutive entries that are still stored in `file`, up to `COPY_FORWARD_BYTES_MAX` of payload but
/// at least one.
fn next_entries_to_copy_forward(shared: &SharedGroupState, file: u64) -> Option<Vec<WalEntryRef>> {
    let state = shared.state();
    let mut run: Vec<WalEntryRef> = Vec::new();
    let mut bytes = 0;
    for slot in &state.slots {
        match slot.location {
            EntryLocation::Wal { file: f, position } if f == file => {
                bytes += slot.header.len as usize;
                if bytes > COPY_FORWARD_BYTES_MAX && !run.is_empty() {
                    break;
                }
                run.push(WalEntryRef { header: slot.header, file, position });
            }
            _ if run.is_empty() => {}
            _ => break,
        }
    }
    (!run.is_empty() && !state.removed).then_some(run)
}

async fn enqueue_copy_forward(
    core: &DirectoryCore,
    shared: &Arc<SharedGroupState>,
    file: u64,
    wal_entries: &[WalEntryRef],
    entries: Vec<Entry>,
) -> io::Result<()> {
    let first = wal_entries[0].header.id.index;
    let end = first + wal_entries.len() as u64;
    let encoded = entry::encode(shared.owner, entries);
    let (done, wait) = completion_channel();

    let queued = {
        let state = shared.state();
        let is_unchanged = |wal_entry: &WalEntryRef| {
            state.slot(wal_entry.header.id.index).is_some_and(|s| {
                s.header == wal_entry.header && s.location == EntryLocation::Wal { file, position: wal_entry.position }
            })
        };
        if state.removed || !wal_entries.iter().all(is_unchanged) {
            return Ok(());
        }

        let append = AppendOp {
            shared: shared.clone(),
            first,
            end,
            epoch: state.epoch,
            carried_from: Some(file),
            entry_positions: encoded.entries.iter().map(|e| e.position).collect(),
            parts: encoded.parts,
            len: encoded.len,
        };
        // Queued under the lock, so that no truncation comes between the check and the record.
        core.try_submit(WalOpBody::Append(append), done)
    };

    if let Err(rejected) = queued {
        rejected.fail();
    }
    wait.await.unwrap_or_else(|_| Err(closed_error()))
}

/// Writes the checkpoint that was installed at `last` to checkpoint files, so that the WAL file with the install record
/// can retire, and deletes the segments that the checkpoint replaced. A later install, which may not be durable yet,
/// has a job of its own.
pub(super) async fn persist_installed_checkpoint(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    last: LogId,
) -> io::Result<()> {
    let result = write_installed_checkpoint(context, shared, last).await;
    shared.state().postponed_install = result.is_err().then_some(last);
    result
}

/// Repeats [`persist_installed_checkpoint`] if it found no space.
async fn persist_postponed_install(context: &DirectoryContext, shared: &SharedGroupState) -> io::Result<()> {
    let Some(last) = shared.state().postponed_install else { return Ok(()) };
    persist_installed_checkpoint(context, shared, last).await
}

async fn write_installed_checkpoint(
    context: &DirectoryContext,
    shared: &SharedGroupState,
    last: LogId,
) -> io::Result<()> {
    let (checkpoint, has_newer_restart) = {
        let state = shared.state();
        let Some(checkpoint) = state.installed.clone().filter(|checkpoint| checkpoint.last == last) else {
            return Ok(());
        };
        (checkpoint, state.restart_checkpoint.as_ref().is_some_and(|restart| restart.last > last))
    };

    let owner = shared.owner;
    let directory = segment::replica_dir(owner);
    context.disk.create_directory(&directory).await?;
    context.disk.sync_directory(super::io::GROUPS_DIR).await?;

    // Deleting comes first, to make room. Until the files are written, the checkpoint is in the WAL.
    let first = Segment::starting_after(Some(checkpoint.last), checkpoint.offset);
    remove_segments_below(context, owner, first.first).await?;
    checkpoint::write(&*context.disk, owner, &first.base_path(owner), &checkpoint).await?;
    if !has_newer_restart {
        checkpoint::write(&*context.disk, owner, &checkpoint::restart_checkpoint_path(owner), &checkpoint).await?;
    }

    let mut state = shared.state();
    if state.installed.as_ref() == Some(&checkpoint) {
        state.installed = None;
    }
    Ok(())
}

/// Deletes the files of segments that begin below the index `first`, durably.
async fn remove_segments_below(context: &DirectoryContext, owner: ReplicaKey, first: u64) -> io::Result<()> {
    context.release_references(owner, 0..first).await?;
    let directory = segment::replica_dir(owner);
    for name in context.disk.list(&directory).await? {
        let first_index = name.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        if first_index.is_some_and(|index| index < first) {
            context.disk.remove(&format!("{directory}/{name}")).await?;
        }
    }
    // Synced here: once the WAL file with the install record is gone, nothing else distinguishes old files from new
    // ones.
    context.disk.sync_directory(&directory).await
}

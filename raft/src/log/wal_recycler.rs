//! The recycler thread: recycles WAL files, and does all other work that no append should wait for.
//!
//! A WAL file is retired in these [steps](super::drain): move applied entries to segments (synced) → write restart checkpoints → copy
//! the other entries to the newest file ("carry forward") → sync a `Retired` record → recycle. A crash in between
//! repeats work but loses none. So does a lack of disk space; see [`space`](super::space). A file that segments refer to
//! is not recycled, but [shared](super::sharing).
//!
//! A *checkpoint* is a snapshot of a group's state machine; the next start resumes applying from the *restart*
//! checkpoint, which the group's *owner* (the replica code that uses its log) supplies. The *purge point* is the last
//! entry that Raft has dropped.

use super::{
    context::{DirectoryContext, PanicGuard},
    core::{DirectoryCore, WalOpBody},
    drain, identity,
    io::{clone_error, closed_error, is_out_of_space},
    jobs::RecyclerJob,
    purge,
    record::Record,
    repair, segment,
    state::SharedGroupState,
    verify, wal_files,
};
use crate::{disk::BLOCK, observe};
use highwater_util::Bug;
use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
};
use tokio::sync::mpsc;

/// Number of groups that are moved to segments together.
const GROUPS_PER_MOVE: usize = 256;
/// Number of attempts to carry the entries of a WAL file forward; after them the file stays until the next `Retire` job.
const FILE_DRAIN_ATTEMPTS_MAX: usize = 4;

pub(super) struct WalRecycler {
    context: Arc<DirectoryContext>,
    core: Weak<DirectoryCore>,
    jobs: mpsc::UnboundedReceiver<RecyclerJob>,
    /// Jobs that were taken from `jobs`, and have not been started.
    waiting: VecDeque<RecyclerJob>,
    spares_created: u64,
}

/// Whether a job may run between the steps of retiring a file. Retention and new WAL files depend on these.
fn is_urgent(job: &RecyclerJob) -> bool {
    use RecyclerJob::{CreateSpare, DeletePurgedSegments, DeleteReplicaFiles, PersistInstall, Roll, SaveSummary};
    matches!(
        job,
        CreateSpare | DeletePurgedSegments(..) | DeleteReplicaFiles(_) | PersistInstall(..) | Roll(..) | SaveSummary
    )
}

impl WalRecycler {
    pub(super) fn new(
        context: Arc<DirectoryContext>,
        core: Weak<DirectoryCore>,
        jobs: mpsc::UnboundedReceiver<RecyclerJob>,
    ) -> Self {
        Self { context, core, jobs, waiting: VecDeque::new(), spares_created: 0 }
    }

    /// Runs jobs until all senders are dropped.
    pub(super) async fn run(mut self) {
        let _panic_guard = PanicGuard(self.context.clone());
        while let Some(job) = self.next_job().await {
            if self.context.failure().is_some() {
                continue;
            }
            if let RecyclerJob::Barrier(done) = job {
                let _ = done.send(());
                continue;
            }
            match self.run_and_reclaim(job).await {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Err(error) => self.stop(error),
                Ok(()) => {}
            }
        }
    }

    async fn next_job(&mut self) -> Option<RecyclerJob> {
        self.receive_jobs();
        if self.waiting.is_empty() {
            self.context.gauges.set_recycler_busy(false);
            let job = self.jobs.recv().await?;
            self.waiting.push_back(job);
            self.context.gauges.set_recycler_busy(true);
        }
        self.waiting.pop_front()
    }

    fn receive_jobs(&mut self) {
        self.waiting.extend(std::iter::from_fn(|| self.jobs.try_recv().ok()));
    }

    /// Removes and returns the waiting jobs that `is_wanted` accepts.
    fn take_jobs(&mut self, is_wanted: impl FnMut(&RecyclerJob) -> bool) -> VecDeque<RecyclerJob> {
        self.receive_jobs();
        let (taken, others) = std::mem::take(&mut self.waiting).into_iter().partition(is_wanted);
        self.waiting = others;
        taken
    }

    /// Runs the urgent jobs that have been queued so far, ahead of the others.
    async fn run_urgent_jobs(&mut self) -> io::Result<()> {
        self.receive_jobs();
        for _ in 0..self.waiting.iter().filter(|job| is_urgent(job)).count() {
            let Some(job) = self.waiting.iter().position(is_urgent).and_then(|at| self.waiting.remove(at)) else {
                break;
            };
            Box::pin(self.run_and_reclaim(job)).await?;
        }
        Ok(())
    }

    async fn run_and_reclaim(&mut self, job: RecyclerJob) -> io::Result<()> {
        let mut jobs = vec![job];
        if let RecyclerJob::Roll(..) = jobs[0] {
            jobs.extend(self.take_jobs(|job| matches!(job, RecyclerJob::Roll(..))));
        }
        for jobs in jobs.chunks(GROUPS_PER_MOVE) {
            self.run_or_postpone(jobs).await?;
        }
        drop(jobs);
        self.context.reclaim_space(|| !self.jobs.is_empty() || !self.waiting.is_empty()).await
    }

    /// Runs one job, or several rolls. Without space they are given the reserve, and otherwise abandoned: waiting would
    /// hold up the deletions that are queued after them.
    async fn run_or_postpone(&mut self, jobs: &[RecyclerJob]) -> io::Result<()> {
        loop {
            match self.run_jobs(jobs).await {
                Err(error) if is_out_of_space(&error) => {}
                other => return other,
            }
            if !self.context.release_reserve().await? {
                self.context.space.has_postponed_job.store(true, Relaxed);
                return Ok(());
            }
        }
    }

    fn core(&self) -> io::Result<Arc<DirectoryCore>> {
        self.core.upgrade().ok_or_else(closed_error)
    }

    /// Stops the directory after a storage error, WAL thread included.
    fn stop(&self, error: io::Error) {
        self.context.fail(&error);
        if let Some(core) = self.core.upgrade() {
            core.submit(WalOpBody::Fail(error), Box::new(|_| ()));
        }
    }

    async fn run_jobs(&mut self, jobs: &[RecyclerJob]) -> io::Result<()> {
        let context = self.context.clone();
        match &jobs[0] {
            RecyclerJob::Retire(upto) => self.retire(*upto).await,
            RecyclerJob::CreateSpare => self.ensure_spares().await,
            RecyclerJob::PersistInstall(shared, last) => {
                purge::persist_installed_checkpoint(&context, shared, *last).await
            }
            RecyclerJob::DeletePurgedSegments(shared, upto) => {
                purge::delete_purged_segments(&context, shared, *upto).await
            }
            RecyclerJob::DeleteReplicaFiles(owner) if context.is_set_aside(*owner).await? => Ok(()),
            RecyclerJob::DeleteReplicaFiles(owner) => {
                context.references.remove(*owner, 0..u64::MAX);
                context.indexes.remove_below(*owner, u64::MAX);
                context.disk.remove(&segment::replica_dir(*owner)).await
            }
            RecyclerJob::ManageSpace => self.manage_space().await,
            RecyclerJob::Roll(..) => {
                let group = |job: &RecyclerJob| match job {
                    RecyclerJob::Roll(shared, done) if !done.is_closed() => Some(shared.clone()),
                    _ => None,
                };
                drain::roll(&context, &*self.core()?, jobs.iter().filter_map(group).collect()).await
            }
            RecyclerJob::SaveCheckpoint(shared) => {
                drain::move_and_checkpoint(&context, &*self.core()?, std::slice::from_ref(shared)).await
            }
            RecyclerJob::SaveIndex(shared, range, index) => context.save_index(shared, range, index).await,
            RecyclerJob::SaveCheck(shared, check) => verify::save_check(&context, shared, check).await,
            RecyclerJob::Repair(shared, replacement, done) => {
                let result = repair::replace(&context, &*self.core()?, shared, replacement).await;
                let _ = done.try_send(result.as_ref().map_err(clone_error).copied());
                // The caller tries again; neither of these errors is the disk's fault.
                result.or_else(|it| {
                    if is_out_of_space(&it) || it.kind() == io::ErrorKind::InvalidInput { Ok(()) } else { Err(it) }
                })
            }
            RecyclerJob::SaveSummary => context.save_summary().await,
            RecyclerJob::ReplaceWal => self.replace_wal().await,
            RecyclerJob::RestoreIdentity => {
                identity::store(&*context.disk, context.id, context.format_version.load(Relaxed)).await
            }
            RecyclerJob::RaiseVersion(version) => self.raise_version(*version).await,
            RecyclerJob::Reclaim | RecyclerJob::Barrier(_) => Ok(()),
        }
    }

    async fn raise_version(&self, version: u16) -> io::Result<()> {
        let context = &self.context;
        // The reserve is for deletions.
        if context.is_short_of_space() {
            return Ok(());
        }
        if version >= identity::VERSION_WITH_REFERENCE_TABLES {
            context.upgrade_format().await?;
        }
        if context.format_version.load(Relaxed) < version {
            identity::store(&*context.disk, context.id, version).await?;
            context.format_version.store(version, Relaxed);
        }
        Ok(())
    }

    /// Makes the WAL continue in a new file, and has all others retired.
    async fn replace_wal(&mut self) -> io::Result<()> {
        let files = self.context.files.end_positions();
        let (Some((oldest, _)), Some((newest, _))) = (files.first(), files.last()) else { return Ok(()) };
        // Without a spare, the WAL would wait for space. The file is then replaced when it is full.
        if self.context.spares.count() == 0 && self.context.is_short_of_space() {
            return Ok(());
        }
        self.context.space.is_rotation_requested.store(true, Relaxed);
        // This record changes nothing, but causes a flush.
        self.core()?.write_record(None, Record::Retired { next: *oldest }).await?;
        if self.context.files.end_positions().last().is_some_and(|(current, _)| current > newest) {
            // Queued, so that it runs after the `PersistInstall` jobs of the records in these files.
            self.context.submit_job(RecyclerJob::Retire(*newest));
        }
        Ok(())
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
            self.context.submit_job(RecyclerJob::Retire(*newest_full));
        }
        Ok(())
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
            let core = self.core()?;
            let Some(carried) = self.drain_file(&core, *file).await? else {
                tracing::warn!(file, "WAL file still has live entries, postponing recycling");
                return Ok(());
            };

            core.write_record(None, Record::Retired { next: file + 1 }).await?;
            let is_shared = self.context.keep_if_referenced(*file).await?;
            let is_damaged =
                self.context.files.all().iter().any(|(sequence, live)| sequence == file && live.is_damaged);
            self.context.files.remove(*file);
            if !is_shared {
                self.recycle(*file, *end, is_damaged).await?;
            }
            self.context.gauges.set_recycler_busy(true);
            let has_damaged_file = self.context.files.all().iter().any(|(_, live)| live.is_damaged);
            if carried > self.context.options.wal_file_bytes / 4 && !has_damaged_file {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Turns a retired file of `end` bytes into a spare, or deletes it.
    async fn recycle(&self, file: u64, end: u64, is_damaged: bool) -> io::Result<()> {
        let is_short = self.context.is_short_of_space();
        let spares_max = match () {
            // A file that a large record made longer would never shrink, and each start reads WAL files whole.
            () if end > self.context.options.wal_file_bytes.next_multiple_of(BLOCK) => 0,
            // Bad sectors would stay until the WAL reaches them again.
            () if is_damaged => 0,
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
    async fn drain_file(&mut self, core: &DirectoryCore, file: u64) -> io::Result<Option<u64>> {
        let context = self.context.clone();
        let all: Vec<_> = context.groups().values().cloned().collect();
        let mut groups = Vec::new();
        for shared in all {
            purge::persist_postponed_install(&context, &shared).await?;
            // The WAL's files do not wait for a faulty replica's replacement, which may never come.
            if !drain::record_fault(core, &shared).await? && needs_wal_file(&shared, file) {
                groups.push(shared);
            }
        }

        if context.is_short_of_space() {
            drain::move_within_scarce_space(&context, core, &groups, file).await?;
        } else {
            for groups in drain::groups_to_move(&context, &groups, file).chunks(GROUPS_PER_MOVE) {
                drain::move_and_checkpoint(&context, core, groups).await?;
                self.run_urgent_jobs().await?;
            }
        }

        let mut carried = 0;
        for _ in 0..FILE_DRAIN_ATTEMPTS_MAX {
            groups.retain(|shared| needs_wal_file(shared, file) && !Bug::RecycledEarly.is_injected());
            if groups.is_empty() {
                return Ok(Some(carried));
            }
            carried += drain::carry_forward(&context, core, &groups, file).await?;
        }
        Ok(None)
    }
}

fn needs_wal_file(shared: &SharedGroupState, file: u64) -> bool {
    shared.state().slots_in_wal_file(file).next().is_some()
}

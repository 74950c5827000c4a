//! State that all threads and handles of one data directory share: options, disk, files, groups, gauges, and the error
//! that stopped it.
//!
//! The *recycler* is the thread that empties full files of the write-ahead log (WAL), so that they can be used again.

use super::{
    damage::DamageState,
    gauges::Gauges,
    index_cache::{INDEX_CACHE_BYTES, IndexCache},
    io::{clone_error, closed_error},
    jobs::RecyclerJob,
    pool::ThreadPool,
    references::ReferenceIndex,
    state::SharedGroupState,
    summary::{Durability, SummaryFiles},
    wal_files::{LiveWalFiles, SpareFiles},
};
use crate::{
    DirectoryId, GroupId,
    disk::Disk,
    env::{Env, LogLimiter},
};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU16, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::{mpsc, watch};

/// Free inodes below which a directory is low on space, unless that is more than a tenth of all.
const FREE_INODES_MIN: u64 = 1_024;
/// Number of threads that write a frame at once: one for each chunk of the largest.
const CHUNK_THREADS_MAX: usize = 18;
/// Number of groups whose segments are written at once.
const SEGMENT_THREADS_MAX: usize = 16;

/// Size limits and timing settings of a data directory.
#[derive(Clone, Debug)]
pub struct Options {
    /// Size of one WAL file in bytes; a single flush that is larger makes its file larger.
    pub wal_file_bytes: u64,
    /// Number of full WAL files that may wait for the recycler before flushes are slowed.
    pub wal_files_max: usize,
    /// Target size of a segment in payload bytes: the apply loop starts a new segment after this many.
    pub segment_bytes: u64,
    /// Cache size in bytes, all groups together: payloads plus a fixed overhead per entry.
    pub cache_bytes: usize,
    /// Idle time after which a seal is written: an extra frame that proves to recovery that the last flush was synced.
    pub seal_after: Duration,
    /// Free bytes below which [`Directory::is_low_on_space`](super::Directory::is_low_on_space) is true.
    pub free_bytes_min: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            wal_file_bytes: 64 << 20,
            wal_files_max: 4,
            segment_bytes: 128 << 20,
            cache_bytes: 256 << 20,
            seal_after: Duration::from_millis(50),
            free_bytes_min: 1 << 30,
        }
    }
}

/// Statistics of a data directory's damage, indexes, inodes and background work.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageStats {
    /// Number of damaged ranges and files that were found since the directory was opened.
    pub damage_found: u64,
    /// Number of those that were replaced.
    pub damage_repaired: u64,
    /// Number of reads of damaged entries that a peer has served.
    pub reads_from_peers: u64,
    /// Bytes of the segment indexes in memory.
    pub index_cache_bytes: u64,
    /// Limit of `index_cache_bytes`.
    pub index_cache_limit: u64,
    /// Free inodes of the file system, as last measured; `None` if it has no such limit.
    pub free_inodes: Option<u64>,
    /// Whether so few inodes are free that the directory is [low on space](super::Directory::is_low_on_space).
    pub is_low_on_inodes: bool,
    /// Whether more than [`Options::wal_files_max`] full WAL files wait for the recycler.
    pub is_wal_over_limit: bool,
    /// Whether the latest flushes were all slow, and not just one of them.
    pub has_slow_syncs: bool,
    /// Time for which the recycler has had work, without becoming idle or retiring a WAL file.
    pub recycler_delay: Duration,
    /// Number of entries that were appended and synced since the directory was opened.
    pub entries: u64,
    /// See [`Disk::sync_count`].
    pub syncs: u64,
}

/// State of a data directory that its threads and handles share. It keeps none of the threads' queues open, since the
/// threads exit only when all senders are dropped.
pub(super) struct DirectoryContext {
    pub(super) id: DirectoryId,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) options: Options,
    pub(super) env: Env,
    pub(super) files: LiveWalFiles,
    pub(super) spares: SpareFiles,
    pub(super) gauges: Gauges,
    pub(super) space: SpaceState,
    pub(super) sharing: SharingState,
    pub(super) references: ReferenceIndex,
    pub(super) indexes: IndexCache,
    pub(super) damage: DamageState,
    pub(super) summaries: SummaryFiles,
    /// Threads that write large frames for the WAL thread.
    pub(super) chunk_writers: ThreadPool,
    /// Threads that write and sync segments for the recycler.
    pub(super) segment_writers: ThreadPool,
    /// The version in the file `directory`.
    pub(super) format_version: AtomicU16,
    pub(super) recycler_jobs: OnceLock<mpsc::WeakUnboundedSender<RecyclerJob>>,
    groups: Mutex<BTreeMap<GroupId, Arc<SharedGroupState>>>,
    failure: watch::Sender<Option<Arc<io::Error>>>,
}

impl DirectoryContext {
    pub(super) fn new(
        (id, format_version): (DirectoryId, u16),
        disk: Arc<dyn Disk>,
        options: Options,
        env: Env,
    ) -> Self {
        let sharing = SharingState { has_journal: AtomicBool::new(disk.has_journal()), ..SharingState::default() };
        Self {
            id,
            disk,
            options,
            chunk_writers: ThreadPool::new(&env, "log-chunk", CHUNK_THREADS_MAX),
            segment_writers: ThreadPool::new(&env, "log-segment", SEGMENT_THREADS_MAX),
            env,
            files: LiveWalFiles::default(),
            spares: SpareFiles::default(),
            gauges: Gauges::new(),
            space: SpaceState::default(),
            sharing,
            references: ReferenceIndex::default(),
            indexes: IndexCache::default(),
            damage: DamageState::default(),
            summaries: SummaryFiles::default(),
            format_version: format_version.into(),
            recycler_jobs: OnceLock::new(),
            groups: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }

    pub(super) fn groups(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<SharedGroupState>>> {
        self.groups.lock()
    }

    /// Queues a job for the recycler, unless the directory is closed.
    pub(super) fn submit_job(&self, job: RecyclerJob) {
        if let Some(jobs) = self.recycler_jobs.get().and_then(mpsc::WeakUnboundedSender::upgrade) {
            let _ = jobs.send(job);
        }
    }

    /// Has the recycler write an encoded summary, in place of any that still waits.
    pub(super) fn submit_summary(&self, summary: Bytes, durability: Durability) {
        if !self.summaries.replace_unsaved(summary, durability) {
            self.submit_job(RecyclerJob::SaveSummary);
        }
    }

    pub(super) async fn save_summary(&self) -> io::Result<()> {
        // A slow disk needs its syncs for the WAL.
        let durability_max = if self.gauges.was_last_flush_slow() { Durability::Unsynced } else { Durability::Synced };
        self.summaries.save(&*self.disk, durability_max).await
    }

    /// Stops the directory permanently. Only the first storage error is kept.
    pub(super) fn fail(&self, error: &io::Error) {
        let is_first = self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            failure.get_or_insert_with(|| Arc::new(clone_error(error)));
            is_first
        });
        // Logged last: the program's log may be on the disk that failed, too.
        if is_first {
            tracing::error!(directory = %self.id, %error, "storage failed: shutting down the data directory");
        }
    }

    pub(super) fn failure(&self) -> Option<io::Error> {
        self.failure.borrow().as_deref().map(clone_error)
    }

    pub(super) async fn wait_for_failure(&self) -> io::Error {
        let mut watch = self.failure.subscribe();
        match watch.wait_for(Option::is_some).await {
            Ok(failure) => failure.as_deref().map_or_else(closed_error, clone_error),
            Err(_) => closed_error(),
        }
    }

    pub(super) fn is_low_on_space(&self) -> bool {
        self.gauges.free_bytes.load(Relaxed) < self.options.free_bytes_min || self.gauges.is_low_on_inodes.load(Relaxed)
    }

    /// Returns how many full WAL files there are above the limit.
    pub(super) fn excess_wal_files(&self) -> usize {
        self.files.totals().0.saturating_sub(self.options.wal_files_max + 1)
    }

    pub(super) fn storage_stats(&self) -> StorageStats {
        StorageStats {
            damage_found: self.damage.found.load(Relaxed),
            damage_repaired: self.damage.repaired.load(Relaxed),
            reads_from_peers: self.damage.reads_from_peers.load(Relaxed),
            index_cache_bytes: self.indexes.bytes(),
            index_cache_limit: INDEX_CACHE_BYTES,
            free_inodes: Some(self.gauges.free_inodes.load(Relaxed)).filter(|free| *free < u64::MAX),
            is_low_on_inodes: self.gauges.is_low_on_inodes.load(Relaxed),
            is_wal_over_limit: self.excess_wal_files() > 0,
            has_slow_syncs: self.gauges.has_slow_syncs(),
            recycler_delay: self.gauges.recycler_delay(),
            entries: self.gauges.entries.load(Relaxed),
            syncs: self.disk.sync_count(),
        }
    }

    /// Updates the gauges of free bytes and inodes.
    pub(super) fn update_free_bytes(&self) {
        if let Ok(free) = self.disk.free_bytes() {
            self.gauges.free_bytes.store(free, Relaxed);
        }
        let (free, total) = self.disk.inodes().unwrap_or((u64::MAX, u64::MAX));
        self.gauges.free_inodes.store(free, Relaxed);
        self.gauges.is_low_on_inodes.store(free < FREE_INODES_MIN.min(total / 10), Relaxed);
    }
}

/// What the threads of a directory know about its space.
#[derive(Default)]
pub(super) struct SpaceState {
    pub(super) has_reserve: AtomicBool,
    /// Whether the recycler has abandoned a job for lack of space, and has not tried again yet.
    pub(super) has_postponed_job: AtomicBool,
    /// Whether a `RecyclerJob::ManageSpace` is queued.
    pub(super) is_check_queued: AtomicBool,
    /// Whether the next flush goes to a new WAL file, even if the current one has room.
    pub(super) is_rotation_requested: AtomicBool,
    pub(super) wait_warnings: LogLimiter,
}

/// What decides whether segments may refer to WAL files; see [`sharing`](super::sharing).
#[derive(Default)]
pub(super) struct SharingState {
    pub(super) is_allowed: AtomicBool,
    /// What [`Disk::has_journal`] returned at the start.
    pub(super) has_journal: AtomicBool,
    /// Whether this process has tried to punch a hole, and whether the file system has rejected that.
    pub(super) is_probed: AtomicBool,
    pub(super) is_unsupported: AtomicBool,
}

/// Guard that each thread of the log holds. If the thread panics, the guard fails the directory, since no other thread
/// takes over the work.
pub(super) struct PanicGuard(pub(super) Arc<DirectoryContext>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(&io::Error::other("a storage thread panicked"));
        }
    }
}

//! State that all threads and handles of one data directory share: options, disk, files, groups, gauges, and the error
//! that stopped it.
//!
//! The *recycler* is the thread that empties full files of the write-ahead log (WAL), so that they can be used again.

use super::{
    io::{clone_error, closed_error},
    references::ReferenceIndex,
    state::SharedGroupState,
    wal_files::{LiveWalFiles, SpareFiles},
};
use crate::{
    DirectoryId, GroupId, clock,
    disk::Disk,
    env::{Env, LogLimiter},
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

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

/// Statistics of a data directory, for metrics and health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of WAL files that hold records which are still needed.
    pub wal_files: usize,
    /// Bytes written to the WAL files that `wal_files` counts.
    pub wal_bytes: u64,
    /// Number of flushes since the directory was created.
    pub sync_seq: u64,
    /// Age of the flush in progress in milliseconds; 0 when there is none. A write to a segment counts too once it has
    /// taken 5 s.
    pub flush_age_ms: u64,
    /// 99th percentile of the durations of the last 1,024 flushes, in microseconds.
    pub flush_p99_us: u64,
    /// Free bytes of the file system, as last measured.
    pub free_bytes: u64,
    /// Number of flushes that were slowed because the recycler was behind.
    pub stalls: u64,
    /// Bytes in the cache: payloads plus a fixed overhead per entry.
    pub cached_bytes: usize,
}

/// State of a data directory that its threads and handles share. It holds no sender of the threads' queues, since the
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
    groups: Mutex<BTreeMap<GroupId, Arc<SharedGroupState>>>,
    failure: watch::Sender<Option<Arc<io::Error>>>,
}

impl DirectoryContext {
    pub(super) fn new(id: DirectoryId, disk: Arc<dyn Disk>, options: Options, env: Env) -> Self {
        let sharing = SharingState { has_journal: AtomicBool::new(disk.has_journal()), ..SharingState::default() };
        Self {
            id,
            disk,
            options,
            env,
            files: LiveWalFiles::default(),
            spares: SpareFiles::default(),
            gauges: Gauges::new(),
            space: SpaceState::default(),
            sharing,
            references: ReferenceIndex::default(),
            groups: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }

    pub(super) fn groups(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<SharedGroupState>>> {
        self.groups.lock()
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
        self.gauges.free_bytes.load(Relaxed) < self.options.free_bytes_min
    }

    /// Updates the gauge of free bytes.
    pub(super) fn update_free_bytes(&self) {
        if let Ok(free) = self.disk.free_bytes() {
            self.gauges.free_bytes.store(free, Relaxed);
        }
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
    /// Whether this process has stored the format version that references need.
    pub(super) is_format_upgraded: AtomicBool,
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

/// Gauges that back [`Stats`], and the clock of the flush in progress.
pub(super) struct Gauges {
    created_at: Instant,
    pub(super) sync_seq: AtomicU64,
    /// Time at which the flush in progress started, in microseconds since `created_at` plus one; 0 when there is none.
    flush_started_us: AtomicU64,
    /// The same for the recycler's write in progress.
    background_write_started_us: AtomicU64,
    pub(super) free_bytes: AtomicU64,
    pub(super) stalls: AtomicU64,
    pub(super) cached_bytes: AtomicU64,
    /// Callback that is given the duration of each flush.
    pub(super) flush_observer: OnceLock<Box<dyn Fn(Duration) + Send + Sync>>,
    flush_durations: Mutex<FlushDurations>,
}

/// Durations of the last `FLUSH_SAMPLES_MAX` flushes in microseconds, as a ring.
#[derive(Default)]
struct FlushDurations {
    ring: Vec<u64>,
    next: usize,
}

const FLUSH_SAMPLES_MAX: usize = 1024;
/// Age from which a write of the recycler counts like an unfinished flush. No request waits for such a write, so it
/// may be slow, but the WAL cannot be emptied while it hangs.
const BACKGROUND_WRITE_AGE_MAX: Duration = Duration::from_secs(5);

impl Gauges {
    fn new() -> Self {
        Self {
            created_at: clock::now(),
            sync_seq: AtomicU64::new(0),
            flush_started_us: AtomicU64::new(0),
            background_write_started_us: AtomicU64::new(0),
            free_bytes: AtomicU64::new(u64::MAX),
            stalls: AtomicU64::new(0),
            cached_bytes: AtomicU64::new(0),
            flush_observer: OnceLock::new(),
            flush_durations: Mutex::default(),
        }
    }

    fn elapsed_us(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_micros()).unwrap_or(u64::MAX - 1)
    }

    /// Starts timing a flush, unless the timer runs already. The time includes creating the next WAL file, since the
    /// disk may hang there too.
    pub(super) fn start_flush_timer(&self) {
        let _ = self.flush_started_us.compare_exchange(0, self.elapsed_us() + 1, Relaxed, Relaxed);
    }

    pub(super) fn record_flush(&self, sync_seq: u64) {
        let duration_us = (self.elapsed_us() + 1).saturating_sub(self.flush_started_us.swap(0, Relaxed));
        self.sync_seq.store(sync_seq, Relaxed);
        if let Some(observer) = self.flush_observer.get() {
            observer(Duration::from_micros(duration_us));
        }
        let mut durations = self.flush_durations.lock();
        if durations.ring.len() < FLUSH_SAMPLES_MAX {
            durations.ring.push(duration_us);
        } else {
            let oldest = durations.next;
            durations.ring[oldest] = duration_us;
        }
        durations.next = (durations.next + 1) % FLUSH_SAMPLES_MAX;
    }

    /// Runs a write of the recycler, which counts for [`Gauges::write_age`] if it hangs.
    pub(super) async fn time_background_write<T>(&self, write: impl Future<Output = T>) -> T {
        self.background_write_started_us.store(self.elapsed_us() + 1, Relaxed);
        let result = write.await;
        self.background_write_started_us.store(0, Relaxed);
        result
    }

    /// Returns how long the oldest unfinished write or sync has been running; zero when there is none.
    pub(super) fn write_age(&self) -> Duration {
        let age = |started: &AtomicU64| match started.load(Relaxed) {
            0 => Duration::ZERO,
            started_us => Duration::from_micros((self.elapsed_us() + 1).saturating_sub(started_us)),
        };
        let background = Some(age(&self.background_write_started_us)).filter(|age| *age >= BACKGROUND_WRITE_AGE_MAX);
        age(&self.flush_started_us).max(background.unwrap_or_default())
    }

    fn flush_p99_us(&self) -> u64 {
        let mut sorted = self.flush_durations.lock().ring.clone();
        sorted.sort_unstable();
        sorted.get((sorted.len() * 99) / 100).or(sorted.last()).copied().unwrap_or(0)
    }

    pub(super) fn stats(&self, files: &LiveWalFiles) -> Stats {
        let (wal_files, wal_bytes) = files.totals();
        Stats {
            wal_files,
            wal_bytes,
            sync_seq: self.sync_seq.load(Relaxed),
            flush_age_ms: u64::try_from(self.write_age().as_millis()).unwrap_or(u64::MAX),
            flush_p99_us: self.flush_p99_us(),
            free_bytes: self.free_bytes.load(Relaxed),
            stalls: self.stalls.load(Relaxed),
            cached_bytes: usize::try_from(self.cached_bytes.load(Relaxed)).unwrap_or(usize::MAX),
        }
    }
}

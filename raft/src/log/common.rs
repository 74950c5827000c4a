//! State that all threads and handles of one data directory share: options, disk, files, groups, gauges, and the error
//! that stopped it.
//!
//! The *recycler* is the thread that empties full files of the write-ahead log (WAL), so that they can be used again.

use super::{
    io::{again, closed},
    state::Shared,
    walfiles::{LiveFiles, Spares},
};
use crate::{DirectoryId, GroupId, clock, disk::Disk, env::Env};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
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
    /// Free bytes below which [`Directory::is_low`](super::Directory::is_low) is true.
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
    /// Age of the flush in progress in milliseconds; 0 when there is none.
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
pub(super) struct Common {
    pub(super) id: DirectoryId,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) options: Options,
    pub(super) env: Env,
    pub(super) files: LiveFiles,
    pub(super) spares: Spares,
    pub(super) gauges: Gauges,
    groups: Mutex<BTreeMap<GroupId, Arc<Shared>>>,
    failure: watch::Sender<Option<Arc<io::Error>>>,
}

impl Common {
    pub(super) fn new(id: DirectoryId, disk: Arc<dyn Disk>, options: Options, env: Env) -> Self {
        Self {
            id,
            disk,
            options,
            env,
            files: LiveFiles::default(),
            spares: Spares::default(),
            gauges: Gauges::new(),
            groups: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }

    pub(super) fn groups(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<Shared>>> {
        self.groups.lock()
    }

    /// Stops the directory permanently. Only the first storage error is kept.
    pub(super) fn fail(&self, error: &io::Error) {
        let first = self.failure.send_if_modified(|failure| {
            let first = failure.is_none();
            failure.get_or_insert_with(|| Arc::new(again(error)));
            first
        });
        // Logged last: the program's log may be on the disk that failed, too.
        if first {
            tracing::error!(directory = %self.id, %error, "storage failed: shutting down the data directory");
        }
    }

    pub(super) fn failure(&self) -> Option<io::Error> {
        self.failure.borrow().as_deref().map(again)
    }

    pub(super) async fn failed(&self) -> io::Error {
        let mut watch = self.failure.subscribe();
        match watch.wait_for(Option::is_some).await {
            Ok(failure) => failure.as_deref().map_or_else(closed, again),
            Err(_) => closed(),
        }
    }

    /// Updates the gauge of free bytes.
    pub(super) fn measure(&self) {
        if let Ok(free) = self.disk.free_bytes() {
            self.gauges.free_bytes.store(free, Relaxed);
        }
    }
}

/// Guard that each thread of the log holds. If the thread panics, the guard fails the directory, since no other thread
/// takes over the work.
pub(super) struct Running(pub(super) Arc<Common>);

impl Drop for Running {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(&io::Error::other("a storage thread panicked"));
        }
    }
}

/// Gauges that back [`Stats`], and the clock of the flush in progress.
pub(super) struct Gauges {
    base: Instant,
    pub(super) sync_seq: AtomicU64,
    /// Time at which the flush in progress started, in microseconds since `created_at` plus one; 0 when there is none.
    flush_began: AtomicU64,
    pub(super) free_bytes: AtomicU64,
    pub(super) stalls: AtomicU64,
    pub(super) cached_bytes: AtomicU64,
    /// Callback that is given the duration of each flush.
    pub(super) observer: OnceLock<Box<dyn Fn(Duration) + Send + Sync>>,
    times: Mutex<Times>,
}

/// Durations of the last `TIMES` flushes in microseconds, as a ring.
#[derive(Default)]
struct Times {
    ring: Vec<u64>,
    next: usize,
}

const TIMES: usize = 1024;

impl Gauges {
    fn new() -> Self {
        Self {
            base: clock::now(),
            sync_seq: AtomicU64::new(0),
            flush_began: AtomicU64::new(0),
            free_bytes: AtomicU64::new(u64::MAX),
            stalls: AtomicU64::new(0),
            cached_bytes: AtomicU64::new(0),
            observer: OnceLock::new(),
            times: Mutex::default(),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.base.elapsed().as_micros()).unwrap_or(u64::MAX - 1)
    }

    /// Starts timing a flush, unless the timer runs already. The time includes creating the next WAL file, since the
    /// disk may hang there too.
    pub(super) fn flush_begins(&self) {
        let _ = self.flush_began.compare_exchange(0, self.now() + 1, Relaxed, Relaxed);
    }

    pub(super) fn flush_ended(&self, sync_seq: u64) {
        let took = (self.now() + 1).saturating_sub(self.flush_began.swap(0, Relaxed));
        self.sync_seq.store(sync_seq, Relaxed);
        if let Some(observer) = self.observer.get() {
            observer(Duration::from_micros(took));
        }
        let mut times = self.times.lock();
        if times.ring.len() < TIMES {
            times.ring.push(took);
        } else {
            let at = times.next;
            times.ring[at] = took;
        }
        times.next = (times.next + 1) % TIMES;
    }

    pub(super) fn is_low(&self, free_bytes_min: u64) -> bool {
        self.free_bytes.load(Relaxed) < free_bytes_min
    }

    fn p99(&self) -> u64 {
        let mut sorted = self.times.lock().ring.clone();
        sorted.sort_unstable();
        sorted.get((sorted.len() * 99) / 100).or(sorted.last()).copied().unwrap_or(0)
    }

    pub(super) fn stats(&self, files: &LiveFiles) -> Stats {
        let (wal_files, wal_bytes) = files.totals();
        let began = self.flush_began.load(Relaxed);
        Stats {
            wal_files,
            wal_bytes,
            sync_seq: self.sync_seq.load(Relaxed),
            flush_age_ms: if began == 0 { 0 } else { (self.now() + 1).saturating_sub(began) / 1000 },
            flush_p99_us: self.p99(),
            free_bytes: self.free_bytes.load(Relaxed),
            stalls: self.stalls.load(Relaxed),
            cached_bytes: usize::try_from(self.cached_bytes.load(Relaxed)).unwrap_or(usize::MAX),
        }
    }
}

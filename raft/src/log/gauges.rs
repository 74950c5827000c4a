//! Measurements of a data directory that its threads update, and that metrics and health checks read.

use super::wal_files::LiveWalFiles;
use crate::clock;
use parking_lot::Mutex;
use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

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

/// Gauges that back [`Stats`], and the clock of the flush in progress.
pub(super) struct Gauges {
    created_at: Instant,
    pub(super) sync_seq: AtomicU64,
    /// Time at which the flush in progress started, in microseconds since `created_at` plus one; 0 when there is none.
    flush_started_us: AtomicU64,
    /// The longest flush since `take_longest_flush`, in microseconds plus one; 0 if there was none.
    longest_flush_us: AtomicU64,
    /// The number of slow flushes in a row.
    slow_flushes: AtomicU64,
    /// The size of the largest recent frame.
    pub(super) frame_bytes: AtomicU64,
    pub(super) probes_when_idle: AtomicBool,
    /// Like `flush_started_us`, for the recycler's write in progress.
    background_write_started_us: AtomicU64,
    /// The same for the time since which the recycler has been neither idle nor able to retire a file.
    recycler_busy_since_us: AtomicU64,
    pub(super) free_bytes: AtomicU64,
    /// `u64::MAX` without a limit.
    pub(super) free_inodes: AtomicU64,
    pub(super) is_low_on_inodes: AtomicBool,
    pub(super) stalls: AtomicU64,
    pub(super) entries: AtomicU64,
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

/// The time from which a sync counts as slow.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(100);
/// The number of slow flushes in a row that is no outlier.
const SLOW_FLUSHES_MIN: u64 = 2;
const FLUSH_SAMPLES_MAX: usize = 1024;
/// Age from which a write of the recycler counts like an unfinished flush. No request waits for such a write, so it
/// may be slow, but the WAL cannot be emptied while it hangs.
const BACKGROUND_WRITE_AGE_MAX: Duration = Duration::from_secs(5);

impl Gauges {
    pub(super) fn new() -> Self {
        Self {
            created_at: clock::now(),
            sync_seq: AtomicU64::new(0),
            flush_started_us: AtomicU64::new(0),
            longest_flush_us: AtomicU64::new(0),
            slow_flushes: AtomicU64::new(0),
            frame_bytes: AtomicU64::new(0),
            probes_when_idle: AtomicBool::new(false),
            background_write_started_us: AtomicU64::new(0),
            recycler_busy_since_us: AtomicU64::new(0),
            free_bytes: AtomicU64::new(u64::MAX),
            free_inodes: AtomicU64::new(u64::MAX),
            is_low_on_inodes: AtomicBool::new(false),
            stalls: AtomicU64::new(0),
            entries: AtomicU64::new(0),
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

    /// Starts the timer again after a step with syncs of its own, which show that the disk does not hang.
    pub(super) fn restart_flush_timer(&self) {
        self.flush_started_us.store(self.elapsed_us() + 1, Relaxed);
    }

    /// Returns the longest flush since the previous call, finished or not; `None` if the disk was idle.
    pub(super) fn take_longest_flush(&self) -> Option<Duration> {
        let running = Some(self.write_age()).filter(|age| !age.is_zero());
        self.longest_flush_us.swap(0, Relaxed).checked_sub(1).map(Duration::from_micros).max(running)
    }

    pub(super) fn was_last_flush_slow(&self) -> bool {
        self.slow_flushes.load(Relaxed) > 0
    }

    /// Whether several flushes in a row have been slow.
    pub(super) fn has_slow_syncs(&self) -> bool {
        self.slow_flushes.load(Relaxed) >= SLOW_FLUSHES_MIN
    }

    pub(super) fn record_frame(&self, bytes: u64) {
        self.frame_bytes.store(bytes.max(self.frame_bytes.load(Relaxed) / 16 * 15), Relaxed);
    }

    pub(super) fn record_flush(&self, sync_seq: u64) {
        let duration_us = (self.elapsed_us() + 1).saturating_sub(self.flush_started_us.swap(0, Relaxed));
        self.sync_seq.store(sync_seq, Relaxed);
        self.longest_flush_us.fetch_max(duration_us + 1, Relaxed);
        let is_slow = Duration::from_micros(duration_us) >= SLOW_SYNC;
        self.slow_flushes.store(if is_slow { self.slow_flushes.load(Relaxed) + 1 } else { 0 }, Relaxed);
        // The time for which the disk hung is no delay of the recycler.
        if Duration::from_micros(duration_us) >= BACKGROUND_WRITE_AGE_MAX {
            let restart = |since_us| (since_us > 0).then(|| self.elapsed_us() + 1);
            let _ = self.recycler_busy_since_us.try_update(Relaxed, Relaxed, restart);
        }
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

    /// Starts the time of [`recycler_delay`](Self::recycler_delay) again, or stops it.
    pub(super) fn set_recycler_busy(&self, is_busy: bool) {
        self.recycler_busy_since_us.store(if is_busy { self.elapsed_us() + 1 } else { 0 }, Relaxed);
    }

    pub(super) fn recycler_delay(&self) -> Duration {
        self.age_of(&self.recycler_busy_since_us)
    }

    fn age_of(&self, started: &AtomicU64) -> Duration {
        match started.load(Relaxed) {
            0 => Duration::ZERO,
            started_us => Duration::from_micros((self.elapsed_us() + 1).saturating_sub(started_us)),
        }
    }

    /// Returns how long the oldest unfinished write or sync has been running; zero when there is none.
    pub(super) fn write_age(&self) -> Duration {
        let background =
            Some(self.age_of(&self.background_write_started_us)).filter(|age| *age >= BACKGROUND_WRITE_AGE_MAX);
        self.age_of(&self.flush_started_us).max(background.unwrap_or_default())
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

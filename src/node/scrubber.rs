//! The scrubber: verifies all stored data once per interval, and at an operator's request.
//!
//! The log verifies one unit at a time (the write-ahead log, or a segment), and records the damage that it finds. This
//! task decides when. It reads each unit at the limit, and pauses between units so that a scheduled pass ends within
//! half the interval. A requested pass starts from the beginning, and does not pause. A pass ends with
//! samples of the archive.
//!
//! **Invariant:** between passes the scrubber neither reads nor writes.

use crate::{
    monitoring::{progress::ProgressMeter, storage_monitor::publish_damage},
    startup::Startup,
};
use highwater_protocol::{
    api::ScrubStatus,
    clock,
    types::{decode, encode},
};
use highwater_raft::log::{Pacer, ScrubPosition};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Key of the [`ScrubRecord`] in the data directory's metadata.
const RECORD_KEY: &str = "scrub";
/// Interval at which requests are noticed, and progress is published.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Intervals at which a requested and a scheduled pass store their position. Each time costs a flush.
const REQUESTED_SAVE_INTERVAL: Duration = Duration::from_secs(10);
const SCHEDULED_SAVE_INTERVAL: Duration = Duration::from_secs(5 * 60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Lowest average rate of a scheduled pass, so that a node with little data finishes early and is idle again.
const BYTES_PER_S_MIN: u64 = 1 << 20;
/// Size that a smaller read counts as, so that the limit bounds the number of reads too.
const READ_BYTES_MIN: u64 = 64 << 10;
/// Time before which no pass is overdue, however short the interval.
const OVERDUE_MS_MIN: u64 = 60_000;

/// The scrubber's durable state. Times are in milliseconds since 1970.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ScrubRecord {
    /// Start of the running or the last pass. The next one is due an interval later.
    #[serde(rename = "s", default)]
    started_ms: u64,
    #[serde(rename = "r", default)]
    running: Option<Pass>,
    #[serde(rename = "n", default)]
    passes: u64,
    #[serde(rename = "t", default)]
    completed_ms: Option<u64>,
    #[serde(rename = "b", default)]
    completed_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Pass {
    /// The Raft group and the index of the [`ScrubPosition`].
    #[serde(rename = "p", default)]
    position: (u64, u64),
    #[serde(rename = "b", default)]
    bytes_done: u64,
    #[serde(rename = "r", default)]
    requested_rate: Option<u64>,
}

/// Scrubs for as long as the node runs.
pub(crate) async fn run(node: Startup) {
    let stored: Option<ScrubRecord> = node.directory.metadata(RECORD_KEY).and_then(|bytes| decode(&bytes).ok());
    let interval_ms = node.config.log.scrub_interval_ms;
    // The first pass ends within one interval.
    let first = ScrubRecord { started_ms: node.env.now_ms().saturating_sub(interval_ms / 2), ..Default::default() };
    let mut scrubber = Scrubber {
        record: stored.clone().unwrap_or(first),
        node,
        interval_ms,
        saved_at: clock::now(),
        total_bytes: 0,
        meter: ProgressMeter::default(),
    };

    let resumed_rate = scrubber.record.running.and_then(|pass| pass.requested_rate);
    scrubber.edit_status(|status| status.requested_rate = status.requested_rate.or(resumed_rate));
    scrubber.publish_completion();
    if stored.is_none() && interval_ms > 0 {
        // Otherwise each restart would postpone the first pass.
        scrubber.save().await;
    }

    loop {
        let pass = scrubber.next_pass().await;
        scrubber.run_pass(pass).await;
    }
}

struct Scrubber {
    node: Startup,
    interval_ms: u64,
    record: ScrubRecord,
    saved_at: Instant,
    /// Estimated size of the running pass.
    total_bytes: u64,
    meter: ProgressMeter,
}

impl Scrubber {
    fn edit_status<T>(&self, edit: impl FnOnce(&mut ScrubStatus) -> T) -> T {
        let controller = &self.node.controller;
        controller.replica_health().edit_storage(controller.node(), |report| edit(&mut report.scrub))
    }

    /// Returns the time since the last start of a pass, in milliseconds. A start in the future counts as long ago: a
    /// clock that was far ahead must not suspend scrubbing.
    fn age_ms(&self) -> u64 {
        self.node.env.now_ms().abs_diff(self.record.started_ms)
    }

    /// Waits until there is a pass to continue or to start.
    async fn next_pass(&mut self) -> Pass {
        loop {
            let requested_rate = self.edit_status(|status| status.requested_rate);
            let is_scheduled = requested_rate.is_none() && self.interval_ms > 0;
            let pass = match self.record.running {
                Some(pass) if pass.requested_rate.is_some() || is_scheduled => Pass { requested_rate, ..pass },
                _ if requested_rate.is_some() || (is_scheduled && self.age_ms() >= self.interval_ms) => {
                    self.record.started_ms = self.node.env.now_ms();
                    Pass { requested_rate, ..Pass::default() }
                }
                _ => {
                    tokio::time::sleep_until(self.node.controller.background().tick_after(POLL_INTERVAL)).await;
                    continue;
                }
            };

            self.record.running = Some(pass);
            self.save().await;
            return pass;
        }
    }

    /// Runs a pass until it is complete, or until a request replaces it or changes its rate.
    async fn run_pass(&mut self, mut pass: Pass) {
        self.total_bytes = self.stored_bytes().await;
        self.meter = ProgressMeter::default();
        tracing::info!(bytes = self.total_bytes, bytes_done = pass.bytes_done, "scrubbing stored data");

        let rate = pass.requested_rate.unwrap_or(self.node.config.log.scrub_bytes_per_s);
        let (pacer, bytes_read) = self.pacer(rate, pass.bytes_done);
        let directory = self.node.directory.clone();
        let mut work = self.node.controller.background().work("scrub stored data");
        loop {
            let started = clock::now();
            let position = ScrubPosition { group: pass.position.0, index: pass.position.1 };
            let unit = directory.scrub_next(position, pacer.clone());
            let Some(result) = self.drive(pass, &bytes_read, unit).await else { return };
            self.edit_status(|status| status.is_failing = result.is_err());

            work.record(&result);
            let resume_at = match result {
                Ok(None) => {
                    #[cfg(feature = "archive")]
                    if let Some(archive) = &self.node.archive {
                        archive.scrub().await;
                    }
                    return self.complete(pass, bytes_read.load(Relaxed)).await;
                }
                Ok(Some(next)) => {
                    let unit_bytes = bytes_read.load(Relaxed) - pass.bytes_done;
                    pass.position = (next.group, next.index);
                    pass.bytes_done += unit_bytes;
                    self.record_position(pass).await;
                    started + self.time_for(pass, unit_bytes)
                }
                Err(_) => {
                    bytes_read.store(pass.bytes_done, Relaxed);
                    clock::now() + RETRY_DELAY
                }
            };
            if resume_at > clock::now()
                && self.drive(pass, &bytes_read, tokio::time::sleep_until(resume_at)).await.is_none()
            {
                return;
            }
        }
    }

    /// Awaits `work` while publishing the progress. Returns `None` if a new request ends the pass.
    async fn drive<T>(&mut self, pass: Pass, bytes_read: &AtomicU64, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let bytes_done = bytes_read.load(Relaxed);
            let progress = self.meter.update(clock::now(), bytes_done, self.total_bytes.saturating_sub(bytes_done));
            let status = self.edit_status(|status| {
                status.progress = Some(progress);
                *status
            });
            let is_late = self.interval_ms > 0 && self.age_ms() > self.interval_ms.max(OVERDUE_MS_MIN);
            self.node.backlogs.overdue_scrub.set_busy(is_late || status.is_failing);

            if status.requested_rate != pass.requested_rate {
                return None;
            }
            if let Ok(output) = tokio::time::timeout(POLL_INTERVAL, &mut work).await {
                return Some(output);
            }
        }
    }

    /// Returns a pacer that keeps to `rate` (0: no limit), and its count of bytes, which starts at `bytes_done`.
    fn pacer(&self, rate: u64, bytes_done: u64) -> (Pacer, Arc<AtomicU64>) {
        let bytes_read = Arc::new(AtomicU64::new(bytes_done));
        let count = bytes_read.clone();
        let metric = self.node.manager.metrics().storage.scrub_bytes.clone();
        let next_read = Mutex::new(clock::now());

        let pacer: Pacer = Arc::new(move |bytes| {
            count.fetch_add(bytes, Relaxed);
            metric.inc_by(bytes);

            let now = clock::now();
            let mut next_read = next_read.lock();
            let due = now.max(*next_read + time_at(rate, bytes.max(READ_BYTES_MIN)));
            *next_read = due;
            Box::pin(async move {
                if due > now {
                    tokio::time::sleep_until(due).await;
                }
            })
        });
        (pacer, bytes_read)
    }

    /// Returns the time over which a unit of `bytes` is spread.
    fn time_for(&self, pass: Pass, bytes: u64) -> Duration {
        let seconds_left = (self.interval_ms / 2).saturating_sub(self.age_ms()) / 1_000;
        if pass.requested_rate.is_some() || seconds_left == 0 {
            return Duration::ZERO;
        }
        let bytes_left = self.total_bytes.saturating_sub(pass.bytes_done) + bytes;
        time_at((bytes_left / seconds_left).max(BYTES_PER_S_MIN), bytes)
    }

    async fn stored_bytes(&self) -> u64 {
        let directory = &self.node.directory;
        let mut bytes = directory.stats().wal_bytes;
        for (group, ..) in directory.groups() {
            if let Some(log) = directory.group(group) {
                bytes += log.bytes().await.unwrap_or(0);
            }
            tokio::task::coop::consume_budget().await;
        }
        bytes
    }

    async fn record_position(&mut self, pass: Pass) {
        self.record.running = Some(pass);
        let interval = if pass.requested_rate.is_some() { REQUESTED_SAVE_INTERVAL } else { SCHEDULED_SAVE_INTERVAL };
        if clock::now() >= self.saved_at + interval {
            self.save().await;
        }
    }

    async fn complete(&mut self, pass: Pass, bytes: u64) {
        self.record.running = None;
        self.record.passes += 1;
        self.record.completed_ms = Some(self.node.env.now_ms());
        self.record.completed_bytes = bytes;
        self.save().await;

        // A client that sees the end of the pass must see the damage that it has found.
        publish_damage(&self.node);
        self.publish_completion();
        if pass.requested_rate.is_some() {
            self.edit_status(|status| status.requested_rate = None);
        }
        self.node.backlogs.overdue_scrub.set_busy(false);
        tracing::info!(bytes, damaged_ranges = self.node.directory.damage().len(), "scrub complete");
    }

    fn publish_completion(&self) {
        self.edit_status(|status| {
            status.progress = None;
            status.passes = self.record.passes;
            status.completed_ms = self.record.completed_ms;
            status.completed_bytes = self.record.completed_bytes;
        });
    }

    async fn save(&mut self) {
        self.saved_at = clock::now();
        // A failed write stops the node, which reports it.
        let _ = self.node.directory.set_metadata(RECORD_KEY, encode(&self.record)).await;
    }
}

/// Returns the time that `bytes` take at `rate` bytes per second; zero if the rate is 0.
fn time_at(rate: u64, bytes: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000).checked_div(rate).unwrap_or(0))
}

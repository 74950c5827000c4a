//! How long an open batch waits for more records. Each batch costs the cluster a log entry, which is far more than the
//! cost of a record, so a backlog must make batches larger rather than more numerous.
//!
//! **Invariant:** these waits never apply to a full or flushed batch, and distance alone does not make a batch wait for
//! the response to an earlier one.

use super::{BatchContent, PendingBatch, SendWindow};
use crate::{connection::cluster::Route, producer::receipt::BatchWaiters};
use std::{
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// Longest wait for more records while responses are prompt.
pub(super) const COALESCING_DELAY_MAX: Duration = Duration::from_millis(5);
/// Size from which a batch is worth its entry, and does not wait for the response to an earlier one.
const SMALL_BATCH_BYTES: usize = 64 << 10;
/// Time by which a response must exceed three times the fastest one to show a backlog. A lost packet costs less.
const BACKLOG_DELAY_MIN: Duration = Duration::from_millis(2);
/// Longest wait for the tasks that an acknowledgement has woken. A task may keep a receipt and never poll it again.
const RESUME_DELAY_MAX: Duration = Duration::from_millis(250);

/// What a window has learned from its acknowledgements.
#[derive(Default)]
pub(super) struct Coalescing {
    latency: Option<Latency>,
    /// The tasks that the last acknowledgement has woken and that have not resumed yet.
    resuming: Weak<BatchWaiters>,
    /// The number of records that remote senders are expected to have ready by this time.
    expected: Option<(u32, Instant)>,
}

/// The times that one leader has taken to acknowledge batches.
#[derive(Clone, Copy)]
struct Latency {
    leader: Route,
    /// The shortest time, which stands for the network and the disks without queues.
    min: Duration,
    last: Duration,
    measured_at: Instant,
}

impl Latency {
    fn shows_backlog(&self) -> bool {
        self.last > 3 * self.min + BACKLOG_DELAY_MIN
    }

    fn is_near(&self) -> bool {
        self.min <= COALESCING_DELAY_MAX
    }
}

impl PendingBatch {
    pub(super) fn is_small(&self) -> bool {
        matches!(&self.content, BatchContent::Open(builder) if builder.bytes_len() < SMALL_BATCH_BYTES)
    }
}

impl SendWindow {
    /// Returns when an open batch is due. It waits beyond the configured time while it is no larger than the batch
    /// before it in flight, and while tasks are about to resume that may send their next records. Otherwise a busy
    /// partition would get a stream of small batches, and they would never merge again.
    pub(super) fn due_at(&self, entry: &PendingBatch) -> Instant {
        let Coalescing { resuming, expected, .. } = &self.coalescing;
        let is_resuming = resuming.strong_count() > 0;
        let is_coalescing = is_resuming || entry.record_count() <= self.newest_in_flight_records();
        let linger = if is_coalescing { self.settings.linger.max(COALESCING_DELAY_MAX) } else { self.settings.linger };

        let expected_by = expected.filter(|(records, _)| entry.record_count() < *records).map(|(_, by)| by);
        let merged_by = self.merged_by(entry, is_resuming);
        [expected_by, merged_by].into_iter().flatten().fold(entry.created_at + linger, Instant::max)
    }

    /// Returns the time until which a small batch waits for the responses to earlier batches, and then for the tasks
    /// that those wake. These waits grow with the latency, since a fixed one would end early under load.
    fn merged_by(&self, entry: &PendingBatch, is_resuming: bool) -> Option<Instant> {
        let latency = self.coalescing.latency.filter(|_| entry.is_small())?;
        // The records of remote senders arrive one by one, so they split into small batches even without a backlog.
        let awaits_responses = latency.shows_backlog() || (self.settings.has_remote_senders && latency.is_near());
        let resume_delay = (latency.last / 4).min(RESUME_DELAY_MAX);

        if awaits_responses && self.newest_in_flight_records() > 0 {
            Some(entry.created_at + COALESCING_DELAY_MAX + 4 * latency.last)
        } else if is_resuming && latency.shows_backlog() {
            Some(latency.measured_at + resume_delay.max(COALESCING_DELAY_MAX))
        } else {
            // A producer that starts under load has seen no prompt response, and so cannot recognize a backlog.
            is_resuming.then(|| entry.created_at + resume_delay)
        }
    }

    /// Whether the open batch may have become due with the records at these indexes.
    pub(super) fn may_end_wait(&self, added: &Range<u32>) -> bool {
        self.coalescing.expected.is_some_and(|(records, _)| added.contains(&(records - 1)))
            || added.contains(&self.newest_in_flight_records())
    }

    /// Learns from the acknowledgement of the batch at `index`, which is still in the window.
    pub(super) fn note_acknowledgement(&mut self, index: usize, leader: Route, now: Instant) {
        let entry = &self.entries[index];
        let last = now - entry.sent_at;
        let earlier = self.coalescing.latency.filter(|earlier| earlier.leader == leader);
        let min = earlier.map_or(last, |earlier| earlier.min.min(last));
        let latency = Latency { leader, min, last, measured_at: now };

        self.coalescing.latency = Some(latency);
        self.coalescing.resuming = Arc::downgrade(&entry.waiters);
        if self.settings.has_remote_senders {
            self.expect_records(latency);
        }
    }

    /// Expects remote senders to replace most of their unacknowledged records, the oldest of which are being
    /// acknowledged. They do so one by one, and the first alone would make a small batch.
    fn expect_records(&mut self, latency: Latency) {
        let records = self.entries.iter().map(PendingBatch::record_count).sum::<u32>() * 3 / 4;
        let delay = latency.last.min(COALESCING_DELAY_MAX);
        self.coalescing.expected = (records > 1).then(|| (records, latency.measured_at + delay));
    }

    /// Returns the number of records in the newest batch in flight; 0 if there is none.
    fn newest_in_flight_records(&self) -> u32 {
        let mut sendable = self.entries.iter().take(self.settings.in_flight_max);
        sendable.rfind(|entry| entry.in_flight).map_or(0, PendingBatch::record_count)
    }
}

//! The deadlines of a window's batches, and the errors of those that miss them.

use super::{PendingBatch, SendPauseReason, SendWindow};
use crate::ProduceError;
use std::time::Duration;
use tokio::time::Instant;

/// Age from which a request counts as a slow transfer: one to a silent node has failed by then.
const SLOW_TRANSFER_AGE: Duration = Duration::from_secs(20);
/// Number of a batch's attempts whose transfer counts as progress.
const SLOW_TRANSFERS_MAX: u32 = 3;

impl SendWindow {
    fn deadline_of(&self, entry: &PendingBatch) -> Instant {
        let progress_at = self.progress_at.filter(|_| !self.settings.is_timeout_fixed);
        progress_at.map_or(entry.created_at, |at| at.max(entry.created_at)) + self.settings.delivery_timeout
    }

    /// Records why sending is not possible now, as the last failure of the oldest batch.
    pub(in crate::producer) fn set_last_error(&mut self, reason: &str) {
        if let Some(entry) = self.entries.front_mut() {
            reason.clone_into(&mut entry.last_error);
        }
    }

    /// Returns the timeout error that the oldest batch would get if it expired now; `None` unless that batch has
    /// waited for `threshold` beyond its linger time.
    pub(in crate::producer) fn stall_error(&self, threshold: Duration, now: Instant) -> Option<ProduceError> {
        let min_age = self.settings.linger.saturating_add(threshold);
        let entry = self.entries.front().filter(|entry| now.duration_since(entry.created_at) >= min_age)?;
        Some(self.timeout_error(entry, now))
    }

    fn timeout_error(&self, entry: &PendingBatch, now: Instant) -> ProduceError {
        ProduceError::TimedOut {
            topic: self.destination.topic.name.clone(),
            partition: self.destination.partition,
            waited: now.duration_since(entry.created_at),
            sends: entry.attempts,
            last: entry.last_error.clone(),
            maybe_appended: entry.maybe_appended || entry.in_flight,
        }
    }

    /// Fails batches whose delivery timeout has expired. If such a batch has a sequence number, numbering restarts,
    /// and all other batches of unknown outcome fail too: sent again under new numbers, they could be in the log twice.
    pub(in crate::producer) fn expire(&mut self, now: Instant) {
        let in_flight = self.entries.front().filter(|entry| entry.in_flight && entry.attempts <= SLOW_TRANSFERS_MAX);
        if in_flight.is_some_and(|entry| now >= entry.sent_at + SLOW_TRANSFER_AGE) {
            self.progress_at = Some(now);
        }

        let is_expired = |entry: &PendingBatch| now >= self.deadline_of(entry);
        let expired = self.entries.iter().take_while(|entry| is_expired(entry)).count();
        let has_sequence_gap = self.entries.iter().take(expired).any(|entry| entry.sequence.is_some());
        if expired == 0 {
            return;
        }

        for index in (0..self.entries.len()).rev() {
            let entry = &self.entries[index];
            if index < expired || has_sequence_gap && (entry.maybe_appended || entry.in_flight) {
                self.fail(index, self.timeout_error(entry, now));
            }
        }

        if has_sequence_gap {
            self.hold = self.hold.filter(|hold| *hold != SendPauseReason::BumpEpoch);
            self.bump_epoch();
        }
    }

    /// Time at which the oldest request without a response was sent.
    pub(in crate::producer) fn oldest_sent_at(&self) -> Option<Instant> {
        self.entries.iter().find(|entry| entry.in_flight).map(|entry| entry.sent_at)
    }

    /// Returns when to check for timeouts next: the oldest record's deadline, or in an empty window that of a record
    /// added now.
    pub(in crate::producer) fn next_expiry_check(&self, now: Instant) -> Instant {
        self.expires_at().unwrap_or(now + self.settings.delivery_timeout)
    }

    /// Returns when the delivery timeout of the oldest batch ends; `None` in an empty window.
    pub(in crate::producer) fn expires_at(&self) -> Option<Instant> {
        self.entries.front().map(|entry| self.deadline_of(entry))
    }
}

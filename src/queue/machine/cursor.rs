//! The cursor of one work queue in one partition: replicated state that says which records are settled, and what
//! happened to the others.
//!
//! A record is *settled* once it has left the queue. After too many failed attempts or a rejection, a record is a
//! *pending dead letter* until it is copied to the dead-letter topic; its *ordinal* counts the queue's earlier dead
//! letters. A *run* is a range of consecutive records in the same state.
//!
//! ```text
//!  start                                                          next offset
//!    │ undelivered │ settled │ waiting │ pending dead letter │ undelivered │
//!    └─────────────────── runs, for all but "undelivered" ─────────────────┘
//! ```
//! **Invariants**
//! - All records below `start` are settled, and the record at `start` is not.
//! - Runs are ordered, disjoint, and merged wherever possible, so equal states encode to equal bytes.
//! - A record leaves a queue in exactly one of four ways, each counted: accepted, dead-lettered, expired, purged.
//!
//! In mode `any`, which keeps no order, only the partition's leader knows the leases (`partition/queue/`); the cursor
//! records just their outcomes. In the other, *ordered* modes the cursor has the leases too.

use super::{
    command::{AttachQueue, RangeUpdate, RecordChange},
    runs::{DeliveryStateRun, DeliveryStateRuns},
};
use crate::{
    limits,
    types::{ProducerId, QueueMode, TopicId},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A record's failed attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// The number of deliveries that ended without success.
    #[serde(rename = "a", default)]
    pub attempts: u32,
    /// The time of the first failure, in milliseconds since 1970.
    #[serde(rename = "f", default)]
    pub first_ms: u64,
    /// The time of the last failure, in milliseconds since 1970.
    #[serde(rename = "l", default)]
    pub last_ms: u64,
    /// The reason for the last failure.
    #[serde(rename = "r", default)]
    pub reason: Box<str>,
}

impl Failures {
    fn with_failure(self, reason: &str, timestamp_ms: u64) -> Self {
        let first_ms = if self.attempts == 0 { timestamp_ms } else { self.first_ms };
        let mut end = reason.len().min(limits::QUEUE_REASON_BYTES_MAX);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        let reason = reason[..end].into();
        Self { attempts: self.attempts.saturating_add(1), first_ms, last_ms: timestamp_ms, reason }
    }
}

/// The state of a delivered record. A record without a state was never delivered, or was returned unprocessed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryState {
    /// The record was accepted, dead-lettered, expired or purged.
    #[serde(rename = "s")]
    Settled,
    /// The record failed and waits for redelivery.
    #[serde(rename = "w")]
    Waiting {
        /// The failed attempts.
        #[serde(rename = "f")]
        failures: Failures,
        /// The earliest redelivery, in milliseconds since 1970.
        #[serde(rename = "n", default)]
        not_before_ms: u64,
    },
    /// The record is leased to a worker; used only in the ordered modes.
    #[serde(rename = "l")]
    Leased {
        /// The earlier failed attempts.
        #[serde(rename = "f")]
        failures: Failures,
        /// The lease's id.
        #[serde(rename = "i", default)]
        lease: u64,
        /// The time at which the lease expires unless it is renewed, in milliseconds since 1970.
        #[serde(rename = "u", default)]
        until_ms: u64,
    },
    /// The record was given up, and is to be copied to the dead-letter topic.
    #[serde(rename = "d")]
    PendingDeadLetter {
        /// The failed attempts.
        #[serde(rename = "f")]
        failures: Failures,
        /// The ordinal of the run's first record: the number of records that the queue gave up before that one.
        #[serde(rename = "n", default)]
        ordinal: u64,
    },
}

impl DeliveryState {
    /// Returns the state of a run's second part when the run is split after `records` records. Only the ordinal of
    /// `PendingDeadLetter` differs.
    fn after_split(&self, records: u64) -> Self {
        match self.clone() {
            Self::PendingDeadLetter { failures, ordinal } => {
                Self::PendingDeadLetter { failures, ordinal: ordinal.wrapping_add(records) }
            }
            same => same,
        }
    }
}

/// Counts of records by the way they left the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeCounts {
    /// Records that a worker completed.
    #[serde(rename = "a", default)]
    pub accepted: u64,
    /// Records copied to the dead-letter topic.
    #[serde(rename = "d", default)]
    pub dead_lettered: u64,
    /// Records removed by retention or by the queue's time to live.
    #[serde(rename = "e", default)]
    pub expired: u64,
    /// Records removed by an operator.
    #[serde(rename = "p", default)]
    pub purged: u64,
    /// The number of records given up so far, which is also the ordinal of the next such record.
    #[serde(rename = "n", default)]
    pub next_dead_letter_ordinal: u64,
}

/// The idempotent producer, used by this cursor alone, that copies dead records to the dead-letter topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterProducer {
    /// The producer's id.
    #[serde(rename = "i")]
    pub producer: ProducerId,
    /// The dead-letter topic.
    #[serde(rename = "t")]
    pub topic: TopicId,
    /// The partition of the dead-letter topic.
    #[serde(rename = "p", default)]
    pub partition: u32,
    /// The ordinal of the pending dead letter that the producer sends with sequence number 0.
    #[serde(rename = "n", default)]
    pub first_ordinal: u64,
}

/// A record that is to be copied to the dead-letter topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingDeadLetter {
    /// The record's offset.
    pub offset: u64,
    /// The record's ordinal: the number of records that the queue gave up before it.
    pub ordinal: u64,
    /// The record's failed attempts.
    pub failures: Failures,
}

/// The new state of records, for updating the leader's lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewState {
    /// The records are settled.
    Settled,
    /// The records are due for redelivery from this time on, in milliseconds since 1970.
    Waiting(u64),
    /// The records are leased to a worker.
    Leased,
    /// The records were given up, and are to be dead-lettered.
    PendingDeadLetter,
}

/// The replicated state of one work queue in one partition; see the module docs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueCursor {
    #[serde(rename = "m", default)]
    mode: QueueMode,
    #[serde(rename = "a", default)]
    attempts_max: u32,
    #[serde(rename = "b", default)]
    backoff_ms: u64,
    #[serde(rename = "l", default)]
    lease_ms: u64,
    #[serde(rename = "s", default)]
    start: u64,
    #[serde(rename = "c", default)]
    counts: OutcomeCounts,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    dead_letter_producer: Option<DeadLetterProducer>,
    #[serde(rename = "r", default)]
    runs: DeliveryStateRuns,
    /// The number of records in settled runs; derived from `runs`.
    #[serde(skip)]
    settled_count: u64,
    /// The number of records in `PendingDeadLetter` runs; derived from `runs`.
    #[serde(skip)]
    pending_dead_letters: u64,
    /// The first offset of each `PendingDeadLetter` run, by the ordinal of the run's first record; derived from `runs`.
    #[serde(skip)]
    dead_letter_runs: BTreeMap<u64, u64>,
}

impl QueueCursor {
    pub(super) fn new(attach: &AttachQueue, log_start: u64, next_offset: u64) -> Self {
        let mut cursor = Self {
            mode: QueueMode::Any,
            attempts_max: 0,
            backoff_ms: 0,
            lease_ms: 0,
            start: attach.start.clamp(log_start, next_offset),
            counts: OutcomeCounts::default(),
            dead_letter_producer: None,
            runs: DeliveryStateRuns::default(),
            settled_count: 0,
            pending_dead_letters: 0,
            dead_letter_runs: BTreeMap::new(),
        };
        cursor.apply_settings(attach);
        cursor
    }

    /// Takes the queue's mode and limits from `attach`; `start` stays unchanged.
    pub(super) fn apply_settings(&mut self, attach: &AttachQueue) {
        (self.mode, self.attempts_max) = (attach.mode, attach.attempts_max.max(1));
        (self.backoff_ms, self.lease_ms) = (attach.backoff_ms, attach.lease_ms);
    }

    /// Whether the cursor already has the mode and limits of `attach`.
    pub fn has_settings(&self, attach: &AttachQueue) -> bool {
        (self.mode, self.attempts_max, self.backoff_ms, self.lease_ms)
            == (attach.mode, attach.attempts_max.max(1), attach.backoff_ms, attach.lease_ms)
    }

    /// Returns the ordering mode, which decides which records may be worked on at the same time.
    pub fn mode(&self) -> QueueMode {
        self.mode
    }

    /// Returns the number of failed attempts after which a record is given up and dead-lettered.
    pub fn attempts_max(&self) -> u32 {
        self.attempts_max
    }

    /// Returns the redelivery delay after a record's first failure, in milliseconds.
    pub fn backoff_ms(&self) -> u64 {
        self.backoff_ms
    }

    /// Returns the time a worker may hold a record without renewing, in milliseconds.
    pub fn lease_ms(&self) -> u64 {
        self.lease_ms
    }

    /// Returns the offset of the first unsettled record; the partition's next offset if all are settled.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Returns the counts of records by the way they left the queue.
    pub fn counts(&self) -> OutcomeCounts {
        self.counts
    }

    /// Returns the dead-letter producer, once one is set.
    pub fn dead_letter_producer(&self) -> Option<DeadLetterProducer> {
        self.dead_letter_producer
    }

    /// Returns the number of runs, settled and unsettled.
    pub fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// Returns the number of unsettled records below `next_offset`.
    pub fn unsettled_count(&self, next_offset: u64) -> u64 {
        next_offset.saturating_sub(self.start).saturating_sub(self.settled_count)
    }

    /// Returns the number of records that were given up and are not in the dead-letter topic yet.
    pub fn pending_dead_letter_count(&self) -> u64 {
        self.pending_dead_letters
    }

    /// The state of a record; `None` for one that was not delivered yet.
    pub fn state(&self, offset: u64) -> Option<&DeliveryState> {
        if offset < self.start {
            return Some(&DeliveryState::Settled);
        }
        match self.runs.unsettled.range(..=offset).next_back() {
            Some((_, run)) if offset < run.end => Some(&run.state),
            _ => self
                .runs
                .settled
                .at_or_after(offset)
                .filter(|(first, _)| *first <= offset)
                .map(|_| &DeliveryState::Settled),
        }
    }

    /// Returns the number of a record's next attempt, from 1, and its earliest time in milliseconds since 1970 (0 for
    /// at once). `None` if the record is settled, leased or given up.
    pub fn next_attempt(&self, offset: u64) -> Option<(u32, u64)> {
        match self.state(offset) {
            None => Some((1, 0)),
            Some(DeliveryState::Waiting { failures, not_before_ms }) => {
                Some((failures.attempts.saturating_add(1), *not_before_ms))
            }
            Some(DeliveryState::Settled | DeliveryState::Leased { .. } | DeliveryState::PendingDeadLetter { .. }) => {
                None
            }
        }
    }

    /// Returns the first range of undelivered records at or above `offset` and below `end`, half-open.
    pub fn next_undelivered_range(&self, offset: u64, end: u64) -> Option<(u64, u64)> {
        let mut first = offset.max(self.start);
        let until = loop {
            match self.runs.at_or_after(first) {
                Some((next, run_end)) if next <= first => first = run_end,
                next => break next.map_or(end, |(next, _)| end.min(next)),
            }
        };
        (first < until).then_some((first, until))
    }

    /// Iterates over all runs in offset order, as `(first, end, state)`.
    pub fn runs(&self) -> impl Iterator<Item = (u64, u64, &DeliveryState)> {
        self.runs.iter()
    }

    /// Whether the records from `offset` on have to wait: the unsettled runs number `limits::QUEUE_RUNS_MAX` or more,
    /// and all lie below `offset`.
    pub fn is_blocked_by_run_limit(&self, offset: u64) -> bool {
        self.runs.unsettled.len() >= limits::QUEUE_RUNS_MAX
            && self.runs.unsettled.last_key_value().is_some_and(|(_, run)| run.end <= offset)
    }

    /// Whether all records `first .. end` are settled.
    pub fn is_settled(&self, first: u64, end: u64) -> bool {
        let first = first.max(self.start);
        first >= end || self.runs.settled.at_or_after(first).is_some_and(|range| range.0 <= first && end <= range.1)
    }

    /// Estimates the heap bytes of the cursor's runs, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.runs.settled.heap_bytes() + 2 * self.runs.unsettled.len() * size_of::<(u64, DeliveryStateRun)>()
    }

    /// Iterates over the unsettled runs in offset order, as `(first, end, state)`.
    pub fn unsettled_runs(&self) -> impl Iterator<Item = (u64, u64, &DeliveryState)> {
        self.runs.unsettled.iter().map(|(first, run)| (*first, run.end, &run.state))
    }

    /// Returns the next record to copy to the dead-letter topic: the pending dead letter with the lowest ordinal.
    pub fn next_dead_letter(&self) -> Option<PendingDeadLetter> {
        let (ordinal, offset) = self.dead_letter_runs.first_key_value()?;
        match &self.runs.unsettled.get(offset)?.state {
            DeliveryState::PendingDeadLetter { failures, .. } => {
                Some(PendingDeadLetter { offset: *offset, ordinal: *ordinal, failures: failures.clone() })
            }
            _ => None,
        }
    }

    pub(super) fn set_dead_letter_producer(&mut self, producer: DeadLetterProducer) {
        self.dead_letter_producer = Some(producer);
    }

    /// Applies an update to the records whose state allows it. Returns the changed ranges with their new states.
    pub(super) fn apply_update(
        &mut self,
        update: &RangeUpdate,
        next_offset: u64,
        timestamp_ms: u64,
    ) -> Vec<(u64, u64, NewState)> {
        let attempts_max = self.attempts_max;
        self.transition_range(update.first.max(self.start), update.end.min(next_offset), |counts, records, old| {
            let failures = match &old {
                None => Failures::default(),
                Some(DeliveryState::Waiting { failures, .. } | DeliveryState::Leased { failures, .. }) => {
                    failures.clone()
                }
                // A record that was given up takes no update but dead-lettering or a purge.
                Some(DeliveryState::PendingDeadLetter { .. })
                    if matches!(update.change, RecordChange::DeadLettered) =>
                {
                    counts.dead_lettered = counts.dead_lettered.saturating_add(records);
                    return Some(DeliveryState::Settled);
                }
                Some(DeliveryState::PendingDeadLetter { .. }) if matches!(update.change, RecordChange::Purge) => {
                    counts.purged = counts.purged.saturating_add(records);
                    return Some(DeliveryState::Settled);
                }
                Some(DeliveryState::PendingDeadLetter { .. } | DeliveryState::Settled) => return old,
            };

            let mark_dead_letter = |counts: &mut OutcomeCounts, failures| {
                let ordinal = counts.next_dead_letter_ordinal;
                counts.next_dead_letter_ordinal = ordinal.wrapping_add(records);
                Some(DeliveryState::PendingDeadLetter { failures, ordinal })
            };

            match &update.change {
                RecordChange::Accept => {
                    counts.accepted = counts.accepted.saturating_add(records);
                    Some(DeliveryState::Settled)
                }
                RecordChange::Expire => {
                    counts.expired = counts.expired.saturating_add(records);
                    Some(DeliveryState::Settled)
                }
                RecordChange::Purge | RecordChange::Cancel => {
                    counts.purged = counts.purged.saturating_add(records);
                    Some(DeliveryState::Settled)
                }
                RecordChange::Release { not_before_ms, reason } => {
                    let failures = failures.with_failure(reason, timestamp_ms);
                    if failures.attempts >= attempts_max {
                        return mark_dead_letter(counts, failures);
                    }
                    Some(DeliveryState::Waiting { failures, not_before_ms: *not_before_ms })
                }
                RecordChange::Reject { reason } => {
                    mark_dead_letter(counts, failures.with_failure(reason, timestamp_ms))
                }
                // A leased record cannot go to another lease; only its own lease can be renewed.
                RecordChange::Lease { lease, .. }
                    if !matches!(&old, None | Some(DeliveryState::Waiting { .. })) && !has_lease_id(&old, *lease) =>
                {
                    old
                }
                RecordChange::Lease { lease, until_ms } => {
                    Some(DeliveryState::Leased { failures, lease: *lease, until_ms: *until_ms })
                }
                RecordChange::Return => match failures.attempts {
                    0 => None,
                    _ => Some(DeliveryState::Waiting { failures, not_before_ms: 0 }),
                },
                RecordChange::DeadLettered => old,
            }
        })
    }

    /// Expires the records below `log_start`, which retention removed.
    pub(super) fn trim(&mut self, log_start: u64) -> Vec<(u64, u64, NewState)> {
        self.transition_range(self.start, log_start, |counts, records, _| {
            counts.expired = counts.expired.saturating_add(records);
            Some(DeliveryState::Settled)
        })
    }

    /// Gives the unsettled records in `first .. end` the states that `transition` returns. Returns the changed ranges
    /// with their new states.
    fn transition_range(
        &mut self,
        first: u64,
        end: u64,
        mut transition: impl FnMut(&mut OutcomeCounts, u64, Option<DeliveryState>) -> Option<DeliveryState>,
    ) -> Vec<(u64, u64, NewState)> {
        let mut changed = Vec::new();
        if first >= end {
            return changed;
        }

        let mut counts = self.counts;
        self.split_run_at(first);
        self.split_run_at(end);

        let mut offset = first;
        while offset < end {
            let old = self.runs.unsettled.remove(&offset);
            let until = match &old {
                Some(run) => run.end,
                None => match self.runs.at_or_after(offset) {
                    Some((settled, run_end)) if settled <= offset => {
                        offset = run_end;
                        continue;
                    }
                    next => next.map_or(end, |(next, _)| end.min(next)),
                },
            };

            let old = old.map(|run| run.state);
            if let Some(DeliveryState::PendingDeadLetter { ordinal, .. }) = old {
                self.pending_dead_letters -= until - offset;
                self.dead_letter_runs.remove(&ordinal);
            }

            let new = transition(&mut counts, until - offset, old.clone());
            if new != old {
                changed.push((offset, until, to_lease_table_state(new.as_ref())));
            }
            if let Some(state) = new {
                self.insert_run(offset, until, state);
            }
            offset = until;
        }

        self.merge_runs_at(end);
        self.counts = counts;

        if let Some(end) = self.runs.settled.pop_first_if_starts_at(self.start) {
            self.settled_count -= end - self.start;
            self.start = end;
        }
        changed
    }

    /// Splits the unsettled run that spans `offset`, if there is one, so that a run begins there.
    fn split_run_at(&mut self, offset: u64) {
        let Some((first, run)) =
            self.runs.unsettled.range_mut(..offset).next_back().filter(|(_, run)| run.end > offset)
        else {
            return;
        };

        let second = DeliveryStateRun { end: run.end, state: run.state.after_split(offset - first) };
        run.end = offset;
        if let DeliveryState::PendingDeadLetter { ordinal, .. } = second.state {
            self.dead_letter_runs.insert(ordinal, offset);
        }
        self.runs.unsettled.insert(offset, second);
    }

    fn insert_run(&mut self, first: u64, end: u64, state: DeliveryState) {
        match state {
            DeliveryState::Settled => {
                self.settled_count += end - first;
                return self.runs.settled.insert(first, end);
            }
            DeliveryState::PendingDeadLetter { ordinal, .. } => {
                self.pending_dead_letters += end - first;
                self.dead_letter_runs.insert(ordinal, first);
            }
            DeliveryState::Waiting { .. } | DeliveryState::Leased { .. } => {}
        }

        self.runs.unsettled.insert(first, DeliveryStateRun { end, state });
        self.merge_runs_at(first);
    }

    /// Merges two runs that meet at `offset` if their states match.
    fn merge_runs_at(&mut self, offset: u64) {
        let Some(next) = self.runs.unsettled.get(&offset) else { return };
        let Some((first, previous)) = self.runs.unsettled.range(..offset).next_back() else { return };
        if previous.end == offset && previous.state.after_split(offset - first) == next.state {
            let first = *first;
            let end = next.end;
            if let DeliveryState::PendingDeadLetter { ordinal, .. } = next.state {
                self.dead_letter_runs.remove(&ordinal);
            }
            self.runs.unsettled.remove(&offset);
            self.runs.unsettled.entry(first).and_modify(|run| run.end = end);
        }
    }

    /// Validates a cursor read from a checkpoint and rebuilds its derived fields.
    pub(super) fn validate(mut self, log_start: u64, next_offset: u64) -> Result<Self, String> {
        if self.start < log_start || self.start > next_offset {
            return Err(format!("queue start {} is outside offsets {log_start}..{next_offset}", self.start));
        }

        let mut end = self.start;
        for (first, run) in &self.runs.unsettled {
            let is_settled = run.state == DeliveryState::Settled;
            if *first < end || run.end <= *first || run.end > next_offset || (is_settled && *first == self.start) {
                return Err(format!(
                    "invalid offset range {first}..{} in the queue state (previous range ends at {end})",
                    run.end
                ));
            }
            end = run.end;
            match run.state {
                DeliveryState::Settled => {
                    self.settled_count += run.end - first;
                    self.runs.settled.insert(*first, run.end);
                }
                DeliveryState::PendingDeadLetter { ordinal, .. } => {
                    self.pending_dead_letters += run.end - first;
                    self.dead_letter_runs.insert(ordinal, *first);
                }
                DeliveryState::Waiting { .. } | DeliveryState::Leased { .. } => {}
            }
        }

        self.runs.unsettled.retain(|_, run| run.state != DeliveryState::Settled);
        Ok(self)
    }
}

fn has_lease_id(state: &Option<DeliveryState>, lease_id: u64) -> bool {
    matches!(state, Some(DeliveryState::Leased { lease, .. }) if *lease == lease_id)
}

/// Converts a record's state to the form that the leader's lease table needs. A record without a state may be delivered
/// at once.
fn to_lease_table_state(state: Option<&DeliveryState>) -> NewState {
    match state {
        None => NewState::Waiting(0),
        Some(DeliveryState::Settled) => NewState::Settled,
        Some(DeliveryState::Waiting { not_before_ms, .. }) => NewState::Waiting(*not_before_ms),
        Some(DeliveryState::Leased { .. }) => NewState::Leased,
        Some(DeliveryState::PendingDeadLetter { .. }) => NewState::PendingDeadLetter,
    }
}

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
    command::{Attach, Change, Step},
    runs::{Run, Runs},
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
    fn and(self, reason: &str, stamp_ms: u64) -> Self {
        let first_ms = if self.attempts == 0 { stamp_ms } else { self.first_ms };
        let mut end = reason.len().min(limits::QUEUE_REASON_BYTES_MAX);
        while !reason.is_char_boundary(end) {
            end -= 1;
        }
        let reason = reason[..end].into();
        Self { attempts: self.attempts.saturating_add(1), first_ms, last_ms: stamp_ms, reason }
    }
}

/// The state of a delivered record. A record without a state was never delivered, or was returned unprocessed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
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
    Dying {
        /// The failed attempts.
        #[serde(rename = "f")]
        failures: Failures,
        /// The ordinal of the run's first record: the number of records that the queue gave up before that one.
        #[serde(rename = "n", default)]
        n: u64,
    },
}

impl State {
    /// Returns the state of a run's second part when the run is split after `records` records. Only the ordinal of
    /// `PendingDeadLetter` differs.
    fn behind(&self, records: u64) -> Self {
        match self.clone() {
            Self::Dying { failures, n } => Self::Dying { failures, n: n.wrapping_add(records) },
            same => same,
        }
    }
}

/// Counts of records by the way they left the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Records that a worker completed.
    #[serde(rename = "a", default)]
    pub accepted: u64,
    /// Records copied to the dead-letter topic.
    #[serde(rename = "d", default)]
    pub dead: u64,
    /// Records removed by retention or by the queue's time to live.
    #[serde(rename = "e", default)]
    pub expired: u64,
    /// Records removed by an operator.
    #[serde(rename = "p", default)]
    pub purged: u64,
    /// The number of records given up so far, which is also the ordinal of the next such record.
    #[serde(rename = "n", default)]
    pub dying: u64,
}

/// The idempotent producer, used by this cursor alone, that copies dead records to the dead-letter topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Burial {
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
    pub first: u64,
}

/// A record that is to be copied to the dead-letter topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dying {
    /// The record's offset.
    pub offset: u64,
    /// The record's ordinal: the number of records that the queue gave up before it.
    pub n: u64,
    /// The record's failed attempts.
    pub failures: Failures,
}

/// The new state of records, for updating the leader's lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Became {
    /// The records are settled.
    Settled,
    /// The records are due for redelivery from this time on, in milliseconds since 1970.
    Waiting(u64),
    /// The records are leased to a worker.
    Leased,
    /// The records were given up, and are to be dead-lettered.
    Dying,
}

/// The replicated state of one work queue in one partition; see the module docs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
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
    counts: Counts,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    burial: Option<Burial>,
    #[serde(rename = "r", default)]
    runs: Runs,
    /// The number of records in settled runs; derived from `runs`.
    #[serde(skip)]
    settled: u64,
    /// The number of records in `PendingDeadLetter` runs; derived from `runs`.
    #[serde(skip)]
    dying: u64,
    /// The first offset of each `PendingDeadLetter` run, by the ordinal of the run's first record; derived from `runs`.
    #[serde(skip)]
    deaths: BTreeMap<u64, u64>,
}

impl Cursor {
    pub(super) fn new(attach: &Attach, log_start: u64, next_offset: u64) -> Self {
        let mut cursor = Self {
            mode: QueueMode::Any,
            attempts_max: 0,
            backoff_ms: 0,
            lease_ms: 0,
            start: attach.start.clamp(log_start, next_offset),
            counts: Counts::default(),
            burial: None,
            runs: Runs::default(),
            settled: 0,
            dying: 0,
            deaths: BTreeMap::new(),
        };
        cursor.set(attach);
        cursor
    }

    /// Takes the queue's mode and limits from `attach`; `start` stays unchanged.
    pub(super) fn set(&mut self, attach: &Attach) {
        (self.mode, self.attempts_max) = (attach.mode, attach.attempts_max.max(1));
        (self.backoff_ms, self.lease_ms) = (attach.backoff_ms, attach.lease_ms);
    }

    /// Whether the cursor already has the mode and limits of `attach`.
    pub fn is_as(&self, attach: &Attach) -> bool {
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
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the dead-letter producer, once one is set.
    pub fn burial(&self) -> Option<Burial> {
        self.burial
    }

    /// Returns the number of runs, settled and unsettled.
    pub fn runs_len(&self) -> usize {
        self.runs.len()
    }

    /// Returns the number of unsettled records below `next_offset`.
    pub fn unsettled(&self, next_offset: u64) -> u64 {
        next_offset.saturating_sub(self.start).saturating_sub(self.settled)
    }

    /// Returns the number of records that were given up and are not in the dead-letter topic yet.
    pub fn dying_len(&self) -> u64 {
        self.dying
    }

    /// The state of a record; `None` for one that was not delivered yet.
    pub fn state(&self, offset: u64) -> Option<&State> {
        if offset < self.start {
            return Some(&State::Settled);
        }
        match self.runs.open.range(..=offset).next_back() {
            Some((_, run)) if offset < run.end => Some(&run.state),
            _ => self.runs.settled.at_or_after(offset).filter(|(first, _)| *first <= offset).map(|_| &State::Settled),
        }
    }

    /// Returns the number of a record's next attempt, from 1, and its earliest time in milliseconds since 1970 (0 for
    /// at once). `None` if the record is settled, leased or given up.
    pub fn next_attempt(&self, offset: u64) -> Option<(u32, u64)> {
        match self.state(offset) {
            None => Some((1, 0)),
            Some(State::Waiting { failures, not_before_ms }) => {
                Some((failures.attempts.saturating_add(1), *not_before_ms))
            }
            Some(State::Settled | State::Leased { .. } | State::Dying { .. }) => None,
        }
    }

    /// Returns the first range of undelivered records at or above `offset` and below `end`, half-open.
    pub fn fresh(&self, offset: u64, end: u64) -> Option<(u64, u64)> {
        let mut first = offset.max(self.start);
        let until = loop {
            match self.runs.at_or_after(first) {
                Some((next, behind)) if next <= first => first = behind,
                next => break next.map_or(end, |(next, _)| end.min(next)),
            }
        };
        (first < until).then_some((first, until))
    }

    /// Iterates over all runs in offset order, as `(first, end, state)`.
    pub fn runs(&self) -> impl Iterator<Item = (u64, u64, &State)> {
        self.runs.iter()
    }

    /// Whether the records from `offset` on have to wait: the unsettled runs number `limits::QUEUE_RUNS_MAX` or more,
    /// and all lie below `offset`.
    pub fn is_full_at(&self, offset: u64) -> bool {
        self.runs.open.len() >= limits::QUEUE_RUNS_MAX
            && self.runs.open.last_key_value().is_some_and(|(_, run)| run.end <= offset)
    }

    /// Whether all records `first .. end` are settled.
    pub fn is_settled(&self, first: u64, end: u64) -> bool {
        let first = first.max(self.start);
        first >= end || self.runs.settled.at_or_after(first).is_some_and(|range| range.0 <= first && end <= range.1)
    }

    /// Estimates the heap bytes of the cursor's runs, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.runs.settled.heap_bytes() + 2 * self.runs.open.len() * size_of::<(u64, Run)>()
    }

    /// Iterates over the unsettled runs in offset order, as `(first, end, state)`.
    pub fn open_runs(&self) -> impl Iterator<Item = (u64, u64, &State)> {
        self.runs.open.iter().map(|(first, run)| (*first, run.end, &run.state))
    }

    /// Returns the next record to copy to the dead-letter topic: the pending dead letter with the lowest ordinal.
    pub fn dying(&self) -> Option<Dying> {
        let (n, offset) = self.deaths.first_key_value()?;
        match &self.runs.open.get(offset)?.state {
            State::Dying { failures, .. } => Some(Dying { offset: *offset, n: *n, failures: failures.clone() }),
            _ => None,
        }
    }

    pub(super) fn bury_by(&mut self, burial: Burial) {
        self.burial = Some(burial);
    }

    /// Applies an update to the records whose state allows it. Returns the changed ranges with their new states.
    pub(super) fn step(&mut self, step: &Step, next_offset: u64, stamp_ms: u64) -> Vec<(u64, u64, Became)> {
        let attempts_max = self.attempts_max;
        self.change(step.first.max(self.start), step.end.min(next_offset), |counts, records, old| {
            let failures = match &old {
                None => Failures::default(),
                Some(State::Waiting { failures, .. } | State::Leased { failures, .. }) => failures.clone(),
                // A record that was given up takes no update but dead-lettering or a purge.
                Some(State::Dying { .. }) if matches!(step.change, Change::Buried) => {
                    counts.dead = counts.dead.saturating_add(records);
                    return Some(State::Settled);
                }
                Some(State::Dying { .. }) if matches!(step.change, Change::Purge) => {
                    counts.purged = counts.purged.saturating_add(records);
                    return Some(State::Settled);
                }
                Some(State::Dying { .. } | State::Settled) => return old,
            };

            let die = |counts: &mut Counts, failures| {
                let n = counts.dying;
                counts.dying = n.wrapping_add(records);
                Some(State::Dying { failures, n })
            };

            match &step.change {
                Change::Accept => {
                    counts.accepted = counts.accepted.saturating_add(records);
                    Some(State::Settled)
                }
                Change::Expire => {
                    counts.expired = counts.expired.saturating_add(records);
                    Some(State::Settled)
                }
                Change::Purge | Change::Cancel => {
                    counts.purged = counts.purged.saturating_add(records);
                    Some(State::Settled)
                }
                Change::Release { not_before_ms, reason } => {
                    let failures = failures.and(reason, stamp_ms);
                    if failures.attempts >= attempts_max {
                        return die(counts, failures);
                    }
                    Some(State::Waiting { failures, not_before_ms: *not_before_ms })
                }
                Change::Reject { reason } => die(counts, failures.and(reason, stamp_ms)),
                // A leased record cannot go to another lease; only its own lease can be renewed.
                Change::Lease { lease, .. }
                    if !matches!(&old, None | Some(State::Waiting { .. })) && !has(&old, *lease) =>
                {
                    old
                }
                Change::Lease { lease, until_ms } => {
                    Some(State::Leased { failures, lease: *lease, until_ms: *until_ms })
                }
                Change::Return => match failures.attempts {
                    0 => None,
                    _ => Some(State::Waiting { failures, not_before_ms: 0 }),
                },
                Change::Buried => old,
            }
        })
    }

    /// Expires the records below `log_start`, which retention removed.
    pub(super) fn trim(&mut self, log_start: u64) -> Vec<(u64, u64, Became)> {
        self.change(self.start, log_start, |counts, records, _| {
            counts.expired = counts.expired.saturating_add(records);
            Some(State::Settled)
        })
    }

    /// Gives the unsettled records in `first .. end` the states that `transition` returns. Returns the changed ranges
    /// with their new states.
    fn change(
        &mut self,
        first: u64,
        end: u64,
        mut to: impl FnMut(&mut Counts, u64, Option<State>) -> Option<State>,
    ) -> Vec<(u64, u64, Became)> {
        let mut became = Vec::new();
        if first >= end {
            return became;
        }

        let mut counts = self.counts;
        self.split(first);
        self.split(end);

        let mut at = first;
        while at < end {
            let old = self.runs.open.remove(&at);
            let until = match &old {
                Some(run) => run.end,
                None => match self.runs.at_or_after(at) {
                    Some((settled, behind)) if settled <= at => {
                        at = behind;
                        continue;
                    }
                    next => next.map_or(end, |(next, _)| end.min(next)),
                },
            };

            let old = old.map(|run| run.state);
            if let Some(State::Dying { n, .. }) = old {
                self.dying -= until - at;
                self.deaths.remove(&n);
            }

            let new = to(&mut counts, until - at, old.clone());
            if new != old {
                became.push((at, until, became_of(new.as_ref())));
            }
            if let Some(state) = new {
                self.put(at, until, state);
            }
            at = until;
        }

        self.join(end);
        self.counts = counts;

        if let Some(end) = self.runs.settled.pop_at(self.start) {
            self.settled -= end - self.start;
            self.start = end;
        }
        became
    }

    /// Splits the unsettled run that spans `offset`, if there is one, so that a run begins there.
    fn split(&mut self, at: u64) {
        let Some((first, run)) = self.runs.open.range_mut(..at).next_back().filter(|(_, run)| run.end > at) else {
            return;
        };

        let behind = Run { end: run.end, state: run.state.behind(at - first) };
        run.end = at;
        if let State::Dying { n, .. } = behind.state {
            self.deaths.insert(n, at);
        }
        self.runs.open.insert(at, behind);
    }

    fn put(&mut self, first: u64, end: u64, state: State) {
        match state {
            State::Settled => {
                self.settled += end - first;
                return self.runs.settled.insert(first, end);
            }
            State::Dying { n, .. } => {
                self.dying += end - first;
                self.deaths.insert(n, first);
            }
            State::Waiting { .. } | State::Leased { .. } => {}
        }

        self.runs.open.insert(first, Run { end, state });
        self.join(first);
    }

    /// Merges two runs that meet at `offset` if their states match.
    fn join(&mut self, at: u64) {
        let Some(behind) = self.runs.open.get(&at) else { return };
        let Some((first, before)) = self.runs.open.range(..at).next_back() else { return };
        if before.end == at && before.state.behind(at - first) == behind.state {
            let first = *first;
            let end = behind.end;
            if let State::Dying { n, .. } = behind.state {
                self.deaths.remove(&n);
            }
            self.runs.open.remove(&at);
            self.runs.open.entry(first).and_modify(|run| run.end = end);
        }
    }

    /// Validates a cursor read from a checkpoint and rebuilds its derived fields.
    pub(super) fn checked(mut self, log_start: u64, next_offset: u64) -> Result<Self, String> {
        if self.start < log_start || self.start > next_offset {
            return Err(format!("queue start {} is outside offsets {log_start}..{next_offset}", self.start));
        }

        let mut end = self.start;
        for (first, run) in &self.runs.open {
            let is_settled = run.state == State::Settled;
            if *first < end || run.end <= *first || run.end > next_offset || (is_settled && *first == self.start) {
                return Err(format!("invalid queue run {first}..{} after offset {end}", run.end));
            }
            end = run.end;
            match run.state {
                State::Settled => {
                    self.settled += run.end - first;
                    self.runs.settled.insert(*first, run.end);
                }
                State::Dying { n, .. } => {
                    self.dying += run.end - first;
                    self.deaths.insert(n, *first);
                }
                State::Waiting { .. } | State::Leased { .. } => {}
            }
        }

        self.runs.open.retain(|_, run| run.state != State::Settled);
        Ok(self)
    }
}

fn has(state: &Option<State>, by: u64) -> bool {
    matches!(state, Some(State::Leased { lease, .. }) if *lease == by)
}

/// Converts a record's state to the form that the leader's lease table needs. A record without a state may be delivered
/// at once.
fn became_of(state: Option<&State>) -> Became {
    match state {
        None => Became::Waiting(0),
        Some(State::Settled) => Became::Settled,
        Some(State::Waiting { not_before_ms, .. }) => Became::Waiting(*not_before_ms),
        Some(State::Leased { .. }) => Became::Leased,
        Some(State::Dying { .. }) => Became::Dying,
    }
}

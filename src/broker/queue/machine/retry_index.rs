//! The index by due time in which a queue keeps its retries once there are too many to store each one's state.
//!
//! Records with the same counts of deliveries, and with due times that are close compared with their delay, form a
//! *cohort* and share one state. A record then costs a few bytes, and nothing at all next to others of its cohort.
//!
//! **Invariant:** a cohort is never due before any of its records, and at most an eighth of the delay later.

use super::{
    RangeMap,
    state::{DeliveryState, Failures, Isolation, truncate},
};
use highwater_protocol::limits;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of ranges after which a cohort takes no more, so that the leader can handle a due cohort in one step.
const COHORT_RANGES_MAX: u64 = 4_096;
/// The beginning of the reason of a cohort whose records failed for different reasons.
const MIXED_REASONS: &str = "one of many failures at the same time, such as: ";

/// What the records of a cohort have in common: the due time in milliseconds since 1970, failures, uncharged
/// deliveries, lost workers and isolation.
type CohortKey = (u64, u32, u32, u32, Isolation);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Cohort {
    /// Always [`DeliveryState::Waiting`].
    #[serde(rename = "s")]
    state: DeliveryState,
    /// The offsets `first .. end` within which the records lie.
    #[serde(rename = "b")]
    bounds: (u64, u64),
    /// The number of ranges that were ever added.
    #[serde(rename = "a")]
    added: u64,
    /// The number of records; derived.
    #[serde(skip)]
    records: u64,
}

/// Records that wait for a retry, by due time; see the module docs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryIndex {
    /// The records, tagged with the ids of their cohorts.
    #[serde(rename = "r")]
    records: RangeMap,
    #[serde(rename = "c")]
    cohorts: BTreeMap<u64, Cohort>,
    /// The cohorts' ids in the order of their due times; derived.
    #[serde(skip)]
    by_due_time: BTreeSet<(CohortKey, u64)>,
}

fn cohort_key(state: &DeliveryState) -> Option<CohortKey> {
    let DeliveryState::Waiting { failures, not_before_ms } = state else { return None };
    Some((*not_before_ms, failures.attempts, failures.uncharged, failures.lost_workers, failures.isolation))
}

/// Rounds a due time up to a multiple of a power of two that is at most an eighth of the remaining delay.
fn round_due_time(not_before_ms: u64, timestamp_ms: u64) -> u64 {
    match not_before_ms.saturating_sub(timestamp_ms) {
        0 => 0,
        delay_ms => not_before_ms.checked_next_multiple_of(1 << delay_ms.ilog2().saturating_sub(3)).unwrap_or(u64::MAX),
    }
}

impl RetryIndex {
    /// Whether no record is in the index.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Iterates over the cohorts as (id, number of records, state).
    pub fn cohorts(&self) -> impl Iterator<Item = (u64, u64, &DeliveryState)> {
        self.cohorts.iter().map(|(id, cohort)| (*id, cohort.records, &cohort.state))
    }

    /// Returns the id of the cohort that has the record at `offset`.
    pub fn cohort_of(&self, offset: u64) -> Option<u64> {
        self.records.tagged_within(offset, offset + 1).next().map(|(.., id)| id)
    }

    /// Iterates over the ranges of a cohort's records.
    pub fn ranges_of(&self, cohort: u64) -> impl Iterator<Item = (u64, u64)> {
        let (first, end) = self.cohorts.get(&cohort).map_or((0, 0), |cohort| cohort.bounds);
        self.records.tagged_within(first, end).filter(move |(.., id)| *id == cohort).map(|(first, end, _)| (first, end))
    }

    /// Returns the first range in `first .. end` that the index has, with its state.
    pub(super) fn first_within(&self, first: u64, end: u64) -> Option<(u64, u64, &DeliveryState)> {
        let (first, end, id) = self.records.tagged_within(first, end).next()?;
        Some((first, end, &self.cohorts.get(&id)?.state))
    }

    /// Adds records that are not in the index.
    pub(super) fn insert(&mut self, first: u64, end: u64, failures: Failures, not_before_ms: u64, timestamp_ms: u64) {
        let not_before_ms = round_due_time(not_before_ms, timestamp_ms);
        let key = (not_before_ms, failures.attempts, failures.uncharged, failures.lost_workers, failures.isolation);
        let newest = self.by_due_time.range((key, 0)..=(key, u64::MAX)).next_back().map(|(_, id)| *id);
        let open = newest.filter(|id| self.cohorts.get(id).is_some_and(|cohort| cohort.added < COHORT_RANGES_MAX));
        let id = open.unwrap_or_else(|| self.cohorts.last_key_value().map_or(0, |(id, _)| id.wrapping_add(1)));

        let cohort = self.cohorts.entry(id).or_insert_with(|| {
            self.by_due_time.insert((key, id));
            let state = DeliveryState::Waiting { failures: failures.clone(), not_before_ms };
            Cohort { state, bounds: (first, end), added: 0, records: 0 }
        });
        if let DeliveryState::Waiting { failures: shared, .. } = &mut cohort.state {
            shared.first_ms = shared.first_ms.min(failures.first_ms);
            shared.last_ms = shared.last_ms.max(failures.last_ms);
            if shared.reason != failures.reason && !shared.reason.starts_with(MIXED_REASONS) {
                shared.reason = truncate(&format!("{MIXED_REASONS}{}", shared.reason), limits::QUEUE_REASON_BYTES_MAX);
            }
        }

        cohort.bounds = (cohort.bounds.0.min(first), cohort.bounds.1.max(end));
        cohort.added = cohort.added.saturating_add(1);
        cohort.records += end - first;
        self.records.insert_tagged(first, end, id);
    }

    /// Removes the records in `first .. end`.
    pub(super) fn remove(&mut self, first: u64, end: u64) {
        for (first, end, id) in self.records.tagged_within(first, end) {
            let Some(cohort) = self.cohorts.get_mut(&id) else { continue };
            cohort.records -= end - first;
            if cohort.records == 0
                && let Some(key) = self.cohorts.remove(&id).and_then(|cohort| cohort_key(&cohort.state))
            {
                self.by_due_time.remove(&(key, id));
            }
        }
        self.records.remove(first, end);
    }

    /// Validates an index that was read from a checkpoint, rebuilds its derived fields, and returns its records.
    pub(super) fn validate(&mut self) -> Result<&RangeMap, String> {
        for (first, end, id) in self.records.tagged_within(0, u64::MAX) {
            let cohort = self.cohorts.get_mut(&id).filter(|it| it.bounds.0 <= first && end <= it.bounds.1);
            cohort.ok_or_else(|| format!("retries {first}..{end} have no cohort"))?.records += end - first;
        }
        for (id, cohort) in &self.cohorts {
            let key = cohort_key(&cohort.state).filter(|_| cohort.records > 0 && *id < u64::MAX / 2);
            self.by_due_time.insert((key.ok_or_else(|| format!("invalid cohort of retries {id}"))?, *id));
        }
        Ok(&self.records)
    }

    /// Estimates the heap bytes, assuming that B-tree nodes are half full.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.records.heap_bytes() + 2 * self.cohorts.len() * size_of::<(u64, Cohort, CohortKey, u64)>()
    }
}

//! The replicated index of a schedule: where its waiting records are, by due time.
//!
//! A record's *id* is the offset at which it was first stored. The leader may *rewrite* a record: it appends a *copy*
//! that carries the id, and that replaces the record in the same step. `queue::scheduling` decides when.
//!
//! **Invariants**
//! - Every outstanding copy, and every outstanding record below `indexed_end`, lies in a zone whose bounds hold for it.
//! - At most one record or copy of each id is outstanding or pending.
//! - The id of each outstanding copy is in `rewritten` or in `cancelled`. A copy that is removed by its offset, as by
//!   an operator who deletes records, leaves its id there until no copies are left.

mod command;
mod records;
mod zones;

pub use command::{IdRun, REWRITE_SCHEDULED, UPDATE_SCHEDULE, UpdateSchedule, ZoneChange, rewrite_scheduled};
pub use records::{ScheduledRecord, batch_cost, parse_time_ms, visit_scheduled};
pub use zones::{DueKey, Zone, ZoneMap};

use super::{LogPosition, NewState, QueueCursor, QueueEffect, Queues, RangeMap, RangeUpdate, RecordChange};
use crate::partition::machine::{CommandRejection, Reply};
use highwater_protocol::{
    batch::Batch,
    types::{QueueMode, decode},
};
use highwater_util::Bug;
use serde::{Deserialize, Serialize};

/// The resolution at which the lateness of pending records is known, in milliseconds.
const LATENESS_STEP_MS: u64 = 1_000;

/// Ranges of offsets with their new states, as `(first, end, state)`.
type Changes = Vec<(u64, u64, NewState)>;

/// The index of one schedule in one partition; see the module docs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleIndex {
    #[serde(rename = "v", default)]
    revision: u64,
    #[serde(rename = "e", default)]
    indexed_end: u64,
    #[serde(rename = "p", default)]
    end_position: u64,
    #[serde(rename = "z", default)]
    zones: ZoneMap,
    /// The ids of the copies that wait for their due time.
    #[serde(rename = "r", default)]
    rewritten: RangeMap,
    /// The ids of the copies that are to be dropped. Nothing maps an id to its copy, so that happens when it is read.
    #[serde(rename = "c", default)]
    cancelled: RangeMap,
    /// The times from which pending records count as late, as `(first ordinal, milliseconds since 1970)`.
    #[serde(rename = "l", default)]
    late_from: Vec<(u64, u64)>,
}

impl ScheduleIndex {
    /// Whether nothing was ever indexed.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the number of changes to the zones that leaders have made so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the offset from which produced records are in no zone yet.
    pub fn indexed_end(&self) -> u64 {
        self.indexed_end
    }

    /// Returns the [position](Zone::position) that the next zone gets.
    pub fn end_position(&self) -> u64 {
        self.end_position
    }

    /// Returns the zones.
    pub fn zones(&self) -> &ZoneMap {
        &self.zones
    }

    /// Returns the ids of the records that were rewritten and still wait.
    pub fn rewritten(&self) -> &RangeMap {
        &self.rewritten
    }

    /// Replaces zones, and starts a new revision.
    pub fn change_zones(&mut self, change: &ZoneChange) {
        change.removed.iter().for_each(|first| self.zones.remove(*first));
        // In any other order, a zone could merge with an earlier one across a zone that is still to be added.
        let mut added = change.added.clone();
        added.sort_unstable_by_key(|zone| zone.first);
        added.into_iter().for_each(|zone| self.zones.insert(zone));

        self.indexed_end = self.indexed_end.max(change.indexed_end);
        self.end_position = self.end_position.saturating_add(change.indexed_bytes);
        self.revision = self.revision.wrapping_add(1);
        self.forget_ids_without_copies();
    }

    fn forget_ids_without_copies(&mut self) {
        if !self.zones.has_copies() {
            self.rewritten = RangeMap::default();
            self.cancelled = RangeMap::default();
        }
    }

    /// Returns the place in `late_from` that describes the pending record with this ordinal.
    fn lateness_index(&self, ordinal: u64) -> Option<usize> {
        self.late_from.partition_point(|(first, _)| *first <= ordinal).checked_sub(1)
    }
}

impl Queues {
    /// Applies an [`UpdateSchedule`].
    pub(crate) fn update_schedule(
        &mut self,
        body: &[u8],
        log: LogPosition,
        effects: &mut Vec<QueueEffect>,
    ) -> Result<Reply, CommandRejection> {
        let update: UpdateSchedule = decode(body)
            .map_err(|error| CommandRejection::Malformed { kind: UPDATE_SCHEDULE, reason: error.to_string() })?;
        let queue = update.queue;
        let cursor = self.cursor_mut(queue)?;
        let is_current = cursor.mode() == QueueMode::Schedule && cursor.schedule.revision == update.revision;
        let changes = if is_current { cursor.update_schedule(update, log) } else { Vec::new() };

        let records = changes.iter().map(|(first, end, _)| end - first).sum();
        push_effects(effects, queue, changes);
        Ok(Reply::RecordsUpdated { records, skipped: Vec::new() })
    }

    /// Lets the copies in `batch`, which was just appended at `base_offset`, replace their records.
    pub(crate) fn rewrite_scheduled(
        &mut self,
        batch: &Batch,
        base_offset: u64,
        log: LogPosition,
        effects: &mut Vec<QueueEffect>,
    ) {
        let mut copies = Vec::new();
        let cost = visit_scheduled(batch, |copy| copies.push(copy));
        if cost.is_err() {
            copies.clear();
        }

        let schedules = self.cursors.iter_mut().filter(|(_, cursor)| cursor.mode() == QueueMode::Schedule);
        for (queue, cursor) in schedules {
            let changes = cursor.accept_copies(&copies, base_offset, *cost.as_ref().unwrap_or(&0), log);
            push_effects(effects, *queue, changes);
        }
    }
}

fn push_effects(effects: &mut Vec<QueueEffect>, queue: u64, mut changes: Changes) {
    changes.dedup_by(|next, last| {
        let continues = last.1 == next.0 && last.2 == next.2;
        if continues {
            last.1 = next.1;
        }
        continues
    });
    effects.extend(changes.into_iter().map(|change| QueueEffect::new(queue, change)));
}

impl QueueCursor {
    /// Returns the index of a queue in mode `schedule`.
    pub fn schedule_index(&self) -> &ScheduleIndex {
        &self.schedule
    }

    /// Returns the ids that were cancelled after their records had been rewritten, and whose copies are not settled
    /// yet.
    pub fn cancelled_copies(&self) -> &RangeMap {
        &self.schedule.cancelled
    }

    /// Returns the time from which the first indexed record that is still to be delivered counts as late, in
    /// milliseconds since 1970. That is its due time, unless it was stored later.
    pub fn next_due_ms(&self) -> Option<u64> {
        let index = &self.schedule;
        let waiting = index.zones.earliest_first().next().map(|zone| zone.earliest.due_ms.max(zone.since_ms));
        let pending = self.pending_forwards().next().and_then(|pending| index.lateness_index(pending.ordinal));
        waiting.into_iter().chain(pending.map(|at| index.late_from[at].1)).min()
    }

    /// Cancels the rewritten records with the ids `first .. end`, and returns their number. The caller then settles the
    /// outstanding records at these offsets.
    pub(super) fn cancel_rewritten(&mut self, first: u64, end: u64) -> u64 {
        self.subtract_from_zones(first, end);
        self.schedule.forget_ids_without_copies();

        let ids: Vec<_> = self.schedule.rewritten.within(first, end).collect();
        ids.into_iter().for_each(|(first, end)| self.schedule.cancelled.insert(first, end));
        let cancelled = self.schedule.rewritten.remove(first, end);
        self.counts.purged = self.counts.purged.saturating_add(cancelled);
        cancelled
    }

    /// Drops the zones below the log start.
    pub(super) fn trim_schedule(&mut self, log_start: u64) {
        let zones = &mut self.schedule.zones;
        let trimmed = zones.overlapping(0, log_start).filter(|zone| zone.end <= log_start);
        let trimmed: Vec<_> = trimmed.map(|zone| zone.first).collect();
        trimmed.into_iter().for_each(|first| zones.remove(first));
        self.schedule.forget_ids_without_copies();
    }

    fn outstanding_count(&self, first: u64, end: u64) -> u64 {
        self.outstanding(first, end).map(|(first, end)| end - first).sum()
    }

    /// Takes the outstanding records in `first .. end`, which are about to be settled, out of their zones' counts.
    fn subtract_from_zones(&mut self, first: u64, end: u64) {
        let leaving = |zone: &Zone| (zone.first, self.outstanding_count(zone.first.max(first), zone.end.min(end)));
        let leaving: Vec<_> = self.schedule.zones.overlapping(first, end).map(leaving).collect();
        leaving.into_iter().for_each(|(zone, records)| self.schedule.zones.subtract(zone, records));
    }

    /// Returns the parts of a run that are outstanding and below `end`, each with whether its ids are cancelled.
    fn outstanding_parts(&self, run: IdRun, end: u64) -> Vec<(IdRun, bool)> {
        let mut parts = Vec::new();
        for (mut first, end) in self.outstanding(run.first, run.end.min(end)) {
            let ids = self.schedule.cancelled.within(run.id_at(first), run.id_at(end));
            let mut push = |until: u64, is_cancelled| {
                if first < until {
                    parts.push((IdRun { first, end: until, id: run.id_at(first) }, is_cancelled));
                    first = until;
                }
            };
            let offset_of = |id: u64| run.first + (id - run.id);
            for (first_id, end_id) in ids {
                push(offset_of(first_id), false);
                push(offset_of(end_id), true);
            }
            push(end, false);
        }
        parts
    }

    fn update_schedule(&mut self, update: UpdateSchedule, log: LogPosition) -> Changes {
        let mut changes = Vec::new();
        if !update.due.is_empty() {
            self.record_lateness(update.late_from_ms);
        }

        let due = update.due.into_iter().map(|run| (run, true));
        for (run, is_due) in due.chain(update.cancelled.into_iter().map(|run| (run, false))) {
            for (part, is_cancelled) in self.outstanding_parts(run, log.next_offset) {
                let IdRun { first, end, id } = part;
                if is_cancelled {
                    self.schedule.cancelled.remove(id, part.id_at(end));
                }
                if is_cancelled && !(is_due && Bug::CancelledCopyDelivered.is_injected()) {
                    changes.extend(self.settle_uncounted(first, end));
                } else if is_due {
                    self.schedule.rewritten.remove(id, part.id_at(end));
                    changes.extend(self.apply_update(&RangeUpdate { first, end, change: RecordChange::Due }, log));
                }
            }
        }

        if let Some(mut change) = update.zones {
            // Records may have been cancelled since the leader read them.
            for zone in &mut change.added {
                zone.end = zone.end.min(log.next_offset);
                zone.records = u32::try_from(self.outstanding_count(zone.first, zone.end)).unwrap_or(u32::MAX);
            }
            change.indexed_end = change.indexed_end.min(log.next_offset);
            self.schedule.change_zones(&change);
        }
        changes
    }

    /// Remembers from when the records that become pending next are late.
    fn record_lateness(&mut self, late_from_ms: u64) {
        let oldest = self.pending_forwards().next().map(|pending| pending.ordinal);
        let index = &mut self.schedule;
        let forwarded = oldest.map_or(index.late_from.len(), |ordinal| index.lateness_index(ordinal).unwrap_or(0));
        index.late_from.drain(..forwarded);

        if index.late_from.last().is_none_or(|(_, last_ms)| late_from_ms.saturating_sub(*last_ms) >= LATENESS_STEP_MS) {
            index.late_from.push((self.counts.next_dead_letter_ordinal, late_from_ms));
        }
    }

    /// Settles, for each of the copies at the end of the log, either the record that it replaces or the copy itself,
    /// and gives the remaining copies a zone.
    fn accept_copies(&mut self, copies: &[ScheduledRecord], base_offset: u64, cost: u32, log: LogPosition) -> Changes {
        let mut changes = Vec::new();
        let mut accepted = Vec::new();
        let mut rest = copies;
        while !rest.is_empty() {
            // Copies of consecutive records are replaced together.
            let follows = |pair: &&[ScheduledRecord]| {
                let next = pair[0].copy_of.and_then(|(id, offset)| id.checked_add(1).zip(offset.checked_add(1)));
                next.is_some() && next == pair[1].copy_of
            };
            let run;
            (run, rest) = rest.split_at(1 + rest.windows(2).take_while(follows).count());
            let Some((id, first)) = run[0].copy_of else { continue };

            let replaced = IdRun { first, end: first.saturating_add(run.len() as u64), id };
            for (part, is_cancelled) in self.outstanding_parts(replaced, base_offset) {
                if !Bug::RewriteKeepsOriginal.is_injected() {
                    self.subtract_from_zones(part.first, part.end);
                    changes.extend(self.settle_uncounted(part.first, part.end));
                }
                if is_cancelled {
                    self.schedule.cancelled.remove(part.id, part.id_at(part.end));
                } else {
                    self.schedule.rewritten.insert(part.id, part.id_at(part.end));
                    let index_of = |offset: u64| usize::try_from(offset - first).unwrap_or(run.len());
                    accepted.extend(
                        run[index_of(part.first)..index_of(part.end)].iter().zip(part.id..part.id_at(part.end)),
                    );
                }
            }
        }

        let mut next = base_offset;
        let offsets = accepted.iter().map(|(copy, _)| base_offset + u64::from(copy.index));
        for offset in offsets.chain([log.next_offset]) {
            changes.extend(self.settle_uncounted(next, offset));
            next = offset + 1;
        }

        let index = &mut self.schedule;
        let bytes: u64 = accepted.iter().map(|(copy, _)| u64::from(copy.bytes)).sum();
        if let Some(earliest) = accepted.iter().map(|(copy, id)| DueKey { due_ms: copy.due_ms, id: *id }).min() {
            index.zones.insert(Zone {
                first: base_offset,
                end: log.next_offset,
                earliest,
                latest_due_ms: accepted.iter().map(|(copy, _)| copy.due_ms).max().unwrap_or(0),
                cost,
                records: u32::try_from(accepted.len()).unwrap_or(u32::MAX),
                record_bytes: u32::try_from(bytes / accepted.len() as u64).unwrap_or(u32::MAX),
                position: index.end_position,
                since_ms: log.timestamp_ms,
                has_copies: true,
            });
        }
        index.change_zones(&ZoneChange { indexed_bytes: bytes, ..ZoneChange::default() });
        changes
    }
}

//! The state of a queue and of single records, as operators see them.

use super::{Turn, acquire::deliverable_kinds, queue::Queue};
use crate::queue::{
    DescribeRequest,
    backlog::Kind,
    leases::RecordLease,
    machine::{DeliveryState, Isolation, QueueCursor},
};
use highwater_protocol::{
    api::{QueueDetails, QueuePartition, RecordDetails, RecordState, Stage, WorkerLeases},
    construct, limits,
    types::QueueMode,
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The most workers that a description lists.
const WORKERS_MAX: usize = 100;

impl Queue {
    pub(super) fn describe(
        &self,
        cursor: &QueueCursor,
        request: &DescribeRequest,
        turn: &Turn<'_>,
    ) -> (QueuePartition, QueueDetails) {
        let counts = cursor.counts();
        let forwarding_error = self.forwarding_error.clone().filter(|_| cursor.pending_count() > 0);
        let mut state = QueuePartition {
            start: cursor.start(),
            end: turn.end,
            unsettled: cursor.unsettled_count(turn.end),
            leased: self.leases.len() as u64,
            dying: cursor.pending_count(),
            accepted: counts.accepted,
            dead: counts.dead_lettered,
            expired: counts.expired,
            purged: counts.purged,
            blocked: self.backlog.keys().count_blocked(cursor),
            stuck: forwarding_error.clone().unwrap_or_default(),
            record: request.record.map(|offset| self.record_state(cursor, offset, turn.end)),
            ..QueuePartition::default()
        };
        let mut details = construct!(QueueDetails {
            filtered: counts.filtered,
            removed_by_retention: counts.removed_by_retention,
            workers: self.workers(turn.now),
            has_waiting_workers: Some(!self.watches.is_empty()),
            pauses: forwarding_error.into_iter().chain(self.pauses(cursor, turn)).collect(),
            matching: request.filter.as_ref().and_then(|filter| self.backlog.count_matching(
                cursor,
                filter,
                self.deliverable_end(turn)
            )),
            record: request.record.map(|offset| self.record_details(cursor, offset, turn.now)),
            ..QueueDetails::default()
        });

        let runs = cursor.unsettled_runs().map(|(first, end, state)| (end - first, state));
        for (records, run) in runs.chain(cursor.retries().cohorts().map(|(_, records, state)| (records, state))) {
            state.attempts = state.attempts.max(run.failures().map_or(0, |failures| failures.attempts));
            if let DeliveryState::Waiting { failures, not_before_ms } = run {
                state.failed += if failures.attempts > 0 { records } else { 0 };
                details.delayed += if *not_before_ms > turn.now_ms { records } else { 0 };
                details.suspects += if failures.isolation == Isolation::None { 0 } else { records };
            }
        }

        let waiting = state.unsettled.saturating_sub(state.leased + state.dying);
        if cursor.mode() == QueueMode::Schedule {
            details.lateness_ms = cursor.next_due_ms().map_or(0, |due_ms| turn.now_ms.saturating_sub(due_ms));
            details.delayed = waiting;
        }
        details.ready = waiting.saturating_sub(details.delayed);

        if request.with_settled {
            state.settled = cursor.settled().iter().collect();
            details.cancelled = cursor.cancelled_copies().iter().collect();
        }
        (state, details)
    }

    fn pauses(&self, cursor: &QueueCursor, turn: &Turn<'_>) -> impl Iterator<Item = String> {
        let reasons = [
            (
                turn.is_handing_over && !turn.is_switching_over,
                "the partition's leadership is being transferred".to_owned(),
            ),
            (turn.is_switching_over, "a mirror is switching the topic over to another cluster".to_owned()),
            (
                self.leases.len() >= limits::QUEUE_LEASED_MAX,
                format!("workers hold {} records, the limit for one partition", limits::QUEUE_LEASED_MAX),
            ),
            (
                cursor.pending_run_count() as u64 >= limits::QUEUE_PENDING_DEAD_LETTERS_MAX,
                format!("{} records wait to be written to the dead-letter topic", cursor.pending_count()),
            ),
            (
                self.backlog.keys().is_full(),
                "too many records wait behind failing or unclaimed keys to read further ones; fix or purge them".into(),
            ),
            (
                self.backlog.untracked_count() > 0,
                format!(
                    "{} records with keys wait until the {} before them are consumed, unless a selector matches them",
                    self.backlog.untracked_count(),
                    limits::QUEUE_AFFINITY_RECORDS_MAX
                ),
            ),
            (
                self.backlog.exceeds_priority_window(self.deliverable_end(turn)),
                format!("priorities count only among the oldest {} ready records", limits::QUEUE_PRIORITY_WINDOW),
            ),
            (
                self.backlog.is_priority_scan_overdue(turn.now_ms),
                "the priorities of the backlog are still being read, so urgent records may wait behind others".into(),
            ),
            (
                self.backlog.is_refusing_filters(turn.now_ms),
                format!(
                    "workers use more than {} different filters; the surplus get no records",
                    limits::QUEUE_WORKER_FILTERS_MAX
                ),
            ),
            (
                !deliverable_kinds(cursor).contains(&Kind::First),
                "too many records wait for a retry; upgrade all nodes to this release to lift the limit".into(),
            ),
        ];
        reasons.into_iter().filter_map(|(applies, reason)| applies.then_some(reason))
    }

    fn workers(&self, now: Instant) -> Vec<WorkerLeases> {
        let mut by_name: BTreeMap<&str, WorkerLeases> = BTreeMap::new();
        for (_, lease) in self.leases.range(0, u64::MAX) {
            let worker = by_name.entry(&lease.holder.worker).or_insert_with(|| worker_of(lease, 0, now));
            worker.records += 1;
            worker.held_ms = worker.held_ms.max(held_ms(lease, now));
        }

        let mut workers: Vec<_> = by_name.into_values().collect();
        workers.sort_by_key(|worker| std::cmp::Reverse(worker.held_ms));
        workers.truncate(WORKERS_MAX);
        workers
    }

    fn record_state(&self, cursor: &QueueCursor, offset: u64, end: u64) -> RecordState {
        let state = cursor.state(offset);
        let (stage, not_before_ms) = match state {
            _ if offset >= end => return RecordState { stage: Stage::Unborn, ..RecordState::default() },
            // The record waits as a copy at another offset.
            _ if cursor.schedule_index().rewritten().contains(offset) => (Stage::Fresh, 0),
            Some(DeliveryState::Settled) => return RecordState::default(),
            Some(DeliveryState::PendingDeadLetter { .. } | DeliveryState::Due { .. }) => (Stage::Dying, 0),
            Some(DeliveryState::Leased { .. }) => (Stage::Leased, 0),
            _ if self.leases.get(offset).is_some() => (Stage::Leased, 0),
            Some(DeliveryState::Waiting { failures, not_before_ms }) => {
                (if failures.attempts > 0 { Stage::Failed } else { Stage::Fresh }, *not_before_ms)
            }
            None => (Stage::Fresh, 0),
        };

        let failures = state.and_then(DeliveryState::failures).cloned().unwrap_or_default();
        RecordState {
            stage,
            attempts: failures.attempts,
            first_ms: failures.first_ms,
            last_ms: failures.last_ms,
            reason: failures.reason.into(),
            not_before_ms,
            behind: self.backlog.keys().head_blocking(offset),
        }
    }

    fn record_details(&self, cursor: &QueueCursor, offset: u64, now: Instant) -> RecordDetails {
        let lease = self.leases.get(offset);
        let state = cursor.state(offset);
        let failures = state.and_then(DeliveryState::failures);
        let possible_repeat = u32::from(state.is_none() && cursor.is_possible_repeat(offset));
        construct!(RecordDetails {
            deliveries: lease.map_or(failures.map_or(possible_repeat, |it| it.deliveries()), |lease| lease.attempt),
            worker: lease.map(|lease| worker_of(lease, 1, now)),
            is_suspect: failures.is_some_and(|failures| failures.isolation != Isolation::None),
        })
    }
}

fn worker_of(lease: &RecordLease, records: u64, now: Instant) -> WorkerLeases {
    construct!(WorkerLeases { name: lease.holder.worker.to_string(), records, held_ms: held_ms(lease, now) })
}

fn held_ms(lease: &RecordLease, now: Instant) -> u64 {
    u64::try_from(now.saturating_duration_since(lease.since).as_millis()).unwrap_or(u64::MAX)
}

//! State of a queue and of single records, as operators see them.

use super::leases::Leases;
use crate::{
    api::{QueuePartition, RecordState, Stage},
    partition::machine::{Cursor, Failures, PartitionMachine, State},
};

pub(super) fn describe(
    leases: &Leases,
    cursor: &Cursor,
    machine: &PartitionMachine,
    record: Option<u64>,
) -> QueuePartition {
    let end = machine.next_offset();
    let counts = cursor.counts();
    let mut said = QueuePartition {
        start: cursor.start(),
        end,
        unsettled: cursor.unsettled(end),
        leased: leases.len() as u64,
        accepted: counts.accepted,
        dead: counts.dead,
        expired: counts.expired,
        purged: counts.purged,
        blocked: leases.keys().blocked(cursor),
        record: record.map(|offset| record_state(leases, cursor, end, offset)),
        ..QueuePartition::default()
    };

    for (first, end, state) in cursor.open_runs() {
        let failures = match state {
            State::Waiting { failures, .. } => {
                said.failed += end - first;
                failures
            }
            State::Dying { failures, .. } => {
                said.dying += end - first;
                failures
            }
            State::Leased { failures, .. } => failures,
            State::Settled => continue,
        };
        said.attempts = said.attempts.max(failures.attempts);
    }

    said
}

fn record_state(leases: &Leases, cursor: &Cursor, end: u64, offset: u64) -> RecordState {
    let of = |stage, failures: &Failures, not_before_ms| RecordState {
        stage: if leases.has(offset) { Stage::Leased } else { stage },
        attempts: failures.attempts,
        first_ms: failures.first_ms,
        last_ms: failures.last_ms,
        reason: failures.reason.to_string(),
        not_before_ms,
        behind: leases.keys().head_before(offset),
    };

    match cursor.state(offset) {
        _ if offset >= end => RecordState { stage: Stage::Unborn, ..RecordState::default() },
        None => of(Stage::Fresh, &Default::default(), 0),
        Some(State::Settled) => RecordState::default(),
        Some(State::Waiting { failures, not_before_ms }) => of(Stage::Failed, failures, *not_before_ms),
        Some(State::Leased { failures, .. }) => of(Stage::Leased, failures, 0),
        Some(State::Dying { failures, .. }) => RecordState { stage: Stage::Dying, ..of(Stage::Dying, failures, 0) },
    }
}

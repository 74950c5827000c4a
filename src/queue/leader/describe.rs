//! State of a queue and of single records, as operators see them.

use super::leases::LeaseTable;
use crate::{
    api::{QueuePartition, RecordState, Stage},
    partition::machine::{DeliveryState, Failures, PartitionMachine, QueueCursor},
};

pub(super) fn describe(
    leases: &LeaseTable,
    cursor: &QueueCursor,
    machine: &PartitionMachine,
    record: Option<u64>,
) -> QueuePartition {
    let end = machine.next_offset();
    let counts = cursor.counts();
    let mut description = QueuePartition {
        start: cursor.start(),
        end,
        unsettled: cursor.unsettled_count(end),
        leased: leases.len() as u64,
        accepted: counts.accepted,
        dead: counts.dead_lettered,
        expired: counts.expired,
        purged: counts.purged,
        blocked: leases.keys().count_blocked(cursor),
        record: record.map(|offset| record_state(leases, cursor, end, offset)),
        ..QueuePartition::default()
    };

    for (first, end, state) in cursor.unsettled_runs() {
        let failures = match state {
            DeliveryState::Waiting { failures, .. } => {
                description.failed += end - first;
                failures
            }
            DeliveryState::PendingDeadLetter { failures, .. } => {
                description.dying += end - first;
                failures
            }
            DeliveryState::Leased { failures, .. } => failures,
            DeliveryState::Settled => continue,
        };
        description.attempts = description.attempts.max(failures.attempts);
    }

    description
}

fn record_state(leases: &LeaseTable, cursor: &QueueCursor, end: u64, offset: u64) -> RecordState {
    let with_stage = |stage, failures: &Failures, not_before_ms| RecordState {
        stage: if leases.is_leased(offset) { Stage::Leased } else { stage },
        attempts: failures.attempts,
        first_ms: failures.first_ms,
        last_ms: failures.last_ms,
        reason: failures.reason.to_string(),
        not_before_ms,
        behind: leases.keys().head_blocking_offset(offset),
    };

    match cursor.state(offset) {
        _ if offset >= end => RecordState { stage: Stage::Unborn, ..RecordState::default() },
        None => with_stage(Stage::Fresh, &Default::default(), 0),
        Some(DeliveryState::Settled) => RecordState::default(),
        Some(DeliveryState::Waiting { failures, not_before_ms }) => with_stage(Stage::Failed, failures, *not_before_ms),
        Some(DeliveryState::Leased { failures, .. }) => with_stage(Stage::Leased, failures, 0),
        Some(DeliveryState::PendingDeadLetter { failures, .. }) => {
            RecordState { stage: Stage::Dying, ..with_stage(Stage::Dying, failures, 0) }
        }
    }
}

//! The states of a record in a work queue, and the transitions between them.
//!
//! ```text
//!  undelivered ─▶ Leased ─▶ Settled ◀─ PendingDeadLetter, Due
//!                  ▲  │                       ▲
//!                  │  ▼                       │
//!                 Waiting ────────────────────┘ after the last allowed failure
//! ```
//! A lease in mode `any` may be missing from the log, so every outcome applies to undelivered records too.

use super::{StagedVerdict, command::RecordChange};
use highwater_protocol::{limits, types::is_zero};
use serde::{Deserialize, Serialize};

/// A record's deliveries that ended without success.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failures {
    /// The number of failures that count against the queue's limit.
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
    /// The number of other deliveries: those that were interrupted, or may have happened under an earlier leader.
    #[serde(rename = "u", default, skip_serializing_if = "is_zero")]
    pub uncharged: u32,
    /// How many of the `uncharged` deliveries ended with the loss of the worker, since a worker last survived one.
    #[serde(rename = "w", default, skip_serializing_if = "is_zero")]
    pub lost_workers: u32,
    /// The precautions for the next delivery.
    #[serde(rename = "i", default, skip_serializing_if = "Isolation::is_none")]
    pub isolation: Isolation,
}

/// How far a record is kept apart from others, to find out whether it crashes its workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Isolation {
    /// The record is not suspected.
    #[default]
    #[serde(rename = "n")]
    None,
    /// The record's worker holds no other suspected record.
    #[serde(rename = "s")]
    Suspect,
    /// The record's worker runs no other record.
    #[serde(rename = "a")]
    Alone,
}

impl Isolation {
    fn is_none(&self) -> bool {
        *self == Self::None
    }
}

impl Failures {
    /// Returns the number of times that the record may have reached a worker.
    pub fn deliveries(&self) -> u32 {
        self.attempts.saturating_add(self.uncharged)
    }

    fn with_failure(self, reason: &str, context: &TransitionContext) -> Self {
        Self {
            attempts: self.attempts.saturating_add(1),
            first_ms: if self.attempts == 0 { context.timestamp_ms } else { self.first_ms },
            last_ms: context.timestamp_ms,
            reason: truncate(reason, limits::QUEUE_REASON_BYTES_MAX),
            uncharged: self.uncharged,
            lost_workers: 0,
            isolation: Isolation::None,
        }
    }

    /// Charges the record for a crash of its worker, and for the earlier ones that it was only suspected of.
    fn with_crash(self, reason: &str, context: &TransitionContext) -> Self {
        let earlier = self.lost_workers.min(self.uncharged);
        let failures = self.with_failure(reason, context);
        Self {
            attempts: failures.attempts.saturating_add(earlier),
            uncharged: failures.uncharged - earlier,
            isolation: Isolation::Alone,
            ..failures
        }
    }

    fn with_uncharged_delivery(self) -> Self {
        Self { uncharged: self.uncharged.saturating_add(1), ..self }
    }
}

pub(super) fn truncate(text: &str, bytes_max: usize) -> Box<str> {
    text[..text.floor_char_boundary(bytes_max)].into()
}

/// The worker that holds a lease, and the terms that it asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseHolder {
    /// The worker's name.
    #[serde(rename = "n", default)]
    pub worker: Box<str>,
    /// The id of the request that acquired the records; 0 from a client of an older release.
    #[serde(rename = "r", default, skip_serializing_if = "is_zero")]
    pub request: u64,
    /// The lease's length, in milliseconds.
    #[serde(rename = "l", default)]
    pub lease_ms: u64,
    /// Whether the lease outlives the worker's connection.
    #[serde(rename = "d", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_durable: bool,
    /// Whether the worker never holds more than one record.
    #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_serial: bool,
    /// What the lease's expiry means.
    #[serde(rename = "k", default, skip_serializing_if = "LeaseKind::is_heartbeat")]
    pub kind: LeaseKind,
    /// The worker's id if it is a push consumer.
    #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
    pub consumer: Option<std::num::NonZeroU64>,
}

/// What it means when a lease expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseKind {
    /// The worker renews the lease while it lives, so the worker was lost.
    #[default]
    #[serde(rename = "h")]
    Heartbeat,
    /// The record was not processed in time, which is a failure.
    #[serde(rename = "t")]
    Timed,
    /// Like `Timed`, but the worker has chosen the lease's end, and only another such choice moves it.
    #[serde(rename = "f")]
    Fixed,
}

impl LeaseKind {
    /// Whether this is [`Self::Heartbeat`].
    pub fn is_heartbeat(&self) -> bool {
        *self == Self::Heartbeat
    }
}

/// The state of a delivered record. A record without a state was never delivered, or was returned unprocessed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryState {
    /// The record has left the queue.
    #[serde(rename = "s")]
    Settled,
    /// The record waits for redelivery.
    #[serde(rename = "w")]
    Waiting {
        /// The earlier deliveries.
        #[serde(rename = "f")]
        failures: Failures,
        /// The earliest redelivery, in milliseconds since 1970.
        #[serde(rename = "n", default)]
        not_before_ms: u64,
    },
    /// The record is leased to a worker.
    #[serde(rename = "l")]
    Leased {
        /// The earlier deliveries.
        #[serde(rename = "f")]
        failures: Failures,
        /// The lease's id.
        #[serde(rename = "i", default)]
        lease: u64,
        /// The time at which the lease expires unless it is renewed, in milliseconds since 1970.
        #[serde(rename = "u", default)]
        until_ms: u64,
        /// The worker; absent until the partition's queues are upgraded.
        #[serde(rename = "h", default, skip_serializing_if = "Option::is_none")]
        holder: Option<Box<LeaseHolder>>,
        /// The worker's verdict, if that is part of an open transaction.
        #[serde(rename = "t", default, skip_serializing_if = "Option::is_none")]
        staged: Option<Box<StagedVerdict>>,
    },
    /// The record was given up, and is to be forwarded to the dead-letter topic.
    #[serde(rename = "d")]
    PendingDeadLetter {
        /// The earlier deliveries.
        #[serde(rename = "f")]
        failures: Failures,
        /// The ordinal of the run's first record: the number of records that became pending before it.
        #[serde(rename = "n", default)]
        ordinal: u64,
    },
    /// The scheduled record is due, and is to be forwarded to its topic.
    #[serde(rename = "u")]
    Due {
        /// The ordinal of the run's first record: the number of records that became pending before it.
        #[serde(rename = "n", default)]
        ordinal: u64,
    },
}

impl DeliveryState {
    /// Returns the ordinal of a run that is to be forwarded.
    pub(super) fn ordinal(&self) -> Option<u64> {
        match self {
            Self::PendingDeadLetter { ordinal, .. } | Self::Due { ordinal } => Some(*ordinal),
            Self::Settled | Self::Waiting { .. } | Self::Leased { .. } => None,
        }
    }

    /// Returns the record's earlier deliveries, if the state has them.
    pub fn failures(&self) -> Option<&Failures> {
        match self {
            Self::Waiting { failures, .. }
            | Self::Leased { failures, .. }
            | Self::PendingDeadLetter { failures, .. } => Some(failures),
            Self::Settled | Self::Due { .. } => None,
        }
    }

    /// Returns the record's verdict in an open transaction.
    pub fn staged(&self) -> Option<&StagedVerdict> {
        if let Self::Leased { staged, .. } = self { staged.as_deref() } else { None }
    }

    /// Whether a worker has the record or may still get it.
    pub fn is_outstanding(&self) -> bool {
        matches!(self, Self::Waiting { .. } | Self::Leased { .. })
    }

    /// Returns the state of the record that is `records` places into a run. Only the ordinal differs.
    pub(super) fn advanced_by(&self, records: u64) -> Self {
        let mut state = self.clone();
        if let Self::PendingDeadLetter { ordinal, .. } | Self::Due { ordinal } = &mut state {
            *ordinal = ordinal.wrapping_add(records);
        }
        state
    }
}

/// Counts of records by the way they left the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeCounts {
    /// Records that a worker completed.
    #[serde(rename = "a", default)]
    pub accepted: u64,
    /// Records forwarded: to the dead-letter topic, or by a schedule to its topic.
    #[serde(rename = "d", default)]
    pub dead_lettered: u64,
    /// Records removed by retention or by a time to live.
    #[serde(rename = "e", default)]
    pub expired: u64,
    /// Records removed by an operator.
    #[serde(rename = "p", default)]
    pub purged: u64,
    /// The number of records that became pending so far, which is also the ordinal of the next one.
    #[serde(rename = "n", default)]
    pub next_dead_letter_ordinal: u64,
    /// Records that the queue's filter did not match, or that were addressed to another queue.
    #[serde(rename = "f", default, skip_serializing_if = "is_zero")]
    pub filtered: u64,
    /// The part of `expired` that retention removed because the queue has the option `hold=off`.
    #[serde(rename = "r", default, skip_serializing_if = "is_zero")]
    pub removed_by_retention: u64,
}

impl OutcomeCounts {
    fn take_ordinals(&mut self, records: u64) -> u64 {
        let ordinal = self.next_dead_letter_ordinal;
        self.next_dead_letter_ordinal = ordinal.wrapping_add(records);
        ordinal
    }
}

/// What a transition needs to know beside the old state and the change.
pub(super) struct TransitionContext {
    pub(super) timestamp_ms: u64,
    pub(super) attempts_max: u32,
    /// The bytes that a pending dead letter keeps of its reason.
    pub(super) reason_bytes_max: usize,
}

/// Consecutive unsettled records in the same state.
pub(super) struct Records {
    pub(super) count: u64,
    pub(super) state: Option<DeliveryState>,
    /// Whether an earlier leader may have delivered these records although they have no state.
    pub(super) is_possible_repeat: bool,
}

/// Returns the state of `records` after `change`, and counts those that leave the queue. A change that does not apply
/// to their state returns that state.
pub(super) fn transition(
    records: Records,
    change: &RecordChange,
    counts: &mut OutcomeCounts,
    context: &TransitionContext,
) -> Option<DeliveryState> {
    let Records { count, state, is_possible_repeat } = records;
    let settle = |counter: &mut u64| {
        *counter = counter.saturating_add(count);
        Some(DeliveryState::Settled)
    };

    let is_staged = state.as_ref().is_some_and(|state| state.staged().is_some());
    if is_staged && !matches!(change, RecordChange::Purge | RecordChange::Cancel) {
        return state;
    }

    let failures = match (&state, change) {
        (None, _) => Failures { uncharged: is_possible_repeat.into(), ..Failures::default() },
        (Some(DeliveryState::Waiting { failures, .. } | DeliveryState::Leased { failures, .. }), _) => failures.clone(),
        (Some(DeliveryState::Settled), _) => return state,
        // A pending record takes no change but its forwarding or a purge.
        (Some(_), RecordChange::Forwarded) => return settle(&mut counts.dead_lettered),
        (Some(_), RecordChange::Purge) => return settle(&mut counts.purged),
        (Some(_), _) => return state,
    };

    let give_up = |counts: &mut OutcomeCounts, failures: Failures| {
        let failures = Failures { reason: truncate(&failures.reason, context.reason_bytes_max), ..failures };
        Some(DeliveryState::PendingDeadLetter { failures, ordinal: counts.take_ordinals(count) })
    };
    let retry = |counts: &mut OutcomeCounts, failures: Failures, not_before_ms: u64| match failures.attempts
        < context.attempts_max
    {
        true => Some(DeliveryState::Waiting { failures, not_before_ms }),
        false => give_up(counts, failures),
    };

    match change {
        RecordChange::Accept => settle(&mut counts.accepted),
        RecordChange::Expire => settle(&mut counts.expired),
        RecordChange::FilterOut => settle(&mut counts.filtered),
        RecordChange::Skip => Some(DeliveryState::Settled),
        RecordChange::Purge | RecordChange::Cancel => settle(&mut counts.purged),
        RecordChange::Reject { reason } => give_up(counts, failures.with_failure(reason, context)),
        RecordChange::Release { not_before_ms, reason } => {
            retry(counts, failures.with_failure(reason, context), *not_before_ms)
        }
        RecordChange::Crash { not_before_ms, reason } => {
            retry(counts, failures.with_crash(reason, context), *not_before_ms)
        }
        RecordChange::Suspect { isolation } => {
            let lost_workers = failures.lost_workers.saturating_add(1);
            let failures = Failures { lost_workers, isolation: *isolation, ..failures.with_uncharged_delivery() };
            Some(DeliveryState::Waiting { failures, not_before_ms: 0 })
        }
        RecordChange::Interrupt { not_before_ms } => {
            Some(DeliveryState::Waiting { failures: failures.with_uncharged_delivery(), not_before_ms: *not_before_ms })
        }
        RecordChange::Return if state.is_none() || failures.deliveries() == 0 => None,
        RecordChange::Return => Some(DeliveryState::Waiting { failures, not_before_ms: 0 }),
        RecordChange::Lease { lease, until_ms, holder } => match state {
            // A leased record cannot go to another lease; only its own lease can be renewed.
            Some(DeliveryState::Leased { lease: current, .. }) if current != *lease => state,
            _ => Some(DeliveryState::Leased {
                failures,
                lease: *lease,
                until_ms: *until_ms,
                holder: holder.clone(),
                staged: None,
            }),
        },
        RecordChange::Due => Some(DeliveryState::Due { ordinal: counts.take_ordinals(count) }),
        RecordChange::Forwarded => state,
    }
}

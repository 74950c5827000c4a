//! The rules by which a delivery that ends without success is counted and retried.
//!
//! | the delivery ends because | counts as a delivery | counts as a failure |
//! |---|---|---|
//! | the worker returns the record unprocessed, or never received it | no | no |
//! | the worker was interrupted, or did not renew after a change or outage of the leader | yes | no |
//! | a push consumer was lost | yes | no |
//! | another worker was lost | yes | only if the record ran alone |
//! | the job failed, or exceeded its time limit | yes | yes |
//! | a timed lease expired | yes | unless an earlier record of its series is outstanding |
//!
//! Any record of a lost worker may have crashed it, so each becomes a *suspect*, of which a worker gets one at a time.
//! A suspect whose worker is lost again runs alone. A loss then counts as a failure, and so do the earlier ones.

use super::{
    leases::RecordLease,
    machine::{Isolation, QueueCursor, RecordChange},
};
use highwater_protocol::{api::Verdict, limits};
use highwater_util::{Backoff, Bug};
use tokio::time::{Duration, Instant};

/// The way in which a worker was lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum WorkerLoss {
    Disconnected,
    LeaseExpired,
}

impl WorkerLoss {
    fn reason(self) -> &'static str {
        match self {
            Self::Disconnected => "the worker went away before it was done",
            Self::LeaseExpired => "its worker was silent for as long as the lease",
        }
    }
}

/// Returns when to redeliver the record at `offset`, which has just failed, in milliseconds since 1970. The backoff
/// doubles with each failure. It has no jitter, so records return in the order in which they failed.
fn retry_time_ms(cursor: &QueueCursor, offset: u64, now_ms: u64) -> u64 {
    let earlier_failures = cursor.state(offset).and_then(|state| state.failures()).map_or(0, |it| it.attempts);
    let min = Duration::from_millis(cursor.backoff_ms());
    let max = Duration::from_millis(limits::QUEUE_RETRY_DELAY_MS_MAX).max(min);
    let delay = Backoff::new(min, max).delay(earlier_failures);
    now_ms.saturating_add(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the change that a worker's verdict makes to the record at `offset`.
pub(super) fn change_for_verdict(cursor: &QueueCursor, offset: u64, verdict: &Verdict, now_ms: u64) -> RecordChange {
    match verdict {
        Verdict::Accept => RecordChange::Accept,
        Verdict::Reject { reason } => RecordChange::Reject { reason: reason.as_str().into() },
        Verdict::Expire => RecordChange::Expire,
        Verdict::Interrupt { delay_ms } if cursor.is_upgraded() => {
            RecordChange::Interrupt { not_before_ms: now_ms.saturating_add(*delay_ms) }
        }
        Verdict::Return | Verdict::Interrupt { .. } => RecordChange::Return,
        Verdict::Release { delay_ms: Some(_), .. } if Bug::AttemptNotCounted.is_injected() => RecordChange::Return,
        Verdict::Release { delay_ms, reason } => {
            let backoff = || retry_time_ms(cursor, offset, now_ms);
            let not_before_ms = delay_ms.map_or_else(backoff, |delay_ms| now_ms.saturating_add(delay_ms));
            RecordChange::Release { not_before_ms, reason: reason.as_str().into() }
        }
    }
}

/// Returns the change to a record whose lease ends without a verdict.
pub(super) fn change_for_loss(
    cursor: &QueueCursor,
    (offset, lease): (u64, &RecordLease),
    loss: WorkerLoss,
    (now, now_ms): (Instant, u64),
) -> RecordChange {
    if !lease.holder.kind.is_heartbeat() {
        return RecordChange::Release { not_before_ms: 0, reason: "not acknowledged before its lease ended".into() };
    }

    let not_before_ms = retry_time_ms(cursor, offset, now_ms);
    if lease.timeout_at.is_some_and(|timeout_at| timeout_at <= now) {
        return RecordChange::Release { not_before_ms, reason: "the job exceeded the queue's time limit".into() };
    }
    if !cursor.is_upgraded() || Bug::LostWorkerCharged.is_injected() {
        return RecordChange::Release { not_before_ms, reason: loss.reason().into() };
    }

    if lease.is_excused || lease.holder.consumer.is_some() {
        RecordChange::Interrupt { not_before_ms: 0 }
    } else if lease.is_running_alone {
        RecordChange::Crash { not_before_ms, reason: loss.reason().into() }
    } else if lease.holder.is_serial || lease.isolation != Isolation::None {
        RecordChange::Suspect { isolation: Isolation::Alone }
    } else {
        RecordChange::Suspect { isolation: Isolation::Suspect }
    }
}

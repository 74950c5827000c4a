//! Trace events for partition activity that no client sees: published watermarks (log start, high watermark, role), and
//! waiters (fetches that are parked until the high watermark rises) with their wake-ups.

use super::{
    handle::SharedPartitionState,
    watermarks::{Role, Watermarks},
};
use crate::partition::{WakeAt, WakeReason, Wakeup};
use highwater_raft::observe::TARGET;

pub(crate) use highwater_raft::observe::reached;

/// Traces the watermarks that a replica has just published, unless the replica is not ready to serve.
#[inline]
pub(super) fn watermarks_published(shared: &SharedPartitionState, marks: &Watermarks) {
    let group = shared.group.0;
    let partition = shared.partition.partition;
    let replica = shared.replica.0;
    let Watermarks { log_start, high_watermark, bytes_at_hw: bytes, role, ready, .. } = *marks;
    let leads = role == Role::Leader;
    if !ready {
        // Nothing is served.
        return;
    }
    tracing::trace!(
        target: TARGET, fact = "marks", group, partition, replica, log_start, high_watermark, bytes, leads
    );
}

/// Traces the parking of a waiter.
#[inline]
pub(super) fn waiter_parked(shared: &SharedPartitionState, wake_at: WakeAt, token: u64) {
    let group = shared.group.0;
    let partition = shared.partition.partition;
    let (by_bytes, mark) = match wake_at {
        WakeAt::Bytes(at) => (true, at),
        WakeAt::Offset(at) => (false, at),
    };
    tracing::trace!(target: TARGET, fact = "parked", group, partition, token, by_bytes, mark);
}

/// Traces the cancellation of a waiter.
#[inline]
pub(super) fn waiter_unparked(shared: &SharedPartitionState, token: u64) {
    tracing::trace!(target: TARGET, fact = "unparked", group = shared.group.0, token);
}

/// Traces the wake-up of a waiter, and whether the high watermark that it waited for was reached.
#[inline]
pub(super) fn waiter_woken(shared: &SharedPartitionState, woken: &Wakeup) {
    let ready = woken.reason == WakeReason::Ready;
    tracing::trace!(target: TARGET, fact = "fired", group = shared.group.0, token = woken.token, ready);
}

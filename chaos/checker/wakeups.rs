//! Checks that parked fetches are woken on time. A waiter is a fetch that is parked until its partition reaches a
//! threshold: a high watermark or a byte count. It must be woken in the turn (one round of the replica's message
//! handling) in which its threshold is reached: in a simulation's virtual time, at the same instant. A token identifies
//! a waiter.
//!
//! In real time a thread may stall between reaching the threshold and the wake-up, so turns are counted: a replica
//! reports its watermarks at most once per turn, and wakes waiters at the turn's end. A waiter parked in a turn may see
//! that turn's watermarks first, so it is late at the second report.

use super::{Anomaly, anomaly};
use crate::history::{Event, EventKind, NodeEvent, Partition};
use std::collections::{BTreeMap, BTreeSet};

/// A replica's waiters, during one run of its node's process.
#[derive(Default)]
struct ReplicaWaiters {
    bytes: u64,
    offset: u64,
    /// Waiters that are not yet due, as threshold and token: index 0 for byte counts, 1 for offsets.
    waiting: [BTreeSet<(u64, u64)>; 2],
    by_token: BTreeMap<u64, Waiter>,
    /// Waiters whose threshold is reached but that have not been woken yet, ordered by when they became due.
    due: BTreeSet<(WakeupDueTime, u64)>,
    /// Number of times that the replica reported its watermarks.
    turns: u64,
}

struct Waiter {
    partition: Partition,
    unit: usize,
    threshold: u64,
    /// Moment at which the waiter's threshold was reached.
    due: Option<WakeupDueTime>,
}

/// The time and the replica's turn at which a threshold was reached.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WakeupDueTime {
    at: u64,
    turns: u64,
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut replicas: BTreeMap<(u64, u64), ReplicaWaiters> = BTreeMap::new();
    let is_real_time = events.iter().any(|event| matches!(event.kind, EventKind::RealTime));

    for event in events {
        let EventKind::Node { incarnation, node_event } = &event.kind else { continue };
        let late = match node_event {
            NodeEvent::Watermarks { group, bytes, high_watermark, .. } => {
                let replica = replicas.entry((*incarnation, *group)).or_default();
                replica.advance_log_position(event.at, *bytes, *high_watermark);
                replica.pop_overdue(event.at, is_real_time)
            }
            NodeEvent::Parked { group, partition, token, by_bytes, threshold } => {
                let replica = replicas.entry((*incarnation, *group)).or_default();
                replica.park(event.at, *token, *partition, usize::from(!*by_bytes), *threshold);
                None
            }
            NodeEvent::Woken { group, token, .. } | NodeEvent::Unparked { group, token } => {
                let replica = replicas.entry((*incarnation, *group)).or_default();
                replica.remove(*token).filter(|(_, _, due)| replica.is_wakeup_late(*due, event.at, is_real_time))
            }
            _ => None,
        };

        if let Some((partition, threshold, due)) = late {
            let text = format!(
                "a waiting fetch reached its threshold {threshold} on node {} at {} µs, \
                 but had not been woken before {} µs",
                event.process, due.at, event.at
            );
            anomalies.push(anomaly("woken late", partition, text));
        }
    }
}

impl ReplicaWaiters {
    fn position(&self, unit: usize) -> u64 {
        if unit == 0 { self.bytes } else { self.offset }
    }

    fn park(&mut self, now: u64, token: u64, partition: Partition, unit: usize, threshold: u64) {
        self.remove(token);
        let due = (self.position(unit) >= threshold).then_some(WakeupDueTime { at: now, turns: self.turns });
        match due {
            Some(due) => self.due.insert((due, token)),
            None => self.waiting[unit].insert((threshold, token)),
        };
        self.by_token.insert(token, Waiter { partition, unit, threshold, due });
    }

    fn advance_log_position(&mut self, now: u64, bytes: u64, offset: u64) {
        (self.bytes, self.offset) = (bytes, offset);
        self.turns += 1;
        let due = WakeupDueTime { at: now, turns: self.turns };

        for unit in 0..2 {
            let position = self.position(unit);
            while let Some((threshold, token)) =
                self.waiting[unit].first().copied().filter(|(threshold, _)| *threshold <= position)
            {
                self.waiting[unit].remove(&(threshold, token));
                self.due.insert((due, token));
                if let Some(waiter) = self.by_token.get_mut(&token) {
                    waiter.due = Some(due);
                }
            }
        }
    }

    /// Removes a waiter; if it was due, returns its partition, its threshold and when that was reached.
    fn remove(&mut self, token: u64) -> Option<(Partition, u64, WakeupDueTime)> {
        let Waiter { partition, unit, threshold, due } = self.by_token.remove(&token)?;
        self.waiting[unit].remove(&(threshold, token));
        let due = due?;
        self.due.remove(&(due, token));
        Some((partition, threshold, due))
    }

    fn is_wakeup_late(&self, due: WakeupDueTime, now: u64, is_real_time: bool) -> bool {
        if is_real_time { self.turns >= due.turns + 2 } else { due.at < now }
    }

    /// Removes and returns an overdue waiter, so that each is reported once.
    fn pop_overdue(&mut self, now: u64, is_real_time: bool) -> Option<(Partition, u64, WakeupDueTime)> {
        let (_, token) = self.due.first().copied().filter(|(due, _)| self.is_wakeup_late(*due, now, is_real_time))?;
        self.remove(token)
    }
}

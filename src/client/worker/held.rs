//! The leases of a worker's jobs that have no verdict yet. Removing a lease from the table tells its job that the lease
//! is lost.

use crate::connection::cluster::Route;
use highwater_protocol::{
    api::{Lease, RenewPartition},
    limits,
    types::TopicPartition,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// Longest time by which a job of an ordered queue is ended before its lease is.
const STOP_MARGIN_MAX: Duration = Duration::from_secs(2);

/// The time for which a job of an ordered queue may run without another renewal.
///
/// It starts when the last request that the leader confirmed was sent, and is shorter than the lease by a margin. The
/// job so has time to stop before the leader delivers a record of the same key to another worker.
#[derive(Clone, Copy)]
pub(super) struct Term {
    since: Instant,
    length: Duration,
}

impl Term {
    pub(super) fn new(sent_at: Instant, lease: Duration) -> Self {
        Self { since: sent_at, length: lease - (lease / 5).min(STOP_MARGIN_MAX) }
    }

    pub(super) fn end(self) -> Instant {
        self.since + self.length
    }
}

/// Whether the leader is told that a record is the worker's only job.
enum Isolation {
    Unclaimed,
    /// The channel reports the leader's confirmation.
    Claimed(oneshot::Sender<()>),
    Confirmed,
}

struct HeldLease {
    lease: Lease,
    /// The leader that granted the lease, or was last asked to renew it.
    route: Route,
    /// Set only in ordered queues.
    term: Option<Term>,
    /// Time at which the lease is given up because its job is past its time limit.
    give_up_at: Option<Instant>,
    isolation: Isolation,
    _lost_tx: oneshot::Sender<()>,
}

impl HeldLease {
    fn deadline(&self) -> Option<Instant> {
        self.term.map(Term::end).into_iter().chain(self.give_up_at).min()
    }
}

/// Leases on one record each, by partition and offset.
#[derive(Default)]
pub(super) struct HeldLeases(Mutex<BTreeMap<(TopicPartition, u64), HeldLease>>);

impl HeldLeases {
    /// Adds a lease, in place of an earlier one on the same record. The returned channel closes when the lease is lost.
    pub(super) fn insert(
        &self,
        partition: TopicPartition,
        lease: Lease,
        route: Route,
        term: Option<Term>,
    ) -> oneshot::Receiver<()> {
        let (lost_tx, lost_rx) = oneshot::channel();
        let held =
            HeldLease { lease, route, term, give_up_at: None, isolation: Isolation::Unclaimed, _lost_tx: lost_tx };
        self.0.lock().insert((partition, lease.first), held);
        lost_rx
    }

    /// Removes a lease. Does nothing if the worker holds the record under another lease by now.
    pub(super) fn remove(&self, partition: TopicPartition, lease: &Lease) {
        let mut leases = self.0.lock();
        let key = (partition, lease.first);
        if leases.get(&key).is_some_and(|held| held.lease.id == lease.id) {
            leases.remove(&key);
        }
    }

    fn update(&self, partition: TopicPartition, lease: &Lease, change: impl FnOnce(&mut HeldLease)) {
        if let Some(held) = self.0.lock().get_mut(&(partition, lease.first)).filter(|held| held.lease.id == lease.id) {
            change(held);
        }
    }

    /// Removes all leases, and returns their partitions and offsets.
    pub(super) fn remove_all(&self) -> Vec<(TopicPartition, u64)> {
        std::mem::take(&mut *self.0.lock()).into_keys().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Sets the time from which a lease is no longer renewed.
    pub(super) fn give_up_at(&self, partition: TopicPartition, lease: &Lease, at: Instant) {
        self.update(partition, lease, |held| held.give_up_at = Some(at));
    }

    /// Makes renewals name the record as the worker's only job. The returned channel reports the leader's confirmation,
    /// and closes without one if the lease is lost.
    pub(super) fn claim_isolation(&self, partition: TopicPartition, lease: &Lease) -> oneshot::Receiver<()> {
        let (confirmed_tx, confirmed_rx) = oneshot::channel();
        self.update(partition, lease, |held| held.isolation = Isolation::Claimed(confirmed_tx));
        confirmed_rx
    }

    pub(super) fn withdraw_isolation(&self, partition: TopicPartition, lease: &Lease) {
        self.update(partition, lease, |held| held.isolation = Isolation::Unclaimed);
    }

    /// Records that the leader confirmed a renewal that was sent at `sent_at`, and that had this `running_alone`.
    pub(super) fn record_renewal(
        &self,
        partition: TopicPartition,
        lease: &Lease,
        sent_at: Instant,
        running_alone: Option<u64>,
    ) {
        self.update(partition, lease, |held| {
            if let Some(term) = &mut held.term {
                term.since = term.since.max(sent_at);
            }

            if running_alone == Some(lease.first)
                && matches!(held.isolation, Isolation::Claimed(_))
                && let Isolation::Claimed(confirmed_tx) = std::mem::replace(&mut held.isolation, Isolation::Confirmed)
            {
                let _ = confirmed_tx.send(());
            }
        });
    }

    /// Records that the record has left its queue. A running job continues, but one that waits to run alone is dropped.
    pub(super) fn record_settled(&self, partition: TopicPartition, lease: &Lease) {
        let mut is_waiting = false;
        self.update(partition, lease, |held| is_waiting = matches!(held.isolation, Isolation::Claimed(_)));
        if is_waiting {
            self.remove(partition, lease);
        }
    }

    /// Removes the leases whose term is over or that are to be given up, and returns when the next one will be.
    pub(super) fn expire(&self, now: Instant) -> Option<Instant> {
        let mut leases = self.0.lock();
        leases.retain(|_, held| held.deadline().is_none_or(|deadline| now < deadline));
        leases.values().filter_map(HeldLease::deadline).min()
    }

    /// Whether the partition of some lease has a leader that the worker has not told about the lease.
    pub(super) fn has_new_leader(&self, route_of: impl Fn(TopicPartition) -> Option<Route>) -> bool {
        let is_new = |partition, held: &HeldLease| route_of(partition).is_some_and(|route| route != held.route);
        self.0.lock().iter().any(|((partition, _), held)| is_new(*partition, held))
    }

    /// Returns the renewals of each partition, with the leader that they are to be sent to, if one is known.
    pub(super) fn prepare_renewals(
        &self,
        route_of: impl Fn(TopicPartition) -> Option<Route>,
    ) -> Vec<(Option<Route>, RenewPartition)> {
        let mut renewals: Vec<(Option<Route>, RenewPartition)> = Vec::new();
        let mut previous = None;
        for ((at, offset), held) in &mut *self.0.lock() {
            let is_full = renewals.last().is_some_and(|(_, renewal)| renewal.leases.len() >= limits::QUEUE_SETTLED_MAX);
            if previous.replace(*at) != Some(*at) || is_full {
                let TopicPartition { topic, partition } = *at;
                renewals.push((
                    route_of(*at),
                    RenewPartition { topic, partition, leases: Vec::new(), running_alone: None, lease_ms: None },
                ));
            }

            let Some((route, renewal)) = renewals.last_mut() else { continue };
            held.route = route.unwrap_or(held.route);
            renewal.leases.push(held.lease);
            if !matches!(held.isolation, Isolation::Unclaimed) {
                renewal.running_alone = Some(*offset);
            }
        }
        renewals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::{NodeId, TopicId};

    #[test]
    fn renewals_of_one_partition_are_split_at_the_limit_of_a_request() {
        let leases = HeldLeases::default();
        let partition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };
        let route = Route { node: NodeId(1), epoch: 1 };
        for first in 0..=limits::QUEUE_SETTLED_MAX as u64 {
            drop(leases.insert(partition, Lease { first, end: first + 1, id: 1, attempt: 1 }, route, None));
        }

        let sizes: Vec<_> = leases.prepare_renewals(|_| Some(route)).iter().map(|(_, it)| it.leases.len()).collect();
        assert_eq!(sizes, [limits::QUEUE_SETTLED_MAX, 1]);
    }
}

//! Credit of a push consumer: the records and bytes that brokers may send before the application has handled earlier
//! ones. A subscription is a stream on which one node pushes records; each gets a share of the credit. Records and
//! bytes have a ledger each, and all amounts are in the unit of their ledger.
//!
//! **Invariant:** outstanding credit (granted and not handled) never exceeds the total, over all subscriptions
//! together, ended ones included. A total that is too small to give each subscription the smallest share is raised to
//! that sum.
//! **Invariant:** once all received records are handled, no subscription waits with less than the smallest share, which
//! its next batch may need.

use std::collections::BTreeMap;

/// Ledger of granted credit, by subscription.
#[derive(Debug)]
pub(super) struct Ledger {
    total: u32,
    /// Smallest share of a subscription, even when the total is smaller: with less than one batch's worth a large batch
    /// would never come.
    share_min: u32,
    shares: BTreeMap<u64, Share>,
}

#[derive(Debug, Default)]
struct Share {
    /// Credit that was granted to the subscription and is still unused, or used by records that are not handled yet.
    out: u32,
    /// Part of `outstanding` that is used by records which have arrived and are not handled yet.
    held: u32,
    ended: bool,
}

impl Ledger {
    pub(super) fn new(total: u32, share_min: u32) -> Self {
        Self { total, share_min: share_min.max(1), shares: BTreeMap::new() }
    }

    /// Adds a subscription without credit.
    pub(super) fn open(&mut self, source: u64) {
        self.shares.insert(source, Share::default());
    }

    /// Accounts for records worth `amount` of credit that have arrived on a subscription.
    pub(super) fn received(&mut self, source: u64, amount: u32) {
        if let Some(share) = self.shares.get_mut(&source) {
            share.held = share.held.saturating_add(amount);
            // A broker must not send more than it was granted, but if it does the records are counted.
            share.out = share.out.max(share.held);
        }
    }

    /// Frees the `amount` of credit used by a subscription's records that the application has handled.
    pub(super) fn handled(&mut self, source: u64, amount: u32) {
        if let Some(share) = self.shares.get_mut(&source) {
            share.held = share.held.saturating_sub(amount);
            share.out = share.out.saturating_sub(amount);
            if share.ended && share.held == 0 {
                self.shares.remove(&source);
            }
        }
    }

    /// Ends a subscription and frees its unused credit. Credit of records that have arrived stays taken until they are
    /// handled.
    pub(super) fn end(&mut self, source: u64) {
        if let Some(share) = self.shares.get_mut(&source) {
            share.ended = true;
            share.out = share.held;
            if share.held == 0 {
                self.shares.remove(&source);
            }
        }
    }

    /// Returns the credit that is used by records which have arrived and are not handled yet, over all subscriptions.
    pub(super) fn held(&self) -> u32 {
        self.shares.values().fold(0, |sum, share| sum.saturating_add(share.held))
    }

    /// Finds an idle subscription with more than its share of credit, while another cannot get enough for one batch.
    /// Credit cannot be taken back, so the caller has to restart that subscription.
    pub(super) fn hoarder(&self) -> Option<u64> {
        let (share_max, left) = self.split();
        let live = || self.shares.iter().filter(|(_, share)| !share.ended);
        if live().all(|(_, share)| share.out.saturating_add(left) >= self.share_min) {
            return None;
        }

        let idle = live().filter(|(_, share)| share.held == 0 && share.out > share_max);
        idle.max_by_key(|(_, share)| share.out).map(|(source, _)| *source)
    }

    /// Returns the largest share that a subscription may have, and the credit that is not granted.
    fn split(&self) -> (u32, u32) {
        let parties = self.shares.values().filter(|share| !share.ended).count();
        let parties = u32::try_from(parties).unwrap_or(u32::MAX).max(1);
        let share_max = (self.total / parties).max(self.share_min);
        let whole = self.total.max(self.share_min.saturating_mul(parties));
        let out = self.shares.values().fold(0u32, |sum, share| sum.saturating_add(share.out));
        (share_max, whole.saturating_sub(out))
    }

    /// Distributes free credit; returns the grants by subscription. Grants below a quarter of a share are deferred, to
    /// avoid one message per record. The exception is a subscription with nothing left to handle and less than
    /// `share_min`: its next batch might never fit.
    pub(super) fn grants(&mut self) -> Vec<(u64, u32)> {
        let (share_max, mut left) = self.split();
        let mut grants = Vec::new();

        for (source, share) in self.shares.iter_mut().filter(|(_, share)| !share.ended) {
            let more = share_max.saturating_sub(share.out).min(left);
            let may_be_stuck = share.held == 0 && share.out < self.share_min;
            if more > 0 && (more >= share_max / 4 || may_be_stuck) {
                share.out += more;
                left -= more;
                grants.push((*source, more));
            }
        }
        grants
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_is_split_and_never_exceeded() {
        let mut ledger = Ledger::new(10, 1);
        ledger.open(1);
        assert_eq!(ledger.grants(), [(1, 10)]);

        ledger.open(2);
        assert_eq!(ledger.grants(), [], "subscription 1 should hold all credit");

        ledger.received(1, 10);
        ledger.handled(1, 6);
        assert_eq!(ledger.grants(), [(1, 1), (2, 5)]);

        ledger.end(1);
        assert_eq!(ledger.held(), 4);
        assert_eq!(ledger.grants(), [], "4 held by the closed subscription, 5 outstanding, 1 too small to grant");

        ledger.handled(1, 4);
        assert_eq!(ledger.grants(), [(2, 5)]);
    }

    #[test]
    fn who_came_first_and_has_nothing_to_deliver_does_not_starve_the_others() {
        let mut ledger = Ledger::new(40, 1);
        ledger.open(1);
        assert_eq!((ledger.grants(), ledger.hoarder()), (vec![(1, 40)], None));

        ledger.open(2);
        assert_eq!((ledger.hoarder(), ledger.grants()), (Some(1), vec![]));

        ledger.received(1, 40);
        assert_eq!(ledger.hoarder(), None, "subscription 1 is not idle");
        ledger.handled(1, 40);
        assert_eq!(ledger.grants(), [(1, 20), (2, 20)]);

        ledger.open(3);
        assert_eq!(ledger.hoarder(), Some(2), "subscription 2 exceeds the new share of 13");

        ledger.end(2);
        ledger.open(4);
        assert_eq!((ledger.hoarder(), ledger.grants()), (None, vec![(3, 13), (4, 7)]));
    }

    #[test]
    fn whoever_has_handled_all_can_be_sent_the_largest_batch() {
        let mut ledger = Ledger::new(1_000, 1_000);
        ledger.open(1);
        assert_eq!(ledger.grants(), [(1, 1_000)]);

        ledger.received(1, 300);
        ledger.handled(1, 100);
        assert_eq!(ledger.grants(), [], "small grant should be deferred while records are unhandled");

        ledger.handled(1, 100);
        ledger.handled(1, 100);
        assert_eq!(ledger.grants(), [(1, 300)]);

        ledger.received(1, 200);
        ledger.handled(1, 200);
        assert_eq!(ledger.grants(), [(1, 200)], "idle subscription should get even a small grant");
    }

    #[test]
    fn who_has_too_little_for_a_batch_is_not_starved_by_one_that_sits_on_more() {
        let mut ledger = Ledger::new(2_000, 1_000);
        ledger.open(1);
        assert_eq!(ledger.grants(), [(1, 2_000)]);

        ledger.received(1, 600);
        ledger.handled(1, 600);
        ledger.open(2);
        assert_eq!(ledger.hoarder(), Some(1), "only 600 remain for subscription 2");
        assert_eq!(ledger.grants(), [(2, 600)]);
        assert_eq!(ledger.hoarder(), Some(1));

        ledger.end(1);
        ledger.open(3);
        assert_eq!((ledger.hoarder(), ledger.grants()), (None, vec![(2, 400), (3, 1_000)]));
        assert_eq!(ledger.hoarder(), None);
    }

    #[test]
    fn nobody_gets_less_than_a_batch() {
        let mut ledger = Ledger::new(100, 1_000);
        ledger.open(1);
        ledger.open(2);
        assert_eq!(ledger.grants(), [(1, 1_000), (2, 1_000)]);
    }
}

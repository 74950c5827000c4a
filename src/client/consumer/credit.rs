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
pub(super) struct CreditLedger {
    total: u32,
    /// Smallest share of a subscription, even when the total is smaller: with less than one batch's worth a large batch
    /// would never come.
    share_min: u32,
    shares: BTreeMap<u64, SubscriptionCredit>,
}

#[derive(Debug, Default)]
struct SubscriptionCredit {
    /// Credit that was granted to the subscription and is still unused, or used by records that are not handled yet.
    outstanding: u32,
    /// Part of `outstanding` that is used by records which have arrived and are not handled yet.
    unhandled: u32,
    is_closed: bool,
}

impl CreditLedger {
    pub(super) fn new(total: u32, share_min: u32) -> Self {
        Self { total, share_min: share_min.max(1), shares: BTreeMap::new() }
    }

    /// Adds a subscription without credit.
    pub(super) fn open_subscription(&mut self, subscription_id: u64) {
        self.shares.insert(subscription_id, SubscriptionCredit::default());
    }

    /// Accounts for records worth `amount` of credit that have arrived on a subscription.
    pub(super) fn record_received(&mut self, subscription_id: u64, amount: u32) {
        if let Some(share) = self.shares.get_mut(&subscription_id) {
            share.unhandled = share.unhandled.saturating_add(amount);
            // A broker must not send more than it was granted, but if it does the records are counted.
            share.outstanding = share.outstanding.max(share.unhandled);
        }
    }

    /// Frees the `amount` of credit used by a subscription's records that the application has handled.
    pub(super) fn record_handled(&mut self, subscription_id: u64, amount: u32) {
        if let Some(share) = self.shares.get_mut(&subscription_id) {
            share.unhandled = share.unhandled.saturating_sub(amount);
            share.outstanding = share.outstanding.saturating_sub(amount);
            if share.is_closed && share.unhandled == 0 {
                self.shares.remove(&subscription_id);
            }
        }
    }

    /// Ends a subscription and frees its unused credit. Credit of records that have arrived stays taken until they are
    /// handled.
    pub(super) fn close_subscription(&mut self, subscription_id: u64) {
        if let Some(share) = self.shares.get_mut(&subscription_id) {
            share.is_closed = true;
            share.outstanding = share.unhandled;
            if share.unhandled == 0 {
                self.shares.remove(&subscription_id);
            }
        }
    }

    /// Returns the credit that is used by records which have arrived and are not handled yet, over all subscriptions.
    pub(super) fn unhandled_record_credit(&self) -> u32 {
        self.shares.values().fold(0, |sum, share| sum.saturating_add(share.unhandled))
    }

    /// Finds an idle subscription with more than its share of credit, while another cannot get enough for one batch.
    /// Credit cannot be taken back, so the caller has to restart that subscription.
    pub(super) fn find_idle_subscription_with_excess_credit(&self) -> Option<u64> {
        let (share_max, available) = self.max_share_and_ungranted_credit();
        let active = || self.shares.iter().filter(|(_, share)| !share.is_closed);
        if active().all(|(_, share)| share.outstanding.saturating_add(available) >= self.share_min) {
            return None;
        }

        let idle = active().filter(|(_, share)| share.unhandled == 0 && share.outstanding > share_max);
        idle.max_by_key(|(_, share)| share.outstanding).map(|(subscription_id, _)| *subscription_id)
    }

    /// Returns the largest share that a subscription may have, and the credit that is not granted.
    fn max_share_and_ungranted_credit(&self) -> (u32, u32) {
        let active_count = self.shares.values().filter(|share| !share.is_closed).count();
        let active_count = u32::try_from(active_count).unwrap_or(u32::MAX).max(1);
        let share_max = (self.total / active_count).max(self.share_min);
        let effective_total = self.total.max(self.share_min.saturating_mul(active_count));
        let outstanding = self.shares.values().fold(0u32, |sum, share| sum.saturating_add(share.outstanding));
        (share_max, effective_total.saturating_sub(outstanding))
    }

    /// Distributes free credit; returns the grants by subscription. Grants below a quarter of a share are deferred, to
    /// avoid one message per record. The exception is a subscription with nothing left to handle and less than
    /// `share_min`: its next batch might never fit.
    pub(super) fn grant_available(&mut self) -> Vec<(u64, u32)> {
        let (share_max, mut available) = self.max_share_and_ungranted_credit();
        let mut grants = Vec::new();

        for (subscription_id, share) in self.shares.iter_mut().filter(|(_, share)| !share.is_closed) {
            let amount = share_max.saturating_sub(share.outstanding).min(available);
            let may_stall = share.unhandled == 0 && share.outstanding < self.share_min;
            if amount > 0 && (amount >= share_max / 4 || may_stall) {
                share.outstanding += amount;
                available -= amount;
                grants.push((*subscription_id, amount));
            }
        }
        grants
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flow_control_splits_credit_between_subscriptions_without_exceeding_the_total() {
        let mut ledger = CreditLedger::new(10, 1);
        ledger.open_subscription(1);
        assert_eq!(ledger.grant_available(), [(1, 10)]);

        ledger.open_subscription(2);
        assert_eq!(ledger.grant_available(), [], "subscription 1 should hold all credit");

        ledger.record_received(1, 10);
        ledger.record_handled(1, 6);
        assert_eq!(ledger.grant_available(), [(1, 1), (2, 5)]);

        ledger.close_subscription(1);
        assert_eq!(ledger.unhandled_record_credit(), 4);
        assert_eq!(
            ledger.grant_available(),
            [],
            "4 held by the closed subscription, 5 outstanding, 1 too small to grant"
        );

        ledger.record_handled(1, 4);
        assert_eq!(ledger.grant_available(), [(2, 5)]);
    }

    #[test]
    fn flow_control_reclaims_credit_from_idle_subscription_for_newer_subscriptions() {
        let mut ledger = CreditLedger::new(40, 1);
        ledger.open_subscription(1);
        assert_eq!(
            (ledger.grant_available(), ledger.find_idle_subscription_with_excess_credit()),
            (vec![(1, 40)], None)
        );

        ledger.open_subscription(2);
        assert_eq!((ledger.find_idle_subscription_with_excess_credit(), ledger.grant_available()), (Some(1), vec![]));

        ledger.record_received(1, 40);
        assert_eq!(ledger.find_idle_subscription_with_excess_credit(), None, "subscription 1 is not idle");
        ledger.record_handled(1, 40);
        assert_eq!(ledger.grant_available(), [(1, 20), (2, 20)]);

        ledger.open_subscription(3);
        assert_eq!(
            ledger.find_idle_subscription_with_excess_credit(),
            Some(2),
            "subscription 2 exceeds the new share of 13"
        );

        ledger.close_subscription(2);
        ledger.open_subscription(4);
        assert_eq!(
            (ledger.find_idle_subscription_with_excess_credit(), ledger.grant_available()),
            (None, vec![(3, 13), (4, 7)])
        );
    }

    #[test]
    fn flow_control_restores_full_credit_once_all_received_records_are_handled() {
        let mut ledger = CreditLedger::new(1_000, 1_000);
        ledger.open_subscription(1);
        assert_eq!(ledger.grant_available(), [(1, 1_000)]);

        ledger.record_received(1, 300);
        ledger.record_handled(1, 100);
        assert_eq!(ledger.grant_available(), [], "small grant should be deferred while records are unhandled");

        ledger.record_handled(1, 100);
        ledger.record_handled(1, 100);
        assert_eq!(ledger.grant_available(), [(1, 300)]);

        ledger.record_received(1, 200);
        ledger.record_handled(1, 200);
        assert_eq!(ledger.grant_available(), [(1, 200)], "idle subscription should get even a small grant");
    }

    #[test]
    fn flow_control_reclaims_idle_credit_when_another_subscription_is_below_the_minimum() {
        let mut ledger = CreditLedger::new(2_000, 1_000);
        ledger.open_subscription(1);
        assert_eq!(ledger.grant_available(), [(1, 2_000)]);

        ledger.record_received(1, 600);
        ledger.record_handled(1, 600);
        ledger.open_subscription(2);
        assert_eq!(ledger.find_idle_subscription_with_excess_credit(), Some(1), "only 600 remain for subscription 2");
        assert_eq!(ledger.grant_available(), [(2, 600)]);
        assert_eq!(ledger.find_idle_subscription_with_excess_credit(), Some(1));

        ledger.close_subscription(1);
        ledger.open_subscription(3);
        assert_eq!(
            (ledger.find_idle_subscription_with_excess_credit(), ledger.grant_available()),
            (None, vec![(2, 400), (3, 1_000)])
        );
        assert_eq!(ledger.find_idle_subscription_with_excess_credit(), None);
    }

    #[test]
    fn flow_control_grants_each_subscription_minimum_credit_even_if_that_exceeds_the_total() {
        let mut ledger = CreditLedger::new(100, 1_000);
        ledger.open_subscription(1);
        ledger.open_subscription(2);
        assert_eq!(ledger.grant_available(), [(1, 1_000), (2, 1_000)]);
    }
}

//! Forgets the producers that have been idle for [`limits::IDLE_PRODUCER_KEPT_MS`]. Otherwise short-lived clients would
//! fill every partition's tables of producers and markers up to their limits.

use crate::replicas::ReplicaManager;
use highwater_broker::{
    controller::Controller,
    partition::{Role, machine::forget_producers},
};
use highwater_protocol::limits;

/// The interval between two passes by the wall clock, in milliseconds. A pass asks each leader's actor.
const INTERVAL_MS: u64 = 3_600_000;

#[derive(Default)]
pub(super) struct IdleProducers {
    last_pass_ms: u64,
}

impl IdleProducers {
    /// Runs a pass over the partitions and coordinators that this node leads, if one is due.
    pub(super) async fn forget(&mut self, manager: &ReplicaManager, controller: &Controller, now_ms: u64) {
        if now_ms.abs_diff(self.last_pass_ms) < INTERVAL_MS
            || controller.feature_level() < limits::FORGET_PRODUCERS_SINCE
        {
            return;
        }
        self.last_pass_ms = now_ms;

        let before_ms = now_ms.saturating_sub(limits::IDLE_PRODUCER_KEPT_MS);
        for handle in manager.partitions().all().values().filter(|handle| handle.watermarks().role == Role::Leader) {
            if !handle.inspect(move |machine| machine.has_idle_producers(before_ms)).await.unwrap_or(false) {
                continue;
            }
            handle.propose(forget_producers(before_ms));
        }
        manager.groups().forget_producers(before_ms);
    }
}

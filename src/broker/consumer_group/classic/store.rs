//! Keeps the rosters in the coordinator's log equal to the stable Kafka groups in its leader's memory. A *roster* is
//! the stored copy of a group's generation, members and assignments. A group that rebalances keeps its last roster.
//!
//! A roster is not stored if it is too large, or if the cluster's *feature level* (which says what commands all nodes
//! understand) is too low. The group then has none, and its members join again when the coordinator gets a new leader.

use super::{ClassicGroup, ClassicGroups, GroupError, MEMBER_DATA_BYTES_MAX};
use crate::consumer_group::machine::{CoordinatorMachine, Roster, StoreRoster};
use highwater_protocol::{limits, types::GroupName};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Size limit of a roster, in bytes. It equals the limit of a record batch, so that a roster is no larger than other
/// commands in a log.
const ROSTER_BYTES_MAX: usize = limits::BATCH_BYTES_MAX as usize;

#[derive(Default)]
pub(super) struct RosterPersistenceState {
    is_restored: bool,
    /// The cluster's feature level when rosters were last checked.
    feature_level: u32,
    /// Groups that may differ from their rosters.
    pub(super) dirty_groups: BTreeSet<GroupName>,
    /// Groups with a roster proposal in flight; a group has at most one such proposal at a time.
    in_flight: BTreeSet<GroupName>,
    /// The time until which no roster is proposed, after a failed proposal.
    pub(super) paused_until: Option<Instant>,
}

impl ClassicGroups {
    /// Rebuilds the groups from the stored rosters, on the first call only. The leader must have applied all entries of
    /// earlier terms.
    pub(in crate::consumer_group) fn restore(&mut self, machine: &CoordinatorMachine, now: Instant) {
        if std::mem::replace(&mut self.store.is_restored, true) {
            return;
        }

        machine.rosters().keys().for_each(|name| self.restore_group(machine, name, now));
    }

    /// Rebuilds one group from its stored roster.
    pub(in crate::consumer_group) fn restore_group(
        &mut self,
        machine: &CoordinatorMachine,
        name: &GroupName,
        now: Instant,
    ) {
        let Some(roster) = machine.rosters().get(name) else { return };
        self.evict_group(name, &GroupError::RebalanceInProgress);
        self.groups.insert(name.clone(), ClassicGroup::new(now));
        self.update_group(name, now, |group| group.restore(roster.clone(), now));
        if machine.group(name).is_some_and(|group| !group.members().is_empty()) {
            self.evict_group(name, &GroupError::InconsistentProtocol);
        }
    }

    /// Whether a group is stable, and the log has its roster unless that cannot be stored.
    pub(in crate::consumer_group) fn is_stored(&self, name: &GroupName) -> bool {
        self.groups.get(name).is_some_and(ClassicGroup::is_stored)
    }

    /// Returns the roster commands to propose at the cluster's feature `level`. Groups that need no command send their
    /// members the assignments that were waiting for the log.
    pub(in crate::consumer_group) fn rosters_to_store(
        &mut self,
        machine: &CoordinatorMachine,
        feature_level: u32,
        now: Instant,
    ) -> Vec<StoreRoster> {
        if std::mem::replace(&mut self.store.feature_level, feature_level) < feature_level {
            self.store.dirty_groups.extend(self.groups.keys().cloned());
        }

        let mut commands = Vec::new();
        self.store.paused_until.take_if(|until| *until <= now);
        if self.store.paused_until.is_some() {
            return commands;
        }

        for name in std::mem::take(&mut self.store.dirty_groups) {
            if self.store.in_flight.contains(&name) {
                continue;
            }

            let stored = machine.rosters().get(&name);
            let capacity =
                MEMBER_DATA_BYTES_MAX.saturating_sub(machine.roster_bytes() - stored.map_or(0, Roster::size_bytes));
            let fits = |roster: &Roster| {
                feature_level >= limits::KAFKA_COMMANDS_SINCE && roster.size_bytes() <= capacity.min(ROSTER_BYTES_MAX)
            };
            let roster = match self.groups.get(&name).map(ClassicGroup::roster) {
                // The group is rebalancing; it is marked as changed again when the rebalance ends.
                Some(None) => continue,
                roster => roster.flatten().filter(fits),
            };

            if roster.as_ref() == stored {
                self.update_group(&name, now, |group| group.mark_stored(now));
            } else {
                self.store.in_flight.insert(name.clone());
                commands.push(StoreRoster { group: name, roster });
            }
        }
        commands
    }

    /// Records that a group's roster proposal has its outcome. After a failure, `retry_at` is the time until which
    /// proposing is paused.
    pub(in crate::consumer_group) fn on_roster_proposal_outcome(&mut self, name: GroupName, retry_at: Option<Instant>) {
        self.store.in_flight.remove(&name);
        self.store.dirty_groups.insert(name);
        self.store.paused_until = self.store.paused_until.or(retry_at);
    }
}

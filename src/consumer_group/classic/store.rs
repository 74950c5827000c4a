//! Keeps the rosters in the coordinator's log equal to the stable Kafka groups in its leader's memory. A *roster* is
//! the stored copy of a group's generation, members and assignments. A group that rebalances keeps its last roster.
//!
//! A roster is not stored if it is too large, or if the cluster's *feature level* (which says what commands all nodes
//! understand) is too low. The group then has none, and its members join again when the coordinator gets a new leader.

use super::{BYTES_MAX, Classic, Group};
use crate::{
    consumer_group::machine::{CoordinatorMachine, Roster, StoreRoster},
    limits,
    types::GroupName,
};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Size limit of a roster, in bytes. It equals the limit of a record batch, so that a roster is no larger than other
/// commands in a log.
const ROSTER_BYTES_MAX: usize = limits::BATCH_BYTES_MAX as usize;

#[derive(Default)]
pub(super) struct Store {
    is_restored: bool,
    /// The cluster's feature level when rosters were last checked.
    level: u32,
    /// Groups that may differ from their rosters.
    pub(super) changed: BTreeSet<GroupName>,
    /// Groups with a roster proposal in flight; a group has at most one such proposal at a time.
    proposed: BTreeSet<GroupName>,
    /// The time until which no roster is proposed, after a failed proposal.
    pub(super) paused_until: Option<Instant>,
}

impl Classic {
    /// Rebuilds the groups from the stored rosters, on the first call only. The leader must have applied all entries of
    /// earlier terms.
    pub(in crate::consumer_group) fn restore(&mut self, machine: &CoordinatorMachine, now: Instant) {
        if std::mem::replace(&mut self.store.is_restored, true) {
            return;
        }

        for (name, roster) in machine.rosters() {
            self.groups.insert(name.clone(), Group::new(now));
            self.with(name, now, |group| group.restore(roster.clone(), now));
            if machine.group(name).is_some_and(|group| !group.members().is_empty()) {
                self.dismiss(name);
            }
        }
    }

    /// Returns the roster commands to propose at the cluster's feature `level`. Groups that need no command send their
    /// members the assignments that were waiting for the log.
    pub(in crate::consumer_group) fn rosters_to_store(
        &mut self,
        machine: &CoordinatorMachine,
        level: u32,
        now: Instant,
    ) -> Vec<StoreRoster> {
        if std::mem::replace(&mut self.store.level, level) < level {
            self.store.changed.extend(self.groups.keys().cloned());
        }

        let mut commands = Vec::new();
        self.store.paused_until.take_if(|until| *until <= now);
        if self.store.paused_until.is_some() {
            return commands;
        }

        for name in std::mem::take(&mut self.store.changed) {
            if self.store.proposed.contains(&name) {
                continue;
            }

            let stored = machine.rosters().get(&name);
            let room = BYTES_MAX.saturating_sub(machine.roster_bytes() - stored.map_or(0, Roster::bytes));
            let fits =
                |roster: &Roster| level >= limits::KAFKA_COMMANDS_SINCE && roster.bytes() <= room.min(ROSTER_BYTES_MAX);
            let roster = match self.groups.get(&name).map(Group::roster) {
                // The group is rebalancing; it is marked as changed again when the rebalance ends.
                Some(None) => continue,
                roster => roster.flatten().filter(fits),
            };

            if roster.as_ref() == stored {
                self.with(&name, now, |group| group.stored(now));
            } else {
                self.store.proposed.insert(name.clone());
                commands.push(StoreRoster { group: name, roster });
            }
        }
        commands
    }

    /// Records that a group's roster proposal has its outcome. After a failure, `retry_at` is the time until which
    /// proposing is paused.
    pub(in crate::consumer_group) fn roster_decided(&mut self, name: GroupName, again: Option<Instant>) {
        self.store.proposed.remove(&name);
        self.store.changed.insert(name);
        self.store.paused_until = self.store.paused_until.or(again);
    }
}

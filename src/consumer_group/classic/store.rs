//! Keeps the rosters in the log equal to the leader's stable groups. A group that rebalances keeps its last roster.
//!
//! A group whose roster cannot be stored, for its size or the cluster's feature level, has none: its members join again at a new leader.

use super::{BYTES_MAX, Classic, Group};
use crate::{
    consumer_group::machine::{CoordinatorMachine, Roster, StoreRoster},
    limits,
    types::GroupName,
};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Size limit of a roster, in bytes: that of the largest other command in a log.
const ROSTER_BYTES_MAX: usize = limits::BATCH_BYTES_MAX as usize;

#[derive(Default)]
pub(super) struct Store {
    is_restored: bool,
    /// The cluster's feature level when rosters were last checked.
    level: u32,
    /// Groups that may differ from their rosters.
    pub(super) changed: BTreeSet<GroupName>,
    /// Groups with a proposal in flight; each has one at most.
    proposed: BTreeSet<GroupName>,
    /// End of the pause after a failed proposal.
    pub(super) paused_until: Option<Instant>,
}

impl Classic {
    /// Loads the rosters, on the first call only. The leader must have applied all entries of earlier terms.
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

    /// Returns the commands to propose in a cluster of this feature level, and releases the assignments of groups that need none.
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

    /// Records that a group's roster proposal is decided. After a failure, `again` is the time until which proposing is paused.
    pub(in crate::consumer_group) fn roster_decided(&mut self, name: GroupName, again: Option<Instant>) {
        self.store.proposed.remove(&name);
        self.store.changed.insert(name);
        self.store.paused_until = self.store.paused_until.or(again);
    }
}

//! The quorum guard: decides which node may lose its replicas next, with its disk or through damage that makes them
//! faulty, so that no Raft group ever loses a majority of its voters.

use super::{inject::RECOVERY_TIME, nemesis::random_node, world::World};
use crate::history::{EventKind, NodeEvent};
use highwater::controller::machine::{Metadata, ReplicaState};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};
use tokio::time::Instant;

/// The most recent damage that may cost a node its replicas.
#[derive(Clone, Copy)]
pub(super) struct LatestDiskDamage {
    pub(super) node: u32,
    /// Time at which the damage is assumed to have begun.
    pub(super) at: Instant,
    /// Whether the whole disk was lost, which shows at the next start; a flipped bit may be found late.
    pub(super) whole_disk: bool,
}

/// The voters of each Raft group, and the disks that they are on.
#[derive(Default)]
pub(super) struct VoterTracker {
    /// Per Raft group, the index and voters of the newest membership entry: two sets during a change.
    memberships: BTreeMap<u64, (u64, Vec<BTreeSet<u64>>)>,
    /// Per Raft group and replica: the node that first opened it, and how many disks that node had lost by then, which
    /// identifies its disk.
    replica_disks: BTreeMap<(u64, u64), (u32, u32)>,
    /// How many disks each node has lost.
    disks_lost: BTreeMap<u32, u32>,
}

impl VoterTracker {
    /// Updates voters and replica locations from an internal event that `node` reported.
    pub(super) fn on_event(&mut self, node: u32, event: &NodeEvent) {
        match event {
            NodeEvent::Voters { group, index, sets }
                if self.memberships.get(group).is_none_or(|(newest, _)| newest < index) =>
            {
                let set = |set: &str| set.split(',').filter_map(|replica| replica.parse().ok()).collect();
                self.memberships.insert(*group, (*index, sets.split(' ').map(set).collect()));
            }
            NodeEvent::Opened { group, replica, .. } => {
                let disk = self.disks_lost.get(&node).copied().unwrap_or(0);
                self.replica_disks.entry((*group, *replica)).or_insert((node, disk));
            }
            _ => {}
        }
    }

    /// Records that a node lost its disk, with the voters on it.
    pub(super) fn on_disk_lost(&mut self, node: u32) {
        *self.disks_lost.entry(node).or_default() += 1;
    }

    /// Whether a replica was opened on a disk that no longer exists.
    fn is_lost(&self, group: u64, replica: u64) -> bool {
        let origin = self.replica_disks.get(&(group, replica));
        origin.is_some_and(|(node, disk)| self.disks_lost.get(node).copied().unwrap_or(0) != *disk)
    }

    /// Whether a Raft group has a single voter set, all on disks that still exist.
    fn is_intact(&self, group: u64) -> bool {
        let has_disk =
            |replica: &u64| self.replica_disks.contains_key(&(group, *replica)) && !self.is_lost(group, *replica);
        let Some((_, sets)) = self.memberships.get(&group) else { return false };
        matches!(&sets[..], [voters] if voters.iter().all(has_disk))
    }
}

impl World {
    /// Picks a node whose files may be damaged: only one at a time, to protect the majority.
    pub(super) fn pick_node_to_damage(&self) -> Option<u32> {
        let others_allowed =
            self.last_damage.get().map_or_else(|| self.is_fully_replicated(), |damage| self.is_repaired(damage));
        match self.last_damage.get() {
            Some(LatestDiskDamage { node, .. }) if !others_allowed => Some(node),
            _ if !others_allowed => None,
            _ => self.all_running().then(|| random_node(self)),
        }
    }

    fn is_repaired(&self, damage: LatestDiskDamage) -> bool {
        match damage.whole_disk {
            // The lost voters must have been replaced, but the nodes need not know that yet.
            true => self.lost_voters_replaced(),
            // Damage to the WAL takes a while to be noticed, or to vanish with its file.
            false => damage.at.elapsed() >= RECOVERY_TIME && self.is_fully_replicated(),
        }
    }

    /// Whether damage may make a node's replicas faulty, or has done so and they are not replaced yet.
    pub(super) fn may_become_faulty(&self, node: u32) -> bool {
        self.last_damage
            .get()
            .is_some_and(|damage| damage.node == node && !damage.whole_disk && !self.is_repaired(damage))
    }

    /// Whether a fault may now do damage that makes a node's replicas faulty.
    pub(super) fn may_make_faulty(&self, node: u32) -> bool {
        let others_are_intact = match self.last_damage.get() {
            Some(damage) => damage.node == node || self.is_repaired(damage),
            None => self.is_fully_replicated(),
        };
        others_are_intact && self.options.nodes >= 3 && self.may_damage(node)
    }

    /// Records damage that may make a node's replicas faulty.
    pub(super) fn note_vital_damage(self: &Rc<Self>, node: u32) {
        self.last_damage.set(Some(LatestDiskDamage { node, at: Instant::now(), whole_disk: false }));
        self.record(node, EventKind::Tampered);
        self.impair_for(node, RECOVERY_TIME);
    }

    /// Whether a node may lose its replicas right now, which it may not while it has the last copy of an entry. With
    /// membership changes, faults have several sources, so one that was safe when it was drawn may no longer be. Other
    /// runs do as their schedule or script says.
    pub(super) fn may_damage(&self, node: u32) -> bool {
        if !self.has_no_last_copy(node) {
            return false;
        }

        let Some(membership) = &self.options.schedule.membership else { return true };
        let is_only_damage = self
            .last_damage
            .get()
            .is_none_or(|damage| damage.node == node || self.is_repaired(damage) && !self.may_promote_lost_replica());
        membership.survives_disk_loss() && self.has_machine(node) && !self.is_starting(node) && is_only_damage
    }

    /// Whether the metadata lists a replica on a lost disk as intact, so that a move may make it a voter.
    fn may_promote_lost_replica(&self) -> bool {
        let tracker = self.voters.borrow();
        self.newest_metadata().is_none_or(|metadata| {
            metadata.groups.iter().any(|(group, placement)| {
                let mut intact = placement.replicas.iter().filter(|replica| replica.state != ReplicaState::Faulty);
                intact.any(|replica| tracker.is_lost(group.0, replica.id.0))
            })
        })
    }

    /// Picks the next node to lose its disk: any but the last that did. Returns `None` until all nodes are up and Raft
    /// has replaced the lost voters.
    pub(super) fn next_node_to_wipe(&self, random: u64) -> Option<u32> {
        let LatestDiskDamage { node: last, whole_disk: true, .. } = self.last_damage.get()? else { return None };
        let others: Vec<u32> = self.node_ids().filter(|node| *node != last).collect();
        let next =
            usize::try_from(random % (others.len() as u64).max(1)).ok().and_then(|index| others.get(index).copied());
        next.filter(|_| self.all_running() && self.lost_voters_replaced())
    }

    /// Whether any node may lose its disk: all are up, no replica is being replaced, and there is no recent damage.
    pub(super) fn can_lose_any_disk(&self) -> bool {
        let healed = self.last_damage.get().is_none_or(|damage| damage.at.elapsed() >= RECOVERY_TIME);
        healed && self.all_running() && self.is_fully_replicated()
    }

    fn all_running(&self) -> bool {
        self.node_ids().all(|node| self.is_running(node))
    }

    fn metadata_by_node(&self) -> impl Iterator<Item = (u32, Arc<Metadata>)> {
        self.node_ids().filter_map(|node| Some((node, self.node(node)?.controller().metadata())))
    }

    /// Whether all voters of every Raft group are on existing disks, whether or not the nodes know it yet.
    fn lost_voters_replaced(&self) -> bool {
        let tracker = self.voters.borrow();
        self.newest_metadata().is_some_and(|metadata| metadata.groups.keys().all(|group| tracker.is_intact(group.0)))
    }

    /// Whether a live node has the newest metadata, and no node's metadata shows a replica that is being replaced.
    fn is_fully_replicated(&self) -> bool {
        self.newest_metadata().is_some() && self.pending_replacement().is_none()
    }

    /// Returns the newest metadata that any node ever had, if a live node has it. A node that has just started knows
    /// nothing until there is a leader.
    pub(super) fn newest_metadata(&self) -> Option<Arc<Metadata>> {
        let newest = self.metadata_by_node().map(|(_, metadata)| metadata).max_by_key(|metadata| metadata.version);
        newest.filter(|metadata| metadata.version >= self.metadata_version_max.get())
    }

    /// Records the metadata version of a node that is about to stop, so that `newest_metadata` does not take an older
    /// version for the newest.
    pub(super) fn remember_metadata_version(&self, id: u32) {
        let version = self.node(id).map_or(0, |node| node.controller().metadata().version);
        self.metadata_version_max.set(self.metadata_version_max.get().max(version));
    }

    /// Describes a replica that is being replaced, and a node that knows of it.
    pub(super) fn pending_replacement(&self) -> Option<String> {
        let is_stable = |state| matches!(state, ReplicaState::Voter | ReplicaState::Observer);
        self.metadata_by_node().find_map(|(id, metadata)| {
            let mut replicas =
                metadata.groups.iter().flat_map(|(group, it)| it.replicas.iter().map(move |r| (group, r)));
            let (group, replica) = replicas.find(|(_, replica)| !is_stable(replica.state))?;
            Some(format!(
                "node {id} (metadata version {}) shows a replica of Raft group {} being replaced: {replica:?}",
                metadata.version, group.0
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulator_considers_raft_group_degraded_while_any_voter_has_lost_its_disk() {
        let mut tracker = VoterTracker::default();
        let voters = |index, sets: &str| NodeEvent::Voters { group: 7, index, sets: sets.into() };
        let opened = |replica| NodeEvent::Opened { group: 7, replica, end: 0, applied_end: 0 };
        assert!(!tracker.is_intact(7), "no membership has been reported yet");

        for (node, replica) in [(1, 10), (2, 20), (3, 30)] {
            tracker.on_event(node, &opened(replica));
        }
        tracker.on_event(1, &voters(1, "10,20,30"));
        assert!(tracker.is_intact(7));

        tracker.on_disk_lost(3);
        assert!(!tracker.is_intact(7));

        tracker.on_event(3, &opened(31));
        tracker.on_event(1, &voters(8, "10,20,30 10,20,31"));
        assert!(!tracker.is_intact(7), "the old voters still count during a joint configuration");
        tracker.on_event(1, &voters(9, "10,20,31"));
        tracker.on_event(2, &voters(8, "10,20,30 10,20,31"));
        assert!(tracker.is_intact(7), "a late report of an older membership is ignored");

        tracker.on_disk_lost(3);
        tracker.on_event(3, &opened(31));
        assert!(!tracker.is_intact(7), "a replica that reopens on an empty disk has lost its data");
    }
}

//! The fault atlas: it knows which copies of entries faults have destroyed, and whether another fault would destroy a
//! last one.
//!
//! * **Invariant:** each destroyed entry has a *safe* copy: intact, synced and applied in a voter, on a node whose replicas
//!   no fault may make faulty.

use super::inventory::{DiskImage, EntryId, EntryKey, Inventory};
use crate::{
    history::{EventKind, NodeEvent, StorageEvent},
    sim::world::World,
};
use highwater::controller::machine::ReplicaState;
use highwater_raft::{GroupId, ReplicaId};
use std::collections::BTreeMap;

/// The replicas on each disk, and their damage.
#[derive(Default)]
pub(in crate::sim) struct Atlas {
    /// The replica of each node and Raft group.
    replicas: BTreeMap<(u32, u64), ReplicaLog>,
    /// The nodes with damage that is not known to be repaired.
    damaged: BTreeMap<u32, NodeDamage>,
    /// The entry that the latest fault aimed at.
    pub(super) last_target: Option<EntryKey>,
    /// Whether any file was damaged in this run.
    pub(super) is_used: bool,
}

struct ReplicaLog {
    replica: u64,
    /// Entries below this index are durable.
    synced_end: u64,
}

#[derive(Default)]
struct NodeDamage {
    /// The entries whose copy on the node was destroyed.
    entries: BTreeMap<EntryKey, EntryId>,
    /// Those of them that were in a segment. The WAL may still have another copy, which hides the damage.
    in_segments: Vec<EntryKey>,
    /// Whether the node counts as impaired, because one of those entries has a single copy left.
    is_impaired: bool,
}

impl Atlas {
    /// Updates the replicas from an internal event that `node` reported.
    pub(in crate::sim) fn on_event(&mut self, node: u32, event: &NodeEvent) {
        let (NodeEvent::Opened { group, replica, .. }
        | NodeEvent::Synced { group, replica, .. }
        | NodeEvent::Truncated { group, replica, .. }
        | NodeEvent::Faulty { group, replica, .. }
        | NodeEvent::Deleted { group, replica }) = *event
        else {
            return;
        };

        let log = self.replicas.get_mut(&(node, group)).filter(|log| log.replica == replica);
        match (event, log) {
            (NodeEvent::Opened { end, .. }, _) => {
                self.replicas.insert((node, group), ReplicaLog { replica, synced_end: *end });
            }
            (NodeEvent::Synced { end, .. }, Some(log)) => log.synced_end = log.synced_end.max(*end),
            (NodeEvent::Truncated { end, .. }, Some(log)) => log.synced_end = log.synced_end.min(*end),
            (_, Some(_)) => drop(self.replicas.remove(&(node, group))),
            (_, None) => {}
        }
    }

    /// Returns the replica id of each Raft group on a node.
    pub(super) fn replicas_on(&self, node: u32) -> BTreeMap<u64, u64> {
        let on_node = self.replicas.range((node, 0)..=(node, u64::MAX));
        on_node.map(|((_, group), log)| (*group, log.replica)).collect()
    }

    fn is_destroyed(&self, node: u32, key: EntryKey) -> bool {
        self.damaged.get(&node).is_some_and(|damage| damage.entries.contains_key(&key))
    }
}

/// The inventories of the nodes whose copies are safe, apart from the node that a fault aims at.
pub(super) struct OtherDisks {
    inventories: BTreeMap<u32, Inventory>,
    /// Whether a node is left out because its replicas may become faulty.
    pub(super) has_endangered_node: bool,
}

impl World {
    pub(super) fn disk_image(&self, node: u32) -> DiskImage {
        let mut image = DiskImage(BTreeMap::new());
        self.with_disk(node, |disk| image = DiskImage::of(disk));
        image
    }

    pub(super) fn inventory(&self, node: u32) -> Inventory {
        Inventory::read(&self.disk_image(node), &self.atlas.borrow().replicas_on(node))
    }

    pub(super) fn other_disks(&self, target: u32) -> OtherDisks {
        let others = self.node_ids().filter(|node| *node != target);
        let (endangered, inventories): (BTreeMap<_, _>, _) = others
            .map(|node| (node, self.inventory(node)))
            .partition(|(node, inventory)| inventory.has_flawed_base() || self.may_become_faulty(*node));
        OtherDisks { inventories, has_endangered_node: !endangered.is_empty() }
    }

    /// Returns the lowest number of safe copies on `others` of any of `entries`; `None` if there are no entries.
    pub(super) fn fewest_copies(&self, others: &OtherDisks, entries: &BTreeMap<EntryKey, EntryId>) -> Option<usize> {
        let atlas = self.atlas.borrow();
        let metadata = self.newest_metadata();
        let is_permanent = |node: u32, key @ (group, index): EntryKey| {
            let log = atlas.replicas.get(&(node, group))?;
            let replica = metadata.as_ref()?.groups.get(&GroupId(group))?.replica(ReplicaId(log.replica))?;
            let is_applied = others.inventories[&node].in_segments.contains_key(&key)
                || self.node(node)?.directory().group(GroupId(group))?.applied()?.index >= index;
            Some(replica.state == ReplicaState::Voter && index < log.synced_end && is_applied)
        };

        let count_copies = |(key, id): (&EntryKey, &EntryId)| {
            let intact = others.inventories.iter().filter(|(_, inventory)| inventory.intact(*key) == Some(*id));
            let is_safe = |node: u32| !atlas.is_destroyed(node, *key) && is_permanent(node, *key) == Some(true);
            intact.filter(|(node, _)| is_safe(**node)).count()
        };
        entries.iter().map(count_copies).min()
    }

    /// Returns the number of safe copies that a destroyed entry must keep. A membership change may remove one.
    pub(super) fn copies_min(&self) -> usize {
        if self.options.schedule.membership.is_some() { 2 } else { 1 }
    }

    /// Whether all of a node's replicas may be lost, as far as damage on other nodes is concerned.
    pub(in crate::sim) fn has_no_last_copy(&self, node: u32) -> bool {
        if !self.atlas.borrow().is_used {
            return true;
        }

        let others = self.other_disks(node);
        let own = self.inventory(node);
        let atlas = self.atlas.borrow();
        let destroyed = atlas.damaged.values().flat_map(|damage| &damage.entries);
        let needed = destroyed.filter(|(key, id)| own.intact(**key) == Some(**id)).map(|(key, id)| (*key, *id));
        let copies = self.fewest_copies(&others, &needed.collect());
        !others.has_endangered_node && copies.is_none_or(|copies| copies >= self.copies_min())
    }

    /// Records that a fault has damaged a node's files, and destroyed `entries` there. If one has a single copy left,
    /// the node counts as impaired: a majority without that copy cannot serve it.
    pub(super) fn add_damage(
        &self,
        node: u32,
        before: &Inventory,
        entries: BTreeMap<EntryKey, EntryId>,
        has_single_copy: bool,
    ) {
        let becomes_impaired = {
            let mut atlas = self.atlas.borrow_mut();
            atlas.is_used = true;
            let damage = atlas.damaged.entry(node).or_default();
            damage.in_segments.extend(entries.keys().filter(|key| before.in_segments.contains_key(key)));
            damage.entries.extend(entries);
            has_single_copy && !std::mem::replace(&mut damage.is_impaired, true)
        };
        if becomes_impaired {
            self.set_impaired(node, true);
        }
        self.record(node, EventKind::Storage(StorageEvent::Damaged));
    }

    /// Forgets the replicas and the damage of a lost disk.
    pub(in crate::sim) fn forget_disk(&self, node: u32) {
        self.atlas.borrow_mut().replicas.retain(|(host, _), _| *host != node);
        self.clear_damage(node);
        if !self.atlas.borrow().damaged.is_empty() {
            self.coverage.borrow_mut().count_point(super::DISK_LOST_BESIDE_DAMAGE, 1);
        }
    }

    fn clear_damage(&self, node: u32) {
        let Some(damage) = self.atlas.borrow_mut().damaged.remove(&node) else { return };
        if damage.is_impaired {
            self.set_impaired(node, false);
        }
        self.record(node, EventKind::Storage(StorageEvent::Repaired));
    }

    /// Forgets the damage of the nodes on whose disks no trace of it is left.
    pub(super) fn note_repairs(&self) {
        let damaged: Vec<u32> = self.atlas.borrow().damaged.keys().copied().collect();
        for node in damaged.into_iter().filter(|node| self.is_running(*node)) {
            let mut has_bad_sectors = false;
            self.with_disk(node, |disk| {
                has_bad_sectors = disk.files().iter().any(|(path, _)| !disk.bad_sectors(path).is_empty());
            });
            if has_bad_sectors || self.may_become_faulty(node) {
                continue;
            }

            let inventory = self.inventory(node);
            let is_only_in_wal = |key| inventory.in_wal.contains_key(&key) && !inventory.in_segments.contains_key(&key);
            let is_hidden = self.atlas.borrow().damaged[&node].in_segments.iter().copied().any(is_only_in_wal);
            if !is_hidden && !inventory.has_damaged_wal_record && self.describe_damage(node, &inventory).is_empty() {
                self.clear_damage(node);
            }
        }
    }

    /// Describes the damage that a node reports, and the entries and files that it should hold intact but does not.
    pub(super) fn describe_damage(&self, node: u32, inventory: &Inventory) -> Vec<String> {
        let Some(running) = self.node(node) else { return vec!["the node is down".into()] };
        let directory = running.directory();
        let reported = directory.damage().into_iter().map(|(group, damage)| {
            format!("entries {:?} of Raft group {group} await repair: {}", damage.entries, damage.reason)
        });
        let files = inventory.flawed_files.iter().map(|path| format!("{path} is missing or does not verify"));

        let atlas = self.atlas.borrow();
        let entries = atlas.replicas_on(node).into_iter().filter_map(|(group, replica)| {
            let log = directory.group(GroupId(group)).filter(|log| log.replica().0 == replica)?;
            let first = log.purged().map_or(0, |purged| purged.index + 1);
            let end = atlas.replicas[&(node, group)].synced_end.min(log.last()?.index + 1);
            let index = (first..end).find(|index| inventory.intact((group, *index)).is_none())?;
            Some(format!("entry {index} of Raft group {group} has no intact copy on the disk"))
        });
        reported.chain(files).chain(entries).collect()
    }
}

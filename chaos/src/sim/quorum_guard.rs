//! The quorum guard: decides whose files may be damaged next, so that no majority of a Raft group's voters ever loses
//! its disks.

use super::world::World;
use crate::history::Fact;
use highwater::controller::machine::{Metadata, ReplicaState};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Time after a bit flip during which no other node's files are damaged.
const HEALS: Duration = Duration::from_secs(20);

/// The most recent damage to any node's files.
#[derive(Clone, Copy)]
pub(super) struct Damage {
    pub(super) node: u32,
    /// Time at which the damage is assumed to have begun.
    pub(super) at: Instant,
    /// Whether the whole disk was lost, which shows at the next start; a flipped bit may be found late.
    pub(super) disk: bool,
}

/// The voters of each Raft group, and the disks that they are on.
#[derive(Default)]
pub(super) struct Votes {
    /// Per Raft group, the index and voters of the newest membership entry: two sets during a change.
    newest: BTreeMap<u64, (u64, Vec<BTreeSet<u64>>)>,
    /// Per Raft group and replica: the node that first opened it, and how many disks that node had lost by then, which
    /// identifies its disk.
    began: BTreeMap<(u64, u64), (u32, u32)>,
    /// How many disks each node has lost.
    lost: BTreeMap<u32, u32>,
}

impl Votes {
    /// Updates voters and replica locations from an internal event that `node` reported.
    pub(super) fn hear(&mut self, node: u32, fact: &Fact) {
        match fact {
            Fact::Voters { group, index, sets } if self.newest.get(group).is_none_or(|(newest, _)| newest < index) => {
                let set = |set: &str| set.split(',').filter_map(|replica| replica.parse().ok()).collect();
                self.newest.insert(*group, (*index, sets.split(' ').map(set).collect()));
            }
            Fact::Opened { group, replica, .. } => {
                let disk = self.lost.get(&node).copied().unwrap_or(0);
                self.began.entry((*group, *replica)).or_insert((node, disk));
            }
            _ => {}
        }
    }

    /// Records that a node lost its disk, with the voters on it.
    pub(super) fn lose(&mut self, node: u32) {
        *self.lost.entry(node).or_default() += 1;
    }

    /// Whether a Raft group has a single voter set, all on disks that still exist.
    fn is_whole(&self, group: u64) -> bool {
        let stands = |replica: &u64| {
            let began = self.began.get(&(group, *replica));
            began.is_some_and(|(node, disk)| self.lost.get(node).copied().unwrap_or(0) == *disk)
        };
        let Some((_, sets)) = self.newest.get(&group) else { return false };
        matches!(&sets[..], [voters] if voters.iter().all(stands))
    }
}

impl World {
    /// Picks a node whose files may be damaged: only one at a time, to protect the majority.
    pub(super) fn fragile(&self) -> Option<u32> {
        let may_others = match self.damaged.get() {
            // The lost voters must have been replaced, but the nodes need not know that yet.
            Some(Damage { disk: true, .. }) => self.is_replaced(),
            // A flipped bit takes a while to be noticed.
            Some(Damage { at, .. }) => at.elapsed() >= HEALS && self.is_whole(),
            None => self.is_whole(),
        };
        match self.damaged.get() {
            Some(Damage { node, .. }) if !may_others => Some(node),
            _ if !may_others => None,
            _ => self
                .all_live()
                .then(|| 1 + u32::try_from(self.env.random_below(self.options.nodes.into())).unwrap_or(0)),
        }
    }

    /// Picks the next node to lose its disk: any but the last that did. Returns `None` until all nodes are up and Raft
    /// has replaced the lost voters.
    pub(super) fn next_to_lose(&self, draw: u64) -> Option<u32> {
        let Damage { node: last, disk: true, .. } = self.damaged.get()? else { return None };
        let others: Vec<u32> = self.everybody().filter(|node| *node != last).collect();
        let next =
            usize::try_from(draw % (others.len() as u64).max(1)).ok().and_then(|which| others.get(which).copied());
        next.filter(|_| self.all_live() && self.is_replaced())
    }

    /// Whether any node may lose its disk: all are up, no replica is being replaced, and there is no recent damage.
    pub(super) fn is_sound(&self) -> bool {
        let healed = self.damaged.get().is_none_or(|damage| damage.at.elapsed() >= HEALS);
        healed && self.all_live() && self.is_whole()
    }

    fn all_live(&self) -> bool {
        self.everybody().all(|node| self.lives(node))
    }

    fn metadata(&self) -> impl Iterator<Item = (u32, Arc<Metadata>)> {
        self.everybody().filter_map(|node| Some((node, self.node(node)?.controller().metadata())))
    }

    /// Whether all voters of every Raft group are on existing disks, whether or not the nodes know it yet.
    fn is_replaced(&self) -> bool {
        let votes = self.votes.borrow();
        self.newest().is_some_and(|metadata| metadata.groups.keys().all(|group| votes.is_whole(group.0)))
    }

    /// Whether a live node has the newest metadata, and no node's metadata shows a replica that is being replaced.
    fn is_whole(&self) -> bool {
        self.newest().is_some() && self.unsettled().is_none()
    }

    /// Returns the newest metadata that any node ever had, if a live node has it. A node that has just started knows
    /// nothing until there is a leader.
    fn newest(&self) -> Option<Arc<Metadata>> {
        let newest = self.metadata().map(|(_, metadata)| metadata).max_by_key(|metadata| metadata.version);
        newest.filter(|metadata| metadata.version >= self.known.get())
    }

    /// Records the metadata version of a node that is about to stop, so that `newest_metadata` does not take an older
    /// version for the newest.
    pub(super) fn note_known(&self, id: u32) {
        let version = self.node(id).map_or(0, |node| node.controller().metadata().version);
        self.known.set(self.known.get().max(version));
    }

    /// Describes a replica that is being replaced, and a node that knows of it.
    pub(super) fn unsettled(&self) -> Option<String> {
        let settled = |state| matches!(state, ReplicaState::Voter | ReplicaState::Observer);
        self.metadata().find_map(|(id, metadata)| {
            let mut replicas =
                metadata.groups.iter().flat_map(|(group, it)| it.replicas.iter().map(move |r| (group, r)));
            let (group, replica) = replicas.find(|(_, replica)| !settled(replica.state))?;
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
    fn a_group_is_whole_when_its_voters_are_on_disks_that_are_there() {
        let mut votes = Votes::default();
        let voters = |index, sets: &str| Fact::Voters { group: 7, index, sets: sets.into() };
        let opened = |replica| Fact::Opened { group: 7, replica, end: 0, state: 0 };
        assert!(!votes.is_whole(7), "no membership has been reported yet");

        for (node, replica) in [(1, 10), (2, 20), (3, 30)] {
            votes.hear(node, &opened(replica));
        }
        votes.hear(1, &voters(1, "10,20,30"));
        assert!(votes.is_whole(7));

        votes.lose(3);
        assert!(!votes.is_whole(7));

        votes.hear(3, &opened(31));
        votes.hear(1, &voters(8, "10,20,30 10,20,31"));
        assert!(!votes.is_whole(7), "the old voters still count during a joint configuration");
        votes.hear(1, &voters(9, "10,20,31"));
        votes.hear(2, &voters(8, "10,20,30 10,20,31"));
        assert!(votes.is_whole(7), "a late report of an older membership is ignored");

        votes.lose(3);
        votes.hear(3, &opened(31));
        assert!(!votes.is_whole(7), "a replica that reopens on an empty disk has lost its data");
    }
}

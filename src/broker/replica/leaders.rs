//! The leader of each Raft group, as this node knows it from its own replicas and from other nodes' reports.
//!
//! A leader is *isolated* while it runs on this node and cannot reach a majority of its group's voters: it may have
//! been replaced.
//!
//! Each change of a leader raises the table's *version*, so that a subscriber visits only what has changed.

use highwater_protocol::types::NodeId;
use highwater_raft::GroupId;
use parking_lot::{Mutex, MutexGuard};
use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// Pause, for each Raft group, between two passes over all of them. It is some twenty times the cost of a pass.
const PAUSE_PER_GROUP: Duration = Duration::from_micros(20);

/// The leader of a Raft group in one epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leader {
    /// The leading node; `None` while no leader of `epoch` is known.
    pub node: Option<NodeId>,
    /// The leader's epoch: Raft's term.
    pub epoch: u64,
}

/// The table of known leaders. It is only a hint for clients; correctness does not depend on it. Clones share the
/// table.
#[derive(Clone, Default)]
pub struct Leaders(Arc<SharedLeaderTable>);

#[derive(Default)]
struct SharedLeaderTable {
    table: Mutex<LeaderTable>,
    changed: watch::Sender<u64>,
}

#[derive(Default)]
struct LeaderTable {
    /// Each leader, with the version of its last change.
    groups: BTreeMap<GroupId, (Leader, u64)>,
    /// The keys of `groups`, by the version of their last change.
    by_version: BTreeMap<u64, GroupId>,
    /// The keys of `groups` that have a leading node, by that node.
    by_node: BTreeSet<(NodeId, GroupId)>,
    /// The Raft groups that this node leads without reaching a majority, with their epochs.
    isolated: BTreeMap<GroupId, u64>,
    version: u64,
    /// The number of calls of [`Leaders::notify_subscribers`].
    notifications: u64,
    /// The number of lookups in `groups`.
    visits: Cell<u64>,
}

impl LeaderTable {
    fn stored_leader(&self, group: GroupId) -> Option<Leader> {
        self.visits.set(self.visits.get() + 1);
        self.groups.get(&group).map(|(leader, _)| *leader)
    }

    /// Returns the leader as reported to others: an isolated leader counts as none.
    fn visible_leader(&self, group: GroupId) -> Option<(GroupId, Leader)> {
        Some((group, self.hide_leader_if_isolated(group, self.stored_leader(group)?)))
    }

    fn insert(&mut self, group: GroupId, leader: Leader) {
        self.remove(group);
        self.version += 1;
        self.groups.insert(group, (leader, self.version));
        self.by_version.insert(self.version, group);
        self.by_node.extend(leader.node.map(|node| (node, group)));
        debug_assert_eq!(self.groups.len(), self.by_version.len());
    }

    fn remove(&mut self, group: GroupId) {
        let Some((leader, version)) = self.groups.remove(&group) else { return };
        self.by_version.remove(&version);
        if let Some(node) = leader.node {
            self.by_node.remove(&(node, group));
        }
    }

    fn hide_leader_if_isolated(&self, group: GroupId, leader: Leader) -> Leader {
        let is_isolated = self.isolated.get(&group) == Some(&leader.epoch);
        Leader { node: leader.node.filter(|_| !is_isolated), ..leader }
    }
}

impl Leaders {
    fn lock(&self) -> MutexGuard<'_, LeaderTable> {
        self.0.table.lock()
    }

    /// Records a reported leader if its epoch is newer than the known one, or if it names the node of the known epoch
    /// for the first time.
    pub fn record(&self, group: GroupId, node: Option<NodeId>, epoch: u64) {
        let mut table = self.lock();
        let is_news =
            |known: Leader| epoch > known.epoch || (epoch == known.epoch && known.node.is_none() && node.is_some());
        if table.stored_leader(group).is_none_or(is_news) {
            table.insert(group, Leader { node, epoch });
            drop(table);
            self.wake_subscribers();
        }
    }

    /// The leader of a Raft group, if one is known.
    pub fn get(&self, group: GroupId) -> Option<Leader> {
        self.lock().visible_leader(group).map(|(_, leader)| leader)
    }

    /// Returns the Raft groups that `node` leads, each with its epoch.
    pub fn led_by(&self, node: NodeId) -> Vec<(GroupId, u64)> {
        let table = self.lock();
        let groups = table.by_node.range((node, GroupId(0))..=(node, GroupId(u64::MAX)));
        let leaders = groups.filter_map(|(_, group)| table.visible_leader(*group));
        leaders.filter(|(_, leader)| leader.node.is_some()).map(|(group, leader)| (group, leader.epoch)).collect()
    }

    /// Returns the leaders of all known groups.
    pub fn all(&self) -> BTreeMap<GroupId, Leader> {
        let table = self.lock();
        table.groups.keys().filter_map(|group| table.visible_leader(*group)).collect()
    }

    /// Returns the leaders that have changed after `version`, and advances that to the table's version.
    pub(crate) fn take_changes(&self, version: &mut u64) -> Vec<(GroupId, Leader)> {
        let table = self.lock();
        let changed = table.by_version.range(std::mem::replace(version, table.version) + 1..);
        changed.filter_map(|(_, group)| table.visible_leader(*group)).collect()
    }

    /// Returns the table's version, and the number of calls of [`Self::notify_subscribers`].
    pub(crate) fn change_counts(&self) -> (u64, u64) {
        let table = self.lock();
        (table.version, table.notifications)
    }

    /// Returns how often the leader of a Raft group has been looked up, which measures the work of the table's users.
    pub fn visits(&self) -> u64 {
        self.lock().visits.get()
    }

    /// Sets the Raft groups, each with its epoch, that this node leads without reaching a majority. Clients are not
    /// directed here for them.
    pub fn set_isolated(&self, groups: &BTreeMap<GroupId, u64>) {
        let mut table = self.lock();
        if table.isolated != *groups {
            let previous = std::mem::replace(&mut table.isolated, groups.clone());
            for group in previous.keys().chain(groups.keys()).filter(|group| previous.get(group) != groups.get(group)) {
                if let Some(leader) = table.stored_leader(*group) {
                    table.insert(*group, leader);
                }
            }
            drop(table);
            self.wake_subscribers();
        }
    }

    /// Returns the groups last passed to [`Leaders::set_isolated`].
    pub fn isolated(&self) -> BTreeMap<GroupId, u64> {
        self.lock().isolated.clone()
    }

    /// Notifies subscribers although no leader has changed. Called when other data that is reported with this table
    /// changes: replica health.
    pub fn notify_subscribers(&self) {
        self.lock().notifications += 1;
        self.wake_subscribers();
    }

    fn wake_subscribers(&self) {
        self.0.changed.send_modify(|count| *count += 1);
    }

    /// Returns for how long a subscriber that passes over all Raft groups lets changes accumulate, at least `shortest`.
    /// Its share of the CPU then does not grow with their number, however often leaders change.
    pub fn coalescing_delay(&self, shortest: Duration) -> Duration {
        Self::coalescing_delay_for(self.lock().groups.len(), shortest)
    }

    /// Like [`Self::coalescing_delay`], for a subscriber that passes over this many Raft groups.
    pub(crate) fn coalescing_delay_for(groups: usize, shortest: Duration) -> Duration {
        shortest.max(PAUSE_PER_GROUP * u32::try_from(groups).unwrap_or(u32::MAX))
    }

    /// Removes a deleted Raft group.
    pub fn remove(&self, group: GroupId) {
        self.lock().remove(group);
    }

    /// Removes the Raft groups that `exists` rejects.
    pub fn retain(&self, exists: impl Fn(GroupId) -> bool) {
        let mut table = self.lock();
        let removed: Vec<_> = table.groups.keys().copied().filter(|group| !exists(*group)).collect();
        removed.into_iter().for_each(|group| table.remove(group));
    }

    /// Subscribes to a counter that rises when a leader changes or `notify_subscribers` is called.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_name_each_raft_group_once_and_include_isolation() {
        let leaders = Leaders::default();
        let mut version = 0;
        (1..=3).for_each(|group| leaders.record(GroupId(group), Some(NodeId(1)), 1));
        assert_eq!(leaders.take_changes(&mut version).len(), 3);

        leaders.record(GroupId(1), Some(NodeId(1)), 1);
        leaders.record(GroupId(2), None, 2);
        leaders.record(GroupId(2), Some(NodeId(2)), 2);
        assert_eq!(leaders.take_changes(&mut version), [(GroupId(2), Leader { node: Some(NodeId(2)), epoch: 2 })]);

        leaders.set_isolated(&BTreeMap::from([(GroupId(3), 1)]));
        assert_eq!(leaders.take_changes(&mut version), [(GroupId(3), Leader { node: None, epoch: 1 })]);
        assert_eq!(leaders.led_by(NodeId(1)), [(GroupId(1), 1)]);

        leaders.set_isolated(&BTreeMap::new());
        leaders.retain(|group| group != GroupId(1));
        assert_eq!(leaders.take_changes(&mut version), [(GroupId(3), Leader { node: Some(NodeId(1)), epoch: 1 })]);
        assert_eq!(leaders.led_by(NodeId(1)), [(GroupId(3), 1)]);
    }
}

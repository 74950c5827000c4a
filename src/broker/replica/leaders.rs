//! The leader of each Raft group, as this node knows it from its own replicas and from other nodes' reports.
//!
//! A leader is *isolated* while it runs on this node and cannot reach a majority of its group's voters: it may have
//! been replaced.

use highwater_protocol::types::NodeId;
use highwater_raft::GroupId;
use parking_lot::{Mutex, MutexGuard};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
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
    groups: BTreeMap<GroupId, Leader>,
    /// The Raft groups that this node leads without reaching a majority, with their epochs.
    isolated: BTreeMap<GroupId, u64>,
}

impl LeaderTable {
    /// Iterates over the leaders as reported to others: an isolated leader counts as none.
    fn visible_leaders(&self) -> impl Iterator<Item = (GroupId, Leader)> {
        self.groups.iter().map(|(group, leader)| (*group, self.hide_leader_if_isolated(*group, *leader)))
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
        let known = table.groups.entry(group).or_default();
        if epoch > known.epoch || (epoch == known.epoch && known.node.is_none() && node.is_some()) {
            *known = Leader { node, epoch };
            drop(table);
            self.notify_subscribers();
        }
    }

    /// The leader of a Raft group, if one is known.
    pub fn get(&self, group: GroupId) -> Option<Leader> {
        let known = self.lock();
        known.groups.get(&group).map(|leader| known.hide_leader_if_isolated(group, *leader))
    }

    /// Returns the Raft groups that `node` leads, each with its epoch.
    pub fn led_by(&self, node: NodeId) -> Vec<(GroupId, u64)> {
        let led = |(group, leader): (GroupId, Leader)| (leader.node == Some(node)).then_some((group, leader.epoch));
        self.lock().visible_leaders().filter_map(led).collect()
    }

    /// Returns the leaders of all known groups.
    pub fn all(&self) -> BTreeMap<GroupId, Leader> {
        self.lock().visible_leaders().collect()
    }

    /// Sets the Raft groups, each with its epoch, that this node leads without reaching a majority. Clients are not
    /// directed here for them.
    pub fn set_isolated(&self, groups: &BTreeMap<GroupId, u64>) {
        let mut table = self.lock();
        if table.isolated != *groups {
            table.isolated.clone_from(groups);
            drop(table);
            self.notify_subscribers();
        }
    }

    /// Returns the groups last passed to [`Leaders::set_isolated`].
    pub fn isolated(&self) -> BTreeMap<GroupId, u64> {
        self.lock().isolated.clone()
    }

    /// Notifies subscribers although no leader has changed. Called when other data that is reported with this table
    /// changes: replica health.
    pub fn notify_subscribers(&self) {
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
        self.lock().groups.remove(&group);
    }

    /// Removes the Raft groups that `exists` rejects.
    pub fn retain(&self, exists: impl Fn(GroupId) -> bool) {
        self.lock().groups.retain(|group, _| exists(*group));
    }

    /// Subscribes to a counter that rises when a leader changes or `notify_subscribers` is called.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.changed.subscribe()
    }
}

//! Membership changes during a simulation: nodes are added, drained and removed, and replicas move, while the nemesis
//! injects its faults.
//!
//! A run has none of this unless its schedule has a [`MembershipSchedule`], and then draws no random number for it.

mod crashes;
mod layout;
mod operator;
mod roster;

pub(super) use crashes::{MoveCrashes, crash_at_move_steps};
pub(super) use operator::{finish_changes, request_changes};
pub(super) use roster::{Roster, retire_removed_nodes};

use crashes::{MOVE_STEPS, crash_point};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Smallest replication factor that survives the loss of a disk.
const DURABLE_REPLICAS: u32 = 3;

/// A kind of change that the operator may draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// A new node starts.
    Add,
    /// A node is drained.
    Drain,
    /// A node's drain or removal is undone.
    Undrain,
    /// A running node is removed.
    Remove,
    /// A node fails for good, and is then removed.
    RemoveDead,
    /// The replicas are spread evenly.
    Rebalance,
    /// A partition of the run's topic moves to random nodes.
    Move,
    /// The replication factor of the run's topic changes.
    ReplicationFactor,
    /// A partition starts to move, and all moves are cancelled a moment later.
    Cancel,
}

impl ChangeKind {
    /// Returns the coverage point that counts accepted changes of this kind.
    fn coverage_point(self) -> &'static str {
        match self {
            Self::Add => "node added",
            Self::Drain => "drain accepted",
            Self::Undrain => "undrain accepted",
            Self::Remove => "removal of a live node accepted",
            Self::RemoveDead => "removal of a dead node accepted",
            Self::Rebalance => "rebalance accepted",
            Self::Move => "move accepted",
            Self::ReplicationFactor => "replication factor change accepted",
            Self::Cancel => "running move cancelled",
        }
    }
}

/// The mix of membership changes in a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MembershipSchedule {
    /// The weight of each kind of change.
    pub changes: BTreeMap<ChangeKind, usize>,
    /// Range of the delay between two changes, in virtual milliseconds.
    pub pause_ms: (u64, u64),
    /// The first time that a move reaches a step, a node fails with a chance of 1 in this number; 0: never.
    pub crash_one_in: u64,
    /// Lowest number of replicas and of active nodes that is requested. Below three, no disk is damaged or lost.
    pub replicas_min: u32,
}

impl Default for MembershipSchedule {
    fn default() -> Self {
        let changes = [
            (ChangeKind::Add, 2),
            (ChangeKind::Drain, 1),
            (ChangeKind::Undrain, 1),
            (ChangeKind::Remove, 2),
            (ChangeKind::RemoveDead, 1),
            (ChangeKind::Rebalance, 1),
            (ChangeKind::Move, 2),
            (ChangeKind::ReplicationFactor, 1),
            (ChangeKind::Cancel, 2),
        ];
        Self { changes: changes.into(), pause_ms: (100, 2_000), crash_one_in: 2, replicas_min: DURABLE_REPLICAS }
    }
}

impl MembershipSchedule {
    /// Whether every Raft group keeps enough replicas to lose a disk.
    pub(super) fn survives_disk_loss(&self) -> bool {
        self.replicas_min >= DURABLE_REPLICAS
    }
}

/// Returns the coverage points that a set of runs with membership changes must reach.
pub(super) fn coverage_points() -> Vec<String> {
    let changes = MembershipSchedule::default().changes.into_keys().map(ChangeKind::coverage_point);
    let removals = [roster::SEED_REMOVED, operator::CONTROLLER_LEADER_REMOVED];
    changes.chain(removals).map(String::from).chain(MOVE_STEPS.map(crash_point)).collect()
}

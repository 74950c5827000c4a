//! The two sides of the health rule: the faults that are certainly in effect, and what nodes report.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The faults that certainly prevent replication. Faults that only may, such as packet loss, are not listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outages {
    /// Nodes whose process is dead or frozen.
    pub stopped: BTreeSet<u32>,
    /// Nodes whose disk completes no I/O.
    pub hung_disks: BTreeSet<u32>,
    /// Links `(from, to)` between nodes that drop all traffic.
    pub blocked_links: BTreeSet<(u32, u32)>,
}

/// A node's view of the cluster's health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthSample {
    /// Time of the request, in microseconds.
    pub requested_at: u64,
    /// Whether the node says that it cannot follow the cluster.
    pub may_be_stale: bool,
    /// The counts in the node's health report, which the status commands show.
    pub status: UnhealthyPartitions,
    /// The counts in the node's metrics.
    pub metrics: UnhealthyPartitions,
}

impl HealthSample {
    /// Whether the node reports no problem.
    pub fn is_healthy(&self) -> bool {
        !self.may_be_stale && self.status.total() == 0 && self.metrics.total() == 0
    }
}

/// Numbers of partitions that are not healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyPartitions {
    /// Partitions that cannot commit.
    pub unavailable: usize,
    /// Partitions that have a replica out of sync.
    pub under_replicated: usize,
}

impl UnhealthyPartitions {
    /// Returns the sum of both numbers.
    pub fn total(self) -> usize {
        self.unavailable + self.under_replicated
    }
}

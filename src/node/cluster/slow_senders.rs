//! Takes leaderships away from a node that sends too slowly to replicate its load.
//!
//! Such a node resigns, because a transfer would wait for the successor to catch up over the same link.
//!
//! **Invariant:** a leader resigns only in favour of nodes that have not been slow themselves. So if the load exceeds all
//! links, the leaders stay.

use super::leader_balancer::{broken_links, may_lead};
use crate::replicas::ReplicaManager;
use highwater_broker::controller::Controller;
use highwater_protocol::{api::ProblemCause, clock, types::NodeId};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The time in which other nodes can report that they are as slow.
const RESIGN_DELAY: Duration = Duration::from_secs(2);
/// The time for which a node gets no leaderships back. Without them its links are idle, and so appear to be fast.
const HOLD_TIME: Duration = Duration::from_secs(300);

/// The nodes that have recently reported slow links to several peers. A single slow link may be due to its receiver.
#[derive(Default)]
pub(super) struct SlowSenders {
    reported_at: BTreeMap<NodeId, Instant>,
    /// The time since which this node has been one of them.
    slow_since: Option<Instant>,
}

impl SlowSenders {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.reported_at.contains_key(&node)
    }

    /// Reads the nodes' reports, and resigns this node's leaderships where that helps.
    pub(super) fn update(&mut self, manager: &ReplicaManager, controller: &Controller, peers: &[NodeId]) {
        let is_slow = |node: &NodeId| {
            let problems = controller.replica_health().node_problems_of(*node).unwrap_or_default();
            problems.iter().filter(|problem| problem.cause == ProblemCause::SlowLink).count() > 1
        };
        let now = clock::now();
        self.reported_at.retain(|_, at| now < *at + HOLD_TIME);
        self.reported_at.extend(peers.iter().copied().filter(is_slow).map(|node| (node, now)));

        self.slow_since = is_slow(&controller.node()).then(|| self.slow_since.unwrap_or(now));
        if self.slow_since.is_some_and(|since| now >= since + RESIGN_DELAY) {
            self.resign(manager, controller, peers);
        }
    }

    fn resign(&self, manager: &ReplicaManager, controller: &Controller, peers: &[NodeId]) {
        let host = manager.host();
        let loaded = host.loaded_groups();
        for hosted in manager.hosted_replicas().values().filter(|hosted| loaded.contains(&hosted.raft.id())) {
            let members = hosted.raft.role().borrow().members.clone();
            let voters = || members.values().filter(|member| member.voter).map(|member| NodeId::from(member.node));
            let is_majority = |count: usize| 2 * count > voters().count();

            let is_fast = |node: &NodeId| !host.delays().has_slow_link_to((*node).into());
            let can_succeed = |node: &NodeId| {
                peers.contains(node)
                    && !self.contains(*node)
                    && may_lead(controller, *node)
                    && broken_links(controller, hosted, *node) <= broken_links(controller, hosted, controller.node())
            };
            if !is_majority(voters().filter(is_fast).count()) && is_majority(voters().filter(can_succeed).count()) {
                hosted.resign();
            }
        }
    }
}

//! Takes leaderships away from a node that sends or receives too slowly for its load.
//!
//! Such a node resigns, because a transfer would wait for the successor to catch up over the same link.
//!
//! **Invariant:** if the load exceeds all links, the leaders settle: a node resigns only while a majority is not slow,
//! and waits twice as long each time.

use super::leader_balancer::{broken_links, may_lead};
use crate::replicas::ReplicaManager;
use highwater_broker::controller::Controller;
use highwater_protocol::{api::ProblemCause, clock, types::NodeId};
use highwater_util::Backoff;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The time for which a node must be slow before it resigns. Other nodes can report meanwhile that they are as slow.
const RESIGN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), HOLD_TIME);
/// The time for which a node gets no leaderships back. Without them its links are idle, and so appear to be fast.
const HOLD_TIME: Duration = Duration::from_secs(300);
/// The time after a node's report in which no other node resigns in its favour.
const REPORT_LIFETIME: Duration = Duration::from_secs(10);

/// The nodes that have recently had slow links with several peers. A single slow link may be due to its other end.
#[derive(Default)]
pub(super) struct SlowLinks {
    /// The links that are slow now, in both directions.
    links: BTreeSet<(NodeId, NodeId)>,
    reported_at: BTreeMap<NodeId, Instant>,
    /// The start of this node's wait to resign.
    slow_since: Option<Instant>,
    resignations: u32,
}

impl SlowLinks {
    /// Reads the nodes' reports, and resigns this node's leaderships where that helps.
    pub(super) fn update(&mut self, manager: &ReplicaManager, controller: &Controller, peers: &[NodeId]) {
        let (now, this_node) = (clock::now(), controller.node());
        let live = || peers.iter().copied().chain([this_node]);
        let reported = live().filter_map(|node| controller.replica_health().node_problems_of(node)).flatten();
        self.links.clear();
        for problem in reported.filter(|problem| problem.cause == ProblemCause::SlowLink) {
            self.links.extend(problem.peer.into_iter().flat_map(|peer| [(problem.node, peer), (peer, problem.node)]));
        }
        let is_slow = |node: &NodeId| self.links.iter().filter(|(end, _)| end == node).count() > 1;

        // A link that breaks looks slow at first, so a node that was down starts anew.
        self.reported_at.retain(|node, at| now < *at + HOLD_TIME && live().any(|other| other == *node));
        self.reported_at.extend(live().filter(is_slow).map(|node| (node, now)));
        controller.replica_health().set_slow_links(self.reported_at.keys().copied().collect());
        if !self.reported_at.contains_key(&this_node) {
            self.resignations = 0;
        }

        self.slow_since = is_slow(&this_node).then(|| self.slow_since.unwrap_or(now));
        let is_due = self.slow_since.is_some_and(|since| now >= since + RESIGN_BACKOFF.delay(self.resignations));
        if is_due && self.resign(manager, controller, peers) {
            self.slow_since = None;
            self.resignations += 1;
        }
    }

    /// Returns whether any replica has resigned.
    fn resign(&self, manager: &ReplicaManager, controller: &Controller, peers: &[NodeId]) -> bool {
        let loaded = manager.host().loaded_groups();
        let mut raft_groups = 0_usize;
        for hosted in manager.hosted_replicas().values().filter(|hosted| loaded.contains(&hosted.raft.id())) {
            let role = hosted.raft.role().borrow().clone();
            let voters = || role.members.values().filter(|member| member.voter).map(|member| NodeId::from(member.node));
            let is_majority = |count: usize| 2 * count > voters().count();

            let is_reached_fast = |node: &NodeId| !self.links.contains(&(controller.node(), *node));
            let is_better = |node: &NodeId| {
                peers.contains(node)
                    && self.reported_at.get(node).is_none_or(|at| at.elapsed() > REPORT_LIFETIME)
                    && broken_links(controller, hosted, *node) <= broken_links(controller, hosted, controller.node())
            };
            if role.leading
                && !is_majority(voters().filter(is_reached_fast).count())
                && is_majority(voters().filter(is_better).count())
                && voters().filter(is_better).any(|node| may_lead(controller, node))
            {
                hosted.resign();
                raft_groups += 1;
            }
        }

        if raft_groups > 0 {
            tracing::warn!(
                raft_groups,
                "links are too slow for the load; giving up leaderships for {} minutes",
                HOLD_TIME.as_secs() / 60
            );
        }
        raft_groups > 0
    }
}

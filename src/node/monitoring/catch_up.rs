//! What this node has to copy from its peers: the replicas that its readiness waits for, and the progress of a rebuild.
//!
//! **Invariant:** readiness waits only for replicas that were behind when the node started. Later lag and later
//! replacements do not count, since they can affect all nodes at once; nor do the replicas that a move adds.
//! **Invariant:** a replica that cannot catch up, however long the node waits, does not keep the node unready.

use super::progress::ProgressMeter;
use crate::{
    replicas::ReplicaManager,
    startup::Startup,
    sweep::{self, MatchingGroups},
};
use highwater_broker::{
    controller::{
        Controller, ReplicaProblem,
        machine::{Metadata, Placement, ReplicaState},
    },
    health::ClusterHealth,
    peer::usage::{Scope, fetch_facts},
};
use highwater_protocol::{api::TaskProgress, clock, types::NodeId};
use highwater_raft::GroupId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Shortest interval between two samples of the replicas' sizes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a starting node stops waiting to hear from a peer whether it lags. A peer that is alive has dialled
/// it again by then.
const PEER_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a replica must be unable to catch up before readiness disregards it: longer than an election or the
/// restart of a peer.
const BLOCKED_MIN: Duration = Duration::from_secs(30);

/// Runs for as long as the node does, from the moment that it serves.
pub(crate) async fn run(node: Startup) {
    tokio::join!(await_replicas(&node), measure_rebuilds(&node));
}

/// Returns the Raft groups whose replica on this node is being replaced, is not open yet, or lags.
pub(crate) fn replicas_behind(manager: &ReplicaManager, controller: &Controller) -> BTreeSet<GroupId> {
    let this_node = controller.node();
    let reports = controller.replica_health();
    let is_behind = |group: GroupId, placement: &Placement, state: ReplicaState| match state {
        ReplicaState::Voter if placement.size() > 1 => {
            let problem = reports.problem_of(this_node, group);
            (!manager.is_hosted(group) && problem != Some(ReplicaProblem::Failed))
                || reports.lagging_followers(group).iter().any(|follower| follower.node == this_node)
        }
        _ => is_being_replaced(placement, this_node),
    };

    let metadata = controller.metadata();
    let mut behind = BTreeSet::new();
    for (group, placement, replica) in metadata.hosted_by(this_node) {
        behind.extend((!placement.is_offline() && is_behind(group, placement, replica.state)).then_some(group));
    }
    behind
}

/// Whether `node` has lost its replica of a Raft group, and the replacement does not vote yet.
fn is_being_replaced(placement: &Placement, node: NodeId) -> bool {
    let state = placement.hosted_by(node).map(|replica| replica.state);
    matches!(state, Some(ReplicaState::Faulty | ReplicaState::Learner | ReplicaState::CaughtUp))
        && !placement.is_joining(node)
        && !placement.is_leaving(node)
        && !placement.is_offline()
}

/// Publishes the number of replicas that readiness waits for, until all have caught up.
async fn await_replicas(node: &Startup) {
    let controller = &node.controller;
    let this_node = controller.node();
    let reports = controller.replica_health();
    let pause = || {
        tokio::time::sleep_until(
            node.controller.background().tick_after(sweep::pause_after(node.manager.hosted_count() / 4, POLL_INTERVAL)),
        )
    };

    let reports_due = clock::now() + PEER_REPORT_TIMEOUT;
    let is_informed = || {
        let metadata = controller.metadata();
        let all_reported = reports.have_all_reported(this_node, metadata.nodes.keys().copied());
        reports.has_started(this_node)
            && controller.has_caught_up(&metadata)
            && (all_reported || clock::now() >= reports_due)
    };
    while !is_informed() {
        pause().await;
    }

    // Each awaited replica, with the last time at which it could catch up.
    let mut awaited = BTreeMap::new();
    loop {
        let now = clock::now();
        let behind = replicas_behind(&node.manager, controller);
        awaited.retain(|group, _| behind.contains(group));
        if reports.awaited_replicas() != Some(0) {
            for group in behind {
                awaited.entry(group).or_insert(now);
            }
        }

        let health = ClusterHealth::new(controller, &*node.peer_client);
        let lost: Vec<_> = health.damage().into_iter().filter(|range| range.is_lost).map(|range| range.group).collect();
        for (group, unblocked_at) in &mut awaited {
            if health.group(*group).is_some_and(|group| group.state.can_commit())
                && reports.problem_of(this_node, *group) != Some(ReplicaProblem::Failed)
                && !lost.contains(&group.0)
            {
                *unblocked_at = now;
            }
        }

        reports
            .set_awaited_replicas(awaited.values().filter(|unblocked_at| now < **unblocked_at + BLOCKED_MIN).count());
        if awaited.is_empty() {
            return;
        }
        pause().await;
    }
}

/// Publishes the progress of the replacements on this node, whenever there are any.
async fn measure_rebuilds(node: &Startup) {
    let controller = &node.controller;
    let publish = |progress: Option<TaskProgress>| {
        controller.replica_health().edit_storage(controller.node(), |report| report.rebuild = progress);
    };
    let mut replacing = MatchingGroups::new(|placement| {
        placement.replicas.iter().any(|it| !matches!(it.state, ReplicaState::Voter | ReplicaState::Observer))
    });

    let mut rebuild: Option<Rebuild> = None;
    let mut versions = controller.watch_metadata_version();
    publish(None);
    loop {
        versions.mark_unchanged();
        let metadata = controller.metadata();
        let mut groups = replacing.update(&metadata).clone();
        groups.retain(|group| is_being_replaced(&metadata.groups[group], controller.node()));

        if groups.is_empty() {
            if let Some(ended) = rebuild.take() {
                tracing::info!(replicas = ended.sizes.len(), bytes = ended.total_bytes(), "rebuild ended");
                publish(None);
                controller.leaders().notify_subscribers();
            }
            drop(metadata);
            if versions.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(controller.leaders().coalescing_delay(Duration::ZERO)).await;
        } else {
            let is_new = rebuild.is_none();
            let progress = rebuild.get_or_insert_default().measure(node, &metadata, &groups).await;
            publish(Some(progress));
            if is_new {
                tracing::info!(replicas = groups.len(), bytes = progress.bytes, "rebuilding replicas from peers");
                controller.leaders().notify_subscribers();
            }
        }
        tokio::time::sleep_until(
            node.controller.background().tick_after(sweep::pause_after(node.manager.hosted_count(), SAMPLE_INTERVAL)),
        )
        .await;
    }
}

/// A period in which this node has replacements.
#[derive(Default)]
struct Rebuild {
    /// The last known size of each Raft group and of its copy here, including the groups that are done.
    sizes: BTreeMap<GroupId, (u64, u64)>,
    meter: ProgressMeter,
}

impl Rebuild {
    fn total_bytes(&self) -> u64 {
        self.sizes.values().map(|(size, _)| size).sum()
    }

    async fn measure(&mut self, node: &Startup, metadata: &Metadata, groups: &BTreeSet<GroupId>) -> TaskProgress {
        let this_node = node.controller.node();
        let facts = fetch_facts(&node.controller, &*node.peer_client, Scope::All).await;

        let mut bytes_left = 0;
        for group in groups {
            let (size, copied) = self.sizes.entry(*group).or_default();
            let placement = &metadata.groups[group];
            // A node that has not responded leaves the previous figure in place.
            let voters = placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Voter);
            *size = voters.filter_map(|it| facts.replica_bytes.get(&(*group, it.node)).copied()).max().unwrap_or(*size);
            *copied = match placement.hosted_by(this_node).map(|replica| replica.state) {
                Some(ReplicaState::Learner) => *facts.replica_bytes.get(&(*group, this_node)).unwrap_or(copied),
                Some(ReplicaState::CaughtUp) => *size,
                _ => 0,
            };
            bytes_left += size.saturating_sub(*copied);
        }
        self.meter.update(clock::now(), self.total_bytes() - bytes_left, bytes_left)
    }
}

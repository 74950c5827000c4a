//! Leader balancing: spreads leaderships over the nodes while the cluster is stable, and hands them over before a node
//! shuts down, while its disk is full or slow, while one of its links is broken or its certificate has expired, and
//! while it is drained or removed.

use super::slow_links::SlowLinks;
use crate::{
    replicas::{HostedReplica, ReplicaManager},
    sweep::Sweep,
};
use futures_util::stream::{self, StreamExt as _};
use highwater_broker::{
    controller::{
        Controller,
        machine::{Replica, ReplicaState},
        placement::{self, LeaderMove},
    },
    runtime::PeerClient,
};
use highwater_protocol::{api::ProblemCause, clock, limits, types::NodeId};
use highwater_raft::{
    GroupId, ReplicaId,
    group::{Member, TransferError},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Maximum lag, in entries, of a voter that may take over leadership.
const LAG_ENTRIES_MAX: u64 = 64;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which no node must have joined, left or restarted before leaders move back to their preferred nodes.
const REBALANCE_DELAY: Duration = Duration::from_secs(5);
/// The commit time above which leaders are not moved for balance: a transfer stops writes for three commits.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(1);
/// The commit time above which a transfer mostly waits, and releases up to 0.1.3 may not finish their elections.
const SLOW_COMMIT: Duration = Duration::from_millis(200);
/// The transfers that a stopping node then starts together. They share their syncs.
const SLOW_TRANSFERS_AT_ONCE: usize = 512;
/// A node with many replicas moves one leadership per poll for each this many, so that balancing takes no longer.
const REPLICAS_PER_MOVE: usize = 500;

/// Moves this node's leaderships to where they belong, for as long as the node runs.
pub(crate) async fn run(manager: &ReplicaManager, controller: &Controller, peer_client: &dyn PeerClient) {
    let mut liveness = BTreeMap::new();
    let mut stable_since = clock::now();
    let mut sweep = Sweep::default();
    let mut slow_links = SlowLinks::default();
    let mut slow_disks = BTreeMap::new();
    let round = async || {
        let peers = peer_client.live_peers();
        slow_links.update(manager, controller, &peers);

        // Near the threshold, nodes judge a disk differently. One that finds its own slow would return a leadership.
        let reports_slow_disk =
            |node: &&NodeId| controller.replica_health().has_node_problem(**node, ProblemCause::SlowDisk);
        slow_disks.extend(peers.iter().filter(reports_slow_disk).map(|node| (*node, clock::now())));
        slow_disks.retain(|_, reported_at| reported_at.elapsed() < REBALANCE_DELAY);

        let current_liveness = manager.liveness_snapshot();
        if current_liveness != liveness {
            liveness = current_liveness;
            stable_since = clock::now();
        }

        let has_expired =
            controller.replica_health().has_node_problem(controller.node(), ProblemCause::ExpiredCertificate);
        if has_expired || !controller.metadata().is_active(controller.node()) {
            return transfer_where_possible(manager, controller, &peers).await;
        }
        if stable_since.elapsed() < REBALANCE_DELAY {
            return Ok(());
        }
        let moves_max = limits::TRANSFERS_AT_ONCE.max(manager.partitions().all().len() / REPLICAS_PER_MOVE);
        let has_broken_link = has_broken_link(controller);
        let metadata = controller.metadata();
        let is_preferred = |hosted: &HostedReplica| {
            let placement = metadata.groups.get(&hosted.raft.id());
            placement.is_some_and(|placement| placement.preferred_leader() == Some(controller.node()))
        };
        let hosted =
            manager.sweep(&mut sweep, [], |hosted| hosted.is_leading() && (has_broken_link || !is_preferred(hosted)));
        let bypassed = bypass_broken_links(controller, &hosted, &peers).await;
        let commit_time = manager.host().delays().commit_time(|node| may_lead(controller, node.into()));
        let is_target = |node: &NodeId| {
            let is_older_release = controller.replica_health().node_problems_of(*node).is_none();
            !controller.replica_health().had_slow_links(*node)
                && !slow_disks.contains_key(node)
                && commit_time <= if is_older_release { SLOW_COMMIT } else { COMMIT_TIME_MAX }
        };
        balance(controller, &hosted, &Vec::from_iter(peers.into_iter().filter(is_target)), moves_max).await?;
        bypassed
    };
    controller.background().periodic("transfer leaderships", POLL_INTERVAL, round).await;
}

/// Whether this node's link to any other is broken.
fn has_broken_link(controller: &Controller) -> bool {
    let reports = controller.replica_health();
    controller.metadata().nodes.keys().any(|other| reports.is_link_broken(controller.node(), *other))
}

/// Counts the members of a Raft group to which `node` has no working link.
pub(super) fn broken_links(controller: &Controller, hosted: &HostedReplica, node: NodeId) -> usize {
    let role = hosted.raft.role();
    let is_broken = |member: &&Member| controller.replica_health().is_link_broken(node, member.node.into());
    role.borrow().members.values().filter(is_broken).count()
}

/// The same for another member; `None` if it runs an older release, which does not report its links.
fn reported_broken_links(controller: &Controller, hosted: &HostedReplica, replica: ReplicaId) -> Option<usize> {
    let node = hosted.raft.role().borrow().members.get(&replica)?.node.into();
    controller.replica_health().node_problems_of(node).map(|_| broken_links(controller, hosted, node))
}

/// Transfers each leadership to a voter that reaches more members than this node does, if there is one.
async fn bypass_broken_links(
    controller: &Controller,
    hosted: &BTreeMap<GroupId, HostedReplica>,
    peers: &[NodeId],
) -> Result<(), String> {
    if !has_broken_link(controller) {
        return Ok(());
    }

    let mut transfers = Vec::new();
    for hosted in hosted.values().filter(|hosted| hosted.raft.role().borrow().ready) {
        let own = broken_links(controller, hosted, controller.node());
        let is_better =
            |id: &ReplicaId| reported_broken_links(controller, hosted, *id).is_some_and(|links| links < own);
        let target =
            successors(hosted, controller, peers).into_iter().find(|id| is_better(id) && is_caught_up(hosted, *id));
        transfers.extend(target.map(|target| (hosted.clone(), target)));
    }
    transfer_each(transfers, limits::TRANSFERS_AT_ONCE).await
}

/// Tries all transfers, `at_once` at a time, and returns the first error.
async fn transfer_each(
    transfers: impl IntoIterator<Item = (HostedReplica, ReplicaId)>,
    at_once: usize,
) -> Result<(), String> {
    let transfer_one = async |(hosted, target): (HostedReplica, ReplicaId)| {
        transfer(&hosted, target).await.map_err(|error| format!("{}: {error}", hosted.raft.log().name()))
    };
    stream::iter(transfers)
        .map(transfer_one)
        .buffer_unordered(at_once)
        .fold(Ok(()), async |all, one| all.and(one))
        .await
}

/// Transfers leaderships of this node to their Raft groups' preferred leaders, except in groups that are moving.
async fn balance(
    controller: &Controller,
    hosted: &BTreeMap<GroupId, HostedReplica>,
    peers: &[NodeId],
    moves_max: usize,
) -> Result<(), String> {
    let this_node = controller.node();
    let alive: BTreeSet<NodeId> = peers.iter().copied().chain([this_node]).collect();
    let leaders = hosted.keys().filter_map(|group| Some((*group, controller.leaders().get(*group)?.node?))).collect();
    let metadata = controller.metadata();

    let moves = placement::plan_leader_moves(&metadata, &leaders, &alive, usize::MAX);
    let is_settled = |group: GroupId| metadata.groups.get(&group).is_some_and(|it| it.reassignment.is_none());
    let is_allowed = |leader_move: &LeaderMove| {
        leader_move.from == this_node
            && is_settled(leader_move.group)
            && may_lead(controller, leader_move.to)
            && hosted.get(&leader_move.group).is_some_and(|hosted| {
                broken_links(controller, hosted, leader_move.to) <= broken_links(controller, hosted, this_node)
            })
    };
    let own_moves = moves.into_iter().filter(is_allowed).take(moves_max);

    let transfers = own_moves.filter_map(|leader_move| {
        let (hosted, placement) = hosted.get(&leader_move.group).zip(metadata.groups.get(&leader_move.group))?;
        let is_voter = |replica: &&Replica| replica.node == leader_move.to && replica.state == ReplicaState::Voter;
        let target = placement.replicas.iter().find(is_voter)?;
        is_caught_up(hosted, target.id).then(|| (hosted.clone(), target.id))
    });
    transfer_each(transfers, 1).await
}

/// Transfers all leaderships of this node to other voters, before it stops at `deadline`.
pub(crate) async fn transfer_all(
    manager: &ReplicaManager,
    controller: &Controller,
    peers: &[NodeId],
    deadline: Instant,
) {
    controller.replica_health().set_shutting_down(controller.node(), true);
    controller.leaders().notify_subscribers();

    let (at_once, deadline) = match manager.host().delays().commit_time(|_| true) > SLOW_COMMIT {
        true => (SLOW_TRANSFERS_AT_ONCE, deadline),
        // The other half is for requests in flight and for closing the replicas, whose remaining leaders ask for
        // elections.
        false => (limits::TRANSFERS_AT_ONCE, deadline - deadline.saturating_duration_since(clock::now()) / 2),
    };
    for chunk in led_replicas(manager).chunks(at_once) {
        let transfers = chunk.iter().map(|hosted| {
            let candidates = successors(hosted, controller, peers);
            let target = candidates.iter().find(|id| is_caught_up(hosted, **id)).or(candidates.first()).copied();
            async move {
                // The leases are logged even without a successor: they then outlive a restart of this node.
                if let Some(handle) = &hosted.handle {
                    handle.hand_over_queues().await;
                }
                hosted.raft.transfer(target?).await.ok()
            }
        });

        // A transfer that fails costs the others an election, not data.
        if tokio::time::timeout_at(deadline, futures_util::future::join_all(transfers)).await.is_err() {
            return;
        }
    }
}

/// Transfers each leadership of this node for which a voter that may lead has caught up. The others stay.
pub(crate) async fn transfer_where_possible(
    manager: &ReplicaManager,
    controller: &Controller,
    peers: &[NodeId],
) -> Result<(), String> {
    let this_node = controller.node();
    let must_leave = controller.replica_health().is_disk_full(this_node) || !controller.metadata().is_active(this_node);
    let led = led_replicas(manager).into_iter().filter(|hosted| hosted.raft.role().borrow().ready);
    let transfers = led.filter_map(|hosted| {
        // A node with worse links, or of an older release, would return the leadership of one that is only slow.
        let own = broken_links(controller, &hosted, this_node);
        let keeps_it =
            |id| must_leave || reported_broken_links(controller, &hosted, id).is_some_and(|links| links <= own);
        let target = successors(&hosted, controller, peers)
            .into_iter()
            .find(|id| keeps_it(*id) && is_caught_up(&hosted, *id))?;
        Some((hosted, target))
    });
    transfer_each(transfers, limits::TRANSFERS_AT_ONCE).await
}

/// Returns the replicas that lead, the loaded ones first: clients use those, and time may not suffice for all.
fn led_replicas(manager: &ReplicaManager) -> Vec<HostedReplica> {
    let loaded = manager.host().loaded_groups();
    let mut led: Vec<_> = manager.hosted_replicas().into_values().collect();
    led.retain(|hosted| hosted.raft.role().borrow().leading);
    led.sort_by_key(|hosted| !loaded.contains(&hosted.raft.id()));
    led
}

/// Whether leaderships may be transferred to a node.
pub(crate) fn may_lead(controller: &Controller, node: NodeId) -> bool {
    let health = controller.replica_health();
    !health.is_shutting_down(node)
        && !health.is_disk_full(node)
        && !health.has_slow_disk(node)
        && !health.has_node_problem(node, ProblemCause::ExpiredCertificate)
        && controller.metadata().is_active(node)
}

/// Returns the other voters that may take over leadership. Their order differs between Raft groups, which spreads the
/// leaderships of one node over the others. Nodes with slow links come last.
fn successors(hosted: &HostedReplica, controller: &Controller, peers: &[NodeId]) -> Vec<ReplicaId> {
    let members = hosted.raft.role().borrow().members.clone();
    let metadata = controller.metadata();
    let is_leaving = |node| metadata.groups.get(&hosted.raft.id()).is_some_and(|placement| placement.is_leaving(node));
    let eligible = members.into_iter().filter(|(id, member)| {
        let node = member.node.into();
        member.voter
            && *id != hosted.replica
            && peers.contains(&node)
            && may_lead(controller, node)
            && !is_leaving(node)
    });

    let mut successors: Vec<_> = eligible.collect();
    let first = hosted.raft.id().0.checked_rem(successors.len() as u64).unwrap_or(0);
    successors.rotate_left(usize::try_from(first).unwrap_or(0));
    successors.sort_by_key(|(_, member)| controller.replica_health().had_slow_links(member.node.into()));
    successors.into_iter().map(|(id, _)| id).collect()
}

/// Whether a replica is close enough to take over. Otherwise the group would have no leader until the transfer timed out.
fn is_caught_up(hosted: &HostedReplica, replica: ReplicaId) -> bool {
    let last = hosted.raft.log().last().map_or(0, |last| last.index);
    let matched = hosted.raft.progress().and_then(|progress| *progress.get(&replica)?);
    matched.is_some_and(|matched| matched.index + LAG_ENTRIES_MAX >= last)
}

/// Transfers leadership, together with the state of a partition's queues.
pub(crate) async fn transfer(hosted: &HostedReplica, target: ReplicaId) -> Result<(), TransferError> {
    match &hosted.handle {
        Some(handle) => handle.transfer_leadership(target).await,
        None => hosted.raft.transfer(target).await,
    }
}

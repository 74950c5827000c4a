//! The tasks that maintain the Raft groups that this node leads: their members, the balance of leaderships, and the
//! notifications to leaders that have lost their majority.

use super::{leader_balancer, member_changes};
use crate::{
    replicas::{HostedReplica, ReplicaManager},
    sweep::{MatchingGroups, Sweep},
};
use highwater_broker::{
    controller::{
        Controller,
        machine::{GroupPurpose, Placement},
    },
    runtime::PeerClient,
};
use highwater_protocol::api::NodeState;
use highwater_raft::{
    GroupId,
    transport::detector::{State, Suspicion},
};
use highwater_util::Bug;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains the Raft groups that this node leads, for as long as the node runs.
pub(crate) async fn run(manager: ReplicaManager, controller: Controller, peer_client: Arc<dyn PeerClient>) {
    tokio::join!(
        member_changes::run(&manager, &controller, &*peer_client),
        leader_balancer::run(&manager, &controller, &*peer_client),
        watch_offline_partitions(&manager, &controller),
        watch_isolation(&manager, &controller)
    );
}

/// Notifies this node's leaders whether they can reach a majority of their voters. An isolated leader may have been
/// replaced, so its clients must find the new one. So must those of a leader whose disk is stalled, if the other voters
/// can elect one.
async fn watch_isolation(manager: &ReplicaManager, controller: &Controller) {
    let false = Bug::CutLeaderKept.is_injected() else { return };

    let mut liveness = manager.host().liveness();
    // This task may have been restarted: leaders that it marked as isolated must still be notified when the majority
    // is back.
    let mut isolated = controller.leaders().isolated();
    let mut sweep = Sweep::default();
    let mut previous_view = None;
    loop {
        // The timeout catches changes of roles and members, which send no notification here.
        if let Ok(Err(_)) =
            tokio::time::timeout_at(controller.background().tick_after(POLL_INTERVAL), liveness.changed()).await
        {
            return;
        }

        let peers = liveness.borrow_and_update().clone();
        let has_stalled_disk = controller.replica_health().fault_of(controller.node()) == Some(NodeState::DiskStalled);

        let view = Some((peers.clone(), has_stalled_disk));
        let has_silent_peer = peers.values().any(|peer| peer.state == State::Suspected(Suspicion::Silent));
        if !has_silent_peer && !has_stalled_disk && isolated.is_empty() {
            previous_view = None;
            continue;
        }
        let hosted = match previous_view == view {
            true => manager.sweep(&mut sweep, isolated.keys().copied(), HostedReplica::is_leading),
            false => manager.hosted_replicas(),
        };
        previous_view = view;

        let isolated_term = |(group, hosted): (&GroupId, &HostedReplica)| {
            let role = hosted.raft.role();
            let role = role.borrow();
            let mut voters = 0;
            let mut silent = 0;
            let mut healthy_peers = 0;
            for member in role.members.values().filter(|member| member.voter) {
                voters += 1;
                let state = peers.get(&member.node).map(|peer| peer.state);
                silent += usize::from(state == Some(State::Suspected(Suspicion::Silent)));
                healthy_peers += usize::from(state == Some(State::Alive));
            }
            let is_replaceable = has_stalled_disk && 2 * healthy_peers > voters;
            (role.leading && (2 * silent >= voters || is_replaceable)).then_some((*group, role.term))
        };
        let now_isolated: BTreeMap<GroupId, u64> = hosted.iter().filter_map(isolated_term).collect();

        for (group, term) in isolated.iter().filter(|(group, term)| now_isolated.get(group) != Some(term)) {
            hosted.get(group).into_iter().for_each(|hosted| hosted.replica_handle.set_isolated(*term, false));
        }
        for (group, term) in now_isolated.iter().filter(|(group, term)| isolated.get(group) != Some(term)) {
            tracing::info!(
                raft_group = %manager.name_of(*group),
                term,
                "Raft leader cannot reach a majority; clients are told to find another leader"
            );
            hosted[group].replica_handle.set_isolated(*term, true);
        }
        // Followers of an older release keep a leader whose heartbeats arrive, even if its entries do not.
        if peers.keys().any(|peer| manager.host().delays().lacks_data_lane(*peer)) {
            now_isolated.keys().for_each(|group| hosted[group].resign());
        }
        controller.leaders().set_isolated(&now_isolated);
        isolated = now_isolated;
    }
}

/// Notifies the leader of each offline partition (a majority of its replicas is damaged or lost) whether a quorum still
/// responds. Without a quorum the leader keeps its role, as no other can be elected, and its clients would wait in
/// vain. The check can last a whole quorum timeout, so the partitions are checked concurrently.
async fn watch_offline_partitions(manager: &ReplicaManager, controller: &Controller) {
    // This task may have been restarted, so any leader may already be marked as having lost its quorum.
    let mut checked: BTreeSet<_> = manager.hosted_replicas().into_keys().collect();
    let mut offline_groups = MatchingGroups::new(Placement::is_offline);
    let round = async || {
        let metadata = controller.metadata();
        let offline = offline_groups.update(&metadata).clone();
        let led_partition = |group: &GroupId| {
            let GroupPurpose::Partition(partition) = metadata.groups.get(group)?.purpose else { return None };
            let raft = manager.hosted_replica(*group)?.raft;
            let handle = manager.partitions().find(partition).filter(|_| raft.role().borrow().leading)?;
            Some((handle, raft))
        };

        // These partitions are no longer offline: their damaged or lost replicas are replaced or back.
        for (handle, _) in checked.difference(&offline).filter_map(led_partition) {
            handle.set_quorum_lost(false);
        }

        let checks = offline.iter().filter_map(led_partition);
        let checks = checks.map(|(handle, raft)| async move { handle.set_quorum_lost(raft.barrier().await.is_err()) });
        futures_util::future::join_all(checks).await;
        checked = offline;
    };
    controller.background().periodic("check offline partitions", POLL_INTERVAL, round).await;
}

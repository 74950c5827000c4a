//! Raft membership: each leader makes its group's members match the metadata, and makes replacements for lost replicas
//! voters.

use super::{
    leader_balancer,
    replicas::{Hosted, ReplicaManager},
};
use crate::{
    clock,
    controller::{
        Controller,
        machine::{Command, Placement, Purpose, Replica, ReplicaCaughtUp, ReplicaState, Swapped},
    },
    runtime::PeerClient,
};
use highwater_raft::{
    GroupId, ReplicaId,
    group::{ChangeError, Role},
    transport::detector::{State, Suspicion},
};
use highwater_util::Bug;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const EVERY: Duration = Duration::from_millis(500);
/// The time for which no node must have joined, left or restarted before leaders move back to their preferred nodes.
const SETTLED: Duration = Duration::from_secs(5);
const EXECUTE: Duration = Duration::from_secs(5);
/// Maximum lag, in entries, of a learner that counts as caught up: the missing entries fit into one append.
const BEHIND_MAX: u64 = 64;

/// Maintains the Raft groups that this node leads, for as long as the node runs.
pub(super) async fn run(manager: ReplicaManager, controller: Controller, peer_client: Arc<dyn PeerClient>) {
    tokio::join!(
        lead(&manager, &controller, peer_client),
        watch_offline(&manager, &controller),
        watch_hearing(&manager, &controller)
    );
}

/// Notifies this node's leaders whether they can reach a majority of their voters. An isolated leader may have been
/// replaced, so its readers must find the new one.
async fn watch_hearing(manager: &ReplicaManager, controller: &Controller) {
    let false = Bug::CutLeaderKept.is_injected() else { return };

    let mut lives = manager.liveness();
    // This task may have been restarted: leaders that it marked as isolated must still be notified when the majority
    // is back.
    let mut deaf = controller.leaders().doubted();
    loop {
        // The timeout catches changes of roles and members, which send no notification here.
        if let Ok(Err(_)) = tokio::time::timeout(EVERY, lives.changed()).await {
            return;
        }

        let suspected: BTreeSet<_> = {
            let lives = lives.borrow_and_update();
            lives
                .iter()
                .filter(|(_, life)| life.state == State::Suspected(Suspicion::Silent))
                .map(|(node, _)| *node)
                .collect()
        };

        let hosted = manager.all();
        let is_deaf = |(group, hosted): (&GroupId, &Hosted)| {
            let role = hosted.raft.role();
            let role = role.borrow();
            let mut voters = 0;
            let mut silent = 0;
            for member in role.members.values().filter(|member| member.voter) {
                voters += 1;
                silent += usize::from(suspected.contains(&member.node));
            }
            (role.leading && 2 * silent >= voters).then_some((*group, role.term))
        };
        let now_deaf: BTreeMap<GroupId, u64> = hosted.iter().filter_map(is_deaf).collect();

        for (group, term) in deaf.iter().filter(|(group, term)| now_deaf.get(group) != Some(term)) {
            hosted.get(group).into_iter().for_each(|hosted| hosted.replica_handle.deaf(*term, false));
        }
        for (group, term) in now_deaf.iter().filter(|(group, term)| deaf.get(group) != Some(term)) {
            tracing::info!(
                group = group.0,
                term,
                "Raft leader cannot reach a majority; readers are told to find another leader"
            );
            hosted[group].replica_handle.deaf(*term, true);
        }
        controller.leaders().doubt(&now_deaf);
        deaf = now_deaf;
    }
}

async fn lead(manager: &ReplicaManager, controller: &Controller, peer_client: Arc<dyn PeerClient>) {
    let mut lives = BTreeMap::new();
    let mut since = clock::now();
    loop {
        tokio::time::sleep(EVERY).await;

        let metadata = controller.metadata();
        let hosted = manager.all();
        for (group, hosted) in &hosted {
            let Some(placement) = metadata.groups.get(group) else { continue };
            let role = hosted.raft.role().borrow().clone();
            if role.leading
                && role.ready
                && let Err(error) = attend(controller, *group, hosted, placement, &role).await
            {
                tracing::debug!(group = group.0, %error, "failed to change Raft membership; retrying");
            }
        }

        let now_lives = manager.lives();
        if now_lives != lives {
            lives = now_lives;
            since = clock::now();
        } else if since.elapsed() >= SETTLED {
            leader_balancer::balance(controller, &hosted, &peer_client.others()).await;
        }
    }
}

/// Notifies the leader of each offline partition (a majority of its replicas is damaged or lost) whether a quorum still
/// responds. Without a quorum the leader keeps its role, as no other can be elected, and its clients would wait in
/// vain. The check can last a whole quorum timeout, so the partitions are checked concurrently.
async fn watch_offline(manager: &ReplicaManager, controller: &Controller) {
    // This task may have been restarted, so any leader may already be marked as having lost its quorum.
    let mut asked: BTreeSet<_> = manager.all().into_keys().collect();
    loop {
        tokio::time::sleep(EVERY).await;
        let hosted = manager.all();
        let metadata = controller.metadata();
        let offline: BTreeSet<GroupId> =
            metadata.groups.iter().filter(|(_, placement)| placement.is_offline()).map(|(group, _)| *group).collect();
        let led = |group: &GroupId| {
            let Purpose::Partition(partition) = metadata.groups.get(group)?.purpose else { return None };
            let raft = hosted.get(group)?.raft.clone();
            let handle = manager.partitions().find(partition).filter(|_| raft.role().borrow().leading)?;
            Some((handle, raft))
        };

        // These partitions are no longer offline: their damaged or lost replicas are replaced or back.
        for (handle, _) in asked.difference(&offline).filter_map(led) {
            handle.strand(false);
        }

        let answers = offline.iter().filter_map(led);
        let answers = answers.map(|(handle, raft)| async move { handle.strand(raft.barrier().await.is_err()) });
        futures_util::future::join_all(answers).await;
        asked = offline;
    }
}

async fn attend(
    controller: &Controller,
    group: GroupId,
    hosted: &Hosted,
    placement: &Placement,
    role: &Role,
) -> Result<(), ChangeError> {
    let actual: BTreeSet<ReplicaId> =
        role.members.iter().filter(|(_, member)| member.voter).map(|(id, _)| *id).collect();
    for replica in placement.members_wanted() {
        if !role.members.contains_key(&replica.id) {
            return hosted.raft.add_learner(replica.id, replica.node.into()).await;
        }
    }

    let last = hosted.raft.log().last().map_or(0, |last| last.index);
    let progress = hosted.raft.progress().unwrap_or_default();
    for replica in placement.replicas.iter().filter(|replica| replica.state == ReplicaState::Learner) {
        let matching = progress.get(&replica.id).copied().flatten();
        if matching.is_some_and(|matching| matching.index + BEHIND_MAX >= last) {
            say(controller, Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica: replica.id })).await;
        }
    }

    let wanted = placement.voters_wanted(&actual);
    if wanted != actual && wanted.iter().all(|id| role.members.contains_key(id)) {
        return hosted.raft.set_voters(wanted, true).await;
    }

    let is_news = |replica: &Replica| match replica.state {
        ReplicaState::Ready => actual.contains(&replica.id),
        ReplicaState::Dying => !actual.contains(&replica.id),
        ReplicaState::Voter | ReplicaState::Learner | ReplicaState::Observer => false,
    };
    // An uncommitted membership change may be undone by another leader.
    let is_decided = hosted.raft.log().applied().is_some_and(|applied| applied.index >= role.members_at);
    if is_decided && placement.replicas.iter().any(is_news) {
        highwater_raft::observe::reached("learner swap committed");
        if placement.is_offline() {
            highwater_raft::observe::reached("group that seemed lost has a quorum");
        }
        say(controller, Command::Swapped(Swapped { group, voters: actual })).await;
    }
    Ok(())
}

async fn say(controller: &Controller, command: Command) {
    if let Err(error) = controller.execute(command, EXECUTE).await {
        tracing::debug!(%error, "failed to notify the controller; retrying");
    }
}

//! Finds the outcome of a transaction whose marker a partition has lost. A coordinator's state forgets finished
//! transactions, so its log is replayed. If it has lost a commit too, another partition may still have that.
//!
//! **Invariant:** an outcome comes only from committed entries, and none of its id may be lost before them.

use super::replay::{Replay, first_needed_damage, for_each_entry, replay};
use crate::startup::Startup;
use futures_util::future::join_all;
use highwater_broker::{
    consumer_group::machine::CoordinatorMachine,
    controller::machine::{GroupPurpose, ReplicaState, Restart},
    partition::{
        Handle,
        machine::{PartitionMachine, end_transaction},
    },
    peer::recovery::{Outcome, Request},
    runtime::Service,
    transaction::machine::{Marker, Ticket},
};
use highwater_protocol::{
    api::RepairPlan,
    clock,
    limits::{CONTROLLER_GROUP, PARTITION_GROUP_MIN},
    types::{ProducerId, TransactionOutcome, decode, encode},
};
use highwater_raft::{
    GroupId, Payload,
    log::{self, Checkpoint, Entry},
    machine,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::Instant};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for which a node's commits are not collected again. Those that a coordinator has lost are older.
const COMMITS_LIFETIME: Duration = Duration::from_secs(5);

type Commits = BTreeMap<(ProducerId, u64), Marker>;

/// The last commit of each producer in each of this node's partitions, with the time at which they were collected.
#[derive(Clone, Default)]
pub(crate) struct KnownCommits(Arc<Mutex<Option<(Instant, Commits)>>>);

async fn find_commit(node: &Startup, ticket: &Ticket) -> Option<Marker> {
    let mut known = node.commits.0.lock().await;
    if known.as_ref().is_none_or(|(collected, _)| collected.elapsed() >= COMMITS_LIFETIME) {
        let mut commits = Commits::new();
        for (group, ..) in node.directory.groups().into_iter().filter(|(group, ..)| group.0 >= PARTITION_GROUP_MIN) {
            let found = last_commits(node, group).await.unwrap_or_default();
            commits.extend(found.into_iter().map(|marker| ((marker.producer, marker.number), marker)));
        }
        *known = Some((clock::now(), commits));
    }
    known.as_ref()?.1.get(&(ticket.producer.producer, ticket.number)).copied()
}

/// A marker is sent only after its decision is committed, so it counts even in an entry that is not.
async fn last_commits(node: &Startup, group: GroupId) -> Option<Vec<Marker>> {
    let log = node.directory.loaded_group(group)?;
    match node.manager.hosted_replica(group).and_then(|hosted| hosted.handle) {
        Some(handle) if log.applied() == log.last() => handle.inspect(PartitionMachine::last_commits).await.ok(),
        _ => {
            let end = first_needed_damage(&log).await.unwrap_or(u64::MAX);
            Some(replay::<PartitionMachine>(&log, end).await.ok()?.last_commits())
        }
    }
}

/// Asks all live nodes. Returns `None` if none of them knows the transaction.
pub(super) async fn find(node: &Startup, ticket: &Ticket) -> Option<Outcome> {
    let local = find_local(node, ticket).await;
    let ask = |peer| async move {
        let request = encode(&Request::Outcome(ticket.clone()));
        let response = node.peer_client.send_request(peer, Service::Recovery, request, REQUEST_TIMEOUT).await.ok()?;
        decode::<Option<Outcome>>(&response).ok()?
    };
    let peers = node.peer_client.live_peers().into_iter().filter(|_| !local.as_ref().is_some_and(is_commit));
    let outcomes = join_all(peers.map(ask)).await.into_iter().flatten().chain(local);
    // A coordinator aborts a transaction whose commit it has lost.
    outcomes.max_by_key(|outcome| (is_commit(outcome), matches!(outcome, Outcome::Ended(_))))
}

fn is_commit(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Ended(marker) if marker.outcome == TransactionOutcome::Commit)
}

pub(super) async fn find_local(node: &Startup, ticket: &Ticket) -> Option<Outcome> {
    match find_in_coordinator(node, ticket).await {
        Some(outcome) if is_commit(&outcome) => Some(outcome),
        other => find_commit(node, ticket).await.map(Outcome::Ended).or(other),
    }
}

async fn find_in_coordinator(node: &Startup, ticket: &Ticket) -> Option<Outcome> {
    let (group, _) = node.manager.groups().transaction_coordinator_of(&ticket.producer.id);
    let log = node.directory.group(group)?;
    let metadata = node.controller.metadata();
    let mut voters =
        metadata.groups.get(&group)?.replicas.iter().filter(|replica| replica.state != ReplicaState::Learner);
    let committed = if voters.all(|voter| voter.id == log.replica()) { log.last() } else { log.applied() };

    let end = committed?.index + 1;
    match search(&log, log.newest_checkpoint().await.ok()?, end, ticket).await {
        None => search(&log, log.base_checkpoint().await.ok()?, end, ticket).await,
        found => found,
    }
}

async fn search(log: &log::Group, from: Option<Checkpoint>, end: u64, ticket: &Ticket) -> Option<Outcome> {
    let record_in = |state: &CoordinatorMachine| {
        let record =
            state.transactional_ids().get(&ticket.producer.id).filter(|record| record.is_unfinished(ticket))?;
        Some(record.ending.as_ref().map(|ending| ending.marker).filter(|marker| marker.number == ticket.number))
    };
    let mut replay = Replay::<CoordinatorMachine>::new(from).ok()?;
    let mut marker = record_in(&replay.state).flatten();
    let mut has_loss = false;

    let read = for_each_entry(log, replay.next..end, |entry: &Entry| {
        if !has_loss {
            replay.apply(entry, |state, _, _| marker = marker.or(record_in(state).flatten()));
            // An earlier loss does not concern this transaction, unless its id was in use then.
            has_loss = (entry.is_lost() || replay.is_after_loss())
                && replay.state.transactional_ids().contains_key(&ticket.producer.id);
        }
    });
    let is_complete = read.await.is_ok() && !has_loss;
    if is_complete && record_in(&replay.state).is_some() {
        Some(Outcome::Unfinished)
    } else {
        marker.map(Outcome::Ended)
    }
}

/// Returns the first proposal of a partition that restarts from one replica: the markers that only the lost majority
/// had. Without them, committed transactions would be aborted as orphans.
pub(super) async fn lost_markers(node: &Startup, restart: Restart) -> Option<Payload> {
    let purpose = node.controller.metadata().groups.get(&restart.group)?.purpose;
    let log = node.directory.loaded_group(restart.group).filter(|_| matches!(purpose, GroupPurpose::Partition(_)))?;
    let state = replay::<PartitionMachine>(&log, u64::MAX).await.ok()?;

    let markers = markers_for(node, &state).await;
    (!markers.is_empty()).then(|| machine::encode(restart.term, 1, state.timestamp_ms(), &markers))
}

/// Returns the markers of those open transactions that have ended.
pub(super) async fn markers_for(node: &Startup, state: &PartitionMachine) -> Vec<machine::Command> {
    let mut markers = Vec::new();
    for open in state.open_transactions().values() {
        if let Some(Outcome::Ended(marker)) = find(node, &open.ticket).await {
            markers.push(end_transaction(&marker, state.timestamp_ms()));
        }
    }
    markers
}

/// Gives running partitions the outcomes that the coordinators of a plan may lose, before those abort the transactions.
pub(super) async fn finish_before(node: &Startup, plan: &RepairPlan) {
    let mut groups = plan.groups.iter().map(|lost| lost.group).chain(plan.lost_records.iter().map(|lost| lost.group));
    if groups.any(|group| (CONTROLLER_GROUP + 1..PARTITION_GROUP_MIN).contains(&group)) {
        let request = encode(&Request::FinishTransactions);
        let ask = |peer| node.peer_client.send_request(peer, Service::Recovery, request.clone(), 2 * REQUEST_TIMEOUT);
        join_all(node.peer_client.live_peers().into_iter().chain([node.controller.node()]).map(ask)).await;
    }
}

/// Ends the transactions with a known outcome in the partitions that this node leads.
pub(super) async fn finish_local(node: &Startup) {
    let finish = async |handle: &Handle| {
        for open in handle.open_transactions(None).await.unwrap_or_default() {
            if let Some(Outcome::Ended(marker)) = find(node, &open.ticket).await {
                handle.propose(end_transaction(&marker, node.env.now_ms()));
            }
        }
    };
    join_all(node.partitions.all().values().filter(|handle| handle.has_open_transactions()).map(finish)).await;
}

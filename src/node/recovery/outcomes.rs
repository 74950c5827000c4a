//! Finds the outcome of a transaction whose marker a partition has lost. A coordinator's state forgets finished
//! transactions, so its log is replayed.
//!
//! **Invariant:** an outcome comes only from committed entries, and none of its id may be lost before them.

use super::replay::{Replay, for_each_entry, replay};
use crate::startup::Startup;
use futures_util::future::join_all;
use highwater_broker::{
    consumer_group::machine::CoordinatorMachine,
    controller::machine::{GroupPurpose, ReplicaState, Restart},
    partition::machine::{PartitionMachine, end_transaction},
    peer::recovery::{Outcome, Request},
    runtime::Service,
    transaction::machine::Ticket,
};
use highwater_protocol::types::{decode, encode};
use highwater_raft::{
    Payload,
    log::{self, Checkpoint, Entry},
    machine,
};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the live replicas of the transaction's coordinator. Returns `None` if none of them knows it.
pub(super) async fn find(node: &Startup, ticket: &Ticket) -> Option<Outcome> {
    let local = find_local(node, ticket).await;
    let ask = |peer| async move {
        let request = encode(&Request::Outcome(ticket.clone()));
        let response = node.peer_client.send_request(peer, Service::Recovery, request, REQUEST_TIMEOUT).await.ok()?;
        decode::<Option<Outcome>>(&response).ok()?
    };
    let is_ended = |outcome: &Outcome| matches!(outcome, Outcome::Ended(_));
    let peers = node.peer_client.live_peers().into_iter().filter(|_| !local.as_ref().is_some_and(is_ended));
    join_all(peers.map(ask)).await.into_iter().flatten().chain(local).max_by_key(is_ended)
}

pub(super) async fn find_local(node: &Startup, ticket: &Ticket) -> Option<Outcome> {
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
    let log = node.directory.group(restart.group).filter(|_| matches!(purpose, GroupPurpose::Partition(_)))?;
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

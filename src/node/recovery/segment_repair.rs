//! The task that repairs this node's replicas from their peers. It runs from the node's start, since the controller's
//! replica may need it before it can open.
//!
//! ```text
//!  damaged entries ─┬─ a peer has them ─▶ replaced; each entry may come from another peer
//!                   └─ none has ─▶ lost, until a node returns or an operator drops them (`lost_records`)
//!  faulty replica ─▶ ReplicaManager::handle_failure ─▶ new replica id
//! ```
//! **Invariant:** this task makes a replica faulty only if it cannot work as it is, and all others are healthy.

use super::{
    entries_service::EntriesRequest,
    peer_copies::{Fetched, PeerReader},
};
use crate::{
    replicas::{FailedReplica, ReplicaManager},
    sweep,
};
use highwater_broker::controller::{
    CONTROLLER_GROUP, Controller, ReplicaProblem,
    machine::{GroupPurpose, ReplicaState},
};
use highwater_protocol::clock;
use highwater_raft::{
    GroupId,
    log::{self, Applied, Directory},
};
use highwater_util::Backoff;
use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delays between the attempts for one replica, whose damage may return at once, or have no intact copy.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// Time without an attempt after which a replica's backoff is forgotten.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(30);
/// Limit on the payload bytes that are fetched before they are written.
const FETCHED_BYTES_MAX: usize = 32 << 20;

/// Repairs this node's replicas, for as long as the node runs.
pub(super) async fn run(manager: ReplicaManager, directory: Directory, peers: Arc<PeerReader>) {
    tokio::join!(
        report_problems(&manager, &directory, &peers.controller),
        repair_replicas(&manager, &directory, &peers),
        checkpoint_sole_controller(&directory, &peers.controller)
    );
}

/// Keeps the metadata of a node without peers independent of the WAL.
async fn checkpoint_sole_controller(directory: &Directory, controller: &Controller) {
    let mut versions = controller.watch_metadata_version();
    while versions.changed().await.is_ok() {
        directory.keep_root_checkpointed().await;
    }
}

async fn report_problems(manager: &ReplicaManager, directory: &Directory, controller: &Controller) {
    let pause = || sweep::pause_after(manager.hosted_count(), POLL_INTERVAL);
    let round = async || {
        for (group, log) in manager.logs() {
            tokio::task::coop::consume_budget().await;
            if let Some(reason) = log.fault() {
                manager.report_failure(FailedReplica { group, replica: log.replica(), reason });
            }
        }

        let mut problems = BTreeMap::new();
        problems.extend(directory.damage().into_iter().map(|(group, _)| (group, ReplicaProblem::Repairing)));
        problems.extend(manager.damaged_groups().into_iter().map(|group| (group, ReplicaProblem::Damaged)));
        problems.extend(manager.groups_in_backoff().into_iter().map(|group| (group, ReplicaProblem::Failed)));
        if controller.replica_health().set_problems(controller.node(), problems) {
            controller.leaders().notify_subscribers();
        }
    };
    controller.background().periodic("report damaged replicas", pause, round).await;
}

async fn repair_replicas(manager: &ReplicaManager, directory: &Directory, peers: &PeerReader) {
    // The backoff of each replica that had damage lately, and the time of its next attempt.
    let mut attempts = BTreeMap::<GroupId, (Backoff, Instant)>::new();
    let round = async || {
        attempts.retain(|_, (_, next)| clock::now() < *next + BACKOFF_RESET_PERIOD);
        // A quarantined replica may be removed during the round, and must not count as an ordinary one then.
        let logs = directory.damaged_groups().into_iter().chain(directory.quarantined_groups());
        for (is_quarantined, log) in Vec::from_iter(logs.map(|log| (directory.quarantined(log.id()).is_some(), log))) {
            let (backoff, next) = attempts.entry(log.id()).or_insert((RETRY_BACKOFF, clock::now()));
            if clock::now() >= *next {
                match is_quarantined {
                    // A repair keeps only one replica, so each collects what the others have.
                    true => drop(repair_entries(peers, &log, &manager.name_of(log.id())).await),
                    false => repair_replica(manager, peers, &log).await,
                }
                *next = clock::now() + backoff.next_delay();
            }
        }
    };
    peers.controller.background().periodic("repair replicas", POLL_INTERVAL, round).await;
}

async fn repair_replica(manager: &ReplicaManager, peers: &PeerReader, log: &log::Group) {
    let (group, raft_group) = (log.id(), manager.name_of(log.id()));
    for last in log.damaged_checkpoints() {
        let Some(checkpoint) = peers.fetch_checkpoint(group, last.index, |it| it.last == last).await else { continue };
        match log.repair_checkpoint(checkpoint).await {
            Ok(()) => tracing::info!(raft_group, index = last.index, "replaced a damaged checkpoint from a peer"),
            Err(error) => tracing::warn!(raft_group, %error, "failed to replace a damaged checkpoint"),
        }
    }

    let mut lost = repair_entries(peers, log, &raft_group).await;
    let is_awaited = manager.awaits_repair(group);
    if is_awaited && !log.has_damage_after_checkpoint() {
        manager.request_reconcile();
    }

    let purpose = peers.controller.metadata().groups.get(&group).map(|placement| placement.purpose);
    if !lost.is_empty() && !is_awaited && matches!(purpose, Some(GroupPurpose::Partition(_))) {
        let purged_end = peers.purged_end(group).await;
        lost.retain(|entries| entries.end > purged_end);
    }
    let cannot_work = log.has_damaged_base() || (is_awaited && !lost.is_empty() && log.has_damage_after_checkpoint());
    if cannot_work && can_be_replaced(manager, peers, group) {
        log.mark_faulty("the replica needs damaged data that no other replica has in the same form");
        manager.request_reconcile();
    } else if !lost.is_empty() && !is_awaited && !matches!(purpose, Some(GroupPurpose::Partition(_))) {
        // Only the state matters, and retention deletes the entries before a checkpoint.
        log.roll().await;
    } else if log.set_lost(lost.clone()) && !lost.is_empty() {
        let offsets: Vec<_> = log.damage().into_iter().filter(|it| it.is_lost).filter_map(|it| it.offsets).collect();
        tracing::error!(raft_group, entries = ?lost, ?offsets, "no replica has an intact copy; run `highwater repair`");
    }
}

/// Replaces the damaged entries that peers have. Returns the entries that none has.
async fn repair_entries(peers: &PeerReader, log: &log::Group, raft_group: &str) -> Vec<Range<u64>> {
    let mut lost = Vec::new();
    let mut fetched: Vec<Applied> = Vec::new();
    let mut bytes = 0;
    for damage in log.damage() {
        let Range { start: from, end: to } = damage.entries;
        let accepts_unapplied = damage.offsets.is_none();
        let is_applied = log.applied().is_some_and(|applied| to <= applied.index + 1);
        let committed_term = log.term_of(to - 1).filter(|_| is_applied);
        let mut request = EntriesRequest {
            group: log.id().0,
            from,
            to,
            accepts_unapplied,
            committed_term,
            ..EntriesRequest::default()
        };
        // The average size of the entries in the previous response.
        let mut entry_bytes = None;
        while request.from < to {
            let response = match entry_bytes.take() {
                Some(entry_bytes) => peers.fetch_ahead(&request, entry_bytes).await,
                None => peers.fetch(&request).await,
            };
            request.from = match response {
                Fetched::Missing { end, is_certain } => {
                    lost.extend(is_certain.then_some(request.from..end));
                    end
                }
                Fetched::Entries(mut entries) => {
                    // An entry of another term shows that this replica's own was never committed. Raft removes it once
                    // the replica is open, which it cannot be without the entry.
                    entries
                        .truncate(entries.iter().take_while(|it| log.has_terms_of(std::slice::from_ref(it))).count());
                    lost.extend(entries.is_empty().then_some(request.from..to));
                    let end = entries.last().map_or(to, |last| last.entry.index + 1);
                    let new_bytes = entries.iter().map(|applied| applied.entry.payload.len()).sum::<usize>();
                    entry_bytes = new_bytes.checked_div(entries.len());
                    bytes += new_bytes;
                    fetched.append(&mut entries);
                    end
                }
            };
            if bytes >= FETCHED_BYTES_MAX {
                bytes = 0;
                if !write_entries(log, raft_group, std::mem::take(&mut fetched)).await {
                    return lost;
                }
            }
        }
    }
    write_entries(log, raft_group, fetched).await;
    lost
}

/// Returns whether the entries were written.
async fn write_entries(log: &log::Group, raft_group: &str, entries: Vec<Applied>) -> bool {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return true };
    let range = first.entry.index..last.entry.index + 1;
    let result = log.repair(entries).await;
    match &result {
        Ok(()) => tracing::info!(raft_group, entries = ?range, "replaced damaged entries from a peer"),
        Err(error) => {
            tracing::warn!(raft_group, entries = ?range, %error, "failed to replace damaged entries; retrying")
        }
    }
    result.is_ok()
}

/// Whether a group keeps its majority and all its data without this node's replica.
fn can_be_replaced(manager: &ReplicaManager, peers: &PeerReader, group: GroupId) -> bool {
    let (metadata, live) = (peers.controller.metadata(), peers.peer_client.live_peers());
    if group == CONTROLLER_GROUP && !manager.is_hosted(group) {
        // The metadata of a replica that cannot open is outdated, but a leader proves a majority.
        return peers.controller.leader().is_some_and(|leader| live.contains(&leader));
    }
    let Some(placement) = metadata.groups.get(&group) else { return false };
    let health = peers.controller.replica_health();
    let others = || placement.replicas.iter().filter(|replica| replica.node != peers.controller.node());
    let voters = || others().filter(|replica| replica.state == ReplicaState::Voter);
    voters().count() >= placement.quorum()
        && voters().all(|replica| live.contains(&replica.node))
        && others().all(|replica| health.problem_of(replica.node, group).is_none())
}

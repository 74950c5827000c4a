//! The survey that precedes a repair: what each reachable node has on its disk. It needs no leader, and changes nothing.
//!
//! Without a majority, a restarted replica applies nothing beyond its checkpoint. The state at the end of a log is
//! therefore found by replaying the log into a scratch state machine.

use super::{
    lost_records::{self, DamageReport},
    replay::{first_needed_damage, replay},
    substitutes::{BucketUse, OtherCopy, Substitute},
};
use crate::startup::Startup;
use futures_util::{StreamExt as _, future::join_all, stream};
use highwater_broker::{
    controller::{
        CONTROLLER_GROUP,
        machine::{ControllerMachine, Metadata},
    },
    partition::machine::PartitionMachine,
    peer::recovery::Request,
    runtime::Service,
};
use highwater_protocol::{
    api::{Code, Refused, RepairPlan},
    clock,
    types::{NodeId, decode, encode},
};
use highwater_raft::{
    DirectoryId, GroupId, ReplicaId,
    log::{self, Damage},
};
use serde::{Deserialize, Serialize};
use std::{ops::Range, sync::Arc, time::Duration};

/// Time after which a node that sends neither heartbeats nor a response counts as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// Time that a live node has to inspect its logs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The part of that time in which it downloads lost records.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of logs that are read at a time. One by one, thousands of them would exceed `REPORT_TIMEOUT`.
const CONCURRENT_READS_MAX: usize = 32;

/// The contents of a node's data directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct NodeReport {
    #[serde(rename = "n")]
    pub(super) node: NodeId,
    #[serde(rename = "d")]
    pub(super) directory: DirectoryId,
    /// Ordered by Raft group.
    #[serde(rename = "r", default)]
    pub(super) replicas: Vec<ReplicaReport>,
}

impl NodeReport {
    pub(super) fn replica_of(&self, group: GroupId) -> Option<&ReplicaReport> {
        self.replicas.get(self.replicas.binary_search_by_key(&group, |replica| replica.group).ok()?)
    }
}

/// The state of a stored replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReplicaReport {
    #[serde(rename = "g")]
    pub(super) group: GroupId,
    #[serde(rename = "r")]
    pub(super) id: ReplicaId,
    /// Whether the replica can be opened. The other fields of a faulty replica are empty.
    #[serde(rename = "i", default)]
    pub(super) intact: bool,
    /// Whether the replica takes no part in Raft unless a repair restarts its group from it. `last` is then the last
    /// intact entry that the restart keeps.
    #[serde(rename = "q", default)]
    pub(super) needs_restart: bool,
    #[serde(rename = "d", default)]
    pub(super) has_damaged_segments: bool,
    /// The highest term that the replica has seen.
    #[serde(rename = "t", default)]
    pub(super) term: u64,
    /// The term and the index of the last entry.
    #[serde(rename = "l", default)]
    pub(super) last: Option<(u64, u64)>,
    /// The voters of the log's newest membership: two sets during a change.
    #[serde(rename = "v", default)]
    pub(super) voter_sets: Vec<Vec<ReplicaId>>,
    /// The index of the first retained entry.
    #[serde(rename = "f", default)]
    pub(super) first_index: u64,
    #[serde(rename = "o", default)]
    pub(super) is_open: bool,
    /// Ascending.
    #[serde(rename = "x", default, skip_serializing_if = "Vec::is_empty")]
    pub(super) damage: Vec<DamageReport>,
}

pub(super) async fn local_report(node: &Startup) -> NodeReport {
    let bucket = BucketUse::Until(clock::now() + BUCKET_TIMEOUT);
    let reports = node.directory.groups().into_iter().map(|(group, id, _)| replica_report(node, group, id, bucket));
    let replicas = stream::iter(reports).buffered(CONCURRENT_READS_MAX).collect().await;
    NodeReport { node: node.controller.node(), directory: node.directory.id(), replicas }
}

async fn replica_report(node: &Startup, group: GroupId, id: ReplicaId, bucket: BucketUse) -> ReplicaReport {
    let mut report = ReplicaReport { group, id, ..ReplicaReport::default() };
    if let Some(log) = intact_log(node, group) {
        let voter_sets = node.host.voter_sets(&log).await.unwrap_or_default();
        report.voter_sets = voter_sets.into_iter().map(Vec::from_iter).collect();
        // Reading may have revealed damage.
        report.intact = log.fault().is_none();
        report.has_damaged_segments = !log.damaged().is_empty();
        report.term = node.host.term(&log);
        report.last = log.last().map(|last| (last.term, last.index));
        report.first_index = log.purged().map_or(0, |purged| purged.index + 1);
        report.is_open = node.manager.is_hosted(group);
        report.needs_restart = needs_restart(node, &log);
        if report.needs_restart {
            let is_at_end = |(_, end): &(u64, u64)| log.last().is_some_and(|last| last.index < *end);
            let intact_end = match group {
                CONTROLLER_GROUP => first_needed_damage(&log).await,
                _ => log.damaged().pop().filter(is_at_end).map(|(first, _)| first),
            };
            // A restart cannot remove entries from segments.
            report.intact &= group != CONTROLLER_GROUP
                || intact_end.is_none_or(|end| log.applied().map_or(0, |last| last.index) < end);
            let last = intact_end.map(|end| end.saturating_sub(1));
            report.last = last.map(|index| (log.term_of(index).unwrap_or(0), index)).or(report.last);
            return report;
        }

        let substitutes = lost_records::substitutes_for(node, &log, bucket).await.unwrap_or_default().ranges;
        for damage in log.damage().into_iter().filter(|damage| !damage.entries.is_empty()) {
            report.damage.push(match substitutes.iter().find(|substitute| substitute.entries == damage.entries) {
                Some(substitute) => substitute_report(substitute, damage),
                None => damage_report(node, &log, damage).await,
            });
        }
    }
    report
}

/// The controller's entries cannot be dropped: later ones depend on the ids that each one has assigned.
fn needs_restart(node: &Startup, log: &log::Group) -> bool {
    let cannot_open = || log.has_damage_after_checkpoint() && !node.manager.is_hosted(log.id());
    node.directory.quarantined(log.id()).is_some() || (log.id() == CONTROLLER_GROUP && cannot_open())
}

fn substitute_report(substitute: &Substitute, Damage { entries, offsets, .. }: Damage) -> DamageReport {
    let Range { start, end } = offsets.unwrap_or(substitute.offsets.clone());
    let mut notes = vec!["the entries may also have settled jobs or deleted records, which is undone".into()];
    let recovered = &substitute.recovered.offsets;
    if !recovered.is_empty() {
        notes.push(format!("offsets {} to {} are copied back from the bucket", recovered.start, recovered.end - 1));
    }
    if substitute.recovered.is_unavailable {
        notes.push("the bucket may have these records, but has not responded; the repair needs it".into());
    }
    if substitute.copy == Some(OtherCopy::Archived) && start < end {
        notes.push(format!(
            "the damaged records, {} from offset {start} on, are read from the bucket; if their objects are damaged \
             too, they are lost",
            end - start
        ));
    }
    DamageReport {
        notes,
        entries: (entries.start, entries.end),
        offsets: Vec::from_iter(
            (substitute.is_counted && substitute.copy.is_none() && start < end).then_some((start, end)),
        ),
        uncounted_from: (!substitute.is_counted).then_some(start),
        aborted_from: substitute.aborted_from.clone(),
    }
}

async fn damage_report(node: &Startup, log: &log::Group, Damage { entries, offsets, .. }: Damage) -> DamageReport {
    let mut report = DamageReport { entries: (entries.start, entries.end), ..DamageReport::default() };
    let Some(mut offsets) = offsets else {
        let before = replay::<PartitionMachine>(log, entries.start).await;
        report.uncounted_from = Some(before.map_or(log.start_offset(), |machine| machine.next_offset()));
        return report;
    };

    if let Some(handle) = node.manager.hosted_replica(log.id()).and_then(|hosted| hosted.handle) {
        let chunks = handle.inspect(move |machine| machine.offsets_in_chunks(entries)).await.unwrap_or_default();
        if !chunks.is_empty() {
            report
                .notes
                .push("the repair first tries to compact these records again, if their originals are left".into());
        }
        report.offsets.extend(chunks.into_iter().map(|offsets| (offsets.start, offsets.end)));
        report.aborted_from = handle.transactions_lost_with(&offsets).await;
        // Older records are deleted, or served from objects or chunks.
        offsets.start = offsets.start.max(handle.local_start()).max(handle.compacted_end());
    }
    report.offsets.extend((!offsets.is_empty()).then_some((offsets.start, offsets.end)));
    report
}

/// Returns the reports of all reachable nodes, ordered by node.
pub(super) async fn collect_reports(node: &Startup, metadata: &Metadata) -> Result<Vec<NodeReport>, Refused> {
    let mut nodes = vec![node.controller.node()];
    nodes.extend(metadata.nodes.keys());
    nodes.extend(node.manager.liveness_snapshot().keys());
    nodes.sort();
    nodes.dedup();

    let reports = join_all(nodes.into_iter().map(|peer| request_report(node, peer))).await;
    reports.into_iter().filter_map(Result::transpose).collect()
}

/// Returns `None` if the peer is unreachable. A live peer without a report fails the survey: it may have the best log.
async fn request_report(node: &Startup, peer: NodeId) -> Result<Option<NodeReport>, Refused> {
    let is_alive = || peer == node.controller.node() || node.peer_client.live_peers().contains(&peer);
    let until = clock::now() + UNREACHABLE_AFTER;
    loop {
        let was_alive = is_alive();
        let timeout = if was_alive { REPORT_TIMEOUT } else { UNREACHABLE_AFTER };
        match node.peer_client.send_request(peer, Service::Recovery, encode(&Request::Survey), timeout).await {
            Ok(response) => {
                let message = format!("node {peer} runs a release without `repair`, or is shutting down; upgrade it");
                return decode(&response).map(Some).map_err(|_| Refused::new(Code::Unsupported, message));
            }
            Err(_) if clock::now() < until || !was_alive && is_alive() => tokio::time::sleep(RETRY_DELAY).await,
            Err(error) if is_alive() => {
                return Err(Refused::new(Code::NotReady, format!("{error}, although it is running; try again")));
            }
            Err(_) => return Ok(None),
        }
    }
}

/// Returns the metadata at the end of this node's controller log; empty if the node has none.
pub(super) async fn latest_metadata(node: &Startup) -> Result<Arc<Metadata>, Refused> {
    let Some(log) = intact_log(node, CONTROLLER_GROUP) else { return Ok(Arc::default()) };
    let end = first_needed_damage(&log).await.filter(|_| needs_restart(node, &log));
    match replay::<ControllerMachine>(&log, end.unwrap_or(u64::MAX)).await {
        Ok(machine) => Ok(machine.metadata()),
        Err(error) => Err(Refused::new(Code::NotReady, format!("failed to read the controller's log: {error}"))),
    }
}

pub(super) async fn local_end_offsets(node: &Startup, groups: &[GroupId]) -> Vec<Option<u64>> {
    let end_offset = |group: GroupId| async move {
        let machine = replay::<PartitionMachine>(&intact_log(node, group)?, u64::MAX).await.ok()?;
        Some(machine.next_offset())
    };
    stream::iter(groups.iter().copied()).map(end_offset).buffered(CONCURRENT_READS_MAX).collect().await
}

/// Asks the survivors of the plan's partitions where their records end.
pub(super) async fn add_end_offsets(node: &Startup, plan: &mut RepairPlan) {
    let mut survivors = Vec::new();
    for group in plan.groups.iter_mut().filter(|group| group.topic.is_some()) {
        let id = GroupId(group.group);
        survivors.extend(group.survivors.iter_mut().map(|survivor| (id, survivor)));
    }
    survivors.sort_by_key(|(_, survivor)| survivor.node);

    let requests = survivors.chunk_by_mut(|a, b| a.1.node == b.1.node).map(|hosted| async move {
        let request = encode(&Request::EndOffsets(hosted.iter().map(|(group, _)| *group).collect()));
        let response =
            node.peer_client.send_request(hosted[0].1.node, Service::Recovery, request, REPORT_TIMEOUT).await;
        let offsets: Vec<Option<u64>> = response.ok().and_then(|bytes| decode(&bytes).ok()).unwrap_or_default();
        for ((_, survivor), offset) in hosted.iter_mut().zip(offsets) {
            survivor.end_offset = offset;
        }
    });
    join_all(requests).await;
}

pub(super) fn intact_log(node: &Startup, group: GroupId) -> Option<log::Group> {
    node.directory.loaded_group(group).filter(|log| log.fault().is_none())
}

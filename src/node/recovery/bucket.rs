//! The bucket's part in a repair. It counts as one more replica of each tiered partition: the plan names the records that
//! only it has, and the partition gets them in the same write that restarts it. Its own lost objects are part of the plan.

use super::{
    DROP_TIMEOUT,
    replay::{Replay, for_each_entry},
    survey::{self, NodeReport},
};
use crate::startup::Startup;
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream};
use highwater_archive::SurvivingState;
use highwater_broker::{
    controller::machine::{GroupPurpose, Metadata, Restart},
    partition::machine::{PartitionMachine, archive::Object, compaction::TimedBatch},
    peer::recovery::Request,
    runtime::Service,
};
use highwater_protocol::{
    api::{ArchivedRecords, Code, GroupRepair, LostObject, Refused, RepairPlan},
    clock, construct,
    types::{NodeId, TopicPartition, decode, encode, tiering::REMOTE_STORAGE_ENABLE},
};
use highwater_raft::{GroupId, log::Entry, machine::stamp_ms};
use serde::de::DeserializeOwned;
use std::{collections::BTreeSet, io, ops::Range, time::Duration};
use tokio::time::Instant;

/// Time for which a plan reads the bucket.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a restart waits for an unavailable bucket. After that, its records stay there, and status says so.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// Number of partitions whose newest records are in memory at a time.
const CONCURRENT_READS_MAX: usize = 8;

/// Returns the partition of a Raft group, if it is or was tiered.
pub(super) fn tiered_partition(metadata: &Metadata, group: GroupId) -> Option<TopicPartition> {
    let GroupPurpose::Partition(partition) = metadata.groups.get(&group)?.purpose else { return None };
    let has_setting = metadata.topic(partition.topic)?.settings.get(REMOTE_STORAGE_ENABLE).is_some();
    (has_setting || metadata.tiering_of(partition.topic).is_some()).then_some(partition)
}

async fn surviving_state(node: &Startup, group: GroupId) -> io::Result<SurvivingState> {
    let Some(log) = survey::intact_log(node, group) else { return Ok(SurvivingState::default()) };
    let mut replay = Replay::<PartitionMachine>::new(log.newest_checkpoint().await?)?;
    let last = log.read_applied(replay.state.next_offset().saturating_sub(1), 1).await.unwrap_or_default();
    let mut appended_ms = last.first().and_then(|applied| stamp_ms(&applied.entry.payload));

    let entries = replay.next..u64::MAX;
    let apply = |entry: &Entry| {
        let end = replay.state.next_offset();
        replay.apply(entry, |_, _, _| ());
        if replay.state.next_offset() > end {
            appended_ms = stamp_ms(&entry.payload);
        }
    };
    for_each_entry(&log, entries, apply).await?;
    // Copied records have the times of their originals.
    let (_, copied) = replay.state.export();
    Ok(SurvivingState { appended_ms: appended_ms.filter(|_| copied.is_empty()), machine: replay.state })
}

/// Verifies objects of a Raft group's partition. Fails while the bucket is unavailable.
pub(super) async fn are_intact(node: &Startup, group: GroupId, objects: Vec<Object>) -> io::Result<bool> {
    match (&node.archive, node.controller.metadata().groups.get(&group).map(|placement| placement.purpose)) {
        (Some(archive), Some(GroupPurpose::Partition(partition))) => {
            archive.are_intact(partition, objects).await.map_err(io::Error::other)
        }
        _ => Ok(false),
    }
}

/// Makes the bucket keep its copy of these records of a Raft group's partition.
pub(super) async fn keep_records(node: &Startup, group: GroupId, lost: &[Range<u64>]) -> io::Result<()> {
    match (&node.archive, tiered_partition(&node.controller.metadata(), group)) {
        (Some(archive), Some(partition)) if lost.iter().any(|offsets| !offsets.is_empty()) => {
            Box::pin(archive.keep_packed_records(partition, lost)).await.map_err(io::Error::other)
        }
        _ => Ok(()),
    }
}

/// Returns the bucket's batches of a Raft group's partition from `offset` on, up to one that is later than `until_ms`.
pub(super) async fn saved_batches(
    node: &Startup,
    group: GroupId,
    offset: u64,
    until_ms: Option<u64>,
) -> io::Result<Vec<TimedBatch>> {
    match (&node.archive, tiered_partition(&node.controller.metadata(), group)) {
        (Some(archive), Some(partition)) => {
            Box::pin(archive.saved_batches(partition, offset, until_ms)).await.map_err(io::Error::other)
        }
        _ => Ok(Vec::new()),
    }
}

fn unknown(reason: &str) -> Option<ArchivedRecords> {
    Some(construct!(ArchivedRecords { problem: Some(reason.into()) }))
}

/// Serves the requests about the bucket.
pub(super) async fn respond(node: &Startup, request: Request) -> Bytes {
    match (&node.archive, request) {
        (Some(archive), Request::LostObjects) => encode(&archive.lost_objects().await),
        (Some(archive), Request::SkipObjects(lost)) => encode(&archive.skip_lost_objects(&lost).await),
        (Some(archive), Request::ArchivedRecords(groups)) => {
            let period = clock::now()..clock::now() + READ_TIMEOUT;
            let Ok(metadata) = survey::latest_metadata(node).await else { return Bytes::new() };
            let plan = async |group| match (tiered_partition(&metadata, group), surviving_state(node, group).await) {
                (Some(partition), Ok(state)) => {
                    archive.plan_adoption(&metadata, partition, &state, period.clone()).await
                }
                _ => unknown("the surviving log could not be compared with it"),
            };
            encode(&stream::iter(groups).map(plan).buffered(CONCURRENT_READS_MAX).collect::<Vec<_>>().await)
        }
        _ => Bytes::new(),
    }
}

async fn call<T: DeserializeOwned>(node: &Startup, peer: NodeId, request: Request, timeout: Duration) -> Option<T> {
    decode(&node.peer_client.send_request(peer, Service::Recovery, encode(&request), timeout).await.ok()?).ok()
}

pub(super) async fn add_archived_records(node: &Startup, metadata: &Metadata, plan: &mut RepairPlan) {
    let host = |group: &GroupRepair| group.survivors.first().map_or(node.controller.node(), |best| best.node);
    let mut tiered: Vec<_> =
        plan.groups.iter_mut().filter(|group| tiered_partition(metadata, GroupId(group.group)).is_some()).collect();
    tiered.sort_by_key(|group| host(group));

    let requests = tiered.chunk_by_mut(|a, b| host(a) == host(b)).map(|hosted| async move {
        let request = Request::ArchivedRecords(hosted.iter().map(|group| GroupId(group.group)).collect());
        let found: Vec<_> = call(node, host(hosted[0]), request, REQUEST_TIMEOUT).await.unwrap_or_default();
        let no_response =
            std::iter::repeat(unknown("the node has no bucket, runs an older release, or did not respond"));
        for (group, archived) in hosted.iter_mut().zip(found.into_iter().chain(no_response)) {
            group.archived = archived;
        }
    });
    join_all(requests).await;
}

/// Only a leader can replace an object, so a plan that restarts Raft groups leaves them to the next one.
pub(super) async fn add_lost_objects(node: &Startup, reports: &[NodeReport], plan: &mut RepairPlan) {
    let peers = reports.iter().map(|report| &report.node).filter(|_| plan.groups.is_empty() && node.archive.is_some());
    let lists =
        join_all(peers.map(|peer| call::<Vec<LostObject>>(node, *peer, Request::LostObjects, REQUEST_TIMEOUT))).await;
    plan.lost_objects = Vec::from_iter(BTreeSet::from_iter(lists.into_iter().flatten().flatten()));
    plan.id = plan.lost_objects.iter().fold(plan.id, |id, object| crc32c::crc32c_append(id, object.name.as_bytes()));
}

pub(super) async fn skip_lost_objects(
    node: &Startup,
    reports: &[NodeReport],
    lost: &[LostObject],
) -> Result<(), Refused> {
    let skip =
        |peer: &NodeId| call::<Result<usize, String>>(node, *peer, Request::SkipObjects(lost.into()), DROP_TIMEOUT);
    let responses = join_all(reports.iter().map(|report| &report.node).filter(|_| !lost.is_empty()).map(skip)).await;
    let reason = match responses.into_iter().flatten().sum::<Result<usize, _>>() {
        Ok(count) if count >= lost.len() => return Ok(()),
        Ok(_) => "a partition's leader has not finished in time".into(),
        Err(reason) => reason,
    };
    Err(Refused::new(
        Code::NotReady,
        format!("failed to replace the lost objects: {reason}; run `highwater repair` again"),
    ))
}

/// Restarts partitions with the records that only the bucket has. The first attempt was made at `begun`.
pub(super) async fn restart_partitions(
    node: &Startup,
    metadata: &Metadata,
    due: Vec<Restart>,
    begun: Instant,
) -> io::Result<()> {
    let now = clock::now();
    let prepare = async |restart: Restart| {
        let mut commands = Vec::new();
        if let Ok(state) = surviving_state(node, restart.group).await {
            if let Some((archive, partition)) = node.archive.as_ref().zip(tiered_partition(metadata, restart.group)) {
                commands = match archive.adoption_commands(metadata, partition, &state, now).await {
                    Err(error) if now - begun < OUTAGE_MAX => return Err(io::Error::other(error)),
                    result => result.unwrap_or_default(),
                };
            }
            commands.extend(super::outcomes::markers_for(node, &state.machine).await);
        }
        let proposal = || highwater_raft::machine::encode(restart.term, 1, node.env.now_ms(), &commands);
        let _guard = node.manager.lock_changes().await;
        // The topic may have been deleted meanwhile.
        if node.directory.loaded_group(restart.group).map(|log| log.replica()) != restart.replica {
            return Ok(());
        }
        super::follow::restart_replica(node, restart, (!commands.is_empty()).then(proposal)).await
    };
    let results: Vec<_> = stream::iter(due).map(prepare).buffer_unordered(CONCURRENT_READS_MAX).collect().await;
    results.into_iter().collect()
}

//! Requests about tiered storage that only a Raft group's leader can serve.

use crate::{
    controller::Controller,
    partition::{
        Partitions, RestoreStep, Role,
        machine::{ARCHIVE, archive::ArchiveStep},
    },
    runtime::{BytePermit, PeerClient, Service},
};
use bytes::Bytes;
use futures_util::future::join_all;
use highwater_protocol::{
    api::{Binary, Code, PartitionStorage, Refused},
    clock,
    types::{NodeId, TopicId, TopicPartition, decode, encode},
};
use highwater_raft::{GroupId, env::Env, machine::Command};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize, Deserialize)]
enum Request {
    /// The response is a list of [`PartitionStorage`].
    #[serde(rename = "d")]
    Describe(TopicId, Vec<u32>),
    /// Carries an encoded [`ArchiveStep`]. The response is the end of the log, or an error.
    #[serde(rename = "r")]
    Restore(TopicPartition, Binary),
    /// The response lists those of the Raft groups whose state in the bucket is older than this many milliseconds.
    #[serde(rename = "u")]
    FindUnsaved(Vec<u64>, u64),
}

/// Serves [`Service::Archive`].
pub(super) async fn handle_request(
    partitions: &Partitions,
    controller: &Controller,
    env: &Env,
    request: &[u8],
) -> Bytes {
    match decode(request) {
        Ok(Request::Describe(topic, numbers)) => {
            let mut described = Vec::new();
            for partition in numbers {
                let handle = partitions.find(TopicPartition { topic, partition });
                if let Some(handle) = handle.filter(|handle| handle.watermarks().role == Role::Leader) {
                    described.push(handle.storage().await);
                }
            }
            encode(&described)
        }
        Ok(Request::Restore(partition, step)) => encode(&restore(partitions, controller, env, partition, step).await),
        Ok(Request::FindUnsaved(mut groups, age_ms)) => {
            let is_recent = |saved_at: Instant| clock::now() - saved_at <= Duration::from_millis(age_ms);
            groups.retain(|group| !partitions.saved_time(GroupId(*group)).is_some_and(is_recent));
            encode(&groups)
        }
        Err(_) => Bytes::new(),
    }
}

async fn restore(
    partitions: &Partitions,
    controller: &Controller,
    env: &Env,
    partition: TopicPartition,
    step: Binary,
) -> Result<u64, Refused> {
    let is_restoring =
        controller.with_metadata(|it| it.topic(partition.topic).is_some_and(|it| it.settings.is_restoring()));
    let handle = partitions.find(partition).filter(|_| is_restoring);
    let handle = handle.ok_or_else(|| Refused::new(Code::NotReady, "the node does not know of the restore yet"))?;

    let command = Command { kind: ARCHIVE, body: step.0.into() };
    let thaws_queues = command.body == ArchiveStep::ThawQueues.command().body;
    let applied = handle.restore(RestoreStep::Archive(command), BytePermit::for_internal_request());
    let end = applied.await.map_err(|error| error.to_error_response())?;
    if thaws_queues {
        handle.expire_copied_records(controller, partitions, env).await;
    }
    Ok(end)
}

/// Describes the partitions of a topic whose leaders respond, in order.
pub async fn describe(controller: &Controller, peer_client: &dyn PeerClient, topic: TopicId) -> Vec<PartitionStorage> {
    let count = controller.with_metadata(|metadata| metadata.topic(topic).map_or(0, |topic| topic.partitions.len()));
    let mut by_leader = BTreeMap::<NodeId, Vec<u32>>::new();
    for partition in (0..).take(count) {
        if let Some((node, _)) = controller.leader_of(TopicPartition { topic, partition }) {
            by_leader.entry(node).or_default().push(partition);
        }
    }

    let send = |(node, partitions)| {
        peer_client.send_request(
            node,
            Service::Archive,
            encode(&Request::Describe(topic, partitions)),
            DESCRIBE_TIMEOUT,
        )
    };
    let responses = join_all(by_leader.into_iter().map(send).collect::<Vec<_>>()).await;
    // A node whose release lacks this service sends an empty response.
    let lists = responses.into_iter().filter_map(|response| decode::<Vec<PartitionStorage>>(&response.ok()?).ok());
    let mut described: Vec<_> = lists.flatten().collect();
    described.sort_by_key(|storage| storage.partition);
    described
}

/// Returns those of the Raft groups of which the bucket may lack something that was written before `time`. No clocks are
/// compared: a delay of the request only makes it stricter.
pub async fn find_unsaved(
    controller: &Controller,
    peer_client: &dyn PeerClient,
    groups: Vec<GroupId>,
    time: Instant,
) -> Vec<GroupId> {
    let mut by_leader = BTreeMap::<Option<NodeId>, Vec<u64>>::new();
    for group in groups {
        by_leader.entry(controller.leaders().get(group).and_then(|leader| leader.node)).or_default().push(group.0);
    }

    let age_ms = u64::try_from((clock::now() - time).as_millis()).unwrap_or(0);
    let request = async |(leader, groups): (Option<NodeId>, Vec<u64>)| {
        let Some(leader) = leader else { return groups };
        let request = encode(&Request::FindUnsaved(groups.clone(), age_ms));
        match peer_client.send_request(leader, Service::Archive, request, DESCRIBE_TIMEOUT).await {
            // A node of release 0.1.3 cannot tell, and has had a round to save its records.
            Ok(response) if response.is_empty() => Vec::new(),
            Ok(response) => decode(&response).unwrap_or(groups),
            Err(_) => groups,
        }
    };
    join_all(by_leader.into_iter().map(request)).await.into_iter().flatten().map(GroupId).collect()
}

/// Has the leader of a partition that is being restored commit a step, once. Returns the end of its log.
pub async fn send_restore_step(
    controller: &Controller,
    peer_client: &dyn PeerClient,
    partition: TopicPartition,
    step: &ArchiveStep,
) -> Result<u64, Refused> {
    let not_ready = |reason: &dyn std::fmt::Display| Refused::new(Code::NotReady, reason.to_string());
    let (leader, _) = controller.leader_of(partition).ok_or_else(|| not_ready(&"the partition has no leader"))?;
    let request = encode(&Request::Restore(partition, Binary(step.command().body.into())));
    let response = peer_client.send_request(leader, Service::Archive, request, RESTORE_TIMEOUT).await;
    decode(&response.map_err(|error| not_ready(&error))?).map_err(|error| not_ready(&error))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_peer_archive_requests_matches_golden_file() {
        let topic = TopicId([7; 16]);
        let step = Binary(ArchiveStep::ThawQueues.command().body.into());
        let requests =
            [Request::Describe(topic, vec![0, 2]), Request::Restore(TopicPartition { topic, partition: 1 }, step)];
        highwater_raft::testing::golden(
            "peers/archive.hex",
            &[encode(&requests), encode(&Ok::<u64, Refused>(9))].concat(),
        );
        highwater_raft::testing::golden("peers/archive-unsaved.hex", &encode(&Request::FindUnsaved(vec![0, 7], 1_500)));
    }
}

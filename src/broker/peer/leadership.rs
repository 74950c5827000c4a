//! Requests that only the leader of a Raft group can serve: handing over partitions, and describing the controller's
//! quorum.

use crate::{
    controller::CONTROLLER_GROUP,
    partition::Partitions,
    runtime::{PeerClient, Service},
};
use bytes::Bytes;
use futures_util::future::join_all;
use highwater_protocol::{
    limits,
    types::{NodeId, TopicPartition, decode, encode},
};
use highwater_raft::{ReplicaId, group::RaftHost};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The timeout of a request to a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A partition, and the replica that is to lead it.
pub type Transfer = (TopicPartition, ReplicaId);

/// The controller's Raft group, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The leader's node.
    #[serde(rename = "l")]
    pub leader: NodeId,
    /// The leader's Raft term.
    #[serde(rename = "e")]
    pub epoch: u64,
    /// Index after the last entry that the leader has applied.
    #[serde(rename = "h")]
    pub applied_end: u64,
    /// All members, the leader included, in the order of their nodes.
    #[serde(rename = "m")]
    pub members: Vec<QuorumMember>,
}

/// A replica of the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumMember {
    /// The replica's node.
    #[serde(rename = "n")]
    pub node: NodeId,
    /// Whether the replica votes.
    #[serde(rename = "v")]
    pub is_voter: bool,
    /// Index after the last entry that the replica is known to have; `None` if it has not responded to this leader.
    #[serde(rename = "i")]
    pub log_end: Option<u64>,
}

/// Asks `leader` to hand over at most `limits::TRANSFERS_AT_ONCE` partitions, and returns those that it has handed over.
pub async fn transfer(leader: NodeId, transfers: &[Transfer], peer_client: &dyn PeerClient) -> Vec<TopicPartition> {
    let response = peer_client.send_request(leader, Service::Transfer, encode(transfers), REQUEST_TIMEOUT).await;
    response.ok().and_then(|response| decode(&response).ok()).unwrap_or_default()
}

/// Serves [`Service::Transfer`].
pub(super) async fn handle_transfer(partitions: &Partitions, request: &[u8]) -> Bytes {
    let transfers: Vec<Transfer> = decode(request).unwrap_or_default();
    let transfer = |(partition, target): Transfer| async move {
        partitions.find(partition)?.transfer_leadership(target).await.ok().map(|()| partition)
    };
    let transferred = join_all(transfers.into_iter().take(limits::TRANSFERS_AT_ONCE).map(transfer)).await;
    encode(&transferred.into_iter().flatten().collect::<Vec<_>>())
}

/// Asks `leader` for the controller's quorum; `None` if it does not respond, no longer leads or runs an older release.
pub async fn fetch_quorum(leader: NodeId, peer_client: &dyn PeerClient) -> Option<Quorum> {
    let response = peer_client.send_request(leader, Service::Quorum, Bytes::new(), REQUEST_TIMEOUT).await;
    decode(&response.ok()?).ok()?
}

/// Serves [`Service::Quorum`].
pub(super) fn handle_quorum(host: Option<&RaftHost>) -> Bytes {
    encode(&host.and_then(local_quorum))
}

fn local_quorum(host: &RaftHost) -> Option<Quorum> {
    let raft = host.group(CONTROLLER_GROUP)?;
    let role = raft.role().borrow().clone();
    // The leader's log is read last, so that no other figure exceeds its end.
    let progress = raft.progress()?;
    let applied = raft.log().applied()?;
    let last = raft.log().last();

    let mut members = Vec::new();
    for (id, member) in &role.members {
        let matched = if *id == raft.replica() { last } else { progress.get(id).copied().flatten() };
        let log_end = matched.map(|matched| matched.index + 1);
        members.push(QuorumMember { node: member.node.into(), is_voter: member.voter, log_end });
    }
    members.sort_by_key(|member| member.node);

    let leader = role.members.get(&raft.replica())?.node.into();
    Some(Quorum { leader, epoch: role.term, applied_end: applied.index + 1, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::types::TopicId;
    use highwater_raft::testing::golden;

    #[test]
    fn encodings_of_transfers_and_quorums_match_golden_files() {
        let partition = TopicPartition { topic: TopicId([7; 16]), partition: 1 };
        golden("peers/transfer.hex", &[encode(&[(partition, ReplicaId(9))]), encode(&[partition])].concat());

        let members = vec![QuorumMember { node: NodeId(2), is_voter: true, log_end: Some(41) }];
        golden("peers/quorum.hex", &encode(&Some(Quorum { leader: NodeId(2), epoch: 3, applied_end: 40, members })));
    }
}

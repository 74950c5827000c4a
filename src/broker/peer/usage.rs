//! Lookup of the nodes' free space and of the sizes of their replicas, for plans and for the progress of moves.
//!
//! Sizes change with every write, so they are requested when needed: gossiping them would cost every node a message
//! per interval in proportion to its partitions.

use crate::{
    controller::{Controller, planner::Facts},
    runtime::{PeerClient, Service},
};
use futures_util::future::join_all;
use highwater_protocol::types::{decode, encode};
use highwater_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The timeout of a request to one node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The replicas whose sizes are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// All replicas.
    #[serde(rename = "a")]
    All,
    /// The replicas of Raft groups that are moving.
    #[serde(rename = "m")]
    Moving,
    /// The replicas of topics that count against a quota of stored bytes.
    #[serde(rename = "q")]
    WithQuota,
}

/// The response of [`Service::Usage`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The bytes that the node can store before it is full.
    #[serde(rename = "f", default)]
    pub free_bytes: Option<u64>,
    /// Pairs of a Raft group's id and the size of its replica in bytes.
    #[serde(rename = "r", default)]
    pub replicas: Vec<(u64, u64)>,
}

/// Returns the gossiped facts, with the sizes and the current free space of each live node that responds in time.
pub async fn fetch_facts(controller: &Controller, peer_client: &dyn PeerClient, scope: Scope) -> Facts {
    let mut facts = Facts::from_reports(controller, &peer_client.live_peers());
    let request = encode(&scope);

    let Facts { nodes, replica_bytes } = &mut facts;
    let requests = nodes.iter_mut().filter(|(_, node)| node.is_alive).map(|(id, node)| {
        let response = peer_client.send_request(*id, Service::Usage, request.clone(), REQUEST_TIMEOUT);
        async move { (*id, node, response.await) }
    });
    let requests: Vec<_> = requests.collect();
    for (id, node, response) in join_all(requests).await {
        // A node whose release lacks this service sends an empty response.
        let Some(usage) = response.ok().and_then(|response| decode::<Usage>(&response).ok()) else { continue };
        node.free_bytes = usage.free_bytes.or(node.free_bytes);
        replica_bytes.extend(usage.replicas.into_iter().map(|(group, bytes)| ((GroupId(group), id), bytes)));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_peer_usage_request_and_response_matches_golden_file() {
        let response = Usage { free_bytes: Some(5), replicas: vec![(1_024, 7)] };
        highwater_raft::testing::golden("peers/usage.hex", &[encode(&Scope::Moving), encode(&response)].concat());
    }
}

//! Clock comparison with other nodes, since no node can tell alone whether its clock is right.

use crate::runtime::{Env, PeerClient, PeerClientError, Service};
use bytes::Bytes;
use futures_util::future::join_all;
use highwater_protocol::{
    clock,
    types::{NodeId, decode, encode},
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The request's timeout; a slower response says little about the time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's response to a request for its clock.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockResponse {
    /// The wall clock, milliseconds since 1970.
    #[serde(rename = "t")]
    pub(crate) now_ms: u64,
}

/// Serves [`Service::Clock`]: encodes this node's wall clock, `now_ms` (milliseconds since 1970), as the response.
pub fn encode_response(now_ms: u64) -> Bytes {
    encode(&ClockResponse { now_ms })
}

/// The other nodes' clock readings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerClocks {
    /// The milliseconds by which each responding node's clock is ahead of this node's; negative if it is behind.
    pub offsets_ms: Vec<(NodeId, i64)>,
    /// Whether the cluster has other nodes and none of them responded.
    pub none_responded: bool,
}

/// Reads the clocks of all other live nodes; `nodes` is the cluster's size. Nodes whose release does not report its
/// clock are left out.
pub async fn read_peer_clocks(peer_client: &dyn PeerClient, env: &Env, nodes: usize) -> PeerClocks {
    let requests = peer_client.live_peers().into_iter().map(|node| async move {
        let started = clock::now();
        let response = peer_client.send_request(node, Service::Clock, Bytes::new(), REQUEST_TIMEOUT).await?;
        // The peer is assumed to have read its clock halfway through the round trip.
        let one_way_ms = u64::try_from(started.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
        let offset_ms = |response: ClockResponse| {
            response.now_ms.saturating_add(one_way_ms).wrapping_sub(env.now_ms()).cast_signed()
        };
        Ok::<_, PeerClientError>(decode(&response).ok().map(|response| (node, offset_ms(response))))
    });

    let results = join_all(requests).await;
    let none_responded = nodes > 1 && results.iter().all(Result::is_err);
    PeerClocks { offsets_ms: results.into_iter().filter_map(|result| result.ok().flatten()).collect(), none_responded }
}

#[cfg(test)]
mod tests {
    #[test]
    fn encoding_of_response_to_peer_clock_query_matches_golden_file() {
        highwater_raft::testing::golden("peers/clock.hex", &super::encode_response(1_700_000_000_000));
    }
}

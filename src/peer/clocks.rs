//! Clock comparison with other nodes, since no node can tell alone whether its clock is right.

use crate::{
    clock,
    runtime::{Env, PeerClient, PeerClientError, Service},
    types::{NodeId, decode, encode},
};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The request's timeout; a slower response says little about the time.
const DEADLINE: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Told {
    /// The wall clock, milliseconds since 1970.
    #[serde(rename = "t")]
    pub(crate) now_ms: u64,
}

/// Serves [`Service::Clock`]: encodes this node's wall clock, `now_ms` (milliseconds since 1970), as the response.
pub fn tell(now_ms: u64) -> Bytes {
    encode(&Told { now_ms })
}

/// The other nodes' clock readings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Others {
    /// The milliseconds by which each responding node's clock is ahead of this node's; negative if it is behind.
    pub ahead: Vec<(NodeId, i64)>,
    /// Whether the cluster has other nodes and none of them responded.
    pub silent: bool,
}

/// Reads the clocks of all other live nodes; `nodes` is the cluster's size. Nodes whose release does not report its
/// clock are left out.
pub async fn ask(peer_client: &dyn PeerClient, env: &Env, nodes: usize) -> Others {
    let asked = peer_client.others().into_iter().map(|node| async move {
        let begun = clock::now();
        let told = peer_client.ask(node, Service::Clock, Bytes::new(), DEADLINE).await?;
        // The peer is assumed to have read its clock halfway through the round trip.
        let way = u64::try_from(begun.elapsed().as_millis() / 2).unwrap_or(u64::MAX);
        let ahead = |told: Told| told.now_ms.saturating_add(way).wrapping_sub(env.now_ms()).cast_signed();
        Ok::<_, PeerClientError>(decode(&told).ok().map(|told| (node, ahead(told))))
    });

    let answers = join_all(asked).await;
    let silent = nodes > 1 && answers.iter().all(Result::is_err);
    Others { ahead: answers.into_iter().filter_map(|answer| answer.ok().flatten()).collect(), silent }
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_is_told_is_what_it_was() {
        highwater_raft::testing::golden("peers/clock.hex", &super::tell(1_700_000_000_000));
    }
}

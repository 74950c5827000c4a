//! Claims on names that hold in the whole cluster and end with their holder, such as the client ids of JMS.
//!
//! Each node keeps its own claims in memory. A new claim is first recorded here, and then compared with those of every
//! live node, so of two concurrent claims at least one sees the other.
//!
//! **Invariants**
//! - Nothing is written to disk. The claims of a node that dies are free as soon as it is suspected.
//! - Conflicting claims coexist only if one was granted while the node of the other was unreachable.

use crate::{Broker, peer::ServiceHandler, runtime::Service};
use bytes::Bytes;
use futures_util::future::{FutureExt as _, join_all, ready};
use highwater_protocol::clock;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Time after which a claim makes its last attempt. It outlasts the time until a dead node is suspected.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest wait for the response of one node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest delay between two attempts, in milliseconds. The delay is random, so that one of two rivals wins.
const RETRY_DELAY_MS_MAX: u64 = 100;

/// Whether a claim tolerates others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sharing {
    /// Conflicts with every other claim on the name.
    Exclusive = 0,
    /// Conflicts only with an exclusive claim.
    Shared = 1,
}

/// The failure to claim a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// A conflicting claim exists.
    #[error("the name is in use")]
    Held,
    /// Most nodes are unreachable, or a rival claim has stayed undecided.
    #[error("this node cannot reach the other nodes; use another node, and see `highwater cluster status`")]
    Unconfirmed,
}

/// A claim on a name. Dropping it releases the name at once.
#[must_use = "dropping a claim releases its name"]
pub struct NameClaim {
    claims: Claims,
    key: u128,
}

/// What stands in the way of a claim. The numbers are the responses of [`Service::Claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Conflict {
    None = 0,
    /// A claim that may yet be withdrawn, or a node that did not respond.
    Undecided = 1,
    Held = 2,
}

/// The claims of one node, by the hashes of their names. Clones share all state.
#[derive(Clone, Default)]
pub(super) struct Claims(Arc<Mutex<BTreeMap<u128, Holders>>>);

struct Holders {
    sharing: Sharing,
    count: usize,
    is_granted: bool,
}

impl Holders {
    fn conflict_with(&self, sharing: Sharing) -> Conflict {
        match (self.sharing, sharing) {
            (Sharing::Shared, Sharing::Shared) => Conflict::None,
            _ if self.is_granted => Conflict::Held,
            _ => Conflict::Undecided,
        }
    }
}

impl Claims {
    /// Records a claim that is not granted yet.
    fn propose(&self, key: u128, sharing: Sharing) -> Result<NameClaim, Conflict> {
        let mut claims = self.0.lock();
        let conflict = claims.get(&key).map_or(Conflict::None, |holders| holders.conflict_with(sharing));
        if conflict != Conflict::None {
            return Err(conflict);
        }

        claims.entry(key).or_insert(Holders { sharing, count: 0, is_granted: false }).count += 1;
        Ok(NameClaim { claims: self.clone(), key })
    }

    fn grant(&self, key: u128) {
        if let Some(holders) = self.0.lock().get_mut(&key) {
            holders.is_granted = true;
        }
    }

    fn respond(&self, request: &[u8]) -> Bytes {
        let conflict = request.split_first_chunk::<16>().and_then(|(key, rest)| {
            let sharing = if rest.first() == Some(&1) { Sharing::Shared } else { Sharing::Exclusive };
            Some(self.0.lock().get(&u128::from_be_bytes(*key))?.conflict_with(sharing))
        });
        vec![conflict.unwrap_or(Conflict::None) as u8].into()
    }
}

impl Drop for NameClaim {
    fn drop(&mut self) {
        let mut claims = self.claims.0.lock();
        match claims.get_mut(&self.key) {
            Some(holders) if holders.count > 1 => holders.count -= 1,
            _ => drop(claims.remove(&self.key)),
        }
    }
}

impl Broker {
    /// Claims a name in the whole cluster. Prefix it with its purpose: all names share one namespace. Cancel safe.
    pub async fn claim_name(&self, name: &str, sharing: Sharing) -> Result<NameClaim, ClaimError> {
        let key = key_of(name);
        let deadline = clock::now() + CLAIM_TIMEOUT;

        loop {
            let is_last = clock::now() >= deadline;
            let conflict = match self.claims.propose(key, sharing) {
                Ok(claim) => match self.find_remote_conflict(encode_request(key, sharing), is_last).await {
                    Conflict::None => {
                        self.claims.grant(key);
                        return Ok(claim);
                    }
                    conflict => conflict,
                },
                Err(conflict) => conflict,
            };

            if conflict == Conflict::Held {
                return Err(ClaimError::Held);
            }
            if is_last {
                return Err(ClaimError::Unconfirmed);
            }
            tokio::time::sleep(Duration::from_millis(1 + self.env.random_below(RETRY_DELAY_MS_MAX))).await;
        }
    }

    /// Asks the live nodes. The last attempt needs only a majority, so that a node that sends heartbeats but no
    /// responses does not lock clients out of the whole cluster.
    async fn find_remote_conflict(&self, request: Bytes, is_last: bool) -> Conflict {
        let nodes = self.nodes();
        let mut peers = self.peer_client.live_peers();
        peers.retain(|peer| nodes.contains(peer));
        let responses_min = (nodes.len() / 2).max(if is_last { 0 } else { peers.len() });

        let ask = |peer| self.peer_client.send_request(peer, Service::Claim, request.clone(), REQUEST_TIMEOUT);
        let responses: Vec<_> = join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect();
        let conflict_min = if responses.len() >= responses_min { Conflict::None } else { Conflict::Undecided };
        responses.iter().map(|response| decode_response(response)).fold(conflict_min, Conflict::max)
    }

    /// Returns the handler of [`Service::Claim`].
    pub fn claim_service(&self) -> ServiceHandler {
        let claims = self.claims.clone();
        Arc::new(move |request: Bytes| ready(claims.respond(&request)).boxed())
    }
}

/// Hashes a name, so that a claim has a fixed size.
fn key_of(name: &str) -> u128 {
    let hash = digest(&SHA256, name.as_bytes());
    u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

fn encode_request(key: u128, sharing: Sharing) -> Bytes {
    [&key.to_be_bytes()[..], &[sharing as u8]].concat().into()
}

fn decode_response(response: &[u8]) -> Conflict {
    match response {
        // A node of an older release sends an empty response, and has no claims.
        [] | [0, ..] => Conflict::None,
        [2, ..] => Conflict::Held,
        _ => Conflict::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_claim_requests_and_responses_matches_golden_file() {
        let claims = Claims::default();
        let key = key_of("name");
        let [exclusive, shared] = [Sharing::Exclusive, Sharing::Shared].map(|sharing| encode_request(key, sharing));

        let _claim = claims.propose(key, Sharing::Shared).unwrap();
        let responses = [claims.respond(&shared), claims.respond(&exclusive)].concat();
        claims.grant(key);
        let parts = [&exclusive[..], &shared[..], &responses[..], &claims.respond(&exclusive)[..]].concat();
        highwater_raft::testing::golden("peers/claim.hex", &parts);
    }

    #[test]
    fn node_that_does_not_know_the_service_holds_no_claim() {
        assert_eq!(decode_response(&[]), Conflict::None);
        for conflict in [Conflict::None, Conflict::Undecided, Conflict::Held] {
            assert_eq!(decode_response(&[conflict as u8]), conflict);
        }
    }

    #[test]
    fn shared_name_is_free_for_an_exclusive_claim_once_its_last_holder_is_gone() {
        let claims = Claims::default();
        let mut holders = vec![claims.propose(1, Sharing::Shared), claims.propose(1, Sharing::Shared)];
        claims.grant(1);

        while let Some(holder) = holders.pop() {
            assert!(holder.is_ok());
            assert_eq!(claims.propose(1, Sharing::Exclusive).err(), Some(Conflict::Held));
        }
        assert!(claims.propose(1, Sharing::Exclusive).is_ok());
        assert!(claims.0.lock().is_empty());
    }
}

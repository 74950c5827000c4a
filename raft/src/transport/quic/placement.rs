//! The assignment of keys to runtimes and to data connections.
//!
//! A node has an endpoint on each of its first runtimes, and dials one data connection per peer from each endpoint.
//! A connection has the index of its endpoint.

use crate::{NodeId, env::ENDPOINTS_MAX};

/// Returns which of `count` runtimes has the work of `key`, such as a Raft group's id. The network sends the key's
/// messages from that runtime, if it has an endpoint.
pub fn runtime_for_key(key: u64, count: usize) -> usize {
    // Fibonacci hashing. Its high bits spread the neighbouring Raft groups of a topic evenly, whatever their stride.
    let fraction = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    usize::try_from((fraction * count as u64) >> 32).unwrap_or(0)
}

/// The spread of one lane's messages over connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placement {
    runtimes: usize,
}

impl Placement {
    pub(super) const SINGLE: Placement = Placement { runtimes: 1 };

    pub(super) fn new(runtimes: usize) -> Self {
        Placement { runtimes: runtimes.max(1) }
    }

    pub(super) fn connections(self) -> usize {
        self.runtimes.min(ENDPOINTS_MAX)
    }

    /// Returns the connection on the key's own runtime. The keys of runtimes without one are spread evenly.
    pub(super) fn connection_for(self, key: u64) -> usize {
        match runtime_for_key(key, self.runtimes) {
            runtime if runtime < self.connections() => runtime,
            _ => runtime_for_key(key, self.runtimes * self.connections()) % self.connections(),
        }
    }

    /// Returns the connection to `peer` that is dialled first. It differs by peer, since it may stay the only one.
    pub(super) fn first_connection(self, peer: NodeId) -> usize {
        usize::try_from(peer.0).unwrap_or(0) % self.connections()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_keys_give_no_runtime_more_than_one_above_its_share() {
        for first in 1024..1224 {
            let mut counts = [0; 15];
            (first..first + 48).for_each(|key| counts[runtime_for_key(key, 15)] += 1);
            assert!(counts.iter().all(|count| *count <= 4), "from {first}: {counts:?}");
        }
    }

    #[test]
    fn keys_are_spread_evenly_over_connections_and_prefer_their_own_runtime() {
        for runtimes in [1, 4, 9, 15, 63] {
            let placement = Placement::new(runtimes);
            let mut counts = vec![0; placement.connections()];
            for key in 1024..1024 + 1000 * placement.connections() as u64 {
                let runtime = runtime_for_key(key, runtimes);
                let connection = placement.connection_for(key);
                assert!(connection == runtime || runtime >= ENDPOINTS_MAX);
                counts[connection] += 1;
            }
            assert!(counts.iter().all(|count| (800..1200).contains(count)), "{runtimes}: {counts:?}");
        }
    }
}

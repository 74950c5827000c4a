//! Memory quotas: three pools of bytes, to which a request is admitted before its bytes are buffered.
//!
//! **Invariants**
//! - Overload of produce or of responses never blocks control requests (all requests but produce): they have a pool of
//!   their own.
//! - A native request holds only the bytes that have arrived, not all that it declares, so slow connections hold
//!   little. A request of Kafka's protocol holds at most one batch more.
//! - Once half of a pool is taken no connection has more than its share of it ([`Pools::for_connection`]).
//!
//! Not supported: rates per principal and per topic, and throttle times for them in responses.

mod memory;

pub use memory::replicas_max;

use crate::{
    advice::Advice,
    api::{Code, Kind, Refused},
    config, limits,
    runtime::{BytePermit, BytePool, PoolFull},
};

/// Factor by which a decoded list of names is larger than its bytes on the wire.
const DECODED_LARGER: u64 = 4;
/// Size in bytes of the longest request that `DECODED_SIZE_FACTOR` applies to. Longer requests count at their wire
/// size, so that even the longest fits into the smallest pool.
const DECODED_LARGER_MAX: u32 = limits::FRAME_HEAD_BYTES_MAX / 8;

/// The memory pools of one node. Clones share the same pools.
#[derive(Clone)]
pub struct Pools {
    /// Pool for batches on their way into the log.
    pub produce: BytePool,
    /// Pool for responses on their way to clients.
    pub response: BytePool,
    /// Pool for all requests other than produce.
    pub control: BytePool,
    /// Maximum number of client connections of the node.
    pub connections: u32,
}

impl Pools {
    /// Creates the pools with the configured sizes.
    pub fn new(config: &config::Pools) -> Self {
        Self {
            produce: BytePool::new("produce", config.produce_bytes),
            response: BytePool::new("response", config.response_bytes),
            control: BytePool::new("control", config.control_bytes),
            connections: config.connections,
        }
    }

    /// Returns the pools for one connection, which is limited to its share of the produce and control pools.
    pub fn of_connection(&self) -> Self {
        let share = |pool: &BytePool, name, least: u32| {
            pool.share(name, (pool.limit() / limits::POOL_SHARE).max(least.into()).min(pool.limit()))
        };
        Self {
            // A share holds at least the largest batch with its framing.
            produce: share(&self.produce, "connection's share of the produce", 2 * limits::BATCH_BYTES_MAX),
            response: self.response.clone(),
            control: share(&self.control, "connection's share of the control", limits::FRAME_HEAD_BYTES_MAX),
            connections: self.connections,
        }
    }

    /// Reserves memory for the next `bytes` bytes of a request whose total size is `total_bytes`, before they are
    /// buffered. The caller holds the returned permit until the response is sent.
    pub fn admit(&self, kind: Kind, bytes: usize, whole: usize) -> Result<BytePermit, Refused> {
        let bytes = bytes as u64;
        match kind {
            Kind::Produce => self.produce.take(bytes),
            // Names and numbers take more memory once they are decoded.
            _ if whole <= DECODED_LARGER_MAX as usize => self.control.take(DECODED_LARGER * bytes),
            _ => self.control.take(bytes),
        }
        .map_err(|full| overloaded(&full))
    }
}

/// Converts a full pool to an `Overloaded` error.
pub fn overloaded(full: &PoolFull) -> Refused {
    Refused::new(Code::Overloaded, format!("{full}; {}", full.advice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_produce_pool_leaves_control_alone() {
        let pools = Pools::new(&config::Pools { produce_bytes: 10_000, ..config::Pools::default() });
        let held = pools.admit(Kind::Produce, 8_100, 8_100).unwrap();
        let refused = pools.admit(Kind::Produce, 8_100, 8_100).unwrap_err();
        assert_eq!(refused.code, Code::Overloaded);
        assert!(pools.admit(Kind::Commit, 100, 100).is_ok());
        drop(held);
        assert!(pools.admit(Kind::Produce, 8_100, 8_100).is_ok());
    }

    #[test]
    fn a_control_request_counts_as_large_as_it_is_decoded() {
        let pools = Pools::new(&config::Pools::default());
        let _held = [Kind::Metadata, Kind::Produce].map(|kind| pools.admit(kind, 10_000, 10_000).unwrap());
        assert_eq!((pools.control.taken(), pools.produce.taken()), (40_000, 10_000));
    }
}

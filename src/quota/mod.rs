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
const DECODED_SIZE_FACTOR: u64 = 4;
/// Size in bytes of the longest request that `DECODED_SIZE_FACTOR` applies to. Longer requests count at their wire
/// size, so that even the longest fits into the smallest pool.
const DECODED_SIZE_FACTOR_CUTOFF_BYTES: u32 = limits::FRAME_MESSAGE_BYTES_MAX / 8;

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
    pub connections_max: u32,
}

impl Pools {
    /// Creates the pools with the configured sizes.
    pub fn new(config: &config::Pools) -> Self {
        Self {
            produce: BytePool::new("produce", config.produce_bytes),
            response: BytePool::new("response", config.response_bytes),
            control: BytePool::new("control", config.control_bytes),
            connections_max: config.connections,
        }
    }

    /// Returns the pools for one connection, which is limited to its share of the produce and control pools.
    pub fn for_connection(&self) -> Self {
        let share = |pool: &BytePool, name, min_bytes: u32| {
            pool.share(name, (pool.limit() / limits::POOL_SHARE).max(min_bytes.into()).min(pool.limit()))
        };
        Self {
            // A share holds at least the largest batch with its framing.
            produce: share(&self.produce, "connection's share of the produce", 2 * limits::BATCH_BYTES_MAX),
            response: self.response.clone(),
            control: share(&self.control, "connection's share of the control", limits::FRAME_MESSAGE_BYTES_MAX),
            connections_max: self.connections_max,
        }
    }

    /// Reserves memory for the next `bytes` bytes of a request whose total size is `total_bytes`, before they are
    /// buffered. The caller holds the returned permit until the response is sent.
    pub fn admit(&self, kind: Kind, bytes: usize, total_bytes: usize) -> Result<BytePermit, Refused> {
        let bytes = bytes as u64;
        match kind {
            Kind::Produce => self.produce.try_acquire(bytes),
            // Names and numbers take more memory once they are decoded.
            _ if total_bytes <= DECODED_SIZE_FACTOR_CUTOFF_BYTES as usize => {
                self.control.try_acquire(DECODED_SIZE_FACTOR * bytes)
            }
            _ => self.control.try_acquire(bytes),
        }
        .map_err(|full| overloaded_error(&full))
    }
}

/// Converts a full pool to an `Overloaded` error.
pub fn overloaded_error(full: &PoolFull) -> Refused {
    Refused::new(Code::Overloaded, format!("{full}; {}", full.advice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_commit_is_admitted_when_memory_for_produce_requests_is_exhausted() {
        let pools = Pools::new(&config::Pools { produce_bytes: 10_000, ..config::Pools::default() });
        let permit = pools.admit(Kind::Produce, 8_100, 8_100).unwrap();
        let error = pools.admit(Kind::Produce, 8_100, 8_100).unwrap_err();
        assert_eq!(error.code, Code::Overloaded);
        assert!(pools.admit(Kind::Commit, 100, 100).is_ok());
        drop(permit);
        assert!(pools.admit(Kind::Produce, 8_100, 8_100).is_ok());
    }

    #[test]
    fn metadata_request_counts_against_memory_limit_with_its_estimated_decoded_size() {
        let pools = Pools::new(&config::Pools::default());
        let _permits = [Kind::Metadata, Kind::Produce].map(|kind| pools.admit(kind, 10_000, 10_000).unwrap());
        assert_eq!((pools.control.used(), pools.produce.used()), (40_000, 10_000));
    }
}

//! Limits on what clients use of a node: the quotas of users and client ids ([`ClientMeter`]), and three memory pools,
//! to which a request is admitted before its bytes are buffered.
//!
//! **Invariants**
//! - Overload of produce or of responses never blocks control requests (all requests but produce): they have a pool of
//!   their own.
//! - A request holds little more than the bytes that have arrived, not all that it declares, unless its client has
//!   proved fast. [`BytePool::reserve`] and its module have the rules that keep slow clients from the others' memory.
//! - Once half of a pool is taken no connection has more than its share of it ([`Pools::for_connection`]).

mod limiter;
mod memory;
mod meter;
mod rate;
mod registry;

pub use limiter::Backlog;
pub(crate) use memory::memory_limit;
pub use memory::{
    ReplicaMemory, SIZE_BYTES_MIN, fit_to_memory, forwarding_bytes, memory_available_and_needed, queue_cache_bytes,
    replicas_max, routed_pool_bytes,
};
pub use meter::ClientMeter;
pub(crate) use registry::{ClientIdentity, ClientRegistry, Counting};
pub use registry::{ClientRegistration, CloseSignal};

use crate::{
    config,
    runtime::{BytePermit, BytePool, Claim, Evicted, PoolFull, is_slow_transfer},
};
use highwater_protocol::{
    advice::Advice,
    api::{Code, Kind, Refused},
    clock, limits,
};
use std::{ops::Range, sync::Arc, time::Duration};
use tokio::sync::Semaphore;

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
    /// Budget, in bytes, for requests that throttled streams keep in the transport beyond their connection's window.
    pub held_stream_bytes: Arc<Semaphore>,
}

impl Pools {
    /// Creates the pools with the configured sizes.
    pub fn new(config: &config::Pools) -> Self {
        let held_bytes = config.produce_bytes.saturating_mul(4).min(limits::CONNECTION_WINDOWS_BYTES.into());
        Self {
            held_stream_bytes: Arc::new(Semaphore::new(usize::try_from(held_bytes).unwrap_or(0))),
            produce: BytePool::new("produce", config.produce_bytes),
            response: BytePool::new("response", config.response_bytes),
            control: BytePool::new("control", config.control_bytes),
            connections_max: config.connections,
        }
    }

    /// Returns the pools for one connection, which is limited to its share of each.
    pub fn for_connection(&self) -> Self {
        let share = |pool: &BytePool, name, min_bytes: u32| {
            pool.share(name, (pool.limit() / limits::POOL_SHARE).max(min_bytes.into()).min(pool.limit()))
        };
        Self {
            // A share holds at least the largest batch with its framing.
            produce: share(&self.produce, "connection's share of the produce", 2 * limits::BATCH_BYTES_MAX),
            response: share(&self.response, "connection's share of the response", 2 * limits::BATCH_BYTES_MAX),
            control: share(&self.control, "connection's share of the control", limits::FRAME_MESSAGE_BYTES_MAX),
            connections_max: self.connections_max,
            held_stream_bytes: self.held_stream_bytes.clone(),
        }
    }

    /// Returns the pool for requests of this kind.
    pub fn for_request(&self, kind: Kind) -> &BytePool {
        if kind.carries_batches() { &self.produce } else { &self.control }
    }

    /// Reserves memory for the next `bytes` of a request of `total_bytes`, before they are buffered. The bytes before
    /// them have arrived within `elapsed`. The caller holds the returned permit until the response is sent.
    pub fn admit(
        &self,
        kind: Kind,
        bytes: Range<usize>,
        total_bytes: usize,
        elapsed: Duration,
    ) -> Result<BytePermit, Refused> {
        // Names and numbers take more memory once they are decoded.
        let is_decoded = !kind.carries_batches() && total_bytes <= DECODED_SIZE_FACTOR_CUTOFF_BYTES as usize;
        let factor = if is_decoded { DECODED_SIZE_FACTOR } else { 1 };
        let claim = Claim {
            total: factor * total_bytes as u64,
            held: factor * bytes.start as u64,
            is_slow: is_slow_transfer(bytes.start as u64, elapsed),
        };
        self.for_request(kind).try_reserve(factor * bytes.len() as u64, claim).map_err(|full| overloaded_error(&full))
    }

    /// Runs `send`, which writes `bytes` of responses to the client of these pools.
    ///
    /// # Errors
    /// Fails if the client is slow and others need its memory. The caller must then close the connection.
    pub async fn watch_send<F: Future>(&self, bytes: usize, send: F) -> Result<F::Output, Evicted> {
        let started = clock::now();
        let sent = BytePool::watch_send(&[&self.response, &self.produce, &self.control], send).await;
        self.response.record_pace(bytes as u64, started.elapsed());
        sent
    }
}

/// Converts a full pool to an `Overloaded` error.
pub fn overloaded_error(full: &PoolFull) -> Refused {
    Refused::new(Code::Overloaded, format!("{full}; {}", full.advice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(pools: &Pools, kind: Kind, bytes: usize) -> Result<BytePermit, Refused> {
        pools.admit(kind, 0..bytes, bytes, Duration::ZERO)
    }

    #[test]
    fn offset_commit_is_admitted_when_memory_for_produce_requests_is_exhausted() {
        let pools = Pools::new(&config::Pools { produce_bytes: 10_000, ..config::Pools::default() });
        let permit = admit(&pools, Kind::Produce, 8_100).unwrap();
        let error = admit(&pools, Kind::Produce, 8_100).unwrap_err();
        assert_eq!(error.code, Code::Overloaded);
        assert!(admit(&pools, Kind::Commit, 100).is_ok());
        drop(permit);
        assert!(admit(&pools, Kind::Produce, 8_100).is_ok());
    }

    #[test]
    fn slow_native_requests_leave_memory_for_prompt_ones() {
        const LEN: usize = 1 << 20;
        let pools = Pools::new(&config::Pools::default());
        for kind in [Kind::Produce, Kind::Commit] {
            let grow = |_| pools.for_connection().admit(kind, 16 << 10..LEN, LEN, Duration::from_secs(1)).ok();
            let slow: Vec<_> = (0..100).filter_map(grow).collect();
            assert!((2..50).contains(&slow.len()), "{kind:?}: {}", slow.len());
            assert!(admit(&pools.for_connection(), kind, LEN).is_ok_and(|permit| !permit.is_overdrawn()));
        }
    }

    #[test]
    fn metadata_request_counts_against_memory_limit_with_its_estimated_decoded_size() {
        let pools = Pools::new(&config::Pools::default());
        let _permits = [Kind::Metadata, Kind::Produce].map(|kind| admit(&pools, kind, 10_000).unwrap());
        assert_eq!((pools.control.used(), pools.produce.used()), (40_000, 10_000));
    }
}

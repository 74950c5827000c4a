//! The state that all RocketMQ connections of a node share.

use super::remoting::{ReadAhead, Relay};
use highwater_broker::{
    Broker,
    quota::{self, Pools},
    runtime::BytePool,
};

/// Node-wide state of the gateway, for both protocols.
pub struct Shared {
    /// The pools of RocketMQ's frames. Each is held while its native requests wait for the node's pools, so sharing
    /// those would deadlock under overload.
    pub(crate) pools: Pools,
    pub read_ahead: ReadAhead,
    /// The pool for the Remoting frames of connections that have yet to log in. A signature covers the body, and the
    /// first request may be a send, so these frames cannot be limited to a small size.
    pub login_pool: BytePool,
    /// The pool for Remoting responses that wait for room in the response pool.
    pub(super) waiting_pool: BytePool,
    pub(super) relay: Relay,
}

impl Shared {
    /// Creates the state, with separate pools of half the node's size, each with room for several batches.
    pub(crate) fn new(pools: &Pools, broker: &Broker) -> Self {
        let half = |name, pool: &BytePool| BytePool::new(name, quota::routed_pool_bytes(pool.limit()));
        let pools = Pools {
            produce: half("RocketMQ produce", &pools.produce),
            response: half("RocketMQ response", &pools.response),
            control: half("RocketMQ control", &pools.control),
            ..pools.clone()
        };

        Self {
            read_ahead: ReadAhead::new(pools.response.limit()),
            login_pool: BytePool::new("RocketMQ login", quota::SIZE_BYTES_MIN),
            waiting_pool: BytePool::new("RocketMQ waiting", pools.response.limit()),
            relay: Relay::serve(broker),
            pools,
        }
    }

    /// Returns the pools of this state, by their names in the metrics.
    pub(crate) fn named_pools(&self) -> [(&'static str, &BytePool); 6] {
        [
            ("rocketmq_produce", &self.pools.produce),
            ("rocketmq_response", &self.pools.response),
            ("rocketmq_control", &self.pools.control),
            ("rocketmq_read_ahead", &self.read_ahead.pool),
            ("rocketmq_login", &self.login_pool),
            ("rocketmq_waiting", &self.waiting_pool),
        ]
    }
}

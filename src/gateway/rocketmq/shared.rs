//! The state that all RocketMQ connections of a node share.

use super::remoting::{ReadAhead, Relay};
use highwater_broker::{
    Broker,
    quota::{self, Pools},
    runtime::BytePool,
};

/// Node-wide state of the gateway, for both protocols.
pub struct Shared {
    pub read_ahead: ReadAhead,
    /// The pool for the Remoting frames of connections that have yet to log in. A signature covers the body, and the
    /// first request may be a send, so these frames cannot be limited to a small size.
    pub login_pool: BytePool,
    /// The pool for Remoting responses that wait for room in the response pool.
    pub(super) waiting_pool: BytePool,
    pub(super) relay: Relay,
}

impl Shared {
    /// Creates the state of a gateway whose frames count against `pools`.
    pub(crate) fn new(pools: &Pools, broker: &Broker) -> Self {
        Self {
            read_ahead: ReadAhead::new(pools.response.limit()),
            login_pool: BytePool::new("RocketMQ login", quota::SIZE_BYTES_MIN),
            waiting_pool: BytePool::new("RocketMQ waiting", pools.response.limit()),
            relay: Relay::serve(broker),
        }
    }

    /// Returns the pools of this state, by their names in the metrics.
    pub(crate) fn named_pools(&self) -> [(&'static str, &BytePool); 3] {
        [
            ("rocketmq_read_ahead", &self.read_ahead.pool),
            ("rocketmq_login", &self.login_pool),
            ("rocketmq_waiting", &self.waiting_pool),
        ]
    }
}

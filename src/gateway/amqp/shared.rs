//! The state that all AMQP connections of a node share.

use crate::Gateway;
use highwater_broker::{
    quota::{Pools, routed_pool_bytes},
    runtime::{BytePool, Phase},
};
use std::sync::Once;

/// Node-wide state of the gateway.
pub(crate) struct Shared {
    /// The pools of frames. A frame is held while its native requests wait for the node's pools, so sharing those
    /// would deadlock under overload.
    pub(crate) pools: Pools,
    /// The pool for what a client can leave on the node for long: uncommitted and delayed messages, and large attaches.
    /// Nothing waits for it, so it cannot keep a connection from reading the frame that would free it.
    pub(super) held_pool: BytePool,
    sweeper: Once,
}

impl Shared {
    /// Creates the state of a gateway, with pools of half the size of the node's.
    pub(crate) fn new(pools: &Pools) -> Self {
        let half = |name, pool: &BytePool| BytePool::new(name, routed_pool_bytes(pool.limit()));
        Self {
            pools: Pools {
                produce: half("AMQP produce", &pools.produce),
                response: half("AMQP response", &pools.response),
                ..pools.clone()
            },
            held_pool: half("AMQP held", &pools.produce),
            sweeper: Once::new(),
        }
    }

    /// Returns the pools, by their names in the metrics.
    pub(crate) fn named_pools(&self) -> [(&'static str, &BytePool); 3] {
        [("amqp_produce", &self.pools.produce), ("amqp_response", &self.pools.response), ("amqp_held", &self.held_pool)]
    }
}

impl Gateway {
    /// Starts the node's task that removes abandoned subscriptions, unless it runs.
    pub(super) fn start_amqp_sweeper(&self) {
        self.0.amqp.sweeper.call_once(|| {
            let broker = self.0.broker.clone();
            let phases = self.0.phases.clone();
            self.0.arbiters.spawn_background(&self.0.env, move || async move {
                tokio::select! {
                    biased;
                    () = phases.wait_for(Phase::Draining) => {}
                    () = broker.sweep_subscriptions() => {}
                }
            });
        });
    }
}

//! Access to a gateway's state for the tests in `tests/nodes`, which need whole nodes and so cannot be in this crate.

use crate::{Gateway, clients::ConnectionRegistry};
use highwater_broker::{Broker, runtime::Env};
use std::sync::atomic::AtomicU64;

#[doc(hidden)]
impl Gateway {
    pub fn env(&self) -> &Env {
        &self.0.env
    }

    pub fn broker(&self) -> &Broker {
        &self.0.broker
    }

    pub fn clients(&self) -> &ConnectionRegistry {
        &self.0.clients
    }

    pub fn certificate_expires_at_s(&self) -> &AtomicU64 {
        &self.0.certificate_expires_at_s
    }

    #[cfg(feature = "rocketmq")]
    pub fn rocketmq(&self) -> &crate::rocketmq::Shared {
        &self.0.rocketmq
    }

    #[cfg(feature = "rocketmq")]
    pub fn rocketmq_pools(&self) -> &highwater_broker::quota::Pools {
        &self.0.rocketmq.pools
    }
}

//! Aliases of renamed items, for programs written against earlier releases.
//!
//! The documented API (clients, embedded nodes and the test kit) keeps every released name. The parts that a node is
//! built from (actors, handles of replicas, gateways) are hidden from the documentation: their renamed types and
//! modules keep their old paths, and everything else may change.
//!
//! Each module in this file is re-exported by the documented module of the same name. Aliases of methods are in the
//! `released.rs` of the crate that has their type.

pub(crate) mod internals;
#[cfg(feature = "node-core")]
mod node;
#[cfg(test)]
mod tests;

pub(crate) mod batch {
    pub use highwater_protocol::batch::patch_offset_and_epoch as place;
}

#[cfg(feature = "node-core")]
pub(crate) mod config {
    pub use highwater_broker::config::RetentionLimit as Keep;
}

pub(crate) mod limits {
    pub use highwater_protocol::limits::{
        CLIENT_TIMEOUT_MS_MAX as PATIENCE_MS_MAX, CLOCK_JUMP_GRACE_MS as CLOCK_DOUBT_MS,
        CLOCK_SKEW_MS_MAX as CLOCK_APART_MS_MAX, CONNECTIONS_DEFAULT as CONNECTIONS_MAX,
        COORDINATORS_MAX as HOME_GROUPS, FRAME_MESSAGE_BYTES_MAX as FRAME_HEAD_BYTES_MAX,
        GROUPS_PER_COORDINATOR_MAX as GROUPS_PER_HOME_MAX, METRIC_LABEL_VALUES_MAX as NAMED_IN_METRICS_MAX,
        QUEUE_CACHE_BYTES_MAX as QUEUE_TABLES_BYTES_MAX, QUEUE_PENDING_DEAD_LETTERS_MAX as QUEUE_DYING_MAX,
        QUEUE_RETRY_DELAY_MS_MAX as QUEUE_PAUSE_MS_MAX, RESERVED_CONNECTIONS_DIVISOR as CONNECTIONS_KEPT,
        RESPONSE_MESSAGE_BYTES_MAX as ANSWER_HEAD_BYTES_MAX, WAKEUPS_PER_MESSAGE_MAX as FIRES_PER_MESSAGE_MAX,
    };
}

#[cfg(any(test, feature = "testing"))]
pub(crate) mod link {
    pub use highwater_node::testing::link::{Connector as Door, set_connector as set_door};
}

//! Aliases of renamed items, for programs written against earlier releases.
//!
//! The documented API (clients, embedded nodes and the test kit) keeps every released name. The parts that a node is
//! built from (actors, handles of replicas, gateways) are hidden from the documentation: their renamed types and
//! modules keep their old paths, and everything else may change.
//!
//! Each module here is re-exported by the public module of the same name.

mod methods;
#[cfg(feature = "node-core")]
pub(crate) mod node;
#[cfg(test)]
mod tests;

pub(crate) mod api {
    pub use crate::api::{OffsetResult as OffsetAnswer, SettleResult as Standing};
}

pub(crate) mod batch {
    pub use crate::batch::patch_offset_and_epoch as place;
}

#[cfg(feature = "node-core")]
pub(crate) mod config {
    pub use crate::config::RetentionLimit as Keep;
}

pub(crate) mod limits {
    pub use crate::limits::{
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
    pub use crate::testing::link::{Connector as Door, set_connector as set_door};
}

#[cfg(feature = "client")]
pub(crate) mod quic {
    pub use crate::wire::quic::{
        CERTIFICATE_REQUIRED_MESSAGE as NEEDS_CERTIFICATE, IDLE_TIMEOUT as IDLE_MAX, KEEP_ALIVE_INTERVAL as KEEP_ALIVE,
        NetworkPath as Way, READ_STALL_TIMEOUT as FRAME_STALL_MAX, STREAMS_MAX as LINKS_MAX,
        allow_large_packets as take_large_packets,
    };
}

pub(crate) mod wire {
    pub use crate::api::*;
    pub use crate::wire::{
        AdmissionCheck as Gate, FrameReceiver as LinkReceiver, FrameSender as LinkSender, FrameStream as Link,
        MESSAGE_BYTES_MAX as HEAD_BYTES_MAX, StreamClosed as LinkClosed,
    };
}

//! The hidden modules of releases that were one crate. The crate's root re-exports them.
//!
//! Each module needs its own `#[doc(hidden)]`: rustdoc does not apply that of a glob import to nested re-exports.

#[cfg(feature = "node-core")]
pub use super::node::*;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use highwater_cli as cli;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use highwater_protocol::sasl;

#[doc(hidden)]
pub mod api {
    pub use highwater_protocol::api::*;
    pub use highwater_protocol::api::{OffsetResult as OffsetAnswer, SettleResult as Standing};
}

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod chaos {
    pub use highwater_checker::{self as checker, history};
    pub use highwater_harness::*;
}

#[cfg(feature = "client")]
#[doc(hidden)]
pub mod connect {
    pub use highwater_client::locator::connect::*;
}

#[doc(hidden)]
pub mod wire {
    pub use super::api::*;
    pub use highwater_protocol::wire::*;
    pub use highwater_protocol::wire::{
        AdmissionCheck as Gate, FrameReceiver as LinkReceiver, FrameSender as LinkSender, FrameStream as Link,
        MESSAGE_BYTES_MAX as HEAD_BYTES_MAX, StreamClosed as LinkClosed,
    };

    #[cfg(feature = "client")]
    pub mod quic {
        pub use highwater_protocol::wire::quic::*;
        pub use highwater_protocol::wire::quic::{
            CERTIFICATE_REQUIRED_MESSAGE as NEEDS_CERTIFICATE, IDLE_TIMEOUT as IDLE_MAX,
            KEEP_ALIVE_INTERVAL as KEEP_ALIVE, NetworkPath as Way, READ_STALL_TIMEOUT as FRAME_STALL_MAX,
            STREAMS_MAX as LINKS_MAX, allow_large_packets as take_large_packets,
        };
    }
}

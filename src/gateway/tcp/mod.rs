//! The parts of a connection that all TCP gateways share: accepting it, TLS, reading frames into the pools, writing
//! responses, and logging in by SASL.
//!
//! ```text
//!  listener: accept, count, move to an arbiter → tls: handshake → the gateway's frames ⇄ sasl: login, expiry
//! ```
//! **Invariant:** a gateway gets a connection only if it satisfies the listener's TLS mode.

#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
#[cfg_attr(
    not(any(feature = "kafka", feature = "rocketmq")),
    allow(dead_code, reason = "AMQP has its own idle timeout")
)]
mod frames;
#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
mod listener;
#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
#[cfg_attr(not(feature = "kafka"), allow(dead_code, reason = "only the Kafka gateway uses all of it"))]
mod sasl;
mod tls;
#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
mod writes;

#[cfg(all(test, feature = "kafka"))]
pub(super) use frames::PARTIAL_FRAME_TIMEOUT;
#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
pub(super) use frames::{FrameSource, StreamEnded};
#[cfg(feature = "kafka")]
pub(super) use frames::{IDLE_TIMEOUT, INITIAL_RESERVE_BYTES};
#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
pub use sasl::Sasl;
#[cfg(feature = "kafka")]
pub(super) use sasl::{LoginEnded, Reply};
#[cfg(feature = "http")]
pub(super) use tls::Security;
pub(super) use tls::{Stream, Tls};
#[cfg(any(feature = "kafka", feature = "rocketmq", feature = "amqp"))]
pub(super) use writes::WriteBatch;

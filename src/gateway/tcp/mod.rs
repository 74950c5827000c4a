//! The parts of a connection that all TCP gateways share: accepting it, TLS, and logging in by SASL.
//!
//! ```text
//!  listener: accept, count, move to an arbiter → tls: handshake → the gateway's frames ⇄ sasl: login, expiry
//! ```
//! **Invariant:** a gateway gets a connection only if it satisfies the listener's TLS mode.

#[cfg(any(feature = "kafka", feature = "rocketmq"))]
mod listener;
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
mod sasl;
mod tls;

#[cfg(any(feature = "kafka", feature = "rocketmq"))]
pub(super) use listener::Accepted;
#[cfg(any(feature = "kafka", feature = "rocketmq"))]
pub(super) use sasl::{LoginEnded, Reply, Sasl};
#[cfg(feature = "http")]
pub(super) use tls::Security;
pub(super) use tls::{Stream, Tls};

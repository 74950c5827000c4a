//! The parts of a connection that all TCP gateways share: accepting it, TLS, and logging in by SASL.
//!
//! ```text
//!  listener: accept, count, move to an arbiter → tls: handshake → the gateway's frames ⇄ sasl: login, expiry
//! ```
//! **Invariant:** a gateway gets a connection only if it satisfies the listener's TLS mode.

#[cfg(feature = "kafka")]
mod listener;
#[cfg(feature = "kafka")]
mod sasl;
mod tls;

#[cfg(feature = "kafka")]
pub(super) use listener::Accepted;
#[cfg(feature = "kafka")]
pub(super) use sasl::{LoginEnded, Reply, Sasl};
#[cfg(feature = "http")]
pub(super) use tls::Security;
pub(super) use tls::{Stream, Tls};

//! A network in virtual time: one [`Hub`] per simulation, one [`SimNetwork`] per boot (one run of a node's process).
//!
//! Models QUIC as the transport sees it: each node dials each peer once per lane, and a connection carries four ordered
//! streams. A message is either delayed, or lost together with all later ones when its connection breaks. Both ends
//! then get `down`: at once, or one of them up to [`Timing::apart`] later, and messages that this end sends meanwhile
//! are lost. While a link is blocked, messages are held as by retransmission: they arrive after healing, unless the
//! connection timed out ([`Timing::notice`]) before. Each message arrives as one newly allocated `Bytes`, as from a
//! real network.
//!
//! **Invariant:** same seed and same calls, same history ([`Hub::fingerprint`]).
//! **Invariant:** nothing that a boot (one run of a node's process) sends after `Hub::cut` is delivered (asserted).
//! **Invariant:** the inbox is called without any lock held, in a task of the receiving node.
//!
//! A *lane* is a class of traffic with connections of its own: control, data or bulk.

mod hub;
mod state;

pub use hub::{Hub, SimNetwork};

use std::time::Duration;

/// Delays and limits of the simulated network. Virtual time moves in steps of 1 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Minimum time from send to delivery.
    pub delay: Duration,
    /// Upper bound of the random delay that each message gets in addition to `delay`.
    pub jitter: Duration,
    /// Time after which a connection to a dead or unreachable node is closed (QUIC's idle timeout).
    pub notice: Duration,
    /// Maximum delay between the two ends noticing that a connection broke.
    pub apart: Duration,
    /// Initial delay before a connection is dialled again; doubles up to `redial_max`.
    pub redial_min: Duration,
    /// Maximum delay before a connection is dialled again.
    pub redial_max: Duration,
    /// Maximum bytes that are sent but not yet delivered, per peer and lane; further sends are rejected.
    pub waiting_max: usize,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            delay: Duration::from_micros(300),
            jitter: Duration::from_millis(2),
            notice: Duration::from_secs(5),
            apart: Duration::ZERO,
            redial_min: Duration::from_millis(20),
            redial_max: Duration::from_secs(1),
            waiting_max: 64 << 20,
        }
    }
}

#[cfg(test)]
mod tests;

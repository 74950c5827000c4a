//! Gateway for AMQP 1.0, the protocol of JMS clients such as Apache Qpid JMS.
//!
//! ```text
//!  socket → frames → wire (protocol) → dispatch ─┬─ producers → publish, transactions ─┐
//!                      ↑                         └─ consumers ─────────────────────────┴→ routed Client → any node
//!                      └─────────── link: commands ──────┘
//! ```
//! **Invariants**
//! - Any node serves any destination: AMQP's clients know no leaders.
//! - Requests go through the routed client of their caller, so the serving node applies ACLs and quotas.
//! - One task serves a connection with all its links, so they share state without locks.
//!
//! See `docs/internals/amqp.md` for the design.

mod address;
mod consumers;
mod context;
mod dispatch;
mod error;
mod frames;
mod handshake;
#[cfg(any(test, feature = "testing"))]
pub mod in_process;
mod link;
mod listener;
#[doc(hidden)]
pub mod message;
mod producers;
#[doc(hidden)]
pub mod protocol;
mod publish;
mod serve;
mod shared;
mod temporary;
#[cfg(any(test, feature = "testing"))]
#[cfg_attr(not(test), allow(dead_code, reason = "the simulation uses only a part"))]
#[doc(hidden)]
pub mod test_client;
mod transactions;
mod wire;

use context::Context;
use link::Link;
pub(super) use shared::Shared;
use temporary::Temporary;
use wire::Wire;

//! Gateway for RocketMQ's two protocols: Remoting, which the classic SDKs speak, and the gRPC protocol of 5.x.
//!
//! ```text
//!  remoting (TCP) ─┐                       ┌─ publish, retry, transactions
//!                  ├─ access → Context ────┤
//!  grpc (HTTP/2) ──┘                       └─ groups, filter                 → routed Client → any node's Broker
//! ```
//! **Invariants**
//! - Any node serves any request, as name server and as broker: RocketMQ's clients cannot be redirected.
//! - Requests go through the routed client of their caller, so the serving node applies ACLs and quotas.
//! - A send succeeds only after a quorum has stored it.
//!
//! See `docs/reference/rocketmq-compatibility.md` for what is served.

mod access;
mod context;
mod error;
mod filter;
mod groups;
pub(crate) mod grpc;
mod leases;
mod message;
mod names;
mod publish;
pub(crate) mod remoting;
mod retry;
mod shared;
#[cfg(test)]
mod tests;
mod transactions;

use context::Context;
use error::{Error, ErrorKind};
pub(super) use shared::Shared;

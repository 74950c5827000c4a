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

#![allow(missing_docs, reason = "the items are public only for tests")]

mod access;
mod context;
mod deliveries;
mod error;
#[doc(hidden)]
pub mod filter;
#[doc(hidden)]
pub mod groups;
pub mod grpc;
#[doc(hidden)]
pub mod leases;
#[doc(hidden)]
pub mod message;
mod names;
#[doc(hidden)]
pub mod publish;
#[doc(hidden)]
pub mod remoting;
mod retry;
mod shared;
#[doc(hidden)]
pub mod transactions;

#[doc(hidden)]
pub use {
    context::Context,
    error::{Error, ErrorKind},
    shared::Shared,
};

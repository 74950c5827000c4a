//! Support for programs that embed nodes: clients that need no network port, and actix actors for publishing and
//! consuming.
//!
//! - [`LocalCluster`] is a cluster in this process, its certificates and ports included.
//! - [`Client::in_process`](crate::client::Client::in_process) connects to nodes of this process over channels, with
//!   the same types as over the network.
//! - [`Publisher`] is an actor that accepts [`Publish`] messages; [`deliver_to`] sends consumed records to any actor
//!   that accepts [`Delivery`](crate::client::Delivery) messages, and requests more when the actor has handled them.
//!   [`work_for`] does the same with records of a work queue; there the handler's result decides whether a record has
//!   succeeded or failed.
//!
//! A node that fails leaves the program alive, and **the failure shows only in [`Node::run`](crate::node::Node::run)**:
//! await that future alongside the program's own work, from the node's start and for as long as the node is needed. It
//! also resolves for a node that never starts serving, while `serving` alone would wait forever:
//!
//! ```no_run
//! # async fn example(node: highwater::node::Node) -> Result<(), Box<dyn std::error::Error>> {
//! tokio::select! {
//!     stopped = node.run() => stopped?,
//!     () = node.serving() => {}
//! }
//! # Ok(()) }
//! ```
//!
//! Deliberately not here: the rules of producing and consuming, which are in `client`.

#![deny(missing_debug_implementations)]

mod bridge;
mod cluster;
mod local;
mod publisher;

pub use bridge::{Work, deliver_to, work_for};
pub use cluster::LocalCluster;
pub use local::LocalDialer;
pub use publisher::{Publish, PublishError, Publisher};

//! Support for programs that embed nodes: clients that need no network port, and actix actors for publishing and
//! consuming.
//!
//! - [`LocalCluster`] is a cluster in this process, its certificates and ports included.
//! - [`Node::open`](crate::Node::open) starts one node, alone or as one of several, and
//!   [`Node::client`](crate::Node::client) reaches its whole cluster without a listener.
//! - [`ActorPool`] runs actors that receive the records of a queue or a consumer group as [`Work`] messages, and
//!   replaces those that fail.
//! - [`Publisher`] publishes for an actor, in order and with back-pressure.
//!
//! A node that fails leaves the program alive. Await [`Node::failed`](crate::Node::failed) or
//! [`LocalCluster::failed`] beside the program's own work.
//!
//! Deliberately not here: the rules of producing and consuming, which are in `client`.

mod cluster;
mod local;

pub use cluster::LocalCluster;
pub use highwater_client::actors::{ActorPool, Publish, PublishError, Publisher, Work, deliver_to, work_for};
pub use local::LocalDialer;

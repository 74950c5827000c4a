//! Support for programs that embed nodes: clients that need no network port, and actix actors for publishing and
//! consuming.
//!
//! - [`LocalCluster`] is a cluster in this process, its certificates and ports included.
//! - [`Node::open`](crate::Node::open) starts one node, alone or as one of several, and
//!   [`Node::client`](crate::Node::client) reaches its whole cluster without a listener.
//! - [`Publisher`] is an actor that accepts [`Publish`] messages; [`deliver_to`] sends consumed records to any actor
//!   that accepts [`Delivery`](highwater_client::Delivery) messages, and requests more when the actor has handled them.
//!   [`work_for`] does the same with records of a work queue; there the handler's result decides whether a record has
//!   succeeded or failed.
//!
//! A node that fails leaves the program alive. Await [`Node::failed`](crate::Node::failed) or
//! [`LocalCluster::failed`] beside the program's own work.
//!
//! Deliberately not here: the rules of producing and consuming, which are in `client`.

mod cluster;
mod local;

pub use cluster::LocalCluster;
pub use highwater_client::actors::{Publish, PublishError, Publisher, Work, deliver_to, work_for};
pub use local::LocalDialer;

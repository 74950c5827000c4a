//! The documented modules: re-exports of the crates beneath this one, with the documentation for programs.

#[cfg(feature = "client")]
pub mod client;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(all(test, feature = "cli"))]
mod tests;

#[cfg(feature = "node-core")]
pub use highwater_node::embed;
#[cfg(feature = "client")]
pub use highwater_protocol::tls;
pub use highwater_protocol::{advice, filter, types};

/// Record batches, in Kafka's format (version 2): the unit in which records are sent, stored and fetched.
/// [`highwater_protocol::batch`] describes their layout and invariants.
pub mod batch {
    #[doc(hidden)]
    pub use crate::released::batch::*;
    pub use highwater_protocol::batch::*;
}

/// The configuration of a node: the keys of its file, their defaults, and their validation.
///
/// Every key has a default, and an unknown key is an error. [`Variables`](config::Variables) override the keys of a
/// file. Relative paths are relative to the node's working directory. [`highwater_broker::config`] lists the sections.
#[cfg(feature = "node-core")]
pub mod config {
    #[doc(hidden)]
    pub use crate::released::config::*;
    pub use highwater_broker::config::*;
}

/// Every limit, with its unit and its reason. Defaults of the config are here too.
/// [`highwater_protocol::limits`] explains the terms.
pub mod limits {
    #[doc(hidden)]
    pub use crate::released::limits::*;
    pub use highwater_protocol::limits::*;
}

/// A broker node in this process.
///
/// - A storage error stops the node, and the program keeps running. Every caller of [`failed`](node::Node::failed),
///   [`ready`](node::Node::ready), [`run`](node::Node::run) or [`shutdown`](node::Node::shutdown) gets the error, as do
///   the node's own clients.
/// - A panic in one replica's actor stops only that replica.
/// - Several nodes can run in one process without sharing anything.
#[cfg(feature = "node-core")]
pub mod node {
    pub use highwater_node::{Builder, Node, NodeError, Source};
}

//! The controller: the Raft group that keeps the cluster's metadata, namely nodes, topics, replica placement, replica
//! ids and producer ids.
//!
//! Entry points: [`Controller`] is a node's handle; [`machine`] has the rules; [`placement`] decides where replicas go.

mod actor;
mod answer;
mod handle;
pub mod machine;
pub mod placement;
pub mod reconcile;
mod replica_health;

pub use answer::{Answer, ExecuteError, Executed};
pub use handle::{Controller, GROUP};
pub use replica_health::{ReplicaHealth, ReplicaTrouble};

pub use crate::released::node::controller::*;

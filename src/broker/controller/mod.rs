//! The controller: the Raft group that keeps the cluster's metadata, namely nodes, topics, replica placement, replica
//! ids and producer ids.
//!
//! Entry points: [`Controller`] is a node's handle; [`machine`] has the rules; [`placement`] decides where replicas go.

mod actor;
mod handle;
pub mod machine;
pub mod member_steps;
pub mod placement;
pub mod planner;
mod queue_checks;
pub mod reconcile;
mod replica_health;
mod response;

pub use handle::{COMMAND_TIMEOUT, CONTROLLER_GROUP, Controller};
pub use replica_health::{ListenerAddress, ReplicaHealth, ReplicaProblem};
pub(crate) use response::rejection_to_api_error;
pub use response::{CommandOutput, ExecuteError, ExecuteResponse};

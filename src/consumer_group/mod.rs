//! Consumer groups: members, assignment and offsets, at each group's coordinator.
//!
//! Entry points: [`Groups`] for client sessions; [`machine`] for the replicated state machine; [`classic`] for members
//! that speak Kafka's protocol.

mod actor;
pub mod classic;
mod convert;
mod handle;
pub mod machine;
mod observe;

pub use handle::{ClusterView, CommittedOffset, GroupListing, GroupOffset, Groups};

pub use crate::released::node::consumer_group::*;

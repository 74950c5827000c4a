//! The node as a member of its cluster: finding and joining it, and moving replicas and leaderships between nodes.

pub(crate) mod address_book;
pub(crate) mod bootstrap;
pub(crate) mod cluster_upkeep;
mod former_cluster;
pub(crate) mod leader_balancer;
pub(crate) mod member_changes;
pub(crate) mod membership;
pub(crate) mod moves;
mod slow_links;

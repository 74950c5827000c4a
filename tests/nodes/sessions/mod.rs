//! Tests of parked fetches and subscriptions on whole clusters.

mod filters;
mod follower;
mod unready_leader;

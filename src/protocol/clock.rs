//! Monotonic time. With the feature `node` it comes from the node's clock, which a simulation can advance.

#[cfg(feature = "node")]
pub use highwater_raft::clock::now;

/// Returns the current time of the monotonic clock.
#[cfg(not(feature = "node"))]
pub fn now() -> tokio::time::Instant {
    tokio::time::Instant::now()
}

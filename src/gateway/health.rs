//! What a node reports to monitors.

/// The source of the node's health and metrics; queried for each HTTP request.
pub trait Health: Send + Sync + 'static {
    /// Checks whether the process can keep running without a restart; the error says why not.
    fn liveness(&self) -> Result<(), String>;
    /// Whether the node serves clients; the error says why not.
    fn readiness(&self) -> Result<(), String>;
    /// Returns the metrics in the format of [`CONTENT_TYPE`](crate::metrics::CONTENT_TYPE).
    fn metrics(&self) -> String;
}

//! What a node reports to monitors.

/// The source of the node's health and metrics; queried for each HTTP request.
pub trait Health: Send + Sync + 'static {
    /// Checks whether the process can keep running without a restart; the error says why not.
    fn liveness(&self) -> Result<(), String>;
    /// Whether the node serves clients; the error says why not.
    fn readiness(&self) -> Result<(), String>;
    /// Describes the faults that leave the node live and ready, such as a full disk or partitions without a quorum.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }
    /// Checks whether every Raft group keeps its quorum if the node stops now; the error says why not.
    fn safe_to_stop(&self) -> Result<(), String> {
        self.readiness()
    }
    /// Returns the metrics in the format of [`CONTENT_TYPE`](highwater_broker::metrics::CONTENT_TYPE).
    fn metrics(&self) -> String;
}

//! The lifecycle phases of a node, which only ever advance.

use std::sync::Arc;
use tokio::sync::watch;

/// A lifecycle phase of a node, ordered from start to stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The node recovers its log and connects to its peers.
    #[default]
    Starting,
    /// The node serves clients.
    Serving,
    /// The node accepts no new connection, moves its leaderships and their clients to other nodes, and completes
    /// requests in flight.
    Draining,
    /// Waiting clients are redirected to other nodes; sessions close; the log is flushed and sealed.
    Closing,
    /// Shutdown is complete.
    Stopped,
}

/// The current phase of one node, which tasks can read, advance and wait for. Clones share the same state.
#[derive(Clone, Default)]
pub struct PhaseTracker(Arc<watch::Sender<Phase>>);

impl PhaseTracker {
    /// Returns the current phase.
    pub fn current(&self) -> Phase {
        *self.0.borrow()
    }

    /// Advances to `phase`; does nothing if the node is already in that phase or a later one.
    pub fn advance_to(&self, phase: Phase) {
        self.0.send_if_modified(|current| {
            let is_later = phase > *current;
            if is_later {
                *current = phase;
            }
            is_later
        });
    }

    /// Waits until the node has reached `phase` or a later one.
    pub async fn wait_for(&self, phase: Phase) {
        // The sender is in `self`: it cannot be gone while this waits.
        let _ = self.0.subscribe().wait_for(|current| *current >= phase).await;
    }
}

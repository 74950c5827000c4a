//! What both `highwater-raft` and the Highwater client need. The client must build without Raft and storage, so neither
//! can take these from the other.

mod backoff;
mod bugs;

pub use backoff::{Backoff, retry};
pub use bugs::{ArchiveBug, Bug, MirrorBug, StorageBug};

/// Returns the time that `bytes` take at 256 kbit/s, the lowest rate that timeouts allow for.
pub const fn slowest_transfer(bytes: u64) -> std::time::Duration {
    std::time::Duration::from_millis(bytes / 32)
}

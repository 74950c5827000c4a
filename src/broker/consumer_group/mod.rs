//! Consumer groups: members, assignment and offsets, at each group's coordinator.
//!
//! Entry points: [`Groups`] for client sessions; [`machine`] for the replicated state machine; [`classic`] and
//! [`kafka`] for members that speak Kafka's protocols.

mod actor;
pub mod classic;
mod convert;
mod handle;
pub mod kafka;
mod lag;
pub mod machine;
mod observe;
pub mod offsets_log;
mod progress;
mod self_assigning;
mod transactions;

pub use handle::{ClusterView, GroupListing, GroupOffsets, Groups};
pub use lag::{ConsumerLagTracker, Lag, WatermarkSamples};
pub use machine::CommitOffset as CommittedOffset;
pub use progress::TopicProgress;
pub use transactions::{Executed, MarkerDelivery};

use highwater_protocol::types::TopicId;

/// The name of Kafka's internal topic of offsets. Its records are those of [`offsets_log`].
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The id of [`OFFSETS_TOPIC`]. No other topic has it, since it is not a random UUID.
pub const OFFSETS_TOPIC_ID: TopicId = TopicId(*b"consumer_offsets");

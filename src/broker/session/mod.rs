//! Consumer sessions, one per connection: fetches that wait for records, push subscriptions, and the reads for both. A
//! subscription is limited by its credit, the records and bytes that the client has granted. The response pool bounds
//! the memory of responses.
//!
//! Entry points: [`Session`] is the handle of a connection's actor, for fetches and subscriptions. Produce, offsets and
//! requests about the cluster go through [`Broker`](crate::Broker), which all sessions of a node share. The
//! rules are in `machine` (with `long_poll` for long polls and `subscription` for push); the actor only feeds it inputs
//! and carries out its effects, such as reads (`read`, and `filtered` for requests with a filter). A
//! [`PartitionWatch`] tells a gateway which partitions are worth a fetch.
//!
//! **Invariants**
//! - Nothing here polls for changes: a session acts on a request, a wake-up, a deadline or a finished read.
//! - Bytes of responses are taken from the response pool before they are kept, when a fetch wakes and not while it
//!   waits.
//! - Records are read for a subscription only within credit that was reserved first.
//!
//! Not here: admission (`auth`), streams and frames (`gateway`), assignments of group members (`consumer_group`).

mod actor;
mod filtered;
mod long_poll;
mod machine;
mod observe;
mod read;
mod subscription;
#[cfg(test)]
mod tests;
mod view;
mod watch;

pub use actor::{FetchResponse, PushedDelivery, Session};
pub use watch::{PartitionWatch, WatchChanges, Watermarks};

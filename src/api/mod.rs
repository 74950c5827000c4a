//! Requests and answers of a broker, whatever protocol carries them, and their encoding in native frames. Fields have
//! one-letter names on the wire; the announced length of a list is never trusted for allocation.
//!
//! A frame's head is its encoded message, without the record batches. A link is one ordered stream of frames within a
//! connection. Credit is the number of records and bytes that a subscriber allows the node to push to it. A work queue
//! leases single records to workers.

mod cluster;
mod data;
mod groups;
mod queues;
mod refusal;
mod topics;

pub use cluster::*;
pub use data::*;
pub use groups::*;
pub use queues::*;
pub use refusal::*;
pub use topics::*;

use bytes::{BufMut, BytesMut};
use serde::Serialize;

macro_rules! messages {
    ($($(#[$doc:meta])* $kind:ident = $n:literal),* $(,)?) => {
        /// Kind of a message, as a number in native frames. A number is never used again for another kind.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Kind { $($(#[$doc])* $kind = $n),* }

        impl Kind {
            /// All kinds of message, in the order of their numbers.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];
            /// Finds the kind with this number.
            pub fn from_u8(n: u8) -> Option<Self> {
                match n { $($n => Some(Self::$kind),)* _ => None }
            }
        }

        /// Request or answer: the decoded head of a frame.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Message { $($(#[$doc])* $kind($kind)),* }

        impl Message {
            /// Returns the `Kind` that identifies this message in a frame's header.
            pub fn kind(&self) -> Kind {
                match self { $(Self::$kind(_) => Kind::$kind),* }
            }
            /// Appends the message, encoded as MessagePack.
            pub fn encode(&self, out: &mut BytesMut) {
                let mut serializer = rmp_serde::Serializer::new(out.writer()).with_struct_map();
                match self { $(Self::$kind(head) => head.serialize(&mut serializer)),* }
                    .expect("plain heads in memory always encode")
            }
            /// Decodes a head of this kind, or says why it does not decode.
            pub fn decode(kind: Kind, head: &[u8]) -> Result<Self, String> {
                let failed = |error| why(&error, head.len());
                match kind { $(Kind::$kind => crate::types::decode(head).map(Self::$kind).map_err(failed)),* }
            }
        }

        $(impl From<$kind> for Message {
            fn from(head: $kind) -> Self { Self::$kind(head) }
        })*
    };
}

/// Explains why a head of `len` bytes does not decode.
fn why(error: &rmp_serde::decode::Error, len: usize) -> String {
    use rmp_serde::decode::Error;
    match error {
        // The decoder's messages for these are about I/O; with a slice the only cause is that it ends too early.
        Error::InvalidMarkerRead(_) | Error::InvalidDataRead(_) => {
            format!("it ends after {len} bytes, with more announced")
        }
        error => error.to_string(),
    }
}

messages! {
    /// Refusal; any request may be answered with it.
    Refused = 1,
    /// First message of a connection.
    Hello = 2,
    /// Answer to `Hello`.
    Welcome = 3,
    /// Asks for nodes, topics and leaders.
    Metadata = 4,
    /// Answer to `Metadata`.
    MetadataAnswer = 5,
    /// Appends batches to a partition.
    Produce = 6,
    /// Answer to `Produce`.
    Produced = 7,
    /// Long poll for records.
    Fetch = 8,
    /// Answer to `Fetch`.
    Fetched = 9,
    /// Asks to resolve positions (earliest, latest, a time or an offset) to offsets.
    ListOffsets = 10,
    /// Answer to `ListOffsets`.
    ListedOffsets = 11,
    /// Asks for a new producer id.
    InitProducer = 12,
    /// Answer to `InitProducer`.
    ProducerReady = 13,
    /// Starts a push subscription on this link.
    Subscribe = 14,
    /// Records pushed to a subscriber, within the credit that it granted.
    Delivery = 15,
    /// Adds credit to a subscription.
    Grant = 16,
    /// Ends a subscription; answered with `Done` after the last delivery.
    Unsubscribe = 17,
    /// Answer to a request that returns nothing.
    Done = 18,
    /// Creates a topic.
    CreateTopic = 19,
    /// Answer to `CreateTopic`.
    TopicCreated = 20,
    /// Deletes a topic.
    DeleteTopic = 21,
    /// Changes a topic's settings.
    AlterTopic = 22,
    /// Asks for the coordinator of a group.
    FindGroup = 23,
    /// Answer to `FindGroup`.
    GroupFound = 24,
    /// Joins a group, or changes the subscription of a member.
    Join = 25,
    /// Answer to `Join`.
    Joined = 26,
    /// Keeps a member's session alive; answered when its assignment changes, or its wait is over.
    Heartbeat = 27,
    /// Answer to `Heartbeat`.
    HeartbeatAnswer = 28,
    /// Removes a member from its consumer group.
    Leave = 29,
    /// Commits offsets of a consumer group.
    Commit = 30,
    /// Answer to `Commit`.
    Committed = 31,
    /// Asks for the list of consumer groups.
    ListGroups = 32,
    /// Answer to `ListGroups`.
    GroupList = 33,
    /// Asks for the description of a group.
    DescribeGroup = 34,
    /// Answer to `DescribeGroup`.
    GroupDescription = 35,
    /// Moves the committed offsets of a group without members.
    ResetGroup = 36,
    /// Deletes a group without members.
    DeleteGroup = 37,
    /// Asks for the state of the cluster.
    ClusterStatus = 38,
    /// Answer to `ClusterStatus`.
    ClusterStatusAnswer = 39,
    /// Asks a partition's leader to hand over leadership to another node.
    TransferLeader = 40,
    /// Sets the offsets at which a consumer group starts in partitions without a committed offset.
    Start = 41,
    /// Answer to `Start`.
    Started = 42,
    /// Asks for records of a work queue.
    Acquire = 43,
    /// Answer to `Acquire`.
    Acquired = 44,
    /// Reports a worker's verdicts (such as processed, failed or rejected) on records of a work queue.
    Settle = 45,
    /// Answer to `Settle` and `Renew`.
    Settled = 46,
    /// Renews the leases of records that a worker still has.
    Renew = 47,
    /// Asks for the state of a work queue.
    DescribeQueue = 48,
    /// Answer to `DescribeQueue`.
    QueueDescription = 49,
    /// Removes records from a work queue at an operator's request.
    PurgeQueue = 50,
    /// Answer to `PurgeQueue`.
    Purged = 51,
    /// Deletes the oldest records of a partition.
    DeleteRecords = 60,
    /// Deletes committed offsets of a group.
    DeleteOffsets = 61,
}

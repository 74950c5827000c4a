//! The documented modules: re-exports of the crates beneath this one, with the documentation for programs. Each item is
//! named here, so a `pub` item of those crates is not public by accident.

#[cfg(feature = "client")]
pub mod client;
pub mod limits;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(all(test, feature = "cli"))]
mod tests;

#[cfg(feature = "node-core")]
pub use highwater_node::embed;
#[cfg(feature = "client")]
pub use highwater_protocol::tls;
pub use highwater_protocol::{advice, filter};

/// Record batches, in Kafka's format (version 2): the unit in which records are sent, stored and fetched.
/// [`highwater_protocol::batch`] describes their layout and invariants.
pub mod batch {
    #[doc(hidden)]
    pub use crate::released::batch::*;
    pub use highwater_protocol::batch::{
        Batch, BatchError, BuildError, Builder, Compression, HEADER_LEN, Header, PREFIX_LEN, Producer, Record,
        RecordHeader, Records, RecordsError, murmur2, partition_of_key, patch_offset_and_epoch, split, split_stored,
        split_trusted,
    };
}

/// The configuration of a node: the keys of its file, their defaults, and their validation.
///
/// Every key has a default, and an unknown key is an error. [`Variables`](config::Variables) override the keys of a
/// file. Relative paths are relative to the node's working directory. [`highwater_broker::config`] lists the sections.
#[cfg(feature = "node-core")]
pub mod config {
    #[doc(hidden)]
    pub use crate::released::config::*;
    pub use highwater_broker::config::{
        Address, Archive, Cluster, Config, CredentialSource, Groups, Listener, ListenerKind, Listeners, Log, Node,
        OAuth, Pools, Problem, Problems, Protocol, Raft, Retention, RetentionLimit, Seed, Tls, TlsMode, Topics,
        Variables,
    };
}

/// A broker node in this process.
///
/// - A storage error stops the node, and the program keeps running. Every caller of [`failed`](node::Node::failed),
///   [`ready`](node::Node::ready), [`run`](node::Node::run) or [`shutdown`](node::Node::shutdown) gets the error, as do
///   the node's own clients.
/// - A panic in one replica's actor stops only that replica.
/// - Several nodes can run in one process without sharing anything.
#[cfg(feature = "node-core")]
pub mod node {
    pub use highwater_node::{Builder, Node, NodeError, Source};
}

/// Ids and small value types. Names are validated when parsed or decoded, so a name is always valid.
pub mod types {
    pub use highwater_protocol::types::{
        AbortedTransaction, AckLevel, Address, DEAD_LETTER_QUEUE, DELIVERED_UNKNOWN, EXPIRY_HEADER, Generation,
        GroupName, InvalidTransactionalId, MemberId, NAME_BYTES_MAX, NameError, NodeId, PRIORITY_DEFAULT,
        PRIORITY_HEADER, PRIORITY_MAX, Position, ProducerId, QUEUE_ATTEMPTS_MAX, QUEUE_BACKOFF_MS_MAX,
        QUEUE_LEASE_MS_MAX, QUEUE_LEASE_MS_MIN, QUEUE_SETTING, QueueConfig, QueueMode, QueueSpec, RESTORE_SETTING,
        SCHEDULE_HEADER, TARGET_QUEUE_HEADER, TopicId, TopicName, TopicPartition, TransactionOutcome, TransactionalId,
        TransactionalProducer, VERSION, security,
    };
}

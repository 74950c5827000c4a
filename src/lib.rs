//! A message broker with a Raft-replicated log: the client, and nodes that can be embedded in your program.
//!
//! | to | see |
//! |---|---|
//! | connect to a cluster, produce, consume, subscribe to pushed records | [`client`] |
//! | run a cluster or a node in your program, and connect actors to it | [`embed`], [`node`] |
//! | test a service against injected cluster faults, in virtual time | `testing`, with the feature of that name |
//!
//! Complete programs are in the `examples` directory. With `default-features = false`, Cargo features select what is
//! compiled:
//!
//! | feature | contents |
//! |---|---|
//! | `client` | the client alone |
//! | `node-core` | an embeddable node and its actors, with the native protocol only |
//! | `kafka`, `http` | `node-core` and one gateway: Kafka's protocol, or health and metrics |
//! | `node` | `node-core` and both of these gateways |
//! | `cli` | the `highwater` program |
//! | `testing` | simulated clusters for tests |
//!
//! ```
//! use highwater::{NewTopic, Position, Record, TopicName, embed::LocalCluster};
//! use std::time::Duration;
//!
//! const ORDERS: TopicName = TopicName::from_static("orders");
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let data_dir = tempfile::tempdir()?;
//! // Three nodes in this process. Their certificates, ports and records are stored in the directory.
//! let cluster = LocalCluster::open(data_dir.path(), 3).await?;
//! let client = cluster.client().await?;
//! client.admin().create_topic(NewTopic::new(ORDERS)).await?;
//!
//! let producer = client.producer().build();
//! let receipt = producer.send(Record::new(ORDERS, "2 apples")).await?;
//! receipt.await?; // stored on disk by a majority of replicas
//!
//! let mut consumer = client.consumer().follow([ORDERS], Position::Earliest).await?;
//! let orders = consumer.poll(Duration::from_secs(30)).await?;
//! assert_eq!(orders[0].value, Some("2 apples".into()));
//! cluster.shutdown().await?;
//! # Ok(()) }
//! ```
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
// The only exceptions are system calls that inject faults in `chaos::real`, which is part of the command line.
#![cfg_attr(feature = "cli", deny(unsafe_code))]
#![cfg_attr(not(feature = "cli"), forbid(unsafe_code))]

pub use batch::{Compression, RecordHeader};
pub use bytes::Bytes;
#[cfg(feature = "client")]
pub use client::{
    Acked, Admin, Client, Consumer, Delivery, Failure, Job, NewQueue, NewTopic, Producer, Record, Worker,
    consumer::{Credit, OutOfRange},
    producer::Receipt,
};
pub use filter::Filter;
pub use types::{AckLevel, GroupName, NodeId, Position, TopicName};

// Hidden modules are the broker's internals: they are public for the `chaos` crate and for tests.
// In layer order, lowest first: a module uses those above it (`tests/tidy.rs` has the list).
pub mod advice;
#[cfg(feature = "client")]
mod clock;
pub mod limits;
pub mod types;

pub mod batch;
#[cfg(feature = "node-core")]
pub mod config;
pub mod filter;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "client")]
pub mod tls;

#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod wire;

#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod runtime;

#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod replica;

#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod consumer_group;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod controller;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod health;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod partition;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod queue;

#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod peer;

#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod auth;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod broker;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod quota;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod session;

#[cfg(feature = "node-core")]
#[doc(hidden)]
pub mod gateway;

#[cfg(feature = "node-core")]
pub mod node;

#[cfg(feature = "client")]
pub mod client;

#[cfg(feature = "node-core")]
pub mod embed;

mod released;
#[cfg(feature = "node-core")]
#[doc(hidden)]
pub use {highwater_raft::sabotage, released::node::group};

#[cfg(any(test, feature = "testing"))]
pub mod testing;

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod chaos;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;

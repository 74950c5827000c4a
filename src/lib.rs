//! A message broker whose log is replicated by Raft: a client, and nodes that live inside your program.
//!
//! With `default-features = false, features = ["client"]` only the client is built. Whole programs are in the folder `examples`.
//!
//! # Connect
//! `highwater dev` prints the addresses of its nodes and the file of their CA.
//! ```no_run
//! # use highwater::*;
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let roots = tls::Roots::read("highwater-dev/certs/ca.pem".as_ref())?;
//! let client = Client::connect(["localhost:7420"], tls::client_config(&roots, None)?).await?;
//! # Ok(()) }
//! ```
//! # Produce
//! `send` waits for room in the buffer. Its receipt resolves when a majority has the record on disk.
//! ```
//! # use {highwater::*, std::time::Duration};
//! # #[cfg(feature = "testing")] testing::TestCluster::builder().nodes(1).run(async |cluster| {
//! # let client = cluster.client().await;
//! const ORDERS: TopicName = TopicName::from_static("orders");
//! client.admin().create_topic(NewTopic::new(ORDERS).partitions(3)).await?;
//! let producer = client.producer().build();
//! let receipt = producer.send(Record::new(ORDERS, "2 apples").key("ada").header("source", "shop")).await?;
//! assert_eq!(receipt.await?.offset, Some(0));
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//! # Consume in a group
//! Members share the partitions. A new group begins at the end unless it has a `start`.
//! ```
//! # use {highwater::*, std::time::Duration};
//! # #[cfg(feature = "testing")] testing::TestCluster::builder().nodes(1).run(async |cluster| {
//! # let client = cluster.client().await;
//! # const ORDERS: TopicName = TopicName::from_static("orders");
//! # client.admin().create_topic(NewTopic::new(ORDERS)).await?;
//! # client.producer().build().send(Record::new(ORDERS, "2 apples")).await?.await?;
//! const BILLING: GroupName = GroupName::from_static("billing");
//! let consumer = client.consumer().start(Position::Earliest).auto_commit(None);
//! let mut consumer = consumer.subscribe(BILLING, [ORDERS]).await?;
//! let orders = consumer.poll(Duration::from_secs(10)).await?;
//! assert_eq!(orders[0].value, Some("2 apples".into()));
//! consumer.commit().await?;
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//! # Have records pushed
//! The credit bounds the records that are sent and not handled yet.
//! ```
//! # use {highwater::*, std::time::Duration};
//! # #[cfg(feature = "testing")] testing::TestCluster::builder().nodes(1).run(async |cluster| {
//! # let client = cluster.client().await;
//! # const ORDERS: TopicName = TopicName::from_static("orders");
//! # client.admin().create_topic(NewTopic::new(ORDERS)).await?;
//! # client.producer().build().send(Record::new(ORDERS, "2 apples")).await?.await?;
//! let (seen, mut offsets) = tokio::sync::mpsc::channel(1);
//! let consumer = client.consumer().follow([ORDERS], Position::Earliest).await?;
//! let listening = consumer.listen(Credit { records: 10, ..Credit::default() }, move |order: Delivery| {
//!     let seen = seen.clone();
//!     async move { _ = seen.send(order.offset).await }
//! });
//! assert_eq!(offsets.recv().await, Some(0));
//! listening.stop().await?;
//! # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//! # Embed a cluster
//! Certificates and ports are made at the first start, and kept in the folder.
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = highwater::embed::LocalCluster::open("data", 3).await?;
//! let client = cluster.client().await?;
//! cluster.shutdown().await?;
//! # Ok(()) }
//! ```
//! # Test a service
//! The feature `testing` runs whole clusters in virtual time, from a seed.
//! ```
//! # use highwater::*;
//! # const ORDERS: TopicName = TopicName::from_static("orders");
//! # #[cfg(feature = "testing")]
//! testing::TestCluster::builder().seed(7).run(async |cluster| {
//!     let client = cluster.client().await;
//!     client.admin().create_topic(NewTopic::new(ORDERS)).await.unwrap();
//!     cluster.lose_power(cluster.leader(&ORDERS, 0).await);
//!     let producer = client.producer().build();
//!     let receipt = producer.send(Record::new(ORDERS, "2 apples")).await.unwrap();
//!     assert_eq!(receipt.await.unwrap().offset, Some(0));
//! });
//! ```
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test fails by panicking"))]
#![forbid(unsafe_code)]

pub use batch::{Compression, RecordHeader};
pub use bytes::Bytes;
#[cfg(feature = "client")]
pub use client::{
    Acked, Admin, Client, Consumer, Delivery, Failure, Job, NewQueue, NewTopic, Producer, Record, Worker,
    consumer::{Credit, OutOfRange},
    producer::Receipt,
};
pub use types::{AckLevel, GroupName, NodeId, Position, TopicName};

// Hidden modules are the broker's inside: they are public for the `chaos` crate and for tests.
// In layer order, lowest first: a module uses those above it (`tests/tidy.rs` has the list).
pub mod advice;
#[cfg(feature = "client")]
mod clock;
pub mod limits;
pub mod types;

pub mod batch;
#[cfg(feature = "node")]
pub mod config;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "client")]
pub mod tls;

#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod wire;

// One list of planted bugs, in the lowest crate that has some.
#[cfg(feature = "node")]
#[doc(hidden)]
pub use highwater_raft::sabotage;
#[cfg(not(feature = "node"))]
#[path = "../raft/src/sabotage.rs"]
#[doc(hidden)]
pub mod sabotage;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod runtime;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod replica;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod consumer_group;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod controller;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod partition;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod peer;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod auth;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod broker;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod quota;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod session;

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod gateway;

#[cfg(feature = "node")]
pub mod node;

#[cfg(feature = "client")]
pub mod client;

#[cfg(feature = "node")]
pub mod embed;

mod released;
#[cfg(feature = "node")]
#[doc(hidden)]
pub use released::group;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;

//! A message broker with a Raft-replicated log: the client, and nodes that can be embedded in your program.
//!
//! Every function below fails with [`Error`]. Names without a `use` line are at the root of this crate.
//!
//! # Connect
//! [`connect()`] takes what the command line's `--cluster` takes: addresses, a URL or a file. This finds a running
//! `highwater dev` and verifies its certificate.
//! ```no_run
//! # async fn run() -> highwater::Result<()> {
//! let client = highwater::connect("localhost").await?;
//! # Ok(()) }
//! ```
//!
//! # Produce
//! [`Client::publish`] resolves when a majority of the replicas has the record on disk. [`Admin::ensure_topic`] creates
//! the topic. For batching, compression and pipelining, see [`Producer`]; for typed values, [`Record::json`].
//! ```
//! # use highwater::*;
//! # #[cfg(feature = "testing")] testing::TestCluster::builder().nodes(1).run(async |cluster| {
//! # let client = cluster.client().await;
//! # client.admin().ensure_topic(NewTopic::new(ORDERS)).await?;
//! const ORDERS: TopicName = TopicName::from_static("orders");
//! let order = Record::new(ORDERS, "2 apples").key("ada").header("source", "shop");
//! println!("{:?}", client.publish(order).await?.offset);
//! # Ok::<_, Error>(()) }).unwrap();
//! ```
//!
//! # Consume in a consumer group
//! A [`GroupConsumer`] commits only what you mark as done. If `bill` fails, the batch is dropped and delivered again.
//! ```
//! # use highwater::*;
//! # #[cfg(feature = "testing")] testing::TestCluster::builder().nodes(1).run(async |cluster| {
//! # let client = cluster.client().await;
//! # const ORDERS: TopicName = TopicName::from_static("orders");
//! # client.admin().ensure_topic(NewTopic::new(ORDERS)).await?;
//! # client.publish(Record::new(ORDERS, "2 apples")).await?;
//! # async fn bill(order: &Delivery) -> Result<()> { order.text().map(drop) }
//! let mut orders = client.consumer().join("billing".parse()?, [ORDERS]).await?;
//! loop {
//!     let batch = orders.batch().await?;
//!     for order in &batch {
//!         bill(order).await?;
//!     }
//!     batch.commit().await?;
//! #   break;
//! }
//! # Ok::<_, Error>(()) }).unwrap();
//! ```
//!
//! # Have records pushed
//! At most ten records are sent ahead of the handler. A record that fails or panics is retried.
//! ```
//! # use highwater::*;
//! # #[cfg(feature = "testing")] testing::TestCluster::builder().nodes(1).run(async |cluster| {
//! # let client = cluster.client().await;
//! # const ORDERS: TopicName = TopicName::from_static("orders");
//! # client.admin().ensure_topic(NewTopic::new(ORDERS)).await?;
//! # client.publish(Record::new(ORDERS, "2 apples")).await?;
//! # async fn bill(_: &Delivery) -> Result<(), Failure> { Err(Failure::dead("end of the test")) }
//! # let stopped = async {
//! let orders = client.consumer().join("billing".parse()?, [ORDERS]).await?;
//! orders.process(Credit::records(10), async |order| Ok(bill(&order).await?)).await?;
//! # Ok::<_, Error>(()) }.await;
//! # assert_eq!(stopped.unwrap_err().kind(), ErrorKind::Handler);
//! # Ok::<_, Error>(()) }).unwrap();
//! ```
//!
//! # Embed a node or a cluster
//! A node on a data directory needs no port and no certificate. With a config file instead, it is one of several, and
//! its client reaches the whole cluster. Await [`failed`](node::Node::failed) beside your own work, and end with
//! [`shutdown_within`](node::Node::shutdown_within).
//! ```
//! # #[tokio::main] async fn main() -> highwater::Result<()> {
//! # let directory = tempfile::tempdir()?;
//! # std::env::set_current_dir(&directory)?;
//! use highwater::node::Node;
//!
//! let node = Node::open("data").await?;
//! let client = node.client();
//! # client.nodes().await?;
//! # Ok(node.shutdown().await?) }
//! ```
//! [`LocalCluster`](embed::LocalCluster) runs several nodes in one process, and creates their certificates and config
//! files:
//! ```
//! # #[tokio::main] async fn main() -> highwater::Result<()> {
//! # let directory = tempfile::tempdir()?;
//! # std::env::set_current_dir(&directory)?;
//! use highwater::embed::LocalCluster;
//!
//! let cluster = LocalCluster::open("data", 3).await?;
//! let client = cluster.client().await?;
//! # client.nodes().await?;
//! # Ok(cluster.shutdown().await?) }
//! ```
//!
//! # Test a service
//! With the feature `testing`, whole clusters run in virtual time, and lose power on demand.
//! ```
//! # use highwater::*;
//! # const ORDERS: TopicName = TopicName::from_static("orders");
//! # #[cfg(not(feature = "testing"))] fn main() {}
//! # #[cfg(feature = "testing")] fn main() -> Result<()> {
//! use highwater::testing::TestCluster;
//!
//! TestCluster::builder().nodes(3).run(async |cluster| {
//!     let client = cluster.client().await;
//!     client.admin().ensure_topic(NewTopic::new(ORDERS)).await?;
//!     client.publish(Record::new(ORDERS, "2 apples")).await?;
//!     cluster.lose_power(cluster.leader(&ORDERS, 0).await);
//!     let mut orders = client.consumer().join("billing".parse()?, [ORDERS]).await?;
//!     assert_eq!(orders.recv().await?.text()?, "2 apples");
//!     Ok(())
//! })
//! # }
//! ```
//!
//! # More
//! | To | See |
//! |---|---|
//! | Process a work queue, with retries and dead letters | [`Worker`] |
//! | Commit records, jobs and consumed offsets atomically | [`Transaction`] |
//! | Send a request and wait for its reply | [`Client::request`] |
//! | Publish from actix actors, and deliver records to them | [`embed`] |
//! | Manage topics, consumer groups, queues and the cluster | [`Admin`] |
//!
//! The `examples` directory has complete programs. `service.rs` there runs as three processes, each with an embedded
//! node, an HTTP server and actors.
//!
//! # Cargo features
//! With `default-features = false`, these select what is compiled:
//!
//! | Feature | Contents |
//! |---|---|
//! | `client` | The client alone |
//! | `node-core` | An embeddable node and its actors, with the native protocol only |
//! | `kafka`, `rocketmq`, `amqp`, `http` | `node-core` and one gateway: Kafka, RocketMQ, AMQP 1.0, or health and metrics |
//! | `console` | `http`, and the web console with its JSON API |
//! | `mirror` | `node-core`, and mirrors of Kafka clusters and of other Highwater clusters |
//! | `archive` | `node-core`, and tiered storage in an object store |
//! | `node` | `node-core`, `kafka` and `http` |
//! | `topic-files` | `client`, and export and apply of topics and queues as a TOML file |
//! | `cli` | The `highwater` program |
//! | `testing` | Simulated clusters for tests |
//!
//! This crate re-exports the crates that Highwater is built from, such as `highwater-client`. Depend only on this one:
//! the others have no stable API.
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]

// This crate has no logic. `exports` has the documented modules, and `released` the paths of earlier releases.
mod exports;
mod released;

pub use bytes::Bytes;
pub use exports::*;
#[cfg(feature = "client")]
#[doc(inline)]
pub use highwater_client::locator::connect::connect;
#[cfg(feature = "client")]
pub use highwater_client::{
    Acked, Admin, Client, ConnectionEvent, Consumer, Delivery, Failure, GroupConsumer, HandlerResult, Job, NewQueue,
    NewTopic, Producer, Record, Reply, TraceContext, Transaction, Work, Worker,
    consumer::{Batch, Credit, Event, Leaving, OutOfRange, Received},
    producer::Receipt,
};
pub use highwater_protocol::{
    Error, ErrorKind, Result,
    batch::{Compression, RecordHeader},
    filter::Filter,
    types::{AckLevel, GroupName, NodeId, Position, TopicName},
};
#[doc(hidden)]
pub use released::internals::*;

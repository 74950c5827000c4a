//! A test kit for services that use Highwater: a whole cluster in the test's own thread, in virtual time, from one
//! seed.
//!
//! The nodes run the product's own code over a simulated network and simulated disks. A minute of waiting takes about
//! a second in a debug build, and a failure can be reproduced from its seed. Nodes can be killed, lose power (and with
//! it the writes that no `fdatasync` has covered), be cut off, and come back. The wall clock is simulated too: use
//! [`Client::now`](crate::Client::now) and [`Record::delayed`](crate::Record::delayed), not `SystemTime::now`.
//!
//! ```toml
//! [dev-dependencies]
//! highwater = { path = "../highwater", features = ["testing"] }
//! tokio = { version = "1", features = ["rt", "time"] }
//! ```
//!
//! A test is a plain `#[test]`: [`Builder::run`] builds the runtime, starts the nodes, passes the cluster to the test,
//! and stops the nodes when the test's future ends. `run` returns the future's output.
//!
//! ```
//! use highwater::{client::{NewTopic, Record}, testing::TestCluster, types::{Position, TopicName}};
//! use std::time::Duration;
//!
//! // #[test]
//! fn order_survives_leader_power_loss() {
//!     let read = TestCluster::builder().seed(7).run(|cluster| async move {
//!         let client = cluster.client().await;
//!         let orders: TopicName = "orders".parse().unwrap();
//!         client.admin().create_topic(NewTopic::new(orders.clone())).await.unwrap();
//!
//!         // The leader loses power while the record is in flight; the producer retries automatically.
//!         let leader = cluster.leader(&orders, 0).await;
//!         let producer = client.producer().build();
//!         let receipt = producer.send(Record::new(orders.clone(), "one")).await.unwrap();
//!         cluster.lose_power(leader);
//!         assert_eq!(receipt.await.unwrap().offset, Some(0));
//!
//!         // A minute passes instantly. Then the node restarts from the data on its disk.
//!         tokio::time::sleep(Duration::from_secs(60)).await;
//!         cluster.start(leader).await;
//!         let mut consumer = client.consumer().assign([(orders, 0, Position::Earliest)]).await.unwrap();
//!         consumer.poll(Duration::from_secs(10)).await.unwrap().len()
//!     });
//!     assert_eq!(read, 1);
//! }
//! # order_survives_leader_power_loss();
//! ```
//!
//! **The service under test** takes a [`Client`](crate::Client) and runs beside the test as a task
//! (`tokio::spawn` or `tokio::task::spawn_local`); `examples/test_kit.rs` is a complete example. The
//! service must wait only through `tokio::time`: `std::thread::sleep` blocks the whole cluster, its own sockets and
//! files take real time, and `tokio::net` panics because the runtime has no I/O driver. `SystemTime` does not follow
//! the cluster's clock; use [`TestCluster::now_ms`], which also gives records their timestamps. A wait that never ends
//! does not hang the test as long as it has a deadline: virtual time jumps ahead when all tasks wait.
//!
//! **Faults**: [`kill`](TestCluster::kill), [`lose_power`](TestCluster::lose_power) and [`start`](TestCluster::start)
//! act on a node; [`partition`](TestCluster::partition), [`isolate`](TestCluster::isolate) and
//! [`heal`](TestCluster::heal) on the links between nodes; [`isolate_clients`](TestCluster::isolate_clients) on the
//! links to clients. Through [`disk`](TestCluster::disk) a node's disk fills up, stalls, fails a sync (the node stops,
//! and [`stopped`](TestCluster::stopped) returns the reason) or flips bits.
//!
//! **Many seeds** are tested by a loop around `run`: each seed gives another interleaving. A failed test shows its
//! cluster's seed on standard error, and that seed alone reproduces the failure.
//!
//! **Replay.** All randomness comes from the seed, except the order in which tokio polls ready branches of `select!`:
//! seeding that needs tokio built with `--cfg tokio_unstable`. [`REPLAYS`] says whether this build has the flag, and
//! [`HOW_TO_REPLAY`] how to set it. Without it tests still run, but a seed reproduces a run only approximately. Each
//! cluster prints which case applies to standard error.

#[cfg(feature = "archive")]
#[doc(hidden)]
pub use highwater_node::testing::bucket;
#[cfg(feature = "mirror")]
#[doc(hidden)]
pub use highwater_node::testing::mirrors;
#[cfg(feature = "amqp")]
#[doc(hidden)]
pub use highwater_node::testing::{AmqpDelivery, AmqpMessage, AmqpOutcome, AmqpSession};
pub use highwater_node::testing::{Builder, HOW_TO_REPLAY, Outage, REPLAYS, SimDisk, TestCluster, quic, runtime};
#[doc(hidden)]
pub use highwater_node::testing::{KafkaConnection, KafkaError, Server, fuzz, runtime_builder};
#[cfg(feature = "rocketmq")]
pub use highwater_node::testing::{RocketmqConnection, RocketmqError};

/// Simulated links between clients and nodes.
pub mod link {
    #[doc(hidden)]
    pub use crate::released::link::*;
    pub use highwater_node::testing::link::{Connector, Line, SimDialer, set_connector};
}

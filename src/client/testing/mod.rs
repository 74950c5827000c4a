//! In-memory cluster for the client's tests: it behaves like a broker, except for the faults that a test scripts.
//!
//! The cluster records the produce requests, fetches and grants of push credit that it gets, so that tests can assert
//! on them. A parked request is a long poll that waits for a change of the cluster's state.

mod groups;
mod serve;
mod state;
mod throttle;

pub(super) use groups::Assignments;
pub(super) use state::{ClusterState, Fault};

use super::{
    Client,
    host::{Host, splitmix64},
};
use crate::connection::dial::Dialer;
use futures_util::future::BoxFuture;
use highwater_protocol::{
    types::{NodeId, TopicName},
    wire::{Connection, MemoryConnection, StreamClosed, memory_connection},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use throttle::{Throttle, ThrottledConnection};
use tokio::{sync::watch, time::Instant};

/// Handle of the fake cluster; clones share its state.
#[derive(Clone)]
pub(super) struct FakeCluster {
    pub(super) state: Arc<Mutex<ClusterState>>,
    /// Counter that is incremented on each change that a parked request may wait for.
    pub(super) changes: Arc<watch::Sender<u64>>,
    connections: Arc<Mutex<BTreeMap<NodeId, Vec<Arc<MemoryConnection>>>>>,
}

impl FakeCluster {
    /// Creates a cluster of nodes 1 to `nodes`, without topics.
    pub(super) fn new(nodes: u32) -> Self {
        Self {
            state: Arc::new(Mutex::new(ClusterState::new(nodes))),
            changes: Arc::new(watch::Sender::new(0)),
            connections: Arc::default(),
        }
    }

    /// Creates a topic whose partitions get their leaders round-robin from the nodes.
    pub(super) fn create_topic(&self, name: &str, partitions: u32) -> TopicName {
        let name: TopicName = name.parse().unwrap();
        self.with_state(|state| state.create_topic(name.clone(), partitions));
        name
    }

    /// Reads or changes the state, and wakes parked requests.
    pub(super) fn with_state<T>(&self, change: impl FnOnce(&mut ClusterState) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changes.send_modify(|n| *n += 1);
        result
    }

    /// Closes all connections of a node.
    pub(super) fn disconnect(&self, node: u32) {
        for connection in self.connections.lock().remove(&NodeId(node)).unwrap_or_default() {
            connection.close("closed by the test");
        }
    }

    /// Makes a node silent: new dials hang, requests get no response, and its connections stay open, so clients see no
    /// error.
    pub(super) fn silence(&self, node: u32) {
        self.with_state(|state| state.silent.insert(NodeId(node)));
    }

    /// Makes a silenced node respond again, on new connections.
    pub(super) fn restore(&self, node: u32) {
        self.with_state(|state| state.silent.remove(&NodeId(node)));
        self.disconnect(node);
    }

    pub(super) async fn client(&self) -> Client {
        let builder = Client::builder().dialer(Arc::new(self.clone())).host(Arc::new(TestHost::new(7)));
        builder.bootstrap("node-1").bootstrap("node-2").connect().await.unwrap()
    }
}

impl Dialer for FakeCluster {
    fn dial(&self, _: Option<NodeId>, address: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        let cluster = self.clone();
        let node = NodeId(address.trim_start_matches("node-").parse().unwrap());
        Box::pin(async move {
            let (dial_delay, bandwidth) = cluster.with_state(|state| (state.dial_delay, state.bandwidth));
            tokio::time::sleep(dial_delay).await;

            if cluster.state.lock().silent.contains(&node) {
                return std::future::pending().await;
            }
            if cluster.state.lock().down.contains(&node) {
                return Err(StreamClosed("connection refused".into()));
            }

            let (client_side, server_side) = memory_connection();
            let server_side = Arc::new(server_side);
            cluster.connections.lock().entry(node).or_default().push(server_side.clone());
            drop(tokio::spawn(serve::serve(cluster, node, server_side)));

            let client_side: Arc<dyn Connection> = Arc::new(client_side);
            Ok(match bandwidth.map(Throttle::new) {
                Some(upstream) => Arc::new(ThrottledConnection {
                    inner: client_side,
                    upstream,
                    downstream: Throttle::new(bandwidth.unwrap_or(1)),
                }),
                None => client_side,
            })
        })
    }
}

/// Client `Host` for tests: its wall clock follows tokio's virtual time, and its randomness comes from a seed.
pub(super) struct TestHost {
    started: Instant,
    rng_state: Mutex<u64>,
}

impl TestHost {
    pub(super) fn new(seed: u64) -> Self {
        Self { started: Instant::now(), rng_state: Mutex::new(seed) }
    }
}

impl Host for TestHost {
    fn now_ms(&self) -> i64 {
        1_700_000_000_000 + i64::try_from(self.started.elapsed().as_millis()).unwrap()
    }

    fn random_u64(&self) -> u64 {
        splitmix64(&mut self.rng_state.lock())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

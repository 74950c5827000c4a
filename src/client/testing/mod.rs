//! In-memory cluster for the client's tests: it behaves like a broker, except for the faults that a test scripts.
//!
//! The cluster records the produce requests, fetches and grants of push credit that it gets, so that tests can assert
//! on them. A parked request is a long poll that waits for a change of the cluster's state.

mod groups;
mod line;
mod serve;
mod state;

pub(super) use groups::Assignments;
pub(super) use state::{Fault, State};

use super::{
    Client,
    dial::Dialer,
    host::{Host, splitmix},
    pool::lock,
};
use crate::{
    types::{NodeId, TopicName},
    wire::{Connection, LinkClosed, MemoryConnection, memory_connection},
};
use futures_util::future::BoxFuture;
use line::{Line, Slow};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::watch, time::Instant};

/// Handle of the fake cluster; clones share its state.
#[derive(Clone)]
pub(super) struct World {
    pub(super) state: Arc<Mutex<State>>,
    /// Counter that is incremented on each change that a parked request may wait for.
    pub(super) moved: Arc<watch::Sender<u64>>,
    connections: Arc<Mutex<BTreeMap<NodeId, Vec<Arc<MemoryConnection>>>>>,
}

impl World {
    /// Creates a cluster of nodes 1 to `nodes`, without topics.
    pub(super) fn new(nodes: u32) -> Self {
        Self {
            state: Arc::new(Mutex::new(State::new(nodes))),
            moved: Arc::new(watch::Sender::new(0)),
            connections: Arc::default(),
        }
    }

    /// Creates a topic whose partitions get their leaders round-robin from the nodes.
    pub(super) fn topic(&self, name: &str, partitions: u32) -> TopicName {
        let name: TopicName = name.parse().unwrap();
        self.with(|state| state.make_topic(name.clone(), partitions));
        name
    }

    /// Reads or changes the state, and wakes parked requests.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let out = change(&mut lock(&self.state));
        self.moved.send_modify(|n| *n += 1);
        out
    }

    /// Closes all connections of a node.
    pub(super) fn cut(&self, node: u32) {
        for connection in lock(&self.connections).remove(&NodeId(node)).unwrap_or_default() {
            connection.close("closed by the test");
        }
    }

    /// Makes a node silent: new dials hang, requests get no response, and its connections stay open, so clients see no
    /// error.
    pub(super) fn silence(&self, node: u32) {
        self.with(|state| state.silent.insert(NodeId(node)));
    }

    /// Makes a silenced node respond again, on new connections.
    pub(super) fn restore(&self, node: u32) {
        self.with(|state| state.silent.remove(&NodeId(node)));
        self.cut(node);
    }

    pub(super) async fn client(&self) -> Client {
        let builder = Client::builder().dialer(Arc::new(self.clone())).host(Arc::new(TestHost::new(7)));
        builder.bootstrap("node-1").bootstrap("node-2").connect().await.unwrap()
    }
}

impl Dialer for World {
    fn dial(&self, _: Option<NodeId>, address: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, LinkClosed>> {
        let world = self.clone();
        let node = NodeId(address.trim_start_matches("node-").parse().unwrap());
        Box::pin(async move {
            let (way, line) = world.with(|state| (state.dial, state.line));
            tokio::time::sleep(way).await;

            if lock(&world.state).silent.contains(&node) {
                return std::future::pending().await;
            }
            if lock(&world.state).down.contains(&node) {
                return Err(LinkClosed("connection refused".into()));
            }

            let (ours, theirs) = memory_connection();
            let theirs = Arc::new(theirs);
            lock(&world.connections).entry(node).or_default().push(theirs.clone());
            drop(tokio::spawn(serve::serve(world, node, theirs)));

            let ours: Arc<dyn Connection> = Arc::new(ours);
            Ok(match line.map(Line::new) {
                Some(up) => Arc::new(Slow { inner: ours, up, down: Line::new(line.unwrap_or(1)) }),
                None => ours,
            })
        })
    }
}

/// Client `Host` for tests: its wall clock follows tokio's virtual time, and its randomness comes from a seed.
pub(super) struct TestHost {
    begun: Instant,
    random: Mutex<u64>,
}

impl TestHost {
    pub(super) fn new(seed: u64) -> Self {
        Self { begun: Instant::now(), random: Mutex::new(seed) }
    }
}

impl Host for TestHost {
    fn now_ms(&self) -> i64 {
        1_700_000_000_000 + i64::try_from(self.begun.elapsed().as_millis()).unwrap()
    }

    fn random_u64(&self) -> u64 {
        splitmix(&mut lock(&self.random))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

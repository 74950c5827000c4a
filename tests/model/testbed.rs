//! The simulated cluster, and what the clients of all protocols share.

use crate::spec::{
    NODES, SEGMENT_BYTES,
    access::{Caller, User},
    leases::LeaseId,
    record::Protocol,
};
use highwater::{
    NodeId,
    auth::{self, Login, Proof},
    config::Config,
};
use highwater_gateway::Gateway;
use highwater_node::testing::{Builder, TestCluster};
use parking_lot::Mutex;
use std::{cell::Cell, collections::BTreeSet, rc::Rc, sync::Arc, time::Duration};
use tokio::time::sleep;

/// The interval of retention and compaction.
pub const CHECK_INTERVAL_MS: u64 = 400;

/// The names of the requests that clients have sent, by protocol.
pub type Requests = Arc<Mutex<BTreeSet<(Protocol, String)>>>;

/// The circumstances of the current request.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub caller: Caller,
    /// The node to connect to, if the protocol leaves a choice.
    pub node: u32,
    /// Whether the first response is lost after the request has taken effect, so that the client repeats the request.
    pub loses_response: bool,
    pub manner: Manner,
}

/// How a request is made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Manner {
    #[default]
    Plain,
    /// The request only asks whether it would succeed.
    DryRun,
    /// An HTTP request lacks its confirmation.
    Unconfirmed,
    /// The request is made without each of the rights that it needs, and then with exactly those.
    FewestRights,
    /// The user has all rights, except on one of the request's topics.
    PartlyForbidden,
}

pub struct Testbed {
    pub cluster: TestCluster,
    pub call: Cell<Call>,
    pub requests: Requests,
    /// How many records the current request must get at least.
    pub expected_records: Cell<usize>,
    next_number: Rc<Cell<u64>>,
    /// Whether the cluster was started as the mirror of another.
    pub is_second: bool,
}

impl Call {
    pub const ADMIN: Self = Self {
        caller: Caller { user: User::Admin, via: Protocol::Native },
        node: 1,
        loses_response: false,
        manner: Manner::Plain,
    };
}

impl Testbed {
    pub fn builder(seed: u64) -> Builder {
        TestCluster::builder().nodes(NODES.try_into().unwrap()).seed(seed).coordinators(1).configure(configure)
    }

    pub fn new(cluster: TestCluster, requests: Requests) -> Self {
        Self {
            cluster,
            call: Cell::new(Call::ADMIN),
            requests,
            expected_records: Cell::new(0),
            next_number: Rc::new(Cell::new(1)),
            is_second: false,
        }
    }

    /// Returns the testbed of a second cluster.
    pub fn beside(&self, cluster: TestCluster) -> Self {
        Self { next_number: self.next_number.clone(), is_second: true, ..Self::new(cluster, self.requests.clone()) }
    }

    /// Returns the number by which mirrors dial a node.
    pub fn address_of(&self, node: u32) -> u32 {
        if self.is_second { 100 + node } else { node }
    }

    pub fn stop(&self, node: u32, loses_power: bool) {
        if loses_power {
            self.cluster.lose_power(NodeId(node))
        } else {
            self.cluster.kill(NodeId(node))
        }
        highwater_node::testing::mirrors::dialer().cut(self.address_of(node));
    }

    pub fn now_ms(&self) -> u64 {
        self.cluster.now_ms()
    }

    pub fn user(&self) -> User {
        self.call.get().caller.user
    }

    /// Returns the user and the node of the current request, which select its connection.
    pub fn endpoint(&self) -> (User, u32) {
        (self.user(), self.call.get().node)
    }

    pub fn is_dry_run(&self) -> bool {
        self.call.get().manner == Manner::DryRun
    }

    /// Returns how often a client sends a request that it may repeat.
    pub fn sends(&self) -> usize {
        1 + usize::from(self.call.get().loses_response)
    }

    pub fn gateway(&self, node: u32) -> Gateway {
        self.cluster.node(NodeId(node)).expect("all nodes are up between steps").gateway().clone()
    }

    /// Returns a number that no lease, record or client had before.
    pub fn next_number(&self) -> LeaseId {
        self.next_number.replace(self.next_number.get() + 1)
    }

    pub fn note_request(&self, protocol: Protocol, name: impl ToString) {
        self.requests.lock().insert((protocol, name.to_string()));
    }

    /// Returns the number of a topic's partitions, as a client learns it from its route.
    pub fn partition_count(&self, topic: &str) -> Option<u32> {
        let metadata = self.cluster.node(NodeId(1))?.controller().metadata();
        metadata.topics.get(topic)?.partitions.len().try_into().ok()
    }

    pub fn is_tiered(&self, topic: &str) -> bool {
        let metadata = self.cluster.node(NodeId(1)).unwrap().controller().metadata();
        metadata.topics.get(topic).is_some_and(|topic| metadata.tiering_of(topic.id).is_some())
    }

    /// Waits until all nodes know all changes of topics and ACLs.
    pub async fn wait_for_metadata(&self) {
        let versions = || self.cluster.nodes().map(|id| self.cluster.node(id).unwrap().controller().metadata().version);
        while versions().min() != versions().max() {
            sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Returns a client of a listener that has shown a user's certificate.
pub fn identity(user: User) -> auth::Caller {
    with_certificate(user.name(), "127.0.0.1")
}

pub fn with_certificate(user: &str, host: &str) -> auth::Caller {
    let login = Login::assumed(user.parse().unwrap(), Proof::Certificate, None);
    auth::Caller { certificate: Some(user.into()), login: Some(login), ..anonymous(host) }
}

pub fn anonymous(host: &str) -> auth::Caller {
    auth::Caller {
        address: format!("{host}:50000"),
        ..auth::Caller::for_listener(([127, 0, 0, 1], 7_425).into(), true)
    }
}

pub fn configure(config: &mut Config) {
    config.log.wal_file_bytes = 256 << 10;
    config.log.segment_bytes = SEGMENT_BYTES;
    config.retention.check_ms = CHECK_INTERVAL_MS;
    config.retention.compaction_bytes = 64 << 10;
    config.topics.auto_create = false;
    // A replica costs a script more time than anything else.
    config.topics.replication_factor = 1;
}

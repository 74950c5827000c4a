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
    testing::{Builder, TestCluster},
};
use highwater_gateway::Gateway;
use parking_lot::Mutex;
use std::{cell::Cell, collections::BTreeSet, sync::Arc, time::Duration};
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
}

pub struct Testbed {
    pub cluster: TestCluster,
    pub call: Cell<Call>,
    pub requests: Requests,
    /// How many records the current request must get at least.
    pub expected_records: Cell<usize>,
    next_number: Cell<u64>,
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
            next_number: Cell::new(1),
        }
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
    let login = Login::assumed(user.name().parse().unwrap(), Proof::Certificate, None);
    let listener = auth::Caller::for_listener(([127, 0, 0, 1], 7_425).into(), true);
    auth::Caller {
        address: "127.0.0.1:50000".into(),
        certificate: Some(user.name().into()),
        login: Some(login),
        ..listener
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

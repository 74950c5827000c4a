//! Mirrors: copies of the topics of a Kafka cluster or another Highwater cluster, at the same offsets. It has no stable
//! API.
//!
//! The controller's metadata says which mirrors exist and what state they are in. Each node runs one service that makes
//! its part of the cluster follow that metadata:
//!
//! | module | runs | job |
//! |---|---|---|
//! | `roles` | on a partition's leader | makes the partition read-only or writable |
//! | `follower` | on a partition's leader | copies its records and the state of its work queues |
//! | `coordinator` | on the controller leader | copies topics, group offsets and users, and drives a switchover |
//! | `recovery_point` | for those two | finds the time up to which all records of the source are copied |
//! | `requests` | on any node | checks and makes an administrator's changes |
//! | `status` | on each node | reports the lag and the problems |
//!
//! **Invariant:** all progress is in Raft logs. Any task may stop at any point, and its successor continues from there.
//!
//! **May use:** `highwater-broker` and `highwater-client`. It knows no gateway.

#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests fail by panicking"))]
#![forbid(unsafe_code)]

mod coordinator;
mod error;
mod follower;
mod recovery_point;
mod requests;
mod roles;
mod source;
mod status;
mod tasks;

use futures_util::future::{join, join4};
use highwater_broker::{
    Broker,
    controller::{
        COMMAND_TIMEOUT, Controller,
        machine::{Command, EditMirror, MirrorEdit},
    },
    partition::{Handle, Partitions, Role},
    runtime::{Env, PeerClient},
};
use highwater_client::{Client, Dialer};
use highwater_protocol::limits::MIRROR_REJOIN_SINCE;
use std::{cell::LazyCell, io, path::PathBuf, sync::Arc, time::Duration};
use tokio::{io::DuplexStream, sync::Semaphore};

/// Interval at which tasks compare what they do with the metadata and the leaderships.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The same during a switchover, for which writers wait.
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The parts of a node that its mirror service works with.
#[derive(Clone)]
pub struct Service {
    /// The clock, the randomness and the threads.
    pub env: Env,
    /// The broker, whose requests about mirrors the service responds to.
    pub broker: Broker,
    /// The node's view of the controller.
    pub controller: Controller,
    /// The node's partitions.
    pub partitions: Partitions,
    /// Reaches the other nodes.
    pub peer_client: Arc<dyn PeerClient>,
    /// Creates a client of this cluster with the node's rights.
    pub connect: Arc<dyn Fn() -> Client + Send + Sync>,
    /// The directory of the files that URLs name.
    pub secrets_dir: PathBuf,
    /// The least replication factor of a mirrored topic, if the cluster has as many nodes.
    pub replication_factor: u32,
    /// Replaces the sockets to sources, in a simulation.
    pub network: Option<Arc<dyn Network>>,
}

/// Simulated connections to the sources of mirrors.
pub trait Network: Send + Sync {
    /// Returns the dialer for a Highwater cluster.
    fn dialer(&self) -> Arc<dyn Dialer>;

    /// Connects to a Kafka broker.
    fn connect_kafka(&self, address: &str) -> io::Result<DuplexStream>;
}

impl Service {
    /// Runs the service until the future is dropped. It costs nothing before the cluster's first mirror.
    pub async fn run(self) {
        let connect = self.connect.clone();
        let node = Node {
            client: LazyCell::new(Box::new(move || connect())),
            followers: follower::Followers::default(),
            findings: status::Findings::default(),
            response_pool: Arc::new(Semaphore::new(source::RESPONSE_POOL_BYTES)),
            service: self,
        };

        let background = async {
            let controller = &node.service.controller;
            let mut version = controller.watch_metadata_version();
            if version.wait_for(|_| controller.with_metadata(|metadata| metadata.mirrors.is_used)).await.is_ok() {
                join4(roles::run(&node), follower::run(&node), coordinator::run(&node), status::publish(&node)).await;
            }
        };
        join(requests::serve(&node), Box::pin(background)).await;
    }
}

/// The state that the service's tasks share. They all run on one thread.
struct Node {
    service: Service,
    client: LazyCell<Client, Box<dyn FnOnce() -> Client>>,
    followers: follower::Followers,
    findings: status::Findings,
    /// One permit for each byte of the responses of Kafka sources that are in memory.
    response_pool: Arc<Semaphore>,
}

impl Node {
    fn metadata(&self) -> Arc<highwater_broker::controller::machine::Metadata> {
        self.service.controller.metadata()
    }

    /// Returns the partitions that this node is the ready leader of.
    fn led_partitions(&self) -> Vec<Handle> {
        let is_led = |handle: &&Handle| {
            let watermarks = handle.watermarks();
            watermarks.role == Role::Leader && watermarks.ready
        };
        self.service.partitions.all().values().filter(is_led).cloned().collect()
    }

    /// Whether the cluster has the commands of [`MIRROR_REJOIN_SINCE`].
    fn can_rejoin(&self) -> bool {
        self.service.controller.feature_level() >= MIRROR_REJOIN_SINCE
    }

    /// Changes a mirror. This node's metadata has the change afterwards.
    async fn edit(&self, name: &str, edit: MirrorEdit) -> error::Result<()> {
        let command = Command::EditMirror(EditMirror { name: name.into(), edit });
        self.service.controller.execute(command, COMMAND_TIMEOUT).await?;
        Ok(())
    }
}

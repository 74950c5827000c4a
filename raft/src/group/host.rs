//! The host of a node's Raft groups, and its settings.
//!
//! Nodes exchange messages over three lanes, each with connections of its own: control (heartbeats, votes), data
//! (appends, requests between brokers) and bulk (catch-up, checkpoints). A checkpoint is Raft's snapshot of a state
//! machine. An arbiter is a thread that runs actors.

use super::{Group, OpenError, Owner, RequestError};
use crate::{
    BootId, GroupId, NodeId, Payload, ReplicaId,
    env::Env,
    log,
    openraft::RaftNode,
    transport::{
        Lane, Network, Peer,
        delays::{Delays, Elapsed},
        detector::PeerLiveness,
        rpc::{BROKER, ReplySender, Rpc, Service},
    },
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// A callback that returns, for each arbiter, the time since it last made progress. Runs on the failure detector's
/// thread; must not block.
pub type Arbiters = Arc<dyn Fn() -> Vec<Duration> + Send + Sync>;

/// A node's identity, and the timing and limits of its Raft groups.
#[derive(Clone)]
pub struct HostOptions {
    /// This node's id.
    pub node: NodeId,
    /// The random id of this run of the node's process.
    pub boot: BootId,
    /// Timing of heartbeats, elections and failure detection.
    pub timing: Timing,
    /// Maximum number of in-flight append requests to one follower.
    pub append_window: usize,
    /// Maximum bytes of in-flight append requests to one follower.
    pub append_window_bytes: usize,
    /// Time for which a new commit index is held back, so that it can travel with the next entry. Zero sends it
    /// at once, which costs a lone entry a second round trip. Under load, 1 append in 100 carries only a commit index
    /// if this is 3 ms, and 1 in 12 if it is 1 ms. A node with many busy groups and slow appends extends the time, to
    /// [`Timing::heartbeat`] at most. Followers that allow lazy commits wait longer.
    pub commit_hold: Duration,
    /// Limit on the entry bytes in one append request.
    pub append_bytes: usize,
    /// This node's limit, in bytes per second, for sending checkpoints and entries that are no longer in memory. Both
    /// take the bulk lane. 0 means no limit, and [`RaftHost::set_catch_up_rate`] changes it.
    pub catch_up_bytes_per_s: u64,
    /// Limit on the payload bytes in one [`super::Event::Committed`].
    pub apply_bytes: usize,
    /// Source of the arbiters' progress, which the failure detector's heartbeats report to peers along with the disk's
    /// progress.
    pub arbiters: Option<Arbiters>,
}

impl HostOptions {
    /// Returns the defaults for this node and boot.
    pub fn new(node: NodeId, boot: BootId) -> Self {
        Self {
            node,
            boot,
            timing: Timing::default(),
            append_window: 64,
            append_window_bytes: 4 << 20,
            commit_hold: Duration::from_millis(3),
            append_bytes: 1 << 20,
            catch_up_bytes_per_s: 128 << 20,
            apply_bytes: 1 << 20,
            arbiters: None,
        }
    }
}

/// Periods and deadlines of Raft and of the failure detector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Heartbeat interval of a group that is not idle; also how long a campaign, or a request to start an election,
    /// waits for its responses.
    pub heartbeat: Duration,
    /// Time after a follower's response during which the leader sends that follower no heartbeat.
    pub heartbeat_min: Duration,
    /// Upper bound of the delay between election attempts.
    pub election_min: Duration,
    /// Length of the leader lease.
    pub election_max: Duration,
    /// Time without a heartbeat from a node after which the failure detector suspects that node.
    pub suspicion: Duration,
    /// Delay between the first election attempts of two successive live voters: voters campaign one after the other, in
    /// a fixed order.
    pub rank_step: Duration,
    /// Initial delay between election attempts while no leader is known; it doubles with each attempt.
    pub retry: Duration,
    /// Time without a leader after which a warning is logged, and a voter no longer waits for other candidates.
    pub backstop: Duration,
    /// Time without proposals after which a group counts as idle and its leader stops sending heartbeats.
    pub idle: Duration,
    /// Deadline of a leadership transfer.
    pub transfer: Duration,
}

impl Timing {
    /// Returns how long an arbiter may make no progress before its node is suspected: long enough to tell stuck from
    /// overloaded.
    pub fn arbiter_age_max(&self) -> Duration {
        self.suspicion * 4
    }

    /// Returns how long one sync may take before its node is suspected: long enough to tell a hung disk from a slow one.
    pub fn flush_age_max(&self) -> Duration {
        self.suspicion * 10
    }
}

impl Default for Timing {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self {
            heartbeat: ms(200),
            heartbeat_min: ms(100),
            election_min: ms(500),
            election_max: ms(800),
            suspicion: ms(500),
            rank_step: ms(150),
            retry: ms(25),
            backstop: ms(1_000),
            idle: ms(5_000),
            transfer: ms(500),
        }
    }
}

/// The handler of requests that brokers send to this node with `RaftHost::request`.
pub trait Server: Send + Sync + 'static {
    /// Handles one request. Called on the network's thread: the future is spawned there.
    fn request(&self, from: NodeId, body: Payload) -> Pin<Box<dyn Future<Output = Payload> + Send>>;
}

/// The Raft groups of one node, with their message routing, failure detector and election timers. Clones refer to the
/// same host.
#[derive(Clone)]
pub struct RaftHost {
    pub(crate) node: Arc<RaftNode>,
    server: Arc<Mutex<Option<Arc<dyn Server>>>>,
}

impl RaftHost {
    /// Starts the host, which serves other nodes from then on. Call it on the runtime that is to run the network; the
    /// failure detector gets a thread of its own.
    pub fn start(
        options: HostOptions,
        directory: log::Directory,
        network: Arc<dyn Network>,
        env: Env,
    ) -> io::Result<RaftHost> {
        Ok(RaftHost { node: RaftNode::start(options, directory, network, env)?, server: Arc::default() })
    }

    /// Durably writes a group's initial membership into the empty log of a replica that is not open; returns whether it
    /// was written. Each voter writes the same membership before it opens, so the group needs only a majority of them
    /// from the start.
    pub async fn bootstrap(
        &self,
        group: GroupId,
        replica: ReplicaId,
        voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Result<bool, OpenError> {
        self.node.bootstrap(group, replica, voters).await
    }

    /// Opens a group on the current runtime, where all its tasks then live. Creates the group's log if it is not there.
    /// If the log has a checkpoint, `owner` first gets [`super::Event::Restore`], and must respond to it while this
    /// call waits.
    pub fn open(
        &self,
        group: GroupId,
        replica: ReplicaId,
        owner: Arc<dyn Owner>,
    ) -> BoxFuture<'_, Result<Group, OpenError>> {
        // Boxed, so that openraft is compiled once, here. The body of an `async fn` is compiled in each crate that
        // awaits it.
        Box::pin(
            async move { Ok(Group { replica: self.node.open(group, replica, owner).await?, node: self.node.clone() }) },
        )
    }

    /// Closes the group and removes its log permanently.
    pub async fn remove(&self, group: GroupId) -> io::Result<()> {
        self.node.remove(group).await
    }

    /// Returns the group's handle, if it is open on this node.
    pub fn group(&self, group: GroupId) -> Option<Group> {
        self.node.replica(group).map(|replica| Group { replica, node: self.node.clone() })
    }

    /// Sets the addresses of the other nodes.
    pub fn set_peers(&self, peers: Vec<Peer>) {
        self.node.set_peers(peers);
    }

    /// Sets the id of this node's cluster, after which nodes of other clusters cannot connect.
    pub fn set_cluster_id(&self, id: [u8; 16]) {
        self.node.net.rpc.network().set_cluster_id(id);
    }

    /// Sets the nodes, this one included, that are low on disk space. Their replicas campaign last, and leadership is not
    /// transferred to them from a leader that can commit records.
    pub fn set_full_nodes(&self, nodes: BTreeSet<NodeId>) {
        self.node.net.full_nodes.set(nodes);
    }

    /// Sets the learners that moves add to the groups on this node, each with its throttle. They get their entries over
    /// the bulk lane, and `catch_up_bytes_per_s` does not apply to them.
    pub fn set_move_limits(&self, learners: BTreeMap<(GroupId, ReplicaId), super::MoveLimit>) {
        self.node.net.move_throttle.set(learners);
    }

    /// Changes [`HostOptions::catch_up_bytes_per_s`], also for the followers that are catching up.
    pub fn set_catch_up_rate(&self, bytes_per_s: u64) {
        self.node.net.catch_up_limiter.set_rate(bytes_per_s);
    }

    /// Sets the number of loaded replicas that this node has memory for, at up to 0.5 MB each; the default is 4,000.
    ///
    /// Idle replicas are unloaded, and loaded again when they are needed. The closer the node is to this number, the
    /// sooner it unloads and the slower it loads. Replicas that are in use stay loaded even beyond it.
    pub fn set_loaded_replicas_max(&self, replicas: usize) {
        self.node.net.residency.set_loaded_max(replicas);
    }

    /// Returns the groups whose replica is loaded. The role, members and log of the others do not change.
    pub fn loaded_groups(&self) -> BTreeSet<GroupId> {
        self.node.net.residency.loaded_groups()
    }

    /// Returns the number that [`set_loaded_replicas_max`](Self::set_loaded_replicas_max) has set.
    pub fn loaded_replicas_max(&self) -> usize {
        self.node.net.residency.loaded_max()
    }

    /// Returns the groups whose replica was unloaded since the previous call. A task that polls these and the
    /// [loaded ones](Self::loaded_groups) misses no change of a replica.
    pub fn take_unloaded_groups(&self) -> BTreeSet<GroupId> {
        self.node.net.residency.take_unloaded_groups()
    }

    /// Returns the bytes sent so far to followers that were far behind.
    #[cfg(test)]
    pub(super) fn catch_up_bytes_sent(&self) -> u64 {
        self.node.net.catch_up_limiter.reserved_bytes()
    }

    /// Returns the instant from which all groups count heartbeat periods, so that their heartbeats leave together.
    #[cfg(test)]
    pub(super) fn heartbeat_epoch(&self) -> tokio::time::Instant {
        self.node.net.heartbeat_epoch
    }

    /// Takes the permits of all warm leaders, as many other active groups would.
    #[cfg(test)]
    pub(super) fn take_warm_leader_permits(&self) {
        self.node.net.warm_leaders.forget_permits(usize::MAX);
    }

    /// Returns some of the permits that `take_warm_leader_permits` took, as groups that become idle would.
    #[cfg(test)]
    pub(super) fn return_warm_leader_permits(&self, count: usize) {
        self.node.net.warm_leaders.add_permits(count);
    }

    /// Subscribes to this node's view of which nodes are alive.
    pub fn liveness(&self) -> watch::Receiver<BTreeMap<NodeId, PeerLiveness>> {
        self.node.liveness()
    }

    /// Returns the number of Raft requests that this node has sent: appends, heartbeats, votes and checkpoints.
    pub fn requests_sent(&self) -> u64 {
        self.node.net.requests_sent.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the measured delays of the cluster's disks and links.
    pub fn delays(&self) -> &Delays {
        &self.node.net.delays
    }

    /// Registers the handler of [`RaftHost::request`]s from other nodes and from this one; called once.
    pub fn serve(&self, server: Arc<dyn Server>) {
        self.server.lock().get_or_insert_with(|| server.clone());
        self.node.net.rpc.serve(BROKER, Arc::new(BrokerService { server, env: self.node.env.clone() }));
    }

    /// Returns the node's RPC endpoint, for a service that needs ordered one-way messages and the lanes' events.
    pub fn rpc(&self) -> Arc<Rpc> {
        self.node.net.rpc.clone()
    }

    /// Drops the registered `Server` and stops serving. The server may hold this host, so a node that stopped without a
    /// shutdown would otherwise leak both.
    pub fn stop_serving(&self) {
        self.server.lock().take();
        self.node.net.rpc.close();
    }

    /// Sends a request to a node's [`Server`] and waits for the response; a request to this node bypasses the network.
    pub async fn request(&self, to: NodeId, body: Payload, timeout: Duration) -> Result<Payload, RequestError> {
        self.request_on(Lane::Data, to, body, timeout).await
    }

    /// Like [`request`](Self::request), on another lane. Only small, rare requests belong on [`Lane::Control`].
    pub async fn request_on(
        &self,
        lane: Lane,
        to: NodeId,
        body: Payload,
        timeout: Duration,
    ) -> Result<Payload, RequestError> {
        let timed_out = |Elapsed(after)| RequestError::TimedOut { node: to, after };
        if to == self.node.net.node {
            let server = self.server.lock().clone();
            let Some(server) = server else {
                return Err(RequestError::Lost { node: to, why: "no request handler is registered".into() });
            };
            let response = self.delays().timeout(timeout, server.request(to, body));
            return response.await.map_err(timed_out);
        }

        let response = self.node.net.rpc.start_call(to, lane, BROKER_STREAM_KEY, BROKER, body);
        let response = response.map_err(|_| RequestError::Unreachable { node: to })?;
        let response = self.delays().timeout(timeout, response).await.map_err(timed_out)?;
        response.map_err(|error| RequestError::Lost { node: to, why: error.to_string() })
    }

    /// Closes all groups and stops serving.
    pub async fn shutdown(&self) {
        self.node.shutdown().await;
    }
}

/// The key that selects the stream for broker requests on the data lane. Groups use their id as key, and no group has
/// this id.
const BROKER_STREAM_KEY: u64 = u64::MAX;

struct BrokerService {
    server: Arc<dyn Server>,
    env: Env,
}

impl Service for BrokerService {
    fn call(&self, from: NodeId, body: Payload, reply: ReplySender) {
        let response = self.server.request(from, body);
        self.env.spawn(async move { reply.send(response.await) });
    }
}

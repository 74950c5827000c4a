//! The client's view of the cluster: nodes, topics and the leader of each partition.
//!
//! Invariants:
//! - a partition's leader epoch never decreases, whichever node reports it;
//! - after a node rejected a request as a partition's leader of epoch e, other than for lack of memory, disk space or a
//!   queue, it is banned: the partition has no route (leader to send to) until a later epoch, or another node of at
//!   least e, is known ([`Cluster::refused`]). The client may have learned of an election before the winner did, so the
//!   ban expires after a time that doubles with each rejection;
//! - a deleted topic is removed completely, and stale metadata from a lagging node does not bring it back;
//! - one metadata refresh is in flight at a time, in a task called the refresher ([`super::refresher`]); a caller that
//!   waits for a refresh gets one that started after its call.

use super::{
    deadline::SLOW_LINK_ALLOWANCE,
    pool::{ConnectionPool, NodeConnection, is_retriable, unreachable_error},
    refresher::{METADATA_LONG_POLL_TIMEOUT, refresh_task},
};
use crate::{
    error::{LookupError, RequestError},
    stats::Counters,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use highwater_protocol::{
    api::{Code, Message, Metadata, MetadataAnswer, Refused},
    clock,
    types::{NodeId, TopicId, TopicName, TopicPartition},
    wire::Frame,
};
use highwater_util::{Backoff, Bug};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, error::Elapsed},
};

/// Time without a response after which a request without side effects, such as one for metadata, is also sent to the
/// next node.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(200);
const SLOW_LINK_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// Time without a response after which a request that changes something is also sent to the next node. It is long
/// because such a request may take seconds, and not every node should carry it out.
const MUTATION_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// Longest wait for metadata from the node that has just carried out a change for this client.
const POST_MUTATION_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest delay between two attempts at a request that any node can serve.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_millis(250);
/// Backoff between attempts at a request that any node can serve.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), RETRY_DELAY_MAX);
/// Shortest and longest ban on a leader that rejected a request. The ban doubles with each further rejection by the
/// same leader.
const LEADER_BAN_DURATION_MIN: Duration = Duration::from_millis(50);
const LEADER_BAN_DURATION_MAX: Duration = Duration::from_secs(3);
/// How long the client trusts metadata that reports a partition as offline. While requests are waiting, the metadata is
/// refreshed sooner.
const OFFLINE_STATUS_TTL: Duration = Duration::from_secs(1);
/// How long the lookup of an unknown topic is retried before it fails: a lagging node may not know the topic yet.
const UNKNOWN_TOPIC_TIMEOUT: Duration = Duration::from_millis(600);

/// Topic as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// Name of the topic.
    pub name: TopicName,
    /// Id of the topic.
    pub id: TopicId,
    /// Number of partitions.
    pub partitions: u32,
    /// Number of replicas of each partition.
    pub replication_factor: u32,
    /// Settings that differ from the defaults, by name.
    pub settings: Vec<(String, String)>,
}

/// Leader of a partition, with the epoch in which it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The leader.
    pub node: NodeId,
    pub(crate) epoch: u64,
}

/// Ban on a leader that rejected a request: no request goes to it, or to a leader of an earlier epoch, until the time
/// is up.
#[derive(Clone, Copy)]
struct LeaderBan {
    route: Route,
    until: Instant,
    /// Yields the duration of the next ban on the same leader.
    backoff: Backoff,
    /// Whether the same leader was banned before.
    is_repeat: bool,
}

#[derive(Default)]
struct PartitionRoute {
    leader: Option<NodeId>,
    epoch: u64,
    ban: Option<LeaderBan>,
    /// Error for a partition with a majority of damaged replicas, and the time at which metadata last reported that.
    offline: Option<(Refused, Instant)>,
}

impl PartitionRoute {
    fn route(&self) -> Option<Route> {
        let route = Route { node: self.leader?, epoch: self.epoch };
        let ban = self.leader_ban_for(route);
        ban.is_none_or(|ban| ban.until <= clock::now()).then_some(route)
    }

    /// Returns the ban that applies to this leader, even if the ban has expired.
    fn leader_ban_for(&self, route: Route) -> Option<LeaderBan> {
        self.ban.filter(|ban| route == ban.route || route.epoch < ban.route.epoch || Bug::FencedTooLong.is_injected())
    }

    /// Bans a leader that rejected a request: for longer with each rejection, and for `LEADER_BAN_DURATION_MAX` at once
    /// if the node shuts down.
    fn ban_leader(&mut self, leader: Route, code: Code) {
        // A node that is short of memory or disk, or lacks a queue, still leads, and a ban would hold up this client's
        // other requests for the partition.
        if matches!(code, Code::Overloaded | Code::DiskFull | Code::UnknownGroup) {
            return;
        }

        let now = clock::now();
        let previous = self.leader_ban_for(leader);
        if previous.is_some_and(|ban| now < ban.until || leader.epoch < ban.route.epoch) {
            // The rejected request was already in flight before the ban.
            return;
        }

        // A node that shuts down does not lead again.
        let is_permanent = code == Code::ShuttingDown || Bug::FencedTooLong.is_injected();
        let mut backoff = match previous {
            _ if is_permanent => Backoff::constant(LEADER_BAN_DURATION_MAX),
            Some(ban) => ban.backoff,
            None => Backoff::new(LEADER_BAN_DURATION_MIN, LEADER_BAN_DURATION_MAX),
        };
        let until = now + backoff.next_delay();
        self.ban = Some(LeaderBan { route: leader, until, backoff, is_repeat: previous.is_some() });
    }

    /// Whether requests to this leader are retries after an expired ban. They still count as such when a newer leader
    /// has become known before their response comes.
    fn is_retry_after_leader_ban(&self, route: Route) -> bool {
        self.leader_ban_for(route).is_some_and(|ban| ban.is_repeat || ban.until <= clock::now())
    }

    /// Stores a leader and its epoch unless they are older than the known ones; returns whether the known leader or
    /// epoch changed.
    fn update_leader(&mut self, leader: Option<NodeId>, epoch: u64) -> bool {
        let changed = leader.is_some() && (epoch > self.epoch || self.leader.is_none() && epoch == self.epoch);
        // A first leader may be known before its epoch is.
        let changed = changed || leader.is_some() && epoch == 0 && self.epoch == 0 && self.leader != leader;
        if changed {
            self.leader = leader;
            self.epoch = epoch;
        }
        changed
    }
}

#[derive(Default)]
struct MetadataCache {
    version: u64,
    nodes: BTreeMap<NodeId, String>,
    topics: BTreeMap<TopicName, Arc<Topic>>,
    /// Topics whose metadata each refresh asks for.
    tracked_topics: BTreeSet<TopicName>,
    /// Number of lookups in progress for each topic that is not known yet.
    pending_lookups: BTreeMap<TopicName, usize>,
    /// Last value of each node's metadata change counter (`MetadataAnswer::change_count`).
    change_counts: BTreeMap<NodeId, u64>,
    routes: BTreeMap<TopicPartition, PartitionRoute>,
}

impl MetadataCache {
    fn has_topic(&self, topic: TopicId) -> bool {
        self.topics.values().any(|cached| cached.id == topic)
    }

    /// Removes a deleted topic and its routes (topic ids are never reused); returns whether the topic was known.
    fn remove_topic(&mut self, name: &TopicName) -> bool {
        let Some(topic) = self.topics.remove(name) else { return false };
        self.tracked_topics.remove(name);
        // The topic may have been undeleted under another name.
        if self.topics.values().all(|other| other.id != topic.id) {
            self.routes.retain(|partition, _| partition.topic != topic.id);
        }
        true
    }
}

/// Guard for the lookup of a topic that is not known yet: refreshes ask for the topic as long as such a guard exists.
struct LookupGuard<'a>(&'a Cluster, &'a TopicName);

impl<'a> LookupGuard<'a> {
    fn new(cluster: &'a Cluster, name: &'a TopicName) -> Self {
        *cluster.cache.lock().pending_lookups.entry(name.clone()).or_default() += 1;
        Self(cluster, name)
    }
}

impl Drop for LookupGuard<'_> {
    fn drop(&mut self) {
        let mut cache = self.0.cache.lock();
        if let Some(count) = cache.pending_lookups.get_mut(self.1) {
            *count -= 1;
            if *count == 0 {
                cache.pending_lookups.remove(self.1);
            }
        }
    }
}

pub(crate) struct Cluster {
    pub(crate) pool: Arc<ConnectionPool>,
    bootstrap: Vec<String>,
    pub(crate) request_timeout: Duration,
    counters: Arc<Counters>,
    cache: Mutex<MetadataCache>,
    changed: watch::Sender<u64>,
    /// Request counter, which rotates the node that is tried first.
    next_target: AtomicUsize,
    /// Number of refreshes requested so far; a request's number is its ticket.
    pub(crate) refresh_requests: AtomicU64,
    /// Highest ticket that a finished refresh covers, and the error of that refresh if it failed.
    pub(crate) last_refresh: watch::Sender<(u64, Option<RequestError>)>,
    wake: mpsc::Sender<()>,
    /// Time until which a caller wants the refresher to watch for changes of leaders or topics.
    pub(crate) watch_until: Mutex<Option<Instant>>,
    /// Wakes the refresher for a caller that needs a response, whether or not the metadata changed.
    pub(crate) immediate_refresh: Notify,
    /// Failure of the node that this client is embedded in, which has closed the client.
    pub(crate) node_failure: OnceLock<Refused>,
}

impl Cluster {
    /// Creates the client's view of the cluster, and the task that refreshes it.
    pub(crate) fn new(
        pool: ConnectionPool,
        bootstrap: Vec<String>,
        request_timeout: Duration,
        counters: Arc<Counters>,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send) {
        let (wake, wake_receiver) = mpsc::channel(1);
        let cluster = Arc::new(Self {
            pool: Arc::new(pool),
            bootstrap,
            request_timeout,
            counters,
            cache: Mutex::default(),
            changed: watch::Sender::new(0),
            next_target: AtomicUsize::new(0),
            refresh_requests: AtomicU64::new(0),
            last_refresh: watch::Sender::new((0, None)),
            wake,
            watch_until: Mutex::default(),
            immediate_refresh: Notify::new(),
            node_failure: OnceLock::new(),
        });
        let refresher = refresh_task(Arc::downgrade(&cluster), wake_receiver);
        (cluster, refresher)
    }

    /// Makes the client log and announce when it loses its cluster.
    pub(crate) fn report_outages(&self) {
        self.pool.connectivity.report_outages(self.wake.downgrade());
    }

    /// Closes all connections, and wakes all callers that wait for a metadata change, as none will come.
    pub(crate) fn close(&self) {
        self.pool.close();
        self.changed.send_modify(|n| *n += 1);
    }

    /// Returns the error to report instead of `Closed`, if the client was closed because its node has failed.
    pub(crate) fn node_failure(&self) -> Option<RequestError> {
        self.node_failure.get().map(|refused| RequestError::Refused { refused: refused.clone() })
    }

    /// Returns a receiver of the counter that rises with each change of topics or leaders.
    pub(crate) fn subscribe_changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns the leader that requests for the partition go to now; `None` while no leader is known, or the known one
    /// is banned.
    pub(crate) fn route(&self, partition: TopicPartition) -> Option<Route> {
        self.cache.lock().routes.get(&partition).and_then(PartitionRoute::route)
    }

    /// Whether requests for the partition go to this leader as retries: it rejected one before, and its ban expired
    /// while no other leader was known.
    pub(crate) fn is_retry_after_leader_ban(&self, partition: TopicPartition, route: Route) -> bool {
        self.cache.lock().routes.get(&partition).is_some_and(|entry| entry.is_retry_after_leader_ban(route))
    }

    /// Whether the topic exists, according to the newest metadata that this client has seen.
    pub(crate) fn has_topic(&self, topic: TopicId) -> bool {
        self.cache.lock().has_topic(topic)
    }

    /// Returns the error to report for a partition that is deleted, or offline (a majority of its replicas is
    /// damaged). Returns `None` for a partition that is only between two leaders, where waiting helps.
    pub(crate) fn unavailable_error(&self, partition: TopicPartition) -> Option<Refused> {
        let cache = self.cache.lock();
        if !cache.routes.contains_key(&partition) && !cache.has_topic(partition.topic) {
            let message = format!("topic {} was deleted, or this client may no longer describe it", partition.topic);
            return Some(Refused::new(Code::UnknownTopic, message));
        }

        let entry = cache.routes.get(&partition).filter(|entry| entry.route().is_none())?;
        let (rejection, since) = entry.offline.as_ref()?;
        (since.elapsed() < OFFLINE_STATUS_TTL).then(|| rejection.clone())
    }

    /// Handles a leader's rejection of a request for a partition: bans that leader until the ban expires or a newer
    /// leader is known, and follows the rejection's leader hint if it has one.
    pub(crate) fn handle_rejection(&self, partition: TopicPartition, leader: Route, rejection: &Refused) {
        let changed = {
            let mut cache = self.cache.lock();
            // Without an entry the topic is deleted, and there is nothing to learn.
            cache.routes.get_mut(&partition).is_some_and(|entry| {
                entry.ban_leader(leader, rejection.code);
                let hint =
                    rejection.leader.filter(|node| *node != leader.node || rejection.leader_epoch > leader.epoch);
                // A hint at a later leader is used without a metadata refresh, but only if it has an epoch.
                hint.is_some() && rejection.leader_epoch > 0 && entry.update_leader(hint, rejection.leader_epoch)
            })
        };

        if changed {
            Counters::increment(&self.counters.leader_changes);
            self.changed.send_modify(|n| *n += 1);
        } else {
            self.request_refresh();
        }
    }

    /// Asks the refresher to watch for metadata changes for a while. A caller that is still waiting after that asks
    /// again.
    pub(crate) fn request_refresh(&self) {
        self.refresh_requests.fetch_add(1, Relaxed);
        *self.watch_until.lock() = Some(clock::now() + METADATA_LONG_POLL_TIMEOUT);
        // A full channel means that a refresh is already due.
        let _ = self.wake.try_send(());
    }

    /// Requests an immediate refresh; returns a ticket number, which the number in `last_refresh` reaches when that
    /// refresh is done.
    fn request_immediate_refresh(&self) -> u64 {
        let ticket = self.refresh_requests.fetch_add(1, Relaxed) + 1;
        self.immediate_refresh.notify_one();
        let _ = self.wake.try_send(());
        ticket
    }

    /// Waits for a refresh that starts after this call.
    pub(crate) async fn refresh(&self) -> Result<(), RequestError> {
        let mut last_refresh = self.last_refresh.subscribe();
        let ticket = self.request_immediate_refresh();
        let finished = async {
            let finished = last_refresh.wait_for(|(done, _)| *done >= ticket).await;
            finished.map_or(Some(RequestError::Closed), |finished| finished.1.clone())
        };
        let error = tokio::select! {
            biased;
            error = finished => error,
            () = self.pool.closed() => Some(RequestError::Closed),
        };
        error.map_or(Ok(()), |error| Err(self.node_failure().unwrap_or(error)))
    }

    /// Looks up a topic in the cached metadata, and queries the nodes if it is not there.
    pub(crate) async fn topic(&self, name: &TopicName) -> Result<Arc<Topic>, LookupError> {
        if let Some(topic) = self.cached_topic(name) {
            return Ok(topic);
        }

        // A lone lookup of a further topic asks for that topic only, so that its cost does not grow with the number of
        // known topics. Concurrent lookups and retries share the refresher's requests.
        let mut is_alone = {
            let cache = self.cache.lock();
            cache.pending_lookups.is_empty() && !cache.tracked_topics.is_empty()
        };
        let _guard = LookupGuard::new(self, name);
        let started = clock::now();
        loop {
            let refreshed = if std::mem::take(&mut is_alone) {
                self.fetch_topics(std::slice::from_ref(name)).await
            } else {
                self.refresh().await
            };
            if let Some(topic) = self.cached_topic(name) {
                return Ok(topic);
            }

            match refreshed {
                Err(error) if started.elapsed() >= self.request_timeout || self.pool.is_closed() => {
                    return Err(LookupError::Unreachable { topic: name.clone(), why: error.to_string() });
                }
                Ok(()) if started.elapsed() >= UNKNOWN_TOPIC_TIMEOUT => {
                    return Err(LookupError::UnknownTopic { topic: name.clone() });
                }
                _ => {}
            }
        }
    }

    /// Looks up a topic. If the cached topic lacks this partition, refreshes the metadata once, as partitions may have
    /// been added.
    pub(crate) async fn topic_with_partition(
        &self,
        name: &TopicName,
        partition: u32,
    ) -> Result<Arc<Topic>, LookupError> {
        let topic = self.topic(name).await?;
        if partition < topic.partitions {
            return Ok(topic);
        }
        // If the refresh fails, the cached topic is used.
        let _ = self.refresh().await;
        self.topic(name).await
    }

    pub(crate) fn cached_topic(&self, name: &TopicName) -> Option<Arc<Topic>> {
        self.cache.lock().topics.get(name).cloned()
    }

    /// Keeps the metadata of this topic up to date from now on.
    pub(crate) fn track_topic(&self, name: &TopicName) {
        if self.cache.lock().tracked_topics.insert(name.clone()) {
            self.request_immediate_refresh();
        }
    }

    /// Returns the partitions of the topic that currently have a usable leader.
    pub(crate) fn partitions_with_leader(&self, topic: &Topic) -> Vec<u32> {
        let cache = self.cache.lock();
        let has_leader = |p: &u32| {
            let partition = TopicPartition { topic: topic.id, partition: *p };
            cache.routes.get(&partition).and_then(PartitionRoute::route).is_some()
        };
        (0..topic.partitions).filter(has_leader).collect()
    }

    /// Sends a request without side effects to any node, and to further nodes when that one is slow; retries until the
    /// request timeout.
    pub(crate) async fn call_any_node(&self, message: impl Into<Message>) -> Result<(NodeId, Frame), RequestError> {
        let (connection, frame) = self.call_with_retries(HEDGE_DELAY, message.into()).await?;
        Ok((connection.node(), frame))
    }

    /// Sends a request that changes something to one node, and to another when the first does not respond, so the
    /// request may be carried out twice. Then refreshes the cached metadata from the node that responded, so that the
    /// cache contains the change.
    pub(crate) async fn call_mutating(&self, message: impl Into<Message>) -> Result<Frame, RequestError> {
        let message = message.into();
        // A repair outdates its own plan as it proceeds, so a second node would refuse it.
        let hedge_delay =
            if matches!(message, Message::Repair(_)) { self.request_timeout } else { MUTATION_HEDGE_DELAY };
        let (connection, frame) = self.call_with_retries(hedge_delay, message).await?;
        self.refresh_from(&connection).await;
        Ok(frame)
    }

    async fn call_with_retries(
        &self,
        hedge_delay: Duration,
        message: Message,
    ) -> Result<(Arc<NodeConnection>, Frame), RequestError> {
        let started = clock::now();
        let mut backoff = RETRY_BACKOFF;

        loop {
            let error = match self.call_hedged(self.targets(), hedge_delay, |_| message.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => self.node_failure().unwrap_or(error),
            };

            if !is_retriable(&error) || started.elapsed() >= self.request_timeout {
                return Err(error);
            }

            // The only node that this client knows may be isolated, but it can name the others.
            if matches!(error, RequestError::Refused { .. }) && self.cache.lock().nodes.is_empty() {
                self.request_refresh();
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Merges the metadata of the node that made a change, so that older metadata from other nodes is recognized as
    /// stale.
    async fn refresh_from(&self, connection: &NodeConnection) {
        let (topics, _) = self.metadata_request_params();
        let result = connection
            .call(Metadata { topics: Some(topics.clone()), ..Metadata::default() }, POST_MUTATION_REFRESH_TIMEOUT)
            .await;
        // The change has been applied even if this request fails.
        if let Ok(Frame { message: Message::MetadataAnswer(metadata), .. }) = result {
            self.merge_metadata(connection.node(), metadata, &topics);
        }
    }

    /// Returns the version of the newest metadata that this client has seen.
    pub(crate) fn version(&self) -> u64 {
        self.cache.lock().version
    }

    /// Sends a hedged request: tries one more node after each `hedge_delay` or failure, and returns the first response.
    /// A node that returned a retriable error is retried while other nodes have yet to respond.
    pub(crate) async fn call_hedged(
        &self,
        targets: Vec<RequestTarget>,
        hedge_delay: Duration,
        message: impl Fn(&RequestTarget) -> Message + Send + Sync,
    ) -> Result<(Arc<NodeConnection>, Frame), RequestError> {
        let send = |to: RequestTarget, attempt: u32| {
            let message = message(&to);
            async move {
                if let Some(retries) = attempt.checked_sub(1) {
                    tokio::time::sleep(RETRY_BACKOFF.delay(retries)).await;
                }
                let result = self.call_target(&to, message).await;
                (to, attempt, result)
            }
        };

        // On a slow link, further requests would only delay the first response.
        let is_slow = hedge_delay == HEDGE_DELAY && self.pool.link.is_slow();
        let hedge_delay = if is_slow { SLOW_LINK_HEDGE_DELAY } else { hedge_delay };
        let mut targets = targets.into_iter();
        let mut in_flight = FuturesUnordered::new();
        let mut last_error = None;
        // Number of nodes whose first attempt is still in flight.
        let mut first_attempts = 0_usize;

        loop {
            if let Some(target) = targets.next() {
                in_flight.push(send(target, 0));
                first_attempts += 1;
            }

            let has_more_targets = targets.len() > 0;
            tokio::select! {
                biased;
                result = in_flight.next() => {
                    let Some((to, attempt, result)) = result else {
                        return Err(last_error.unwrap_or_else(|| unreachable_error(&NodeId(0), "no known nodes")));
                    };
                    first_attempts -= usize::from(attempt == 0);
                    match result {
                        Ok(result) => return Ok(result),
                        Err(RequestError::Refused { refused: rejection }) if !rejection.code.is_retriable() => {
                            return Err(RequestError::Refused { refused: rejection });
                        }
                        Err(error) => {
                            if matches!(error, RequestError::Refused { .. }) && (first_attempts > 0 || has_more_targets) {
                                in_flight.push(send(to, attempt.saturating_add(1)));
                            }
                            last_error = Some(error);
                        }
                    }
                }
                () = tokio::time::sleep(hedge_delay), if has_more_targets => {}
            }
        }
    }

    async fn call_target(
        &self,
        target: &RequestTarget,
        message: Message,
    ) -> Result<(Arc<NodeConnection>, Frame), RequestError> {
        let connection = match target {
            RequestTarget::Node(node) => self.pool.connection(*node).await?,
            RequestTarget::Address(address) => self.pool.bootstrap(address).await?,
        };
        let response = connection.call(message, self.request_timeout).await?;
        match &response.message {
            // Another node may know the coordinator.
            Message::GroupFound(found) if found.node.is_none() => Err(RequestError::Refused {
                refused: Refused::new(Code::NotReady, "the consumer group coordinator is electing a leader"),
            }),
            _ => Ok((connection, response)),
        }
    }

    /// Returns the nodes to try, starting with a different one each time, so that a node that lags or hangs is not
    /// always first.
    pub(crate) fn targets(&self) -> Vec<RequestTarget> {
        self.rotated_request_targets(self.next_target.fetch_add(1, Relaxed))
    }

    pub(crate) fn rotated_request_targets(&self, rotation: usize) -> Vec<RequestTarget> {
        let mut nodes = self.pool.nodes();
        if let Some(rotation) = rotation.checked_rem(nodes.len()) {
            nodes.rotate_left(rotation);
        }
        nodes
            .into_iter()
            .map(RequestTarget::Node)
            .chain(self.bootstrap.iter().cloned().map(RequestTarget::Address))
            .collect()
    }

    /// Returns the topics that a metadata request should name, and the last value of each node's metadata change
    /// counter.
    pub(crate) fn metadata_request_params(&self) -> (Vec<TopicName>, BTreeMap<NodeId, u64>) {
        let cache = self.cache.lock();
        (
            cache.tracked_topics.iter().chain(cache.pending_lookups.keys()).cloned().collect(),
            cache.change_counts.clone(),
        )
    }

    /// Merges a node's metadata into the cached view; returns whether any of it was new.
    pub(crate) fn merge_metadata(&self, from: NodeId, response: MetadataAnswer, requested: &[TopicName]) -> bool {
        self.cache.lock().change_counts.insert(from, response.change_count);
        self.merge_topics(response, requested)
    }

    /// Like [`merge_metadata`](Self::merge_metadata), for a response that may lack changes of other known topics.
    pub(crate) fn merge_topics(&self, response: MetadataAnswer, requested: &[TopicName]) -> bool {
        Counters::increment(&self.counters.metadata_answers);
        let mut leader_changes = 0;

        let (changed, nodes) = {
            let mut cache = self.cache.lock();
            let is_current = response.version >= cache.version;
            let mut changed = response.version > cache.version;
            if is_current {
                cache.version = response.version;
                cache.nodes = response.nodes.into_iter().map(|n| (n.node, n.address)).collect();
                let existing: HashSet<_> = response.topics.iter().map(|topic| &topic.name).collect();
                for deleted in requested.iter().filter(|name| !existing.contains(name)) {
                    changed |= cache.remove_topic(deleted);
                }
            }

            for topic in response.topics {
                let is_known = cache.topics.get(&topic.name).is_some_and(|entry| entry.id == topic.id);
                if !is_known && !is_current {
                    // The node lags behind: the topic may be deleted.
                    continue;
                }
                if !is_known {
                    // Any cached topic with this name has a different id, so it was deleted.
                    cache.remove_topic(&topic.name);
                }

                for (partition, reported) in topic.partitions.iter().enumerate() {
                    let partition =
                        TopicPartition { topic: topic.id, partition: u32::try_from(partition).unwrap_or(u32::MAX) };
                    let entry = cache.routes.entry(partition).or_default();
                    leader_changes += u64::from(entry.update_leader(reported.leader, reported.leader_epoch));
                    if is_current {
                        let offline =
                            reported.offline.then(|| Refused::offline(&reported.damaged, reported.replicas.len()));
                        if offline.is_some() && reported.leader.is_none() {
                            entry.leader = None;
                        }
                        entry.offline = offline.map(|rejection| (rejection, clock::now()));
                    }
                }

                if is_current {
                    let partitions = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
                    let name = topic.name.clone();
                    let topic = Topic {
                        name: topic.name,
                        id: topic.id,
                        partitions,
                        replication_factor: topic.replication_factor,
                        settings: topic.settings,
                    };
                    cache.tracked_topics.insert(name.clone());
                    changed |= cache.topics.get(&name).is_none_or(|entry| **entry != topic);
                    cache.topics.insert(name, Arc::new(topic));
                }
            }
            (changed || leader_changes > 0, cache.nodes.clone())
        };

        self.pool.set_addresses(&nodes);
        self.pool.retain_nodes(&nodes);
        Counters::add(&self.counters.leader_changes, leader_changes);
        if changed {
            self.changed.send_modify(|n| *n += 1);
        }
        changed
    }

    /// Returns the nodes, with the addresses at which clients reach them.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, String> {
        self.cache.lock().nodes.clone()
    }

    /// Waits for a node's response, and fails early once other nodes lead all these partitions. Refreshes metadata
    /// meanwhile, since no other task may have a reason to.
    pub(crate) async fn await_while_leader<T>(
        &self,
        node: NodeId,
        partitions: Vec<TopicPartition>,
        response: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        /// Time without a response after which the metadata is refreshed, in case the leader has changed.
        const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

        let mut response = std::pin::pin!(response);
        loop {
            if let Ok(response) = tokio::time::timeout(LEADER_CHECK_INTERVAL, &mut response).await {
                return response.inspect_err(|_| self.request_refresh());
            }

            if partitions.iter().all(|partition| self.route(*partition).is_some_and(|route| route.node != node)) {
                return Err(unreachable_error(&node, "partition leadership moved to other nodes"));
            }
            self.request_refresh();
        }
    }

    /// Like [`tokio::time::timeout`] for a few small requests, but waits longer on a slow link.
    pub(crate) async fn timeout<T>(&self, base: Duration, requests: impl Future<Output = T>) -> Result<T, Elapsed> {
        self.pool.link.timeout(base, SLOW_LINK_ALLOWANCE, Box::pin(requests)).await
    }

    /// Returns the connection to a node, and dials it when there is none.
    pub(crate) async fn connection(&self, node: NodeId) -> Result<Arc<NodeConnection>, RequestError> {
        self.pool.connection(node).await
    }

    /// Sends a request to a node and waits for the response, as [`NodeConnection::call`] does; dials the node when
    /// there is no connection.
    pub(crate) async fn call(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        timeout: Duration,
    ) -> Result<Frame, RequestError> {
        self.connection(node).await?.call(request, timeout).await
    }
}

pub(crate) enum RequestTarget {
    Node(NodeId),
    Address(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_counts_request_to_node_that_answered_not_leader_as_retry_once_leader_changes() {
        let mut entry = PartitionRoute::default();
        let old_leader = Route { node: NodeId(1), epoch: 1 };
        entry.update_leader(Some(old_leader.node), old_leader.epoch);
        entry.ban_leader(old_leader, Code::NotLeader);
        assert!(!entry.is_retry_after_leader_ban(old_leader));

        tokio::time::advance(LEADER_BAN_DURATION_MIN).await;
        assert_eq!(entry.route(), Some(old_leader));

        entry.update_leader(Some(NodeId(2)), 2);
        assert!(entry.is_retry_after_leader_ban(old_leader));
    }

    #[tokio::test(start_paused = true)]
    async fn client_keeps_routing_to_leader_that_is_overloaded_has_a_full_disk_or_lacks_a_queue() {
        let mut entry = PartitionRoute::default();
        let leader = Route { node: NodeId(1), epoch: 1 };
        entry.update_leader(Some(leader.node), leader.epoch);

        for code in [Code::Overloaded, Code::DiskFull, Code::UnknownGroup] {
            entry.ban_leader(leader, code);
            assert_eq!(entry.route(), Some(leader), "{code:?}");
        }
    }
}

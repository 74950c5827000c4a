//! The client's view of the cluster: nodes, topics and the leader of each partition.
//!
//! Invariants:
//! - a partition's leader epoch never decreases, whichever node reports it;
//! - after a node rejected a request as a partition's leader of epoch e, other than for lack of memory or disk space,
//!   that node is banned: the partition has no route (leader to send to) until a later epoch, or another node of at
//!   least e, is known ([`Cluster::refused`]). The client may have learned of an election before the winner did, so the
//!   ban expires after a time that doubles with each rejection;
//! - a deleted topic is removed completely, and stale metadata from a lagging node does not bring it back;
//! - one metadata refresh is in flight at a time, in a task called the refresher ([`super::refresher`]); a caller that
//!   waits for a refresh gets one that started after its call.

use super::{
    error::{LookupError, RequestError},
    pool::{Live, Pool, lock},
    refresher::{NEWS_WAIT, refresher},
    stats::Counters,
};
use crate::{
    api::{Code, Message, Metadata, MetadataAnswer, Refused},
    clock,
    types::{NodeId, TopicId, TopicName, TopicPartition},
    wire::Frame,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use highwater_util::{Backoff, Bug};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};

/// Time without a response after which a request without side effects, such as one for metadata, is also sent to the
/// next node.
pub(super) const HEDGE_AFTER: Duration = Duration::from_millis(200);
/// Time without a response after which a request that changes something is also sent to the next node. It is long
/// because such a request may take seconds, and not every node should carry it out.
const NEXT_AFTER: Duration = Duration::from_secs(2);
/// Longest wait for metadata from the node that has just carried out a change for this client.
const LEARN_MAX: Duration = Duration::from_secs(1);
/// Longest delay between two attempts at a request that any node can serve.
pub(super) const PACE_MAX: Duration = Duration::from_millis(250);
/// Backoff between attempts at a request that any node can serve.
pub(super) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), PACE_MAX);
/// Shortest and longest ban on a leader that rejected a request. The ban doubles with each further rejection by the
/// same leader.
const BAN_MIN: Duration = Duration::from_millis(50);
const BAN_MAX: Duration = Duration::from_secs(3);
/// How long the client trusts metadata that reports a partition as offline. While requests are waiting, the metadata is
/// refreshed sooner.
const OFFLINE_FRESH: Duration = Duration::from_secs(1);
/// How long the lookup of an unknown topic is retried before it fails: a lagging node may not know the topic yet.
const UNKNOWN_TOPIC_PATIENCE: Duration = Duration::from_millis(600);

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
pub(super) struct Route {
    pub(super) node: NodeId,
    pub(super) epoch: u64,
}

/// Ban on a leader that rejected a request: no request goes to it, or to a leader of an earlier epoch, until the time
/// is up.
#[derive(Clone, Copy)]
struct LeaderBan {
    banned: Route,
    until: Instant,
    /// Yields the duration of the next ban on the same leader.
    backoff: Backoff,
    /// Whether the same leader was banned before.
    again: bool,
}

#[derive(Default)]
struct Known {
    leader: Option<NodeId>,
    epoch: u64,
    ban: Option<LeaderBan>,
    /// Error for a partition with a majority of damaged replicas, and the time at which metadata last reported that.
    offline: Option<(Refused, Instant)>,
}

impl Known {
    fn route(&self) -> Option<Route> {
        let route = Route { node: self.leader?, epoch: self.epoch };
        let ban = self.ban(route);
        ban.is_none_or(|ban| ban.until <= clock::now()).then_some(route)
    }

    /// Returns the ban that applies to this leader, even if the ban has expired.
    fn ban(&self, route: Route) -> Option<LeaderBan> {
        self.ban.filter(|ban| route == ban.banned || route.epoch < ban.banned.epoch)
    }

    /// Bans a leader that rejected a request: for longer with each rejection, and for `BAN_DURATION_MAX` at once if the
    /// node shuts down.
    fn refuse(&mut self, by: Route, code: Code) {
        // A node that is short of memory or disk still leads, and a ban would hold up this client's other requests for
        // the partition.
        if matches!(code, Code::Overloaded | Code::DiskFull) {
            return;
        }

        let now = clock::now();
        let before = self.ban(by);
        if before.is_some_and(|ban| now < ban.until || by.epoch < ban.banned.epoch) {
            // The rejected request was already in flight before the ban.
            return;
        }

        // A node that shuts down does not lead again.
        let is_sure = code == Code::ShuttingDown || Bug::FencedTooLong.is_injected();
        let mut backoff = match before {
            _ if is_sure => Backoff::new(BAN_MAX, BAN_MAX),
            Some(ban) => ban.backoff,
            None => Backoff::new(BAN_MIN, BAN_MAX),
        };
        let until = now + backoff.next_delay();
        self.ban = Some(LeaderBan { banned: by, until, backoff, again: before.is_some() });
    }

    /// Whether requests to this leader are retries after an expired ban. They still count as such when a newer leader
    /// has become known before their response comes.
    fn is_retried(&self, route: Route) -> bool {
        self.ban(route).is_some_and(|ban| ban.again || ban.until <= clock::now())
    }

    /// Stores a leader and its epoch unless they are older than the known ones; returns whether the known leader or
    /// epoch changed.
    fn learn(&mut self, leader: Option<NodeId>, epoch: u64) -> bool {
        let news = leader.is_some() && (epoch > self.epoch || self.leader.is_none() && epoch == self.epoch);
        // A first leader may be known before its epoch is.
        let news = news || leader.is_some() && epoch == 0 && self.epoch == 0 && self.leader != leader;
        if news {
            self.leader = leader;
            self.epoch = epoch;
        }
        news
    }
}

#[derive(Default)]
struct State {
    version: u64,
    nodes: BTreeMap<NodeId, String>,
    topics: BTreeMap<TopicName, Arc<Topic>>,
    /// Topics whose metadata each refresh asks for.
    interest: BTreeSet<TopicName>,
    /// Number of lookups in progress for each topic that is not known yet.
    sought: BTreeMap<TopicName, usize>,
    /// Last value of each node's metadata change counter (`MetadataAnswer::change_count`).
    heard: BTreeMap<NodeId, u64>,
    routes: BTreeMap<TopicPartition, Known>,
}

impl State {
    fn has(&self, topic: TopicId) -> bool {
        self.topics.values().any(|known| known.id == topic)
    }

    /// Removes a deleted topic and its routes (topic ids are never reused); returns whether the topic was known.
    fn forget(&mut self, name: &TopicName) -> bool {
        let Some(topic) = self.topics.remove(name) else { return false };
        self.interest.remove(name);
        self.routes.retain(|partition, _| partition.topic != topic.id);
        true
    }
}

/// Guard for the lookup of a topic that is not known yet: refreshes ask for the topic as long as such a guard exists.
struct Search<'a>(&'a Cluster, &'a TopicName);

impl<'a> Search<'a> {
    fn new(cluster: &'a Cluster, name: &'a TopicName) -> Self {
        *lock(&cluster.state).sought.entry(name.clone()).or_default() += 1;
        Self(cluster, name)
    }
}

impl Drop for Search<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        if let Some(searches) = state.sought.get_mut(self.1) {
            *searches -= 1;
            if *searches == 0 {
                state.sought.remove(self.1);
            }
        }
    }
}

pub(super) struct Cluster {
    pub(super) pool: Pool,
    bootstrap: Vec<String>,
    pub(super) request_timeout: Duration,
    counters: Arc<Counters>,
    state: Mutex<State>,
    changed: watch::Sender<u64>,
    /// Request counter, which rotates the node that is tried first.
    turn: AtomicUsize,
    /// Number of refreshes requested so far; a request's number is its ticket.
    pub(super) asked: AtomicU64,
    /// Highest ticket that a finished refresh covers, and the error of that refresh if it failed.
    pub(super) answered: watch::Sender<(u64, Option<RequestError>)>,
    wake: mpsc::Sender<()>,
    /// Time until which a caller wants the refresher to watch for changes of leaders or topics.
    pub(super) wanted_until: Mutex<Option<Instant>>,
    /// Wakes the refresher for a caller that needs a response, whether or not the metadata changed.
    pub(super) hurried: Notify,
}

impl Cluster {
    /// Creates the client's view of the cluster, and the task that refreshes it.
    pub(super) fn new(
        pool: Pool,
        bootstrap: Vec<String>,
        request_timeout: Duration,
        counters: Arc<Counters>,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send) {
        let (wake, asked_again) = mpsc::channel(1);
        let cluster = Arc::new(Self {
            pool,
            bootstrap,
            request_timeout,
            counters,
            state: Mutex::default(),
            changed: watch::Sender::new(0),
            turn: AtomicUsize::new(0),
            asked: AtomicU64::new(0),
            answered: watch::Sender::new((0, None)),
            wake,
            wanted_until: Mutex::default(),
            hurried: Notify::new(),
        });
        let refresher = refresher(Arc::downgrade(&cluster), asked_again);
        (cluster, refresher)
    }

    /// Closes all connections, and wakes all callers that wait for a metadata change, as none will come.
    pub(super) fn close(&self) {
        self.pool.close();
        self.changed.send_modify(|n| *n += 1);
    }

    /// Returns a receiver of the counter that rises with each change of topics or leaders.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns the leader that requests for the partition go to now; `None` while no leader is known, or the known one
    /// is banned.
    pub(super) fn route(&self, partition: TopicPartition) -> Option<Route> {
        lock(&self.state).routes.get(&partition).and_then(Known::route)
    }

    /// Whether requests for the partition go to this leader as retries: it rejected one before, and its ban expired
    /// while no other leader was known.
    pub(super) fn is_retried(&self, partition: TopicPartition, route: Route) -> bool {
        lock(&self.state).routes.get(&partition).is_some_and(|known| known.is_retried(route))
    }

    /// Whether the topic exists, according to the newest metadata that this client has seen.
    pub(super) fn has(&self, topic: TopicId) -> bool {
        lock(&self.state).has(topic)
    }

    /// Returns the error to report for a partition that is deleted, or offline (a majority of its replicas is
    /// damaged). Returns `None` for a partition that is only between two leaders, where waiting helps.
    pub(super) fn offline(&self, partition: TopicPartition) -> Option<Refused> {
        let state = lock(&self.state);
        if !state.routes.contains_key(&partition) && !state.has(partition.topic) {
            let said = format!("topic {} no longer exists: it was deleted", partition.topic);
            return Some(Refused::new(Code::UnknownTopic, said));
        }

        let known = state.routes.get(&partition).filter(|known| known.route().is_none())?;
        let (refused, since) = known.offline.as_ref()?;
        (since.elapsed() < OFFLINE_FRESH).then(|| refused.clone())
    }

    /// Handles a leader's rejection of a request for a partition: bans that leader until the ban expires or a newer
    /// leader is known, and follows the rejection's leader hint if it has one.
    pub(super) fn refused(&self, partition: TopicPartition, by: Route, refused: &Refused) {
        let changed = {
            let mut state = lock(&self.state);
            // Without an entry the topic is deleted, and there is nothing to learn.
            state.routes.get_mut(&partition).is_some_and(|known| {
                known.refuse(by, refused.code);
                let hint = refused.leader.filter(|node| *node != by.node || refused.leader_epoch > by.epoch);
                // A hint at a later leader is used without a metadata refresh, but only if it has an epoch.
                hint.is_some() && refused.leader_epoch > 0 && known.learn(hint, refused.leader_epoch)
            })
        };

        if changed {
            Counters::one(&self.counters.leader_changes);
            self.changed.send_modify(|n| *n += 1);
        } else {
            self.ask();
        }
    }

    /// Asks the refresher to watch for metadata changes for a while. A caller that is still waiting after that asks
    /// again.
    pub(super) fn ask(&self) {
        self.asked.fetch_add(1, Relaxed);
        *lock(&self.wanted_until) = Some(clock::now() + NEWS_WAIT);
        // A full channel means that a refresh is already due.
        let _ = self.wake.try_send(());
    }

    /// Requests an immediate refresh; returns a ticket number, which the number in `last_refresh` reaches when that
    /// refresh is done.
    fn hurry(&self) -> u64 {
        let ticket = self.asked.fetch_add(1, Relaxed) + 1;
        self.hurried.notify_one();
        let _ = self.wake.try_send(());
        ticket
    }

    /// Waits for a refresh that starts after this call.
    pub(super) async fn refresh(&self) -> Result<(), RequestError> {
        let mut answered = self.answered.subscribe();
        let ticket = self.hurry();
        let answer = async {
            let answer = answered.wait_for(|(done, _)| *done >= ticket).await;
            answer.map_or(Some(RequestError::Closed), |answer| answer.1.clone())
        };
        tokio::select! {
            biased;
            failed = answer => failed.map_or(Ok(()), Err),
            () = self.pool.closed() => Err(RequestError::Closed),
        }
    }

    /// Looks up a topic in the cached metadata, and queries the nodes if it is not there.
    pub(super) async fn topic(&self, name: &TopicName) -> Result<Arc<Topic>, LookupError> {
        if let Some(topic) = self.known(name) {
            return Ok(topic);
        }

        let _search = Search::new(self, name);
        let begun = clock::now();
        loop {
            let refreshed = self.refresh().await;
            if let Some(topic) = self.known(name) {
                return Ok(topic);
            }

            match refreshed {
                Err(error) if begun.elapsed() >= self.request_timeout || error == RequestError::Closed => {
                    return Err(LookupError::Unreachable { topic: name.clone(), why: error.to_string() });
                }
                Ok(()) if begun.elapsed() >= UNKNOWN_TOPIC_PATIENCE => {
                    return Err(LookupError::UnknownTopic { topic: name.clone() });
                }
                _ => {}
            }
        }
    }

    /// Looks up a topic. If the cached topic lacks this partition, refreshes the metadata once, as partitions may have
    /// been added.
    pub(super) async fn topic_with(&self, name: &TopicName, partition: u32) -> Result<Arc<Topic>, LookupError> {
        let topic = self.topic(name).await?;
        if partition < topic.partitions {
            return Ok(topic);
        }
        // If the refresh fails, the cached topic is used.
        let _ = self.refresh().await;
        self.topic(name).await
    }

    pub(super) fn known(&self, name: &TopicName) -> Option<Arc<Topic>> {
        lock(&self.state).topics.get(name).cloned()
    }

    /// Keeps the metadata of this topic up to date from now on.
    pub(super) fn interested(&self, name: &TopicName) {
        if lock(&self.state).interest.insert(name.clone()) {
            self.hurry();
        }
    }

    /// Returns the partitions of the topic that currently have a usable leader.
    pub(super) fn led(&self, topic: &Topic) -> Vec<u32> {
        let state = lock(&self.state);
        let led = |p: &u32| {
            let partition = TopicPartition { topic: topic.id, partition: *p };
            state.routes.get(&partition).and_then(Known::route).is_some()
        };
        (0..topic.partitions).filter(led).collect()
    }

    /// Sends a request without side effects to any node, and to further nodes when that one is slow; retries until the
    /// request timeout.
    pub(super) async fn any(&self, message: impl Into<Message>) -> Result<(NodeId, Frame), RequestError> {
        let (live, frame) = self.insist(HEDGE_AFTER, message.into()).await?;
        Ok((live.node(), frame))
    }

    /// Sends a request that changes something to one node, and to another when the first does not respond, so the
    /// request may be carried out twice. Then refreshes the cached metadata from the node that responded, so that the
    /// cache contains the change.
    pub(super) async fn one(&self, message: impl Into<Message>) -> Result<Frame, RequestError> {
        let (live, frame) = self.insist(NEXT_AFTER, message.into()).await?;
        self.learn_from(&live).await;
        Ok(frame)
    }

    async fn insist(&self, next_after: Duration, message: Message) -> Result<(Arc<Live>, Frame), RequestError> {
        let begun = clock::now();
        let mut backoff = RETRY_BACKOFF;

        loop {
            let error = match self.hedged(self.targets(), next_after, |_| message.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };

            let hopeless = match &error {
                RequestError::Refused { refused } => !refused.code.is_retriable(),
                RequestError::Unexpected { .. } | RequestError::Closed => true,
                RequestError::Unreachable { .. } | RequestError::TimedOut { .. } => false,
            };
            if hopeless || begun.elapsed() >= self.request_timeout {
                return Err(error);
            }

            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Merges the metadata of the node that made a change, so that older metadata from other nodes is recognized as
    /// stale.
    async fn learn_from(&self, live: &Live) {
        let (topics, _) = self.heard();
        let asked = live.call(Metadata { topics: Some(topics.clone()), ..Metadata::default() }, LEARN_MAX).await;
        // The change has been applied even if this request fails.
        if let Ok(Frame { message: Message::MetadataAnswer(answer), .. }) = asked {
            self.merge(live.node(), answer, &topics);
        }
    }

    /// Returns the version of the newest metadata that this client has seen.
    pub(super) fn version(&self) -> u64 {
        lock(&self.state).version
    }

    /// Sends a hedged request: tries one more node after each `hedge_delay` or failure, and returns the first response.
    /// A node that returned a retriable error is retried while other nodes have yet to respond.
    pub(super) async fn hedged(
        &self,
        targets: Vec<Target>,
        pause: Duration,
        message: impl Fn(&Target) -> Message,
    ) -> Result<(Arc<Live>, Frame), RequestError> {
        let ask = |to: Target, attempt: u32| {
            let message = message(&to);
            async move {
                if let Some(retries) = attempt.checked_sub(1) {
                    tokio::time::sleep(RETRY_BACKOFF.delay(retries)).await;
                }
                let answer = self.ask_one(&to, message).await;
                (to, attempt, answer)
            }
        };

        let mut targets = targets.into_iter();
        let mut asked = FuturesUnordered::new();
        let mut last = None;
        // Number of nodes whose first attempt is still in flight.
        let mut open = 0_usize;

        loop {
            if let Some(target) = targets.next() {
                asked.push(ask(target, 0));
                open += 1;
            }

            let more = targets.len() > 0;
            tokio::select! {
                biased;
                answer = asked.next() => {
                    let Some((to, attempt, answer)) = answer else {
                        return Err(last.unwrap_or_else(|| super::pool::unreachable(&NodeId(0), "no known nodes")));
                    };
                    open -= usize::from(attempt == 0);
                    match answer {
                        Ok(answer) => return Ok(answer),
                        Err(RequestError::Refused { refused }) if !refused.code.is_retriable() => {
                            return Err(RequestError::Refused { refused });
                        }
                        Err(error) => {
                            if matches!(error, RequestError::Refused { .. }) && (open > 0 || more) {
                                asked.push(ask(to, attempt.saturating_add(1)));
                            }
                            last = Some(error);
                        }
                    }
                }
                () = tokio::time::sleep(pause), if more => {}
            }
        }
    }

    async fn ask_one(&self, target: &Target, message: Message) -> Result<(Arc<Live>, Frame), RequestError> {
        let live = match target {
            Target::Node(node) => self.pool.connection(*node).await?,
            Target::Address(address) => self.pool.bootstrap(address).await?,
        };
        let answer = live.call(message, self.request_timeout).await?;
        match &answer.message {
            // Another node may know the coordinator.
            Message::GroupFound(found) if found.node.is_none() => Err(RequestError::Refused {
                refused: Refused::new(Code::NotReady, "the consumer group coordinator is electing a leader"),
            }),
            _ => Ok((live, answer)),
        }
    }

    /// Returns the nodes to try, starting with a different one each time, so that a node that lags or hangs is not
    /// always first.
    pub(super) fn targets(&self) -> Vec<Target> {
        self.targets_from(self.turn.fetch_add(1, Relaxed))
    }

    pub(super) fn targets_from(&self, turn: usize) -> Vec<Target> {
        let mut nodes = self.pool.nodes();
        if let Some(turn) = turn.checked_rem(nodes.len()) {
            nodes.rotate_left(turn);
        }
        nodes.into_iter().map(Target::Node).chain(self.bootstrap.iter().cloned().map(Target::Address)).collect()
    }

    /// Returns the topics that a metadata request should name, and the last value of each node's metadata change
    /// counter.
    pub(super) fn heard(&self) -> (Vec<TopicName>, BTreeMap<NodeId, u64>) {
        let state = lock(&self.state);
        (state.interest.iter().chain(state.sought.keys()).cloned().collect(), state.heard.clone())
    }

    /// Merges a node's metadata into the cached view; returns whether any of it was new.
    pub(super) fn merge(&self, from: NodeId, answer: MetadataAnswer, asked: &[TopicName]) -> bool {
        Counters::one(&self.counters.metadata_answers);
        let mut leaders = 0;

        let (news, nodes) = {
            let mut state = lock(&self.state);
            state.heard.insert(from, answer.news);
            let current = answer.version >= state.version;
            let mut news = answer.version > state.version;
            if current {
                state.version = answer.version;
                state.nodes = answer.nodes.into_iter().map(|n| (n.node, n.address)).collect();
                for gone in asked.iter().filter(|name| !answer.topics.iter().any(|t| t.name == **name)) {
                    news |= state.forget(gone);
                }
            }

            for topic in answer.topics {
                let is_known = state.topics.get(&topic.name).is_some_and(|known| known.id == topic.id);
                if !is_known && !current {
                    // The node lags behind: the topic may be deleted.
                    continue;
                }
                if !is_known {
                    // Any cached topic with this name has a different id, so it was deleted.
                    state.forget(&topic.name);
                }

                for (partition, said) in topic.partitions.iter().enumerate() {
                    let partition =
                        TopicPartition { topic: topic.id, partition: u32::try_from(partition).unwrap_or(u32::MAX) };
                    let known = state.routes.entry(partition).or_default();
                    leaders += u64::from(known.learn(said.leader, said.leader_epoch));
                    if current {
                        let offline = said.offline.then(|| Refused::offline(&said.damaged, said.replicas.len()));
                        if offline.is_some() && said.leader.is_none() {
                            known.leader = None;
                        }
                        known.offline = offline.map(|refused| (refused, clock::now()));
                    }
                }

                if current {
                    let partitions = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
                    let name = topic.name.clone();
                    let topic = Topic {
                        name: topic.name,
                        id: topic.id,
                        partitions,
                        replication_factor: topic.replication_factor,
                        settings: topic.settings,
                    };
                    state.interest.insert(name.clone());
                    news |= state.topics.get(&name).is_none_or(|known| **known != topic);
                    state.topics.insert(name, Arc::new(topic));
                }
            }
            (news || leaders > 0, state.nodes.clone())
        };

        self.pool.set_addresses(&nodes);
        Counters::add(&self.counters.leader_changes, leaders);
        if news {
            self.changed.send_modify(|n| *n += 1);
        }
        news
    }

    /// Returns the nodes, with the addresses at which clients reach them.
    pub(super) fn nodes(&self) -> BTreeMap<NodeId, String> {
        lock(&self.state).nodes.clone()
    }

    /// Returns the connection to a node, and dials it when there is none.
    pub(super) async fn connection(&self, node: NodeId) -> Result<Arc<Live>, RequestError> {
        self.pool.connection(node).await
    }

    /// Sends a request to a node and waits for the response, as [`Live::call`] does; dials the node when there is no
    /// connection.
    pub(super) async fn call(
        &self,
        node: NodeId,
        request: impl Into<Message>,
        wait: Duration,
    ) -> Result<Frame, RequestError> {
        self.connection(node).await?.call(request, wait).await
    }
}

pub(super) enum Target {
    Node(NodeId),
    Address(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_second_try_stays_one_when_the_next_leader_is_known_before_its_refusal() {
        let mut known = Known::default();
        let first = Route { node: NodeId(1), epoch: 1 };
        known.learn(Some(first.node), first.epoch);
        known.refuse(first, Code::NotLeader);
        assert!(!known.is_retried(first));

        tokio::time::advance(BAN_MIN).await;
        assert_eq!(known.route(), Some(first));

        known.learn(Some(NodeId(2)), 2);
        assert!(known.is_retried(first));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_room_is_not_banned() {
        let mut known = Known::default();
        let leader = Route { node: NodeId(1), epoch: 1 };
        known.learn(Some(leader.node), leader.epoch);

        for code in [Code::Overloaded, Code::DiskFull] {
            known.refuse(leader, code);
            assert_eq!(known.route(), Some(leader), "{code:?}");
        }
    }
}

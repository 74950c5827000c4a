//! Fetching for a consumer: keeps one or two long polls per leader in flight, or else push subscriptions.
//!
//! A subscription is a stream on which a node pushes records within a credit, the number of records and bytes that it
//! may send. A cursor is the consumer's read state in one partition; its version changes with each seek, pause or
//! revocation. The prefetch buffer holds the records that were fetched ahead of the application.
//!
//! Invariants:
//! - a partition is in one request or subscription at a time; nothing is requested while the buffer is full;
//! - a fetch is aborted only when none of its partitions is needed from it any more: its response may be arriving, and
//!   a slow network would carry the same bytes again and again. Other partitions that become fetchable at the same node
//!   get a second fetch;
//! - leaders are served round-robin when the buffer has too little capacity for all;
//! - the cursors check each response against their version and position, so a late response does no harm.

use super::{
    Mode, Shared, Vital,
    cursors::{Upto, Want},
    push::{self, Subscription},
    refusals::Said,
};
use crate::{
    api::{Code, Fetch, FetchPartition, Fetched, ListOffsets, Message, OffsetAnswer, OffsetQuery, Refused},
    client::{
        OFFSETS_WAIT, RequestError,
        cluster::Route,
        pool::{lock, unexpected},
        stats::Counters,
    },
    clock,
    types::{NodeId, Position, TopicPartition},
    wire::Frame,
};
use futures_util::{
    future::{AbortHandle, Abortable, BoxFuture, FutureExt},
    stream::{FuturesUnordered, StreamExt},
};
use highwater_util::Bug;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// Time for which a partition is not requested after a transient rejection.
pub(super) const PAUSE: Duration = Duration::from_millis(50);
/// Time for which no request goes to a node that was unreachable, overloaded, or did not respond.
const NODE_PAUSE: Duration = Duration::from_millis(100);
/// Time that the response to a fetch may take beyond `fetch_wait`, for which the broker may hold the fetch.
const ANSWER_SLACK: Duration = Duration::from_secs(1);
/// Fewest free bytes in the buffer that are worth a fetch. A second fetch at the same node may request this many bytes
/// even if other fetches have reserved them.
pub(super) const ROOM_MIN: usize = 64 << 10;
/// Maximum number of fetches in flight at one node.
const FLIGHTS_MAX: usize = 2;
/// Maximum number of subscriptions at one node. Each takes a stream and a share of the credit, and each partition that
/// is added later opens another subscription. At the limit, a single new subscription replaces them all.
const SUBSCRIPTIONS_MAX: usize = 4;
/// Time without a response to an offset lookup after which the client checks whether the partition's leader has
/// changed.
const POSITIONS_LATE: Duration = Duration::from_millis(250);
/// Interval at which topics that are consumed as a whole (`Builder::follow`) are checked for added partitions.
const FOLLOW_EVERY: Duration = Duration::from_secs(2);

/// Outcome of a fetch or an offset lookup: its response or error, or that it was aborted.
enum Landed {
    Fetch(u64, Result<Frame, RequestError>),
    Offsets(u64, NodeId, Vec<Question>, Result<Frame, RequestError>),
    GivenUp,
}

/// Offset lookup for one partition: its cursor, the position to resolve, and the leader that received the request.
type Question = (Want, Position, Route);

/// Offset lookup in flight: the id of its request, the leader that received it, and the time of sending.
struct Asked {
    id: u64,
    of: Route,
    at: Instant,
}

struct Flight {
    node: NodeId,
    wants: BTreeMap<TopicPartition, Want>,
    route_epochs: BTreeMap<TopicPartition, u64>,
    room: usize,
    abort: AbortHandle,
}

pub(super) struct Fetcher {
    shared: Arc<Shared>,
    _vital: Vital,
    under_way: FuturesUnordered<BoxFuture<'static, Landed>>,
    /// Fetches in flight by request id, so the oldest comes first.
    flights: BTreeMap<u64, Flight>,
    /// Node that received the last fetch; the next round of fetches starts with the node after it.
    turn: Option<NodeId>,
    /// Latest offset lookup for each partition and cursor version; only its response counts.
    asked: BTreeMap<(TopicPartition, u64), Asked>,
    followed_at: Option<Instant>,
    node_pauses: BTreeMap<NodeId, Instant>,
    subscriptions: BTreeMap<u64, Subscription>,
    ended: (mpsc::UnboundedSender<push::Ended>, mpsc::UnboundedReceiver<push::Ended>),
    next_id: u64,
}

impl Fetcher {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            _vital: Vital(shared.clone()),
            shared,
            under_way: FuturesUnordered::new(),
            flights: BTreeMap::new(),
            turn: None,
            asked: BTreeMap::new(),
            followed_at: None,
            node_pauses: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            // The channel is unbounded, but gets only one message per subscription that ends or partition that is
            // rejected.
            ended: mpsc::unbounded_channel(),
            next_id: 1,
        }
    }

    pub(super) async fn run(mut self) {
        let mut changes = self.shared.inner.cluster.changes();
        while !self.shared.is_closed() {
            changes.mark_unchanged();
            if self.shared.inner.cluster.pool.is_closed() {
                // Polls that wait for records return an error then.
                return self.shared.close(Upto::Done);
            }

            let again_at = self.plan();
            let now = clock::now();
            tokio::select! {
                biased;
                Some(landed) = self.under_way.next() => self.landed(landed),
                Some(ended) = self.ended.1.recv() => self.push_ended(ended),
                () = self.shared.work.notified() => {}
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(again_at.unwrap_or(now)), if again_at.is_some() => {}
            }
        }
    }

    /// Starts the requests and subscriptions that are due; returns the time at which it should be called again.
    fn plan(&mut self) -> Option<Instant> {
        let now = clock::now();
        let follow_at = self.follow(now);

        let cursors = lock(&self.shared.cursors);
        // The mode is read under the cursors' lock, as a change of mode also resets their fetch positions.
        let mode = self.shared.mode()?;
        let (wants, wants_later) = cursors.wanted(now);
        let (sought, sought_later) = cursors.sought(now);
        drop(cursors);

        let mut again_at = [wants_later, sought_later, follow_at].into_iter().flatten().min();
        let mut unrouted = false;
        let mut late = false;

        let mut questions: BTreeMap<NodeId, Vec<Question>> = BTreeMap::new();
        for (want, position) in sought {
            let route = self.route(want.partition, now);
            let asked = self.asked.get(&(want.partition, want.version));
            if let Some(asked) = asked.filter(|asked| route == Ok(asked.of)) {
                late |= now - asked.at >= POSITIONS_LATE;
                again_at = again_at.into_iter().chain([now + POSITIONS_LATE]).min();
                continue;
            }

            match route {
                Ok(route) => questions.entry(route.node).or_default().push((want, position, route)),
                Err(at) => {
                    unrouted |= at.is_none();
                    self.unled(want, at);
                    again_at = again_at.into_iter().chain(at).min();
                }
            }
        }

        for (node, questions) in questions {
            self.ask_offsets(node, questions);
        }

        let mut by_node: BTreeMap<NodeId, Vec<(Want, Route)>> = BTreeMap::new();
        let mut places: BTreeMap<TopicPartition, (Want, Option<NodeId>)> = BTreeMap::new();
        for want in wants {
            let route = self.route(want.partition, now);
            places.insert(want.partition, (want, route.ok().map(|route| route.node)));
            match route {
                Ok(route) => by_node.entry(route.node).or_default().push((want, route)),
                Err(at) => {
                    unrouted |= at.is_none();
                    self.unled(want, at);
                    again_at = again_at.into_iter().chain(at).min();
                }
            }
        }

        match mode {
            Mode::Poll => self.plan_fetches(by_node, &places),
            Mode::Push => {
                // Long polls from before the listener started are aborted: their records would come without credit.
                self.abort_all();
                self.plan_subscriptions(&by_node);
            }
        }

        if late {
            self.shared.inner.cluster.ask();
        }
        if unrouted {
            self.shared.inner.cluster.ask();
            again_at = again_at.into_iter().chain([now + PAUSE]).min();
        }
        again_at
    }

    /// Starts to consume partitions that were added to topics consumed as a whole; returns the time of the next check.
    fn follow(&mut self, now: Instant) -> Option<Instant> {
        let cluster = &self.shared.inner.cluster;
        for topic in &self.shared.followed {
            let Some(known) = cluster.known(&topic.name).filter(|known| known.id == topic.id) else { continue };
            let mut cursors = lock(&self.shared.cursors);
            for partition in topic.partitions..known.partitions {
                let partition = TopicPartition { topic: topic.id, partition };
                if !cursors.has(partition) {
                    cursors.add(partition, topic.name.clone(), Position::Offset(0));
                }
            }
        }

        if self.shared.followed.is_empty() {
            return None;
        }
        let at = self.followed_at.map_or(now, |last| last + FOLLOW_EVERY);
        if at > now {
            return Some(at);
        }

        self.followed_at = Some(now);
        cluster.ask();
        Some(now + FOLLOW_EVERY)
    }

    /// Returns the leader of a partition. Fails with the time until which requests to that node are delayed, or with
    /// `None` while no leader is known.
    fn route(&self, partition: TopicPartition, now: Instant) -> Result<Route, Option<Instant>> {
        let route = self.shared.inner.cluster.route(partition).ok_or(None)?;
        match self.node_pauses.get(&route.node).filter(|until| **until > now) {
            Some(until) => Err(Some(*until)),
            None => Ok(route),
        }
    }

    /// Handles a partition without a usable leader: reports an error to the application if the partition is offline or
    /// its topic was deleted.
    fn unled(&self, want: Want, again_at: Option<Instant>) {
        if let Some(refused) = self.shared.inner.cluster.offline(want.partition).filter(|_| again_at.is_none()) {
            self.shared.unserved(want, &refused);
        }
    }

    fn plan_fetches(
        &mut self,
        by_node: BTreeMap<NodeId, Vec<(Want, Route)>>,
        places: &BTreeMap<TopicPartition, (Want, Option<NodeId>)>,
    ) {
        // A fetch is obsolete when all its partitions are needed from another leader or another position by now.
        let in_vain = |flight: &Flight| {
            let place = |want: &Want| places.get(&want.partition).filter(|(wanted, _)| wanted == want);
            let here = |want: &Want| place(want).is_some_and(|(_, node)| node.is_none_or(|node| node == flight.node));
            !flight.wants.values().any(here)
        };
        let idle: Vec<_> = self.flights.iter().filter(|(_, flight)| in_vain(flight)).map(|(id, _)| *id).collect();
        idle.into_iter().for_each(|id| self.abort(id));

        let nodes = by_node.len();
        let last = self.turn.filter(|_| !Bug::FirstNodeOnly.is_injected());
        let (before, behind): (Vec<_>, Vec<_>) = by_node.into_iter().partition(|(node, _)| Some(*node) <= last);
        for (node, wants) in behind.into_iter().chain(before) {
            let here: Vec<u64> = self.flights.iter().filter(|(_, f)| f.node == node).map(|(id, _)| *id).collect();
            let covers = |id: &u64, want: &Want| self.flights[id].wants.get(&want.partition) == Some(want);
            let covered = |(want, _): &(Want, Route)| here.iter().any(|id| covers(id, want));
            if wants.iter().all(covered) {
                continue;
            }

            // The oldest fetch continues, and a second one requests all partitions that it does not cover.
            let (stay, anew) = here.split_at(here.len().min(FLIGHTS_MAX - 1));
            let wants: Vec<_> = wants.into_iter().filter(|(want, _)| !stay.iter().any(|id| covers(id, want))).collect();
            let is_second = !stay.is_empty();
            anew.iter().for_each(|id| self.abort(*id));

            let room = self.room(nodes, is_second);
            if room < ROOM_MIN.min(self.shared.options.prefetch_bytes / nodes) {
                continue;
            }

            self.turn = Some(node);
            self.fetch(node, wants, room);
        }
    }

    /// Returns how many bytes a new fetch may request: the buffer's unreserved capacity, but at most an equal share for
    /// each of `node_count` leaders.
    fn room(&self, nodes: usize, is_second: bool) -> usize {
        let options = &self.shared.options;
        let reserved: usize = self.flights.values().map(|flight| flight.room).sum();
        let free = options.prefetch_bytes.saturating_sub(lock(&self.shared.cursors).buffered());
        let room = free.saturating_sub(reserved).min(options.fetch_bytes_max);
        let room = if is_second { room.max(free.min(ROOM_MIN)) } else { room };
        room.min(options.prefetch_bytes / nodes)
    }

    fn abort(&mut self, id: u64) {
        if let Some(flight) = self.flights.remove(&id) {
            flight.abort.abort();
        }
    }

    fn abort_all(&mut self) {
        for flight in std::mem::take(&mut self.flights).into_values() {
            flight.abort.abort();
        }
    }

    fn fetch(&mut self, node: NodeId, wants: Vec<(Want, Route)>, room: usize) {
        Counters::one(&self.shared.inner.counters.fetch_requests);
        let id = self.next_id;
        self.next_id += 1;

        let options = &self.shared.options;
        let wait = options.fetch_wait;
        let fetch = Fetch {
            wait_ms_max: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            bytes_min: options.fetch_bytes_min,
            records_min: 0,
            bytes_max: u32::try_from(room).unwrap_or(u32::MAX),
            partitions: wants.iter().map(|(want, _)| fetch_partition(want)).collect(),
        };

        let inner = self.shared.inner.clone();
        let (abort, registration) = AbortHandle::new_pair();
        let request = async move { inner.cluster.call(node, fetch, wait + ANSWER_SLACK).await };
        let landed = Abortable::new(request, registration).map(move |answer| match answer {
            Ok(answer) => Landed::Fetch(id, answer),
            Err(_) => Landed::GivenUp,
        });
        self.under_way.push(landed.boxed());

        wants.iter().for_each(|(want, route)| self.shared.sends(want.partition, *route));
        let route_epochs = wants.iter().map(|(want, route)| (want.partition, route.epoch)).collect();
        let wants = wants.into_iter().map(|(want, _)| (want.partition, want)).collect();
        self.flights.insert(id, Flight { node, wants, route_epochs, room, abort });
    }

    fn ask_offsets(&mut self, node: NodeId, questions: Vec<Question>) {
        let partitions = questions.iter().map(|(want, at, _)| {
            let TopicPartition { topic, partition } = want.partition;
            OffsetQuery { topic, partition, at: *at }
        });
        let request = ListOffsets { partitions: partitions.collect() };

        let id = self.next_id;
        let at = clock::now();
        self.next_id += 1;
        let asked = |(want, _, of): &Question| ((want.partition, want.version), Asked { id, of: *of, at });
        self.asked.extend(questions.iter().map(asked));
        questions.iter().for_each(|(want, _, route)| self.shared.sends(want.partition, *route));

        let inner = self.shared.inner.clone();
        let answer = async move { inner.cluster.call(node, request, inner.request_timeout.min(OFFSETS_WAIT)).await };
        self.under_way.push(answer.map(move |answer| Landed::Offsets(id, node, questions, answer)).boxed());
    }

    fn landed(&mut self, landed: Landed) {
        match landed {
            Landed::GivenUp => {}
            Landed::Fetch(id, answer) => {
                // A missing entry means that the fetch was aborted while its response was arriving.
                let Some(flight) = self.flights.remove(&id) else { return };
                let node = flight.node;
                match answer {
                    Ok(frame) => {
                        let body = frame.body();
                        match frame.message {
                            Message::Fetched(fetched) => self.fetched(node, &flight, fetched, body),
                            other => self.node_failed(node, &unexpected("the node", "Fetch", &other)),
                        }
                    }
                    Err(RequestError::Refused { refused }) if refused.code == Code::ShuttingDown => {
                        self.sent_away(node, &flight, &refused);
                    }
                    Err(error) => self.node_failed(node, &error),
                }
            }
            Landed::Offsets(id, node, questions, answer) => {
                // If the lookup was sent to another leader meanwhile, only that leader's response counts.
                let counts = |(want, ..): &Question| {
                    let place = (want.partition, want.version);
                    self.asked.get(&place).is_some_and(|asked| asked.id == id) && self.asked.remove(&place).is_some()
                };
                let counts: Vec<bool> = questions.iter().map(counts).collect();
                match answer {
                    Ok(Frame { message: Message::ListedOffsets(listed), .. }) => {
                        let answers = questions.iter().zip(listed.partitions).zip(counts);
                        self.listed(answers.filter_map(|(answer, counts)| counts.then_some(answer)));
                    }
                    Ok(frame) => self.node_failed(node, &unexpected("the node", "ListOffsets", &frame.message)),
                    Err(error) => self.node_failed(node, &error),
                }
            }
        }
    }

    fn node_failed(&mut self, node: NodeId, error: &RequestError) {
        tracing::debug!(%node, %error, "consumer request failed; refreshing metadata");
        self.node_pauses.insert(node, clock::now() + NODE_PAUSE);
        self.shared.inner.cluster.ask();
    }

    /// Handles a fetch that was rejected because its node shuts down: nothing new for the fetch's partitions goes to
    /// that node while their new leaders are awaited.
    fn sent_away(&self, node: NodeId, flight: &Flight, refused: &Refused) {
        for (partition, want) in &flight.wants {
            let epoch = flight.route_epochs.get(partition).copied().unwrap_or(0);
            self.shared.refused(*want, Route { node, epoch }, Said::default(), refused);
        }
    }

    fn fetched(&mut self, node: NodeId, flight: &Flight, fetched: Fetched, mut body: bytes::Bytes) {
        let refused = fetched.partitions.iter().filter(|said| said.refused.is_some());
        let refused: BTreeSet<_> =
            refused.map(|said| TopicPartition { topic: said.topic, partition: said.partition }).collect();
        flight.wants.keys().filter(|at| !refused.contains(at)).for_each(|at| self.shared.served(*at));

        for said in fetched.partitions {
            let partition = TopicPartition { topic: said.topic, partition: said.partition };
            let part = body.split_to(body.len().min(usize::try_from(said.bytes).unwrap_or(usize::MAX)));
            let Some(want) = flight.wants.get(&partition) else { continue };
            let epoch = flight.route_epochs.get(&partition).copied().unwrap_or(0);

            match &said.refused {
                Some(refused) => self.shared.refused(*want, Route { node, epoch }, Said::from(&said), refused),
                None => {
                    let taken = lock(&self.shared.cursors).fetched(*want, &said, part, 0, None);
                    if let Err(error) = taken {
                        self.shared.report(error);
                    }
                }
            }
        }

        self.shared.waker.wake();
    }

    fn listed<'a>(&self, answers: impl Iterator<Item = (&'a Question, OffsetAnswer)>) {
        for ((want, _, route), answer) in answers {
            match answer.refused {
                None => {
                    self.shared.served(want.partition);
                    lock(&self.shared.cursors).resolved(want.partition, want.version, answer.offset);
                }
                Some(refused) => {
                    let said = Said { nearest: answer.offset, end: None };
                    self.shared.refused(*want, *route, said, &refused);
                }
            }
        }
        self.shared.positions_known();
    }

    fn plan_subscriptions(&mut self, by_node: &BTreeMap<NodeId, Vec<(Want, Route)>>) {
        let wanted: BTreeMap<_, _> = by_node
            .iter()
            .flat_map(|(node, wants)| wants.iter().map(|(w, r)| (w.partition, (*node, w.version, *r))))
            .collect();

        let mut covered = BTreeSet::new();
        for subscription in self.subscriptions.values_mut() {
            let stays = |partition: &TopicPartition, version: &u64| {
                wanted.get(partition).is_some_and(|(node, v, _)| *node == subscription.node && v == version)
            };
            let (stay, go): (Vec<_>, Vec<_>) = subscription.partitions.iter().partition(|(p, v)| stays(p, v));
            let go: Vec<_> = go.into_iter().map(|(partition, _)| *partition).collect();
            covered.extend(stay.into_iter().map(|(partition, _)| *partition));
            if !go.is_empty() {
                subscription.leave(&go);
            }
        }

        self.subscriptions.retain(|id, subscription| {
            let lives = !subscription.partitions.is_empty();
            if !lives {
                self.shared.end_credit(*id);
            }
            lives
        });

        for (node, wants) in by_node {
            let mut new: Vec<_> =
                wants.iter().filter(|(want, _)| !covered.contains(&want.partition)).copied().collect();
            if !new.is_empty() {
                let here = self.subscriptions.iter().filter(|(_, subscription)| subscription.node == *node);
                let here: Vec<u64> = here.map(|(id, _)| *id).collect();
                if here.len() >= SUBSCRIPTIONS_MAX {
                    for id in here {
                        self.subscriptions.remove(&id);
                        self.shared.end_credit(id);
                    }
                    new.clone_from(wants);
                }

                let id = self.next_id;
                self.next_id += 1;
                Counters::one(&self.shared.inner.counters.subscriptions);
                self.shared.open_credit(id);
                let subscription = push::subscribe(id, *node, new, self.shared.clone(), self.ended.0.clone());
                self.subscriptions.insert(id, subscription);
            }
        }

        // Free credit is granted first, so that the search for a subscription with too much sees the final shares.
        self.shared.grant(&self.subscriptions);
        if let Some(id) = self.shared.hoarder() {
            self.subscriptions.remove(&id);
            self.shared.end_credit(id);
            self.plan_subscriptions(by_node);
        }
    }

    fn push_ended(&mut self, ended: push::Ended) {
        match ended {
            push::Ended::Partition { id, partition } => {
                if let Some(subscription) = self.subscriptions.get_mut(&id) {
                    subscription.partitions.remove(&partition);
                }
            }
            push::Ended::All { id, error } => {
                if let Some(subscription) = self.subscriptions.remove(&id) {
                    self.shared.end_credit(id);
                    self.node_failed(subscription.node, &error);
                }
            }
        }
    }
}

pub(super) fn fetch_partition(want: &Want) -> FetchPartition {
    let TopicPartition { topic, partition } = want.partition;
    FetchPartition { topic, partition, offset: want.offset, bytes_max: 0, from_follower: false }
}

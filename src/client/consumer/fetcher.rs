//! Fetching for a consumer: keeps one or two long polls per leader in flight, a [`sequence`] of fetches for a backlog,
//! or else push [`subscriptions`].
//!
//! A cursor is the consumer's read state in one partition; its version changes with each seek, pause or revocation. The
//! prefetch buffer holds the records that were fetched ahead of the application.
//!
//! Invariants:
//! - a partition is in one request, sequence or subscription at a time; nothing is requested while the buffer is full;
//! - a fetch is aborted only when none of its partitions is needed from it any more: its response may be arriving, and
//!   a slow network would carry the same bytes again and again. Other partitions that become fetchable at the same node
//!   get a second fetch;
//! - leaders are served round-robin when the buffer has too little capacity for all;
//! - the cursors check each response against their version and position, so a late response does no harm.

mod lookups;
mod sequence;
mod subscriptions;

use super::{
    CloseOnDrop, ConsumerState, DeliveryMode,
    cursors::{CommitScope, FetchTarget},
    push::{self, Subscription},
    rejections::RejectionOffsets,
};
use crate::{
    RequestError,
    connection::{cluster::Route, requests::TypedRequest},
    stats::Counters,
};
use futures_util::{
    future::{AbortHandle, Abortable, BoxFuture, FutureExt},
    stream::{FuturesUnordered, StreamExt},
};
use highwater_protocol::{
    api::{Code, Fetch, FetchPartition, Fetched, FetchedPartition, IsolationLevel, Refused},
    clock,
    types::{NodeId, Position, TopicPartition},
    wire::{Frame, pace::ResponseSize},
};
use highwater_util::Bug;
use lookups::{InFlightLookup, OffsetLookup};
use sequence::OpenSequence;
use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
    sync::Arc,
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// Time for which a partition is not requested after a transient rejection.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time for which no request goes to a node that was unreachable, overloaded, or did not respond.
const NODE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time that the response to a fetch may take beyond `fetch_wait`, for which the broker may hold the fetch.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// Fewest free bytes in the buffer that are worth a fetch. A second fetch at the same node may request this many bytes
/// even if other fetches have reserved them.
pub(super) const FETCH_CAPACITY_MIN: usize = 64 << 10;
/// Time without a response to an offset lookup after which the client checks whether the partition's leader has
/// changed.
const LOOKUP_OVERDUE_THRESHOLD: Duration = Duration::from_millis(250);
/// Interval at which topics that are consumed as a whole (`Builder::follow`) are checked for added
/// partitions.
const PARTITION_DISCOVERY_INTERVAL: Duration = Duration::from_secs(2);

/// Outcome of a fetch or an offset lookup: its response or error, or that it was aborted.
enum CompletedRequest {
    Fetch(u64, Result<Frame, RequestError>),
    Offsets(u64, NodeId, Vec<OffsetLookup>, Result<Frame, RequestError>),
    Aborted,
}

struct InFlightFetch {
    node: NodeId,
    targets: BTreeMap<TopicPartition, (FetchTarget, Route)>,
    reserved_bytes: usize,
    sent_at: Instant,
    abort: AbortHandle,
    sequence: Option<NonZeroU64>,
    /// The response and its body, while it is held for an earlier one of its sequence.
    response: Option<(Fetched, bytes::Bytes)>,
}

impl InFlightFetch {
    /// Whether the fetch reads for the current `target` of a cursor. In a sequence, the node chooses the offset.
    fn covers(&self, target: &FetchTarget) -> bool {
        let sent = self.targets.get(&target.partition).filter(|(sent, _)| sent.version == target.version);
        sent.is_some_and(|(sent, _)| self.sequence.is_some() || sent.offset == target.offset)
    }
}

pub(super) struct Fetcher {
    shared: Arc<ConsumerState>,
    _close_on_drop: CloseOnDrop,
    pending_requests: FuturesUnordered<BoxFuture<'static, CompletedRequest>>,
    /// Fetches in flight by request id, so the oldest comes first.
    fetches: BTreeMap<u64, InFlightFetch>,
    open_sequences: BTreeMap<NodeId, OpenSequence>,
    /// Node that received the last fetch; the next round of fetches starts with the node after it.
    last_fetched_node: Option<NodeId>,
    response_size: ResponseSize,
    /// Latest offset lookup for each partition and cursor version; only its response counts.
    lookups: BTreeMap<(TopicPartition, u64), InFlightLookup>,
    last_discovery_at: Option<Instant>,
    node_retry_at: BTreeMap<NodeId, Instant>,
    subscriptions: BTreeMap<u64, Subscription>,
    subscription_events:
        (mpsc::UnboundedSender<push::SubscriptionEvent>, mpsc::UnboundedReceiver<push::SubscriptionEvent>),
    next_id: u64,
}

impl Fetcher {
    pub(super) fn new(shared: Arc<ConsumerState>) -> Self {
        Self {
            _close_on_drop: CloseOnDrop(shared.clone()),
            shared,
            pending_requests: FuturesUnordered::new(),
            fetches: BTreeMap::new(),
            open_sequences: BTreeMap::new(),
            last_fetched_node: None,
            response_size: ResponseSize::default(),
            lookups: BTreeMap::new(),
            last_discovery_at: None,
            node_retry_at: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            // The channel is unbounded, but gets only one message per subscription that ends or partition that is
            // rejected.
            subscription_events: mpsc::unbounded_channel(),
            next_id: 1,
        }
    }

    pub(super) async fn run(mut self) {
        let mut changes = self.shared.inner.cluster.subscribe_changes();
        while !self.shared.is_closed() {
            changes.mark_unchanged();
            if self.shared.inner.cluster.pool.is_closed() {
                // Polls that wait for records return an error then.
                if let Some(failure) = self.shared.inner.cluster.node_failure() {
                    self.shared.report_error(failure.into());
                }
                return self.shared.close(CommitScope::Processed);
            }

            let wake_at = self.dispatch_requests();
            let now = clock::now();
            tokio::select! {
                biased;
                Some(completed) = self.pending_requests.next() => self.handle_completed_request(completed),
                Some(event) = self.subscription_events.1.recv() => self.handle_subscription_event(event),
                () = self.shared.fetcher_wakeup.notified() => {}
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
        }
    }

    /// Starts the requests and subscriptions that are due; returns the time at which it should be called again.
    fn dispatch_requests(&mut self) -> Option<Instant> {
        let now = clock::now();
        let next_discovery_at = self.discover_partitions(now);

        let cursors = self.shared.cursors.lock();
        // The mode is read under the cursors' lock, as a change of mode also resets their fetch positions.
        let mode = self.shared.mode()?;
        let (targets, next_fetch_at) = cursors.due_fetches(now);
        let (due_lookups, next_lookup_at) = cursors.due_offset_lookups(now);
        drop(cursors);

        let mut wake_at = [next_fetch_at, next_lookup_at, next_discovery_at].into_iter().flatten().min();
        let mut has_unknown_leader = false;
        let mut has_overdue_lookup = false;

        let mut lookups: BTreeMap<NodeId, Vec<OffsetLookup>> = BTreeMap::new();
        for (target, position) in due_lookups {
            let route = self.usable_route(target.partition, now);
            let in_flight = self.lookups.get(&(target.partition, target.version));
            if let Some(in_flight) = in_flight.filter(|in_flight| route == Ok(in_flight.route)) {
                has_overdue_lookup |= now - in_flight.sent_at >= LOOKUP_OVERDUE_THRESHOLD;
                wake_at = wake_at.into_iter().chain([now + LOOKUP_OVERDUE_THRESHOLD]).min();
                continue;
            }

            match route {
                Ok(route) => lookups.entry(route.node).or_default().push((target, position, route)),
                Err(retry_at) => {
                    has_unknown_leader |= retry_at.is_none();
                    self.handle_missing_leader(target, retry_at);
                    wake_at = wake_at.into_iter().chain(retry_at).min();
                }
            }
        }

        for (node, lookups) in lookups {
            self.send_offset_lookups(node, lookups);
        }

        let mut by_node: BTreeMap<NodeId, Vec<(FetchTarget, Route)>> = BTreeMap::new();
        let mut current_targets: BTreeMap<TopicPartition, (FetchTarget, Option<NodeId>)> = BTreeMap::new();
        for target in targets {
            let route = self.usable_route(target.partition, now);
            current_targets.insert(target.partition, (target, route.ok().map(|route| route.node)));
            match route {
                Ok(route) => by_node.entry(route.node).or_default().push((target, route)),
                Err(retry_at) => {
                    has_unknown_leader |= retry_at.is_none();
                    self.handle_missing_leader(target, retry_at);
                    wake_at = wake_at.into_iter().chain(retry_at).min();
                }
            }
        }

        match mode {
            DeliveryMode::Poll => self.dispatch_fetches(by_node, &current_targets),
            DeliveryMode::Push => {
                // Long polls from before the listener started are aborted: their records would come without credit.
                self.abort_all_fetches();
                self.update_subscriptions(&by_node);
            }
        }

        if has_overdue_lookup {
            self.shared.inner.cluster.request_refresh();
        }
        if has_unknown_leader {
            self.shared.inner.cluster.request_refresh();
            wake_at = wake_at.into_iter().chain([now + RETRY_DELAY]).min();
        }
        wake_at
    }

    /// Starts to consume partitions that were added to topics consumed as a whole; returns the time of the next check.
    fn discover_partitions(&mut self, now: Instant) -> Option<Instant> {
        let cluster = &self.shared.inner.cluster;
        for topic in &self.shared.followed_topics {
            let Some(known) = cluster.cached_topic(&topic.name).filter(|known| known.id == topic.id) else { continue };
            let mut cursors = self.shared.cursors.lock();
            for partition in topic.partitions..known.partitions {
                let partition = TopicPartition { topic: topic.id, partition };
                if !cursors.contains(partition) {
                    cursors.add(partition, topic.name.clone(), Position::Offset(0));
                }
            }
        }

        if self.shared.followed_topics.is_empty() {
            return None;
        }
        let due_at = self.last_discovery_at.map_or(now, |last| last + PARTITION_DISCOVERY_INTERVAL);
        if due_at > now {
            return Some(due_at);
        }

        self.last_discovery_at = Some(now);
        cluster.request_refresh();
        Some(now + PARTITION_DISCOVERY_INTERVAL)
    }

    /// Returns the leader of a partition. Fails with the time until which requests to that node are delayed, or with
    /// `None` while no leader is known.
    fn usable_route(&self, partition: TopicPartition, now: Instant) -> Result<Route, Option<Instant>> {
        let route = self.shared.inner.cluster.route(partition).ok_or(None)?;
        match self.node_retry_at.get(&route.node).filter(|until| **until > now) {
            Some(until) => Err(Some(*until)),
            None => Ok(route),
        }
    }

    /// Handles a partition without a usable leader: reports an error to the application if the partition is offline or
    /// its topic was deleted.
    fn handle_missing_leader(&self, target: FetchTarget, retry_at: Option<Instant>) {
        if let Some(rejection) =
            self.shared.inner.cluster.unavailable_error(target.partition).filter(|_| retry_at.is_none())
        {
            self.shared.handle_unavailable_partition(target, &rejection);
        }
    }

    fn dispatch_fetches(
        &mut self,
        by_node: BTreeMap<NodeId, Vec<(FetchTarget, Route)>>,
        current_targets: &BTreeMap<TopicPartition, (FetchTarget, Option<NodeId>)>,
    ) {
        // A fetch is obsolete when all its partitions are needed from another leader or another position by now.
        let is_obsolete = |in_flight: &InFlightFetch| {
            let current_target = |target: &FetchTarget| {
                current_targets.get(&target.partition).filter(|(current, _)| in_flight.covers(current))
            };
            let at_node = |(target, _): &(FetchTarget, Route)| {
                current_target(target).is_some_and(|(_, node)| node.is_none_or(|node| node == in_flight.node))
            };
            !in_flight.targets.values().any(at_node)
        };
        let obsolete: Vec<_> =
            self.fetches.iter().filter(|(_, in_flight)| is_obsolete(in_flight)).map(|(id, _)| *id).collect();
        obsolete.into_iter().for_each(|id| self.abort_fetch(id));
        self.drop_orphaned_responses();

        let node_count = by_node.len();
        let last_node = self.last_fetched_node.filter(|_| !Bug::FirstNodeOnly.is_injected());
        let (before, after): (Vec<_>, Vec<_>) = by_node.into_iter().partition(|(node, _)| Some(*node) <= last_node);
        for (node, targets) in after.into_iter().chain(before) {
            if self.extend_sequence(node, &targets, node_count) {
                continue;
            }

            let at_node: Vec<u64> = self.fetches.iter().filter(|(_, f)| f.node == node).map(|(id, _)| *id).collect();
            let covers = |id: &u64, target: &FetchTarget| self.fetches[id].covers(target);
            let is_covered = |(target, _): &(FetchTarget, Route)| at_node.iter().any(|id| covers(id, target));
            if targets.iter().all(is_covered) {
                continue;
            }

            // The oldest fetch continues with its sequence, and a second one requests all partitions that it does not
            // cover.
            let sequence = at_node.first().and_then(|id| self.fetches[id].sequence);
            let (retained, replaced): (Vec<u64>, Vec<u64>) = at_node
                .iter()
                .partition(|id| **id == at_node[0] || sequence.is_some() && self.fetches[*id].sequence == sequence);
            let targets: Vec<_> =
                targets.into_iter().filter(|(target, _)| !retained.iter().any(|id| covers(id, target))).collect();
            let is_second = !retained.is_empty();
            replaced.iter().for_each(|id| self.abort_fetch(*id));

            let capacity = self.fetch_capacity(node_count, is_second);
            let options = &self.shared.options;
            if capacity < FETCH_CAPACITY_MIN.min(options.fetch_bytes_max).min(options.prefetch_bytes / node_count) {
                continue;
            }

            self.last_fetched_node = Some(node);
            self.send_fetch(node, targets, capacity, None);
        }
    }

    /// Returns how many bytes a new fetch may request: the buffer's unreserved capacity, but at most an equal share for
    /// each of `node_count` leaders.
    fn fetch_capacity(&self, node_count: usize, is_second: bool) -> usize {
        let options = &self.shared.options;
        let reserved: usize = self.fetches.values().map(|in_flight| in_flight.reserved_bytes).sum();
        let free = options.prefetch_bytes.saturating_sub(self.shared.cursors.lock().deliverable_bytes());
        let capacity = free.saturating_sub(reserved).min(options.fetch_bytes_max);
        let capacity = if is_second { capacity.max(free.min(FETCH_CAPACITY_MIN)) } else { capacity };
        capacity.min(options.prefetch_bytes / node_count)
    }

    fn abort_fetch(&mut self, id: u64) {
        if let Some(in_flight) = self.fetches.remove(&id) {
            in_flight.abort.abort();
            self.close_sequence_of(&in_flight);
        }
    }

    fn abort_all_fetches(&mut self) {
        self.open_sequences.clear();
        for in_flight in std::mem::take(&mut self.fetches).into_values() {
            in_flight.abort.abort();
        }
    }

    fn send_fetch(
        &mut self,
        node: NodeId,
        targets: Vec<(FetchTarget, Route)>,
        capacity: usize,
        sequence: Option<NonZeroU64>,
    ) {
        Counters::increment(&self.shared.inner.counters.fetch_requests);
        let id = self.next_id;
        self.next_id += 1;

        let options = &self.shared.options;
        let wait = options.fetch_wait;
        let capacity = capacity.min(self.response_size.bytes().max(options.fetch_bytes_min as usize));
        let fetch = Fetch {
            wait_ms_max: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            bytes_min: options.fetch_bytes_min,
            records_min: 0,
            bytes_max: u32::try_from(capacity).unwrap_or(u32::MAX),
            partitions: targets.iter().map(|(target, _)| to_fetch_partition(target)).collect(),
            filter: options.filter_text(),
            isolation: IsolationLevel::Committed,
            is_copy: false,
            sequence: sequence.map_or(0, NonZeroU64::get),
        };

        let inner = self.shared.inner.clone();
        let (abort, registration) = AbortHandle::new_pair();
        let request = async move {
            let timeout = wait + RESPONSE_TIMEOUT_MARGIN;
            let mut call = std::pin::pin!(inner.cluster.pool.fetch(node, fetch, timeout));
            loop {
                match tokio::time::timeout(timeout, &mut call).await {
                    Ok(response) => return response,
                    // The fetch continues, but its partitions may have new leaders.
                    Err(_) => inner.cluster.request_refresh(),
                }
            }
        };
        let completed = Abortable::new(request, registration).map(move |response| match response {
            Ok(response) => CompletedRequest::Fetch(id, response),
            Err(_) => CompletedRequest::Aborted,
        });
        self.pending_requests.push(completed.boxed());

        targets.iter().for_each(|(target, route)| self.shared.count_partition_request(target.partition, *route));
        let targets = targets.into_iter().map(|(target, route)| (target.partition, (target, route))).collect();
        let sent_at = clock::now();
        self.fetches.insert(
            id,
            InFlightFetch { node, targets, reserved_bytes: capacity, sent_at, abort, sequence, response: None },
        );
    }

    fn handle_completed_request(&mut self, completed: CompletedRequest) {
        match completed {
            CompletedRequest::Aborted => {}
            CompletedRequest::Fetch(id, response) => {
                // A missing entry means that the fetch was aborted while its response was arriving.
                let Some(in_flight) = self.fetches.remove(&id) else { return };
                let node = in_flight.node;
                if response.is_err() {
                    self.close_sequence_of(&in_flight);
                }
                match response {
                    Ok(frame) => {
                        let body = frame.body();
                        self.response_size.record(
                            body.len(),
                            in_flight.sent_at.elapsed(),
                            self.shared.options.fetch_wait,
                        );
                        match Fetch::response(frame.message) {
                            Ok(fetched) => self.handle_response_in_order(id, in_flight, fetched, body),
                            Err(error) => self.handle_node_failure(node, &error),
                        }
                    }
                    Err(RequestError::Refused { refused: rejection })
                        if matches!(rejection.code, Code::ShuttingDown | Code::BadRequest) =>
                    {
                        self.handle_fetch_rejection(&in_flight, &rejection);
                    }
                    Err(error) => {
                        for (target, _) in in_flight.targets.values() {
                            self.shared.report_rejected_login(target.partition, target.version, &error);
                        }
                        self.handle_node_failure(node, &error);
                    }
                }
            }
            CompletedRequest::Offsets(id, node, lookups, response) => {
                self.handle_lookup_response(id, node, &lookups, response)
            }
        }
    }

    fn handle_node_failure(&mut self, node: NodeId, error: &RequestError) {
        tracing::debug!(%node, %error, "consumer request failed; refreshing metadata");
        self.node_retry_at.insert(node, clock::now() + NODE_RETRY_DELAY);
        self.shared.inner.cluster.request_refresh();
    }

    /// Applies the rejection of a whole fetch to each of its partitions. If the node shuts down, nothing new for them
    /// goes to that node while their new leaders are awaited. If it does not accept the filter, they fail.
    fn handle_fetch_rejection(&self, in_flight: &InFlightFetch, rejection: &Refused) {
        for (target, route) in in_flight.targets.values() {
            self.shared.handle_rejection(*target, *route, RejectionOffsets::default(), rejection);
        }
    }

    fn handle_fetch_response(&self, in_flight: &InFlightFetch, fetched: Fetched, mut body: bytes::Bytes) {
        let partition_of =
            |response: &FetchedPartition| TopicPartition { topic: response.topic, partition: response.partition };
        let rejected = fetched.partitions.iter().filter(|response| response.error.is_some());
        let rejected: BTreeSet<_> = rejected.map(partition_of).collect();
        in_flight
            .targets
            .keys()
            .filter(|key| !rejected.contains(key))
            .for_each(|key| self.shared.clear_rejection(*key));

        let mut start_offsets = fetched.start_offsets.into_iter();
        for response in fetched.partitions {
            let start_offset = start_offsets.next();
            let partition = partition_of(&response);
            let batches = body.split_to(body.len().min(usize::try_from(response.bytes).unwrap_or(usize::MAX)));
            let Some(&(target, route)) = in_flight.targets.get(&partition) else { continue };
            let target = FetchTarget { offset: start_offset.unwrap_or(target.offset), ..target };

            match &response.error {
                Some(rejected) => {
                    self.shared.handle_rejection(target, route, RejectionOffsets::from(&response), rejected)
                }
                None => {
                    let buffered = self.shared.cursors.lock().buffer_records(target, &response, batches, 0, None);
                    if let Err(error) = buffered {
                        self.shared.report_error(error);
                    }
                }
            }
        }

        self.shared.poll_waker.wake();
    }
}

pub(super) fn to_fetch_partition(target: &FetchTarget) -> FetchPartition {
    let TopicPartition { topic, partition } = target.partition;
    FetchPartition { topic, partition, offset: target.offset, bytes_max: 0, from_follower: false }
}

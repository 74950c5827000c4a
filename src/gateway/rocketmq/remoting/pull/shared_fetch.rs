//! Independent long polls of single partitions, which share few fetch requests. RocketMQ's clients poll each partition
//! on its own, and a connection has too few streams for one request each.
//!
//! **Invariants**
//! - At most [`FETCHES_PER_NODE_MAX`] fetches are in flight to a node. At that limit, a new read joins the smallest
//!   fetch that is parked, so a record makes only a small part of the waiting reads be sent again.
//! - A fetch names a partition once. Reads of the same offset share its response.
//! - Nothing is buffered here: a response goes to its reads at once.

use bytes::Bytes;
use futures_util::{
    future::{AbortHandle, Abortable, BoxFuture, FutureExt as _},
    stream::{FuturesUnordered, StreamExt as _},
};
use highwater_client::{AdminError, Client, RequestError, Route, Routes, Topic};
use highwater_protocol::{
    api::{Code, Fetch, FetchPartition, FetchedPartition, IsolationLevel, Message, Refused},
    clock,
    filter::Filter,
    limits,
    types::{NodeId, Position, TopicPartition},
    wire::Frame,
};
use highwater_util::Backoff;
use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// Maximum number of fetches in flight to one node: a quarter of a connection's streams.
const FETCHES_PER_NODE_MAX: usize = 64;
/// Maximum number of partitions in a fetch, unless no further fetch may be sent.
const PARTITIONS_PER_FETCH_MAX: usize = 64;
/// Maximum size of a response, in bytes, unless its first batch is larger.
const RESPONSE_BYTES_MAX: u32 = limits::MIB;
/// Age from which a fetch counts as parked. The response to a younger one may be on its way.
const PARKED_AFTER: Duration = Duration::from_millis(20);
/// Time that the response to a fetch may take beyond its wait.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(2);
/// Time after the end of its wait at which a read fails if no leader has served it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));

/// A long poll of one partition.
#[derive(Clone, Debug)]
pub(super) struct PartitionRead {
    /// The topic to read.
    pub(super) topic: Arc<Topic>,
    /// The partition's number.
    pub(super) partition: u32,
    /// The offset at which the read starts.
    pub(super) offset: u64,
    /// The leader may leave out the records that do not match. The reader must apply the filter too.
    pub(super) filter: Option<Filter>,
    /// Size limit of the batches, in bytes. The first is returned in full.
    pub(super) bytes_max: u32,
    /// The time until which the read waits at the end of the partition.
    pub(super) wait_until: Instant,
}

impl PartitionRead {
    fn topic_partition(&self) -> TopicPartition {
        TopicPartition { topic: self.topic.id, partition: self.partition }
    }

    fn rejected(&self, refused: Refused) -> AdminError {
        AdminError::Partition { topic: self.topic.name.to_string(), partition: self.partition, refused }
    }
}

/// The result of a [`PartitionRead`].
#[derive(Debug)]
pub(super) enum ReadOutcome {
    /// The leader's response and its batches, of which the first may begin below the offset. With a filter there may be
    /// no batches, but only a `next_offset`.
    Batches(FetchedPartition, Bytes),
    /// The wait is over, and the partition still ends at the offset.
    AtEnd,
    /// The offset is neither among these stored ones nor their end.
    OutOfRange(Range<u64>),
}

/// A leader's response for one partition; `None` if it had nothing to report.
type Reply = Result<Option<(FetchedPartition, Bytes)>, RequestError>;

/// A read that waits for a response from a node.
struct Waiter {
    node: NodeId,
    read: PartitionRead,
    reply: oneshot::Sender<Reply>,
}

/// The handle through which reads are made.
#[derive(Debug)]
pub(super) struct SharedFetcher {
    routes: Routes,
    /// Unbounded, but each read in progress has at most one entry.
    waiters: mpsc::UnboundedSender<Waiter>,
}

impl SharedFetcher {
    /// Creates a fetcher, and the task that sends its requests. The task ends when the fetcher is dropped.
    pub(super) fn new(client: &Client) -> (Self, impl Future<Output = ()> + use<>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let dispatcher = Dispatcher {
            routes: Routes(client.clone()),
            nodes: Vec::new(),
            responses: FuturesUnordered::new(),
            last_id: 0,
        };
        (Self { routes: Routes(client.clone()), waiters: sender }, dispatcher.run(receiver))
    }

    /// Reads from the partition's leader, and follows it through elections. Cancel safe.
    pub(super) async fn read(&self, read: &PartitionRead) -> Result<ReadOutcome, AdminError> {
        let mut problem = None;
        let deadline = read.wait_until.max(clock::now()) + LEADER_TIMEOUT;
        let outcome = timeout_at(deadline, self.read_with_retries(read, &mut problem)).await;
        outcome.unwrap_or_else(|_| {
            let why = problem.unwrap_or_else(|| "no leader has responded".into());
            Err(AdminError::NoLeader { topic: read.topic.name.to_string(), partition: read.partition, why })
        })
    }

    async fn read_with_retries(
        &self,
        read: &PartitionRead,
        problem: &mut Option<String>,
    ) -> Result<ReadOutcome, AdminError> {
        let mut backoff = RETRY_BACKOFF;
        loop {
            if let Some(route) = self.routes.leader(read.topic_partition()).map_err(|refused| read.rejected(refused))?
                && let Some(outcome) = self.read_from(route, read, problem).await?
            {
                return Ok(outcome);
            }

            self.routes.request_refresh();
            sleep(backoff.next_delay()).await;
        }
    }

    /// Makes one attempt. Returns `None` after a transient failure, which it describes in `problem`.
    async fn read_from(
        &self,
        route: Route,
        read: &PartitionRead,
        problem: &mut Option<String>,
    ) -> Result<Option<ReadOutcome>, AdminError> {
        let (reply, response) = oneshot::channel();
        // If the task has ended, `reply` is dropped.
        let _ = self.waiters.send(Waiter { node: route.node, read: read.clone(), reply });

        let (refused, high_watermark) = match response.await.unwrap_or(Err(RequestError::Closed)) {
            // A node that throttles its client or shuts down responds early.
            Ok(None) => return Ok((clock::now() >= read.wait_until).then_some(ReadOutcome::AtEnd)),
            Ok(Some((mut response, batches))) => match response.error.take() {
                None => return Ok(Some(ReadOutcome::Batches(response, batches))),
                Some(refused) if refused.code == Code::OffsetOutOfRange => {
                    return Ok(Some(ReadOutcome::OutOfRange(response.log_start..response.high_watermark)));
                }
                Some(refused) => (refused, Some(response.high_watermark)),
            },
            Err(RequestError::Refused { refused }) => (refused, None),
            Err(error @ (RequestError::Closed | RequestError::Unexpected { .. })) => return Err(error.into()),
            Err(error) => {
                *problem = Some(error.to_string());
                return Ok(None);
            }
        };

        match refused.code {
            Code::NotLeader | Code::UnknownPartition | Code::ShuttingDown => {
                self.routes.handle_rejection(read.topic_partition(), route, &refused);
            }
            // A new leader may not know its high watermark yet, so a lookup decides.
            Code::NotReady if high_watermark.is_some_and(|end| end < read.offset) => {
                let admin = self.routes.0.admin();
                let offset_at = |position| Box::pin(admin.offset_at(&read.topic, read.partition, position));
                let end = offset_at(Position::Latest).await?;
                if end < read.offset {
                    return Ok(Some(ReadOutcome::OutOfRange(offset_at(Position::Earliest).await?..end)));
                }
            }
            // The node's metadata may be older than the client's.
            Code::UnknownTopic if self.routes.has_topic(read.topic.id) => {}
            code if code.is_retriable() => {}
            _ => return Err(read.rejected(refused)),
        }
        *problem = Some(refused.message);
        Ok(None)
    }
}

/// The node and id of a fetch with its response; `None` if it was aborted.
type Completion = Option<(NodeId, u64, Result<Frame, RequestError>)>;

/// The task that combines reads into fetches.
struct Dispatcher {
    routes: Routes,
    nodes: Vec<NodeFetches>,
    responses: FuturesUnordered<BoxFuture<'static, Completion>>,
    last_id: u64,
}

struct NodeFetches {
    node: NodeId,
    /// The reads that are in no fetch, oldest first.
    unsent: Vec<Waiter>,
    in_flight: Vec<InFlightFetch>,
}

struct InFlightFetch {
    id: u64,
    waiters: Vec<Waiter>,
    sent_at: Instant,
    abort: AbortHandle,
}

impl Dispatcher {
    async fn run(mut self, mut waiters: mpsc::UnboundedReceiver<Waiter>) {
        let mut arrived = Vec::new();
        loop {
            let wake_at = (0..self.nodes.len()).filter_map(|index| self.dispatch(index)).min();
            tokio::select! {
                biased;
                count = waiters.recv_many(&mut arrived, usize::MAX) => {
                    if count == 0 {
                        return;
                    }
                    arrived.drain(..).for_each(|waiter| self.fetches_at(waiter.node).unsent.push(waiter));
                }
                Some(completion) = self.responses.next() => {
                    if let Some((node, id, response)) = completion {
                        self.fetches_at(node).complete(id, response);
                    }
                }
                () = sleep_until(wake_at.unwrap_or_else(clock::now)), if wake_at.is_some() => {}
            }
        }
    }

    fn fetches_at(&mut self, node: NodeId) -> &mut NodeFetches {
        let index = self.nodes.iter().position(|fetches| fetches.node == node).unwrap_or_else(|| {
            self.nodes.push(NodeFetches { node, unsent: Vec::new(), in_flight: Vec::new() });
            self.nodes.len() - 1
        });
        &mut self.nodes[index]
    }

    /// Sends the unsent reads of one node. If some must wait for a fetch to be parked, returns the time of that.
    fn dispatch(&mut self, index: usize) -> Option<Instant> {
        let fetches = &mut self.nodes[index];
        fetches.unsent.retain(|waiter| !waiter.reply.is_closed());

        while !fetches.unsent.is_empty() {
            let now = clock::now();
            if fetches.in_flight.len() >= FETCHES_PER_NODE_MAX && !fetches.abort_smallest_parked(now) {
                return fetches.in_flight.iter().map(|fetch| fetch.sent_at + PARKED_AFTER).min();
            }

            let (fetch, waiters) = fetches.next_fetch(now);
            self.last_id += 1;
            let id = self.last_id;
            let node = fetches.node;
            let routes = self.routes.clone();
            let timeout = Duration::from_millis(fetch.wait_ms_max.into()) + RESPONSE_TIMEOUT_MARGIN;
            let request = async move { (node, id, routes.call(node, fetch.into(), timeout).await) };

            let (abort, registration) = AbortHandle::new_pair();
            self.responses.push(Abortable::new(request, registration).map(Result::ok).boxed());
            fetches.in_flight.push(InFlightFetch { id, waiters, sent_at: now, abort });
        }
        None
    }
}

impl NodeFetches {
    /// Aborts the parked fetch with the fewest reads, which are then unsent. Returns `false` if none is parked.
    fn abort_smallest_parked(&mut self, now: Instant) -> bool {
        let parked = self.in_flight.iter().enumerate().filter(|(_, fetch)| fetch.sent_at + PARKED_AFTER <= now);
        let Some((index, _)) = parked.min_by_key(|(_, fetch)| fetch.waiters.len()) else { return false };

        let fetch = self.in_flight.swap_remove(index);
        fetch.abort.abort();
        self.unsent.extend(fetch.waiters.into_iter().filter(|waiter| !waiter.reply.is_closed()));
        true
    }

    /// Takes the first unsent read and those that can share a fetch with it. The last fetch that may be sent also takes
    /// those with other filters, and then has none.
    fn next_fetch(&mut self, now: Instant) -> (Fetch, Vec<Waiter>) {
        let is_last = self.in_flight.len() + 1 >= FETCHES_PER_NODE_MAX;
        let filter = self.unsent.first().and_then(|waiter| waiter.read.filter.clone());
        let mut offsets = BTreeMap::new();
        let mut partitions = Vec::new();

        let joins = |Waiter { read, .. }: &mut Waiter| {
            if !is_last && (read.filter != filter || partitions.len() >= PARTITIONS_PER_FETCH_MAX) {
                return false;
            }
            let requested_offset = offsets.entry(read.topic_partition()).or_insert_with(|| {
                let PartitionRead { partition, offset, bytes_max, .. } = *read;
                partitions.push(FetchPartition {
                    topic: read.topic.id,
                    partition,
                    offset,
                    bytes_max,
                    from_follower: false,
                });
                offset
            });
            *requested_offset == read.offset
        };
        let waiters: Vec<_> = self.unsent.extract_if(.., joins).collect();

        let wait = waiters.iter().map(|waiter| waiter.read.wait_until.saturating_duration_since(now)).min();
        let wait_ms = u32::try_from(wait.unwrap_or_default().as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX);
        let common_filter = filter.filter(|it| waiters.iter().all(|waiter| waiter.read.filter.as_ref() == Some(it)));
        let fetch = Fetch {
            wait_ms_max: wait_ms.min(limits::FETCH_WAIT_MS_MAX),
            bytes_max: RESPONSE_BYTES_MAX,
            partitions,
            filter: common_filter.map(|filter| filter.to_string()).unwrap_or_default(),
            isolation: IsolationLevel::Committed,
            ..Fetch::default()
        };
        (fetch, waiters)
    }

    /// Passes a response to its reads. Those that it does not concern are sent again.
    fn complete(&mut self, id: u64, response: Result<Frame, RequestError>) {
        let Some(index) = self.in_flight.iter().position(|fetch| fetch.id == id) else { return };
        let waiters = self.in_flight.swap_remove(index).waiters;
        let responses = match response.and_then(split_by_partition) {
            Ok(responses) => responses,
            Err(error) => return waiters.into_iter().for_each(|waiter| drop(waiter.reply.send(Err(error.clone())))),
        };

        // Only an empty response shows that a partition has nothing: any other may have been cut off at its limit.
        let now = clock::now();
        let is_over = |waiter: &Waiter| waiter.read.wait_until <= now;
        let is_early = !waiters.iter().any(is_over);
        let mut unanswered = Vec::new();
        for waiter in waiters {
            let wanted = waiter.read.topic_partition();
            let found = responses.binary_search_by_key(&wanted, |(response, _)| partition_of(response));
            match found {
                Ok(index) => drop(waiter.reply.send(Ok(Some(responses[index].clone())))),
                Err(_) if responses.is_empty() && (is_early || is_over(&waiter)) => drop(waiter.reply.send(Ok(None))),
                Err(_) => unanswered.push(waiter),
            }
        }
        self.unsent.splice(..0, unanswered);
    }
}

/// Returns the partitions of a response with their batches, sorted by partition.
fn split_by_partition(frame: Frame) -> Result<Vec<(FetchedPartition, Bytes)>, RequestError> {
    let mut body = frame.body();
    let Message::Fetched(fetched) = frame.message else {
        return Err(RequestError::Refused { refused: Refused::new(Code::Internal, "unexpected response to a fetch") });
    };

    let with_batches = |response: FetchedPartition| {
        let batches = body.split_to(body.len().min(response.bytes as usize));
        (response, batches)
    };
    let mut responses: Vec<_> = fetched.partitions.into_iter().map(with_batches).collect();
    responses.sort_unstable_by_key(|(response, _)| partition_of(response));
    Ok(responses)
}

fn partition_of(response: &FetchedPartition) -> TopicPartition {
    TopicPartition { topic: response.topic, partition: response.partition }
}

//! Requests for records on behalf of a node, which decides when to ask and for how many.
//!
//! **Invariant:** a leased record either reaches the caller, or goes back to its queue uncharged. A request therefore
//! waits only with long polls, which lease nothing, and leases from one node at a time.

use super::{
    Job, WorkError, WorkerState,
    abandon::{Abandoner, undecided_partitions},
    grant::{Grant, GrantedJobs, find_route, partition_of},
    job::hand_out,
    renewer::Renewer,
    settler::{Settlements, Settler, is_transient},
};
use crate::{
    RequestError, Topic,
    connection::{cluster::Route, pool::unexpected_response},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_protocol::{
    api::{Acquire, AcquireOptions, Code, Message},
    clock,
    types::{GroupName, NodeId, TopicPartition},
    wire::Frame,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::Instant,
};

/// Delay before a request is repeated after a transient error.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time that a response may take beyond the time for which the request lets the leader wait.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// A request for records.
#[expect(missing_debug_implementations, reason = "public only for the other crates")]
#[doc(hidden)]
#[derive(Clone)]
pub struct LeaseQuery {
    /// The group whose queues are read.
    pub group: GroupName,
    /// The topics to lease from.
    pub topics: Vec<Arc<Topic>>,
    /// The only partition of each topic to lease from; absent: all.
    pub partition: Option<u32>,
    /// The most records to lease.
    pub records_max: u32,
    /// Size limit of the records, in bytes.
    pub bytes_max: u32,
    /// Longest wait for the first record.
    pub wait: Duration,
    /// The worker's name, its filter and the length of the leases.
    pub options: AcquireOptions,
}

/// The partitions that one node leads.
pub(super) type Shard = (NodeId, Vec<(TopicPartition, Route)>);

/// A query that is being served.
#[expect(missing_debug_implementations, reason = "public only for the other crates")]
#[doc(hidden)]
#[derive(Clone)]
pub struct Leasing {
    pub(super) shared: Arc<WorkerState>,
    pub query: LeaseQuery,
}

impl Leasing {
    /// Groups the partitions by their leaders, from a random one on so that none starves. Also returns whether every
    /// partition has a leader.
    pub fn shards(&self) -> (Vec<Shard>, bool) {
        let mut partitions = Vec::new();
        for topic in &self.query.topics {
            let numbers = self.query.partition.map_or(0..topic.partitions, |only| only..only.saturating_add(1));
            partitions.extend(numbers.map(|partition| TopicPartition { topic: topic.id, partition }));
        }
        let first = self.shared.inner.host.random_u64().checked_rem(partitions.len() as u64).unwrap_or(0);
        partitions.rotate_left(usize::try_from(first).unwrap_or(0));

        let mut shards: Vec<Shard> = Vec::new();
        let mut is_complete = !partitions.is_empty();
        for partition in partitions {
            let Some(route) = self.shared.inner.cluster.route(partition) else {
                is_complete = false;
                continue;
            };
            let has_room =
                |routes: &[_]| routes.len() < highwater_protocol::limits::PARTITIONS_PER_SESSION_MAX as usize;
            match shards.iter_mut().find(|(node, routes)| *node == route.node && has_room(routes)) {
                Some((_, routes)) => routes.push((partition, route)),
                None => shards.push((route.node, vec![(partition, route)])),
            }
        }
        (shards, is_complete)
    }

    pub fn build_request(&self, id: u64, (_, routes): &Shard, records_max: u32, wait: Duration) -> Acquire {
        Acquire {
            group: self.query.group.clone(),
            partitions: routes.iter().map(|(partition, _)| (partition.topic, partition.partition)).collect(),
            records_max,
            bytes_max: self.query.bytes_max,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            options: AcquireOptions { request: id, ..self.query.options.clone() },
        }
    }

    /// Waits until a node reports records or an error, and returns that node; `None` at the deadline.
    pub async fn watch(&self, shards: &[Shard], deadline: Instant) -> Option<NodeId> {
        let wait = Some(deadline.saturating_duration_since(clock::now())).filter(|wait| !wait.is_zero())?;
        let mut polls = FuturesUnordered::new();
        for shard in shards {
            let request = self.build_request(0, shard, 0, wait + RETRY_DELAY);
            polls.push(async move {
                if self.shared.inner.cluster.call(shard.0, request, wait + RESPONSE_TIMEOUT_MARGIN).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                shard.0
            });
        }
        tokio::time::timeout_at(deadline, polls.next()).await.ok()?
    }

    /// Returns a settler's input, and the task that sends its verdicts. It paces a stream of acknowledgements.
    pub fn settler(&self) -> (Settlements, impl Future<Output = ()> + Send + use<>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let stop_pacing = Arc::new(Notify::new());
        (
            Settlements(sender, stop_pacing.clone()),
            Settler::new(self.shared.clone()).with_pacing(stop_pacing).run(receiver),
        )
    }

    /// Renews the leases of the jobs that have no verdict yet. Never resolves.
    pub fn renew(&self) -> impl Future<Output = ()> + Send + use<> {
        Renewer::new(self.shared.clone()).run()
    }

    /// Whether a job has a lease and no verdict yet.
    pub fn has_leases(&self) -> bool {
        !self.shared.leases.is_empty()
    }

    /// Leases the jobs that a node has now. Also returns whether it has served all partitions. Cancel safe.
    pub async fn lease_jobs(&self, shard: &Shard, settlements: &Settlements) -> Result<(Vec<Job>, bool), WorkError> {
        let sent_at = clock::now();
        let Some(frame) = self.request(shard).await? else { return Ok((Vec::new(), false)) };
        let is_served = self.check_response(shard, &frame);
        let grant = Grant::new(frame, sent_at, settlements.0.clone());
        let is_served = is_served?;

        let jobs = match grant.into_jobs(&self.shared, &shard.1)? {
            GrantedJobs::Concurrent(jobs) => jobs,
            // The caller decides what runs beside it.
            GrantedJobs::Alone(job) => vec![*job],
        };
        Ok((jobs.into_iter().filter_map(hand_out).collect(), is_served))
    }

    /// Leases the records that a node has now. Returns its response, or `None` after a transient error.
    pub(super) async fn request(&self, shard: &Shard) -> Result<Option<Frame>, RequestError> {
        let (node, routes) = (shard.0, &shard.1);
        let id = self.shared.inner.host.random_u64().max(1);
        let request = self.build_request(id, shard, self.query.records_max, Duration::ZERO);
        let requested: Vec<_> = routes.iter().map(|(partition, _)| *partition).collect();

        // The request has its own task, so that its records return to the queue even if the caller stops waiting.
        let (response_tx, response_rx) = oneshot::channel();
        let (accepted_tx, accepted_rx) = oneshot::channel();
        let shared = self.shared.clone();
        self.shared.inner.host.spawn(Box::pin(async move {
            let call = shared.inner.cluster.call(node, request, RESPONSE_TIMEOUT_MARGIN);
            let response = shared.inner.cluster.await_while_leader(node, requested.clone(), call).await;
            let undecided = undecided_partitions(requested.clone(), &response);
            drop(response_tx.send(response));
            let abandoned = if accepted_rx.await.is_ok() { undecided } else { requested };
            Abandoner::new(shared).abandon(id, abandoned);
        }));

        let response = response_rx.await.unwrap_or(Err(RequestError::Closed));
        let _ = accepted_tx.send(());
        match response {
            Ok(frame) => Ok(Some(frame)),
            Err(error) if may_pass(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Handles the errors in a response. Returns whether there were none; fails if one of them is not transient.
    pub(super) fn check_response(&self, (_, routes): &Shard, frame: &Frame) -> Result<bool, RequestError> {
        let Message::Acquired(acquired) = &frame.message else {
            return Err(unexpected_response("the partition leader", "Acquire", &frame.message));
        };

        let mut outcome = Ok(true);
        for response in &acquired.partitions {
            let Some(refused) = &response.error else { continue };
            let partition = partition_of(response);
            if let Some(route) = find_route(routes, partition).filter(|_| is_transient(refused)) {
                self.shared.inner.cluster.handle_rejection(partition, route, refused);
            }
            outcome = match is_transient(refused) || refused.code == Code::UnknownTopic {
                true => outcome.map(|_| false),
                false => Err(RequestError::Refused { refused: refused.clone() }),
            };
        }
        outcome
    }
}

/// Whether a request may succeed if it is repeated.
pub(super) fn may_pass(error: &RequestError) -> bool {
    match error {
        RequestError::Refused { refused } => is_transient(refused),
        RequestError::Unreachable { .. } | RequestError::TimedOut { .. } => true,
        RequestError::Unexpected { .. } | RequestError::Closed => false,
    }
}

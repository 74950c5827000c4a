//! Timed leases, for the checks of half messages, and for protocols that keep no state in a connection.
//!
//! Any client can settle or renew such a lease. It ends only by a verdict or at its time, which counts as a failure.

pub use highwater_protocol::api::TimedLease;

use super::{
    grant::{count_at, decode_records, partition_of},
    leasing::{LeaseQuery, Leasing, RETRY_DELAY, Shard, may_pass},
};
use crate::{Client, Delivery, LookupError, RequestError, Topic, connection::pool::unexpected_response};
use highwater_protocol::{
    api::{Message, Renew, RenewPartition, Settle, SettlePartition, SettleResult, Verdict},
    clock,
    types::{GroupName, TopicName, TopicPartition},
    wire::Frame,
};
use std::{sync::Arc, time::Duration};

/// Delay before the next long poll if other workers have taken the records that the last one reported.
const CONTENTION_DELAY: Duration = Duration::from_millis(5);

impl Client {
    /// Looks up a topic, and refreshes the metadata once if the cached topic has another id or lacks `partition`.
    #[doc(hidden)]
    pub async fn topic_with_id(
        &self,
        name: &TopicName,
        TopicPartition { topic: id, partition }: TopicPartition,
    ) -> Result<Arc<Topic>, LookupError> {
        let cluster = &self.inner.cluster;
        let mut topic = cluster.topic_with_partition(name, partition).await?;
        if topic.id != id && cluster.refresh().await.is_ok() {
            topic = cluster.topic(name).await?;
        }
        if topic.id == id { Ok(topic) } else { Err(LookupError::UnknownTopic { topic: name.clone() }) }
    }

    /// Leases records, or returns none once the query's wait is over. A delivery's `attempt` counts the record's
    /// failures, plus one. Partitions without a leader are skipped. Cancel safe.
    #[doc(hidden)]
    pub async fn lease_records(&self, mut query: LeaseQuery) -> Result<Vec<(TimedLease, Delivery)>, RequestError> {
        query.options.is_timed = true;
        let deadline = clock::now() + query.wait;
        let shared = self.worker(query.group.clone()).name("").into_state(query.topics.clone());
        let leasing = Leasing { shared, query };
        let mut notified_by = None;

        loop {
            let (mut shards, mut is_healthy) = leasing.shards();
            shards.sort_by_key(|(node, _)| Some(*node) != notified_by);
            for shard in &shards {
                match leasing.take(shard).await? {
                    Some(records) if records.is_empty() => {}
                    Some(records) => return Ok(records),
                    None => is_healthy = false,
                }
            }

            if !is_healthy {
                self.inner.cluster.request_refresh();
                tokio::time::sleep_until(deadline.min(clock::now() + RETRY_DELAY)).await;
            } else if notified_by.is_some() {
                tokio::time::sleep(CONTENTION_DELAY).await;
            }
            notified_by = if is_healthy { leasing.watch(&shards, deadline).await } else { None };
            if clock::now() >= deadline {
                return Ok(Vec::new());
            }
        }
    }

    /// Submits verdicts on leases of one partition, whose topic this client has looked up.
    #[doc(hidden)]
    pub async fn settle_leases(
        &self,
        group: &GroupName,
        verdicts: Vec<(TimedLease, Verdict)>,
    ) -> Result<Vec<SettleResult>, RequestError> {
        let Some(at) = verdicts.first().map(|(lease, _)| lease.partition) else { return Ok(Vec::new()) };
        let verdicts = verdicts.into_iter().map(|(lease, verdict)| (lease.to_api(), verdict)).collect();
        let partitions = vec![SettlePartition { topic: at.topic, partition: at.partition, verdicts }];
        self.call_queue(at, Settle { group: group.clone(), partitions }.into()).await
    }

    /// Renews leases of one partition, whose topic this client has looked up. See [`RenewPartition::lease_ms`].
    #[doc(hidden)]
    pub async fn renew_leases(
        &self,
        group: &GroupName,
        leases: &[TimedLease],
        lease_ms: Option<u64>,
    ) -> Result<Vec<SettleResult>, RequestError> {
        let Some(at) = leases.first().map(|lease| lease.partition) else { return Ok(Vec::new()) };
        let leases = leases.iter().map(|lease| lease.to_api()).collect();
        let renewal =
            RenewPartition { topic: at.topic, partition: at.partition, leases, running_alone: None, lease_ms };
        self.call_queue(at, Renew { group: group.clone(), partitions: vec![renewal] }.into()).await
    }

    /// Commits or cancels records of a schedule, whose topic this client has looked up.
    #[doc(hidden)]
    pub async fn purge_records(&self, purge: highwater_protocol::api::PurgeQueue) -> Result<(), RequestError> {
        let at = TopicPartition { topic: purge.topic, partition: purge.partition };
        self.call_queue(at, purge.into()).await.map(drop)
    }

    /// Sends an idempotent request to a partition's leader, and repeats it until the request timeout.
    async fn call_queue(&self, at: TopicPartition, request: Message) -> Result<Vec<SettleResult>, RequestError> {
        let cluster = &self.inner.cluster;
        let deadline = clock::now() + self.inner.request_timeout;
        let mut last_error = None;

        loop {
            if let Some(refused) = cluster.unavailable_error(at) {
                return Err(RequestError::Refused { refused });
            }
            if let Some(route) = cluster.route(at) {
                let call = cluster.call(route.node, request.clone(), self.inner.request_timeout);
                let error = match cluster.await_while_leader(route.node, vec![at], call).await.and_then(results_of) {
                    Err(error) if may_pass(&error) => error,
                    result => return result,
                };
                if let RequestError::Refused { refused } = &error {
                    cluster.handle_rejection(at, route, refused);
                }
                last_error = Some(error);
            }

            if clock::now() >= deadline {
                let node = format!("the leader of partition {}", at.partition);
                return Err(last_error.unwrap_or(RequestError::Unreachable { node, why: "no leader is known".into() }));
            }
            cluster.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Leasing {
    /// Leases the records that a node has now. Returns `None` after a transient error, unless there are records too.
    async fn take(&self, shard: &Shard) -> Result<Option<Vec<(TimedLease, Delivery)>>, RequestError> {
        let Some(frame) = self.request(shard).await? else { return Ok(None) };
        let is_complete = self.check_response(shard, &frame);
        let leased = self.read_records(&frame);
        if leased.is_empty() { Ok(is_complete?.then_some(leased)) } else { Ok(Some(leased)) }
    }

    fn read_records(&self, frame: &Frame) -> Vec<(TimedLease, Delivery)> {
        let Message::Acquired(acquired) = &frame.message else { return Vec::new() };

        let mut leased = Vec::new();
        let mut body = frame.body();
        for response in &acquired.partitions {
            let partition = partition_of(response);
            // A record that cannot be decoded is left out, so its leases expire until it is a dead letter.
            let mut records = decode_records(body.split_to((response.bytes as usize).min(body.len())));
            let Some(topic) = self.shared.topic(response.topic) else { continue };
            for lease in &response.leases {
                for offset in lease.first..lease.end {
                    let Some((record, epoch)) = records.remove(&offset) else { continue };
                    let attempt = lease.attempt.saturating_sub(count_at(&response.uncharged, offset));
                    let delivery = Delivery::from_stored(&topic.name, partition.partition, record, epoch, attempt);
                    leased.push((TimedLease { partition, offset, id: lease.id }, delivery));
                }
            }
        }
        leased
    }
}

/// Reads the response to a request about one partition.
fn results_of(frame: Frame) -> Result<Vec<SettleResult>, RequestError> {
    match frame.message {
        Message::Settled(settled) => {
            let partition = settled.partitions.into_iter().next().unwrap_or_default();
            partition.error.map_or(Ok(partition.results), |refused| Err(RequestError::Refused { refused }))
        }
        Message::Purged(_) => Ok(Vec::new()),
        other => Err(unexpected_response("the partition leader", "Settle", &other)),
    }
}

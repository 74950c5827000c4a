//! Push consumers: workers for gateways whose clients grant credit. The gateway decides when to lease records and how
//! many; the jobs are renewed and settled like those of any worker, and can join a transaction.

use super::{
    Job, WorkError, WorkerState,
    grant::{Grant, GrantedJobs},
    job::hand_out,
    leasing::{LeaseQuery, Leasing, RESPONSE_TIMEOUT_MARGIN, RETRY_DELAY},
    renewer::Renewer,
    resolve_queue_topics,
    settler::{Settlement, Settler},
};
use crate::{LookupError, Worker};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{AcquireOptions, Verdict},
    clock,
    types::{NodeId, settings::TopicSettings as _},
};
use std::{num::NonZeroU64, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};

/// Time after which a long poll is repeated, and added partitions are noticed.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(25);
/// Interval at which the renewer is stopped if there are no leases, so that an idle consumer has no timer.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A worker that leases records only when it is asked to. See [`AcquireOptions::consumer`].
#[expect(missing_debug_implementations, reason = "public only for the other crates")]
#[doc(hidden)]
pub struct PushConsumer {
    leasing: Leasing,
    settlements: mpsc::UnboundedSender<Settlement>,
    has_leases: Arc<Notify>,
    /// The node that has reported records, and is asked first.
    notified_by: Option<NodeId>,
    /// Whether the last round failed to reach some partition.
    has_failed: bool,
}

impl Worker {
    /// Starts the worker as a push consumer, to which its concurrency and its limit of bytes do not apply.
    #[doc(hidden)]
    pub async fn push_consumer(mut self) -> Result<PushConsumer, WorkError> {
        let topics = resolve_queue_topics(&self.inner, &self.group, std::mem::take(&mut self.topics)).await?;
        let shared = self.into_state(topics.clone());
        let consumer = NonZeroU64::new(shared.inner.host.random_u64()).or(Some(NonZeroU64::MIN));
        let options = AcquireOptions { consumer, is_serial: false, ..shared.options.clone() };

        let (settlements, settlement_rx) = mpsc::unbounded_channel();
        let has_leases = Arc::new(Notify::new());
        let settler = Settler::new(shared.clone());
        let renewing = renew_while_needed(shared.clone(), has_leases.clone());
        shared.inner.host.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = settler.run(settlement_rx) => {}
                () = renewing => {}
            }
        }));

        let group = shared.group.clone();
        let query = LeaseQuery {
            group,
            topics,
            partition: None,
            records_max: 0,
            bytes_max: 0,
            wait: LONG_POLL_TIMEOUT,
            options,
        };
        let leasing = Leasing { shared, query };
        Ok(PushConsumer { leasing, settlements, has_leases, notified_by: None, has_failed: false })
    }
}

async fn renew_while_needed(shared: Arc<WorkerState>, has_leases: Arc<Notify>) {
    loop {
        has_leases.notified().await;
        let idle = async {
            while !shared.leases.is_empty() {
                sleep(IDLE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = idle => {}
            () = Box::pin(Renewer::new(shared.clone()).run()) => {}
        }
    }
}

impl PushConsumer {
    /// Leases records from the first leader that has any, without waiting for more. Returns no jobs if no leader has
    /// any, and `None` if some leader could not be asked. Cancel safe.
    pub async fn take(&mut self, records_max: u32, bytes_max: u32) -> Result<Option<Vec<Job>>, WorkError> {
        self.update_topics()?;
        self.leasing.query.records_max = records_max;
        self.leasing.query.bytes_max = bytes_max;

        let (mut shards, is_complete) = self.leasing.shards();
        let notified_by = self.notified_by.take();
        shards.sort_by_key(|(node, _)| Some(*node) != notified_by);
        self.has_failed = !is_complete;

        for shard in &shards {
            let sent_at = clock::now();
            let Some(frame) = self.leasing.request(shard).await? else {
                self.has_failed = true;
                continue;
            };
            let is_served = self.leasing.check_response(shard, &frame);
            let grant = Grant::new(frame, sent_at, self.settlements.clone());
            self.has_failed |= !is_served?;

            let route_of = |wanted| shard.1.iter().find(|(partition, _)| *partition == wanted).map(|(_, route)| *route);
            let jobs: Vec<_> = match grant.into_jobs(&self.leasing.shared, route_of)? {
                GrantedJobs::Concurrent(jobs) => jobs.into_iter().filter_map(hand_out).collect(),
                // The gateway's client decides what runs beside it.
                GrantedJobs::Alone(job) => hand_out(*job).into_iter().collect(),
            };
            if !jobs.is_empty() {
                self.has_leases.notify_one();
                return Ok(Some(jobs));
            }
        }
        Ok((!self.has_failed).then(Vec::new))
    }

    /// Waits until [`take`](Self::take) may return records or an error. Cancel safe.
    pub async fn wait(&mut self) {
        let (shards, is_complete) = self.leasing.shards();
        if is_complete && !self.has_failed {
            self.notified_by = self.leasing.watch(&shards, clock::now() + self.leasing.query.wait).await;
        } else {
            self.leasing.shared.inner.cluster.request_refresh();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Tells the leaders that the consumer's keys may go to others. A leader that is not reached learns it from the
    /// end of its connection.
    pub async fn leave(mut self) {
        self.leasing.query.options.is_leaving = true;
        let (shards, _) = self.leasing.shards();
        let mut calls = Vec::new();
        for shard in &shards {
            let request = self.leasing.build_request(0, shard, 0, Duration::ZERO);
            calls.push(self.leasing.shared.inner.cluster.call(shard.0, request, RESPONSE_TIMEOUT_MARGIN));
        }
        join_all(calls).await;
    }

    /// Follows the client's metadata, and fails if a topic or its queue is gone.
    fn update_topics(&mut self) -> Result<(), WorkError> {
        let Leasing { shared, query } = &mut self.leasing;
        for topic in &mut query.topics {
            let known = shared.inner.cluster.cached_topic(&topic.name).filter(|known| known.id == topic.id);
            let known = known.ok_or_else(|| LookupError::UnknownTopic { topic: topic.name.clone() })?;
            *topic = known;

            if self.has_failed && !topic.settings.has_queue(&shared.group) {
                return Err(WorkError::NoQueue { group: shared.group.clone(), topic: Some(topic.name.clone()) });
            }
        }
        Ok(())
    }
}

impl Job {
    /// Submits a verdict at once. `guard` is dropped when the leader has stored the verdict, or the lease is lost.
    #[doc(hidden)]
    pub fn submit(mut self, verdict: Verdict, guard: Box<dyn Send + Sync>) {
        if let Some(settlement) = self.lease.end_with(verdict) {
            let _ = self.lease.settlements.send(Settlement { _guard: Some(guard), ..settlement });
        }
    }
}

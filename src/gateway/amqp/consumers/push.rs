//! Push consumers: they lease as many records of a queue as their links have credit for. Their jobs are renewed and
//! settled like those of any worker, and can join a transaction.

use futures_util::future::join_all;
use highwater_broker::runtime::Env;
use highwater_client::{
    Client, Job, LookupError, Routes, WorkError,
    worker::{Leasing, Settlements},
};
use highwater_protocol::{
    clock,
    types::{NodeId, settings::TopicSettings as _},
};
use std::{num::NonZeroU64, sync::Arc, time::Duration};
use tokio::sync::Notify;

/// Delay before the leaders are asked again after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a long poll is repeated, and added partitions are noticed.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(25);
/// Interval at which the renewer is stopped if there are no leases, so that an idle consumer has no timer.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct PushConsumer {
    leasing: Leasing,
    settlements: Settlements,
    /// Starts the renewal of leases.
    has_leases: Arc<Notify>,
    routes: Routes,
    /// The node that has reported records, and is asked first.
    notified_by: Option<NodeId>,
    /// Whether the last round failed to reach some partition.
    has_failed: bool,
}

impl PushConsumer {
    /// Starts a consumer that leases only when it is asked to. See `AcquireOptions::consumer`.
    pub(super) fn new(mut leasing: Leasing, client: &Client, env: &Env) -> Self {
        leasing.query.options.consumer = NonZeroU64::new(env.random_u64().max(1));
        leasing.query.options.is_serial = false;

        let (settlements, settling) = leasing.settler();
        let has_leases = Arc::new(Notify::new());
        let renewing = renew_while_needed(leasing.clone(), has_leases.clone());
        env.spawn(async move {
            tokio::select! {
                biased;
                () = settling => {}
                () = renewing => {}
            }
        });
        Self { leasing, settlements, has_leases, routes: Routes(client.clone()), notified_by: None, has_failed: false }
    }

    /// Takes over the message groups of the consumer that this one replaces.
    pub(super) fn succeed(&mut self, earlier: &Self) {
        self.leasing.query.options.consumer = earlier.leasing.query.options.consumer;
    }

    /// Leases records from the first leader that has any, without waiting for more. Returns no jobs if no leader has
    /// any, and `None` if some leader could not be asked. Cancel safe.
    pub(super) async fn take(&mut self, records_max: u32, bytes_max: u32) -> Result<Option<Vec<Job>>, WorkError> {
        self.update_topics()?;
        let leasing = &mut self.leasing;
        (leasing.query.records_max, leasing.query.bytes_max) = (records_max, bytes_max);

        let (mut shards, is_complete) = leasing.shards();
        let notified_by = self.notified_by.take();
        shards.sort_by_key(|(node, _)| Some(*node) != notified_by);
        self.has_failed = !is_complete;

        for shard in &shards {
            let (jobs, is_served) = leasing.lease_jobs(shard, &self.settlements).await?;
            self.has_failed |= !is_served;
            if !jobs.is_empty() {
                self.has_leases.notify_one();
                return Ok(Some(jobs));
            }
        }
        Ok((!self.has_failed).then(Vec::new))
    }

    /// Waits until [`take`](Self::take) may return records or an error. Cancel safe.
    pub(super) async fn wait(&mut self) {
        let leasing = &self.leasing;
        let (shards, is_complete) = leasing.shards();
        if is_complete && !self.has_failed {
            self.notified_by = leasing.watch(&shards, clock::now() + LONG_POLL_TIMEOUT).await;
        } else {
            self.routes.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub(super) fn stop_pacing(&self) {
        self.settlements.stop_pacing();
    }

    /// Tells the leaders that the consumer's keys may go to others. A leader that is not reached learns it from the
    /// end of its connection.
    pub(super) async fn leave(mut self) {
        let leasing = &mut self.leasing;
        leasing.query.options.is_leaving = true;
        let mut calls = Vec::new();
        for shard in leasing.shards().0 {
            let request = leasing.build_request(0, &shard, 0, Duration::ZERO);
            calls.push(self.routes.call(shard.0, request.into(), LEAVE_TIMEOUT));
        }
        join_all(calls).await;
    }

    /// Follows the client's metadata, and fails if a topic or its queue is gone.
    fn update_topics(&mut self) -> Result<(), WorkError> {
        let query = &mut self.leasing.query;
        for topic in &mut query.topics {
            let known = self.routes.known_topic(&topic.name).filter(|known| known.id == topic.id);
            *topic = known.ok_or_else(|| LookupError::UnknownTopic { topic: topic.name.clone() })?;

            if self.has_failed && !topic.settings.has_queue(&query.group) {
                return Err(WorkError::NoQueue { group: query.group.clone(), topic: Some(topic.name.clone()) });
            }
        }
        Ok(())
    }
}

async fn renew_while_needed(leasing: Leasing, has_leases: Arc<Notify>) {
    loop {
        has_leases.notified().await;
        let idle = async {
            while leasing.has_leases() {
                tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = idle => {}
            () = Box::pin(leasing.renew()) => {}
        }
    }
}

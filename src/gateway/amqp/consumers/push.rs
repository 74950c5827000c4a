//! Push consumers: they lease as many records of a queue as their links have credit for.

use futures_util::future::join_all;
use highwater_client::{Client, Job, LookupError, Routes, WorkError, worker::OnDemandWorker};
use highwater_protocol::{
    clock,
    types::{NodeId, settings::TopicSettings as _},
};
use std::time::Duration;

/// Delay before the leaders are asked again after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct PushConsumer {
    worker: OnDemandWorker,
    routes: Routes,
    /// The node that has reported records, and is asked first.
    notified_by: Option<NodeId>,
    /// Whether the last round failed to reach some partition.
    has_failed: bool,
}

impl PushConsumer {
    pub(super) fn new(worker: OnDemandWorker, client: &Client) -> Self {
        Self { worker, routes: Routes(client.clone()), notified_by: None, has_failed: false }
    }

    /// Leases records from the first leader that has any, without waiting for more. Returns no jobs if no leader has
    /// any, and `None` if some leader could not be asked. Cancel safe.
    pub(super) async fn take(&mut self, records_max: u32, bytes_max: u32) -> Result<Option<Vec<Job>>, WorkError> {
        self.update_topics()?;
        let leasing = &mut self.worker.leasing;
        (leasing.query.records_max, leasing.query.bytes_max) = (records_max, bytes_max);

        let (mut shards, is_complete) = leasing.shards();
        let notified_by = self.notified_by.take();
        shards.sort_by_key(|(node, _)| Some(*node) != notified_by);
        self.has_failed = !is_complete;

        for shard in &shards {
            let (jobs, is_served) = self.worker.lease(shard).await?;
            self.has_failed |= !is_served;
            if !jobs.is_empty() {
                return Ok(Some(jobs));
            }
        }
        Ok((!self.has_failed).then(Vec::new))
    }

    /// Waits until [`take`](Self::take) may return records or an error. Cancel safe.
    pub(super) async fn wait(&mut self) {
        let leasing = &self.worker.leasing;
        let (shards, is_complete) = leasing.shards();
        if is_complete && !self.has_failed {
            self.notified_by = leasing.watch(&shards, clock::now() + leasing.query.wait).await;
        } else {
            self.routes.request_refresh();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Tells the leaders that the consumer's keys may go to others. A leader that is not reached learns it from the
    /// end of its connection.
    pub(super) async fn leave(mut self) {
        let leasing = &mut self.worker.leasing;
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
        let query = &mut self.worker.leasing.query;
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

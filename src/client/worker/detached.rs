//! Jobs that have left their worker, and that any client can settle until their lease expires.

use super::{
    Failure, Job, WorkError,
    settler::{Settlement, Settler},
};
use crate::{Client, LookupError};
use highwater_protocol::{
    api::{Lease, Verdict},
    types::{GroupName, TopicId, TopicName, TopicPartition},
};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

/// The lease of a job that was [detached](Job::detach) from its worker. It can be serialized and passed to another
/// process, which settles the job with [`Client::settle_job`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "the record is redelivered unless the job is settled before its lease expires"]
#[non_exhaustive]
pub struct DetachedJob {
    /// Name of the queue.
    pub group: GroupName,
    /// Topic of the record.
    pub topic: TopicName,
    /// Partition of the record.
    pub partition: u32,
    /// The record's offset.
    pub offset: u64,
    /// Number of deliveries of the record, this one included.
    pub attempt: u32,
    topic_id: TopicId,
    lease_id: u64,
    supports_interrupt: bool,
}

impl Job {
    /// Takes the job out of its worker without settling it. It no longer counts towards the worker's concurrency, and
    /// its lease is no longer renewed: the record is redelivered unless [`Client::settle_job`] is called in time.
    ///
    /// Use it with [`Worker::keep_leases_on_disconnect`](super::Worker::keep_leases_on_disconnect), or the lease may
    /// end with the worker's connection. The last renewal may be up to 10 s old, and that time is missing from the
    /// lease.
    pub fn detach(self) -> DetachedJob {
        let Self { record, lease: mut job } = self;
        job.shared.leases.remove(job.partition, &job.lease);
        // Without its credit, the lease submits no verdict when it is dropped.
        job.credit = None;

        DetachedJob {
            group: job.shared.group.clone(),
            topic: record.topic,
            partition: job.partition.partition,
            offset: job.lease.first,
            attempt: job.lease.attempt,
            topic_id: job.partition.topic,
            lease_id: job.lease.id,
            supports_interrupt: job.supports_interrupt,
        }
    }
}

impl Client {
    /// Settles a job that this or another client has [detached](Job::detach): as done for `Ok`, and otherwise as
    /// [`Job::fail`] does. Resolves when a majority of replicas has the verdict. If the future is dropped, the verdict
    /// may or may not apply.
    ///
    /// # Errors
    /// - [`WorkError::Lost`] if the lease has expired, or the job was settled before.
    /// - [`WorkError::Lookup`] if the record's topic was deleted.
    /// - [`WorkError::NoQueue`] if its queue was removed.
    pub async fn settle_job(&self, job: &DetachedJob, outcome: Result<(), Failure>) -> Result<(), WorkError> {
        let topic = self.inner.cluster.topic_with_partition(&job.topic, job.partition).await?;
        if topic.id != job.topic_id {
            return Err(LookupError::UnknownTopic { topic: job.topic.clone() }.into());
        }

        let partition = TopicPartition { topic: topic.id, partition: job.partition };
        let lease =
            Lease { first: job.offset, end: job.offset.saturating_add(1), id: job.lease_id, attempt: job.attempt };
        let verdict = outcome.map_or_else(|failure| failure.into_verdict(job.supports_interrupt), |()| Verdict::Accept);
        let (result_tx, result_rx) = oneshot::channel();
        let (settlement_tx, settlement_rx) = mpsc::unbounded_channel();
        let settlement = Settlement::new(partition, lease, verdict.truncate_reason());
        let _ = settlement_tx.send(Settlement { result_tx: Some(result_tx), ..settlement });
        drop(settlement_tx);

        Settler::new(self.worker(job.group.clone()).into_state(vec![topic])).run(settlement_rx).await;
        result_rx.await.unwrap_or(Err(WorkError::Closed))
    }
}

//! The node's own client of the cluster, for operations that a caller's rights imply but do not grant.
//!
//! **Invariant:** only this crate calls it, after it has authorized the caller. The node crate implements it, so no
//! gateway can reach it.

use crate::Broker;
use futures_util::future::BoxFuture;
use highwater_protocol::{
    Result,
    api::{AcquireOptions, Activity, Code, PurgeQueue, Refused, Statistics, TimedLease, Verdict},
    batch::Record,
    types::{GroupName, NodeId, TopicName, TopicPartition},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

/// A record under a timed lease.
pub struct LeasedRecord {
    /// The lease.
    pub lease: TimedLease,
    /// The number of the record's failures, plus one.
    pub attempt: u32,
    /// The record.
    pub record: Record,
}

/// Requests with the node's rights. Each finds its leader, and retries through elections.
pub trait NodeClient: Send + Sync {
    /// Commits or cancels records of the schedule with this name.
    fn purge<'a>(&'a self, schedule: &'a TopicName, purge: PurgeQueue) -> BoxFuture<'a, Result<()>>;

    /// Cancels the scheduled record at this partition and offset. Returns `false` if it no longer waits.
    fn cancel<'a>(&'a self, schedule: &'a TopicName, position: (u32, u64)) -> BoxFuture<'a, Result<bool>>;

    /// Leases the records that wait in schedules now. Each schedule is given with its last partition.
    fn lease(
        &self,
        schedules: Vec<(TopicName, TopicPartition)>,
        records_max: u32,
        options: AcquireOptions,
    ) -> BoxFuture<'_, Result<Vec<LeasedRecord>>>;

    /// Submits verdicts on such leases of one partition. If that fails, the leases run out.
    fn settle(&self, verdicts: Vec<(TimedLease, Verdict)>) -> BoxFuture<'_, ()>;

    /// Returns the topics that a consumer group reads, or in which it has offsets.
    fn topics_of<'a>(&'a self, group: &'a GroupName) -> BoxFuture<'a, Result<Vec<TopicName>>>;

    /// Returns the counters of the nodes that respond within `timeout`.
    fn statistics(&self, timeout: Duration) -> BoxFuture<'_, BTreeMap<NodeId, Statistics>>;

    /// Returns the recent traffic of the nodes that respond within `timeout`.
    fn activity(&self, timeout: Duration) -> BoxFuture<'_, BTreeMap<NodeId, Activity>>;
}

/// The node owns its client, which would otherwise keep the node's parts alive.
pub(super) type Slot = Arc<OnceLock<Weak<dyn NodeClient>>>;

impl Broker {
    /// Provides the node's client. Only the first call has an effect.
    pub fn set_node_client(&self, client: &Arc<dyn NodeClient>) {
        let _ = self.node_client.set(Arc::downgrade(client));
    }

    pub(super) fn node_client(&self) -> Result<Arc<dyn NodeClient>, Refused> {
        let client = self.node_client.get().and_then(Weak::upgrade);
        client.ok_or_else(|| Refused::new(Code::NotReady, "this node is starting or stopping: try again"))
    }

    /// Samples the counters of the nodes, for the console's charts. They name no topic, group or user.
    pub async fn sample_statistics(&self, timeout: Duration) -> BTreeMap<NodeId, Statistics> {
        match self.node_client() {
            Ok(client) => client.statistics(timeout).await,
            Err(_) => BTreeMap::new(),
        }
    }

    /// Samples the traffic of all topics and queues, for the console's charts. The console shows a topic's figures only
    /// after a request about that topic has succeeded with the visitor's own rights.
    pub async fn sample_activity(&self, timeout: Duration) -> BTreeMap<NodeId, Activity> {
        match self.node_client() {
            Ok(client) => client.activity(timeout).await,
            Err(_) => BTreeMap::new(),
        }
    }
}

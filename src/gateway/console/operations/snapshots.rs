//! A caller's latest views of the whole cluster, whose cost to the nodes grows with the number of partitions.
//!
//! **Invariants**
//! - Snapshots are never shared between callers, because the nodes filter them by the caller's rights.
//! - Only a live update uses a snapshot that was requested before the update itself arrived.

use super::{NODE_TIMEOUT, Operations, Result, await_detail};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use highwater_client::NodeVersions;
use highwater_protocol::{
    api::{ClusterStatusAnswer, HealthReport, ReplicaMove, TopicMetadata},
    clock,
    types::TopicId,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The age up to which live updates use a snapshot. It grows with the cluster, so that the nodes' work per second does
/// not.
#[derive(Clone, Copy)]
struct AgeLimit {
    per_partition: Duration,
    max: Duration,
}

const AGE_BASE: Duration = Duration::from_millis(500);
const STATE_AGE: AgeLimit = AgeLimit { per_partition: Duration::from_millis(1), max: Duration::from_secs(5) };
/// The list of topics is the largest view and changes least. Partitions with problems are in the health report.
const TOPICS_AGE: AgeLimit = AgeLimit { per_partition: Duration::from_millis(4), max: Duration::from_secs(15) };

/// A result that may not have arrived yet.
type Pending<T> = Shared<BoxFuture<'static, Result<Result<Arc<T>>>>>;

/// The latest request for a view, with its time.
type Snapshot<T> = Mutex<Option<(Instant, Pending<T>)>>;

#[derive(Default)]
pub(super) struct Snapshots {
    state: Snapshot<(ClusterStatusAnswer, HealthReport, NodeVersions)>,
    topics: Snapshot<Vec<TopicMetadata>>,
    moves: Snapshot<Vec<ReplicaMove>>,
    sizes: Snapshot<TopicSizes>,
}

/// The sizes of the topics that the caller may describe.
pub(super) struct TopicSizes {
    /// The sums over all replicas.
    pub(super) bytes: BTreeMap<TopicId, u64>,
    /// Whether every node has responded.
    pub(super) is_complete: bool,
}

impl Operations {
    pub(super) async fn cluster_state(&self) -> Result<Arc<(ClusterStatusAnswer, HealthReport, NodeVersions)>> {
        let admin = self.admin.clone();
        let load = async move {
            let (status, health) = tokio::try_join!(admin.cluster_status(), admin.cluster_health_of_any_node())?;
            let versions = admin.node_versions(&status, Some(&health)).await;
            Ok((status, health, versions))
        };
        self.reuse_or_load(&self.snapshots.state, STATE_AGE, |(status, ..)| status.partitions as usize, load).await
    }

    /// Returns the topics, sorted by name.
    pub(super) async fn all_topics(&self) -> Result<Arc<Vec<TopicMetadata>>> {
        let admin = self.admin.clone();
        let load = async move { Ok(admin.topics().await?) };
        let count_partitions = |topics: &Vec<TopicMetadata>| topics.iter().map(|topic| topic.partitions.len()).sum();
        self.reuse_or_load(&self.snapshots.topics, TOPICS_AGE, count_partitions, load).await
    }

    pub(super) async fn running_moves(&self) -> Result<Arc<Vec<ReplicaMove>>> {
        let admin = self.admin.clone();
        let problem = || "no node has a current list of the moves".into();
        let load = async move { Ok(await_detail(admin.moves(), problem).await?.moves) };
        self.reuse_or_load(&self.snapshots.moves, STATE_AGE, Vec::len, load).await
    }

    pub(super) async fn topic_sizes(&self) -> Result<Arc<TopicSizes>> {
        let admin = self.admin.clone();
        let load = async move {
            let (nodes, is_complete) = admin.topic_sizes(NODE_TIMEOUT).await;
            let mut bytes = BTreeMap::<TopicId, u64>::new();
            for (topic, size) in nodes.into_values().flat_map(|node| node.topics) {
                *bytes.entry(topic).or_default() += size;
            }
            Ok(TopicSizes { bytes, is_complete })
        };
        self.reuse_or_load(&self.snapshots.sizes, TOPICS_AGE, |sizes| sizes.bytes.len(), load).await
    }

    async fn reuse_or_load<T: Send + Sync + 'static>(
        &self,
        snapshot: &Snapshot<T>,
        limit: AgeLimit,
        count_partitions: fn(&T) -> usize,
        load: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<Arc<T>> {
        let is_usable = |(requested_at, pending): &(Instant, Pending<T>)| {
            let partitions = if let Some(Ok(Ok(view))) = pending.peek() { count_partitions(view) } else { 0 };
            *requested_at + self.freshness.age_max(limit, partitions) > self.freshness.arrived_at
        };
        // The request has a task of its own, because a browser may abandon it while other requests wait for it.
        let start = || (clock::now(), self.spawn(async move { load.await.map(Arc::new) }).shared());

        let pending = {
            let mut latest = snapshot.lock();
            let usable = latest.take().filter(is_usable);
            latest.insert(usable.unwrap_or_else(start)).1.clone()
        };
        pending.await?
    }
}

/// Which snapshots a request accepts.
#[derive(Clone, Copy)]
pub(super) struct Freshness {
    pub(super) arrived_at: Instant,
    pub(super) is_live_update: bool,
}

impl Freshness {
    fn age_max(self, limit: AgeLimit, partitions: usize) -> Duration {
        if !self.is_live_update {
            return Duration::ZERO;
        }
        limit.max.min(AGE_BASE + limit.per_partition * u32::try_from(partitions).unwrap_or(u32::MAX))
    }
}

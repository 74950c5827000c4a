//! Administration: scrubs, and the catch-up throttle.
//!
//! Each node runs its own scrub, and continues it after a restart. Waiting only observes it: dropping a future never
//! cancels a scrub.

use super::{Admin, AdminError, expect_done};
use crate::connection::requests::TypedRequest as _;
use futures_util::future::join_all;
use highwater_protocol::{
    advice::Advice as _,
    api::{Code, DescribeStorage, Message, Refused, SetThrottle, StartScrub, StorageReport},
    clock,
    types::NodeId,
};
use highwater_util::Backoff;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between polls of running scrubs. It starts short, because a small node finishes at once.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// Time for which a scrubbing node may be unreachable, as during a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// Time for which a node whose scrub is complete may repair nothing, before its remaining damage is reported.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// The scrub of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeScrub {
    /// Id of the node.
    pub node: NodeId,
    /// How far the scrub has come.
    pub state: ScrubState,
    /// The node's last report, with its progress and its remaining damage.
    pub storage: StorageReport,
    /// Number of times that the node has found damage since the scrub was requested.
    pub damage_found: u64,
    /// Number of times that the node has repaired damage since the scrub was requested.
    pub damage_repaired: u64,
}

/// How far the scrub of a node has come.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScrubState {
    /// The node is verifying its data.
    Running,
    /// The node has verified all its data, and is repairing damage.
    Repairing,
    /// The node has verified all its data. Damage may remain; see [`NodeScrub::is_intact`].
    Complete,
    /// The scrub could not be started or observed, or the node cannot continue it.
    Failed(AdminError),
}

impl NodeScrub {
    /// Whether the node has verified all its data, and none of it is damaged now.
    pub fn is_intact(&self) -> bool {
        self.state == ScrubState::Complete
            && self.storage.damaged_ranges == 0
            && (self.storage.archive_problems.is_empty() || self.storage.is_archive_only_delayed)
    }

    fn is_active(&self) -> bool {
        matches!(self.state, ScrubState::Running | ScrubState::Repairing)
    }
}

impl Admin {
    /// Makes `nodes`, or all nodes if it is empty, verify their stored data now. `rate` limits each of them, in bytes
    /// per second; `Some(0)` is no limit, and `None` the node's `log.scrub_bytes_per_s`. On a node that is already
    /// running a requested scrub, only the rate changes.
    ///
    /// A node that is unreachable, runs an older release or rejects the request is [`ScrubState::Failed`].
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds, and with [`Code::BadRequest`] if the cluster lacks one of
    /// `nodes`.
    pub async fn start_scrub(&self, nodes: &[NodeId], rate: Option<u64>) -> Result<Vec<NodeScrub>, AdminError> {
        self.client.cluster.refresh().await?;
        let mut selected: Vec<_> = self.cluster_status().await?.nodes.iter().map(|status| status.node).collect();
        if let Some(node) = nodes.iter().find(|node| !selected.contains(node)) {
            let message = format!("the cluster has no node {node}; list the nodes with `highwater cluster status`");
            return Err(refusal(Code::BadRequest, message));
        }
        if selected.is_empty() {
            return Err(refusal(Code::NotReady, "the responding node has not joined its cluster yet".into()));
        }
        selected.retain(|node| nodes.is_empty() || nodes.contains(node));

        let start = |node| async move {
            let (state, storage) = match self.request_storage(node, StartScrub { rate }.into()).await {
                Ok(storage) => (ScrubState::Running, storage),
                Err(error) => (ScrubState::Failed(error), StorageReport::default()),
            };
            NodeScrub { node, state, storage, damage_found: 0, damage_repaired: 0 }
        };
        Ok(join_all(selected.into_iter().map(start)).await)
    }

    /// Like [`start_scrub`](Self::start_scrub), but waits until each node has verified its data and repaired what it
    /// can, or has failed. Calls `report` after each poll. Cancel safe.
    ///
    /// ```
    /// # async fn run(admin: highwater_client::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let scrubs = admin.scrub(&[], None, |_| {}).await?;
    /// assert!(scrubs.iter().all(|scrub| scrub.is_intact()));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The same as for [`start_scrub`](Self::start_scrub).
    pub async fn scrub(
        &self,
        nodes: &[NodeId],
        rate: Option<u64>,
        mut report: impl FnMut(&[NodeScrub]),
    ) -> Result<Vec<NodeScrub>, AdminError> {
        let mut scrubs = self.start_scrub(nodes, rate).await?;
        let now = clock::now();
        let watch = |scrub: &NodeScrub| Watch { rate, passes: scrub.storage.scrub.passes, seen_at: now, busy_at: now };
        let mut watches: Vec<_> = scrubs.iter().map(watch).collect();

        let mut backoff = POLL_BACKOFF;
        while scrubs.iter().any(NodeScrub::is_active) {
            report(&scrubs);
            tokio::time::sleep(backoff.next_delay()).await;
            let active = scrubs.iter_mut().zip(&mut watches).filter(|(scrub, _)| scrub.is_active());
            let polls: Vec<_> = active.map(|(scrub, watch)| watch.poll(self, scrub)).collect();
            join_all(polls).await;
        }
        Ok(scrubs)
    }

    /// Sets the catch-up throttle: the bytes per second that each node sends to replicas that lag or are being rebuilt.
    /// `Some(0)` is no limit, and `None` the default. It applies at once, and lasts until it is set again;
    /// [`cluster_health`](Self::cluster_health) reports it.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected: with
    /// [`UNSUPPORTED`](crate::ErrorCode::UNSUPPORTED) if a node runs an older release.
    pub async fn set_catch_up_throttle(&self, rate: Option<u64>) -> Result<(), AdminError> {
        let frame = self.client.cluster.call_mutating(SetThrottle { rate }).await?;
        expect_done("SetThrottle", &frame)
    }

    async fn request_storage(&self, node: NodeId, request: Message) -> Result<StorageReport, AdminError> {
        let frame = self.client.cluster.call(node, request, self.client.request_timeout).await?;
        Ok(DescribeStorage::response(frame.message)?)
    }
}

fn refusal(code: Code, message: String) -> AdminError {
    crate::RequestError::Refused { refused: Refused::new(code, message) }.into()
}

/// What the wait for one node's scrub remembers between polls.
struct Watch {
    rate: Option<u64>,
    /// The node's number of complete passes when it last accepted the request.
    passes: u64,
    /// When the node last responded, and when it last scrubbed or repaired.
    seen_at: Instant,
    busy_at: Instant,
}

impl Watch {
    async fn poll(&mut self, admin: &Admin, scrub: &mut NodeScrub) {
        match self.request(admin, scrub).await {
            Ok(storage) => self.update(scrub, storage),
            Err(error) => {
                let is_transient = error.reaction().is_retriable();
                if !is_transient || clock::now() >= self.seen_at + OUTAGE_MAX {
                    scrub.state = ScrubState::Failed(error);
                }
            }
        }
    }

    async fn request(&mut self, admin: &Admin, scrub: &NodeScrub) -> Result<StorageReport, AdminError> {
        let storage = admin.request_storage(scrub.node, DescribeStorage {}.into()).await?;
        let is_known = storage.scrub.requested_rate.is_some() || storage.scrub.passes > self.passes;
        if is_known || scrub.state != ScrubState::Running {
            return Ok(storage);
        }

        // The node has restarted, and has not stored the request or not read it yet.
        let storage = admin.request_storage(scrub.node, StartScrub { rate: self.rate }.into()).await?;
        self.passes = storage.scrub.passes;
        Ok(storage)
    }

    fn update(&mut self, scrub: &mut NodeScrub, storage: StorageReport) {
        // A counter that has fallen has started again with the node.
        let growth = |before: u64, after: u64| after.checked_sub(before).unwrap_or(after);
        let repaired = growth(scrub.storage.damage_repaired, storage.damage_repaired);
        scrub.damage_found += growth(scrub.storage.damage_found, storage.damage_found);
        scrub.damage_repaired += repaired;

        self.seen_at = clock::now();
        let is_running = scrub.state == ScrubState::Running && storage.scrub.requested_rate.is_some();
        if is_running || repaired > 0 {
            self.busy_at = self.seen_at;
        }

        let is_repairing = storage.damaged_ranges > storage.lost_ranges && self.seen_at < self.busy_at + REPAIR_TIMEOUT;
        scrub.state = match is_running {
            true if storage.scrub.is_failing => {
                let message = format!("node {} cannot continue its scrub; see its log", scrub.node);
                ScrubState::Failed(refusal(Code::NotReady, message))
            }
            true => ScrubState::Running,
            false if is_repairing => ScrubState::Repairing,
            false => ScrubState::Complete,
        };
        scrub.storage = storage;
    }
}

//! Administration: drains and removes nodes, and moves replicas.
//!
//! The controller stores each change, and the cluster carries it out by itself. Waiting only observes it, at whichever
//! node responds: dropping a future never cancels a move.

use super::{Admin, AdminError};
use crate::connection::requests::TypedRequest;
use highwater_protocol::{
    advice::Advice as _,
    api::{
        AlterMoves, ChangeAccepted, ChangePlan, ClusterChange, ClusterMember, ListMoves, Membership, MoveAction,
        MoveList, PlanChange, RaftGroupHealth, ReplicaMove,
    },
    types::{NodeId, TopicName},
};
use highwater_util::Backoff;
use std::{collections::BTreeMap, time::Duration};

/// Interval between polls of running moves. It starts short, because small moves finish at once.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// State of a change that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeProgress {
    /// Moves that are still running.
    pub running: Vec<ReplicaMove>,
    /// Number of all moves, running or over.
    pub moves: usize,
    /// Number of bytes that have been copied.
    pub bytes_copied: u64,
    /// Estimated number of bytes to copy in all. It grows while the partitions are written to.
    pub bytes: u64,
    /// Node that is being drained or removed.
    pub node: Option<ClusterMember>,
    /// Error of the last poll, if it failed; the other fields are then those of the poll before.
    pub error: Option<AdminError>,
}

/// How a change has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeOutcome {
    /// The change is complete.
    Done,
    /// The change, or a part of it, was cancelled or replaced by another.
    Cancelled,
    /// The node is draining, but keeps leading these Raft groups, because no other node can take over.
    LeadershipsPinned(Vec<RaftGroupHealth>),
}

impl Admin {
    /// Plans a change, carries it out at the default throttle, and waits for its end.
    ///
    /// ```
    /// # use {highwater_client::*, highwater_protocol::types::*};
    /// # async fn run(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let topic = TopicName::from_static("orders");
    /// admin.create_topic(NewTopic::new(topic.clone()).replication_factor(1)).await?;
    /// let outcome = admin.change_cluster(ClusterChange::ReplicationFactor { topic, replicas: 3 }).await?;
    /// assert_eq!(outcome, ChangeOutcome::Done);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The same as for [`apply_plan`](Self::apply_plan).
    pub async fn change_cluster(&self, change: ClusterChange) -> Result<ChangeOutcome, AdminError> {
        let plan = self.plan_change(change).await?;
        self.apply_plan(&plan, None).await?;
        self.wait_for_plan(&plan, |_| {}).await
    }

    /// Returns the moves that a change needs, without starting them.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node responds or the request is rejected: with
    /// [`CHANGE_REFUSED`](crate::ErrorCode::CHANGE_REFUSED) if the change is unsafe, and with
    /// [`UNSUPPORTED`](crate::ErrorCode::UNSUPPORTED) if a node runs an older release.
    pub async fn plan_change(&self, change: ClusterChange) -> Result<ChangePlan, AdminError> {
        let request = PlanChange { change, allow_partial: false };
        // Planning changes nothing, but is too costly to be sent to a second node after a short delay.
        Ok(self.client.cluster.submit(request).await?)
    }

    /// Starts exactly the moves of a plan, and returns when the controller has stored them. `throttle` limits them, in
    /// bytes per second and node; `Some(0)` is no limit, and `None` the default. Applying a plan again changes nothing.
    ///
    /// # Errors
    /// The same as for [`plan_change`](Self::plan_change); also
    /// [`PLAN_OUTDATED`](crate::ErrorCode::PLAN_OUTDATED) if replicas have moved since the plan was made.
    pub async fn apply_plan(&self, plan: &ChangePlan, throttle: Option<u64>) -> Result<ChangeAccepted, AdminError> {
        self.submit(plan.to_request(throttle)).await
    }

    /// Waits for the end of a plan that has been applied, and calls `report` after each poll. There is no timeout: the
    /// wait outlasts restarts, elections and the removal of nodes. Cancel safe.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if a poll fails in a way that no retry fixes, as when the client is closed.
    pub async fn wait_for_plan(
        &self,
        plan: &ChangePlan,
        report: impl FnMut(&ChangeProgress),
    ) -> Result<ChangeOutcome, AdminError> {
        self.wait(Some(plan), report).await
    }

    /// Like [`wait_for_plan`](Self::wait_for_plan), but waits until no move is running and no node is being removed.
    ///
    /// # Errors
    /// The same as for [`wait_for_plan`](Self::wait_for_plan).
    pub async fn wait_for_moves(&self, report: impl FnMut(&ChangeProgress)) -> Result<(), AdminError> {
        self.wait(None, report).await.map(drop)
    }

    /// Lists the running moves with their progress, and the nodes with their racks.
    ///
    /// # Errors
    /// Returns [`AdminError::Request`] if no node that reaches the controller responds, or one runs an older release.
    pub async fn moves(&self) -> Result<MoveList, AdminError> {
        self.list_moves(None).await
    }

    /// Like [`moves`](Self::moves), but lists only the moves of one topic.
    ///
    /// # Errors
    /// The same as for [`moves`](Self::moves).
    pub async fn topic_moves(&self, topic: &TopicName) -> Result<MoveList, AdminError> {
        self.list_moves(Some(topic.clone())).await
    }

    /// Cancels these moves: their Raft groups return to their previous nodes. `None` cancels all moves, and all
    /// removals of nodes. Moves that have finished stay.
    ///
    /// # Errors
    /// The same as for [`plan_change`](Self::plan_change).
    pub async fn cancel_moves(&self, moves: Option<&[ReplicaMove]>) -> Result<ChangeAccepted, AdminError> {
        self.alter_moves(moves, MoveAction::Cancel).await
    }

    /// Changes the limit of these moves, or of all, in bytes per second and node; 0 is no limit.
    ///
    /// # Errors
    /// The same as for [`plan_change`](Self::plan_change).
    pub async fn throttle_moves(&self, moves: Option<&[ReplicaMove]>, rate: u64) -> Result<ChangeAccepted, AdminError> {
        self.alter_moves(moves, MoveAction::Throttle(rate)).await
    }

    /// Returns the moves that `node` knows, however stale its view; `None` if it does not tell.
    #[doc(hidden)]
    pub async fn moves_at(&self, node: NodeId, topic: Option<TopicName>) -> Option<MoveList> {
        let request = ListMoves { topic, version_min: 0 };
        self.client.cluster.query_node(node, request, self.client.request_timeout).await.ok()
    }

    async fn list_moves(&self, topic: Option<TopicName>) -> Result<MoveList, AdminError> {
        let request = ListMoves { topic, version_min: self.version_min().max(1) };
        let list = self.client.cluster.query(request).await?;

        self.record_version(list.version);
        // The client must learn of new nodes before those that it knows are removed.
        if list.version > self.client.cluster.version() {
            self.client.cluster.request_refresh();
        }
        Ok(list)
    }

    async fn alter_moves(
        &self,
        moves: Option<&[ReplicaMove]>,
        action: MoveAction,
    ) -> Result<ChangeAccepted, AdminError> {
        let groups = moves.map(|moves| moves.iter().map(|it| it.group).collect());
        self.submit(AlterMoves { groups, action }).await
    }

    async fn submit(
        &self,
        request: impl TypedRequest<Response = ChangeAccepted>,
    ) -> Result<ChangeAccepted, AdminError> {
        let accepted = self.client.cluster.submit(request).await?;
        self.record_version(accepted.version);
        Ok(accepted)
    }

    async fn wait(
        &self,
        plan: Option<&ChangePlan>,
        mut report: impl FnMut(&ChangeProgress),
    ) -> Result<ChangeOutcome, AdminError> {
        let mut watch = Watch::new(plan);
        let mut backoff = POLL_BACKOFF;
        loop {
            match self.poll(&mut watch).await {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) => {}
                Err(error) if error.reaction().is_retriable() => {
                    watch.progress.error = Some(error);
                }
                Err(error) => return Err(error),
            }
            report(&watch.progress);
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Updates the progress, and returns the outcome if the change has ended.
    async fn poll(&self, watch: &mut Watch<'_>) -> Result<Option<ChangeOutcome>, AdminError> {
        watch.update(self.moves().await?);
        let is_idle = watch.progress.running.is_empty();
        let node = watch.progress.node.as_ref();
        let Some(plan) = watch.plan else { return Ok((is_idle && node.is_none()).then_some(ChangeOutcome::Done)) };

        Ok(match (&plan.change, node) {
            (ClusterChange::Drain(_) | ClusterChange::Remove(_), None) => Some(ChangeOutcome::Done),
            (ClusterChange::Drain(_), Some(node)) => drain_outcome(node),
            (ClusterChange::Remove(_), Some(node)) => {
                (node.membership != Membership::Removing).then_some(ChangeOutcome::Cancelled)
            }
            _ if !is_idle => None,
            _ if self.has_reached_targets(plan).await? => Some(ChangeOutcome::Done),
            _ => Some(ChangeOutcome::Cancelled),
        })
    }

    /// Whether each partition of a plan is on its target nodes, or is deleted.
    async fn has_reached_targets(&self, plan: &ChangePlan) -> Result<bool, AdminError> {
        let topics = self.topics().await?;
        let replicas = |planned: &ReplicaMove| {
            let name = planned.topic.as_ref()?;
            let topic = &topics[topics.binary_search_by(|topic| topic.name.cmp(name)).ok()?];
            Some(&topic.partitions.get(planned.partition as usize)?.replicas)
        };
        Ok(plan
            .moves
            .iter()
            .chain(&plan.running)
            .all(|planned| replicas(planned).is_none_or(|nodes| *nodes == planned.to)))
    }
}

fn drain_outcome(node: &ClusterMember) -> Option<ChangeOutcome> {
    match node.leaderships as usize {
        _ if node.membership == Membership::Active => Some(ChangeOutcome::Cancelled),
        0 => Some(ChangeOutcome::Done),
        led if led == node.pinned_leaderships.len() => {
            Some(ChangeOutcome::LeadershipsPinned(node.pinned_leaderships.clone()))
        }
        _ => None,
    }
}

/// The progress of one plan, or of all moves if there is none.
struct Watch<'a> {
    plan: Option<&'a ChangePlan>,
    /// The last known size of each move, by Raft group. A move that has ended is no longer listed.
    sizes: BTreeMap<u64, u64>,
    progress: ChangeProgress,
}

impl<'a> Watch<'a> {
    fn new(plan: Option<&'a ChangePlan>) -> Self {
        let mut sizes = BTreeMap::new();
        sizes.extend(
            plan.into_iter().flat_map(|plan| plan.moves.iter().chain(&plan.running)).map(|it| (it.group, it.bytes)),
        );
        let progress =
            ChangeProgress { moves: sizes.len(), bytes: plan.map_or(0, ChangePlan::bytes), ..Default::default() };
        Self { plan, sizes, progress }
    }

    fn update(&mut self, list: MoveList) {
        let change = self.plan.map(|plan| &plan.change);
        let is_subject = |node: &ClusterMember| match change {
            Some(ClusterChange::Drain(id) | ClusterChange::Remove(id)) => node.node == *id,
            Some(_) => false,
            None => node.membership == Membership::Removing,
        };
        // The controller adds moves of its own to a removal: those of the coordinators, for example.
        let leaves = |it: &ReplicaMove, node: NodeId| it.removing().any(|other| other == node);
        let is_watched = |it: &ReplicaMove| match change {
            Some(ClusterChange::Remove(node)) if leaves(it, *node) => true,
            Some(_) => self.sizes.contains_key(&it.group),
            None => true,
        };
        let running: Vec<_> = list.moves.into_iter().filter(is_watched).collect();

        let mut bytes_left = 0;
        for it in &running {
            let size = self.sizes.entry(it.group).or_default();
            // A move has no size until its leader has measured it.
            if it.bytes > 0 {
                *size = it.bytes;
            }
            bytes_left += size.saturating_sub(it.bytes_copied);
        }

        let bytes = self.sizes.values().sum::<u64>();
        self.progress = ChangeProgress {
            running,
            moves: self.sizes.len(),
            bytes_copied: bytes - bytes_left,
            bytes,
            node: list.nodes.into_iter().find(is_subject),
            error: None,
        };
    }
}

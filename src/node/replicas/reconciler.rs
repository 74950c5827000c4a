//! The task that opens, creates and removes this node's replicas according to the metadata.
//!
//! **Invariant:** the node ignores a metadata snapshot older than one it has acted on: it stores a version durably
//! before acting on it. (After a restart the snapshot is at first as old as the last checkpoint.) It also ignores a
//! snapshot that lists another directory for this node: the replicas named there were created in that directory, and
//! are lost.

use super::{RETRY_DELAY, ReplicaManager, SECURITY_SEEN_KEY};
use crate::{error::NodeError, recovery::set_aside};
use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    stream::{self, StreamExt as _},
};
use highwater_broker::controller::{
    self, COMMAND_TIMEOUT,
    machine::{Command, GroupPurpose, Metadata, ReplicaFaulty},
    reconcile::{self, InitialMembership, ReconcileStep},
};
use highwater_protocol::{clock, types::NodeId};
use highwater_raft::{GroupId, ReplicaId, log::Health};
use highwater_util::Bug;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

const SEEN_METADATA_VERSION_KEY: &str = "metadata-seen";
/// The interval at which replicas are compared with the metadata even without a known change.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(60);
/// Number of replicas that are opened or created concurrently, so that their writes share flushes.
const CONCURRENT_OPENS_MAX: usize = 32;
/// Number of replicas removed concurrently before the metadata is checked again, so that new replicas do not wait for
/// removals.
const CONCURRENT_REMOVALS_MAX: usize = 32;

impl ReplicaManager {
    /// Reconciles the local replicas with the metadata for as long as the node runs.
    pub(crate) async fn run_reconciler(self) -> Result<(), NodeError> {
        let mut changed = self.0.controller.watch_metadata_version();
        // The metadata that the replicas match, and the time of the next comparison of all of them.
        let mut matched: Option<(Arc<Metadata>, Instant)> = None;
        loop {
            changed.mark_unchanged();
            let started = clock::now();
            let is_requested = self.0.reconcile_needed.notified().now_or_never().is_some();
            let (earlier, due) = matched.take().filter(|(_, due)| !is_requested && started < *due).unzip();
            let result = self.reconcile_once(earlier.as_deref()).await;
            let now = clock::now();
            let reached = result.as_ref().ok().cloned().flatten().filter(|_| self.has_no_failed_replicas());
            let result = result.map(drop);

            // A replica whose back-off ended during the step was not part of that step.
            let checked_at = if Bug::PauseForgotten.is_injected() { now } else { started };
            let next_run = match result {
                // Damage is reported repeatedly, until the controller replaces the replica.
                Ok(()) if !self.lock_restart_tracker().damaged.is_empty() => now + COMMAND_TIMEOUT,
                Ok(()) => {
                    self.lock_restart_tracker().next_reopen_time_after(checked_at).unwrap_or(now + RECONCILE_INTERVAL)
                }
                Err(NodeError::Storage(error)) => return Err(NodeError::Storage(error)),
                Err(error) => {
                    tracing::warn!(%error, "failed to reconcile replicas with the metadata; retrying");
                    now + RETRY_DELAY
                }
            };

            let next_run = due.map_or(next_run, |due| due.min(next_run));
            matched = reached.map(|metadata| (metadata, next_run));
            tokio::select! {
                biased;
                gone = changed.changed() => if gone.is_err() { return Ok(()) },
                () = self.0.reconcile_needed.notified() => matched = None,
                () = tokio::time::sleep_until(next_run) => {}
            }
        }
    }

    /// If the replicas match `earlier`, and Raft groups were only added since, looks at those alone. Returns the
    /// metadata that it has acted on.
    async fn reconcile_once(&self, earlier: Option<&Metadata>) -> Result<Option<Arc<Metadata>>, NodeError> {
        let _guard = self.0.change_lock.lock().await;
        self.reopen_controller_replica().await?;

        let metadata = self.0.controller.metadata();
        let directory = &self.0.directory;
        if !metadata.security.is_unused() && directory.metadata(SECURITY_SEEN_KEY).is_none() {
            directory.set_metadata(SECURITY_SEEN_KEY, Bytes::from_static(&[1])).await.map_err(NodeError::Storage)?;
        }

        let seen_version = directory.metadata(SEEN_METADATA_VERSION_KEY);
        let seen_version = seen_version.and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
        let has_this_directory = |node: &controller::machine::Node| node.directory == Some(directory.id());
        if seen_version.is_some_and(|seen_version| metadata.version < seen_version)
            || !metadata.nodes.get(&self.0.controller.node()).is_some_and(has_this_directory)
        {
            return Ok(None);
        }

        let added =
            earlier.filter(|_| self.has_no_failed_replicas()).and_then(|it| metadata.with_groups_added_since(it));
        let added = added.filter(|added| added.groups.keys().all(|group| directory.group(*group).is_none()));
        let (mut open, mut on_disk) = (BTreeMap::new(), BTreeMap::new());
        if added.is_none() {
            self.follow_deletions(&metadata).await;
            open.extend(self.0.hosted.lock().iter().map(|(group, hosted)| (*group, hosted.replica)));
            let stored = directory.groups().into_iter();
            on_disk.extend(stored.map(|(group, replica, health)| (group, (replica, health))));
        }
        // The stored replica of a group that is not open is compared too, so that it is removed when the metadata drops
        // it.
        let mut local_replicas = open.clone();
        for (group, (replica, _)) in &on_disk {
            local_replicas.entry(*group).or_insert(*replica);
        }

        let steps = reconcile::plan(added.as_ref().unwrap_or(&metadata), self.0.controller.node(), &local_replicas);
        let reopen = reconcile::plan(added.as_ref().unwrap_or(&metadata), self.0.controller.node(), &open);
        self.0.host.set_loaded_replicas_max(self.0.replica_memory.loaded_max(self.hosted_count() + reopen.len()));
        if steps.is_empty() && reopen.is_empty() {
            self.lock_restart_tracker().awaiting_repair.clear();
            return Ok(Some(metadata));
        }

        if seen_version != Some(metadata.version) {
            let version = Bytes::copy_from_slice(&metadata.version.to_be_bytes());
            directory.set_metadata(SEEN_METADATA_VERSION_KEY, version).await.map_err(NodeError::Storage)?;
        }

        // Removals can wait until the end, except that a replaced replica must be gone before its successor is created.
        let opened = reopen.iter().filter_map(|step| match step {
            ReconcileStep::Open { group, .. } => Some(*group),
            ReconcileStep::Remove { .. } => None,
        });
        let opened: BTreeSet<_> = opened.collect();
        let removed = steps.iter().filter_map(|step| match step {
            ReconcileStep::Remove { group } => Some(*group),
            ReconcileStep::Open { .. } => None,
        });
        let (replaced, deleted): (Vec<_>, Vec<_>) = removed.partition(|group| opened.contains(group));
        self.remove(&replaced).await?;

        let known_damaged = std::mem::take(&mut self.lock_restart_tracker().damaged);
        let in_backoff = self.groups_in_backoff();
        let mut waiting = BTreeSet::new();
        let mut starts = Vec::new();
        for step in reopen {
            let ReconcileStep::Open { group, replica, purpose, initial } = step else { continue };
            // The snapshot may come from a controller replica that is gone. Creating that one again would bring it back
            // empty, under an id that has already voted.
            if group == controller::CONTROLLER_GROUP && !replaced.contains(&group) {
                waiting.extend(self.awaits_repair(group).then_some(group));
                continue;
            }

            // A repair is about to restart the group from this replica.
            if directory.quarantined(group).is_some_and(|log| log.replica() == replica) {
                continue;
            }
            if let Some((_, reason)) =
                known_damaged.get(&group).filter(|(damaged_replica, _)| *damaged_replica == replica)
            {
                self.report_damage(group, replica, reason);
                continue;
            }
            let health = on_disk.get(&group).filter(|(stored, _)| *stored == replica).map(|(_, health)| health);
            if let Some(Health::Faulty(reason)) = health
                && !open.contains_key(&group)
            {
                self.report_damage(group, replica, reason);
                continue;
            }

            if in_backoff.contains(&group) || self.lock_restart_tracker().closing.contains(&group) {
                continue;
            }
            if self.awaits_repair(group) && self.fault_reason(group).is_none() && self.needs_damaged_entries(group) {
                waiting.insert(group);
                continue;
            }

            starts.push((group, replica, purpose, initial));
        }

        let start = |(group, replica, purpose, initial)| async move {
            let Err(error) = self.start_replica(group, replica, purpose, initial).await else { return Ok(None) };
            match self.fault_reason(group) {
                Some(reason) => self.report_damage(group, replica, &reason),
                None if self.needs_damaged_entries(group) => {
                    tracing::warn!(raft_group = %self.name_of(group), %error, "replica is waiting for the repair of damaged entries");
                    return Ok(Some(group));
                }
                None => return Err(self.record_open_failure(group, error)),
            }
            Ok(None)
        };

        // A replica that cannot be opened does not keep the others from opening.
        let outcomes: Vec<_> = stream::iter(starts).map(start).buffered(CONCURRENT_OPENS_MAX).collect().await;
        let mut result = Ok(());
        for outcome in outcomes {
            match outcome {
                Ok(awaiting_repair) => waiting.extend(awaiting_repair),
                Err(error) => result = Err(error),
            }
        }
        self.lock_restart_tracker().awaiting_repair = waiting;

        self.remove(&deleted[..deleted.len().min(CONCURRENT_REMOVALS_MAX)]).await?;
        if deleted.len() > CONCURRENT_REMOVALS_MAX {
            self.0.reconcile_needed.notify_one();
        }
        // Replicas are opened by the newest metadata, in which their topic may be deleted or undeleted.
        let is_current = self.0.controller.with_metadata(|newest| newest.deleted == metadata.deleted);
        result.map(|()| is_current.then_some(metadata))
    }

    /// Closes the replicas of newly deleted topics, which ends their fetches and leases; they are then opened without
    /// serving clients. Those of undeleted topics serve again at once.
    async fn follow_deletions(&self, metadata: &Metadata) {
        let mut deleted = Vec::new();
        let mut undeleted = Vec::new();
        for (group, hosted) in self.0.hosted.lock().iter_mut() {
            let Some(handle) = &hosted.handle else { continue };
            let topic = handle.partition().topic;
            if !hosted.is_deleted && metadata.is_recoverable(topic) {
                deleted.push((*group, hosted.replica, handle.clone()));
            } else if hosted.is_deleted
                && let Some(topic) = metadata.topic(topic)
            {
                hosted.is_deleted = false;
                handle.limit_segments(topic.settings.compaction());
                self.0.partitions.insert(handle.clone());
                undeleted.push(hosted.raft.log());
            }
        }

        undeleted.iter().for_each(|log| log.set_name(self.name_of(log.id())));
        if !undeleted.is_empty() {
            self.0.controller.leaders().notify_subscribers();
        }
        let close = |(group, replica, handle)| {
            // The reopened replica must not publish lower watermarks while it replays its log.
            self.lock_restart_tracker().keep_failed_replica_handle(group, replica, handle);
            self.close(group)
        };
        stream::iter(deleted).for_each_concurrent(CONCURRENT_OPENS_MAX, close).await;
    }

    async fn start_replica(
        &self,
        group: GroupId,
        replica: ReplicaId,
        purpose: GroupPurpose,
        initial: Option<InitialMembership>,
    ) -> Result<(), NodeError> {
        let initial = initial.filter(|_| group != controller::CONTROLLER_GROUP);
        let initialized = match &initial {
            Some(initial) => self.write_initial_membership(group, replica, &initial.voters).await?,
            None => false,
        };
        let raft = self.open(group, replica, purpose).await?;
        if initialized && initial.is_some_and(|initial| initial.starts_election) {
            raft.campaign_first();
        }
        Ok(())
    }

    /// Writes the group's first membership into the log of a replica that is not open yet, if that log is empty.
    /// Returns whether it wrote.
    pub(crate) async fn write_initial_membership(
        &self,
        group: GroupId,
        replica: ReplicaId,
        voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Result<bool, NodeError> {
        let voters = voters.iter().map(|(replica, node)| (*replica, (*node).into())).collect();
        self.0.host.bootstrap(group, replica, &voters).await.map_err(NodeError::Replica)
    }

    /// Closes replicas, and deletes their data. The caller holds the lock for changes.
    pub(crate) async fn remove(&self, groups: &[GroupId]) -> Result<(), NodeError> {
        let remove_one = |group: GroupId| async move {
            tracing::info!(raft_group = %self.name_of(group), "removing replica");
            self.close(group).await;
            set_aside::keep_if_discarded(&self.0.directory, &self.0.controller, group, &self.name_of(group)).await;
            // A Raft group that has only moved away still has its leader.
            if !self.0.controller.metadata().groups.contains_key(&group) {
                self.0.controller.leaders().remove(group);
            }
            self.0.host.remove(group).await.map_err(NodeError::Storage)?;
            self.lock_restart_tracker().forget(group);
            Ok(())
        };
        futures_util::future::try_join_all(groups.iter().copied().map(remove_one)).await.map(drop)
    }

    /// Reports to the controller that a closed replica is damaged, so that the controller plans a replacement.
    fn report_damage(&self, group: GroupId, replica: ReplicaId, reason: &str) {
        self.lock_restart_tracker().mark_replica_damaged(group, replica, reason.to_owned());
        tracing::error!(
            raft_group = %self.name_of(group),
            replica = replica.0,
            reason = reason,
            "replica is damaged; requesting a replacement"
        );
        let controller = self.0.controller.clone();
        let name = self.name_of(group);
        self.0.env.spawn(async move {
            let faulty = Command::ReplicaFaulty(ReplicaFaulty { group, replica });
            if let Err(error) = controller.execute(faulty, COMMAND_TIMEOUT).await {
                tracing::warn!(%error, raft_group = %name, "failed to report damaged replica to the controller");
            }
        });
    }
}

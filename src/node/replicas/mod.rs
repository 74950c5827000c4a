//! The replicas of this node, and their failures. The [`reconciler`] decides which there are. A *group* is a Raft
//! group; a replica's *successor* is the new replica, with another id, that replaces it on this node.
//!
//! **Invariant:** the task that removes the controller's replica also creates its successor, which is opened whatever
//! the snapshot says.
//! **Invariant:** a replica is opened again only after its previous actor has stopped. A late turn of that actor would
//! publish older state than the new one.

mod reconciler;

use super::{error::NodeError, recovery::set_aside, restart_backoff::RestartTracker, sweep::Sweep};
use highwater_broker::{
    consumer_group::Groups,
    controller::{self, Controller, machine::GroupPurpose},
    partition::{Handle, PartitionContext, Partitions, machine as partition_machine},
    queue::machine::REWRITE_SCHEDULED,
    quota::ReplicaMemory,
    replica::{ReplicaHandle, ReplicaIdentity},
    runtime::{Arbiters, Env},
};
use highwater_protocol::{api::raft_group_name, clock, types::NodeId};
use highwater_raft::{
    GroupId, Payload, ReplicaId,
    group::{Group, RaftHost},
    log::{self, Directory},
    transport::detector::PeerLiveness,
};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Notify, mpsc, oneshot};

/// Key whose presence says that the cluster has users, ACLs or quotas. After a start, the controller's replica has only
/// its last checkpoint, which may be older than all of them.
const SECURITY_SEEN_KEY: &str = "security-seen";
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A replica that is open and running on this node.
#[derive(Clone)]
pub(super) struct HostedReplica {
    pub(super) replica: ReplicaId,
    pub(super) raft: Group,
    pub(super) handle: Option<Handle>,
    pub(super) replica_handle: ReplicaHandle,
    /// Whether the replica's topic is deleted, and in its grace period.
    pub(super) is_deleted: bool,
    purpose: GroupPurpose,
}

impl HostedReplica {
    pub(super) fn is_leading(&self) -> bool {
        self.raft.role().borrow().leading
    }

    /// Gives up leadership at once, without a successor and without using the disk: the replica's clients are told to find
    /// another leader, and the other voters elect one. Does nothing unless the replica leads and there are other voters.
    pub(super) fn resign(&self) {
        let role = self.raft.role();
        let role = role.borrow();
        if role.leading && role.members.iter().any(|(id, member)| member.voter && *id != self.replica) {
            self.replica_handle.resign(role.term);
            self.raft.resign(role.term);
        }
    }
}

/// The report that a replica has failed, with the reason.
pub(super) struct FailedReplica {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) reason: String,
}

/// The manager that opens, closes and replaces this node's replicas. Clones share the same state.
#[derive(Clone)]
pub(super) struct ReplicaManager(Arc<ManagerState>);

struct ManagerState {
    env: Env,
    arbiters: Arbiters,
    host: RaftHost,
    directory: Directory,
    controller: Controller,
    groups: Groups,
    partitions: Partitions,
    context: PartitionContext,
    replica_memory: ReplicaMemory,
    hosted: Mutex<BTreeMap<GroupId, HostedReplica>>,
    /// Replicas being opened, each with any failure reported meanwhile. When both locks are needed, this one is taken
    /// before `hosted`.
    opening: Mutex<BTreeMap<GroupId, Option<FailedReplica>>>,
    failures: mpsc::UnboundedSender<FailedReplica>,
    restarts: Mutex<RestartTracker>,
    /// Signals that a replica needs opening although the metadata has not changed.
    reconcile_needed: Notify,
    /// Held while replicas are created or removed, so that the disk cannot change between comparing and acting.
    change_lock: tokio::sync::Mutex<()>,
}

impl ReplicaManager {
    /// Creates a manager without replicas. The receiver yields failures of single replicas, at most one per replica.
    pub(super) fn new(
        (env, arbiters): (Env, Arbiters),
        (host, directory): (RaftHost, Directory),
        controller: Controller,
        groups: Groups,
        (partitions, context): (Partitions, PartitionContext),
        replica_memory: ReplicaMemory,
    ) -> (Self, mpsc::UnboundedReceiver<FailedReplica>) {
        if directory.metadata(SECURITY_SEEN_KEY).is_some() {
            controller.expect_security();
        }

        let (failures, failure_receiver) = mpsc::unbounded_channel();
        let state = ManagerState {
            env,
            arbiters,
            host,
            directory,
            controller,
            groups,
            partitions,
            context,
            replica_memory,
            hosted: Mutex::default(),
            opening: Mutex::default(),
            failures,
            restarts: Mutex::default(),
            reconcile_needed: Notify::new(),
            change_lock: tokio::sync::Mutex::default(),
        };
        (Self(Arc::new(state)), failure_receiver)
    }

    /// Returns the liveness of the other nodes. A restart shows as a changed value even if no outage was noticed.
    pub(super) fn liveness_snapshot(&self) -> BTreeMap<NodeId, PeerLiveness> {
        let liveness = self.0.host.liveness().borrow().clone();
        liveness.into_iter().map(|(node, peer)| (node.into(), peer)).collect()
    }

    /// Returns the handles of this node's partition replicas.
    pub(super) fn partitions(&self) -> &Partitions {
        &self.0.partitions
    }

    /// Returns the host of this node's Raft groups.
    pub(super) fn host(&self) -> &RaftHost {
        &self.0.host
    }

    /// Returns the node's metrics.
    pub(super) fn metrics(&self) -> &highwater_broker::metrics::Metrics {
        &self.0.context.metrics
    }

    /// The coordinators of consumer groups.
    pub(super) fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Returns a copy of all replicas that are running here. Frequent checks use [`Self::sweep`] instead.
    pub(super) fn hosted_replicas(&self) -> BTreeMap<GroupId, HostedReplica> {
        self.0.hosted.lock().clone()
    }

    pub(super) fn hosted_replica(&self, group: GroupId) -> Option<HostedReplica> {
        self.0.hosted.lock().get(&group).cloned()
    }

    pub(super) fn hosted_count(&self) -> usize {
        self.0.hosted.lock().len()
    }

    pub(super) fn is_hosted(&self, group: GroupId) -> bool {
        self.0.hosted.lock().contains_key(&group)
    }

    /// Returns the replicas for the next round of a periodic check that pass `needs_check`, with all those of the Raft
    /// groups in `urgent`. `needs_check` runs under a lock, and must not use this manager.
    pub(super) fn sweep(
        &self,
        sweep: &mut Sweep,
        urgent: impl IntoIterator<Item = GroupId>,
        needs_check: impl Fn(&HostedReplica) -> bool,
    ) -> BTreeMap<GroupId, HostedReplica> {
        let loaded = self.0.host.loaded_groups();
        sweep.select(&self.0.hosted.lock(), &loaded, urgent, needs_check)
    }

    fn lock_restart_tracker(&self) -> MutexGuard<'_, RestartTracker> {
        self.0.restarts.lock()
    }

    /// The groups whose local replica failed more than once and stays closed for now.
    pub(super) fn groups_in_backoff(&self) -> BTreeSet<GroupId> {
        self.lock_restart_tracker().groups_in_backoff(clock::now())
    }

    /// The groups whose replica here is damaged and not replaced yet.
    pub(super) fn damaged_groups(&self) -> BTreeSet<GroupId> {
        self.lock_restart_tracker().damaged.keys().copied().collect()
    }

    /// Returns the logs of running replicas and of those waiting for a segment's repair.
    pub(super) fn logs(&self) -> BTreeMap<GroupId, log::Group> {
        let waiting = self.lock_restart_tracker().awaiting_repair.clone();
        let closed = waiting.into_iter().filter_map(|group| Some((group, self.0.directory.group(group)?)));
        let open: Vec<_> = self.0.hosted.lock().iter().map(|(group, hosted)| (*group, hosted.raft.log())).collect();
        closed.chain(open).collect()
    }

    /// Whether a replica cannot be opened until its damaged segment is repaired.
    pub(super) fn awaits_repair(&self, group: GroupId) -> bool {
        self.lock_restart_tracker().awaiting_repair.contains(&group)
    }

    /// Makes the manager retry opening replicas, after a damaged log was repaired or marked faulty.
    pub(super) fn request_reconcile(&self) {
        self.0.reconcile_needed.notify_one();
    }

    /// Returns the name of a group for log messages, such as `orders/2`.
    pub(super) fn name_of(&self, group: GroupId) -> String {
        let metadata = self.0.controller.metadata();
        let name = match metadata.groups.get(&group).map(|placement| placement.purpose) {
            Some(GroupPurpose::Partition(partition)) => metadata
                .label_of(partition.topic)
                .map(|topic| raft_group_name(group.0, Some(&topic), partition.partition)),
            None if group != controller::CONTROLLER_GROUP => None,
            _ => Some(raft_group_name(group.0, None, 0)),
        };
        // The log remembers the name of a deleted topic.
        name.or_else(|| Some(self.0.directory.group(group)?.name())).unwrap_or_else(|| group.to_string())
    }

    /// Whether no replica is damaged, closing, or waiting to be opened again.
    fn has_no_failed_replicas(&self) -> bool {
        let restarts = self.lock_restart_tracker();
        let is_open = restarts.closing.is_empty() && restarts.groups_in_backoff(clock::now()).is_empty();
        is_open && restarts.damaged.is_empty() && restarts.awaiting_repair.is_empty()
    }

    /// Whether a replica cannot open without entries that are damaged.
    fn needs_damaged_entries(&self, group: GroupId) -> bool {
        self.0.directory.group(group).is_some_and(|log| log.has_damage_after_checkpoint())
    }

    /// Reports a replica's failure, which [`ReplicaManager::handle_failure`] then handles.
    pub(super) fn report_failure(&self, failed_replica: FailedReplica) {
        let _ = self.0.failures.send(failed_replica);
    }

    /// Returns the reason if a group's local replica, open or closed, is faulty: damaged beyond repair, so that it must
    /// be replaced.
    pub(super) fn fault_reason(&self, group: GroupId) -> Option<String> {
        self.0.directory.group(group).and_then(|log| log.fault())
    }

    /// Opens a replica and starts its actor, creating the replica if it is not on disk.
    pub(super) async fn open(
        &self,
        group: GroupId,
        replica: ReplicaId,
        purpose: GroupPurpose,
    ) -> Result<Group, NodeError> {
        let state = self.0.clone();
        let name = self.name_of(group);
        let is_deleted = state.controller.with_metadata(|metadata| metadata.is_deleted(purpose));
        let open = move || async move {
            let failures = state.failures.clone();
            let on_failed = Rc::new(move |reason| drop(failures.send(FailedReplica { group, replica, reason })));
            let identity = ReplicaIdentity { group, replica, leaders: state.controller.leaders().clone(), on_failed };
            let (replica_handle, handle) = match purpose {
                GroupPurpose::Controller => (state.controller.start_replica(&state.env, identity), None),
                GroupPurpose::Coordinator => (state.groups.start_replica(&state.env, identity), None),
                GroupPurpose::Partition(partition) => {
                    let served = state.restarts.lock().served_watermarks(group, replica);
                    let (handle, replica_handle) = Handle::start(&state.context, partition, replica, identity, served);
                    (replica_handle, Some(handle))
                }
            };

            match state.host.open(group, replica, replica_handle.event_queue()).await {
                Ok(raft) => {
                    raft.log().set_name(name);
                    if let Some(handle) = &handle {
                        raft.reject_records_when_full(holds_records);
                        raft.allow_lazy_commits();
                        handle.set_raft_group(raft.clone());
                        let topic = handle.partition().topic;
                        handle.limit_segments(
                            state.controller.with_metadata(|it| it.topic(topic)?.settings.compaction()),
                        );
                        match is_deleted {
                            true => state.partitions.insert_deleted(handle.clone()),
                            false => state.partitions.insert(handle.clone()),
                        }
                    } else {
                        raft.keep_loaded();
                    }
                    replica_handle.set_consensus(Arc::new(raft.clone()));
                    Ok(HostedReplica { replica, raft, handle, purpose, replica_handle, is_deleted })
                }
                Err(error) => {
                    replica_handle.close();
                    replica_handle.stopped().await;
                    Err(error)
                }
            }
        };

        let arbiter = self.0.arbiters.index_for(group.0);
        self.0.opening.lock().insert(group, None);
        let opened = self.0.arbiters.run(&self.0.env, arbiter, open).await;
        let mut opening = self.0.opening.lock();
        let failed_replica = opening.remove(&group).flatten();

        let opened = opened.map_err(|e| NodeError::Threads(e.to_string()))?;
        let hosted = opened.map_err(NodeError::Replica)?;
        let raft = hosted.raft.clone();
        self.0.hosted.lock().insert(group, hosted);
        failed_replica.into_iter().for_each(|failed_replica| self.report_failure(failed_replica));
        Ok(raft)
    }

    /// Opens the controller's replica at the node's start, after the repair of any damaged entries that it needs.
    pub(super) async fn open_controller_replica(&self, replica: ReplicaId) -> Result<Group, NodeError> {
        let group = controller::CONTROLLER_GROUP;
        let must_wait = || self.needs_damaged_entries(group) && self.fault_reason(group).is_none();
        loop {
            match self.open(group, replica, GroupPurpose::Controller).await {
                Err(error) if must_wait() => {
                    tracing::warn!(%error, "the controller's replica is waiting for damaged entries from a peer");
                }
                other => return other,
            }
            self.lock_restart_tracker().awaiting_repair.insert(group);
            while must_wait() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            // A repair may still be writing to the log.
            drop(self.lock_changes().await);
            self.lock_restart_tracker().awaiting_repair.remove(&group);
        }
    }

    /// Stops the replica's actor and its Raft instance; the data stay on disk.
    pub(super) async fn close(&self, group: GroupId) {
        let hosted = self.0.hosted.lock().remove(&group);
        let Some(hosted) = hosted else { return };
        match (hosted.purpose, &hosted.handle) {
            (GroupPurpose::Partition(partition), _) => self.0.partitions.remove(partition),
            (GroupPurpose::Coordinator, _) => self.0.groups.remove_replica(group),
            (GroupPurpose::Controller, _) => {}
        }

        self.lock_restart_tracker().closing.insert(group);
        // A leader stops serving first. A follower may still get entries, and Raft fails if no actor applies them.
        if hosted.raft.role().borrow().leading {
            hosted.replica_handle.close();
        }
        // A separate task does the closing: the caller may be cancelled, and a half-closed replica could never be
        // opened again.
        let this = self.clone();
        let (done, closed) = oneshot::channel::<()>();
        let log_filter = crate::log_filter::LogFilter::current();
        self.0.env.spawn(async move {
            log_filter.scope(hosted.raft.close()).await;
            hosted.replica_handle.close();
            hosted.replica_handle.stopped().await;
            this.lock_restart_tracker().closing.remove(&group);
            this.0.reconcile_needed.notify_one();
            drop(done);
        });
        let _ = closed.await;
    }

    /// Handles a replica's failure: the replica is closed, so that the others can elect a leader, and the node
    /// continues. A damaged replica is replaced; one that needs a damaged segment waits for the repair; any other is
    /// reopened, after a delay if it failed before.
    pub(super) async fn handle_failure(&self, FailedReplica { group, replica, reason }: FailedReplica) {
        let hosted = {
            let mut opening = self.0.opening.lock();
            if let Some(failed_replica) = opening.get_mut(&group) {
                failed_replica.get_or_insert(FailedReplica { group, replica, reason });
                return;
            }
            // A failure report for a replica that is gone does not apply to its successor.
            self.hosted_replica(group).filter(|hosted| hosted.replica == replica)
        };
        let Some(hosted) = hosted else { return };

        {
            let mut restarts = self.lock_restart_tracker();
            if let Some(reason) = self.fault_reason(group) {
                restarts.damaged.insert(group, (replica, reason));
            } else {
                if let Some(handle) = hosted.handle {
                    restarts.keep_failed_replica_handle(group, replica, handle);
                }
                if self.needs_damaged_entries(group) {
                    restarts.awaiting_repair.insert(group);
                    tracing::warn!(
                        raft_group = %self.name_of(group),
                        reason = reason,
                        "replica cannot reopen because entries that it needs are damaged; waiting for repair"
                    );
                } else {
                    let delay = restarts.record_failure(group, clock::now());
                    highwater_raft::observe::replica_failed(group, delay);
                    tracing::error!(raft_group = %self.name_of(group), reason = reason, delay = ?delay, "replica failed; reopening it");
                }
            }
        }

        self.close(group).await;
        self.0.reconcile_needed.notify_one();
    }

    /// Reopens the controller's replica without consulting the metadata, because the metadata comes from that replica.
    async fn reopen_controller_replica(&self) -> Result<(), NodeError> {
        let group = controller::CONTROLLER_GROUP;
        let must_stay_closed =
            self.groups_in_backoff().contains(&group) || self.awaits_repair(group) && self.needs_damaged_entries(group);
        if must_stay_closed || self.is_hosted(group) || self.lock_restart_tracker().closing.contains(&group) {
            return Ok(());
        }

        let Some(log) = self.0.directory.group(group).filter(|log| log.fault().is_none()) else { return Ok(()) };
        let replica = log.replica();
        let Err(error) = self.open(group, replica, GroupPurpose::Controller).await else { return Ok(()) };
        match self.fault_reason(group) {
            Some(reason) => self.report_failure(FailedReplica { group, replica, reason }),
            None if self.needs_damaged_entries(group) => {
                self.lock_restart_tracker().awaiting_repair.insert(group);
            }
            None => return Err(self.record_open_failure(group, error)),
        }
        Ok(())
    }

    /// Starts the back-off of a replica that failed to open; retrying without a delay would starve the node's other
    /// work.
    fn record_open_failure(&self, group: GroupId, error: NodeError) -> NodeError {
        let delay = self.lock_restart_tracker().record_failure(group, clock::now());
        highwater_raft::observe::replica_failed(group, delay);
        tracing::error!(raft_group = %self.name_of(group), %error, delay = ?delay, "failed to open replica; retrying");
        error
    }

    /// Keeps replicas from being created, opened or removed until the guard is dropped.
    pub(super) async fn lock_changes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.change_lock.lock().await
    }

    /// Replaces an older local replica with `successor`, deleting the old data.
    pub(super) async fn replace(
        &self,
        group: GroupId,
        successor: ReplicaId,
        purpose: GroupPurpose,
    ) -> Result<Group, NodeError> {
        let _guard = self.0.change_lock.lock().await;
        if let Some(hosted) = self.hosted_replica(group).filter(|hosted| hosted.replica >= successor) {
            return Ok(hosted.raft);
        }
        self.close(group).await;
        if self.0.directory.group(group).is_none_or(|log| log.replica() != successor) {
            set_aside::keep_if_discarded(&self.0.directory, &self.0.controller, group, &self.name_of(group)).await;
            self.0.host.remove(group).await.map_err(NodeError::Storage)?;
        }
        self.open(group, successor, purpose).await
    }
}

/// Whether an entry of a partition's log appends records.
fn holds_records(entry: &Payload) -> bool {
    use partition_machine::{COMPACTED_CHUNK, RESTORE_BATCH, is_produce};
    let appends = |kind| is_produce(kind) || matches!(kind, RESTORE_BATCH | REWRITE_SCHEDULED | COMPACTED_CHUNK);
    highwater_raft::machine::decode(entry)
        .is_ok_and(|(_, commands)| commands.iter().any(|command| appends(command.kind)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_replica_rejects_restored_batches_but_accepts_deletions() {
        let is_rejected = |command| holds_records(&highwater_raft::machine::encode(1, 1, 0, &[command]));
        assert!(is_rejected(partition_machine::restore_batch("batch".into())));
        assert!(!is_rejected(partition_machine::Trim { offset: 1 }.command()));
    }
}

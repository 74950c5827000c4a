//! The replicas of this node, which are opened, created and removed according to the metadata. A *group* is a Raft
//! group; a replica's *successor* is the new replica, with another id, that replaces it on this node.
//!
//! **Invariant:** the node ignores a metadata snapshot older than one it has acted on: it stores a version durably
//! before acting on it. (After a restart the snapshot is at first as old as the last checkpoint.) It also ignores a
//! snapshot that lists another directory for this node: the replicas named there were created in that directory, and
//! are lost.
//! **Invariant:** the task that removes the controller's replica also creates its successor, which is opened whatever
//! the snapshot says.

use super::{error::NodeError, restart_backoff::Restarts};
use crate::{
    clock,
    consumer_group::Groups,
    controller::{
        self, Controller,
        machine::{Command, Purpose, ReplicaFaulty},
        reconcile::{self, InitialMembership, Step},
    },
    partition::{Handle, PartitionContext, Partitions},
    replica::{ReplicaHandle, ReplicaIdentity},
    runtime::{Arbiters, Env},
    types::NodeId,
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use highwater_raft::{
    GroupId, ReplicaId,
    group::{Group, RaftHost},
    log::{self, Directory, Health},
    transport::detector::Life,
};
use highwater_util::Bug;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Notify, mpsc, oneshot, watch};

const SEEN: &str = "metadata-seen";
const EXECUTE: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_millis(500);
/// The interval at which replicas are compared with the metadata even without a known change.
const LOOK_ANYWAY: Duration = Duration::from_secs(60);
/// Number of replicas that are opened or created concurrently, so that their writes share flushes.
const OPENED_AT_ONCE: usize = 32;
/// Number of replicas removed concurrently before the metadata is checked again, so that new replicas do not wait for
/// removals.
const REMOVED_AT_ONCE: usize = 32;

/// A replica that is open and running on this node.
#[derive(Clone)]
pub(super) struct Hosted {
    pub(super) replica: ReplicaId,
    pub(super) raft: Group,
    pub(super) handle: Option<Handle>,
    pub(super) replica_handle: ReplicaHandle,
    purpose: Purpose,
}

/// The report that a replica has failed, with the reason.
pub(super) struct FailedReplica {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) why: String,
}

/// The manager that opens, closes and replaces this node's replicas. Clones share the same state.
#[derive(Clone)]
pub(super) struct ReplicaManager(Arc<Shared>);

struct Shared {
    env: Env,
    arbiters: Arbiters,
    host: RaftHost,
    directory: Directory,
    controller: Controller,
    groups: Groups,
    partitions: Partitions,
    context: PartitionContext,
    hosted: Mutex<BTreeMap<GroupId, Hosted>>,
    /// Replicas being opened, each with any failure reported meanwhile. When both locks are needed, this one is taken
    /// before `hosted`.
    opening: Mutex<BTreeMap<GroupId, Option<FailedReplica>>>,
    failures: mpsc::UnboundedSender<FailedReplica>,
    restarts: Mutex<Restarts>,
    /// Signals that a replica needs opening although the metadata has not changed.
    again: Notify,
    /// Held while replicas are created or removed, so that the disk cannot change between comparing and acting.
    changing: tokio::sync::Mutex<()>,
}

impl Shared {
    fn restarts(&self) -> MutexGuard<'_, Restarts> {
        self.restarts.lock()
    }
}

impl ReplicaManager {
    /// Creates a manager without replicas. The receiver yields failures of single replicas, at most one per replica.
    pub(super) fn new(
        (env, arbiters): (Env, Arbiters),
        (host, directory): (RaftHost, Directory),
        controller: Controller,
        groups: Groups,
        (partitions, context): (Partitions, PartitionContext),
    ) -> (Self, mpsc::UnboundedReceiver<FailedReplica>) {
        let (failures, failed) = mpsc::unbounded_channel();
        let shared = Shared {
            env,
            arbiters,
            host,
            directory,
            controller,
            groups,
            partitions,
            context,
            hosted: Mutex::default(),
            opening: Mutex::default(),
            failures,
            restarts: Mutex::default(),
            again: Notify::new(),
            changing: tokio::sync::Mutex::default(),
        };
        (Self(Arc::new(shared)), failed)
    }

    /// Returns the liveness of the other nodes. A restart shows as a changed value even if no outage was noticed.
    pub(super) fn lives(&self) -> BTreeMap<NodeId, Life> {
        let lives = self.0.host.liveness().borrow().clone();
        lives.into_iter().map(|(node, life)| (node.into(), life)).collect()
    }

    /// Returns the handles of this node's partition replicas.
    pub(super) fn partitions(&self) -> &Partitions {
        &self.0.partitions
    }

    /// The coordinators of consumer groups.
    pub(super) fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Returns the replicas that are running here.
    pub(super) fn all(&self) -> BTreeMap<GroupId, Hosted> {
        self.0.hosted.lock().clone()
    }

    fn restarts(&self) -> MutexGuard<'_, Restarts> {
        self.0.restarts()
    }

    fn opening(&self) -> MutexGuard<'_, BTreeMap<GroupId, Option<FailedReplica>>> {
        self.0.opening.lock()
    }

    /// The groups whose local replica failed more than once and stays closed for now.
    pub(super) fn failed(&self) -> BTreeSet<GroupId> {
        self.restarts().out(clock::now())
    }

    /// The groups whose replica here is damaged and not replaced yet.
    pub(super) fn damaged(&self) -> BTreeSet<GroupId> {
        self.restarts().damaged.keys().copied().collect()
    }

    /// Returns the logs of running replicas and of those waiting for a segment's repair.
    pub(super) fn logs(&self) -> BTreeMap<GroupId, log::Group> {
        let waiting = self.restarts().waiting.clone();
        let closed = waiting.into_iter().filter_map(|group| Some((group, self.0.directory.group(group)?)));
        let open = self.all().into_iter().map(|(group, hosted)| (group, hosted.raft.log()));
        closed.chain(open).collect()
    }

    /// Whether a replica cannot be opened until its damaged segment is repaired.
    pub(super) fn waits(&self, group: GroupId) -> bool {
        self.restarts().waiting.contains(&group)
    }

    /// Makes the manager retry opening replicas, after a damaged log was repaired or marked faulty.
    pub(super) fn try_again(&self) {
        self.0.again.notify_one();
    }

    fn lacks_segments(&self, group: GroupId) -> bool {
        self.0.directory.group(group).is_some_and(|log| !log.damaged().is_empty())
    }

    /// Subscribes to the liveness of the other nodes.
    pub(super) fn liveness(&self) -> watch::Receiver<BTreeMap<highwater_raft::NodeId, Life>> {
        self.0.host.liveness()
    }

    /// Reports a replica's failure, which [`ReplicaManager::handle_failure`] then handles.
    pub(super) fn has_failed(&self, failed_replica: FailedReplica) {
        let _ = self.0.failures.send(failed_replica);
    }

    /// Returns the reason if a group's local replica, open or closed, is faulty: damaged beyond repair, so that it must
    /// be replaced.
    pub(super) fn fault(&self, group: GroupId) -> Option<String> {
        self.0.directory.group(group).and_then(|log| log.fault())
    }

    /// Opens a replica and starts its actor, creating the replica if it is not on disk.
    pub(super) async fn open(&self, group: GroupId, replica: ReplicaId, purpose: Purpose) -> Result<Group, NodeError> {
        let shared = self.0.clone();
        let open = move || async move {
            let failures = shared.failures.clone();
            let on_failed = Rc::new(move |why| drop(failures.send(FailedReplica { group, replica, why })));
            let identity = ReplicaIdentity { group, replica, leaders: shared.controller.leaders().clone(), on_failed };
            let (replica_handle, handle) = match purpose {
                Purpose::Controller => (shared.controller.host(&shared.env, identity), None),
                Purpose::Coordinator => (shared.groups.host(&shared.env, identity), None),
                Purpose::Partition(partition) => {
                    let served = shared.restarts().served(group, replica);
                    let (handle, replica_handle) = Handle::host(&shared.context, partition, replica, identity, served);
                    (replica_handle, Some(handle))
                }
            };

            match shared.host.open(group, replica, replica_handle.owner()).await {
                Ok(raft) => {
                    if let Some(handle) = &handle {
                        handle.opened(raft.clone());
                        shared.partitions.insert(handle.clone());
                    }
                    replica_handle.opened(Arc::new(raft.clone()));
                    Ok(Hosted { replica, raft, handle, purpose, replica_handle })
                }
                Err(error) => {
                    replica_handle.close();
                    Err(error)
                }
            }
        };

        let arbiter = self.0.arbiters.of(group.0);
        self.opening().insert(group, None);
        let opened = self.0.arbiters.run(&self.0.env, arbiter, open).await;
        let mut opening = self.opening();
        let failed_replica = opening.remove(&group).flatten();

        let opened = opened.map_err(|e| NodeError::Threads(e.to_string()))?;
        let hosted = opened.map_err(NodeError::Replica)?;
        let raft = hosted.raft.clone();
        self.0.hosted.lock().insert(group, hosted);
        failed_replica.into_iter().for_each(|failed_replica| self.has_failed(failed_replica));
        Ok(raft)
    }

    /// Stops the replica's actor and its Raft instance; the data stay on disk.
    pub(super) async fn close(&self, group: GroupId) {
        let hosted = self.0.hosted.lock().remove(&group);
        let Some(hosted) = hosted else { return };
        match (hosted.purpose, &hosted.handle) {
            (Purpose::Partition(partition), _) => self.0.partitions.remove(partition),
            (Purpose::Coordinator, _) => self.0.groups.remove(group),
            (Purpose::Controller, _) => {}
        }

        self.restarts().closing.insert(group);
        hosted.replica_handle.close();
        // A separate task does the closing: the caller may be cancelled, and a half-closed replica could never be
        // opened again.
        let this = self.clone();
        let (done, closed) = oneshot::channel::<()>();
        self.0.env.spawn(async move {
            hosted.raft.close().await;
            this.restarts().closing.remove(&group);
            this.0.again.notify_one();
            drop(done);
        });
        let _ = closed.await;
    }

    /// Handles a replica's failure: the replica is closed, so that the others can elect a leader, and the node
    /// continues. A damaged replica is replaced; one that needs a damaged segment waits for the repair; any other is
    /// reopened, after a delay if it failed before.
    pub(super) async fn fail(&self, FailedReplica { group, replica, why }: FailedReplica) {
        let hosted = {
            let mut opening = self.opening();
            if let Some(failed_replica) = opening.get_mut(&group) {
                failed_replica.get_or_insert(FailedReplica { group, replica, why });
                return;
            }
            // A failure report for a replica that is gone does not apply to its successor.
            let Some(hosted) = self.all().remove(&group).filter(|hosted| hosted.replica == replica) else { return };
            hosted
        };

        {
            let mut restarts = self.restarts();
            if let Some(why) = self.fault(group) {
                restarts.damaged.insert(group, (replica, why));
            } else {
                if let Some(handle) = hosted.handle {
                    restarts.keep(group, replica, handle);
                }
                if self.lacks_segments(group) {
                    restarts.waiting.insert(group);
                    tracing::warn!(
                        group = group.0,
                        reason = why,
                        "replica needs a damaged segment; waiting for repair"
                    );
                } else {
                    let pause = restarts.failed(group, clock::now());
                    tracing::error!(group = group.0, reason = why, delay = ?pause, "replica failed; reopening it");
                }
            }
        }

        self.close(group).await;
        self.0.again.notify_one();
    }

    /// Reopens the controller's replica without consulting the metadata, because the metadata comes from that replica.
    async fn reopen_controller(&self) -> Result<(), NodeError> {
        let group = controller::GROUP;
        let stays_out = self.failed().contains(&group) || self.waits(group) && self.lacks_segments(group);
        if stays_out || self.all().contains_key(&group) || self.restarts().closing.contains(&group) {
            return Ok(());
        }

        let Some(log) = self.0.directory.group(group).filter(|log| log.fault().is_none()) else { return Ok(()) };
        let replica = log.replica();
        let Err(error) = self.open(group, replica, Purpose::Controller).await else { return Ok(()) };
        match self.fault(group) {
            Some(why) => self.has_failed(FailedReplica { group, replica, why }),
            None if self.lacks_segments(group) => drop(self.restarts().waiting.insert(group)),
            None => return Err(self.fell_open(group, error)),
        }
        Ok(())
    }

    /// Starts the back-off of a replica that failed to open; retrying without a delay would starve the node's other
    /// work.
    fn fell_open(&self, group: GroupId, error: NodeError) -> NodeError {
        let pause = self.restarts().failed(group, clock::now());
        tracing::error!(group = group.0, %error, delay = ?pause, "failed to open replica; retrying");
        error
    }

    /// Replaces an older local replica with `successor`, deleting the old data.
    pub(super) async fn replace(&self, group: GroupId, by: ReplicaId, purpose: Purpose) -> Result<Group, NodeError> {
        let _one = self.0.changing.lock().await;
        if let Some(hosted) = self.all().remove(&group).filter(|hosted| hosted.replica >= by) {
            return Ok(hosted.raft);
        }
        self.close(group).await;
        if self.0.directory.group(group).is_none_or(|log| log.replica() != by) {
            self.0.host.remove(group).await.map_err(NodeError::Storage)?;
        }
        self.open(group, by, purpose).await
    }

    /// Reconciles the local replicas with the metadata for as long as the node runs.
    pub(super) async fn follow(self) -> Result<(), NodeError> {
        let mut changed = self.0.controller.changed();
        loop {
            changed.mark_unchanged();
            let begun = clock::now();
            let stepped = self.step().await;
            let now = clock::now();

            // A replica whose back-off ended during the step was not part of that step.
            let looked = if Bug::PauseForgotten.is_injected() { now } else { begun };
            let again = match stepped {
                // Damage is reported repeatedly, until the controller replaces the replica.
                Ok(()) if !self.restarts().damaged.is_empty() => now + EXECUTE,
                Ok(()) => self.restarts().next(looked).unwrap_or(now + LOOK_ANYWAY),
                Err(NodeError::Storage(error)) => return Err(NodeError::Storage(error)),
                Err(error) => {
                    tracing::warn!(%error, "failed to reconcile replicas with the metadata; retrying");
                    now + AGAIN
                }
            };

            tokio::select! {
                biased;
                gone = changed.changed() => if gone.is_err() { return Ok(()) },
                () = self.0.again.notified() => {}
                () = tokio::time::sleep_until(again) => {}
            }
        }
    }

    async fn step(&self) -> Result<(), NodeError> {
        let _one = self.0.changing.lock().await;
        self.reopen_controller().await?;

        let metadata = self.0.controller.metadata();
        let seen = self.0.directory.noted(SEEN).and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
        let knows = |node: &controller::machine::Node| node.directory == Some(self.0.directory.id());
        if seen.is_some_and(|seen| metadata.version < seen)
            || !metadata.nodes.get(&self.0.controller.node()).is_some_and(knows)
        {
            return Ok(());
        }

        let mut here: BTreeMap<_, _> = self.all().into_iter().map(|(group, hosted)| (group, hosted.replica)).collect();
        let on_disk: Vec<_> = self.0.directory.groups();
        // The stored replica of a group that is not open is compared too, so that it is removed when the metadata drops
        // it.
        for (group, replica, _) in &on_disk {
            here.entry(*group).or_insert(*replica);
        }
        let open = self.all();
        let to_open =
            here.iter().filter(|(group, _)| !open.contains_key(group)).map(|(group, replica)| (*group, *replica));
        let closed: BTreeMap<_, _> = to_open.collect();

        let steps = reconcile::plan(&metadata, self.0.controller.node(), &here);
        let reopen =
            reconcile::plan(&metadata, self.0.controller.node(), &open.iter().map(|(g, h)| (*g, h.replica)).collect());
        if steps.is_empty() && reopen.is_empty() {
            self.restarts().waiting.clear();
            return Ok(());
        }

        if seen != Some(metadata.version) {
            let version = Bytes::copy_from_slice(&metadata.version.to_be_bytes());
            self.0.directory.note(SEEN, version).await.map_err(NodeError::Storage)?;
        }

        // Removals can wait until the end, except that a replaced replica must be gone before its successor is created.
        let hosts = |group| reopen.iter().any(|step| matches!(step, Step::Host { group: it, .. } if *it == group));
        let gone = steps.iter().filter_map(|step| match step {
            Step::Remove { group } => Some(*group),
            Step::Host { .. } => None,
        });
        let (replaced, deleted): (Vec<_>, Vec<_>) = gone.partition(|group| hosts(*group));
        self.remove(&replaced).await?;

        let known = std::mem::take(&mut self.restarts().damaged);
        let out = self.failed();
        let mut waiting = BTreeSet::new();
        let mut begins = Vec::new();
        for step in reopen {
            let Step::Host { group, replica, purpose, initial } = step else { continue };
            // The snapshot may come from a controller replica that is gone. Creating that one again would bring it back
            // empty, under an id that has already voted.
            if group == controller::GROUP && !replaced.contains(&group) {
                waiting.extend(self.waits(group).then_some(group));
                continue;
            }

            if let Some((_, why)) = known.get(&group).filter(|(lost, _)| *lost == replica) {
                self.lose(group, replica, why);
                continue;
            }
            let health = on_disk.iter().find(|(id, on, _)| *id == group && *on == replica).map(|(.., health)| health);
            if let Some(Health::Faulty(why)) = health
                && closed.contains_key(&group)
            {
                self.lose(group, replica, why);
                continue;
            }

            if out.contains(&group) || self.restarts().closing.contains(&group) {
                continue;
            }
            if self.waits(group) && self.fault(group).is_none() && self.lacks_segments(group) {
                waiting.insert(group);
                continue;
            }

            begins.push(async move {
                let Err(error) = self.begin(group, replica, purpose, initial).await else { return Ok(None) };
                match self.fault(group) {
                    Some(why) => self.lose(group, replica, &why),
                    None if self.lacks_segments(group) => {
                        tracing::warn!(group = group.0, %error, "replica is waiting for a segment from a peer");
                        return Ok(Some(group));
                    }
                    None => return Err(self.fell_open(group, error)),
                }
                Ok(None)
            });
        }

        // A replica that cannot be opened does not keep the others from opening.
        let outcomes: Vec<_> = stream::iter(begins).buffered(OPENED_AT_ONCE).collect().await;
        let mut result = Ok(());
        for begun in outcomes {
            match begun {
                Ok(waits) => waiting.extend(waits),
                Err(error) => result = Err(error),
            }
        }
        self.restarts().waiting = waiting;

        self.remove(&deleted[..deleted.len().min(REMOVED_AT_ONCE)]).await?;
        if deleted.len() > REMOVED_AT_ONCE {
            self.0.again.notify_one();
        }
        result
    }

    async fn begin(
        &self,
        group: GroupId,
        replica: ReplicaId,
        purpose: Purpose,
        initial: Option<InitialMembership>,
    ) -> Result<(), NodeError> {
        let initial = initial.filter(|_| group != controller::GROUP);
        let founded = match &initial {
            Some(initial) => self.found(group, replica, &initial.voters).await?,
            None => false,
        };
        let raft = self.open(group, replica, purpose).await?;
        if founded && initial.is_some_and(|initial| initial.is_first) {
            raft.stand_first();
        }
        Ok(())
    }

    /// Writes the group's first membership into the log of a replica that is not open yet, if that log is empty.
    /// Returns whether it wrote.
    pub(super) async fn found(
        &self,
        group: GroupId,
        replica: ReplicaId,
        voters: &BTreeMap<ReplicaId, NodeId>,
    ) -> Result<bool, NodeError> {
        let voters = voters.iter().map(|(replica, node)| (*replica, (*node).into())).collect();
        self.0.host.found(group, replica, &voters).await.map_err(NodeError::Replica)
    }

    async fn remove(&self, groups: &[GroupId]) -> Result<(), NodeError> {
        let one = |group: &GroupId| {
            let group = *group;
            async move {
                tracing::info!(group = group.0, "removing replica");
                self.close(group).await;
                self.0.controller.leaders().forget(group);
                self.0.host.remove(group).await.map_err(NodeError::Storage)?;
                self.restarts().forget(group);
                Ok(())
            }
        };
        futures_util::future::try_join_all(groups.iter().map(one)).await.map(drop)
    }

    /// Reports to the controller that a closed replica is damaged, so that the controller plans a replacement.
    fn lose(&self, group: GroupId, replica: ReplicaId, why: &str) {
        self.restarts().lost(group, replica, why.to_owned());
        tracing::error!(
            group = group.0,
            replica = replica.0,
            reason = why,
            "replica is damaged; requesting a replacement"
        );
        let controller = self.0.controller.clone();
        self.0.env.spawn(async move {
            let faulty = Command::ReplicaFaulty(ReplicaFaulty { group, replica });
            if let Err(error) = controller.execute(faulty, EXECUTE).await {
                tracing::warn!(%error, group = group.0, "failed to report damaged replica to the controller");
            }
        });
    }
}

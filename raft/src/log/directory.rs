//! Handle of one data directory, with its WAL thread, recycler, readers and groups.

use super::{
    CreateError, Group, OpenError, Options, Stats, StorageStats,
    core::{DirectoryCore, WalOpBody},
    entry::ReplicaKey,
    io::completion_channel,
    jobs::RecyclerJob,
    open::{self, OpenedDirectory},
    record::Record,
    replay::{DAMAGE_REASON_KEY, REASSIGNED_DIRECTORY_ID_KEY},
    state::{GroupState, SharedGroupState},
};
use crate::{DirectoryId, GroupId, ReplicaId, disk::Disk, env::Env};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::oneshot;

/// Health of a group's data in this directory; only a healthy group can be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// All acknowledged data of the group are intact.
    Good,
    /// Acknowledged data are damaged, for this reason: the replica neither votes nor serves entries.
    Faulty(String),
}

/// Handle of a data directory. Clones share it; its threads exit when the last clone and the last [`Group`] are
/// dropped.
#[derive(Clone)]
pub struct Directory {
    pub(super) inner: Arc<DirectoryInner>,
}

pub(super) struct DirectoryInner {
    pub(super) core: Arc<DirectoryCore>,
    pub(super) faulty: Mutex<BTreeMap<GroupId, (ReplicaId, String)>>,
    pub(super) metadata: Mutex<BTreeMap<String, Bytes>>,
    /// Locks that serialise the creation and removal of a group. Other groups are created or removed concurrently and
    /// share flushes.
    pub(super) group_locks: GroupLocks,
}

/// Striped locks: a group's number modulo 64 selects its lock.
pub(super) type GroupLocks = [tokio::sync::Mutex<()>; 64];

impl DirectoryInner {
    async fn lock_group(&self, group: GroupId) -> tokio::sync::MutexGuard<'_, ()> {
        let stripe = group.0 % self.group_locks.len() as u64;
        self.group_locks[usize::try_from(stripe).unwrap_or(0)].lock().await
    }
}

impl Directory {
    /// Returns the files of the directory, for those that its owner keeps beside the log.
    pub fn disk(&self) -> Arc<dyn Disk> {
        self.inner.core.context.disk.clone()
    }

    /// Opens a directory and recovers its groups. A damaged group is marked faulty; if damage cannot be traced to a
    /// group, all groups are.
    pub fn open(disk: Arc<dyn Disk>, options: Options, env: Env) -> BoxFuture<'static, Result<Directory, OpenError>> {
        // Boxed, so that the log is compiled once, here.
        Box::pin(async move {
            let OpenedDirectory { core, faulty, metadata } = open::open(disk, options, env).await?;
            let group_locks = std::array::from_fn(|_| tokio::sync::Mutex::new(()));
            let inner =
                DirectoryInner { core, faulty: Mutex::new(faulty), metadata: Mutex::new(metadata), group_locks };
            Ok(Directory { inner: Arc::new(inner) })
        })
    }

    /// Returns the directory's random id, stored at the first start. It changes when the directory as a whole is found
    /// damaged.
    pub fn id(&self) -> DirectoryId {
        let reassigned_id = self
            .metadata(REASSIGNED_DIRECTORY_ID_KEY)
            .and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
        reassigned_id.map_or(self.inner.core.context.id, DirectoryId)
    }

    /// Returns how often the directory was opened, this time included; the count is durable before `open` returns. A
    /// lower count than before shows that the disk was replaced by an older copy of itself.
    pub fn starts(&self) -> u64 {
        open::start_count(&self.lock_metadata())
    }

    /// All groups by ascending id, faulty ones included.
    pub fn groups(&self) -> Vec<(GroupId, ReplicaId, Health)> {
        let mut all: BTreeMap<GroupId, (ReplicaId, Health)> = BTreeMap::new();
        for (group, shared) in self.inner.core.context.groups().iter() {
            all.insert(*group, (shared.owner.replica, Health::Good));
        }
        for (group, (replica, reason)) in self.lock_faulty_groups().iter() {
            all.insert(*group, (*replica, Health::Faulty(reason.clone())));
        }
        all.into_iter().map(|(group, (replica, health))| (group, replica, health)).collect()
    }

    /// Creates a group's replica, durable on return. If that replica exists already, returns its handle. The files of a
    /// faulty earlier replica of the group are deleted.
    pub async fn create(&self, group: GroupId, replica: ReplicaId) -> Result<Group, CreateError> {
        let _guard = self.inner.lock_group(group).await;
        if let Some(handle) = self.group(group) {
            let existing = handle.replica();
            return if existing == replica {
                Ok(handle)
            } else {
                Err(CreateError::Exists { group, existing, wanted: replica })
            };
        }

        let predecessor = self.lock_faulty_groups().get(&group).map(|(replica, _)| *replica);
        if predecessor == Some(replica) {
            return Err(CreateError::Dead { group, replica });
        }

        self.end_replica(group, predecessor, Record::Create(replica)).await?;

        let shared = SharedGroupState::new(ReplicaKey { group, replica }, GroupState::empty());
        self.inner.core.context.groups().insert(group, shared.clone());
        Ok(Group::new(shared, self.inner.core.clone()))
    }

    /// Returns the handle of a group; `None` when the group is unknown or was found faulty when the directory was
    /// opened.
    pub fn group(&self, group: GroupId) -> Option<Group> {
        let is_faulty = self.lock_faulty_groups().contains_key(&group);
        self.loaded_group(group).filter(|_| !is_faulty)
    }

    /// Like [`group`](Self::group), but also for a [quarantined](Self::quarantined) replica.
    pub fn loaded_group(&self, group: GroupId) -> Option<Group> {
        let shared = self.inner.core.context.groups().get(&group).cloned()?;
        Some(Group::new(shared, self.inner.core.clone()))
    }

    /// Removes a group, durable on return. Its files are then deleted in the background.
    pub async fn remove(&self, group: GroupId) -> io::Result<()> {
        let _guard = self.inner.lock_group(group).await;
        let faulty = self.lock_faulty_groups().get(&group).map(|(replica, _)| *replica);
        match faulty.or_else(|| Some(self.group(group)?.replica())) {
            None => Ok(()),
            replica => self.end_replica(group, replica, Record::Remove).await,
        }
    }

    /// Writes a record that ends the group's current replica, if it has one.
    async fn end_replica(&self, group: GroupId, replica: Option<ReplicaId>, record: Record) -> io::Result<()> {
        if let Some(log) = self.loaded_group(group) {
            log.shared.state().removed = true;
        }
        self.inner.core.write_record(Some(group), record).await?;
        self.inner.core.context.groups().remove(&group);
        if let Some(replica) = replica {
            self.submit_job(RecyclerJob::DeleteReplicaFiles(ReplicaKey { group, replica }));
        }
        self.forget_fault(group).await
    }

    /// Stores a small value that belongs to the node rather than to a group under `key`, durable on return.
    pub async fn set_metadata(&self, key: &str, value: Bytes) -> io::Result<()> {
        self.inner.core.write_record(None, Record::Metadata { key: key.into(), value: value.clone() }).await?;
        self.lock_metadata().insert(key.into(), value);
        Ok(())
    }

    /// Returns the value that `set_metadata` last stored under `key`.
    pub fn metadata(&self, key: &str) -> Option<Bytes> {
        self.lock_metadata().get(key).cloned()
    }

    /// Returns why groups may be missing from [`Directory::groups`]: the write-ahead log as a whole was found damaged,
    /// now or at an earlier start. No replica id that was assigned to this directory before the damage may be used
    /// again.
    pub fn damaged(&self) -> Option<String> {
        self.metadata(DAMAGE_REASON_KEY).map(|reason| String::from_utf8_lossy(&reason).into_owned())
    }

    /// Resolves when a storage error has stopped the directory.
    pub async fn failed(&self) -> io::Error {
        self.inner.core.context.wait_for_failure().await
    }

    /// Returns the directory's current statistics.
    pub fn stats(&self) -> Stats {
        self.inner.core.context.gauges.stats(&self.inner.core.context.files)
    }

    /// Returns the statistics of the directory's damage, indexes, inodes and background work.
    pub fn storage_stats(&self) -> StorageStats {
        self.inner.core.context.storage_stats()
    }

    /// Returns how long the oldest unfinished write or sync has been running; zero when there is none. A write to a
    /// segment counts only once it has taken 5 s. Takes no lock.
    pub fn write_age(&self) -> Duration {
        self.inner.core.context.gauges.write_age()
    }

    pub(crate) fn take_longest_flush(&self) -> Option<Duration> {
        self.inner.core.context.gauges.take_longest_flush()
    }

    /// Measures the free space now. Call it periodically: it also has the reserve for deletions created, and work that
    /// found no space repeated, both in the background.
    pub fn refresh_free_space(&self) {
        let context = &self.inner.core.context;
        context.update_free_bytes();
        if context.needs_space_management() && !context.space.is_check_queued.swap(true, Relaxed) {
            self.submit_job(RecyclerJob::ManageSpace);
        }
    }

    /// Makes an idle log sync a block every few seconds, so that [`write_age`](Self::write_age) shows a hung disk.
    pub fn probe_when_idle(&self) {
        self.inner.core.context.gauges.probes_when_idle.store(true, Relaxed);
    }

    /// Lets segments refer to large payloads in WAL files instead of copying them, so that they are written only once.
    /// The first such reference raises the directory's format version, after which release 0.1.2 cannot open it.
    /// Lasts until the directory is closed; has no effect on a file system other than ext4, XFS, tmpfs and overlayfs.
    pub fn allow_shared_files(&self) {
        self.inner.core.context.sharing.is_allowed.store(true, Relaxed);
    }

    /// Returns the directory's format version. A release that does not know it rejects the directory, and leaves it
    /// unchanged.
    pub fn version(&self) -> u16 {
        self.inner.core.context.format_version.load(Relaxed)
    }

    /// Raises the [version](Self::version), because older releases could not apply the directory's entries. Has no
    /// effect while the disk is full.
    pub async fn raise_version(&self, version: u16) {
        let (done, attempted) = oneshot::channel();
        self.submit_job(RecyclerJob::RaiseVersion(version));
        self.submit_job(RecyclerJob::Barrier(done));
        let _ = attempted.await;
    }

    /// Returns the bytes on disk of the former WAL files that segments refer to. After a start the figure grows until
    /// all of them are measured.
    pub fn shared_file_bytes(&self) -> u64 {
        self.inner.core.context.references.occupied_bytes()
    }

    /// Sets the callback that is given the duration of each flush, `fdatasync` included. It runs on the WAL thread. A
    /// second call panics.
    pub fn observe_flushes(&self, observer: impl Fn(Duration) + Send + Sync + 'static) {
        assert!(
            self.inner.core.context.gauges.flush_observer.set(Box::new(observer)).is_ok(),
            "flush observer is already set"
        );
    }

    /// Whether free space is below [`Options::free_bytes_min`], or inodes are about to run out. Takes no lock, so it
    /// is cheap enough for every produce request.
    pub fn is_low_on_space(&self) -> bool {
        self.inner.core.context.is_low_on_space()
    }

    /// Flushes, stops the WAL thread and waits for the background jobs of the recycler thread. Returns the storage
    /// error that stopped the directory, if there was one.
    pub async fn close(&self) -> Option<io::Error> {
        // If storage fails during a `Close`, that `Close` never completes. The second one completes once the failure is
        // recorded.
        for _ in 0..2 {
            let (done, wait) = completion_channel();
            self.inner.core.submit(WalOpBody::Close, done);
            if wait.await.is_ok() {
                break;
            }
        }
        let (tx, rx) = oneshot::channel();
        self.submit_job(RecyclerJob::Barrier(tx));
        let _ = rx.await;
        self.inner.core.context.failure()
    }

    fn submit_job(&self, job: RecyclerJob) {
        let _ = self.inner.core.recycler_jobs.send(job);
    }

    fn lock_faulty_groups(&self) -> parking_lot::MutexGuard<'_, BTreeMap<GroupId, (ReplicaId, String)>> {
        self.inner.faulty.lock()
    }

    fn lock_metadata(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.inner.metadata.lock()
    }
}

//! Handle of one data directory, with its WAL thread, recycler, readers and groups.

use super::{
    CreateError, Group, OpenError, Options, Stats,
    core::{Body, Core, Job},
    entry::Owner,
    io::waiter,
    open::{self, Opened},
    record::Record,
    replay::{DAMAGED, LIFE},
    state::{Shared, State},
};
use crate::{DirectoryId, GroupId, ReplicaId, disk::Disk, env::Env};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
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
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) core: Arc<Core>,
    pub(super) faulty: Mutex<BTreeMap<GroupId, (ReplicaId, String)>>,
    pub(super) notes: Mutex<BTreeMap<String, Bytes>>,
    /// Locks that serialise the creation and removal of a group. Other groups are created or removed concurrently and
    /// share flushes.
    pub(super) changes: Changes,
}

/// Striped locks: a group's number modulo 64 selects its lock.
pub(super) type Changes = [tokio::sync::Mutex<()>; 64];

impl Inner {
    async fn change(&self, group: GroupId) -> tokio::sync::MutexGuard<'_, ()> {
        let at = group.0 % self.changes.len() as u64;
        self.changes[usize::try_from(at).unwrap_or(0)].lock().await
    }
}

impl Directory {
    /// Opens a directory and recovers its groups. A damaged group is marked faulty; if damage cannot be traced to a
    /// group, all groups are.
    pub fn open(disk: Arc<dyn Disk>, options: Options, env: Env) -> BoxFuture<'static, Result<Directory, OpenError>> {
        // Boxed, so that the log is compiled once, here.
        Box::pin(async move {
            let Opened { core, faulty, notes } = open::open(disk, options, env).await?;
            let changes = std::array::from_fn(|_| tokio::sync::Mutex::new(()));
            let inner = Inner { core, faulty: Mutex::new(faulty), notes: Mutex::new(notes), changes };
            Ok(Directory { inner: Arc::new(inner) })
        })
    }

    /// Returns the directory's random id, stored at the first start. It changes when the directory as a whole is found
    /// damaged.
    pub fn id(&self) -> DirectoryId {
        let since = self.noted(LIFE).and_then(|bytes| Some(u64::from_be_bytes(bytes[..].try_into().ok()?)));
        since.map_or(self.inner.core.common.id, DirectoryId)
    }

    /// Returns how often the directory was opened, this time included; the count is durable before `open` returns. A
    /// lower count than before shows that the disk was replaced by an older copy of itself.
    pub fn starts(&self) -> u64 {
        open::starts(&self.notes())
    }

    /// All groups by ascending id, faulty ones included.
    pub fn groups(&self) -> Vec<(GroupId, ReplicaId, Health)> {
        let mut all: BTreeMap<GroupId, (ReplicaId, Health)> = BTreeMap::new();
        for (group, shared) in self.inner.core.common.groups().iter() {
            all.insert(*group, (shared.owner.replica, Health::Good));
        }
        for (group, (replica, why)) in self.faulty().iter() {
            all.insert(*group, (*replica, Health::Faulty(why.clone())));
        }
        all.into_iter().map(|(group, (replica, health))| (group, replica, health)).collect()
    }

    /// Creates a group's replica, durable on return. If that replica exists already, returns its handle. The files of a
    /// faulty earlier replica of the group are deleted.
    pub async fn create(&self, group: GroupId, replica: ReplicaId) -> Result<Group, CreateError> {
        let _one = self.inner.change(group).await;
        if let Some(known) = self.group(group) {
            let existing = known.replica();
            return if existing == replica {
                Ok(known)
            } else {
                Err(CreateError::Exists { group, existing, wanted: replica })
            };
        }

        let predecessor = self.faulty().get(&group).map(|(replica, _)| *replica);
        if predecessor == Some(replica) {
            return Err(CreateError::Dead { group, replica });
        }

        self.inner.core.write(Some(group), Record::Create(replica)).await?;
        self.faulty().remove(&group);
        if let Some(replica) = predecessor {
            self.job(Job::Forgotten(Owner { group, replica }));
        }

        let shared = Shared::new(Owner { group, replica }, State::empty());
        self.inner.core.common.groups().insert(group, shared.clone());
        Ok(Group::new(shared, self.inner.core.clone()))
    }

    /// Returns the handle of a group; `None` when the group is unknown or was found faulty when the directory was
    /// opened.
    pub fn group(&self, group: GroupId) -> Option<Group> {
        let shared = self.inner.core.common.groups().get(&group).cloned()?;
        Some(Group::new(shared, self.inner.core.clone()))
    }

    /// Removes a group, durable on return. Its files are then deleted in the background.
    pub async fn remove(&self, group: GroupId) -> io::Result<()> {
        let _one = self.inner.change(group).await;
        let living = self.inner.core.common.groups().get(&group).cloned();
        let faulty = self.faulty().get(&group).map(|(replica, _)| *replica);
        let Some(replica) = living.as_ref().map(|shared| shared.owner.replica).or(faulty) else { return Ok(()) };
        if let Some(shared) = living {
            shared.state().gone = true;
        }
        self.inner.core.write(Some(group), Record::Remove).await?;
        self.inner.core.common.groups().remove(&group);
        self.faulty().remove(&group);
        self.job(Job::Forgotten(Owner { group, replica }));
        Ok(())
    }

    /// Stores a small value that belongs to the node rather than to a group under `key`, durable on return.
    pub async fn note(&self, key: &str, value: Bytes) -> io::Result<()> {
        self.inner.core.write(None, Record::Note { key: key.into(), value: value.clone() }).await?;
        self.notes().insert(key.into(), value);
        Ok(())
    }

    /// Returns the value that `set_metadata` last stored under `key`.
    pub fn noted(&self, key: &str) -> Option<Bytes> {
        self.notes().get(key).cloned()
    }

    /// Returns why groups may be missing from [`Directory::groups`]: the write-ahead log as a whole was found damaged,
    /// now or at an earlier start. No replica id that was assigned to this directory before the damage may be used
    /// again.
    pub fn damaged(&self) -> Option<String> {
        self.noted(DAMAGED).map(|why| String::from_utf8_lossy(&why).into_owned())
    }

    /// Resolves when a storage error has stopped the directory.
    pub async fn failed(&self) -> io::Error {
        self.inner.core.common.failed().await
    }

    /// Returns the directory's current statistics.
    pub fn stats(&self) -> Stats {
        self.inner.core.common.gauges.stats(&self.inner.core.common.files)
    }

    /// Measures the free space now; the WAL thread does so from time to time.
    pub fn measure(&self) {
        self.inner.core.common.measure();
    }

    /// Sets the callback that is given the duration of each flush, `fdatasync` included. It runs on the WAL thread. A
    /// second call panics.
    pub fn observe_flushes(&self, see: impl Fn(Duration) + Send + Sync + 'static) {
        assert!(self.inner.core.common.gauges.observer.set(Box::new(see)).is_ok(), "flush observer is already set");
    }

    /// Whether free space is below [`Options::free_bytes_min`]. Reads one atomic, so it is cheap enough for every
    /// produce request.
    pub fn is_low(&self) -> bool {
        self.inner.core.common.gauges.is_low(self.inner.core.common.options.free_bytes_min)
    }

    /// Flushes, stops the WAL thread and waits for the background jobs of the recycler thread. Returns the storage
    /// error that stopped the directory, if there was one.
    pub async fn close(&self) -> Option<io::Error> {
        // If storage fails during a `Close`, that `Close` never completes. The second one completes once the failure is
        // recorded.
        for _ in 0..2 {
            let (done, wait) = waiter();
            self.inner.core.submit(Body::Close, done);
            if wait.await.is_ok() {
                break;
            }
        }
        let (tx, rx) = oneshot::channel();
        self.job(Job::Barrier(tx));
        let _ = rx.await;
        self.inner.core.common.failure()
    }

    fn job(&self, job: Job) {
        let _ = self.inner.core.jobs.send(job);
    }

    fn faulty(&self) -> parking_lot::MutexGuard<'_, BTreeMap<GroupId, (ReplicaId, String)>> {
        self.inner.faulty.lock()
    }

    fn notes(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.inner.notes.lock()
    }
}

//! An in-memory disk that loses unsynced data on a power loss.
//!
//! Each file has the content that programs read (`current`) and the content that survives a power loss (`synced`). Of
//! each unsynced write none, some or all sectors survive, as the seed decides. A name survives once its directory was
//! synced; of later name changes a prefix survives. A directory is itself a name in its parent: if that name is lost,
//! so is all content of the directory, synced or not. A failed sync behaves as on Linux: the pages count as clean
//! afterwards and are never written. After [`SimDisk::crash`] no call of that boot completes any more.
//!
//! A *boot* is one run of the node's process, from its start to its crash. The *medium* is the storage that survives a
//! power loss.

pub(crate) mod content;
mod decay;
mod file;
mod names;
#[cfg(test)]
mod tests;

pub use names::{NameChange, Names};

#[doc(hidden)]
pub use crate::released::disk::*;

use crate::{
    disk::{BLOCK, Disk, File},
    env::Env,
};
use bytes::Bytes;
use content::Content;
use file::SimFile;
use futures_util::future::BoxFuture;
use names::{ancestors, is_descendant, parent_directory};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

/// Bytes that a device writes atomically.
const SECTOR_BYTES: usize = 512;
/// Linux's error code for too many open files in a process.
const EMFILE: i32 = 24;

/// Size and latencies of a simulated disk.
#[derive(Clone, Debug)]
pub struct SimLimits {
    /// Capacity of the disk in bytes.
    pub bytes: u64,
    /// Upper bound of a sync's random latency; for one sync in 64 the bound is ten times as high.
    pub sync_max: Duration,
    /// Upper bound of the random latency of a read or write.
    pub access_max: Duration,
}

impl SimLimits {
    /// Returns limits with the default size and no latency.
    pub fn instant() -> Self {
        Self { sync_max: Duration::ZERO, access_max: Duration::ZERO, ..Self::default() }
    }
}

impl Default for SimLimits {
    fn default() -> Self {
        Self { bytes: 1 << 30, sync_max: Duration::from_micros(800), access_max: Duration::from_micros(60) }
    }
}

/// A simulated disk during one boot of its node. Clones share state.
#[derive(Clone)]
pub struct SimDisk {
    env: Env,
    limits: SimLimits,
    state: Arc<Mutex<DiskState>>,
    incarnation: u64,
}

/// A journal entry: a disk operation, recorded when it took effect.
#[derive(Clone, Debug)]
pub enum Step {
    /// A write to a file, in the page cache only.
    Wrote {
        /// The file.
        inode: u64,
        /// The byte position of the write in the file.
        position: u64,
        /// The bytes written.
        bytes: Bytes,
    },
    /// A file was truncated or extended, in the page cache.
    Length {
        /// The file.
        inode: u64,
        /// The file's new length in bytes.
        len: u64,
    },
    /// A sync made the oldest unsynced changes of a file durable.
    Synced {
        /// The file.
        inode: u64,
        /// Number of changes synced.
        changes: usize,
    },
    /// A file or directory was created, removed or renamed, in memory only.
    Named(NameChange),
    /// A sync made the names in this directory durable.
    FolderSynced(String),
}

#[derive(Default)]
struct DiskState {
    incarnation: u64,
    journal: Option<Vec<Step>>,
    frozen: bool,
    inodes: BTreeMap<u64, Inode>,
    last_inode: u64,
    names: Names,
    /// File and directory names that are synced, including those in directories whose own name is not synced yet.
    durable_names: Names,
    pending_names: Vec<NameChange>,
    syncs_to_fail: u32,
    writes_to_fail: u32,
    reads_to_fail: u32,
    full: bool,
    /// A lower bound of the free bytes, so that not every write has to add up all files.
    free_bytes_min: u64,
    emfile_until: Option<tokio::time::Instant>,
    sync_delay: Duration,
    stall_until: Option<tokio::time::Instant>,
    sync_slowdown: Option<(String, u32)>,
    lost_bytes: u64,
    torn_writes: u64,
    failures: Failures,
    free_inodes: Option<u64>,
    bytes_read: u64,
    syncs: u64,
}

/// Counts of injected failures, over all boots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// Syncs that failed.
    pub syncs: u64,
    /// Writes that failed.
    pub writes: u64,
    /// Reads that failed.
    pub reads: u64,
    /// Times that the disk was reported full.
    pub full: u64,
    /// Calls that failed for lack of a file descriptor.
    pub files: u64,
}

/// A snapshot of a disk's content.
#[derive(Clone, Debug)]
pub struct DiskSnapshot {
    names: Names,
    content: BTreeMap<u64, Content>,
}

#[derive(Default)]
struct Inode {
    current: Content,
    synced: Content,
    pending: Vec<FileChange>,
    /// Numbers of the blocks that were freed. A crash may bring their content back, but not their cost.
    holes: BTreeSet<u64>,
    /// Numbers of the sectors that cannot be read until they are written again.
    bad_sectors: BTreeSet<u64>,
    /// Shared with each open file.
    handles: Arc<()>,
}

impl Inode {
    fn synced_with(content: Content) -> Self {
        Self { current: content.clone(), synced: content, ..Self::default() }
    }

    fn occupied_bytes(&self) -> u64 {
        (self.current.len() as u64).saturating_sub(self.holes.len() as u64 * BLOCK)
    }

    /// Makes the oldest `count` unsynced changes durable.
    fn sync_changes(&mut self, count: usize) {
        for change in self.pending.drain(..count) {
            match change {
                FileChange::Write(position, bytes) => self.synced.write(position, &bytes),
                FileChange::Length(len) => self.synced.set_len(len),
            }
        }
    }
}

enum FileChange {
    Write(u64, Content),
    Length(usize),
}

impl DiskState {
    fn used_bytes(&self) -> u64 {
        self.names.files.values().filter_map(|i| self.inodes.get(i)).map(Inode::occupied_bytes).sum()
    }

    fn inode(&mut self, id: u64) -> &mut Inode {
        self.inodes.get_mut(&id).expect("an open file must have an inode")
    }

    /// Frees the memory of deleted files that no handle and no power loss can bring back.
    fn free_deleted_inodes(&mut self) {
        let pending =
            self.pending_names.iter().filter_map(|it| if let NameChange::Link(_, id) = it { Some(id) } else { None });
        let named: BTreeSet<_> =
            self.names.files.values().chain(self.durable_names.files.values()).chain(pending).collect();
        self.inodes.retain(|id, it| named.contains(id) || !it.pending.is_empty() || Arc::strong_count(&it.handles) > 1);
    }

    /// Returns a file whose slow sync would be part of a sync of the whole disk.
    fn unsynced_slow_file(&self) -> Option<String> {
        let (pattern, _) = self.sync_slowdown.as_ref()?;
        let is_unsynced = |id: &u64| self.inodes.get(id).is_some_and(|inode| !inode.pending.is_empty());
        let mut files = self.names.files.iter();
        files.find(|(path, id)| path.contains(pattern) && is_unsynced(id)).map(|(path, _)| path.clone())
    }

    fn sync_names(&mut self, directory: &str) {
        let (synced, remaining): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.pending_names).into_iter().partition(|change| change.is_in(directory));
        self.pending_names = remaining;
        for change in &synced {
            self.durable_names.apply(change);
        }
        self.append_to_journal(|| Step::FolderSynced(directory.into()));
    }

    /// Has the effect of `sync_names` on each directory in turn, in one pass over the changes.
    fn sync_all_names(&mut self) {
        let mut changes_by_directory = BTreeMap::<String, Vec<_>>::new();
        for change in std::mem::take(&mut self.pending_names) {
            match change.directories().into_iter().filter(|directory| self.names.has_directory(directory)).min() {
                Some(directory) => changes_by_directory.entry(directory.into()).or_default().push(change),
                None => self.pending_names.push(change),
            }
        }

        for (directory, changes) in changes_by_directory {
            changes.iter().for_each(|change| self.durable_names.apply(change));
            self.append_to_journal(|| Step::FolderSynced(directory));
        }
    }

    fn append_to_journal(&mut self, step: impl FnOnce() -> Step) {
        if let Some(journal) = &mut self.journal {
            journal.push(step());
        }
    }
}

fn not_found(path: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("simulated disk: {path} not found"))
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new(env: Env, limits: SimLimits) -> Arc<Self> {
        Arc::new(Self { env, limits, state: Arc::default(), incarnation: 0 })
    }

    /// Creates a disk that holds these files, synced.
    pub fn with_files(env: Env, limits: SimLimits, files: BTreeMap<String, Vec<u8>>) -> Arc<Self> {
        let disk = Self::new(env, limits);
        let mut guard = disk.state();
        let state = &mut *guard;

        let mut names = BTreeMap::new();
        for (inode, (path, content)) in (1..).zip(files) {
            state.inodes.insert(inode, Inode::synced_with(content.into()));
            names.insert(path, inode);
            state.last_inode = inode;
        }

        state.names = Names::of(names);
        state.durable_names = state.names.clone();
        drop(guard);
        disk
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock()
    }

    /// Starts recording all operations in a journal.
    pub fn keep_journal(&self) {
        self.state().journal = Some(Vec::new());
    }

    /// Returns the number of recorded steps.
    pub fn journal_len(&self) -> usize {
        self.state().journal.as_ref().map_or(0, Vec::len)
    }

    /// Returns the recorded steps.
    pub fn journal(&self) -> Vec<Step> {
        self.state().journal.clone().unwrap_or_default()
    }

    /// Freezes the disk: no call of this boot completes from now on, and nothing more becomes durable.
    pub fn crash(&self) {
        self.state().frozen = true;
    }

    /// Returns the disk as the next boot finds it after a power loss. Implies [`SimDisk::crash`].
    pub fn restart_losing_unsynced(&self, env: Env) -> Arc<SimDisk> {
        self.restart(env, true)
    }

    /// Returns the disk as the next boot finds it when only the process died: all writes survive, synced or not.
    pub fn restart_keeping_unsynced(&self, env: Env) -> Arc<SimDisk> {
        self.restart(env, false)
    }

    fn restart(&self, env: Env, lose_unsynced: bool) -> Arc<SimDisk> {
        let mut state = self.state();
        state.incarnation += 1;
        state.frozen = false;
        state.free_bytes_min = 0;
        state.stall_until = None;

        if lose_unsynced {
            let kept = usize::try_from(env.random_below(state.pending_names.len() as u64 + 1))
                .expect("the count fits in usize");
            let changes = std::mem::take(&mut state.pending_names);
            for change in &changes[..kept] {
                state.durable_names.apply(change);
            }
            state.durable_names.forget_unreachable();
            state.names = state.durable_names.clone();

            let losses: Vec<(u64, u64)> =
                state.inodes.values_mut().map(|inode| apply_power_loss(inode, &env)).collect();
            for (lost, torn) in losses {
                state.lost_bytes += lost;
                state.torn_writes += torn;
            }

            let linked_inodes: BTreeSet<u64> = state.names.files.values().copied().collect();
            state.inodes.retain(|id, _| linked_inodes.contains(id));
        }

        let incarnation = state.incarnation;
        drop(state);
        Arc::new(SimDisk { env, limits: self.limits.clone(), state: self.state.clone(), incarnation })
    }

    /// Takes a snapshot, to be restored with [`SimDisk::restart_from`].
    pub fn snapshot(&self) -> DiskSnapshot {
        let state = self.state();
        let content = |id: &u64| (*id, state.inodes[id].current.clone());
        DiskSnapshot { names: state.names.clone(), content: state.names.files.values().map(content).collect() }
    }

    /// Returns the disk as the next boot finds it after an older snapshot was restored. Implies [`SimDisk::crash`].
    pub fn restart_from(&self, snapshot: &DiskSnapshot, env: Env) -> Arc<SimDisk> {
        let next = self.restart(env, false);
        let mut state = next.state();
        state.inodes =
            snapshot.content.iter().map(|(id, content)| (*id, Inode::synced_with(content.clone()))).collect();
        // The snapshot may be of another disk.
        state.last_inode = snapshot.content.keys().copied().fold(state.last_inode, u64::max);
        (state.names, state.durable_names) = (snapshot.names.clone(), snapshot.names.clone());
        state.pending_names.clear();
        drop(state);
        next
    }

    /// Makes the next sync of any file fail; the writes that it covered never become durable.
    pub fn fail_next_sync(&self) {
        self.state().syncs_to_fail += 1;
    }

    /// Makes the next write fail after a random prefix of its sectors was written.
    pub fn fail_next_write(&self) {
        self.state().writes_to_fail += 1;
    }

    /// Makes the next read fail.
    pub fn fail_next_read(&self) {
        self.state().reads_to_fail += 1;
    }

    /// Cancels injected failures that have not happened yet.
    pub fn clear_pending_failures(&self) {
        let mut state = self.state();
        (state.syncs_to_fail, state.writes_to_fail, state.reads_to_fail) = (0, 0, 0);
        state.emfile_until = None;
    }

    /// Makes calls that need a file descriptor fail with EMFILE for `duration`. The disk itself stays healthy.
    pub fn run_out_of_files(&self, duration: Duration) {
        self.state().emfile_until = Some(tokio::time::Instant::now() + duration);
    }

    /// Makes the disk full, so that no file grows (`true`), or frees it again (`false`).
    pub fn fill_up(&self, full: bool) {
        self.state().full = full;
    }

    /// Delays every access until `duration` has passed. Has no effect on a disk without sync latency
    /// (`SimLimits::instant`).
    pub fn stall(&self, duration: Duration) {
        self.state().stall_until = Some(tokio::time::Instant::now() + duration);
    }

    /// Adds `delay` to each sync from now on, also after a restart.
    pub fn delay_syncs(&self, delay: Duration) {
        self.state().sync_delay = delay;
    }

    /// Slows syncs of files whose path contains `path_pattern` by `factor`, also in later boots.
    pub fn slow_down_syncs(&self, path_pattern: &str, factor: u32) {
        self.state().sync_slowdown = (factor > 1).then(|| (path_pattern.to_owned(), factor));
    }

    /// Returns the number of bytes that are written but not synced, which a power loss could drop.
    pub fn unsynced_bytes(&self) -> u64 {
        let state = self.state();
        let pending = state.inodes.values().flat_map(|i| &i.pending);
        pending.map(|c| if let FileChange::Write(_, b) = c { b.len() as u64 } else { 0 }).sum()
    }

    /// Bytes lost to power losses, over all boots.
    pub fn lost_bytes(&self) -> u64 {
        self.state().lost_bytes
    }

    /// Writes torn by power losses, over all boots.
    pub fn torn_writes(&self) -> u64 {
        self.state().torn_writes
    }

    /// Bytes read, over all boots.
    pub fn bytes_read(&self) -> u64 {
        self.state().bytes_read
    }

    /// Syncs of files, directories and the whole disk, over all boots.
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// Sets the number of free inodes that the disk reports. With 0, no file can be created.
    pub fn set_free_inodes(&self, inodes: Option<u64>) {
        self.state().free_inodes = inodes;
    }

    /// Returns the counts of injected failures so far.
    pub fn failures(&self) -> Failures {
        self.state().failures
    }

    /// Paths and lengths of all files, sorted.
    pub fn files(&self) -> Vec<(String, u64)> {
        let state = self.state();
        state.names.files.iter().map(|(path, id)| (path.clone(), state.inodes[id].current.len() as u64)).collect()
    }

    /// Returns a file's content as a read would see it; `None` when there is no such file.
    pub fn content(&self, path: &str) -> Option<Vec<u8>> {
        let state = self.state();
        state.names.files.get(path).map(|id| state.inodes[id].current.to_vec())
    }

    /// Simulates device latency; never completes once this boot has ended.
    async fn simulate_latency(&self, max_latency: Duration) {
        if self.limits.sync_max.is_zero() {
            return self.hang_if_crashed().await;
        }
        let max_us = u64::try_from(max_latency.as_micros()).unwrap_or(u64::MAX);
        let until = tokio::time::Instant::now() + Duration::from_micros(1 + self.env.random_below(max_us));
        let stall = self.state().stall_until;
        tokio::time::sleep_until(stall.map_or(until, |s| s.max(until))).await;
        self.hang_if_crashed().await;
    }

    async fn hang_if_crashed(&self) {
        let crashed = {
            let state = self.state();
            state.frozen || state.incarnation != self.incarnation
        };
        if crashed {
            std::future::pending::<()>().await;
        }
    }

    async fn simulate_sync_latency(&self, path: &str) {
        self.state().syncs += 1;
        let spike = if self.env.random_below(64) == 0 { 10 } else { 1 };
        let slowdown = self
            .state()
            .sync_slowdown
            .as_ref()
            .map_or(1, |(path_pattern, factor)| if path.contains(path_pattern) { *factor } else { 1 });
        let delay = self.state().sync_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.simulate_latency(self.limits.sync_max * spike * slowdown).await;
    }

    /// Fails with EMFILE while file descriptors are exhausted.
    fn check_descriptor_available(&self) -> io::Result<()> {
        let mut state = self.state();
        if state.emfile_until.is_some_and(|until| tokio::time::Instant::now() < until) {
            state.failures.files += 1;
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        Ok(())
    }

    fn apply_namespace_change(&self, change: NameChange) {
        let mut state = self.state();
        state.names.apply(&change);
        state.append_to_journal(|| Step::Named(change.clone()));
        state.pending_names.push(change);
    }
}

/// Applies a power loss to a file's unsynced writes: each is lost, kept intact, or kept in some of its sectors. Returns
/// the bytes lost and the number of torn writes.
fn apply_power_loss(inode: &mut Inode, env: &Env) -> (u64, u64) {
    let mut lost = 0;
    let mut torn = 0;
    for change in inode.pending.drain(..) {
        match change {
            FileChange::Length(len) if env.random_below(2) == 0 => inode.synced.set_len(len),
            FileChange::Length(_) => {}
            FileChange::Write(position, bytes) => {
                let kept = write_surviving_sectors(&mut inode.synced, position, &bytes.to_vec(), env);
                lost += bytes.len() as u64 - kept;
                torn += u64::from(kept > 0 && kept < bytes.len() as u64);
            }
        }
    }

    inode.current = inode.synced.clone();
    (lost, torn)
}

/// Keeps none, all, a prefix or a random subset of a write's sectors; returns the bytes kept.
fn write_surviving_sectors(content: &mut Content, position: u64, bytes: &[u8], env: &Env) -> u64 {
    let mut kept = 0;
    match env.random_below(4) {
        0 => {}
        1 => {
            content.write(position, &Content::concat(&[bytes]));
            kept = bytes.len();
        }
        2 => {
            let prefix_len = usize::try_from(env.random_below(bytes.len() as u64 + 1))
                .expect("the length fits in usize")
                / SECTOR_BYTES
                * SECTOR_BYTES;
            content.write(position, &Content::concat(&[&bytes[..prefix_len]]));
            kept = prefix_len;
        }
        _ => {
            for (i, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                if env.random_below(2) == 0 {
                    content.write(position + (i * SECTOR_BYTES) as u64, &Content::concat(&[sector]));
                    kept += sector.len();
                }
            }
        }
    }

    kept as u64
}

impl Disk for SimDisk {
    fn open<'a>(&'a self, path: &'a str, create: bool) -> BoxFuture<'a, io::Result<Arc<dyn File>>> {
        Box::pin(async move {
            self.simulate_latency(self.limits.access_max).await;
            self.check_descriptor_available()?;

            let existing = self.state().names.files.get(path).copied();
            let inode = match existing {
                Some(inode) => inode,
                None if !create => return Err(not_found(path)),
                None => {
                    if !self.state().names.has_directory(parent_directory(path)) {
                        return Err(not_found(parent_directory(path)));
                    }
                    let mut state = self.state();
                    if state.free_inodes == Some(0) {
                        return Err(io::Error::new(io::ErrorKind::StorageFull, "simulated disk has no free inodes"));
                    }
                    if state.last_inode % 1_024 == 1_023 {
                        state.free_deleted_inodes();
                    }
                    state.last_inode += 1;
                    let id = state.last_inode;
                    state.inodes.insert(id, Inode::default());
                    drop(state);
                    self.apply_namespace_change(NameChange::Link(path.into(), id));
                    id
                }
            };

            let _handle = self.state().inode(inode).handles.clone();
            Ok(Arc::new(SimFile { disk: self.clone(), inode, path: path.into(), _handle }) as Arc<dyn File>)
        })
    }

    fn list<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async move {
            self.simulate_latency(self.limits.access_max).await;
            self.check_descriptor_available()?;
            let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
            let state = self.state();
            let all = state.names.files.keys().chain(state.names.directories.iter());
            let descendants = all.filter_map(|name| name.strip_prefix(&prefix));
            let names: BTreeSet<String> = descendants
                .filter_map(|rest| rest.split('/').next())
                .filter(|n| !n.is_empty())
                .map(String::from)
                .collect();
            Ok(names.into_iter().collect())
        })
    }

    fn create_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.simulate_latency(self.limits.access_max).await;
            let missing: Vec<&str> = {
                let state = self.state();
                ancestors(path).filter(|directory| !state.names.has_directory(directory)).collect()
            };
            missing
                .into_iter()
                .rev()
                .for_each(|directory| self.apply_namespace_change(NameChange::MakeFolder(directory.into())));
            Ok(())
        })
    }

    fn sync_directory<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.simulate_sync_latency(path).await;
            self.check_descriptor_available()?;
            self.state().sync_names(path);
            Ok(())
        })
    }

    fn sync_count(&self) -> u64 {
        self.syncs()
    }

    fn sync_all(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let slow_file = self.state().unsynced_slow_file();
            self.simulate_sync_latency(&slow_file.unwrap_or_default()).await;
            let mut state = self.state();
            let unsynced = state.inodes.iter().map(|(id, inode)| (*id, inode.pending.len()));
            let unsynced: Vec<_> = unsynced.filter(|(_, changes)| *changes > 0).collect();
            for (inode, changes) in unsynced {
                state.append_to_journal(|| Step::Synced { inode, changes });
                state.inode(inode).sync_changes(changes);
            }
            state.sync_all_names();
            Ok(())
        })
    }

    fn inodes(&self) -> Option<(u64, u64)> {
        self.state().free_inodes.map(|free| (free, 1 << 20))
    }

    fn rename<'a>(&'a self, from: &'a str, to: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.simulate_latency(self.limits.access_max).await;
            if self.state().names.files.contains_key(from) {
                self.apply_namespace_change(NameChange::Rename(from.into(), to.into()));
                return Ok(());
            }
            Err(not_found(from))
        })
    }

    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            self.simulate_latency(self.limits.access_max).await;
            let removals: Vec<NameChange> = {
                let state = self.state();
                let is_removed = |name: &&String| name.as_str() == path || is_descendant(name, path);
                let files = state.names.files.keys().filter(is_removed).cloned().map(NameChange::Unlink);
                // A directory's contents are removed before the directory.
                let directories =
                    state.names.directories.iter().rev().filter(is_removed).cloned().map(NameChange::RemoveFolder);
                files.chain(directories).collect()
            };
            removals.into_iter().for_each(|change| self.apply_namespace_change(change));
            Ok(())
        })
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let mut state = self.state();
        if state.full {
            state.failures.full += 1;
            return Ok(0);
        }
        Ok(self.limits.bytes.saturating_sub(state.used_bytes()))
    }
}

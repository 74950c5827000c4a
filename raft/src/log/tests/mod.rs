//! A conformance suite for the simulated and the real disk, and tests of faults that need a simulated one.

mod bounds;
mod concurrent_reads;
mod concurrent_writes;
mod conformance;
mod crash;
mod damage;
mod decay;
mod fault_tolerance;
mod fixture;
mod full_disk;
mod golden;
mod many_groups;
mod model;
mod recycling;
mod restarts;
mod segments;
mod sharing;
mod sharing_on_real_disk;
mod slow_syncs;
mod spares;
mod startup_reads;
mod wal_damage;

use super::{io::completion_channel, *};
use crate::{
    GroupId, ReplicaId,
    env::{Env, TaskSet},
    testing::disk::{SimDisk, SimLimits},
};
use std::{io, sync::Arc, time::Duration};

pub(super) const GROUP_A: GroupId = GroupId(1024);
pub(super) const GROUP_B: GroupId = GroupId(1025);

pub(super) fn small_options() -> Options {
    Options {
        wal_file_bytes: 128 << 10,
        segment_bytes: 64 << 10,
        cache_bytes: 32 << 10,
        free_bytes_min: 1 << 20,
        ..Options::default()
    }
}

pub(super) fn entry(index: u64, term: u64, len: usize) -> Entry {
    let payload: Vec<u8> = (0..len).map(|i| u8::try_from((index * 7 + term * 31 + i as u64) % 251).unwrap()).collect();
    Entry { index, term, kind: u8::try_from(index % 3).unwrap(), payload: Bytes::from(payload).into() }
}

/// A simulated node whose disk persists across restarts.
pub(super) struct TestNode {
    pub(super) disk: Arc<SimDisk>,
    pub(super) tasks: TaskSet,
    pub(super) env: Env,
    seed: u64,
}

impl TestNode {
    pub(super) fn new(seed: u64) -> Self {
        let tasks = TaskSet::default();
        let env = Env::simulated(seed, 1_700_000_000_000, tasks.clone());
        Self { disk: SimDisk::new(env.clone(), SimLimits::default()), tasks, env, seed }
    }

    pub(super) async fn open(&self) -> Directory {
        self.open_with(small_options()).await
    }

    pub(super) async fn open_with(&self, options: Options) -> Directory {
        Directory::open(self.disk.clone(), options, self.env.clone()).await.expect("failed to open the data directory")
    }

    /// Restarts after a power loss: unsynced writes may be lost.
    pub(super) fn power_loss(&mut self) {
        self.crash_and_restart(|disk, env| disk.restart_losing_unsynced(env));
    }

    /// Restarts after the process was killed: all writes survive, synced or not.
    pub(super) fn kill(&mut self) {
        self.crash_and_restart(|disk, env| disk.restart_keeping_unsynced(env));
    }

    fn crash_and_restart(&mut self, restart: impl FnOnce(&SimDisk, Env) -> Arc<SimDisk>) {
        self.disk.crash();
        self.tasks.crash();
        self.seed += 1_000_003;
        self.tasks = TaskSet::default();
        self.env = Env::simulated(self.seed, 1_700_000_000_000, self.tasks.clone());
        self.disk = restart(&self.disk, self.env.clone());
    }

    /// Returns the paths of the WAL files, oldest first.
    pub(super) fn wal_files(&self) -> Vec<String> {
        self.files_ending_with(".wal")
    }

    pub(super) fn files_ending_with(&self, suffix: &str) -> Vec<String> {
        self.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(suffix)).collect()
    }

    /// Returns the byte position at which `needle` first occurs in a file.
    pub(super) fn find_in_file(&self, path: &str, needle: &[u8]) -> Option<u64> {
        let content = self.disk.content(path)?;
        content.windows(needle.len()).position(|w| w == needle).map(|position| position as u64)
    }
}

/// Runs `future` in a `LocalSet`, so that it can spawn tasks that are not `Send`.
pub(super) async fn run_local<F: Future>(future: F) -> F::Output {
    // With a box, the executor is compiled once instead of once for each test.
    tokio::task::LocalSet::new().run_until(futures_util::FutureExt::boxed_local(future)).await
}

pub(super) async fn append(group: &Group, entries: Vec<Entry>) -> io::Result<()> {
    let (done, wait) = completion_channel();
    group.append(entries, done);
    wait.await.expect("the completion callback was dropped")
}

pub(super) async fn save_vote(group: &Group, vote: &'static [u8]) -> io::Result<()> {
    let (done, wait) = completion_channel();
    group.save_vote(Bytes::from_static(vote), done);
    wait.await.expect("the completion callback was dropped")
}

pub(super) async fn truncate(group: &Group, index: u64) -> io::Result<()> {
    let (done, wait) = completion_channel();
    group.truncate_after(index, done);
    wait.await.expect("the completion callback was dropped")
}

/// Moves all applied entries to segments, as the recycler does.
pub(super) async fn move_applied(group: &Group) {
    let moves = [(group.shared.clone(), u64::MAX)];
    segment_writer::move_to_segments(&group.core, &moves).await.unwrap();
}

/// Sleeps long enough for an idle WAL to seal its last flush.
pub(super) async fn wait_for_seal() {
    tokio::time::sleep(Duration::from_millis(200)).await;
}

/// Returns the bytes of the payloads that segments refer to in files that are still part of the WAL.
pub(super) fn referenced_bytes_in_wal(group: &Group) -> u64 {
    let context = &group.core.context;
    let lists = context.files.end_positions().into_iter().flat_map(|(file, _)| context.references.lists_in_file(file));
    lists.map(|list| list.bytes).sum()
}

pub(super) fn health(directory: &Directory, group: GroupId) -> Health {
    directory.groups().into_iter().find(|(g, ..)| *g == group).expect("Raft group not found").2
}

pub(super) async fn create_group(directory: &Directory, group: GroupId) -> Group {
    directory.create(group, ReplicaId(group.0 + 1)).await.expect("failed to create the Raft group")
}

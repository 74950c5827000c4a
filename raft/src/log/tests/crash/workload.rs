//! Scripted use of a data directory, with the expected content after each operation.

use super::super::*;
use crate::testing::disk::Step;
use parking_lot::Mutex;
use std::{cell::RefCell, collections::BTreeMap};

/// Distance between segment boundaries, in entries.
const ENTRIES_PER_SEGMENT: u64 = 8;
pub(super) const GROUP_C: GroupId = GroupId(1026);

/// Returns options with WAL files of 16 KiB, which are full after a few flushes.
pub(super) fn tiny_options() -> Options {
    Options { wal_file_bytes: 16 << 10, cache_bytes: 3 << 10, free_bytes_min: 0, ..Options::default() }
}

/// State of a group that is visible through the log's API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupContent {
    pub(super) replica: u64,
    pub(super) vote: Option<Bytes>,
    pub(super) purged: Option<LogId>,
    /// Ids of the entries after `purged`.
    pub(super) entries: Vec<LogId>,
}

impl GroupContent {
    fn next_index(&self) -> u64 {
        self.entries.last().copied().max(self.purged).map_or(0, |last| last.index + 1)
    }
}

/// State of a data directory that is visible through the log's API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DirectoryContent {
    pub(super) groups: BTreeMap<GroupId, GroupContent>,
    pub(super) notes: BTreeMap<String, Bytes>,
}

/// Builds the entry with this id: its content follows from group, term and index.
fn expected_entry(group: GroupId, id: LogId) -> Entry {
    let len = usize::try_from((id.index * 379 + group.0 * 97) % 900).unwrap();
    entry(id.index, id.term, len)
}

thread_local! {
    /// Cache of the expected entries, since they are compared often.
    static EXPECTED_ENTRIES: RefCell<BTreeMap<(GroupId, LogId), Entry>> = RefCell::default();
}

pub(super) fn is_expected_entry(group: GroupId, id: LogId, found: &Entry) -> bool {
    EXPECTED_ENTRIES
        .with_borrow_mut(|cache| cache.entry((group, id)).or_insert_with(|| expected_entry(group, id)) == found)
}

pub(super) fn offset_at(index: u64) -> u64 {
    (0..index).map(|i| i % 3).sum()
}

pub(super) fn stamp(index: u64) -> Stamp {
    let max_timestamp = i64::try_from(index).unwrap() * 10;
    let note = Bytes::from(vec![7; usize::try_from(index % 5).unwrap()]);
    Stamp { index, offset: offset_at(index), offset_end: offset_at(index + 1), max_timestamp, note }
}

pub(super) fn checkpoint(last: LogId) -> Checkpoint {
    let machine = Bytes::from(format!("machine at {}", last.index));
    Checkpoint { last, offset: offset_at(last.index + 1), membership: Bytes::from_static(b"members"), machine }
}

/// Record of one run of the script: every disk step, and the expected state after each operation.
pub(super) struct WorkloadTrace {
    pub(super) steps: Vec<Step>,
    /// Expected state after each operation; the first is that of an unused directory.
    pub(super) expected: Vec<DirectoryContent>,
    /// Pairs of (disk steps so far, operation number): `requested` has one per request, `acked` one per
    /// acknowledgement.
    pub(super) requested: Vec<(usize, usize)>,
    pub(super) acked: Vec<(usize, usize)>,
}

impl WorkloadTrace {
    /// Returns how many operations were acknowledged and how many requested within the first `steps` disk steps.
    pub(super) fn operation_bounds(&self, steps: usize) -> (usize, usize) {
        let last_operation =
            |log: &[(usize, usize)]| log.iter().filter(|(step, _)| *step <= steps).map(|(_, n)| *n).max();
        (last_operation(&self.acked).unwrap_or(0), last_operation(&self.requested).unwrap_or(0))
    }
}

/// Future that completes when an operation is acknowledged. A caller that does not want to wait drops it.
struct PendingAck(tokio::sync::oneshot::Receiver<()>);

impl IntoFuture for PendingAck {
    type Output = ();
    type IntoFuture = futures_util::future::BoxFuture<'static, ()>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.0.await.unwrap() })
    }
}

struct Workload {
    node: TestNode,
    directory: Directory,
    groups: BTreeMap<GroupId, Group>,
    latest_checkpoints: BTreeMap<GroupId, Arc<Mutex<Option<Checkpoint>>>>,
    expected: Vec<DirectoryContent>,
    requested: Vec<(usize, usize)>,
    acked: Arc<Mutex<Vec<(usize, usize)>>>,
}

/// Runs the script on a simulated disk.
pub(super) async fn run_workload() -> WorkloadTrace {
    let node = TestNode::new(3);
    node.disk.keep_journal();
    let directory = node.open_with(tiny_options()).await;
    directory.allow_shared_files();
    let mut workload = Workload {
        node,
        directory,
        groups: BTreeMap::new(),
        latest_checkpoints: BTreeMap::new(),
        expected: vec![DirectoryContent::default()],
        requested: Vec::new(),
        acked: Arc::default(),
    };

    workload.run_script().await;
    let acked = workload.acked.lock().clone();
    WorkloadTrace {
        steps: workload.node.disk.journal(),
        expected: workload.expected,
        requested: workload.requested,
        acked,
    }
}

impl Workload {
    async fn run_script(&mut self) {
        self.create(GROUP_A).await;
        self.create(GROUP_B).await;
        self.set_note("cluster", b"id").await;
        self.vote(GROUP_A, b"one");
        self.append(GROUP_A, 1, 2);
        self.append(GROUP_B, 1, 1).await;
        wait_for_seal().await;

        self.vote(GROUP_A, b"two");
        // Requested together, so they share one frame.
        self.append(GROUP_A, 1, 2);
        self.append(GROUP_B, 1, 2);
        self.truncate(GROUP_A, 2);
        self.append(GROUP_A, 2, 2).await;

        self.create(GROUP_C).await;
        self.append(GROUP_C, 1, 1);

        for round in 0..9 {
            self.append(GROUP_A, 2 + round / 4, 3).await;
            self.apply(GROUP_A, 3);
            if round % 3 == 1 {
                self.append(GROUP_B, 3, 1);
                self.vote(GROUP_B, b"three").await;
            }
            if round == 4 {
                wait_for_seal().await;
                self.remove(GROUP_C).await;
            }
        }

        wait_for_seal().await;
        self.trim(GROUP_A).await;
        self.append(GROUP_A, 5, 2);
        self.append(GROUP_B, 4, 1).await;

        self.install(GROUP_B, 5).await;
        self.append(GROUP_B, 5, 2).await;
        self.set_note("cluster", b"another").await;

        for _ in 0..4 {
            self.append(GROUP_A, 6, 3).await;
            self.append(GROUP_B, 6, 2).await;
            self.apply(GROUP_A, 2);
        }

        self.truncate(GROUP_B, 1);
        self.append(GROUP_B, 7, 1);
        self.vote(GROUP_A, b"four").await;
        wait_for_seal().await;
        self.directory.close().await;
    }

    /// Registers the next operation, whose expected effect is `change`; returns its callback and a future for its
    /// acknowledgement.
    fn start_operation(&mut self, change: impl FnOnce(&mut DirectoryContent)) -> (Done, PendingAck) {
        let mut expected = self.expected.last().unwrap().clone();
        change(&mut expected);
        self.expected.push(expected);
        let operation = self.expected.len() - 1;
        self.requested.push((self.node.disk.journal_len(), operation));

        let acked = self.acked.clone();
        let disk = self.node.disk.clone();
        let (tx, rx) = tokio::sync::oneshot::channel();
        let done = move |result: io::Result<()>| {
            result.unwrap();
            acked.lock().push((disk.journal_len(), operation));
            let _ = tx.send(());
        };
        (Box::new(done), PendingAck(rx))
    }

    fn expected_group(&self, group: GroupId) -> &GroupContent {
        &self.expected.last().unwrap().groups[&group]
    }

    async fn create(&mut self, group: GroupId) {
        let (done, _) = self.start_operation(|expected| {
            expected.groups.insert(group, GroupContent { replica: group.0 + 1, ..GroupContent::default() });
        });
        let handle = super::super::create_group(&self.directory, group).await;
        done(Ok(()));

        let latest_checkpoint: Arc<Mutex<Option<Checkpoint>>> = Arc::default();
        self.latest_checkpoints.insert(group, latest_checkpoint.clone());
        handle.set_checkpointer(Box::new(move |reply| {
            if let Some(checkpoint) = latest_checkpoint.lock().clone() {
                let _ = reply.send(checkpoint);
            }
        }));
        self.groups.insert(group, handle);
    }

    async fn remove(&mut self, group: GroupId) {
        let (done, _) = self.start_operation(|expected| drop(expected.groups.remove(&group)));
        self.groups.remove(&group);
        self.directory.remove(group).await.unwrap();
        done(Ok(()));
    }

    async fn set_note(&mut self, key: &str, value: &'static [u8]) {
        let value = Bytes::from_static(value);
        let (done, _) = self.start_operation(|expected| drop(expected.notes.insert(key.into(), value.clone())));
        self.directory.set_metadata(key, value).await.unwrap();
        done(Ok(()));
    }

    fn vote(&mut self, group: GroupId, vote: &'static [u8]) -> PendingAck {
        let vote = Bytes::from_static(vote);
        let (done, wait) =
            self.start_operation(|expected| expected.groups.get_mut(&group).unwrap().vote = Some(vote.clone()));
        self.groups[&group].save_vote(vote, done);
        wait
    }

    fn append(&mut self, group: GroupId, term: u64, count: u64) -> PendingAck {
        let first = self.expected_group(group).next_index();
        let ids: Vec<LogId> = (first..first + count).map(|index| LogId { term, index }).collect();
        let (done, wait) =
            self.start_operation(|expected| expected.groups.get_mut(&group).unwrap().entries.extend(&ids));
        self.groups[&group].append(ids.into_iter().map(|id| expected_entry(group, id)).collect(), done);
        wait
    }

    fn truncate(&mut self, group: GroupId, count: usize) {
        let mut next = 0;
        let (done, _) = self.start_operation(|expected| {
            let content = expected.groups.get_mut(&group).unwrap();
            content.entries.truncate(content.entries.len() - count);
            next = content.next_index();
        });
        self.groups[&group].truncate_after(next - 1, done);
    }

    fn apply(&mut self, group: GroupId, count: usize) {
        let handle = &self.groups[&group];
        let from = handle.applied().map_or(0, |applied| applied.index + 1);
        let ids = self.expected_group(group).entries.iter().filter(|id| id.index >= from).take(count);
        for id in ids {
            handle.note_applied(vec![stamp(id.index)]);
            if id.index % ENTRIES_PER_SEGMENT == ENTRIES_PER_SEGMENT - 1 {
                handle.seal(checkpoint(*id));
            }
            *self.latest_checkpoints[&group].lock() = Some(checkpoint(*id));
        }
    }

    async fn trim(&mut self, group: GroupId) {
        let applied = self.groups[&group].applied().unwrap();
        let upto = self.groups[&group].trim(offset_at(applied.index)).expect("a segment must end at this offset");
        let (done, wait) = self.start_operation(|expected| {
            let content = expected.groups.get_mut(&group).unwrap();
            content.purged = Some(upto);
            content.entries.retain(|id| id.index > upto.index);
        });
        self.groups[&group].purge(upto, done);
        wait.await;
    }

    async fn install(&mut self, group: GroupId, term: u64) {
        let last = LogId { term, index: self.expected_group(group).next_index() + 4 };
        let (done, wait) = self.start_operation(|expected| {
            let content = expected.groups.get_mut(&group).unwrap();
            content.purged = Some(last);
            content.entries.clear();
        });
        *self.latest_checkpoints[&group].lock() = Some(checkpoint(last));
        self.groups[&group].install(checkpoint(last), done);
        wait.await;
    }
}

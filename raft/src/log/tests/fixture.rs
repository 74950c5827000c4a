//! A data directory with the thresholds of production for shared files, whose groups are written together.

use super::{super::identity, *};
use crate::disk::Disk as _;

/// A batch of 16 records of 1 KiB, with their headers.
pub(super) const BATCH_BYTES: usize = (16 << 10) + 300;
pub(super) const FILE_BYTES: u64 = 1 << 20;
pub(super) const ENTRIES_PER_SEGMENT: u64 = 64;

pub(super) fn options() -> Options {
    Options { wal_file_bytes: FILE_BYTES, free_bytes_min: 4 * FILE_BYTES, ..small_options() }
}

pub(super) fn stamp(index: u64) -> Stamp {
    Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() }
}

pub(super) fn checkpoint(index: u64) -> Checkpoint {
    Checkpoint { last: LogId { term: 1, index }, offset: index + 1, membership: Bytes::new(), machine: Bytes::new() }
}

/// Groups that are written together: each flush has one entry of each.
pub(super) struct Fixture {
    pub(super) node: TestNode,
    pub(super) directory: Directory,
    pub(super) groups: Vec<Group>,
    payload_len: usize,
    pub(super) entries_per_segment: u64,
    pub(super) end: u64,
}

impl Fixture {
    pub(super) async fn new(groups: u64, payload_len: usize) -> Self {
        Self::with_disk_bytes(groups, payload_len, 64 * FILE_BYTES).await
    }

    pub(super) async fn with_disk_bytes(groups: u64, payload_len: usize, bytes: u64) -> Self {
        let mut node = TestNode::new(groups);
        node.disk = SimDisk::new(node.env.clone(), SimLimits { bytes, ..SimLimits::default() });
        let directory = node.open_with(options()).await;
        directory.allow_shared_files();
        let mut fixture =
            Self { node, directory, groups: Vec::new(), payload_len, entries_per_segment: ENTRIES_PER_SEGMENT, end: 0 };
        for group in 0..groups {
            fixture.groups.push(create_group(&fixture.directory, GroupId(GROUP_A.0 + group)).await);
        }
        fixture
    }

    pub(super) fn entry(&self, group: &Group, index: u64) -> Entry {
        let mut payload = vec![b'x'; self.payload_len];
        let label = format!("<{} {index}>", group.id());
        payload[..label.len()].copy_from_slice(label.as_bytes());
        Entry { index, term: 1, kind: 0, payload: Bytes::from(payload).into() }
    }

    pub(super) async fn write(&mut self, count: u64) {
        for index in self.end..self.end + count {
            let appends = self.groups.iter().map(|group| append(group, vec![self.entry(group, index)]));
            futures_util::future::try_join_all(appends).await.unwrap();
            for group in &self.groups {
                group.note_applied(vec![stamp(index)]);
                if (index + 1).is_multiple_of(self.entries_per_segment) {
                    group.seal(checkpoint(index));
                }
            }
            // The recycler keeps up, and the log is never idle for long enough to seal a flush.
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
        self.end += count;
        self.settle().await;
    }

    pub(super) async fn settle(&self) {
        self.directory.refresh_free_space();
        tokio::time::sleep(Duration::from_secs(5)).await;
    }

    pub(super) async fn restart(&mut self) {
        self.node.power_loss();
        self.directory = self.node.open_with(options()).await;
        self.directory.allow_shared_files();
        for group in &mut self.groups {
            *group = self.directory.group(group.id()).expect("the group must be healthy");
            let from = group.applied().map_or(0, |applied| applied.index + 1);
            group.note_applied((from..self.end).map(stamp).collect());
        }
    }

    pub(super) async fn rename(&self, from: &str, to: &str) {
        self.node.disk.rename(from, to).await.unwrap();
        for path in [from, to] {
            self.node.disk.sync_directory(path.rsplit_once('/').map_or("", |(directory, _)| directory)).await.unwrap();
        }
    }

    /// Takes all but `bytes` of the free space, as another program would.
    pub(super) async fn leave_free(&self, bytes: u64) {
        let disk = &self.node.disk;
        let ballast = disk.open("ballast", true).await.unwrap();
        ballast.set_len(ballast.len().await.unwrap() + disk.free_bytes().unwrap() - bytes).await.unwrap();
        ballast.sync().await.unwrap();
        disk.sync_directory("").await.unwrap();
    }

    pub(super) async fn trim(&self, group: &Group, offset: u64) {
        let (done, wait) = completion_channel();
        group.purge(group.trim(offset).unwrap(), done);
        wait.await.unwrap().unwrap();
    }

    pub(super) async fn assert_readable(&self, group: &Group) {
        let mut next = group.start_offset();
        while next < self.end {
            for applied in group.read_applied(next, 100_000).await.unwrap() {
                assert!(applied == Applied { entry: self.entry(group, next), stamp: stamp(next) }, "entry {next}");
                next += 1;
            }
        }
    }

    /// Returns the bytes that shared files and the files of groups occupy.
    pub(super) async fn stored_bytes(&self) -> u64 {
        let mut bytes = 0;
        for (path, _) in self.node.disk.files() {
            if path.ends_with(".shared") || path.starts_with("groups/") {
                bytes += self.node.disk.open(&path, false).await.unwrap().occupied_bytes().await.unwrap();
            }
        }
        bytes
    }

    pub(super) fn format_version(&self) -> u16 {
        identity::decode(&self.node.disk.content(identity::PATH).unwrap().into()).unwrap().1
    }

    /// Returns the shared file and the position of an entry's payload.
    pub(super) fn locate(&self, group: &Group, index: u64) -> (String, u64) {
        let label = format!("<{} {index}>", group.id());
        let locate = |path: String| self.node.find_in_file(&path, label.as_bytes()).map(|position| (path, position));
        self.node.files_ending_with(".shared").into_iter().find_map(locate).expect("the entry must be shared")
    }
}

//! Shared files on the file system of the temporary directory, which must be able to punch holes.
#![cfg(target_os = "linux")]

use super::{super::jobs::RecyclerJob, *};
use crate::{clock, disk::RealDisk};
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// A batch of 16 records of 1 KiB, with their headers.
const BATCH_BYTES: usize = (16 << 10) + 300;

fn written_bytes() -> u64 {
    let io = fs::read_to_string("/proc/self/io").unwrap_or_default();
    io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).map_or(0, |bytes| bytes.parse().unwrap())
}

/// Returns all files below `directory`.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Waits until the recycler has done all that it can.
async fn settle(group: &Group) {
    loop {
        let _ = group.core.recycler_jobs.send(RecyclerJob::Reclaim);
        let (done, wait) = tokio::sync::oneshot::channel();
        let _ = group.core.recycler_jobs.send(RecyclerJob::Barrier(done));
        wait.await.unwrap();
        if !group.core.context.has_space_to_reclaim() {
            return;
        }
    }
}

/// Groups that are written together: each flush has one batch of each.
struct Fixture {
    temp_dir: tempfile::TempDir,
    directory: Directory,
    groups: Vec<Group>,
    template: Entry,
    end: u64,
}

impl Fixture {
    async fn new(groups: u64, batch_bytes: usize, wal_file_bytes: u64) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let options = Options { wal_file_bytes, cache_bytes: 0, free_bytes_min: 0, ..Options::default() };
        let disk = Arc::new(RealDisk::new(temp_dir.path()).unwrap());
        let directory = Directory::open(disk, options, Env::real()).await.unwrap();
        let mut fixture = Self { temp_dir, directory, groups: Vec::new(), template: entry(0, 1, batch_bytes), end: 0 };
        for group in 0..groups {
            fixture.groups.push(create_group(&fixture.directory, GroupId(GROUP_A.0 + group)).await);
        }
        fixture
    }

    fn batch_bytes(&self) -> u64 {
        self.template.payload.len() as u64
    }

    /// Appends about `bytes` of payload. Returns the bytes that the process wrote per 1,000 of them.
    async fn write(&mut self, bytes: u64) -> u64 {
        let flush_bytes = self.groups.len() as u64 * self.batch_bytes();
        let flushes = bytes / flush_bytes;
        let written_before = written_bytes();
        for index in self.end..self.end + flushes {
            let appends = self.groups.iter().map(|group| append(group, vec![Entry { index, ..self.template.clone() }]));
            futures_util::future::try_join_all(appends).await.unwrap();
            let stamp = Stamp { index, offset: index, offset_end: index + 1, ..Stamp::default() };
            self.groups.iter().for_each(|group| group.note_applied(vec![stamp.clone()]));
        }
        self.end += flushes;
        settle(&self.groups[0]).await;
        (written_bytes() - written_before) * 1_000 / (flushes * flush_bytes)
    }

    /// Returns the number of the first group's entries that are in segments.
    fn moved_entries(&self) -> u64 {
        self.groups[0].shared.state().moved.unwrap().index + 1
    }

    /// Evicts all files from the page cache, and reads the first group's segments. Returns the rate in MB/s.
    async fn read_cold(&self) -> u64 {
        for path in files_below(self.temp_dir.path()) {
            rustix::fs::fadvise(fs::File::open(path).unwrap(), 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }

        let end = self.moved_entries();
        let started = clock::now();
        let mut next = 0;
        while next < end {
            let read = self.groups[0].read_applied(next, 1 << 20).await.unwrap();
            assert!(read[0].entry == Entry { index: next, ..self.template.clone() });
            next += read.len() as u64;
        }
        next * self.batch_bytes() / u64::try_from(started.elapsed().as_micros()).unwrap().max(1)
    }

    /// Removes all groups but the first. Returns the bytes on disk per 1,000 payload bytes, both outside the WAL.
    async fn keep_first_group(&self) -> u64 {
        for group in &self.groups[1..] {
            self.directory.remove(group.id()).await.unwrap();
        }
        settle(&self.groups[0]).await;

        let mut files = files_below(self.temp_dir.path());
        files.retain(|path| path.extension().is_some_and(|suffix| suffix != "wal"));
        let stored: u64 = files.iter().map(|path| path.metadata().unwrap().blocks() * 512).sum();
        stored * 1_000 / (self.moved_entries() * self.batch_bytes() - referenced_bytes_in_wal(&self.groups[0]))
    }
}

#[tokio::test]
async fn holes_free_the_space_of_removed_groups_and_leave_the_others_readable() {
    run_local(async {
        let mut fixture = Fixture::new(3, BATCH_BYTES, 2 << 20).await;
        fixture.directory.allow_shared_files();
        fixture.write(16 << 20).await;

        let stored_per_mille = fixture.keep_first_group().await;
        assert!(stored_per_mille <= 1_300, "{stored_per_mille}");
        fixture.read_cold().await;
        fixture.directory.close().await;
    })
    .await;
}

#[tokio::test]
#[ignore = "a measurement; run it alone"]
async fn measure_copied_and_shared_payloads() {
    const FILE_BYTES: u64 = 32 << 20;
    const READS: usize = 9;

    run_local(async {
        for (groups, batch_bytes) in [(1, BATCH_BYTES), (12, BATCH_BYTES), (1, 8 * BATCH_BYTES), (12, 8 * BATCH_BYTES)]
        {
            let mut copied = Fixture::new(groups, batch_bytes, FILE_BYTES).await;
            let mut shared = Fixture::new(groups, batch_bytes, FILE_BYTES).await;
            shared.directory.allow_shared_files();
            let mut written = Vec::new();
            for fixture in [&mut copied, &mut shared] {
                // The first files are filled with zeros.
                fixture.write(4 * FILE_BYTES).await;
                written.push(fixture.write(4 * FILE_BYTES).await);
            }

            let mut rates = [Vec::new(), Vec::new()];
            for _ in 0..READS {
                rates[0].push(copied.read_cold().await);
                rates[1].push(shared.read_cold().await);
            }
            let rates = rates.map(|mut rates| *rates.select_nth_unstable(READS / 2).1);

            let stored = [copied.keep_first_group().await, shared.keep_first_group().await];
            eprintln!(
                "{groups} groups, {} KiB, [copied, shared]: per 1,000 payload bytes {written:?} written and {stored:?} \
                 stored; cold read of one group {rates:?} MB/s",
                batch_bytes >> 10
            );
            copied.directory.close().await;
            shared.directory.close().await;
        }
    })
    .await;
}

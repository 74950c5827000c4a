//! A disk that fills up at any moment: the directory keeps running, and loses no entry.

use super::*;
use crate::disk::Disk;
use futures_util::FutureExt as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const DISK_BYTES: u64 = 3 << 20;
const ENTRY_BYTES: usize = 9_000;
/// The file with which another program takes the disk's space.
const BALLAST: &str = "ballast";

/// Leaves no more than `free` bytes on the disk.
async fn fill(disk: &SimDisk, free: u64) {
    let file = disk.open(BALLAST, true).await.unwrap();
    let len = file.len().await.unwrap() + disk.free_bytes().unwrap().saturating_sub(free);
    // The log may have taken some of the space meanwhile.
    let _ = file.set_len(len).await;
}

/// Runs `work`, and gives the disk its space back if the work waits for that.
async fn with_space_if_needed<T>(disk: &SimDisk, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    if let Ok(done) = tokio::time::timeout(Duration::from_secs(2), &mut work).await {
        return done;
    }
    disk.remove(BALLAST).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), work).await.expect("work must finish once there is space")
}

/// A log whose entries each hold one record, and are applied as soon as they are durable.
struct Owner {
    log: Group,
    end: Arc<AtomicU64>,
}

impl Owner {
    /// Checks that `log` has the entries below `end` that were not purged, and applies them.
    async fn recover(log: Group, end: u64) -> Self {
        assert_eq!(log.last().map_or(0, |last| last.index + 1), end);
        let first = log.purged().map_or(0, |purged| purged.index + 1);
        let expected: Vec<_> = (first..end).map(|index| entry(index, 1, ENTRY_BYTES)).collect();
        assert!(log.read(first, end, usize::MAX / 2).await.unwrap() == expected, "entries {first}..{end} differ");

        let owner = Self { log, end: Arc::default() };
        owner.apply(end);
        let end = owner.end.clone();
        owner.log.set_checkpointer(Box::new(move |reply| {
            let offset = end.load(Relaxed);
            if let Some(index) = offset.checked_sub(1) {
                let last = LogId { term: 1, index };
                let _ = reply.send(Checkpoint { last, offset, membership: Bytes::new(), machine: "state".into() });
            }
        }));
        owner
    }

    fn apply(&self, end: u64) {
        let stamp =
            |index| Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() };
        self.log.note_applied((self.log.applied().map_or(0, |applied| applied.index + 1)..end).map(stamp).collect());
        self.end.store(end, Relaxed);
    }

    async fn append(&self) {
        let index = self.end.load(Relaxed);
        append(&self.log, vec![entry(index, 1, ENTRY_BYTES)]).await.unwrap();
        self.apply(index + 1);
    }

    async fn delete_all(&self) {
        self.log.roll().await;
        if let Some(upto) = self.log.trim(self.end.load(Relaxed)) {
            let (done, purged) = completion_channel();
            self.log.purge(upto, done);
            purged.await.unwrap().unwrap();
        }
    }
}

async fn run_random_steps(seed: u64) {
    let mut node = TestNode::new(seed);
    node.disk = SimDisk::new(node.env.clone(), SimLimits { bytes: DISK_BYTES, ..SimLimits::default() });
    let mut ends = [0, 0];

    for _ in 0..5 {
        let directory = with_space_if_needed(&node.disk, node.open()).await;
        let mut owners = Vec::new();
        for (group, end) in [GROUP_A, GROUP_B].into_iter().zip(ends) {
            let log = with_space_if_needed(&node.disk, create_group(&directory, group)).await;
            owners.push(Owner::recover(log, end).await);
        }

        for _ in 0..60 {
            directory.refresh_free_space();
            let owner = &owners[usize::from(node.env.random_below(3) == 0)];
            match node.env.random_below(20) {
                0 | 1 => fill(&node.disk, node.env.random_below(3) * 20_000).await,
                2 => node.disk.remove(BALLAST).await.unwrap(),
                3 | 4 => with_space_if_needed(&node.disk, owner.delete_all()).await,
                5 => wait_for_seal().await,
                _ => with_space_if_needed(&node.disk, owner.append()).await,
            }
        }

        let failure = directory.failed().now_or_never();
        assert!(failure.is_none(), "seed {seed}: {failure:?}");
        ends = [0, 1].map(|n| owners[n].end.load(Relaxed));
        node.power_loss();
    }
}

#[tokio::test(start_paused = true)]
async fn log_keeps_all_entries_when_the_disk_fills_up_between_appends_deletions_and_power_losses() {
    for seed in 0..20 {
        run_local(run_random_steps(seed)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn hung_write_to_a_segment_counts_as_an_unfinished_write() {
    run_local(async {
        let node = TestNode::new(1);
        let directory = node.open().await;
        let owner = Owner::recover(create_group(&directory, GROUP_A).await, 0).await;
        owner.append().await;

        node.disk.slow_down_syncs(".seg", u32::MAX);
        assert!(tokio::time::timeout(Duration::from_secs(4), owner.log.roll()).await.is_err());
        assert_eq!(directory.write_age(), Duration::ZERO, "a slow write in the background delays no request");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(directory.write_age() > Duration::from_secs(5) && directory.stats().flush_age_ms > 5_000);
    })
    .await;
}

//! Conformance suite that a log passes on any disk.

use super::*;
use crate::disk::{Disk, RealDisk};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Writes to a log on `disk`, then closes and reopens it several times, and checks that its content stays the same.
async fn check_conformance(disk: Arc<dyn Disk>, env: Env) {
    let directory = Directory::open(disk.clone(), small_options(), env.clone()).await.unwrap();
    let id = directory.id();
    let group = create_group(&directory, GROUP_A).await;
    let other = create_group(&directory, GROUP_B).await;
    assert_eq!((group.last(), group.vote(), group.purged()), (None, None, None));

    save_vote(&group, b"first").await.unwrap();
    append(&group, (0..20).map(|i| entry(i, 1, 300)).collect()).await.unwrap();
    append(&other, vec![entry(0, 4, 40_000)]).await.unwrap();
    truncate(&group, 14).await.unwrap();
    append(&group, (15..30).map(|i| entry(i, 2, 700)).collect()).await.unwrap();
    save_vote(&group, b"second").await.unwrap();
    directory.set_metadata("cluster", Bytes::from_static(b"id")).await.unwrap();
    assert_log_content(&group, &other).await;

    directory.close().await;
    assert!(append(&group, vec![entry(30, 2, 10)]).await.is_err(), "an append after close must fail");
    drop((group, other, directory));

    for _ in 0..3 {
        let directory = Directory::open(disk.clone(), small_options(), env.clone()).await.unwrap();
        assert_eq!(directory.id(), id);
        assert_eq!(directory.metadata("cluster"), Some(Bytes::from_static(b"id")));
        let group = directory.group(GROUP_A).unwrap();
        let other = directory.group(GROUP_B).unwrap();
        assert_log_content(&group, &other).await;
        directory.close().await;
    }

    let directory = Directory::open(disk.clone(), small_options(), env.clone()).await.unwrap();
    directory.remove(GROUP_A).await.unwrap();
    assert!(directory.group(GROUP_A).is_none());
    assert!(matches!(directory.create(GROUP_B, ReplicaId(9)).await, Err(CreateError::Exists { .. })));
    directory.close().await;

    let directory = Directory::open(disk, small_options(), env).await.unwrap();
    assert_eq!(directory.groups(), vec![(GROUP_B, ReplicaId(GROUP_B.0 + 1), Health::Good)]);
    directory.close().await;
}

async fn assert_log_content(group: &Group, other: &Group) {
    assert_eq!(group.vote(), Some(Bytes::from_static(b"second")));
    assert_eq!(group.last(), Some(LogId { term: 2, index: 29 }));
    assert_eq!(group.terms(), vec![LogId { term: 1, index: 0 }, LogId { term: 2, index: 15 }]);
    let expected: Vec<_> = (0..30).map(|i| if i < 15 { entry(i, 1, 300) } else { entry(i, 2, 700) }).collect();
    assert_eq!(group.read(0, 30, usize::MAX).await.unwrap(), expected);
    assert_eq!(group.read(3, 99, 650).await.unwrap(), expected[3..5]);
    assert_eq!(group.read(3, 99, 0).await.unwrap(), expected[3..4]);
    assert_eq!(group.read(30, 40, 10).await.unwrap(), []);
    assert_eq!(other.read(0, 1, 1).await.unwrap(), vec![entry(0, 4, 40_000)]);
}

#[tokio::test(start_paused = true)]
async fn raft_log_on_simulated_disk_keeps_its_content_when_closed_and_reopened() {
    for seed in 0..8 {
        let node = TestNode::new(seed);
        run_local(check_conformance(node.disk.clone(), node.env.clone())).await;
    }
}

#[tokio::test]
async fn raft_log_on_real_disk_keeps_its_content_when_closed_and_reopened() {
    let temp_dir = tempfile::tempdir().unwrap();
    run_local(check_conformance(Arc::new(RealDisk::new(temp_dir.path()).unwrap()), Env::real())).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_creations_and_removals_of_raft_groups_are_batched_into_few_wal_flushes() {
    const GROUPS: u64 = 64;
    let node = TestNode::new(3);
    run_local(async {
        let directory = node.open().await;
        let ids = || (0..GROUPS).map(|n| GroupId(2_000 + n));

        let before = directory.stats().sync_seq;
        let creations = ids().map(|group| directory.create(group, ReplicaId(1)));
        futures_util::future::try_join_all(creations).await.unwrap();
        let between = directory.stats().sync_seq;
        futures_util::future::try_join_all(ids().map(|group| directory.remove(group))).await.unwrap();
        let flushes = (between - before, directory.stats().sync_seq - between);
        assert!(flushes.0 < GROUPS / 4 && flushes.1 < GROUPS / 4, "{flushes:?} flushes for {GROUPS} Raft groups");

        // Of two concurrent creations of the same group, one is rejected.
        let first = directory.create(GROUP_A, ReplicaId(1));
        let second = directory.create(GROUP_A, ReplicaId(2));
        let (first, second) = tokio::join!(first, second);
        assert!(first.is_ok() && matches!(second, Err(CreateError::Exists { .. })));

        directory.close().await;
        drop(directory);
        assert_eq!(node.open().await.groups(), vec![(GROUP_A, ReplicaId(1), Health::Good)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn raft_log_loses_only_a_suffix_of_unacknowledged_operations_in_a_crash() {
    let mut total = CrashLosses::default();
    for seed in 0..60 {
        let losses = run_local(run_crash_cycles(seed)).await;
        total = CrashLosses {
            kept: total.kept + losses.kept,
            lost: total.lost + losses.lost,
            lost_bytes: total.lost_bytes + losses.lost_bytes,
        };
    }
    // Without losses all of the above would hold for any log.
    assert!(total.kept > 100 && total.lost > 1_000 && total.lost_bytes > 100_000, "{total:?}");
}

/// Counts of unacknowledged operations that survived a crash or were lost, and of the bytes lost to power losses.
#[derive(Debug, Default)]
struct CrashLosses {
    kept: usize,
    lost: usize,
    lost_bytes: u64,
}

/// State of the three test groups: for each, its next entry index and its vote as a number.
type GroupStates = [(u64, u64); 3];

/// Appends and votes in three groups without waiting, then loses power or kills the process at a random moment; does so
/// four times. All operations are sent in one order: the next start must find the result of a prefix of them that
/// includes every acknowledged operation. That must hold across flushes and for both kinds of crash.
async fn run_crash_cycles(seed: u64) -> CrashLosses {
    const CRASHES: u64 = 4;
    let mut node = TestNode::new(seed);
    let mut losses = CrashLosses::default();

    // `history`: the state found at the last start, then the state after each operation. `acked`: the number of
    // acknowledged operations.
    let mut history = vec![GroupStates::default()];
    let mut acked = 0;
    for incarnation in 0..=CRASHES {
        let directory = node.open().await;
        assert_eq!(
            directory.groups().len(),
            if incarnation == 0 { 0 } else { 3 },
            "seed {seed}: acknowledged Raft group creations must survive"
        );

        let mut groups = Vec::new();
        let mut current = GroupStates::default();
        for (id, current) in (2000..).map(GroupId).zip(&mut current) {
            let group = match directory.group(id) {
                Some(group) => group,
                None => directory.create(id, ReplicaId(1)).await.unwrap(),
            };
            let next = group.last().map_or(0, |last| last.index + 1);
            *current = (next, group.vote().map_or(0, |vote| u64::from_le_bytes(vote[..].try_into().unwrap())));
            let entries = group.read(0, next, usize::MAX).await.unwrap();
            assert_eq!(entries, (0..next).map(|i| entry(i, 1, payload_len(seed, i))).collect::<Vec<_>>());
            groups.push(group);
        }

        let kept = history.iter().rposition(|state| *state == current);
        let kept = kept
            .unwrap_or_else(|| panic!("seed {seed}: {current:?} is not the result of any prefix of the operations"));
        let sent = history.len() - 1;
        assert!(kept >= acked, "seed {seed}: only {kept} of {sent} operations survived, but {acked} were acknowledged");
        (losses.kept, losses.lost) = (losses.kept + kept - acked, losses.lost + sent - kept);
        if incarnation == CRASHES {
            break;
        }

        history = vec![current];
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let done = |n: usize| -> Done {
            let acknowledged = acknowledged.clone();
            Box::new(move |result| {
                result.unwrap();
                acknowledged.fetch_max(n, Relaxed);
            })
        };

        for round in 0..node.env.random_below(60) {
            for (group_index, group) in groups.iter().enumerate() {
                let next = current[group_index].0;
                let count = 1 + node.env.random_below(3);
                current[group_index].0 = next + count;
                group.append(
                    (next..next + count).map(|i| entry(i, 1, payload_len(seed, i))).collect(),
                    done(history.len()),
                );
                history.push(current);
                current[group_index].1 = 1 + incarnation * 1000 + round;
                group.save_vote(Bytes::copy_from_slice(&current[group_index].1.to_le_bytes()), done(history.len()));
                history.push(current);
            }
            if node.env.random_below(3) == 0 {
                tokio::time::sleep(Duration::from_micros(node.env.random_below(3000))).await;
            }
        }

        if node.env.random_below(3) == 0 {
            node.kill();
        } else {
            node.power_loss();
        }
        acked = acknowledged.load(Relaxed);
    }

    losses.lost_bytes = node.disk.lost_bytes();
    losses
}

fn payload_len(seed: u64, index: u64) -> usize {
    usize::try_from((seed * 31 + index * 97) % 1500).unwrap()
}

#[tokio::test(start_paused = true)]
async fn log_storage_rejects_all_further_writes_after_one_fsync_failure() {
    run_local(async {
        let node = TestNode::new(3);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        append(&group, vec![entry(0, 1, 10)]).await.unwrap();
        wait_for_seal().await;

        node.disk.fail_next_sync();
        assert!(append(&group, vec![entry(1, 1, 10)]).await.is_err());
        assert!(append(&group, vec![entry(2, 1, 10)]).await.is_err());
        assert!(save_vote(&group, b"v").await.is_err());
        assert!(directory.failed().await.to_string().contains("simulated sync failure"));
    })
    .await;
}

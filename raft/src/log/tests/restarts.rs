//! Tests of repeated starts of a data directory: they leave few files behind, take little memory, and keep the
//! directory's state.

use super::{
    super::{
        checkpoint as files,
        entry::ReplicaKey,
        frame::CrcSeed,
        fuzz::{DIRECTORY, wal_frame_seeds},
        replay::Replay,
        scan::scan_frames,
    },
    *,
};
use crate::disk::Disk;

#[tokio::test(start_paused = true)]
async fn number_of_wal_files_stays_bounded_across_frequent_restarts() {
    run_local(async {
        let mut node = TestNode::new(12);
        drop(create_group(&node.open().await, GROUP_A).await);

        for start in 0..20 {
            node.kill();
            let directory = node.open().await;
            let group = directory.group(GROUP_A).unwrap();
            append(&group, vec![entry(start, 1, 100)]).await.unwrap();
            wait_for_seal().await;
            if start % 3 == 0 {
                directory.close().await;
            }
            let stats = directory.stats();
            assert!(stats.stalls == 0 && stats.wal_files <= small_options().wal_files_max, "start {start}: {stats:?}");
        }

        node.power_loss();
        let found = node.open().await.group(GROUP_A).unwrap().read(0, 99, usize::MAX).await.unwrap();
        assert_eq!(found, (0..20).map(|i| entry(i, 1, 100)).collect::<Vec<_>>());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn number_of_wal_files_stays_bounded_under_many_small_appends() {
    run_local(async {
        for idle in [Duration::ZERO, Duration::from_millis(100)] {
            let node = TestNode::new(13);
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;
            for i in 0..400 {
                append(&group, vec![entry(i, 1, 100)]).await.unwrap();
                tokio::time::sleep(idle).await;
                let stats = directory.stats();
                assert!(stats.stalls == 0 && stats.wal_files <= small_options().wal_files_max, "append {i}: {stats:?}");
            }
        }
    })
    .await;
}

/// With more full WAL files than `wal_files_max` and none of their entries applied, an idle log stops copying those
/// entries to new files.
#[tokio::test(start_paused = true)]
async fn idle_wal_does_not_endlessly_copy_unapplied_entries_to_new_files() {
    run_local(async {
        let node = TestNode::new(14);
        let directory = node.open_with(Options { wal_files_max: 2, ..small_options() }).await;
        let group = create_group(&directory, GROUP_A).await;
        for i in 0..60 {
            append(&group, vec![entry(i, 1, 9000)]).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(10)).await;
        let idle_stats = directory.stats();
        assert!(idle_stats.wal_files > 2, "{idle_stats:?}");
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert_eq!(directory.stats(), idle_stats);
    })
    .await;
}

#[test]
fn state_recovered_from_wal_holds_no_reference_to_the_file_read_buffer() {
    let file = Bytes::from(wal_frame_seeds()[1][1..].to_vec());
    let mut replay = Replay::default();
    let scanned = scan_frames(CrcSeed::new(DIRECTORY, 3), 3, &file);
    replay.replay_file(&scanned, None);
    drop(scanned);
    assert!(!replay.metadata.is_empty());
    assert!(file.is_unique(), "{:?}", replay.metadata);
}

#[tokio::test(start_paused = true)]
async fn wal_recovery_keeps_the_newer_of_two_state_machine_checkpoints() {
    let checkpoint = |index| {
        let membership = Bytes::from_static(b"members");
        let machine = Bytes::from_static(b"machine");
        Checkpoint { last: LogId { term: 1, index }, offset: 40, membership, machine }
    };

    run_local(async {
        let mut node = TestNode::new(15);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        let (done, wait) = completion_channel();
        group.install(checkpoint(10), done);
        wait.await.unwrap().unwrap();
        append(&group, (11..20).map(|i| entry(i, 1, 100)).collect()).await.unwrap();
        group.note_applied(
            (11..16).map(|index| Stamp { index, offset: 40, offset_end: 40, ..Stamp::default() }).collect(),
        );
        move_applied(&group).await;
        wait_for_seal().await;
        node.kill();

        // Writes a restart checkpoint that is newer than the install, as the recycler does while the install record is
        // still in the WAL.
        let owner = ReplicaKey { group: GROUP_A, replica: group.replica() };
        let path = files::restart_checkpoint_path(owner);
        files::write(&*node.disk, owner, &path, &checkpoint(15)).await.unwrap();

        for _ in 0..2 {
            let directory = node.open().await;
            assert_eq!(directory.group(GROUP_A).unwrap().restart_checkpoint(), Some(checkpoint(15)));
            assert_eq!(files::read(&*node.disk as &dyn Disk, owner, &path).await.unwrap(), Some(checkpoint(15)));
            node.kill();
        }
    })
    .await;
}

/// The process is killed between the write and the sync of an empty frame that seals a flush.
#[tokio::test(start_paused = true)]
async fn power_loss_after_a_restart_may_lose_the_unsynced_seal_of_the_previous_process() {
    run_local(async {
        for seed in 0..8 {
            let mut node = TestNode::new(seed);
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;
            append(&group, vec![entry(0, 1, 100)]).await.unwrap();
            node.disk.slow_down_syncs(".wal", 100_000);
            wait_for_seal().await;
            assert!(node.disk.unsynced_bytes() > 0);
            node.disk.slow_down_syncs("", 1);
            node.kill();

            let _restarted = node.open().await;
            node.power_loss();
            let directory = node.open().await;
            assert_eq!(health(&directory, GROUP_A), Health::Good, "seed {seed}");
            assert_eq!(directory.group(GROUP_A).unwrap().read(0, 1, 100).await.unwrap(), [entry(0, 1, 100)]);
        }
    })
    .await;
}

/// The file with the directory's id is missing, as after an incomplete restore or a careless deletion. The id is
/// recovered from `wal/newest`; without that file too, opening fails and changes nothing.
#[tokio::test(start_paused = true)]
async fn log_entries_survive_deletion_of_the_data_directory_id_file() {
    run_local(async {
        for (seed, has_newest_marker) in [(16, true), (17, false)] {
            let mut node = TestNode::new(seed);
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;
            let id = directory.id();
            append(&group, vec![entry(0, 1, 100)]).await.unwrap();
            wait_for_seal().await;

            drop((directory, group));
            node.kill();
            node.disk.remove("directory").await.unwrap();

            if has_newest_marker {
                for _ in 0..2 {
                    let directory = node.open().await;
                    assert_eq!((directory.id(), health(&directory, GROUP_A)), (id, Health::Good));
                    assert_eq!(directory.group(GROUP_A).unwrap().read(0, 9, 999).await.unwrap(), [entry(0, 1, 100)]);
                    node.kill();
                }
                continue;
            }

            node.disk.remove("wal/newest").await.unwrap();
            let before = node.disk.files();
            let error = Directory::open(node.disk.clone(), small_options(), node.env.clone()).await.err().unwrap();
            assert!(matches!(&error, OpenError::Damaged { file, .. } if file == "directory"), "{error}");
            assert_eq!(node.disk.files(), before, "a failed open must not change any file");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn persisted_startup_counter_increases_on_restart_and_reverts_when_a_backup_is_restored() {
    run_local(async {
        let mut node = TestNode::new(18);
        let mut snapshot = None;
        for starts in 1..=4 {
            assert_eq!(node.open().await.starts(), starts);
            if starts == 2 {
                snapshot = Some(node.disk.snapshot());
            }
            node.power_loss();
        }

        node.disk = node.disk.restart_from(&snapshot.unwrap(), node.env.clone());
        assert_eq!(node.open().await.starts(), 3);
    })
    .await;
}

/// Applied entries were committed: a replica rejects their truncation, even after a restart.
#[tokio::test(start_paused = true)]
async fn applied_entries_cannot_be_truncated_after_restart() {
    let stamp = |index| Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() };
    run_local(async {
        // With and without a clean close; `last_known_applied` is an index that later processes must know as applied.
        for (seed, clean_close, known_applied) in [(19, true, 8), (20, false, 5)] {
            let mut node = TestNode::new(seed);
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;
            append(&group, (0..10).map(|index| entry(index, 1, 100)).collect()).await.unwrap();

            group.note_applied((0..=5).map(stamp).collect());
            tokio::time::sleep(Duration::from_secs(2)).await;
            group.note_applied((6..=8).map(stamp).collect());
            if clean_close {
                directory.close().await;
            }
            drop((directory, group));

            for _ in 0..3 {
                node.power_loss();
                let directory = node.open().await;
                let group = directory.group(GROUP_A).unwrap();
                group.check_truncation(9).unwrap();
                let error = group.check_truncation(known_applied).unwrap_err().to_string();
                assert!(error.contains("lost acknowledged records"), "{error}");
                assert_eq!(group.last().unwrap().index, 9);
            }
        }
    })
    .await;
}

//! Tests of repeated starts of a data directory: they leave few files behind, take little memory, and keep the
//! directory's state.

use super::{
    super::{
        checkpoint as files,
        entry::Owner,
        frame::Seed,
        fuzz::{DIRECTORY, wal_frame_seeds},
        replay::Replay,
        scan::scan,
    },
    *,
};
use crate::disk::Disk;

#[tokio::test(start_paused = true)]
async fn light_starts_leave_few_files_and_slow_nothing_down() {
    local(async {
        let mut node = Node::new(12);
        drop(create(&node.open().await, G).await);

        for start in 0..20 {
            node.kill();
            let directory = node.open().await;
            let group = directory.group(G).unwrap();
            append(&group, vec![entry(start, 1, 100)]).await.unwrap();
            sealed().await;
            if start % 3 == 0 {
                directory.close().await;
            }
            let stats = directory.stats();
            assert!(stats.stalls == 0 && stats.wal_files <= small().wal_files_max, "start {start}: {stats:?}");
        }

        node.power_loss();
        let found = node.open().await.group(G).unwrap().read(0, 99, usize::MAX).await.unwrap();
        assert_eq!(found, (0..20).map(|i| entry(i, 1, 100)).collect::<Vec<_>>());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lone_small_appends_leave_few_files_and_are_not_slowed_down() {
    local(async {
        for idle in [Duration::ZERO, Duration::from_millis(100)] {
            let node = Node::new(13);
            let directory = node.open().await;
            let group = create(&directory, G).await;
            for i in 0..400 {
                append(&group, vec![entry(i, 1, 100)]).await.unwrap();
                tokio::time::sleep(idle).await;
                let stats = directory.stats();
                assert!(stats.stalls == 0 && stats.wal_files <= small().wal_files_max, "append {i}: {stats:?}");
            }
        }
    })
    .await;
}

/// With more full WAL files than `wal_files_max` and none of their entries applied, an idle log stops copying those
/// entries to new files.
#[tokio::test(start_paused = true)]
async fn a_long_tail_is_not_copied_for_ever() {
    local(async {
        let node = Node::new(14);
        let directory = node.open_with(Options { wal_files_max: 2, ..small() }).await;
        let group = create(&directory, G).await;
        for i in 0..60 {
            append(&group, vec![entry(i, 1, 9000)]).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(10)).await;
        let settled = directory.stats();
        assert!(settled.wal_files > 2, "{settled:?}");
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert_eq!(directory.stats(), settled);
    })
    .await;
}

#[test]
fn what_stays_of_a_file_does_not_hold_all_of_it() {
    let file = Bytes::from(wal_frame_seeds()[1][1..].to_vec());
    let mut replay = Replay::default();
    let scanned = scan(Seed::new(DIRECTORY, 3), 3, &file);
    replay.file(&scanned, None);
    drop(scanned);
    assert!(!replay.notes.is_empty());
    assert!(file.is_unique(), "{:?}", replay.notes);
}

#[tokio::test(start_paused = true)]
async fn a_start_keeps_the_newer_of_two_checkpoints() {
    let checkpoint = |index| {
        let membership = Bytes::from_static(b"members");
        let machine = Bytes::from_static(b"machine");
        Checkpoint { last: LogId { term: 1, index }, offset: 40, membership, machine }
    };

    local(async {
        let mut node = Node::new(15);
        let directory = node.open().await;
        let group = create(&directory, G).await;
        let (done, wait) = waiter();
        group.install(checkpoint(10), done);
        wait.await.unwrap().unwrap();
        append(&group, (11..20).map(|i| entry(i, 1, 100)).collect()).await.unwrap();
        sealed().await;
        node.kill();

        // Writes a restart checkpoint that is newer than the install, as the recycler does while the install record is
        // still in the WAL.
        let owner = Owner { group: G, replica: group.replica() };
        let path = files::restart_path(owner);
        files::write(&*node.disk, owner, &path, &checkpoint(15)).await.unwrap();

        for _ in 0..2 {
            let directory = node.open().await;
            assert_eq!(directory.group(G).unwrap().restart_checkpoint(), Some(checkpoint(15)));
            assert_eq!(files::read(&*node.disk as &dyn Disk, owner, &path).await.unwrap(), Some(checkpoint(15)));
            node.kill();
        }
    })
    .await;
}

/// The file with the directory's id is missing, as after an incomplete restore or a careless deletion. The id is
/// recovered from `wal/newest`; without that file too, opening fails and changes nothing.
#[tokio::test(start_paused = true)]
async fn a_directory_without_its_identity_keeps_its_records() {
    local(async {
        for (seed, noted) in [(16, true), (17, false)] {
            let mut node = Node::new(seed);
            let directory = node.open().await;
            let group = create(&directory, G).await;
            let id = directory.id();
            append(&group, vec![entry(0, 1, 100)]).await.unwrap();
            sealed().await;

            drop((directory, group));
            node.kill();
            node.disk.remove("directory").await.unwrap();

            if noted {
                for _ in 0..2 {
                    let directory = node.open().await;
                    assert_eq!((directory.id(), health(&directory, G)), (id, Health::Good));
                    assert_eq!(directory.group(G).unwrap().read(0, 9, 999).await.unwrap(), [entry(0, 1, 100)]);
                    node.kill();
                }
                continue;
            }

            node.disk.remove("wal/newest").await.unwrap();
            let before = node.disk.files();
            let refused = Directory::open(node.disk.clone(), small(), node.env.clone()).await.err().unwrap();
            assert!(matches!(&refused, OpenError::Damaged { file, .. } if file == "directory"), "{refused}");
            assert_eq!(node.disk.files(), before, "a failed open must not change any file");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn starts_are_counted_and_an_older_copy_of_the_disk_tells_fewer() {
    local(async {
        let mut node = Node::new(18);
        let mut copy = None;
        for starts in 1..=4 {
            assert_eq!(node.open().await.starts(), starts);
            if starts == 2 {
                copy = Some(node.disk.copy());
            }
            node.power_loss();
        }

        node.disk = node.disk.restart_from(&copy.unwrap(), node.env.clone());
        assert_eq!(node.open().await.starts(), 3);
    })
    .await;
}

/// Applied entries were committed: a replica rejects their truncation, even after a restart.
#[tokio::test(start_paused = true)]
async fn what_was_applied_in_an_earlier_life_is_not_cut() {
    let stamp = |index| Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() };
    local(async {
        // With and without a clean close; `known_applied` is an index that later processes must know as applied.
        for (seed, closes, known) in [(19, true, 8), (20, false, 5)] {
            let mut node = Node::new(seed);
            let directory = node.open().await;
            let group = create(&directory, G).await;
            append(&group, (0..10).map(|index| entry(index, 1, 100)).collect()).await.unwrap();

            group.note_applied((0..=5).map(stamp).collect());
            tokio::time::sleep(Duration::from_secs(2)).await;
            group.note_applied((6..=8).map(stamp).collect());
            if closes {
                directory.close().await;
            }
            drop((directory, group));

            for _ in 0..3 {
                node.power_loss();
                let directory = node.open().await;
                let group = directory.group(G).unwrap();
                group.may_cut(9).unwrap();
                let refused = group.may_cut(known).unwrap_err().to_string();
                assert!(refused.contains("lost acknowledged records"), "{refused}");
                assert_eq!(group.last().unwrap().index, 9);
            }
        }
    })
    .await;
}

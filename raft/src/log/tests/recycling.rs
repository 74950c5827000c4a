//! Tests of the recycler (the thread that empties and reuses WAL files) running alongside other work: wherever a crash
//! comes, the next start needs no file that the recycler removed.

use super::{
    super::{io::completion_channel, record::Record},
    *,
};
use crate::disk::Disk;

fn count_wal_files(disk: &SimDisk) -> usize {
    disk.files().iter().filter(|(path, _)| path.ends_with(".wal")).count()
}

/// Saves large votes until a new WAL file starts; calls `after_flush` right after the first flush to that file.
async fn rotate_wal(node: &TestNode, group: &Group, after_flush: fn(&SimDisk)) {
    let disk = node.disk.clone();
    let before = count_wal_files(&node.disk);
    while count_wal_files(&disk) == before {
        let (done, wait) = completion_channel();
        let disk = disk.clone();
        let done = move |result: io::Result<()>| {
            if count_wal_files(&disk) > before {
                after_flush(&disk);
            }
            done(result);
        };
        group.save_vote(vec![7; 60_000].into(), Box::new(done));
        wait.await.unwrap().unwrap();
    }
}

/// A WAL file is durably recorded as no longer needed (`Retired`), but is still listed as live in memory when the next
/// file starts. The new file must not name it as needed.
#[tokio::test(start_paused = true)]
async fn wal_recovery_succeeds_without_a_file_that_was_recorded_as_no_longer_needed() {
    run_local(async {
        let mut node = TestNode::new(3);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        rotate_wal(&node, &group, |_| ()).await;
        directory.inner.core.write_record(None, Record::Retired { next: 2 }).await.unwrap();
        rotate_wal(&node, &group, SimDisk::crash).await;
        node.kill();
        node.disk.remove(&node.wal_files()[0]).await.unwrap();
        assert_eq!(health(&node.open().await, GROUP_A), Health::Good);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_entry_found_during_wal_recycling_is_the_only_damage() {
    run_local(async {
        let mut node = TestNode::new(4);
        let directory = node.open_with(Options { cache_bytes: 0, ..small_options() }).await;
        let group_a = create_group(&directory, GROUP_A).await;
        let group_b = create_group(&directory, GROUP_B).await;
        append(&group_b, vec![entry(0, 2, 900)]).await.unwrap();

        let file = node.wal_files().pop().unwrap();
        let position = node.find_in_file(&file, &entry(0, 2, 900).payload.contiguous()).unwrap();
        node.disk.flip_bit(&file, position + 300, 3);

        for i in 0..60 {
            append(&group_a, vec![entry(i, 1, 9000)]).await.unwrap();
        }
        wait_for_seal().await;
        assert_eq!((group_a.damaged(), group_b.damaged()), (vec![], vec![(0, 1)]));
        append(&group_a, vec![entry(60, 1, 9000)]).await.unwrap();

        node.kill();
        let directory = node.open().await;
        assert_eq!(directory.group(GROUP_B).unwrap().damaged(), [(0, 1)]);
        let found = directory.group(GROUP_A).unwrap().read(0, 99, usize::MAX).await.unwrap();
        assert_eq!(found, (0..=60).map(|i| entry(i, 1, 9000)).collect::<Vec<_>>());
    })
    .await;
}

/// An entry's WAL file is missing, as if it had been recycled too early: reads fail instead of retrying forever.
#[tokio::test(start_paused = true)]
async fn entry_whose_wal_file_is_missing_is_damaged() {
    run_local(async {
        let node = TestNode::new(5);
        let directory = node.open_with(Options { cache_bytes: 0, ..small_options() }).await;
        let group_a = create_group(&directory, GROUP_A).await;
        let group_b = create_group(&directory, GROUP_B).await;
        let removed = create_group(&directory, GroupId(1026)).await;
        for group in [&group_b, &removed] {
            append(group, vec![entry(0, 2, 900)]).await.unwrap();
            group.note_applied(vec![Stamp {
                index: 0,
                offset: 0,
                offset_end: 1,
                max_timestamp: 0,
                note: Bytes::new(),
            }]);
        }
        directory.remove(GroupId(1026)).await.unwrap();

        rotate_wal(&node, &group_a, |_| ()).await;
        let core = &directory.inner.core;
        core.context.files.remove(core.context.files.end_positions()[0].0);

        let read_error = group_b.read(0, 1, 1).await.unwrap_err();
        assert_eq!(read_error.kind(), io::ErrorKind::InvalidData, "{read_error}");
        move_applied(&group_b).await;
        assert_eq!((group_b.fault(), group_b.damaged()), (None, vec![(0, 1)]));

        removed.read(0, 1, 1).await.unwrap_err();
        assert_eq!([group_a.damage(), removed.damage()], [[], []], "the files of a removed replica are not kept");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn processes_that_end_soon_after_their_start_do_not_accumulate_wal_files() {
    run_local(async {
        let mut node = TestNode::new(6);
        let entries: Vec<_> = (0..30).map(|index| entry(index, 1, 100)).collect();
        for entry in &entries {
            let directory = node.open().await;
            append(&create_group(&directory, GROUP_A).await, vec![entry.clone()]).await.unwrap();
            node.kill();
            assert!(count_wal_files(&node.disk) <= small_options().wal_files_max + 3, "{:?}", node.wal_files());
        }
        assert_eq!(node.open().await.group(GROUP_A).unwrap().read(0, 99, usize::MAX).await.unwrap(), entries);
    })
    .await;
}

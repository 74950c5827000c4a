//! Reads that wait for a reader thread while their entries are moved or trimmed; damaged segments; and panics of the
//! log's threads.
//!
//! A *sealed* segment is one that is complete and no longer written.

use super::{
    super::{io::completion_channel, reader::ReadPurpose},
    *,
};
use crate::disk::Disk;
use tokio::{
    sync::oneshot,
    task::{JoinHandle, spawn_local, yield_now},
};

/// Distance between segment boundaries, in entries.
const ENTRIES_PER_SEGMENT: u64 = 8;

fn checkpoint(index: u64) -> Checkpoint {
    let last = LogId { term: 1, index };
    Checkpoint { last, offset: index + 1, membership: Bytes::new(), machine: Bytes::from(format!("at {index}")) }
}

/// Creates a group of 40 entries with one record each. Entries below index `upto` are in segments and evicted from
/// memory.
async fn group_with_segments(node: &TestNode, upto: u64) -> (Directory, Group) {
    let directory = node.open().await;
    let group = create_group(&directory, GROUP_A).await;
    append(&group, (0..40).map(|index| entry(index, 1, 300)).collect()).await.unwrap();
    apply(&group, 0..upto);
    move_to_segments(&group).await;
    (directory, group)
}

fn apply(group: &Group, indexes: std::ops::Range<u64>) {
    for index in indexes {
        let max_timestamp = i64::try_from(index * 10).unwrap();
        let stamp = Stamp { index, offset: index, offset_end: index + 1, max_timestamp, note: Bytes::new() };
        group.note_applied(vec![stamp]);
        if index % ENTRIES_PER_SEGMENT == ENTRIES_PER_SEGMENT - 1 {
            group.seal(checkpoint(index));
        }
    }
}

/// Moves applied entries to segments and out of memory.
async fn move_to_segments(group: &Group) {
    move_applied(group).await;
    group.shared.state().evict(0, 40, 0);
}

async fn trim(group: &Group, offset: u64) {
    let upto = group.trim(offset).expect("a segment must start at this offset");
    let (done, wait) = completion_channel();
    group.purge(upto, done);
    wait.await.unwrap().unwrap();
    wait_for_seal().await;
}

/// Starts `read` while all reader threads are blocked, runs `work`, then unblocks them and returns the result of
/// `read`.
async fn while_readers_are_busy<T: 'static>(
    group: &Group,
    read: impl Future<Output = T> + 'static,
    work: impl Future<Output = ()>,
) -> T {
    let busy: Vec<(oneshot::Sender<()>, JoinHandle<_>)> =
        [ReadPurpose::Replication, ReadPurpose::Fetch, ReadPurpose::Fetch]
            .map(|reader_class| {
                let (release, wait) = oneshot::channel();
                let core = group.core.clone();
                (
                    release,
                    spawn_local(async move {
                        core.readers.run(reader_class, move || async move { drop(wait.await) }).await
                    }),
                )
            })
            .into();
    yield_now().await;

    let read = spawn_local(read);
    yield_now().await;
    work.await;
    drop(busy);
    read.await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn search_by_timestamp_finds_entry_that_is_concurrently_moved_from_wal_to_a_segment() {
    let node = TestNode::new(21);
    run_local(async {
        let (_directory, group) = group_with_segments(&node, 5).await;
        apply(&group, 5..40);
        let searching = group.clone();
        let found = while_readers_are_busy(
            &group,
            async move { searching.find_time(60).await.unwrap() },
            move_to_segments(&group),
        );
        assert_eq!(found.await, Some(6));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn search_by_timestamp_skips_entries_deleted_while_it_is_in_progress() {
    let node = TestNode::new(22);
    run_local(async {
        let (_directory, group) = group_with_segments(&node, 40).await;
        let searching = group.clone();
        let found = while_readers_are_busy(
            &group,
            async move { searching.find_time(10).await.map_err(|error| error.to_string()) },
            trim(&group, 2 * ENTRIES_PER_SEGMENT),
        );
        assert_eq!(found.await, Ok(Some(2 * ENTRIES_PER_SEGMENT)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn checkpoint_at_log_start_stays_readable_while_old_segments_are_being_deleted() {
    let node = TestNode::new(23);
    run_local(async {
        let (_directory, group) = group_with_segments(&node, 40).await;
        trim(&group, ENTRIES_PER_SEGMENT).await;
        let reading = group.clone();
        let found = while_readers_are_busy(
            &group,
            async move { reading.base_checkpoint().await.unwrap() },
            trim(&group, 2 * ENTRIES_PER_SEGMENT),
        );
        assert_eq!(found.await, Some(checkpoint(2 * ENTRIES_PER_SEGMENT - 1)));
    })
    .await;
}

/// A sealed segment that is truncated to its header has no entry that could fail to verify; it must still be reported
/// as damaged.
#[tokio::test(start_paused = true)]
async fn closed_segment_truncated_to_its_header_is_reported_as_damaged() {
    let mut node = TestNode::new(24);
    run_local(async {
        let (directory, group) = group_with_segments(&node, 40).await;
        drop((directory, group));
        node.kill();

        let segments = node.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".seg"));
        let oldest = segments.min().unwrap();
        node.disk.open(&oldest, false).await.unwrap().set_len(64).await.unwrap();

        let group = node.open().await.group(GROUP_A).unwrap();
        let found = group.read_applied(0, 10).await;
        assert!(matches!(found, Err(ReadError::Damaged { first: 0, end: ENTRIES_PER_SEGMENT })), "{found:?}");
    })
    .await;
}

/// A segment is found damaged before the WAL has durably recorded that it is sealed.
#[tokio::test(start_paused = true)]
async fn segment_damaged_while_being_sealed_loses_only_the_damaged_entry() {
    let mut node = TestNode::new(25);
    run_local(async {
        let (directory, group) = group_with_segments(&node, 5).await;
        create_group(&directory, GROUP_B).await;

        node.disk.slow_down_syncs(".wal", 100_000);
        group.save_vote(Bytes::from_static(b"slow flush"), Box::new(|_| ()));
        tokio::time::sleep(Duration::from_millis(1)).await;

        apply(&group, 5..20);
        let moving = group.clone();
        spawn_local(async move { move_to_segments(&moving).await });
        while group.shared.state().segments.len() < 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        group.shared.state().evict(0, 40, 0);
        let segments = node.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".seg"));
        node.disk.flip_bit(&segments.min().unwrap(), 200, 1);
        let found = group.read_applied(0, 10).await;
        assert!(matches!(found, Err(ReadError::Damaged { first: 0, end: 1 })), "{found:?}");

        node.disk.slow_down_syncs("", 1);
        drop((directory, group));
        node.kill();

        for _ in 0..2 {
            let directory = node.open().await;
            let group = directory.group(GROUP_A).unwrap();
            assert!(group.read(0, 1, 1).await.is_err());
            assert_eq!(group.read(1, 40, usize::MAX).await.unwrap().len(), 39);
            assert_eq!(health(&directory, GROUP_B), Health::Good);
            node.kill();
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_reader_or_writer_thread_marks_log_storage_as_failed() {
    for in_reader in [false, true] {
        let node = TestNode::new(26);
        run_local(async {
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;

            if in_reader {
                let panics = || async { panic!("injected panic") };
                let _: io::Result<()> = group.core.readers.run(ReadPurpose::Fetch, panics).await;
            } else {
                group.append(vec![entry(0, 1, 10)], Box::new(|_| panic!("injected panic")));
            }

            let failed = tokio::time::timeout(Duration::from_secs(1), directory.failed()).await;
            assert!(
                failed.is_ok_and(|error| error.to_string().contains("panicked")),
                "panic in a reader thread: {in_reader}"
            );
        })
        .await;
    }
}

//! Transient failures, and damage to one replica, neither stop a data directory nor stall it.

use super::{super::reader::ReadPurpose, *};
use crate::testing::disk::{Failures, NameChange, Step};
use std::collections::{BTreeMap, BTreeSet};

fn stamp(index: u64) -> Stamp {
    Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() }
}

/// Appends `count` entries of 9,000 bytes, one per flush; about 14 such payloads make up the size of a WAL file.
async fn append_large_entries(group: &Group, count: u64) {
    for _ in 0..count {
        let index = group.last().map_or(0, |last| last.index + 1);
        append(group, vec![entry(index, 1, 9_000)]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn log_storage_loses_no_entries_when_file_descriptors_are_temporarily_exhausted() {
    run_local(async {
        let mut node = TestNode::new(30);
        node.disk.run_out_of_files(Duration::from_secs(3));
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;

        for _ in 0..3 {
            node.disk.run_out_of_files(Duration::from_secs(3));
            append_large_entries(&group, 40).await;
            group.note_applied(
                (group.applied().map_or(0, |a| a.index + 1)..=group.last().unwrap().index).map(stamp).collect(),
            );
        }
        wait_for_seal().await;

        assert!(node.disk.failures().files > 3, "{:?}", node.disk.failures());
        assert_eq!(directory.close().await.map(|error| error.to_string()), None);

        node.power_loss();
        assert_eq!(node.open().await.group(GROUP_A).unwrap().last().unwrap().index, 119);
        assert_eq!(Failures { files: 0, ..node.disk.failures() }, Failures::default());
    })
    .await;
}

/// `flush_age_ms` counts whichever disk call a flush hangs in. Some of the test's flushes start a new WAL file, which
/// takes a rename, a write of `wal/newest` and several syncs.
#[tokio::test(start_paused = true)]
async fn log_storage_statistics_show_how_long_a_wal_flush_has_been_stalled() {
    run_local(async {
        let node = TestNode::new(31);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;

        for index in 0..40 {
            wait_for_seal().await;
            node.disk.stall(Duration::from_millis(500));
            let (done, wait) = completion_channel();
            group.append(vec![entry(index, 1, 9_000)], done);
            tokio::time::sleep(Duration::from_millis(300)).await;
            let age = directory.stats().flush_age_ms;
            assert!((290..=300).contains(&age), "append {index}: {age} ms");
            wait.await.unwrap().unwrap();
        }

        wait_for_seal().await;
        assert_eq!(directory.stats().flush_age_ms, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wal_files_are_recycled_even_if_a_state_machine_never_answers_checkpoint_requests() {
    run_local(async {
        let node = TestNode::new(32);
        let directory = node.open().await;
        let group_a = create_group(&directory, GROUP_A).await;
        let group_b = create_group(&directory, GROUP_B).await;
        let pending_replies = parking_lot::Mutex::new(Vec::new());
        group_b.set_checkpointer(Box::new(move |reply| pending_replies.lock().push(reply)));

        for index in 0..20 {
            append_large_entries(&group_a, 14).await;
            group_a.note_applied((index * 14..index * 14 + 14).map(stamp).collect());
            append(&group_b, vec![entry(index, 1, 10)]).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(7)).await;
        let stats = directory.stats();
        assert!(stats.wal_files <= small_options().wal_files_max, "{stats:?}");
    })
    .await;
}

/// WAL files are still recycled while a damaged replica stays in the directory: with one node, or without a quorum, it
/// is never replaced.
#[tokio::test(start_paused = true)]
async fn wal_files_are_still_recycled_while_the_node_holds_a_damaged_replica() {
    run_local(async {
        let mut node = TestNode::new(33);
        let directory = node.open_with(Options { cache_bytes: 0, ..small_options() }).await;
        let group_a = create_group(&directory, GROUP_A).await;
        let group_b = create_group(&directory, GROUP_B).await;
        append(&group_b, vec![entry(0, 2, 900)]).await.unwrap();

        let file = node.wal_files().pop().unwrap();
        let position = node.find_in_file(&file, &entry(0, 2, 900).payload.contiguous()).unwrap();
        node.disk.flip_bit(&file, position + 300, 3);

        for _ in 0..20 {
            append_large_entries(&group_a, 14).await;
            let from = group_a.applied().map_or(0, |applied| applied.index + 1);
            group_a.note_applied((from..from + 14).map(stamp).collect());
            wait_for_seal().await;
        }

        assert_eq!(group_b.damaged(), [(0, 1)]);
        group_b.mark_faulty("a test");
        let stats = directory.stats();
        assert!(stats.wal_files <= small_options().wal_files_max && stats.stalls == 0, "{stats:?}");
        assert!(!node.wal_files().contains(&file), "the damaged file must have been recycled");
        append_large_entries(&group_a, 14 * 5).await;
        wait_for_seal().await;

        for _ in 0..2 {
            node.kill();
            let directory = node.open().await;
            assert!(matches!(health(&directory, GROUP_B), Health::Faulty(reason) if reason == "a test"));
            assert_eq!(health(&directory, GROUP_A), Health::Good);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn oversized_wal_file_is_deleted_instead_of_being_reused() {
    run_local(async {
        let node = TestNode::new(34);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        let (done, wait) = completion_channel();
        group.save_vote(vec![7; 1 << 20].into(), done);
        wait.await.unwrap().unwrap();
        save_vote(&group, b"small").await.unwrap();

        let oversized_files = || -> Vec<String> {
            let files = node.disk.files().into_iter().filter(|(_, len)| *len > small_options().wal_file_bytes);
            files.map(|(path, _)| path).filter(|path| path.starts_with("wal/")).collect()
        };
        let initial = oversized_files();
        assert!(!initial.is_empty());

        for index in 0..14 * 12 {
            append_large_entries(&group, 1).await;
            group.note_applied(vec![stamp(index)]);
            wait_for_seal().await;
            assert!(
                oversized_files().iter().all(|path| initial.contains(path)),
                "oversized files {initial:?} were reused as {:?}",
                oversized_files()
            );
        }
        assert!(oversized_files().is_empty(), "{:?}", oversized_files());
    })
    .await;
}

/// Bytes that are wrong only in the page cache make no replica faulty. Some kernels serve such bytes when a readahead
/// races a direct write.
#[tokio::test(start_paused = true)]
async fn page_cache_corruption_does_not_mark_replica_faulty() {
    run_local(async {
        let mut node = TestNode::new(35);
        let directory = node.open_with(Options { cache_bytes: 0, ..small_options() }).await;
        let group = create_group(&directory, GROUP_A).await;
        append(&group, vec![entry(0, 1, 900)]).await.unwrap();
        wait_for_seal().await;

        let corrupt_cache = |node: &TestNode, suffix: &str| {
            let needle = entry(0, 1, 900).payload.contiguous();
            let files = node.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(suffix));
            let found = files
                .filter_map(|path| node.find_in_file(&path, &needle).map(|position| (path, position)))
                .next()
                .unwrap();
            node.disk.flip_cached_bit(&found.0, found.1 + 100, 2);
        };

        // A read of the write-ahead log, a start, and a read of a segment.
        corrupt_cache(&node, ".wal");
        assert_eq!(group.read(0, 1, 1).await.unwrap(), [entry(0, 1, 900)]);

        corrupt_cache(&node, ".wal");
        drop((directory, group));
        node.kill();
        let directory = node.open_with(Options { cache_bytes: 0, ..small_options() }).await;
        assert_eq!(health(&directory, GROUP_A), Health::Good);
        let group = directory.group(GROUP_A).unwrap();

        group.note_applied(vec![stamp(0)]);
        move_applied(&group).await;
        corrupt_cache(&node, ".seg");
        assert_eq!(group.read_applied(0, 1).await.unwrap()[0].entry, entry(0, 1, 900));
        assert_eq!((group.fault(), group.damaged()), (None, vec![]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn log_entry_cache_counts_per_entry_overhead_toward_its_size_limit() {
    run_local(async {
        let node = TestNode::new(36);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        append(&group, (0..1_000).map(|index| entry(index, 1, 10)).collect()).await.unwrap();
        assert!(!group.is_cached(0), "1,000 entries must exceed a 32 KiB cache, whatever their payload size");
        append(&group, vec![entry(1_000, 1, 10)]).await.unwrap();
        assert!(group.is_cached(1_000));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn disk_reads_for_replication_are_not_queued_behind_reads_for_consumers() {
    run_local(async {
        let node = TestNode::new(37);
        let directory = node.open_with(Options { cache_bytes: 0, ..small_options() }).await;
        let group = create_group(&directory, GROUP_A).await;
        append(&group, vec![entry(0, 1, 900)]).await.unwrap();

        let core = group.core.clone();
        let consumers = futures_util::future::join_all(
            (0..20).map(|_| core.readers.run(ReadPurpose::Fetch, || tokio::time::sleep(Duration::from_secs(1)))),
        );
        let replica = async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let started = tokio::time::Instant::now();
            group.read(0, 1, 1).await.unwrap();
            started.elapsed()
        };

        let (_, elapsed) = tokio::join!(consumers, replica);
        assert!(elapsed < Duration::from_millis(10), "{elapsed:?}");
    })
    .await;
}

/// Synced blocks of a segment are never rewritten, because a write that fails may damage the whole block that it was to
/// change.
#[tokio::test(start_paused = true)]
async fn synced_segment_blocks_are_never_rewritten() {
    run_local(async {
        let mut node = TestNode::new(38);
        node.disk.keep_journal();
        for incarnation in 0..3 {
            let directory = node.open().await;
            let group = match directory.group(GROUP_A) {
                Some(group) => group,
                None => create_group(&directory, GROUP_A).await,
            };

            for round in 0..9 {
                let next = group.last().map_or(0, |last| last.index + 1);
                append(&group, (next..next + 5).map(|index| entry(index, 1, 700)).collect()).await.unwrap();
                group.note_applied((group.applied().map_or(0, |a| a.index + 1)..next + 5).map(stamp).collect());
                if round % 3 == incarnation {
                    let last = group.applied().unwrap();
                    let membership = Bytes::new();
                    let machine = Bytes::new();
                    group.seal(Checkpoint { last, offset: last.index + 1, membership, machine });
                }
                move_applied(&group).await;
            }

            let read = group.read(0, 999, usize::MAX).await.unwrap();
            assert_eq!(read, (0..45 * (incarnation + 1)).map(|index| entry(index, 1, 700)).collect::<Vec<_>>());
            drop((directory, group));
            node.kill();
        }

        let mut segments = BTreeSet::new();
        let mut written = BTreeMap::new();
        let mut synced = BTreeMap::new();
        for step in node.disk.journal() {
            match step {
                Step::Named(NameChange::Link(path, inode)) if path.ends_with(".seg") => drop(segments.insert(inode)),
                Step::Wrote { inode, position, bytes } if segments.contains(&inode) => {
                    let synced_len = *synced.get(&inode).unwrap_or(&0);
                    assert!(
                        position >= synced_len,
                        "inode {inode}: write at position {position}, but {synced_len} bytes were already synced"
                    );
                    written.insert(inode, position + bytes.len() as u64);
                }
                Step::Length { inode, .. } => {
                    assert!(!segments.contains(&inode), "truncating a segment rewrites its last block")
                }
                Step::Synced { inode, .. } if segments.contains(&inode) => drop(synced.insert(inode, written[&inode])),
                _ => {}
            }
        }

        assert!(synced.len() > 5, "{synced:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_wal_flush_callback_marks_log_storage_as_failed() {
    run_local(async {
        let node = TestNode::new(39);
        let directory = node.open().await;
        let group = create_group(&directory, GROUP_A).await;
        directory.observe_flushes(|_| panic!("injected panic"));
        let (done, _wait) = completion_channel();
        group.append(vec![entry(0, 1, 10)], done);
        let error = tokio::time::timeout(Duration::from_secs(5), directory.failed())
            .await
            .expect("the directory must report the failure");
        assert!(error.to_string().contains("panicked"), "{error}");
    })
    .await;
}

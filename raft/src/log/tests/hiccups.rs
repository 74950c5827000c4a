//! Transient failures, and damage to one replica, neither stop a data directory nor stall it.

use super::{
    super::{reader::For, segment_writer},
    *,
};
use crate::testing::disk::{Failures, NameChange, Step};
use std::collections::{BTreeMap, BTreeSet};

fn stamp(index: u64) -> Stamp {
    Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() }
}

/// Appends `count` entries of 9,000 bytes, one per flush; about 14 such payloads make up the size of a WAL file.
async fn fill(group: &Group, count: u64) {
    for _ in 0..count {
        let index = group.last().map_or(0, |last| last.index + 1);
        append(group, vec![entry(index, 1, 9_000)]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_waits_for_file_descriptors() {
    local(async {
        let mut node = Node::new(30);
        node.disk.run_out_of_files(Duration::from_secs(3));
        let directory = node.open().await;
        let group = create(&directory, G).await;

        for _ in 0..3 {
            node.disk.run_out_of_files(Duration::from_secs(3));
            fill(&group, 40).await;
            group.note_applied(
                (group.applied().map_or(0, |a| a.index + 1)..=group.last().unwrap().index).map(stamp).collect(),
            );
        }
        sealed().await;

        assert!(node.disk.failures().files > 3, "{:?}", node.disk.failures());
        assert_eq!(directory.close().await.map(|error| error.to_string()), None);

        node.power_loss();
        assert_eq!(node.open().await.group(G).unwrap().last().unwrap().index, 119);
        assert_eq!(Failures { files: 0, ..node.disk.failures() }, Failures::default());
    })
    .await;
}

/// `flush_age_ms` counts whichever disk call a flush hangs in. Some of the test's flushes start a new WAL file, which
/// takes a rename, a write of `wal/newest` and several syncs.
#[tokio::test(start_paused = true)]
async fn whatever_a_flush_hangs_in_it_has_an_age() {
    local(async {
        let node = Node::new(31);
        let directory = node.open().await;
        let group = create(&directory, G).await;

        for index in 0..40 {
            sealed().await;
            node.disk.stall(Duration::from_millis(500));
            let (done, wait) = waiter();
            group.append(vec![entry(index, 1, 9_000)], done);
            tokio::time::sleep(Duration::from_millis(300)).await;
            let age = directory.stats().flush_age_ms;
            assert!((290..=300).contains(&age), "append {index}: {age} ms");
            wait.await.unwrap().unwrap();
        }

        sealed().await;
        assert_eq!(directory.stats().flush_age_ms, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_gives_no_checkpoint_holds_up_one_file_not_all() {
    local(async {
        let node = Node::new(32);
        let directory = node.open().await;
        let g = create(&directory, G).await;
        let h = create(&directory, H).await;
        let kept = parking_lot::Mutex::new(Vec::new());
        h.set_checkpointer(Box::new(move |reply| kept.lock().push(reply)));

        for index in 0..20 {
            fill(&g, 14).await;
            g.note_applied((index * 14..index * 14 + 14).map(stamp).collect());
            append(&h, vec![entry(index, 1, 10)]).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(7)).await;
        let stats = directory.stats();
        assert!(stats.wal_files <= small().wal_files_max, "{stats:?}");
    })
    .await;
}

/// WAL files are still recycled while a damaged replica stays in the directory: with one node, or without a quorum, it
/// is never replaced.
#[tokio::test(start_paused = true)]
async fn files_go_on_being_recycled_beside_a_damaged_replica_that_stays() {
    local(async {
        let mut node = Node::new(33);
        let directory = node.open_with(Options { cache_bytes: 0, ..small() }).await;
        let g = create(&directory, G).await;
        let h = create(&directory, H).await;
        append(&h, vec![entry(0, 2, 900)]).await.unwrap();

        let file = node.wal_files().pop().unwrap();
        let at = node.find(&file, &entry(0, 2, 900).payload.contiguous()).unwrap();
        node.disk.flip_bit(&file, at + 300, 3);

        for _ in 0..20 {
            fill(&g, 14).await;
            let from = g.applied().map_or(0, |applied| applied.index + 1);
            g.note_applied((from..from + 14).map(stamp).collect());
            sealed().await;
        }

        assert!(h.fault().is_some());
        let stats = directory.stats();
        assert!(stats.wal_files <= small().wal_files_max && stats.stalls == 0, "{stats:?}");
        assert!(!node.wal_files().contains(&file), "the damaged file must have been recycled");

        for _ in 0..2 {
            node.kill();
            let directory = node.open().await;
            assert!(matches!(health(&directory, H), Health::Faulty(why) if why.contains("does not verify")));
            assert_eq!(health(&directory, G), Health::Good);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_file_that_a_large_record_made_does_not_stay_that_large() {
    local(async {
        let node = Node::new(34);
        let directory = node.open().await;
        let group = create(&directory, G).await;
        let (done, wait) = waiter();
        group.save_vote(vec![7; 1 << 20].into(), done);
        wait.await.unwrap().unwrap();
        vote(&group, b"small").await.unwrap();

        let large = || -> Vec<String> {
            let files = node.disk.files().into_iter().filter(|(_, len)| *len > small().wal_file_bytes);
            files.map(|(path, _)| path).filter(|path| path.starts_with("wal/")).collect()
        };
        let made = large();
        assert!(!made.is_empty());

        for index in 0..14 * 12 {
            fill(&group, 1).await;
            group.note_applied(vec![stamp(index)]);
            sealed().await;
            assert!(
                large().iter().all(|path| made.contains(path)),
                "oversized files {made:?} were reused as {:?}",
                large()
            );
        }
        assert!(large().is_empty(), "{:?}", large());
    })
    .await;
}

/// Bytes that are wrong only in the page cache make no replica faulty. Some kernels serve such bytes when a readahead
/// races a direct write.
#[tokio::test(start_paused = true)]
async fn what_memory_has_wrong_and_the_medium_right_marks_nothing_faulty() {
    local(async {
        let mut node = Node::new(35);
        let directory = node.open_with(Options { cache_bytes: 0, ..small() }).await;
        let group = create(&directory, G).await;
        append(&group, vec![entry(0, 1, 900)]).await.unwrap();
        sealed().await;

        let flip = |node: &Node, suffix: &str| {
            let needle = entry(0, 1, 900).payload.contiguous();
            let files = node.disk.files().into_iter().map(|(path, _)| path).filter(|path| path.ends_with(suffix));
            let found = files.filter_map(|path| node.find(&path, &needle).map(|at| (path, at))).next().unwrap();
            node.disk.flip_cached_bit(&found.0, found.1 + 100, 2);
        };

        // A read of the write-ahead log, a start, and a read of a segment.
        flip(&node, ".wal");
        assert_eq!(group.read(0, 1, 1).await.unwrap(), [entry(0, 1, 900)]);

        flip(&node, ".wal");
        drop((directory, group));
        node.kill();
        let directory = node.open_with(Options { cache_bytes: 0, ..small() }).await;
        assert_eq!(health(&directory, G), Health::Good);
        let group = directory.group(G).unwrap();

        group.note_applied(vec![stamp(0)]);
        segment_writer::move_applied(&group.core.common, &group.core, &group.shared).await.unwrap();
        flip(&node, ".seg");
        assert_eq!(group.read_applied(0, 1).await.unwrap()[0].entry, entry(0, 1, 900));
        assert_eq!((group.fault(), group.damaged()), (None, vec![]));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn small_entries_count_in_the_cache_for_what_they_take() {
    local(async {
        let node = Node::new(36);
        let directory = node.open().await;
        let group = create(&directory, G).await;
        append(&group, (0..1_000).map(|index| entry(index, 1, 10)).collect()).await.unwrap();
        assert!(!group.is_cached(0), "1,000 entries must exceed a 32 KiB cache, whatever their payload size");
        append(&group, vec![entry(1_000, 1, 10)]).await.unwrap();
        assert!(group.is_cached(1_000));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_reads_does_not_queue_behind_consumers() {
    local(async {
        let node = Node::new(37);
        let directory = node.open_with(Options { cache_bytes: 0, ..small() }).await;
        let group = create(&directory, G).await;
        append(&group, vec![entry(0, 1, 900)]).await.unwrap();

        let core = group.core.clone();
        let consumers = futures_util::future::join_all(
            (0..20).map(|_| core.readers.run(For::Consumers, || tokio::time::sleep(Duration::from_secs(1)))),
        );
        let replica = async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let begun = tokio::time::Instant::now();
            group.read(0, 1, 1).await.unwrap();
            begun.elapsed()
        };

        let (_, took) = tokio::join!(consumers, replica);
        assert!(took < Duration::from_millis(10), "{took:?}");
    })
    .await;
}

/// Synced blocks of a segment are never rewritten, because a write that fails may damage the whole block that it was to
/// change.
#[tokio::test(start_paused = true)]
async fn no_block_of_a_segment_is_written_again_once_it_was_synced() {
    local(async {
        let mut node = Node::new(38);
        node.disk.keep_journal();
        for life in 0..3 {
            let directory = node.open().await;
            let group = match directory.group(G) {
                Some(group) => group,
                None => create(&directory, G).await,
            };

            for round in 0..9 {
                let next = group.last().map_or(0, |last| last.index + 1);
                append(&group, (next..next + 5).map(|index| entry(index, 1, 700)).collect()).await.unwrap();
                group.note_applied((group.applied().map_or(0, |a| a.index + 1)..next + 5).map(stamp).collect());
                if round % 3 == life {
                    let last = group.applied().unwrap();
                    let membership = Bytes::new();
                    let machine = Bytes::new();
                    group.seal(Checkpoint { last, offset: last.index + 1, membership, machine });
                }
                segment_writer::move_applied(&group.core.common, &group.core, &group.shared).await.unwrap();
            }

            let read = group.read(0, 999, usize::MAX).await.unwrap();
            assert_eq!(read, (0..45 * (life + 1)).map(|index| entry(index, 1, 700)).collect::<Vec<_>>());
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
                    let safe = *synced.get(&inode).unwrap_or(&0);
                    assert!(
                        position >= safe,
                        "inode {inode}: write at position {position}, but {safe} bytes were already synced"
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
async fn a_panic_in_a_thread_of_the_log_fails_the_directory() {
    local(async {
        let node = Node::new(39);
        let directory = node.open().await;
        let group = create(&directory, G).await;
        directory.observe_flushes(|_| panic!("injected panic"));
        let (done, _wait) = waiter();
        group.append(vec![entry(0, 1, 10)], done);
        let error = tokio::time::timeout(Duration::from_secs(5), directory.failed())
            .await
            .expect("the directory must report the failure");
        assert!(error.to_string().contains("panicked"), "{error}");
    })
    .await;
}

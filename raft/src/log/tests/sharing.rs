//! Shared files with the thresholds of production: bytes written, space after retention, damage and full disks.

use super::{
    super::{identity, references::PUNCH_DELAY, segment},
    fixture::{BATCH_BYTES, ENTRIES_PER_SEGMENT, FILE_BYTES, Fixture, options, stamp},
    startup_reads::CountingDisk,
    *,
};
use crate::{
    disk::Disk as _,
    testing::disk::{NameChange, Step},
};

#[tokio::test(start_paused = true)]
async fn large_batches_are_written_once() {
    run_local(async {
        // With one group, a fifth of each flush is padding.
        for (groups, percent_max) in [(1, 125), (3, 115), (12, 125)] {
            let mut fixture = Fixture::new(groups, BATCH_BYTES).await;
            fixture.write(180 / groups).await;
            fixture.node.disk.keep_journal();
            fixture.write(600 / groups).await;

            let len = |step: &Step| if let Step::Wrote { bytes, .. } = step { bytes.len() } else { 0 };
            let written: usize = fixture.node.disk.journal().iter().map(len).sum();
            assert!(written * 100 <= 600 * BATCH_BYTES * percent_max, "{groups} groups: {written} bytes");
            assert_eq!(fixture.format_version(), identity::VERSION_WITH_REFERENCE_TABLES);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn small_entries_are_copied_and_their_files_recycled() {
    run_local(async {
        let mut fixture = Fixture::new(3, 8 << 10).await;
        fixture.node.disk.keep_journal();
        fixture.write(200).await;

        let is_recycling = |step: &Step| matches!(step, Step::Named(NameChange::Rename(_, to)) if to.contains("spare"));
        assert!(fixture.node.disk.journal().iter().any(is_recycling));
        assert!(fixture.node.files_ending_with(".refs").is_empty());
        assert_eq!(fixture.format_version(), identity::FIRST_VERSION);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn file_system_with_a_journal_shares_only_files_with_large_flushes() {
    run_local(async {
        for (payload_len, count, is_shared) in [(2 * BATCH_BYTES, 150, false), (20 * BATCH_BYTES, 15, true)] {
            let mut fixture = Fixture::new(1, payload_len).await;
            fixture.directory.inner.core.context.sharing.has_journal.store(true, std::sync::atomic::Ordering::Relaxed);
            fixture.write(count).await;
            assert_eq!(!fixture.node.files_ending_with(".shared").is_empty(), is_shared, "{payload_len}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn directory_keeps_its_format_until_sharing_is_allowed_and_then_continues_its_segments() {
    run_local(async {
        let mut fixture = Fixture::new(2, BATCH_BYTES).await;
        fixture.directory.inner.core.context.sharing.is_allowed.store(false, std::sync::atomic::Ordering::Relaxed);
        fixture.write(100).await;
        assert!(fixture.groups[0].open_segment_bytes() > 0 && fixture.node.files_ending_with(".refs").is_empty());
        assert_eq!(fixture.format_version(), identity::FIRST_VERSION);

        fixture.restart().await;
        fixture.write(100).await;
        assert_eq!(fixture.format_version(), identity::VERSION_WITH_REFERENCE_TABLES);
        fixture.restart().await;
        fixture.assert_readable(&fixture.groups[0]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn read_of_one_shared_payload_fetches_few_of_the_segments_references() {
    run_local(async {
        let mut fixture = Fixture::new(1, BATCH_BYTES).await;
        fixture.entries_per_segment = u64::MAX;
        fixture.write(700).await;
        fixture.node.kill();

        let disk = Arc::new(CountingDisk { disk: fixture.node.disk.clone(), count: Arc::default() });
        let directory = Directory::open(disk.clone(), options(), fixture.node.env.clone()).await.unwrap();
        let group = directory.group(GROUP_A).unwrap();
        // The first read loads the index.
        group.read_applied(100, 1).await.unwrap();
        for offset in [1, 200, 380] {
            let before = disk.count.lock().bytes;
            assert_eq!(group.read_applied(offset, 1).await.unwrap()[0].stamp.offset, offset);
            let bytes = disk.count.lock().bytes - before;
            assert!(bytes < 17 << 10, "{bytes} bytes of the segment were read for offset {offset}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retention_counts_shared_payloads_also_after_a_restart() {
    run_local(async {
        let mut fixture = Fixture::new(2, BATCH_BYTES).await;
        fixture.write(300).await;
        for _ in 0..2 {
            let group = &fixture.groups[0];
            assert!((300..306).contains(&(group.bytes().await.unwrap() / BATCH_BYTES as u64)));
            assert_eq!(group.offset_within(150 * BATCH_BYTES as u64).await.unwrap(), 2 * ENTRIES_PER_SEGMENT);
            fixture.restart().await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn space_follows_the_retained_data_when_groups_that_were_written_together_expire() {
    run_local(async {
        // A crash right after the purges leaves the freeing to the next start.
        for crashes in [false, true] {
            let mut fixture = Fixture::new(4, BATCH_BYTES).await;
            fixture.write(240).await;
            for group in &fixture.groups[1..] {
                fixture.trim(group, 3 * ENTRIES_PER_SEGMENT).await;
            }
            if crashes {
                fixture.restart().await;
            }
            fixture.settle().await;

            let moved = |group: &Group| {
                let state = group.shared.state();
                state.moved_offset - state.start_offset
            };
            let moved_bytes = fixture.groups.iter().map(moved).sum::<u64>() * BATCH_BYTES as u64;
            let live = moved_bytes - referenced_bytes_in_wal(&fixture.groups[0]);
            let stored = fixture.stored_bytes().await;
            assert!((live..=live * 13 / 10).contains(&stored), "{stored} bytes stored for {live}");

            fixture.restart().await;
            for group in &fixture.groups {
                fixture.assert_readable(group).await;
                fixture.directory.remove(group.id()).await.unwrap();
            }
            fixture.settle().await;
            assert_eq!(fixture.stored_bytes().await, 0);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn damaged_shared_payload_costs_only_its_entry_until_a_peer_replaces_it() {
    run_local(async {
        let mut fixture = Fixture::new(2, BATCH_BYTES).await;
        fixture.write(200).await;
        fixture.restart().await;
        let group = fixture.groups[0].clone();
        let bytes_before = group.bytes().await.unwrap();

        let (path, position) = fixture.locate(&group, 70);
        fixture.node.disk.flip_cached_bit(&path, position, 0);
        fixture.assert_readable(&group).await;

        fixture.node.disk.flip_bit(&path, position, 0);
        let read = group.read_applied(70, 1).await;
        assert!(matches!(read, Err(ReadError::Damaged { first: 70, end: 71 })), "{read:?}");
        fixture.assert_readable(&fixture.groups[1]).await;

        group.repair(vec![Applied { entry: fixture.entry(&group, 70), stamp: stamp(70) }]).await.unwrap();
        assert!(group.bytes().await.unwrap().abs_diff(bytes_before) < BATCH_BYTES as u64);
        fixture.settle().await;
        fixture.restart().await;
        for group in &fixture.groups {
            fixture.assert_readable(group).await;
        }
        assert!(fixture.groups[0].bytes().await.unwrap() <= bytes_before, "the references must be released");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn start_reports_the_entries_of_a_missing_shared_file_as_damaged_until_it_is_back() {
    run_local(async {
        let mut fixture = Fixture::new(1, BATCH_BYTES).await;
        fixture.write(250).await;
        let (path, _) = fixture.locate(&fixture.groups[0], 3);
        fixture.rename(&path, "wal/moved").await;
        fixture.restart().await;
        fixture.settle().await;
        let [(0, end)] = fixture.groups[0].damaged()[..] else { panic!("{:?}", fixture.groups[0].damage()) };
        let read = fixture.groups[0].read_applied(3, 1).await;
        assert!(end < 64 && matches!(read, Err(ReadError::Damaged { first: 0, .. })), "{read:?}");

        fixture.rename("wal/moved", &path).await;
        fixture.restart().await;
        fixture.assert_readable(&fixture.groups[0]).await;

        fixture.rename(&path, "wal/moved").await;
        fixture.restart().await;
        fixture.trim(&fixture.groups[0], 64).await;
        fixture.settle().await;
        assert!(!fixture.node.files_ending_with(".seg").iter().any(|path| path.contains("/0000000000000000-")));
    })
    .await;
}

/// With 64 KiB batches the files waste little, even without one of 12 groups.
#[tokio::test(start_paused = true)]
async fn small_share_of_a_removed_group_is_freed_after_a_delay_or_when_space_is_low() {
    run_local(async {
        for (is_low, restarts) in [(false, false), (true, false), (true, true)] {
            let mut fixture = Fixture::with_disk_bytes(12, 64 << 10, 24 * FILE_BYTES).await;
            fixture.write(8).await;
            // This frees the end of each file, into which no second flush fits.
            tokio::time::sleep(PUNCH_DELAY).await;
            fixture.settle().await;
            let (path, _) = fixture.locate(&fixture.groups[11], 2);
            let before = fixture.directory.shared_file_bytes();

            fixture.directory.remove(fixture.groups.pop().unwrap().id()).await.unwrap();
            fixture.settle().await;
            assert_eq!(fixture.directory.shared_file_bytes(), before);
            if restarts {
                fixture.restart().await;
            }
            if is_low {
                fixture.leave_free(3 * FILE_BYTES).await;
            } else {
                tokio::time::sleep(PUNCH_DELAY).await;
            }
            fixture.settle().await;

            let occupied = fixture.node.disk.open(&path, false).await.unwrap().occupied_bytes().await.unwrap();
            assert!(occupied < 23 * (32 << 10), "{occupied} bytes for 11 batches");
            for group in &fixture.groups {
                fixture.assert_readable(group).await;
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn holes_are_punched_although_other_jobs_always_wait() {
    run_local(async {
        let mut fixture = Fixture::new(2, BATCH_BYTES).await;
        fixture.write(150).await;
        let before = fixture.directory.shared_file_bytes();
        let context = &fixture.groups[0].core.context;
        context.references.remove(fixture.groups[1].shared.owner, 0..u64::MAX);
        context.reclaim_space(|| true).await.unwrap();
        assert!(fixture.directory.shared_file_bytes() < before && context.has_space_to_reclaim());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn start_deletes_incomplete_tables_and_recreates_the_format_version_from_the_others() {
    run_local(async {
        let mut fixture = Fixture::new(1, BATCH_BYTES).await;
        fixture.write(150).await;
        let list = fixture.node.files_ending_with(".refs").remove(0);
        fixture.rename(identity::PATH, &format!("{list}.new")).await;
        fixture.restart().await;
        assert_eq!(fixture.node.files_ending_with(".new"), [""; 0]);
        assert_eq!(fixture.format_version(), identity::VERSION_WITH_REFERENCE_TABLES);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn damaged_reference_table_frees_none_of_its_payloads() {
    run_local(async {
        let mut fixture = Fixture::new(2, BATCH_BYTES).await;
        fixture.write(150).await;
        for path in fixture.node.files_ending_with(".refs") {
            fixture.node.disk.flip_bit(&path, 10, 0);
        }
        fixture.restart().await;
        fixture.directory.remove(fixture.groups.pop().unwrap().id()).await.unwrap();
        fixture.settle().await;
        fixture.assert_readable(&fixture.groups[0]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn reference_lists_of_format_version_2_become_one_table_for_each_segment() {
    run_local(async {
        let mut fixture = Fixture::new(2, BATCH_BYTES).await;
        fixture.write(300).await;
        let (disk, context) = (&fixture.node.disk, &fixture.groups[0].core.context);
        fixture.node.files_ending_with(".refs").iter().for_each(|table| disk.lose_file(table));
        for list in context.references.all_lists() {
            disk.open(&list.path(), true).await.unwrap();
            disk.sync_directory(&segment::replica_dir(list.owner)).await.unwrap();
        }
        identity::store(&**disk, context.id, identity::VERSION_WITH_SHARED_FILES).await.unwrap();

        let count = |fixture: &Fixture| [".refs", ".seg"].map(|suffix| fixture.node.files_ending_with(suffix).len());
        assert!(count(&fixture)[0] > 2 * count(&fixture)[1]);
        for version in [identity::VERSION_WITH_SHARED_FILES, identity::VERSION_WITH_REFERENCE_TABLES] {
            fixture.restart().await;
            fixture.assert_readable(&fixture.groups[0]).await;
            assert_eq!(fixture.format_version(), version);
            fixture.write(150).await;
            assert_eq!(count(&fixture)[0], count(&fixture)[1]);
        }
    })
    .await;
}

/// Shared files yield no spares, so each start must find another file to write to.
#[tokio::test(start_paused = true)]
async fn directory_with_shared_files_starts_repeatedly_while_another_program_takes_all_space() {
    run_local(async {
        for count in [130, 160, 190, 220] {
            let mut fixture = Fixture::with_disk_bytes(1, BATCH_BYTES, 16 * FILE_BYTES).await;
            fixture.write(count).await;

            for _ in 0..5 {
                fixture.leave_free(0).await;
                tokio::time::timeout(Duration::from_secs(60), fixture.restart())
                    .await
                    .expect("the start found no space");
                fixture.settle().await;
                fixture.assert_readable(&fixture.groups[0]).await;
            }
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn read_that_outlives_its_replica_reports_no_damage() {
    run_local(async {
        let mut fixture = Fixture::new(1, BATCH_BYTES).await;
        fixture.write(200).await;
        fixture.restart().await;
        let group = fixture.groups[0].clone();
        fixture.directory.remove(group.id()).await.unwrap();
        fixture.settle().await;

        assert!(group.read_applied(0, 1).await.is_err());
        for offset in 1..200 {
            let _ = group.read_applied(offset, 1).await;
        }
        assert_eq!((group.fault(), group.damaged()), (None, Vec::new()));
    })
    .await;
}

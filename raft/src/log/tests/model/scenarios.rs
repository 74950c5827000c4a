//! Fixed sequences of operations and crashes on the harness of the property test.

use super::*;
use crate::log::{checkpoint as files, segment};

/// The WAL closes while the recycler moves entries to segments, so that the move is never recorded.
#[test]
fn closing_the_log_saves_no_restart_checkpoint_beyond_the_recorded_segments() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut interrupted_moves = 0;
        for appends in 1..16 {
            let mut harness = Harness::with_payloads(0, Payloads::Shared).await;
            harness.node.disk.slow_down_syncs(".seg", 100);
            for _ in 0..appends {
                harness.step(Op::Append { count: 11, wait: true }).await;
            }
            harness.step(Op::Apply { count: 7 }).await;
            harness.directory.as_ref().unwrap().close().await;

            let state = harness.group().shared.state();
            let saved = state.restart_checkpoint.as_ref().map(|checkpoint| checkpoint.last);
            assert!(saved <= state.recorded, "{saved:?} after {appends} appends");
            interrupted_moves += usize::from(state.moved > state.recorded);
        }
        assert!(interrupted_moves > 0);
    }));
}

/// Release 0.1.1 could save such a checkpoint while it shut down.
#[test]
fn restart_checkpoint_beyond_the_recorded_segments_is_ignored() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let trim = Op::Trim { fraction: 200 };
        for (rounds, op) in [(0, Op::Idle), (0, Op::Install { ahead: 3 }), (40, Op::Idle), (40, trim)] {
            let mut harness = Harness::new(4).await;
            for _ in 0..rounds {
                harness.step(Op::Append { count: 11, wait: true }).await;
                harness.step(Op::Apply { count: 12 }).await;
            }
            for op in [Op::Idle, op, Op::Idle, Op::Append { count: 5, wait: true }, Op::Apply { count: 3 }] {
                harness.step(op).await;
            }

            let owner = harness.group().shared.owner;
            let ahead = checkpoint(harness.model.log_id(harness.model.applied - 1));
            let disk: &dyn crate::disk::Disk = &*harness.node.disk;
            assert!(harness.group().shared.state().recorded < Some(ahead.last));
            disk.create_directory(&segment::replica_dir(owner)).await.unwrap();
            files::write(disk, owner, &files::restart_checkpoint_path(owner), &ahead).await.unwrap();

            for op in [Op::Kill, Op::Apply { count: 2 }, Op::Read { from: 0, bytes: 255 }, Op::Close] {
                harness.step(op).await;
            }
        }
    }));
}

/// `first_kept`, the search used by time-based retention, finds the first entry to keep wherever in the log that entry
/// is.
#[test]
fn log_retention_finds_the_first_entry_to_keep_at_any_position_in_the_log() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = harness_with_segments(6).await;
        for trimmed in [false, true] {
            if trimmed {
                harness.step(Op::Trim { fraction: 90 }).await;
            }

            let applied = harness.model.applied;
            let log_start = harness.model.log_start;
            for keep_from in (0..applied + 2).step_by(3) {
                let found = harness.group().first_kept(|entry| entry.index >= keep_from).await.unwrap();
                let has_records = |stamp: &Stamp| stamp.offset_end > stamp.offset.max(log_start);
                let expected = (keep_from..applied).map(stamp).find(has_records).map(|stamp| stamp.offset);
                assert_eq!(found, expected, "from entry {keep_from} of {applied}, trimmed: {trimmed}");
            }
        }
    }));
}

/// Segment files from before the install of a checkpoint, left behind by a crash, are not loaded as part of the log.
#[test]
fn segments_made_obsolete_by_an_installed_checkpoint_are_not_loaded_after_a_crash() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = Harness::new(2).await;
        for _ in 0..30 {
            harness.step(Op::Append { count: 11, wait: true }).await;
            harness.step(Op::Apply { count: 12 }).await;
        }
        harness.step(Op::Idle).await;

        harness.step(Op::Install { ahead: 3 }).await;
        assert!(
            harness.node.disk.files().iter().any(|(path, _)| path.ends_with(".seg")),
            "the crash must happen before the old segments are deleted"
        );

        harness.reopen(|node| node.kill()).await;
        assert_eq!(harness.group().start_offset(), harness.model.log_start);
        assert_eq!(
            harness.group().shared.state().segments.len(),
            1,
            "only the segment that starts after the installed checkpoint must be loaded"
        );
        assert!(matches!(harness.group().read_applied(0, 10).await, Err(ReadError::BelowStart { .. })));
    }));
}

#[test]
fn wal_files_are_recycled_and_obsolete_segments_deleted() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        let mut harness = Harness::new(1).await;
        for round in 0..60u8 {
            harness.step(Op::Append { count: 11, wait: true }).await;
            harness.step(Op::Apply { count: 12 }).await;
            harness.step(Op::Idle).await;
            harness.step(Op::Read { from: round, bytes: 5000 }).await;
        }

        assert!(
            harness.directory.as_ref().unwrap().stats().wal_files <= 4,
            "{:?}",
            harness.directory.as_ref().unwrap().stats()
        );
        assert_eq!(harness.directory.as_ref().unwrap().stats().stalls, 0);

        let count_segments =
            |w: &Harness| w.node.disk.files().iter().filter(|(path, _)| path.ends_with(".seg")).count();
        let before = count_segments(&harness);
        assert!(before > 5, "{:?}", harness.node.disk.files());

        harness.step(Op::PowerLoss).await;
        for fraction in [0u8, 40, 90, 150, 200, 220] {
            harness.step(Op::Read { from: fraction, bytes: u16::from(fraction) * 77 }).await;
        }

        harness.step(Op::Trim { fraction: 200 }).await;
        harness.step(Op::Idle).await;
        assert!(count_segments(&harness) < before);
        for fraction in [0, 100, 255] {
            harness.step(Op::Read { from: fraction, bytes: 900 }).await;
        }

        harness.step(Op::Install { ahead: 9 }).await;
        harness.step(Op::Idle).await;
        assert_eq!(count_segments(&harness), 0);

        harness.step(Op::Append { count: 5, wait: true }).await;
        harness.step(Op::PowerLoss).await;
    }));
}

/// Acknowledged entries that continue an installed checkpoint survive a power loss at any moment of the install.
#[test]
fn log_entries_following_a_checkpoint_survive_power_loss_during_its_installation() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for (seed, same_term) in (0..40).flat_map(|seed| [(seed, true), (seed, false)]) {
            let mut harness = Harness::new(seed).await;
            harness.step(Op::Append { count: 10, wait: true }).await;

            let last = LogId { index: 4, term: if same_term { 1 } else { 2 } };
            harness.group().install(checkpoint(last), Box::new(|_| ()));
            tokio::time::sleep(Duration::from_micros(seed * 50)).await;
            harness.group = None;
            harness.directory = None;
            harness.node.power_loss();

            for _ in 0..2 {
                let directory = harness.node.open().await;
                let group = directory.group(GROUP_A).unwrap();
                let installed = group.purged() == Some(last);
                let from = if installed { 5 } else { 0 };
                let next = group.last().unwrap().index + 1;

                // Entries that contradict the checkpoint are gone with the install at the latest.
                let valid_ends: &[u64] = match (same_term, installed) {
                    (true, _) => &[10],
                    (false, true) => &[5],
                    (false, false) => &[10, 5],
                };
                assert!(
                    valid_ends.contains(&next),
                    "unexpected end index {next} (same term: {same_term}, installed: {installed})"
                );
                let found = group.read(from, u64::MAX, usize::MAX).await.unwrap();
                assert_eq!(found.len() as u64, next - from);
                drop((group, directory));
                harness.node.kill();
            }
        }
    }));
}

/// Returns a `Harness` whose log has enough applied entries to fill several segments.
async fn harness_with_segments(seed: u64) -> Harness {
    let mut harness = Harness::new(seed).await;
    for _ in 0..40 {
        harness.step(Op::Append { count: 11, wait: true }).await;
        harness.step(Op::Apply { count: 12 }).await;
        harness.step(Op::Idle).await;
    }
    harness
}

/// A second purge or install is requested once the first is durable, and is lost in a crash. The lost request must not
/// have deleted any file that the next start needs.
#[test]
fn log_deletes_no_files_until_the_purge_or_checkpoint_installation_is_durable() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for (seed, installs) in (0..12).map(|seed| (seed, seed % 2 == 0)) {
            let mut harness = harness_with_segments(seed).await;
            let group = harness.group().clone();
            let disk = harness.node.disk.clone();
            let ids = if installs {
                [1, 9].map(|ahead| LogId { term: harness.model.term, index: harness.model.next_index() + ahead })
            } else {
                [1, 3].map(|segments| {
                    group.trim(offset_at(segments * ENTRIES_PER_SEGMENT)).expect("a segment must start at this offset")
                })
            };

            let request = move |group: &Group, id, done| match installs {
                true => group.install(checkpoint(id), done),
                false => group.purge(id, done),
            };
            let group_handle = group.clone();
            let done = move |result: io::Result<()>| {
                result.unwrap();
                disk.slow_down_syncs(".wal", 100_000);
                request(&group_handle, ids[1], Box::new(|_| ()));
                // A large frame rarely survives a power loss intact, so the second request is most likely lost.
                let last = group_handle.last().unwrap();
                group_handle.append(vec![entry(last.index + 1, last.term, 40_000)], Box::new(|_| ()));
            };

            request(&group, ids[0], Box::new(done));
            wait_for_seal().await;

            harness.node.disk.slow_down_syncs("", 1);
            (harness.group, harness.directory) = (None, None);
            harness.node.power_loss();
            assert_eq!(health(&harness.node.open().await, GROUP_A), Health::Good, "seed {seed}, installs: {installs}");
        }
    }));
}

#[test]
fn leftover_files_of_removed_replica_are_deleted_at_next_startup() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(run_local(async {
        for removed in [true, false] {
            let mut harness = harness_with_segments(4).await;
            let group_files = |harness: &Harness| {
                let files = harness.node.disk.files().into_iter().map(|(path, _)| path);
                files.filter(|path| path.starts_with("groups/")).collect::<Vec<_>>()
            };

            if removed {
                harness.directory.as_ref().unwrap().remove(GROUP_A).await.unwrap();
            }
            (harness.group, harness.directory) = (None, None);
            harness.node.kill();

            let before = group_files(&harness);
            assert!(before.len() > 2, "the crash must happen before the files are deleted: {before:?}");
            if !removed {
                let oldest = before.iter().find(|path| path.ends_with(".seg")).unwrap();
                crate::disk::Disk::remove(&*harness.node.disk, oldest).await.unwrap();
            }

            let directory = harness.node.open().await;
            assert_eq!(directory.groups().len(), usize::from(!removed), "a faulty replica must stay listed");
            assert_eq!(group_files(&harness).is_empty(), removed);
        }
    }));
}

//! Wrong bits, bad sectors and lost files, in every kind of file of a group: each costs only the entries that it hits.

use super::{
    fixture::{BATCH_BYTES, Fixture, checkpoint, stamp},
    *,
};
use futures_util::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use std::ops::Range;

const ENTRIES: u64 = 150;
const SMALL_BYTES: usize = 3_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Bit,
    Sector,
    LostFile,
}

/// Returns a log with two sealed segments and an open one, none of whose entries are in memory.
async fn stored_log(payload_len: usize) -> Fixture {
    let mut fixture = Fixture::new(1, payload_len).await;
    fixture.write(ENTRIES).await;
    fixture.groups[0].set_checkpointer(Box::new(|reply| drop(reply.send(checkpoint(ENTRIES - 1)))));
    fixture.groups[0].request_checkpoint();
    fixture.settle().await;
    fixture.restart().await;
    fixture.settle().await;
    fixture
}

/// Damages the middle of a file.
fn inject(fixture: &Fixture, path: &str, fault: Fault) {
    let disk = &fixture.node.disk;
    let middle = disk.content(path).unwrap().len() as u64 / 2;
    match fault {
        Fault::Bit => disk.flip_bit(path, middle, 1),
        Fault::Sector => disk.fail_reads(path, middle..middle + 1),
        Fault::LostFile => disk.lose_file(path),
    }
}

/// Runs a whole pass, and returns the bytes that its pacer was told of.
async fn scrub(fixture: &Fixture) -> u64 {
    let bytes = Arc::new(Mutex::new(0));
    let counter = bytes.clone();
    let pacer: Pacer = Arc::new(move |read| {
        *counter.lock() += read;
        async {}.boxed()
    });
    let mut position = Some(ScrubPosition::default());
    while let Some(next) = position {
        position = fixture.directory.scrub_next(next, pacer.clone()).await.unwrap();
    }
    fixture.settle().await;
    *bytes.lock()
}

fn copies(fixture: &Fixture, entries: Range<u64>) -> Vec<Applied> {
    entries.map(|index| Applied { entry: fixture.entry(&fixture.groups[0], index), stamp: stamp(index) }).collect()
}

/// Checks that exactly the entries that are reported as damaged cannot be read, and returns them.
async fn assert_rest_is_readable(fixture: &Fixture, case: &str) -> Vec<u64> {
    let group = &fixture.groups[0];
    let mut unreadable = Vec::new();
    for index in 0..fixture.end {
        match group.read_applied(index, 1).await {
            Ok(read) => assert!(read == copies(fixture, index..index + 1), "{case}: entry {index}"),
            Err(ReadError::Damaged { first, end }) if (first..end).contains(&index) => unreadable.push(index),
            Err(error) => panic!("{case}: entry {index}: {error:?}"),
        }
    }
    let reported = group.damage().into_iter().flat_map(|damage| damage.offsets.unwrap());
    assert_eq!(reported.collect::<Vec<_>>(), unreadable, "{case}");
    unreadable
}

async fn repair_all(fixture: &Fixture) {
    let group = &fixture.groups[0];
    for damage in group.damage() {
        group.repair(copies(fixture, damage.entries)).await.unwrap();
    }
    for last in group.damaged_checkpoints() {
        group.repair_checkpoint(checkpoint(last.index)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn scrubber_finds_each_fault_in_each_file_and_the_repair_leaves_no_trace() {
    for payload_len in [SMALL_BYTES, BATCH_BYTES] {
        let is_stored = |path: &String| path.starts_with("groups/") || path.ends_with(".shared") || path == "directory";
        let files = run_local(stored_log(payload_len)).await.node.files_ending_with("");
        let faults = [Fault::Bit, Fault::Sector, Fault::LostFile];
        for (path, fault) in files.into_iter().filter(is_stored).flat_map(|path| faults.map(|it| (path.clone(), it))) {
            for restarts in [false, true] {
                run_local(check_fault(payload_len, &path, fault, restarts)).await;
            }
        }
    }
}

async fn check_fault(payload_len: usize, path: &str, fault: Fault, restarts: bool) {
    let case = format!("{fault:?} in {path}, payloads of {payload_len} bytes, restart: {restarts}");
    let mut fixture = stored_log(payload_len).await;
    inject(&fixture, path, fault);
    if restarts {
        fixture.restart().await;
    }
    scrub(&fixture).await;

    let found = fixture.groups[0].damage();
    let unreadable = assert_rest_is_readable(&fixture, &case).await;
    assert_eq!(fixture.groups[0].damage(), found, "{case}: the scrubber must have found all damage");
    let unreadable_max = match fault {
        _ if !path.ends_with(".seg") && !path.ends_with(".shared") => 0,
        Fault::Bit => 1,
        // A block of a segment holds 52 references.
        Fault::Sector if payload_len == BATCH_BYTES && path.ends_with(".seg") => 52,
        Fault::Sector => 3,
        Fault::LostFile => 64,
    };
    assert!(unreadable.len() <= unreadable_max, "{case}: {unreadable:?}");

    repair_all(&fixture).await;
    fixture.write(2).await;
    fixture.restart().await;
    scrub(&fixture).await;
    assert_eq!(fixture.directory.storage_stats().damage_found, 0, "{case}");
    fixture.assert_readable(&fixture.groups[0]).await;
}

#[tokio::test(start_paused = true)]
async fn scrubber_reports_all_its_reads_to_the_pacer() {
    run_local(async {
        for payload_len in [SMALL_BYTES, BATCH_BYTES] {
            let fixture = stored_log(payload_len).await;
            let before = fixture.node.disk.bytes_read();
            let paced = scrub(&fixture).await;
            let read = fixture.node.disk.bytes_read() - before;
            assert!(paced >= ENTRIES * payload_len as u64 && read <= paced * 11 / 10, "{paced} of {read} bytes");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn scrubber_replaces_a_damaged_wal_file_before_a_start_depends_on_it() {
    for fault in [Fault::Bit, Fault::Sector, Fault::LostFile] {
        run_local(async {
            let mut fixture = Fixture::new(1, SMALL_BYTES).await;
            fixture.write(5).await;
            // The first frame has the state of all groups.
            let path = fixture.node.wal_files().pop().unwrap();
            match fault {
                Fault::Bit => fixture.node.disk.flip_bit(&path, 20, 1),
                Fault::Sector => fixture.node.disk.fail_reads(&path, 0..1),
                Fault::LostFile => fixture.node.disk.lose_file(&path),
            }
            scrub(&fixture).await;
            assert_eq!(fixture.directory.storage_stats().damage_repaired, 1, "{fault:?}");
            fixture.restart().await;
            fixture.assert_readable(&fixture.groups[0]).await;
        })
        .await;
    }
}

struct Peer(Vec<Applied>);

impl PeerCopies for Peer {
    fn entries(&self, _: GroupId, entries: Range<u64>, offset: Option<u64>) -> BoxFuture<'_, Vec<Applied>> {
        let is_wanted = |it: &&Applied| entries.contains(&it.entry.index) && Some(it.stamp.offset) >= offset;
        std::future::ready(self.0.iter().filter(is_wanted).cloned().collect()).boxed()
    }

    fn checkpoint_after(&self, _: GroupId, _: u64) -> BoxFuture<'_, Option<Checkpoint>> {
        async { None }.boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn readers_get_damaged_entries_from_a_peer_that_has_the_same_terms() {
    for term in [1, 2] {
        run_local(async {
            let fixture = stored_log(SMALL_BYTES).await;
            let mut entries = copies(&fixture, 0..ENTRIES);
            entries.iter_mut().for_each(|applied| applied.entry.term = term);
            let peer: Arc<dyn PeerCopies> = Arc::new(Peer(entries));
            fixture.directory.set_peer_copies(&peer);
            inject(&fixture, &fixture.node.files_ending_with(".seg")[1], Fault::LostFile);

            let group = &fixture.groups[0];
            assert_eq!(group.read(70, 72, usize::MAX).await.is_ok(), term == 1);
            if term == 1 {
                fixture.assert_readable(group).await;
                assert!(fixture.directory.storage_stats().reads_from_peers > 1);
            }
            assert!(group.read_for_peer(70..72, None, 1).await.is_err(), "a peer gets only this replica's copy");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_range_is_repaired_in_parts_and_only_by_entries_that_fit() {
    run_local(async {
        let mut fixture = stored_log(SMALL_BYTES).await;
        inject(&fixture, &fixture.node.files_ending_with(".seg")[1], Fault::LostFile);
        scrub(&fixture).await;

        let corruptions: [fn(&mut Applied); 4] = [
            |applied| applied.stamp.offset += 1,
            |applied| applied.stamp.offset_end += 1,
            |applied| applied.stamp.index += 1,
            |applied| applied.entry.term += 1,
        ];
        for (corrupt, position) in corruptions.into_iter().flat_map(|corrupt| [0, 30, 63].map(|it| (corrupt, it))) {
            let mut entries = copies(&fixture, 64..128);
            corrupt(&mut entries[position]);
            assert!(fixture.groups[0].repair(entries).await.is_err(), "modified entry {position} must be rejected");
        }

        fixture.groups[0].repair(copies(&fixture, 80..100)).await.unwrap();
        for _ in 0..2 {
            assert_eq!(fixture.groups[0].damaged(), [(64, 80), (100, 128)]);
            assert_rest_is_readable(&fixture, "a partial repair").await;
            fixture.restart().await;
            fixture.settle().await;
        }
        repair_all(&fixture).await;
        fixture.assert_readable(&fixture.groups[0]).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn power_loss_at_any_time_of_the_repair_of_an_open_segment_keeps_the_intact_entries() {
    for payload_len in [SMALL_BYTES, BATCH_BYTES] {
        let mut is_finished = false;
        for delay_ms in (0..).take(100) {
            is_finished = run_local(async {
                let mut fixture = stored_log(payload_len).await;
                fixture.node.disk.slow_down_syncs("", 4);
                let open = fixture.node.files_ending_with(".seg").pop().unwrap();
                fixture.node.disk.flip_bit(&open, 70, 1);
                scrub(&fixture).await;
                let repair = tokio::time::timeout(Duration::from_millis(2 * delay_ms), repair_all(&fixture));
                let is_finished = repair.await.is_ok();

                fixture.restart().await;
                let unreadable = assert_rest_is_readable(&fixture, &format!("delay {delay_ms}")).await;
                assert!(unreadable.is_empty() || (unreadable == [128] && !is_finished), "{unreadable:?}");
                is_finished
            })
            .await;
            if is_finished {
                break;
            }
        }
        assert!(is_finished);
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_all_files_of_the_oldest_retained_segment_leaves_the_later_ones_readable() {
    run_local(async {
        let mut fixture = stored_log(SMALL_BYTES).await;
        fixture.trim(&fixture.groups[0], 64).await;
        fixture.settle().await;
        let files = fixture.node.files_ending_with("");
        files
            .iter()
            .filter(|path| path.contains("/0000000000000040"))
            .for_each(|path| fixture.node.disk.lose_file(path));

        fixture.restart().await;
        fixture.settle().await;
        assert_eq!(fixture.groups[0].damaged(), [(64, 128)]);
        assert_eq!(fixture.groups[0].read_applied(128, 1).await.unwrap(), copies(&fixture, 128..129));
    })
    .await;
}

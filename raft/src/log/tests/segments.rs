//! Segments after a crash that came between a segment's sync and the WAL record of that sync: they hold more entries
//! than the WAL knows of.

use super::{
    super::{
        segment::{self, Segment},
        segment_cursor::{ReadMode, SegmentCursor},
        segment_writer,
    },
    *,
};
use crate::disk::Disk as _;

const ENTRIES: u64 = 120;

fn stamp(index: u64) -> Stamp {
    Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() }
}

fn final_checkpoint() -> Checkpoint {
    let last = LogId { term: 1, index: ENTRIES - 1 };
    Checkpoint { last, offset: ENTRIES, membership: Bytes::new(), machine: Bytes::new() }
}

fn first_segment(group: &Group) -> Segment {
    group.shared.state().segments[0]
}

/// Writes applied entries to a segment in batches of `batch_sizes` entries, records only the first batch in the WAL,
/// then kills the process.
async fn crash_during_move(node: &mut TestNode, batch_sizes: &[u64]) {
    let directory = node.open().await;
    let group = match directory.group(GROUP_A) {
        Some(group) => group,
        None => {
            let group = create_group(&directory, GROUP_A).await;
            append(&group, (0..ENTRIES).map(|index| entry(index, 1, 700)).collect()).await.unwrap();
            group
        }
    };

    let moves = [(group.shared.clone(), u64::MAX)];
    for (batch, size) in batch_sizes.iter().enumerate() {
        let from = group.applied().map_or(0, |last| last.index + 1);
        group.note_applied((from..from + size).map(stamp).collect());
        if from + size == ENTRIES {
            group.seal(final_checkpoint());
        }
        match batch {
            0 => move_applied(&group).await,
            _ => segment_writer::write_to_segments(&group.core.context, &moves).await.unwrap(),
        }
    }

    drop((directory, group));
    node.kill();
}

/// Reopens the directory, applies all remaining entries and moves them to the segment in one step.
async fn reopen_and_move_all(node: &TestNode) -> (Directory, Group) {
    let directory = node.open().await;
    let group = directory.group(GROUP_A).unwrap();
    let from = group.applied().map_or(0, |last| last.index + 1);
    group.note_applied((from..ENTRIES).map(stamp).collect());
    group.seal(final_checkpoint());
    move_applied(&group).await;
    (directory, group)
}

async fn assert_all_readable(group: &Group) {
    for from in [0, ENTRIES / 2, ENTRIES - 1] {
        let read = group.read_applied(from, usize::MAX).await.unwrap();
        let read: Vec<Entry> = read.into_iter().map(|applied| applied.entry).collect();
        assert!(read == (from..ENTRIES).map(|index| entry(index, 1, 700)).collect::<Vec<_>>(), "from {from}");
    }
}

#[tokio::test(start_paused = true)]
async fn all_entries_stay_readable_after_a_crash_while_moving_them_from_wal_to_a_segment() {
    run_local(async {
        let mut node = TestNode::new(41);
        crash_during_move(&mut node, &[6; 20]).await;
        let (directory, group) = reopen_and_move_all(&node).await;
        assert_all_readable(&group).await;
        drop((directory, group));
        node.power_loss();
        assert_all_readable(&node.open().await.group(GROUP_A).unwrap()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn stored_segment_index_points_at_its_entries_after_power_loss() {
    run_local(async {
        for crashes in [false, true] {
            let mut node = TestNode::new(42);
            if crashes {
                // Leaves a segment of the same length as the next process writes, but with most entries 64 bytes
                // further on.
                crash_during_move(&mut node, &[40, 16, 64]).await;
            } else {
                let directory = node.open().await;
                let group = create_group(&directory, GROUP_A).await;
                append(&group, (0..ENTRIES).map(|index| entry(index, 1, 700)).collect()).await.unwrap();
                drop((directory, group));
                node.kill();
            }

            drop(reopen_and_move_all(&node).await);
            node.power_loss();

            let directory = node.open().await;
            let group = directory.group(GROUP_A).unwrap();
            let (context, sealed) = (&group.core.context, group.shared.state().segment_range(0));
            let stored = context.read_index_file(group.shared.owner, &sealed, &ReadMode::Cached).await;
            assert_all_readable(&group).await;

            node.disk.remove(&sealed.segment.index_path(group.shared.owner)).await.unwrap();
            context.indexes.remove_below(group.shared.owner, u64::MAX);
            let rebuilt = context.load_index(&group.shared, &sealed).await.unwrap();
            assert!(rebuilt.points.len() > 2);
            // The file is not synced, so it may lack any number of points.
            for point in &stored.points {
                let segment = (&sealed.segment, false);
                let cursor =
                    SegmentCursor::open(&*node.disk, group.shared.owner, segment, point.position, ReadMode::Cached);
                assert_eq!(cursor.await.unwrap().next().await.unwrap().unwrap().applied.entry.index, point.index);
            }
            assert_eq!(group.damage(), []);
        }
    })
    .await;
}

/// The first release appended within a segment's last block, so a later process may find entries there that the WAL
/// never recorded. Reads must return each entry only once.
#[tokio::test(start_paused = true)]
async fn log_returns_each_entry_once_when_v1_segment_has_leftover_entries_from_a_crash() {
    run_local(async {
        // The fifth unrecorded entry either ends with the block, or is cut off by the write that starts at the next
        // block.
        for fifth_len in [424, 700] {
            let entry = |index| entry(index, 1, if index == 10 { fifth_len } else { 700 });
            let mut node = TestNode::new(43);
            let directory = node.open().await;
            let group = create_group(&directory, GROUP_A).await;
            append(&group, (0..ENTRIES).map(entry).collect()).await.unwrap();
            group.note_applied((0..6).map(stamp).collect());
            move_applied(&group).await;

            let owner = group.shared.owner;
            let open_segment = first_segment(&group);
            let mut parts = Vec::new();
            for index in 6..30 {
                segment::encode_entry(owner, &Applied { entry: entry(index), stamp: stamp(index) }, &mut parts);
            }
            let file = node.disk.open(&open_segment.path(owner), false).await.unwrap();
            file.write_at(open_segment.len, &parts).await.unwrap();
            file.sync().await.unwrap();
            drop((directory, group));
            node.kill();

            let (directory, group) = reopen_and_move_all(&node).await;
            drop((directory, group));
            node.power_loss();

            let group = node.open().await.group(GROUP_A).unwrap();
            let read = group.read_applied(0, usize::MAX).await.unwrap();
            let read: Vec<Entry> = read.into_iter().map(|applied| applied.entry).collect();
            assert!(
                read == (0..ENTRIES).map(entry).collect::<Vec<_>>(),
                "fifth entry of {fifth_len} bytes: read {} entries",
                read.len()
            );
        }
    })
    .await;
}

/// A read does not touch an entry beyond its byte limit. The test damages the second entry's payload, so that touching
/// it fails the read.
#[tokio::test(start_paused = true)]
async fn reading_a_segment_does_not_decode_entries_beyond_the_requested_byte_limit() {
    run_local(async {
        // If the first write holds one entry, padding precedes the second entry.
        for written in [1, 10] {
            let mut node = TestNode::new(1);
            crash_during_move(&mut node, &[written]).await;
            let (_directory, group) = reopen_and_move_all(&node).await;
            // The first read builds the index from all entries.
            assert_all_readable(&group).await;

            let path = first_segment(&group).path(group.shared.owner);
            node.disk.flip_bit(&path, node.find_in_file(&path, &entry(1, 1, 700).payload.parts()[0]).unwrap(), 0);
            assert_eq!(group.read_applied(0, 1_000).await.unwrap().len(), 1);
            assert!(group.read_applied(1, 1_000).await.is_err());
        }
    })
    .await;
}

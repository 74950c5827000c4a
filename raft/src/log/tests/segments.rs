//! Segments after a crash that came between a segment's sync and the WAL record of that sync: they hold more entries
//! than the WAL knows of.

use super::{
    super::{
        segment::{self, Segment},
        segment_writer,
    },
    *,
};
use crate::disk::Disk as _;

const ENTRIES: u64 = 120;

fn stamp(index: u64) -> Stamp {
    Stamp { index, offset: index, offset_end: index + 1, max_timestamp: -1, note: Bytes::new() }
}

fn boundary() -> Checkpoint {
    let last = LogId { term: 1, index: ENTRIES - 1 };
    Checkpoint { last, offset: ENTRIES, membership: Bytes::new(), machine: Bytes::new() }
}

fn first(group: &Group) -> Segment {
    group.shared.state().segments[0].clone()
}

/// Writes applied entries to a segment in batches of `batch_sizes` entries, records only the first batch in the WAL,
/// then kills the process.
async fn die_in_the_middle(node: &mut Node, steps: &[u64]) {
    let directory = node.open().await;
    let group = match directory.group(G) {
        Some(group) => group,
        None => {
            let group = create(&directory, G).await;
            append(&group, (0..ENTRIES).map(|index| entry(index, 1, 700)).collect()).await.unwrap();
            group
        }
    };

    let common = &group.core.common;
    let core = &group.core;
    let shared = &group.shared;
    for (place, step) in steps.iter().enumerate() {
        let from = group.applied().map_or(0, |last| last.index + 1);
        group.note_applied((from..from + step).map(stamp).collect());
        if from + step == ENTRIES {
            group.seal(boundary());
        }
        match place {
            0 => segment_writer::move_applied(common, core, shared).await.unwrap(),
            _ => assert!(segment_writer::write_applied(common, shared).await.unwrap()),
        }
    }

    drop((directory, group));
    node.kill();
}

/// Reopens the directory, applies all remaining entries and moves them to the segment in one step.
async fn move_all(node: &Node) -> (Directory, Group) {
    let directory = node.open().await;
    let group = directory.group(G).unwrap();
    let from = group.applied().map_or(0, |last| last.index + 1);
    group.note_applied((from..ENTRIES).map(stamp).collect());
    group.seal(boundary());
    segment_writer::move_applied(&group.core.common, &group.core, &group.shared).await.unwrap();
    (directory, group)
}

async fn reads_all(group: &Group) {
    for from in [0, ENTRIES / 2, ENTRIES - 1] {
        let read = group.read_applied(from, usize::MAX).await.unwrap();
        let read: Vec<Entry> = read.into_iter().map(|applied| applied.entry).collect();
        assert!(read == (from..ENTRIES).map(|index| entry(index, 1, 700)).collect::<Vec<_>>(), "from {from}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_former_life_wrote_further_on_is_no_part_of_a_sealed_segment() {
    local(async {
        let mut node = Node::new(41);
        die_in_the_middle(&mut node, &[6; 20]).await;
        let (directory, group) = move_all(&node).await;
        reads_all(&group).await;
        drop((directory, group));
        node.power_loss();
        reads_all(&node.open().await.group(G).unwrap()).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_index_of_a_sealed_segment_is_used_by_later_lives_and_is_never_that_of_an_earlier_one() {
    local(async {
        for dies in [false, true] {
            let mut node = Node::new(42);
            if dies {
                // Leaves a segment of the same length as the next process writes, but with most entries 64 bytes
                // further on.
                die_in_the_middle(&mut node, &[40, 16, 64]).await;
            } else {
                let directory = node.open().await;
                let group = create(&directory, G).await;
                append(&group, (0..ENTRIES).map(|index| entry(index, 1, 700)).collect()).await.unwrap();
                drop((directory, group));
                node.kill();
            }

            drop(move_all(&node).await);
            node.power_loss();

            let directory = node.open().await;
            let group = directory.group(G).unwrap();
            let owner = group.shared.owner;
            let sealed = first(&group);
            let found = segment::read_index(&*node.disk, owner, &sealed).await;

            let path = sealed.index_path(owner);
            node.disk.remove(&path).await.unwrap();
            let built = segment::load_index(&*node.disk, owner, &sealed, false).await.unwrap();
            assert!(built.lines.len() > 2);
            match found {
                Some(found) => assert_eq!(found, *built),
                None => assert!(dies, "without an interrupted move, the stored index must exist and be valid"),
            }
        }
    })
    .await;
}

/// The first release appended within a segment's last block, so a later process may find entries there that the WAL
/// never recorded. Reads must return each entry only once.
#[tokio::test(start_paused = true)]
async fn what_the_first_release_wrote_and_did_not_record_is_passed_over() {
    local(async {
        // The fifth unrecorded entry either ends with the block, or is cut off by the write that starts at the next
        // block.
        for fifth in [424, 700] {
            let entry = |index| entry(index, 1, if index == 10 { fifth } else { 700 });
            let mut node = Node::new(43);
            let directory = node.open().await;
            let group = create(&directory, G).await;
            append(&group, (0..ENTRIES).map(entry).collect()).await.unwrap();
            group.note_applied((0..6).map(stamp).collect());
            segment_writer::move_applied(&group.core.common, &group.core, &group.shared).await.unwrap();

            let owner = group.shared.owner;
            let open = first(&group);
            let mut parts = Vec::new();
            for index in 6..30 {
                segment::encode(owner, &Applied { entry: entry(index), stamp: stamp(index) }, &mut parts);
            }
            let file = node.disk.open(&open.path(owner), false).await.unwrap();
            file.write_at(open.len, &parts).await.unwrap();
            file.sync().await.unwrap();
            drop((directory, group));
            node.kill();

            let (directory, group) = move_all(&node).await;
            drop((directory, group));
            node.power_loss();

            let group = node.open().await.group(G).unwrap();
            let read = group.read_applied(0, usize::MAX).await.unwrap();
            let read: Vec<Entry> = read.into_iter().map(|applied| applied.entry).collect();
            assert!(
                read == (0..ENTRIES).map(entry).collect::<Vec<_>>(),
                "fifth entry of {fifth} bytes: read {} entries",
                read.len()
            );
        }
    })
    .await;
}

/// A read does not touch an entry beyond its byte limit. The test damages the second entry's payload, so that touching
/// it fails the read.
#[tokio::test(start_paused = true)]
async fn an_entry_beyond_the_limit_of_a_read_is_not_read() {
    local(async {
        // If the first write holds one entry, padding precedes the second entry.
        for written in [1, 10] {
            let mut node = Node::new(1);
            die_in_the_middle(&mut node, &[written]).await;
            let (_directory, group) = move_all(&node).await;
            // The first read builds the index from all entries.
            reads_all(&group).await;

            let path = first(&group).path(group.shared.owner);
            node.disk.flip_bit(&path, node.find(&path, &entry(1, 1, 700).payload.parts()[0]).unwrap(), 0);
            assert_eq!(group.read_applied(0, 1_000).await.unwrap().len(), 1);
            assert!(group.read_applied(1, 1_000).await.is_err());
        }
    })
    .await;
}

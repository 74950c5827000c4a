//! Tests of rounds against a model of the log, and of the rules by which the machine accepts their chunks.

use super::{
    key_map::KeyMap,
    rewrite::{Rewriter, Source},
    round::Round,
};
use crate::partition::machine::{
    self, PartitionMachine, Reply, Trim,
    compaction::{ChunkHeader, TimedBatch, decode_chunk},
};
use highwater_protocol::batch::{Batch, Builder, Compression, Record, patch_offset_and_epoch};
use highwater_raft::machine::{Command, EntryContext, Machine as _};
use proptest::prelude::*;
use std::{collections::BTreeMap, ops::Range};

const CHUNK_BYTES: usize = 1_000;

fn timed_batch(
    offset: u64,
    records: impl IntoIterator<Item = (u32, Option<Vec<u8>>)>,
    codec: Compression,
) -> TimedBatch {
    let mut builder = Builder::new(codec);
    for (timestamp, (key, value)) in (offset.cast_signed()..).zip(records) {
        builder.push(timestamp, Some(&key.to_be_bytes()), value.as_deref(), &[]).unwrap();
    }
    let (prefix, rest) = patch_offset_and_epoch(builder.build().unwrap().bytes(), offset, 3);
    TimedBatch { batch: Batch::parse([prefix, rest].concat().into()).unwrap(), appended_ms: 7, compacted_ms: None }
}

/// Runs a round that removes all compacted tombstones. Returns its chunks.
/// Batches get gaps if `keys_max` is even.
fn run_round(log: &[TimedBatch], dirty: Range<u64>, keys_max: usize) -> Vec<(ChunkHeader, Vec<TimedBatch>)> {
    let keys = KeyMap::new(dirty.start, keys_max, [1; 16]);
    let last_stable = dirty.end;
    let round = Round {
        sequence: 0,
        log_start: 0,
        dirty,
        last_stable,
        tombstones_until_ms: Some(9),
        removes_tombstones: true,
        allows_gaps: keys_max.is_multiple_of(2),
    };
    let mut rewriter = Rewriter::new(round, keys, CHUNK_BYTES);
    let refill = |rewriter: &mut Rewriter| {
        if rewriter.sources.is_empty() {
            let rest = log.iter().filter(|timed| timed.offsets().end > rewriter.position).take(2);
            rewriter.sources = rest.map(|timed| Source { timed: timed.clone(), is_void: false }).collect();
        }
    };

    while !rewriter.is_pass_done() {
        refill(&mut rewriter);
        rewriter.map_keys();
    }
    rewriter.rewind();
    let mut chunks = Vec::new();
    while !rewriter.is_pass_done() {
        refill(&mut rewriter);
        rewriter.fill_chunk();
        chunks.extend(rewriter.take_chunk(0).map(|command| decode_chunk(command.body).unwrap()));
    }
    chunks
}

/// Returns the records that a reader gets, and checks their batches.
fn records_of(log: &[TimedBatch]) -> Vec<Record> {
    let mut records: Vec<Record> = Vec::new();
    for (timed, batch) in
        log.iter().flat_map(|timed| timed.batch.clone().split_at_gaps(0).into_iter().map(move |it| (timed, it)))
    {
        let position = records.last().map_or(0, |last| last.offset + 1);
        let batch = Batch::parse_stored(batch.into_bytes()).unwrap();
        assert_eq!(batch.check_records(), Ok(batch.header().max_timestamp));
        assert_eq!((batch.header().partition_leader_epoch, timed.appended_ms), (3, 7));
        records.extend(batch.records().map(Result::unwrap).filter(|record| record.offset >= position));
    }
    records
}

fn latest_values(records: &[Record]) -> Vec<Record> {
    let mut latest = BTreeMap::new();
    latest.extend(records.iter().map(|record| (&record.key, record.offset)));
    records.iter().filter(|record| latest[&record.key] == record.offset && record.value.is_some()).cloned().collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..Default::default() })]

    #[test]
    fn rounds_never_change_the_latest_values_and_end_with_nothing_else(
        batches in prop::collection::vec(prop::collection::vec((0..12_u32, 0..4_usize), 1..10), 1..8),
        codec in prop::sample::select(Compression::ALL.to_vec()),
        keys_max in 1..14_usize,
    ) {
        let mut log = Vec::new();
        let mut end = 0;
        for records in batches {
            let records = records.into_iter().map(|(key, size)| (key, (size > 0).then(|| vec![1; size * 150])));
            log.push(timed_batch(end, records, codec));
            end = log[log.len() - 1].offsets().end;
        }
        let last = records_of(&log).pop().unwrap();
        let mut expected = latest_values(&records_of(&log));

        let mut compacted_end = 0;
        let mut is_done = false;
        while !is_done {
            is_done = compacted_end == end;
            let chunks = run_round(&log, compacted_end..end, keys_max);
            let new_end = chunks.last().unwrap().0.offsets.end;
            prop_assert!(is_done || new_end > compacted_end);
            compacted_end = new_end;

            log.retain(|timed| timed.offsets().end > compacted_end);
            let copies = chunks.into_iter().flat_map(|(_, batches)| batches);
            log.splice(0..0, copies.map(|timed| TimedBatch { compacted_ms: Some(8), ..timed }));
            prop_assert_eq!(&latest_values(&records_of(&log)), &expected);
        }

        expected.extend(last.value.is_none().then_some(last));
        prop_assert_eq!(records_of(&log), expected);
    }
}

#[test]
fn batch_whose_runs_are_far_larger_than_itself_is_spread_over_chunks() {
    // Every other record has the key 0.
    let records = (0..240).map(|n| (n * (n % 2), Some(vec![0; 400])));
    let log = [timed_batch(0, records, Compression::Zstd)];
    let chunks = run_round(&log, 0..240, 201);
    let sizes: Vec<u32> =
        chunks.iter().map(|(_, batches)| batches.iter().map(|it| it.batch.bytes_len()).sum()).collect();
    assert!(sizes.len() > 1 && sizes.iter().all(|size| *size as usize <= 9 * CHUNK_BYTES), "{sizes:?}");

    let copies: Vec<_> = chunks.into_iter().flat_map(|(_, batches)| batches).collect();
    assert!(records_of(&copies) == latest_values(&records_of(&log)));
}

fn chunk(sequence: u64, offsets: Range<u64>) -> Command {
    let mut batches = Vec::new();
    timed_batch(offsets.end - 1, [(1, None)], Compression::None).encode(&mut batches);
    ChunkHeader { sequence, offsets, has_tombstones: true }.command(&batches)
}

#[test]
fn machine_accepts_only_the_next_chunk_that_begins_where_another_ends() {
    let produce =
        || machine::produce(timed_batch(0, (0..10).map(|key| (key, None)), Compression::None).batch.into_bytes());
    let mut machine = PartitionMachine::default();

    // Each command, whether it is accepted, and then the ends of the chunks and the floor.
    let steps: [(Command, bool, &[u64], u64); 14] = [
        (produce(), true, &[], 0),
        (chunk(0, 2..5), false, &[], 0),
        (chunk(0, 0..11), false, &[], 0),
        (chunk(0, 0..4), true, &[4], 4),
        (chunk(0, 0..6), false, &[4], 4),
        (chunk(1, 3..6), false, &[4], 4),
        (chunk(1, 4..10), true, &[4, 10], 9),
        (produce(), true, &[4, 10], 9),
        (chunk(2, 0..6), true, &[6, 10], 9),
        (chunk(3, 6..8), true, &[6, 8, 10], 9),
        (chunk(4, 8..15), true, &[6, 8, 15], 15),
        (Trim { offset: 7 }.command(), true, &[8, 15], 15),
        (chunk(5, 0..7), false, &[8, 15], 15),
        (Trim { offset: 16 }.command(), true, &[], 16),
    ];
    for (index, (command, is_accepted, ends, floor)) in (0..).zip(steps) {
        let reply = machine.apply(EntryContext { index, term: 1, stamp_ms: index }, &command, &mut Vec::new());
        let found: Vec<_> = machine.compaction().chunks_from(0).map(|(_, chunk)| chunk.end).collect();
        assert_eq!(
            (!matches!(reply, Reply::Rejected(_)), &found[..], machine.floor()),
            (is_accepted, ends, floor),
            "{index}"
        );

        let mut reopened = PartitionMachine::default();
        reopened.restore(&machine.checkpoint()).unwrap();
        assert_eq!(reopened, machine);
    }
}

#[test]
fn chunk_command_and_checkpoint_match_golden_files() {
    let mut machine = PartitionMachine::default();
    let produce = machine::produce(timed_batch(0, (0..3).map(|key| (key, None)), Compression::None).batch.into_bytes());
    for command in [produce, chunk(0, 0..3)] {
        machine.apply(EntryContext { index: 5, term: 2, stamp_ms: 1_000 }, &command, &mut Vec::new());
    }

    let Command { kind, body } = chunk(0, 0..3);
    highwater_raft::testing::golden("machines/partition-compacted-chunk.hex", &[&[kind], &body[..]].concat());
    highwater_raft::testing::golden("machines/partition-compacted.hex", &machine.checkpoint());
    assert!((0..body.len()).filter(|len| decode_chunk(body.slice(..*len)).is_some()).eq([26]), "only a whole header");
}

//! Property test of done tracking, against a model that lists every unfinished record.

use super::{
    super::{
        CommitScope, OutOfRange, PartitionCursors,
        tests::{PARTITION, cursors_at, next_fetch_target, push_batch},
    },
    Claims,
};
use crate::{Delivery, host::splitmix64};
use highwater_protocol::types::{Position, TopicPartition};
use std::collections::{BTreeMap, BTreeSet};

const PARTITIONS: u32 = 3;

/// A batch in the hands of the application.
struct Held {
    records: Vec<Delivery>,
    claims: Claims,
    /// Indexes of the records that still hold back a commit.
    open: BTreeSet<usize>,
}

struct Run {
    cursors: PartitionCursors,
    rng: u64,
    held: Vec<Held>,
    /// Attempts so far of the dropped records, by partition and offset.
    returned: BTreeMap<(u32, u64), u32>,
    /// Offsets that were fetched and not delivered yet, as partition and offset.
    buffered: BTreeSet<(u32, u64)>,
}

fn key(partition: u32) -> TopicPartition {
    TopicPartition { partition, ..PARTITION }
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut cursors = PartitionCursors::new(OutOfRange::Earliest, None);
        (0..PARTITIONS).for_each(|partition| cursors.add(key(partition), "t".parse().unwrap(), Position::Offset(0)));
        Self { cursors, rng: seed, held: Vec::new(), returned: BTreeMap::new(), buffered: BTreeSet::new() }
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::try_from(splitmix64(&mut self.rng) % limit as u64).unwrap()
    }

    fn step(&mut self) {
        let partition = u32::try_from(self.below(PARTITIONS as usize)).unwrap();
        let target = self.cursors.due_fetches(tokio::time::Instant::now()).0[partition as usize];
        let position = self.cursors.position(key(partition)).unwrap();
        let batch = (!self.held.is_empty()).then(|| self.below(self.held.len()));

        match (self.below(20), batch) {
            // A fetch, sometimes after a gap as compaction or a filter leaves it.
            (0..4, _) => {
                let start = target.offset + self.below(6).saturating_sub(3) as u64;
                let offsets = start..start + 1 + self.below(5) as u64;
                self.buffered.extend(offsets.clone().map(|offset| (partition, offset)));
                push_batch(&mut self.cursors, target, offsets, 1);
            }
            (4..9, _) => self.claim(),
            (9..13, Some(batch)) => {
                let index = self.below(self.held[batch].records.len());
                let Held { records, claims, open } = &mut self.held[batch];
                self.cursors.finish_record(claims, records, index);
                open.remove(&index);
            }
            (13..15, Some(batch)) => _ = self.cursors.finish_records(&mut self.held.swap_remove(batch).claims),
            (15..17, Some(batch)) => {
                let Held { records, mut claims, open } = self.held.swap_remove(batch);
                let open = open.iter().map(|index| &records[*index]);
                self.returned.extend(open.map(|record| ((record.partition, record.offset), record.attempt)));
                self.cursors.return_records(&mut claims, records);
            }
            // Retention has deleted the next records.
            (17, _) => {
                self.cursors.handle_out_of_range(target, target.offset + 7, tokio::time::Instant::now()).unwrap();
            }
            (18, _) => {
                let to = (position + 3).saturating_sub(self.below(10) as u64);
                self.cursors.seek(key(partition), Position::Offset(to));
                self.forget(partition, to);
            }
            // The partition is lost, and assigned again at its committed offset.
            (19, _) => {
                let committed = self.commit_offset(partition);
                self.cursors.add(key(partition), "t".parse().unwrap(), Position::Offset(committed));
                self.forget(partition, 0);
            }
            _ => {}
        }
    }

    fn claim(&mut self) {
        let max = 1 + self.below(8);
        let mut claims = Claims::default();
        let (records, failure) = self.cursors.claim_records(max, &mut claims);
        assert_eq!(failure, None);

        let available = if self.returned.is_empty() { self.buffered.len() } else { self.returned.len() };
        assert_eq!(records.len(), available.min(max));
        for record in &records {
            let id = (record.partition, record.offset);
            match self.returned.remove(&id) {
                Some(attempts) => assert_eq!((record.attempt, record.redelivered), (attempts + 1, true)),
                None => assert!(self.buffered.remove(&id), "{id:?} was delivered twice"),
            }
            assert_eq!(self.returned.range((record.partition, 0)..id).next(), None, "{id:?} was delivered early");
        }

        if !records.is_empty() {
            self.held.push(Held { open: (0..records.len()).collect(), records, claims });
        }
    }

    fn forget(&mut self, partition: u32, held_from: u64) {
        self.returned.retain(|(own, _), _| *own != partition);
        self.buffered.retain(|(own, _)| *own != partition);
        for Held { records, open, .. } in &mut self.held {
            open.retain(|index| records[*index].partition != partition || records[*index].offset < held_from);
        }
    }

    fn commit_offset(&self, partition: u32) -> u64 {
        self.cursors.uncommitted_offsets(CommitScope::Processed)[partition as usize].offset
    }

    fn check(&self, seed: u64) {
        let held = self.held.iter().flat_map(|held| held.open.iter().map(|index| &held.records[*index]));
        let held = held.map(|record| (record.partition, record.offset));
        let unfinished: Vec<_> = held.chain(self.returned.keys().copied()).collect();

        for partition in 0..PARTITIONS {
            let first = unfinished.iter().filter(|(own, _)| *own == partition).map(|(_, offset)| *offset).min();
            let expected = first.unwrap_or(self.cursors.position(key(partition)).unwrap());
            assert_eq!(self.commit_offset(partition), expected, "seed {seed}, partition {partition}");
        }
    }
}

#[test]
fn commit_offset_is_the_first_unfinished_record_after_any_sequence_of_operations() {
    for seed in 0..150 {
        let mut run = Run::new(seed);
        for _ in 0..200 {
            run.step();
            run.check(seed);
        }
    }
}

#[test]
fn tracking_does_not_grow_behind_one_old_unfinished_record() {
    let mut cursors = cursors_at(0);
    let target = next_fetch_target(&cursors);
    push_batch(&mut cursors, target, 0..5_000, 1);

    let mut oldest = Claims::default();
    cursors.claim_records(1, &mut oldest);
    for _ in 1..5_000 {
        let mut claims = Claims::default();
        cursors.claim_records(1, &mut claims);
        cursors.finish_records(&mut claims);
    }

    let unfinished = &cursors.by_partition[&PARTITION].unfinished;
    assert_eq!((unfinished.held.len(), unfinished.returned.len(), cursors.unprocessed.len()), (1, 0, 0));
    assert_eq!(cursors.uncommitted_offsets(CommitScope::Processed)[0].offset, 0);
    cursors.finish_records(&mut oldest);
    assert_eq!(cursors.uncommitted_offsets(CommitScope::Processed)[0].offset, 5_000);
}

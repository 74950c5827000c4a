//! Tests of a consumer's cursors (its read state in each partition) with responses that overlap or move a position
//! backwards.

use super::{Cursors, OutOfRange, Want};
use crate::{
    api::FetchedPartition,
    batch::{Builder, place},
    types::{Position, TopicId, TopicPartition},
};
use bytes::Bytes;

const AT: TopicPartition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };

fn cursors(from: u64) -> Cursors {
    let mut cursors = Cursors::new(OutOfRange::Earliest);
    cursors.add(AT, "t".parse().unwrap(), Position::Offset(from));
    cursors
}

fn want(cursors: &Cursors) -> Want {
    cursors.wanted(tokio::time::Instant::now()).0[0]
}

/// Buffers a batch with these offsets, as a push subscription delivers it.
fn bring(cursors: &mut Cursors, want: Want, offsets: std::ops::Range<u64>, source: u64) {
    let mut builder = Builder::default();
    offsets.clone().for_each(|offset| builder.push(1, None, Some(offset.to_string().as_bytes()), &[]).unwrap());
    let batch = builder.build().unwrap();
    let (prefix, rest) = place(batch.bytes(), offsets.start, 1);
    let body: Bytes = [prefix, rest].concat().into();

    let said = FetchedPartition {
        topic: AT.topic,
        partition: AT.partition,
        refused: None,
        log_start: 0,
        high_watermark: 1_000,
        bytes: u32::try_from(body.len()).unwrap(),
    };

    let records = u32::try_from(offsets.end - want.offset).unwrap();
    cursors.fetched(want, &said, body, source, Some(records)).unwrap();
}

fn given(cursors: &mut Cursors) -> Vec<u64> {
    let (given, failed) = cursors.take(usize::MAX);
    assert_eq!(failed, None);
    given.iter().map(|delivery| delivery.offset).collect()
}

/// A subscription to the new leader begins while the old leader still delivers: records that both send reach the
/// application once.
#[test]
fn deliveries_of_two_leaders_that_overlap_are_taken_once() {
    let mut cursors = cursors(10);
    let asked = want(&cursors);

    bring(&mut cursors, asked, 10..20, 1);
    bring(&mut cursors, asked, 10..25, 2);
    assert_eq!(want(&cursors).offset, 25);
    bring(&mut cursors, Want { offset: 25, ..asked }, 25..30, 2);
    assert_eq!(given(&mut cursors), (10..30).collect::<Vec<_>>());

    // All credit is freed, including that of the overlap in the second leader's first delivery.
    cursors.settle();
    let records: Vec<_> = cursors.take_freed().into_iter().map(|(source, (records, _))| (source, records)).collect();
    assert_eq!(records, [(1, 10), (2, 20)]);
}

/// After a loss of data the log ends before the consumer's position: reading continues at the offset that is looked up
/// then, and skips no record.
#[test]
fn a_position_that_goes_back_skips_nothing() {
    let mut cursors = cursors(10);
    let asked = want(&cursors);
    bring(&mut cursors, asked, 10..20, 1);

    // All records of the batch are delivered, but the batch is still buffered.
    assert_eq!(cursors.take(10).0.len(), 10);
    cursors.out_of_range(Want { offset: 20, ..asked }, 5, tokio::time::Instant::now()).unwrap();
    cursors.resolved(AT, asked.version, 0);

    let asked = want(&cursors);
    assert_eq!(asked.offset, 0);
    bring(&mut cursors, asked, 0..5, 2);
    assert_eq!(given(&mut cursors), [0, 1, 2, 3, 4]);
}

//! Tests of a consumer's cursors (its read state in each partition) with responses that overlap or move a position
//! backwards.

use super::{FetchTarget, OutOfRange, PartitionCursors};
use bytes::Bytes;
use highwater_protocol::{
    api::FetchedPartition,
    batch::{Builder, patch_offset_and_epoch},
    types::{Position, TopicId, TopicPartition},
};
use std::time::Duration;

pub(super) const PARTITION: TopicPartition = TopicPartition { topic: TopicId([1; 16]), partition: 0 };

pub(super) fn cursors_at(from: u64) -> PartitionCursors {
    let mut cursors = PartitionCursors::new(OutOfRange::Earliest, None);
    cursors.add(PARTITION, "t".parse().unwrap(), Position::Offset(from));
    cursors
}

pub(super) fn next_fetch_target(cursors: &PartitionCursors) -> FetchTarget {
    cursors.due_fetches(tokio::time::Instant::now()).0[0]
}

/// Buffers a batch with these offsets, as a push subscription delivers it.
pub(super) fn push_batch(
    cursors: &mut PartitionCursors,
    target: FetchTarget,
    offsets: std::ops::Range<u64>,
    subscription_id: u64,
) {
    let mut builder = Builder::default();
    offsets.clone().for_each(|offset| builder.push(1, None, Some(offset.to_string().as_bytes()), &[]).unwrap());
    let batch = builder.build().unwrap();
    let (prefix, rest) = patch_offset_and_epoch(batch.bytes(), offsets.start, 1);
    let body: Bytes = [prefix, rest].concat().into();

    let response = FetchedPartition {
        topic: PARTITION.topic,
        partition: target.partition.partition,
        error: None,
        log_start: 0,
        high_watermark: 1_000,
        bytes: u32::try_from(body.len()).unwrap(),
        next_offset: None,
    };

    let records = u32::try_from(offsets.end - target.offset).unwrap();
    cursors.buffer_records(target, &response, body, subscription_id, Some(records)).unwrap();
}

fn take_offsets(cursors: &mut PartitionCursors) -> Vec<u64> {
    let (deliveries, failure) = cursors.take_records(usize::MAX);
    assert_eq!(failure, None);
    deliveries.iter().map(|delivery| delivery.offset).collect()
}

#[test]
fn consumer_reports_read_failures_only_if_no_records_arrive_between_them() {
    let mut cursors = cursors_at(0);
    let target = next_fetch_target(&cursors);
    let start = tokio::time::Instant::now();
    let is_reported = |cursors: &mut PartitionCursors, second| {
        let now = start + Duration::from_secs(second);
        cursors.record_read_failure(PARTITION, target.version, now, Duration::ZERO).is_some()
    };

    for second in 0..20 {
        assert!(!is_reported(&mut cursors, second), "after {second} s");
        push_batch(&mut cursors, FetchTarget { offset: second, ..target }, second..second + 1, 1);
    }
    assert_eq!((20..40).find(|second| is_reported(&mut cursors, *second)), Some(30));
}

/// A subscription to the new leader begins while the old leader still delivers: records that both send reach the
/// application once.
#[test]
fn consumer_delivers_records_once_when_old_and_new_leader_both_send_them() {
    let mut cursors = cursors_at(10);
    let target = next_fetch_target(&cursors);

    push_batch(&mut cursors, target, 10..20, 1);
    push_batch(&mut cursors, target, 10..25, 2);
    assert_eq!(next_fetch_target(&cursors).offset, 25);
    push_batch(&mut cursors, FetchTarget { offset: 25, ..target }, 25..30, 2);
    assert_eq!(take_offsets(&mut cursors), (10..30).collect::<Vec<_>>());

    // All credit is freed, including that of the overlap in the second leader's first delivery.
    cursors.mark_processed();
    let records: Vec<_> = cursors
        .take_freed_credit()
        .into_iter()
        .map(|(subscription_id, (records, _))| (subscription_id, records))
        .collect();
    assert_eq!(records, [(1, 10), (2, 20)]);
}

/// After a loss of data the log ends before the consumer's position: reading continues at the offset that is looked up
/// then, and skips no record.
#[test]
fn consumer_skips_no_records_after_its_position_is_reset_to_an_earlier_offset() {
    let mut cursors = cursors_at(10);
    let target = next_fetch_target(&cursors);
    push_batch(&mut cursors, target, 10..20, 1);

    // All records of the batch are delivered, but the batch is still buffered.
    assert_eq!(cursors.take_records(10).0.len(), 10);
    cursors.handle_out_of_range(FetchTarget { offset: 20, ..target }, 5, tokio::time::Instant::now()).unwrap();
    cursors.apply_resolved_offset(PARTITION, target.version, 0);

    let target = next_fetch_target(&cursors);
    assert_eq!(target.offset, 0);
    push_batch(&mut cursors, target, 0..5, 2);
    assert_eq!(take_offsets(&mut cursors), [0, 1, 2, 3, 4]);
}

//! Tests of the index and of the passes over it, without a cluster.

mod harness;
mod model;

use super::{
    restore_record,
    select::{PassLimits, Retention},
    validate,
};
use crate::{
    partition::machine,
    queue::machine::{
        RecordChange,
        schedule::{DueKey, IdRun, UpdateSchedule, Zone, ZoneChange},
    },
};
use harness::{QUEUE, Schedule};
use highwater_protocol::{
    batch::{Builder, Compression, RecordHeader},
    limits,
    types::{SCHEDULE_COPY_HEADER, SCHEDULE_HEADER, encode},
};
use highwater_raft::testing::golden;

const HOUR_MS: u64 = 3_600_000;
const MONTH_MS: u64 = 720 * HOUR_MS;
const RETENTION: Option<Retention> = Some(Retention { ms: Some(HOUR_MS), bytes: None });

/// Returns a number below `bound` that looks random.
fn scatter(n: u64, bound: u64) -> u64 {
    (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20) % bound
}

/// Produces and delivers `count` records of 1,000 bytes.
fn deliver_others(schedule: &mut Schedule, count: usize) {
    schedule.produce(Compression::None, vec![(schedule.now_ms, 1_000); count]);
    assert_eq!(schedule.run(None).len(), count);
}

/// Returns a schedule whose records 0, 1 and 2 are due in a month, and were rewritten.
fn schedule_with_copies(compression: Compression) -> Schedule {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    schedule.produce(compression, [(MONTH_MS, 100); 3]);
    deliver_others(&mut schedule, 20);
    schedule.now_ms += 2 * HOUR_MS;
    schedule.run(RETENTION);
    schedule.trim();
    assert_eq!((schedule.machine.log_start(), schedule.unsettled()), (23, 3));
    schedule
}

#[test]
fn records_that_fall_due_together_are_marked_in_one_command_and_one_range() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    (0..10).for_each(|_| schedule.produce(Compression::None, [(5_000, 100); 1_000]));
    schedule.now_ms = 4_999;
    assert!(schedule.run(None).is_empty());

    schedule.now_ms = 5_000;
    let writes = schedule.plan(None);
    assert_eq!(writes.len(), 1);
    schedule.write(&writes[0]);
    assert_eq!((schedule.cursor().pending_count(), schedule.cursor().pending_run_count()), (10_000, 1));
    assert_eq!(schedule.cursor().next_due_ms(), Some(5_000), "pending records are late too");
    schedule.forward();
    assert_eq!(schedule.cursor().next_due_ms(), None);
}

#[test]
fn index_of_records_scheduled_one_by_one_is_small_and_a_new_leader_reads_none_of_them() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    for n in 0..2_560 {
        schedule.produce(Compression::None, [(HOUR_MS + scatter(n, MONTH_MS), 100)]);
        schedule.run(None);
    }
    assert_eq!(schedule.index().zones().len(), 20);
    assert!(encode(schedule.index()).len() < 2_000);
    assert!(schedule.select(None).sources.is_empty());
}

#[test]
fn unindexed_backlog_is_indexed_in_bounded_passes_even_if_it_is_compressed() {
    let mut schedule = Schedule::new(PassLimits { cost: 100_000, ..PassLimits::DEFAULT });
    (0..5).for_each(|_| schedule.produce(Compression::Zstd, [(MONTH_MS, 1_000); 100]));
    for indexed_end in [100, 200, 300, 400, 500] {
        schedule.plan(None).iter().for_each(|write| schedule.write(write));
        assert_eq!(schedule.index().indexed_end(), indexed_end);
    }
}

#[test]
fn large_batch_with_spread_out_due_times_is_rewritten_once_instead_of_being_read_for_each_record() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    let due_ms = |id| HOUR_MS + scatter(id, MONTH_MS);
    schedule.produce(Compression::None, (0..200).map(|id| (due_ms(id), 5_000)));
    schedule.run(None);

    let mut ids: Vec<_> = (0..200).collect();
    ids.sort_by_key(|id| due_ms(*id));
    for id in ids {
        schedule.now_ms = due_ms(id);
        assert_eq!(schedule.run(None), [id]);
    }
    assert!((900_000..1_100_000).contains(&schedule.bytes_rewritten), "{}", schedule.bytes_rewritten);
    assert!(schedule.bytes_read < 16_000_000, "{} bytes were read", schedule.bytes_read);
}

#[test]
fn overdue_records_that_overlap_in_more_zones_than_a_pass_reads_are_delivered_in_order_with_few_reads() {
    let mut schedule = Schedule::new(PassLimits { cost: 512 << 10, ..PassLimits::DEFAULT });
    let due_ms = |id| 2_000 + scatter(id, 500);
    for first in (0..4_000).step_by(200) {
        schedule.produce(Compression::None, (first..first + 200).map(|id| (due_ms(id), 1_000)));
    }
    schedule.run(None);

    (schedule.now_ms, schedule.bytes_read) = (HOUR_MS, 0);
    let mut ids: Vec<_> = (0..4_000).collect();
    ids.sort_by_key(|id| due_ms(*id));
    assert_eq!(schedule.run(None), ids);
    assert!(schedule.bytes_read < 10 * 4_000_000, "{} bytes were read", schedule.bytes_read);
}

#[test]
fn overdue_records_that_cannot_be_rewritten_are_read_once_and_lose_their_order_only_if_they_are_shuffled() {
    for span_ms in [1, 500] {
        let mut schedule = Schedule::before_upgrade(PassLimits { cost: 256 << 10, ..PassLimits::DEFAULT });
        for first in (0..2_000).step_by(100) {
            schedule.produce(Compression::None, (first..first + 100).map(|id| (2_000 + scatter(id, span_ms), 1_000)));
        }
        schedule.produce(Compression::None, [(MONTH_MS, 1)]);
        schedule.run(None);

        (schedule.now_ms, schedule.bytes_read) = (HOUR_MS, 0);
        schedule.produce(Compression::None, [(2_000, 1)]);
        let mut delivered = schedule.run(None);
        assert!(schedule.bytes_read < 3_000_000, "{} bytes were read", schedule.bytes_read);
        assert_eq!(delivered.is_sorted(), span_ms == 1);
        delivered.sort_unstable();
        assert!(delivered.into_iter().eq((0..2_000).chain([2_001])));
    }
}

#[test]
fn copy_of_the_largest_record_stays_within_the_limit_for_producers() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    let mut builder = Builder::new(Compression::None);
    builder
        .push(0, None, Some(&vec![0; 1_000_000]), &[RecordHeader::new(SCHEDULE_HEADER, MONTH_MS.to_string())])
        .unwrap();
    let overhead = builder.build().unwrap().bytes().len() - 1_000_000;
    schedule.produce(Compression::None, [(MONTH_MS, limits::BATCH_BYTES_MAX as usize - overhead - 8)]);
    (0..4).for_each(|_| deliver_others(&mut schedule, 900));

    schedule.now_ms += 2 * HOUR_MS;
    schedule.run(RETENTION);
    assert!((1..=limits::BATCH_BYTES_MAX as usize).contains(&schedule.bytes_rewritten), "{}", schedule.bytes_rewritten);
}

#[test]
fn due_records_wait_while_too_many_are_pending_but_new_ones_are_indexed() {
    let mut schedule = Schedule::new(PassLimits { pending: 5, ..PassLimits::DEFAULT });
    for _ in 0..2 {
        schedule.produce(Compression::None, [(0, 1); 5]);
        schedule.plan(None).iter().for_each(|write| schedule.write(write));
    }
    assert_eq!((schedule.cursor().pending_count(), schedule.index().indexed_end()), (5, 10));
    assert!(schedule.plan(None).is_empty());
    assert_eq!(schedule.run(None), Vec::from_iter(0..10));
}

#[test]
fn far_off_records_are_rewritten_for_retention_and_keep_their_ids_and_content() {
    for compression in [Compression::None, Compression::Lz4] {
        let mut schedule = schedule_with_copies(compression);
        schedule.now_ms += 2 * HOUR_MS;
        assert!(schedule.plan(RETENTION).is_empty(), "nothing was delivered after the copies");

        assert!(schedule.cancel(1) && !schedule.cancel(1));
        deliver_others(&mut schedule, 20);
        schedule.run(RETENTION);
        schedule.trim();
        assert_eq!((schedule.machine.log_start(), schedule.machine.next_offset()), (46, 48));

        let mut copy = schedule.records(47, 48).remove(0);
        assert_eq!(copy.headers[1..], [RecordHeader::new(SCHEDULE_COPY_HEADER, "2,25")]);
        restore_record(&mut copy);
        assert_eq!(copy.headers, [RecordHeader::new(SCHEDULE_HEADER, MONTH_MS.to_string())]);
        assert_eq!(copy.value.unwrap(), vec![b'v'; 100]);

        schedule.now_ms = MONTH_MS;
        assert_eq!(schedule.run(None), [0, 2]);
        assert!(!schedule.cancel(2));
    }
}

#[test]
fn dense_backlog_is_rewritten_for_retention_only_when_most_of_the_log_is_settled() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    (0..4).for_each(|_| schedule.produce(Compression::None, [(MONTH_MS, 1_000); 100]));
    deliver_others(&mut schedule, 400);
    schedule.now_ms += 2 * HOUR_MS;
    assert!(schedule.plan(RETENTION).is_empty());

    assert_eq!(schedule.change(1, 399, RecordChange::Cancel), 398);
    schedule.run(RETENTION);
    assert_eq!((schedule.cursor().start(), schedule.unsettled()), (800, 2));
}

#[test]
fn records_that_are_due_soon_are_not_rewritten_for_retention() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    schedule.produce(Compression::None, [(2 * HOUR_MS, 100)]);
    deliver_others(&mut schedule, 20);
    schedule.now_ms += HOUR_MS + 1;
    assert!(schedule.plan(RETENTION).is_empty());
    assert!(!schedule.plan(Some(Retention { ms: None, bytes: Some(10_000) })).is_empty());
}

#[test]
fn far_off_record_from_before_the_upgrade_stops_holding_back_retention() {
    let mut schedule = Schedule::before_upgrade(PassLimits::DEFAULT);
    schedule.produce(Compression::None, [(MONTH_MS, 100)]);
    deliver_others(&mut schedule, 20);
    schedule.now_ms += 2 * HOUR_MS;
    assert!(schedule.plan(RETENTION).is_empty());

    schedule.apply(&crate::queue::machine::upgrade_queues());
    schedule.run(None);
    schedule.now_ms += 2 * HOUR_MS;
    schedule.run(RETENTION);
    assert_eq!((schedule.cursor().start(), schedule.unsettled()), (21, 1));
}

#[test]
fn purging_or_deleting_all_records_forgets_the_ids_of_their_copies() {
    let mut purged = schedule_with_copies(Compression::None);
    assert_eq!(purged.change(0, u64::MAX, RecordChange::Purge), 3);
    let mut deleted = schedule_with_copies(Compression::None);
    assert!(deleted.cancel(0));
    deleted.apply(&machine::Trim { offset: 26 }.command());

    for mut schedule in [purged, deleted] {
        schedule.produce(Compression::None, [(MONTH_MS, 1)]);
        assert_eq!(schedule.unsettled(), 1);
        assert!(!schedule.cancel(1));
    }
}

#[test]
fn unreadable_scheduled_records_are_purged_and_hold_back_no_others() {
    let mut schedule = Schedule::new(PassLimits::DEFAULT);
    let mut builder = Builder::new(Compression::None);
    builder.push(0, None, Some(b"value"), &[]).unwrap();
    let mut bytes = builder.build().unwrap().bytes().to_vec();
    bytes[highwater_protocol::batch::HEADER_LEN] = 0x7e;
    schedule.apply(&machine::produce(bytes.into()));
    schedule.produce(Compression::None, [(0, 1)]);

    assert_eq!(schedule.run(None), [1]);
    assert_eq!((schedule.cursor().counts().purged, schedule.unsettled()), (1, 0));
}

#[test]
fn schedule_rejects_invalid_due_times_and_records_that_pose_as_copies() {
    let check = |name: &str, value: Option<String>| {
        let mut builder = Builder::new(Compression::Lz4);
        builder.push(0, None, Some(&[0; 500]), &[]).unwrap();
        builder.push(0, None, None, &[RecordHeader { name: name.into(), value: value.map(Into::into) }]).unwrap();
        validate(&[builder.build().unwrap()], 5, limits::RECORDS_BYTES_MAX).map_err(|refused| refused.message)
    };

    let latest_ms = limits::SCHEDULE_AHEAD_MS_MAX + 5;
    assert_eq!(check(SCHEDULE_HEADER, Some(latest_ms.to_string())), Ok(()));
    for value in [Some((latest_ms + 1).to_string()), Some("soon".into()), None] {
        assert!(check(SCHEDULE_HEADER, value).unwrap_err().contains("at most ten years"));
    }
    for value in [Some("0,0".into()), None] {
        assert!(check(SCHEDULE_COPY_HEADER, value).unwrap_err().contains("reserved"));
    }
}

#[test]
fn schedule_command_and_index_match_golden_files() {
    let earliest = DueKey { due_ms: 9_000, id: 4 };
    let zone = Zone { first: 3, end: 9, earliest, latest_due_ms: 9_500, cost: 512, records: 6, ..Zone::default() };
    let update = UpdateSchedule {
        queue: QUEUE,
        revision: 2,
        due: vec![IdRun { first: 1, end: 3, id: 0 }],
        late_from_ms: 8_000,
        cancelled: vec![IdRun { first: 10, end: 11, id: 2 }],
        zones: Some(ZoneChange { removed: vec![1], added: vec![zone], indexed_end: 11, indexed_bytes: 700 }),
    };
    golden("machines/update-schedule.hex", &update.command().body);

    let mut schedule = schedule_with_copies(Compression::None);
    schedule.cancel(1);
    golden("machines/schedule-index.hex", &encode(schedule.index()));
}

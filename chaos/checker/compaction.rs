//! Checks a compacted topic: a reader that applies its records in order ends with the latest value of each key.
//!
//! A key is judged only by a write that was acknowledged and, until the read ended, not followed by another one: a
//! later write, even one without an outcome, may have superseded it.

use super::{Anomaly, anomaly, retention::ClockSkews};
use crate::history::{CompactionEvent, Event, EventKind, FoundWrite};
use std::collections::BTreeMap;

/// Clocks that have differed by more may keep tombstones beyond the end of a run.
const CLOCK_SPREAD_MS_MAX: u64 = 50_000;

#[derive(Clone, Copy)]
struct Write {
    key: u64,
    is_tombstone: bool,
    offset: Option<u64>,
}

/// What the events so far have shown.
#[derive(Default)]
struct Writes {
    by_number: BTreeMap<u64, Write>,
    /// The number of each key's last write.
    latest: BTreeMap<u64, u64>,
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut writes = Writes::default();
    let mut clocks = ClockSkews::default();
    let mut retention_us = 0;
    let mut first_replica = None;

    for event in events {
        let compaction = match &event.kind {
            EventKind::Compaction(compaction) => compaction,
            EventKind::ClockSkew { ahead_ms } => {
                clocks.record(event.process, *ahead_ms);
                continue;
            }
            _ => continue,
        };

        let mut report = |kind, text| anomalies.push(anomaly(kind, 0, text));
        match compaction {
            CompactionEvent::Created(retention_ms) => retention_us = retention_ms * 1_000,
            &CompactionEvent::Sent { write, key, is_tombstone } => {
                writes.by_number.insert(write, Write { key, is_tombstone, offset: None });
                writes.latest.insert(key, write);
            }
            CompactionEvent::Acked((offset, write)) => {
                writes.by_number.entry(*write).and_modify(|write| write.offset = Some(*offset));
            }
            CompactionEvent::Scanned { started_at, end, records } => {
                // A slower reader may miss the tombstone of a value that it has received.
                let is_in_time = event.at.saturating_sub(*started_at) + clocks.slack_us() < retention_us;
                let reader = format!("the scan that ended at {} µs", event.at);
                writes.check_read(&reader, *end, records, is_in_time.then_some("tombstone missed"), &mut report);
            }
            CompactionEvent::Stored(records) => {
                let reader = format!("node {}", event.process);
                writes.check_read(&reader, u64::MAX, records, Some("key came back"), &mut report);
                writes.check_compacted(&reader, records, clocks.spread_ms() <= CLOCK_SPREAD_MS_MAX, &mut report);

                let (node, first) = *first_replica.get_or_insert((event.process, records));
                if first != records {
                    report("compacted replicas differ", format!("node {node} and {reader} have different records"));
                }
            }
        }
    }
}

impl Writes {
    /// Checks the records that a reader found below `end`. A deleted key that has a value breaks the rule `undeleted`.
    fn check_read(
        &self,
        reader: &str,
        end: u64,
        records: &[FoundWrite],
        undeleted: Option<&'static str>,
        report: &mut impl FnMut(&'static str, String),
    ) {
        let mut last_found = BTreeMap::new();
        for (offset, number) in records {
            match self.by_number.get(number) {
                Some(write) if write.offset.is_none_or(|acked| acked == *offset) => {
                    last_found.insert(write.key, *number);
                }
                _ => report("offset changed", format!("{reader} has write {number} at offset {offset}")),
            }
        }

        for (key, number) in &self.latest {
            let write = self.by_number[number];
            let Some(offset) = write.offset.filter(|offset| *offset < end) else { continue };
            let found = last_found.get(key).filter(|found| !self.by_number[*found].is_tombstone);
            let rule = match write.is_tombstone {
                true => undeleted.filter(|_| found.is_some()),
                false => (found != Some(number)).then_some("latest value lost"),
            };
            if let Some(rule) = rule {
                let text = format!("key {key} has write {number} at offset {offset}, but {reader} has write {found:?}");
                report(rule, text);
            }
        }
    }

    /// Checks that nothing is left to remove. The last record always stays.
    fn check_compacted(
        &self,
        reader: &str,
        records: &[FoundWrite],
        expects_expiry: bool,
        report: &mut impl FnMut(&'static str, String),
    ) {
        let mut later_offsets = BTreeMap::new();
        for (offset, number) in records.iter().rev() {
            let Some(write) = self.by_number.get(number) else { continue };
            let is_last = later_offsets.is_empty();
            if later_offsets.insert(write.key, *offset).is_some() || (write.is_tombstone && expects_expiry && !is_last)
            {
                report("not compacted", format!("{reader} still has write {number} at offset {offset}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::History;

    /// Checks a history in which key 1 got two values, key 2 a value and a tombstone, and key 3 a value and then a
    /// write without an outcome. Each write's offset is its number.
    fn anomalies_after(reads: &[CompactionEvent]) -> Vec<&'static str> {
        let mut history = History::default();
        let mut push = |event| history.push(9_000_000, 1, EventKind::Compaction(event));
        push(CompactionEvent::Created(5_000));
        for (write, key) in (0..).zip([1, 2, 1, 2, 3, 3]) {
            push(CompactionEvent::Sent { write, key, is_tombstone: write == 3 });
            (write < 5).then(|| push(CompactionEvent::Acked((write, write))));
        }
        reads.iter().cloned().for_each(push);

        let mut anomalies = Vec::new();
        check(&history.events, &mut anomalies);
        anomalies.into_iter().map(|anomaly| anomaly.kind).collect()
    }

    #[test]
    fn checker_finds_each_fault_of_compaction_and_accepts_what_a_reader_may_miss() {
        let found = |writes: &[u64]| writes.iter().map(|write| (*write, *write)).collect::<Vec<_>>();
        let stored = |writes: &[u64]| CompactionEvent::Stored(found(writes));
        let scan =
            |started_at, end, writes: &[u64]| CompactionEvent::Scanned { started_at, end, records: found(writes) };

        let cases: [(&[CompactionEvent], &[&str]); 9] = [
            (&[stored(&[2, 5]), scan(8_000_000, 6, &[0, 1, 2, 3]), scan(8_000_000, 2, &[1])], &[]),
            (&[stored(&[0, 4])], &["latest value lost"]),
            (&[scan(0, 6, &[4])], &["latest value lost"]),
            (&[stored(&[1, 2, 4])], &["key came back"]),
            (&[scan(8_000_000, 6, &[1, 2])], &["tombstone missed"]),
            (&[scan(0, 6, &[1, 2])], &[]),
            (&[stored(&[0, 2, 3, 4])], &["not compacted", "not compacted"]),
            (&[stored(&[2, 4]), stored(&[2, 5])], &["compacted replicas differ"]),
            (&[CompactionEvent::Stored(vec![(2, 2), (3, 4)])], &["offset changed"]),
        ];
        for (reads, expected) in cases {
            assert_eq!(anomalies_after(reads), expected, "{reads:?}");
        }
    }
}

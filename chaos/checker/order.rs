//! Checks of order: of a producer's values, of a reader's records, and of offsets against real time.

use super::{
    Anomaly, anomaly,
    index::{FirstObservation, HistoryIndex},
};
use crate::history::{Event, EventKind, Partition, Value};
use std::collections::BTreeMap;

pub(super) fn check(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    check_send_order(index, anomalies);
    check_polls(events, anomalies);
    check_member_polls(events, index, anomalies);
    check_real_time_order(index, anomalies);
}

fn check_send_order(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let final_offsets: BTreeMap<Partition, BTreeMap<Value, u64>> = index
        .final_reads
        .iter()
        .map(|(partition, log)| (*partition, log.iter().map(|(offset, value)| (*value, *offset)).collect()))
        .collect();
    let empty = BTreeMap::new();

    for ((process, partition), values) in &index.send_order {
        let offsets = final_offsets.get(partition).unwrap_or(&empty);
        let stored = |value: &Value| offsets.get(value).copied();
        let acked = |value: &Value| index.acked.get(value).map(|(_, offset)| *offset);
        let describe = |(first, first_offset): (Value, u64), (second, second_offset): (Value, u64)| {
            format!(
                "process {process} sent {first} before {second}, \
                 but their offsets are {first_offset} and {second_offset}"
            )
        };

        if let Some((first, second)) = find_inversion(values, stored) {
            anomalies.push(anomaly("reordered", *partition, describe(first, second)));
        }
        if let Some((first, second)) = find_inversion(values, acked) {
            anomalies.push(anomaly("nonmonotonic send", *partition, describe(first, second)));
        }
    }
}

/// Finds the first two consecutive values whose offsets do not increase, skipping values without an offset.
fn find_inversion(values: &[Value], offset_of: impl Fn(&Value) -> Option<u64>) -> Option<((Value, u64), (Value, u64))> {
    let located: Vec<(Value, u64)> = values.iter().filter_map(|value| Some((*value, offset_of(value)?))).collect();
    located.windows(2).find(|pair| pair[0].1 >= pair[1].1).map(|pair| (pair[0], pair[1]))
}

fn check_polls(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut next: BTreeMap<(u32, Partition), u64> = BTreeMap::new();
    for event in events {
        match &event.kind {
            EventKind::Seek { partition } => {
                next.remove(&(event.process, *partition));
            }
            EventKind::Poll { partition, records, assigned: true } => {
                for (i, (offset, _)) in records.iter().enumerate() {
                    let Some(expected) = next.insert((event.process, *partition), offset + 1) else { continue };
                    let kind = match (offset.cmp(&expected), i) {
                        (std::cmp::Ordering::Equal, _) => continue,
                        (std::cmp::Ordering::Greater, 0) => "poll skip",
                        (std::cmp::Ordering::Greater, _) => "internal poll skip",
                        (std::cmp::Ordering::Less, 0) => "nonmonotonic poll",
                        (std::cmp::Ordering::Less, _) => "internal nonmonotonic poll",
                    };
                    let text = format!("process {} expected offset {expected} but received {offset}", event.process);
                    anomalies.push(anomaly(kind, *partition, text));
                }
            }
            _ => {}
        }
    }
}

/// Checks that within one poll of a group member a partition's offsets increase and skip no acknowledged record.
/// Between polls the partition may move to other members, or be read again.
fn check_member_polls(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let mut polls: BTreeMap<(u32, u32), BTreeMap<Partition, u64>> = BTreeMap::new();
    for event in events {
        let (group, partition, offset, redelivered) = match event.kind {
            EventKind::MemberPolled { group } => {
                polls.insert((event.process, group), BTreeMap::new());
                continue;
            }
            EventKind::Delivered { group, partition, offset, redelivered, .. } => {
                (group, partition, offset, redelivered)
            }
            _ => continue,
        };

        // A consumer that does not record where its polls begin is not checked.
        let Some(poll) = polls.get_mut(&(event.process, group)) else { continue };
        let Some(previous) = poll.insert(partition, offset).filter(|_| !redelivered) else { continue };

        let text =
            |suffix: String| format!("process {} received offset {previous} and then {offset}{suffix}", event.process);
        if offset <= previous {
            anomalies.push(anomaly("internal nonmonotonic poll", partition, text(String::new())));
        } else if let Some(skipped) = first_acked_offset_between(index, partition, previous + 1, offset) {
            let suffix = format!("; offset {skipped} was acknowledged");
            anomalies.push(anomaly("internal poll skip", partition, text(suffix)));
        }
    }
}

/// Returns the first acknowledged offset in `from..end` that retention has not removed.
fn first_acked_offset_between(index: &HistoryIndex, partition: Partition, from: u64, end: u64) -> Option<u64> {
    let log_start = if index.retention { index.log_starts.get(&partition).copied().unwrap_or(end) } else { 0 };
    let from = from.max(log_start).min(end);
    let mut acked = index.ack_epochs.range((partition, from)..(partition, end));
    acked.next().map(|((_, offset), _)| *offset)
}

/// Checks, from the end of each log, that no value was acknowledged or read before a value at a lower offset was sent.
fn check_real_time_order(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    for (partition, log) in &index.final_reads {
        let mut earliest: Option<(FirstObservation, Value, u64)> = None;
        for (offset, value) in log.iter().rev() {
            if let (Some((first_seen, later_value, later_offset)), Some(sent)) = (earliest, index.sends.get(value))
                && first_seen.at < sent.at
            {
                let verb = if first_seen.by_read { "read" } else { "acknowledged" };
                let text = format!(
                    "value {later_value} at offset {later_offset} was {verb} at {} µs; \
                     value {value} was sent at {} µs and is at offset {offset}",
                    first_seen.at, sent.at
                );
                anomalies.push(anomaly(if first_seen.by_read { "G1c" } else { "G0" }, *partition, text));
            }

            if let Some(first_seen) = index.first_seen.get(value)
                && earliest.is_none_or(|(previous, ..)| first_seen.at < previous.at)
            {
                earliest = Some((*first_seen, *value, *offset));
            }
        }
    }
}

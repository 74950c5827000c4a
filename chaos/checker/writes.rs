//! Checks that sent records are not lost, duplicated or invented, and that requests are served in time after healing
//! (the end of all injected faults). A value is the unique number that a test record carries; the final read is the
//! read of all partitions at the end.

use super::{Anomaly, anomaly, index::HistoryIndex};
use crate::history::{Event, EventKind, NodeEvent, Partition, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Time limit for a request after healing. It allows for an election, the reopening of a replica, and a producer's
/// retries.
const LATENCY_AFTER_HEALING_MAX_US: u64 = 20_000_000;

pub(super) fn check(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    check_latency_after_healing(events, anomalies);
    check_epochs(index, anomalies);
    check_offsets(index, anomalies);
    check_lost_writes(index, anomalies);
    check_lost_writes_without_offset(index, anomalies);
    check_all_values_were_sent(index, anomalies);
    check_aborted_reads(index, anomalies);
    check_offset_gaps(index, anomalies);

    let damaged = index.damaged.iter().map(|(partition, text)| anomaly("damaged batch", *partition, text.clone()));
    anomalies.extend(damaged);
}

fn check_offsets(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let mut locations: BTreeMap<Value, BTreeSet<(Partition, u64)>> = BTreeMap::new();
    for ((partition, offset), values) in &index.values_at_offset {
        if values.len() > 1 {
            anomalies.push(anomaly(
                "inconsistent offset",
                *partition,
                format!("different values were seen at offset {offset}: {values:?}"),
            ));
        }
        for value in values {
            locations.entry(*value).or_default().insert((*partition, *offset));
        }
    }

    for (value, locations) in locations {
        if locations.len() > 1 {
            let partition = locations.first().map_or(0, |location| location.0);
            anomalies.push(anomaly(
                "duplicate",
                partition,
                format!("value {value} is stored more than once, at (partition, offset) {locations:?}"),
            ));
        }
    }
}

/// Checks that the final read has all acknowledged values, and those that were read despite an unknown outcome.
fn check_lost_writes(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let mut unread: BTreeMap<Partition, u64> = BTreeMap::new();
    for (value, (partition, offset)) in &index.acked {
        match index.final_reads.get(partition) {
            Some(log) => anomalies.extend(check_value_in_final_read(index, log, (*partition, *offset), *value, true)),
            None => *unread.entry(*partition).or_default() += 1,
        }
    }

    for ((partition, offset), values) in &index.values_at_offset {
        let Some(log) = index.final_reads.get(partition) else { continue };
        // The offsets of values with an unknown outcome are known only from reads.
        let unknown = |value: &&Value| {
            index.sends.contains_key(*value) && !index.acked.contains_key(*value) && !index.failed.contains(*value)
        };
        let unknown = values.iter().filter(unknown);
        anomalies.extend(
            unknown.filter_map(|value| check_value_in_final_read(index, log, (*partition, *offset), *value, false)),
        );
    }

    // A final read must cover all partitions. A run that never reached its final read reports that itself.
    for (partition, acked) in unread.into_iter().filter(|_| !index.final_reads.is_empty()) {
        let text = format!("{acked} values were acknowledged, but the final read omits the partition");
        anomalies.push(anomaly("no final read", partition, text));
    }
}

/// Checks that the final read has the values that were acknowledged without an offset. Retention may have removed those
/// that were sent before the first record of the final read was known to be in the log.
fn check_lost_writes_without_offset(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    if index.acked_without_offset.is_empty() {
        return;
    }

    let stored: BTreeSet<&Value> = index.final_reads.values().flat_map(BTreeMap::values).collect();
    for (value, partition) in index.acked_without_offset.iter().filter(|(value, _)| !stored.contains(value)) {
        let Some(log) = index.final_reads.get(partition) else { continue };
        let log_start_seen = log.values().next().and_then(|first| index.first_seen.get(first));
        let follows_log_start =
            log_start_seen.zip(index.sends.get(value)).is_some_and(|(seen, sent)| seen.at < sent.at);
        if !index.retention || follows_log_start {
            let text = format!("value {value} was acknowledged without an offset, but the final read did not find it");
            anomalies.push(anomaly("lost write", *partition, text));
        }
    }
}

/// Returns the anomaly, if any, when a value known to be at an offset is missing from the final read.
fn check_value_in_final_read(
    index: &HistoryIndex,
    log: &BTreeMap<u64, Value>,
    (partition, offset): (Partition, u64),
    value: Value,
    acked: bool,
) -> Option<Anomaly> {
    if log.get(&offset) == Some(&value) {
        return None;
    }

    let verb = if acked { "acknowledged" } else { "read" };
    if let Some(start) = index.log_starts.get(&partition).filter(|start| offset < **start) {
        let text = format!("value {value} was {verb} at offset {offset}; the log starts at {start}");
        return (!index.retention).then(|| anomaly("trimmed without cause", partition, text));
    }

    let kind = match log.keys().next_back().is_none_or(|last| offset > *last) {
        false => "lost write",
        true if acked => "unseen",
        // The value may have been appended and read after the final read.
        true => return None,
    };
    Some(anomaly(
        kind,
        partition,
        format!("value {value} was {verb} at offset {offset}, but the final read did not find it there"),
    ))
}

/// Checks that every value in a log was sent to that partition. Garbage decodes to a value that no producer sends.
fn check_all_values_were_sent(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    for ((partition, offset), values) in &index.values_at_offset {
        let is_unsent = |value: &&Value| index.sends.get(*value).is_none_or(|sent| sent.partition != *partition);
        for value in values.iter().filter(is_unsent) {
            let text = format!("value {value} is at offset {offset}, but no producer sent it to this partition");
            anomalies.push(anomaly("value of nobody", *partition, text));
        }
    }
}

fn check_latency_after_healing(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let healed_at = events.iter().find(|event| event.kind == EventKind::Healed).map(|event| event.at);
    let Some(healed_at) = healed_at else { return };

    // The restart back-off of a failed replica may outlast the fault that caused it.
    let mut reopened_at = 0;
    for event in events {
        match &event.kind {
            EventKind::Node { node_event: NodeEvent::Failed { delay_ms, .. }, .. } if event.at <= healed_at => {
                reopened_at = reopened_at.max(event.at + delay_ms * 1_000);
            }
            EventKind::Served { description, requested_at } if *requested_at >= healed_at => {
                let waited = event.at.saturating_sub(reopened_at.max(*requested_at));
                if waited > LATENCY_AFTER_HEALING_MAX_US {
                    let text = format!("{description} took {} s after all faults were healed", waited / 1_000_000);
                    anomalies.push(anomaly("served late", 0, text));
                }
            }
            _ => {}
        }
    }
}

fn check_epochs(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let mut previous: Option<(Partition, u64, u64)> = None;
    for ((partition, offset), epochs) in &index.epochs {
        let min = epochs.first().copied().unwrap_or(0);
        let max = epochs.last().copied().unwrap_or(0);
        if min != max {
            anomalies.push(anomaly(
                "epochs differ",
                *partition,
                format!("offset {offset} was delivered with epochs {epochs:?}"),
            ));
        }
        if let Some((_, previous_offset, epoch)) =
            previous.filter(|(previous_partition, _, epoch)| previous_partition == partition && *epoch > min)
        {
            let text =
                format!("offset {offset} has epoch {min}, but the earlier offset {previous_offset} has epoch {epoch}");
            anomalies.push(anomaly("epochs differ", *partition, text));
        }
        if let Some(acked) = index.ack_epochs.get(&(*partition, *offset)).filter(|acked| **acked < max) {
            let text = format!("offset {offset} has epoch {max}, but was acknowledged in epoch {acked}");
            anomalies.push(anomaly("epochs differ", *partition, text));
        }
        previous = Some((*partition, *offset, max));
    }
}

fn check_aborted_reads(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    for ((partition, offset), values) in &index.values_at_offset {
        for value in values.intersection(&index.failed) {
            let text = format!("the send of value {value} failed, but it was read at offset {offset}");
            anomalies.push(anomaly("aborted read", *partition, text));
        }
    }
}

fn check_offset_gaps(index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    for (partition, log) in &index.final_reads {
        let offsets: Vec<u64> = log.keys().copied().collect();
        if let Some(pair) = offsets.windows(2).find(|pair| pair[1] != pair[0] + 1) {
            anomalies.push(anomaly(
                "gap",
                *partition,
                format!("no records between offsets {} and {}", pair[0], pair[1]),
            ));
        }
    }
}

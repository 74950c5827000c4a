//! Checks that sent records are not lost, duplicated or invented, and that requests are served in time after healing
//! (the end of all injected faults). A value is the unique number that a test record carries; the final read is the
//! read of all partitions at the end.

use super::{Anomaly, anomaly, facts::Facts};
use crate::chaos::history::{Event, Partition, Value, What};
use std::collections::{BTreeMap, BTreeSet};

/// Time limit for a request after healing. It allows for an election, the reopening of a replica, and a producer's
/// retries.
const SERVED_US: u64 = 20_000_000;

pub(super) fn check(events: &[Event], facts: &Facts, found: &mut Vec<Anomaly>) {
    served(events, found);
    epochs(facts, found);
    offsets(facts, found);
    lost(facts, found);
    of_nobody(facts, found);
    aborted(facts, found);
    gaps(facts, found);

    let damaged = facts.damaged.iter().map(|(partition, text)| anomaly("damaged batch", *partition, text.clone()));
    found.extend(damaged);
}

fn offsets(facts: &Facts, found: &mut Vec<Anomaly>) {
    let mut places: BTreeMap<Value, BTreeSet<(Partition, u64)>> = BTreeMap::new();
    for ((partition, offset), values) in &facts.seen {
        if values.len() > 1 {
            found.push(anomaly("inconsistent offset", *partition, format!("offset {offset} holds {values:?}")));
        }
        for value in values {
            places.entry(*value).or_default().insert((*partition, *offset));
        }
    }

    for (value, places) in places {
        if places.len() > 1 {
            let partition = places.first().map_or(0, |place| place.0);
            found.push(anomaly("duplicate", partition, format!("value {value} is stored at {places:?}")));
        }
    }
}

/// Checks that the final read has all acknowledged values, and those that were read despite an unknown outcome.
fn lost(facts: &Facts, found: &mut Vec<Anomaly>) {
    let mut unread: BTreeMap<Partition, u64> = BTreeMap::new();
    for (value, (partition, offset)) in &facts.acked {
        match facts.finals.get(partition) {
            Some(log) => found.extend(missing(facts, log, (*partition, *offset), *value, true)),
            None => *unread.entry(*partition).or_default() += 1,
        }
    }

    for ((partition, offset), values) in &facts.seen {
        let Some(log) = facts.finals.get(partition) else { continue };
        // The offsets of values with an unknown outcome are known only from reads.
        let unknown = |value: &&Value| {
            facts.sent_to.contains_key(*value) && !facts.acked.contains_key(*value) && !facts.failed.contains(*value)
        };
        let unknown = values.iter().filter(unknown);
        found.extend(unknown.filter_map(|value| missing(facts, log, (*partition, *offset), *value, false)));
    }

    // A final read must cover all partitions. A run that never reached its final read reports that itself.
    for (partition, acked) in unread.into_iter().filter(|_| !facts.finals.is_empty()) {
        let text = format!("{acked} values were acknowledged, but the final read omits the partition");
        found.push(anomaly("no final read", partition, text));
    }
}

/// Returns the anomaly, if any, when a value known to be at an offset is missing from the final read.
fn missing(
    facts: &Facts,
    log: &BTreeMap<u64, Value>,
    (partition, offset): (Partition, u64),
    value: Value,
    acked: bool,
) -> Option<Anomaly> {
    if log.get(&offset) == Some(&value) {
        return None;
    }

    let was = if acked { "acknowledged" } else { "read" };
    if let Some(start) = facts.starts.get(&partition).filter(|start| offset < **start) {
        let text = format!("value {value} was {was} at offset {offset}; the log starts at {start}");
        return (!facts.retention).then(|| anomaly("trimmed without cause", partition, text));
    }

    let kind = match log.keys().next_back().is_none_or(|last| offset > *last) {
        false => "lost write",
        true if acked => "unseen",
        // The value may have been appended and read after the final read.
        true => return None,
    };
    Some(anomaly(kind, partition, format!("value {value} was {was} at offset {offset}")))
}

/// Checks that every value in a log was sent to that partition. Garbage decodes to a value that no producer sends.
fn of_nobody(facts: &Facts, found: &mut Vec<Anomaly>) {
    for ((partition, offset), values) in &facts.seen {
        let strange = |value: &&Value| facts.sent_to.get(*value).is_none_or(|sent| sent.partition != *partition);
        for value in values.iter().filter(strange) {
            let text = format!("value {value} is at offset {offset}, but no producer sent it to this partition");
            found.push(anomaly("value of nobody", *partition, text));
        }
    }
}

fn served(events: &[Event], found: &mut Vec<Anomaly>) {
    let healed = events.iter().find(|event| event.what == What::Healed).map(|event| event.at);
    let Some(healed) = healed else { return };
    for event in events {
        let What::Served { what, asked } = &event.what else { continue };
        if *asked >= healed && event.at - asked > SERVED_US {
            let text = format!("{what} took {} s after all faults were healed", (event.at - asked) / 1_000_000);
            found.push(anomaly("served late", 0, text));
        }
    }
}

fn epochs(facts: &Facts, found: &mut Vec<Anomaly>) {
    let mut before: Option<(Partition, u64, u64)> = None;
    for ((partition, offset), told) in &facts.epochs {
        let least = told.first().copied().unwrap_or(0);
        let most = told.last().copied().unwrap_or(0);
        if least != most {
            found.push(anomaly(
                "epochs differ",
                *partition,
                format!("offset {offset} was delivered with epochs {told:?}"),
            ));
        }
        if let Some((_, at, epoch)) = before.filter(|(of, _, epoch)| of == partition && *epoch > least) {
            let text = format!("offset {offset} has epoch {least}, but the earlier offset {at} has epoch {epoch}");
            found.push(anomaly("epochs differ", *partition, text));
        }
        if let Some(acked) = facts.acked_in.get(&(*partition, *offset)).filter(|acked| **acked < most) {
            let text = format!("offset {offset} has epoch {most}, but was acknowledged in epoch {acked}");
            found.push(anomaly("epochs differ", *partition, text));
        }
        before = Some((*partition, *offset, most));
    }
}

fn aborted(facts: &Facts, found: &mut Vec<Anomaly>) {
    for ((partition, offset), values) in &facts.seen {
        for value in values.intersection(&facts.failed) {
            let text = format!("the send of value {value} failed, but it was read at offset {offset}");
            found.push(anomaly("aborted read", *partition, text));
        }
    }
}

fn gaps(facts: &Facts, found: &mut Vec<Anomaly>) {
    for (partition, log) in &facts.finals {
        let offsets: Vec<u64> = log.keys().copied().collect();
        if let Some(pair) = offsets.windows(2).find(|pair| pair[1] != pair[0] + 1) {
            found.push(anomaly("gap", *partition, format!("no records between offsets {} and {}", pair[0], pair[1])));
        }
    }
}

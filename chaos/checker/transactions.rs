//! Checks that transactions are atomic, and that a consumer group and a work queue process each record exactly once.

use super::{Anomaly, anomaly};
use crate::history::{Event, EventKind, TransactionEvent, TransactionTopic};
use std::collections::BTreeMap;

/// What the history says about one record.
#[derive(Default)]
struct RecordFacts {
    was_received: bool,
    /// How often the final read found it.
    stored: u64,
    topic: Option<TransactionTopic>,
    /// The number of stored records that were made from it.
    outputs: u64,
}

fn transaction_events(events: &[Event]) -> impl Iterator<Item = &TransactionEvent> {
    events.iter().filter_map(|event| match &event.kind {
        EventKind::Transaction(event) => Some(event),
        _ => None,
    })
}

/// Counts the transactions whose commit was confirmed.
pub fn count_committed_transactions(events: &[Event]) -> usize {
    transaction_events(events)
        .filter(|event| matches!(event, TransactionEvent::Ended { is_committed: true, .. }))
        .count()
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    // By first id: the number of records, and whether the transaction was committed, if that is known.
    let mut transactions = BTreeMap::<u64, (u64, Option<bool>)>::new();
    let mut records = BTreeMap::<u64, RecordFacts>::new();
    let mut is_audited = false;
    for event in transaction_events(events) {
        match *event {
            TransactionEvent::Began { first, records } => transactions.entry(first).or_default().0 = records,
            TransactionEvent::Ended { first, is_committed } => {
                transactions.entry(first).or_default().1 = Some(is_committed);
            }
            TransactionEvent::Received { id } => records.entry(id).or_default().was_received = true,
            TransactionEvent::Stored { topic, id, source } => {
                let facts = records.entry(id).or_default();
                (facts.stored, facts.topic) = (facts.stored + 1, Some(topic));
                if let Some(source) = source {
                    records.entry(source).or_default().outputs += 1;
                }
            }
            TransactionEvent::Audited => is_audited = true,
        }
    }

    let mut report = |kind, evidence| anomalies.push(anomaly(kind, 0, evidence));
    for (first, (count, is_committed)) in transactions {
        let own = || records.range(first..first.saturating_add(count));
        let stored = own().filter(|(_, facts)| facts.stored > 0).count() as u64;
        let was_aborted = is_committed == Some(false) || (is_audited && is_committed.is_none() && stored == 0);
        if let Some((id, _)) = own().find(|(_, facts)| was_aborted && (facts.was_received || facts.stored > 0)) {
            report("aborted read", format!("record {id} was read, although transaction {first} was aborted"));
        }

        let visible = || format!("{stored} of the {count} records of transaction {first} are visible");
        if is_audited && stored < count && is_committed == Some(true) {
            report("lost write", format!("{}, although its commit was confirmed", visible()));
        }
        if is_audited && stored < count && stored > 0 {
            report("torn transaction", visible());
        }
    }

    for (id, RecordFacts { stored, topic, outputs, .. }) in records {
        if stored > 1 {
            report("duplicate", format!("record {id} of a transaction is stored {stored} times"));
        }
        let kind = match (topic, outputs) {
            (Some(TransactionTopic::Input), 0) if is_audited => "input skipped",
            (Some(TransactionTopic::Input), 2..) => "input processed twice",
            (Some(TransactionTopic::Jobs), 0) if is_audited => "job done without result",
            (Some(TransactionTopic::Jobs), 2..) => "result without job done",
            _ => continue,
        };
        report(kind, format!("record {id} has {outputs} committed outputs"));
    }
}

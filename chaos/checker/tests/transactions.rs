//! Tests of the transaction checks: each anomaly is put into an otherwise correct history and must be found.

use super::*;
use crate::history::{
    TransactionEvent::{self, Audited, Began, Ended, Received, Stored},
    TransactionTopic::{self, Copies, Input, Jobs, Results},
};

const fn stored(topic: TransactionTopic, id: u64, source: Option<u64>) -> TransactionEvent {
    Stored { topic, id, source }
}

/// A committed transaction with an input and a job, an aborted one, and three whose outcomes are unknown.
const CLEAN: [TransactionEvent; 13] = [
    Began { first: 0, records: 2 },
    Ended { first: 0, is_committed: true },
    Began { first: 10, records: 1 },
    Ended { first: 10, is_committed: false },
    Began { first: 20, records: 2 },
    Began { first: 30, records: 1 },
    Began { first: 40, records: 1 },
    Received { id: 0 },
    stored(Input, 0, None),
    stored(Jobs, 1, None),
    stored(Copies, 30, Some(0)),
    stored(Results, 40, Some(1)),
    Audited,
];

#[test]
fn history_checker_reports_transactions_that_are_not_atomic_and_records_not_processed_exactly_once() {
    let kinds = |removed: &[usize], added: &[TransactionEvent]| {
        let kept = CLEAN.iter().enumerate().filter(|(index, _)| !removed.contains(index)).map(|(_, event)| event);
        anomaly_kinds(kept.chain(added).cloned().map(EventKind::Transaction).collect())
    };
    let both_copied = [stored(Copies, 20, Some(0)), stored(Results, 21, Some(1))];

    assert_eq!(kinds(&[], &[]), NO_ANOMALIES);
    assert_eq!(kinds(&[8, 9, 10, 11, 12], &[]), NO_ANOMALIES, "the run ended before the final read");
    assert_eq!(kinds(&[], &[Received { id: 10 }]), ["aborted read"]);
    assert_eq!(kinds(&[], &[Received { id: 21 }]), ["aborted read"]);
    assert_eq!(kinds(&[], &[stored(Copies, 10, None)]), ["aborted read"]);
    assert_eq!(kinds(&[8, 9, 10, 11], &[]), ["lost write"]);
    assert_eq!(kinds(&[], &[stored(Copies, 20, None)]), ["torn transaction"]);
    assert_eq!(kinds(&[], &[stored(Input, 0, None)]), ["duplicate"]);
    assert_eq!(kinds(&[], &both_copied), ["input processed twice", "result without job done"]);
    assert_eq!(kinds(&[10, 11], &[]), ["input skipped", "job done without result"]);
}

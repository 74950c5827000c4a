//! Tests of the rules about damaged disks.

use super::*;
use crate::history::StorageEvent;

const DAMAGED: EventKind = EventKind::Storage(StorageEvent::Damaged);
const REPAIRED: EventKind = EventKind::Storage(StorageEvent::Repaired);

#[test]
fn history_checker_accepts_found_damage_only_between_a_fault_and_its_repair() {
    let found = || observed(1, NodeEvent::EntriesDamaged { group: 1, first: 4, end: 5, reason: "checksum".into() });
    assert_eq!(anomaly_kinds(vec![DAMAGED, found(), REPAIRED]), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(vec![EventKind::Tampered, found()]), NO_ANOMALIES);
    assert_eq!(anomaly_kinds(vec![found()]), ["damaged by itself"]);
    assert_eq!(anomaly_kinds(vec![DAMAGED, found(), REPAIRED, found()]), ["damaged by itself"]);
}

#[test]
fn history_checker_reports_replica_that_is_given_up_for_repairable_damage() {
    let faulty = || observed(1, NodeEvent::Faulty { group: 1, replica: 2, reason: "checksum".into() });
    assert_eq!(anomaly_kinds(vec![DAMAGED, faulty()]), ["replica given up"]);
    assert_eq!(anomaly_kinds(vec![EventKind::Tampered, DAMAGED, faulty()]), NO_ANOMALIES);
}

#[test]
fn history_checker_reports_entries_declared_lost_and_damage_left_at_the_end() {
    let lost = observed(1, NodeEvent::EntriesLost { group: 1, first: 4, end: 5 });
    assert_eq!(anomaly_kinds(vec![EventKind::Tampered, DAMAGED, lost]), ["intact copy ignored"]);

    let left = EventKind::Storage(StorageEvent::NotRepaired { text: "entry 4".into() });
    assert_eq!(anomaly_kinds(vec![DAMAGED, left]), ["damage not repaired"]);
}

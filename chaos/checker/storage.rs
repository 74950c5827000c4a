//! Checks of damaged disks: damage costs only the damaged entries, they stay readable, and they are repaired.
//!
//! Faults leave an intact copy of every entry, so no record is ever lost to damage.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{Event, EventKind, NodeEvent, StorageEvent};
use std::collections::BTreeSet;

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut damaged = BTreeSet::new();
    let mut tampered = BTreeSet::new();
    for event in events {
        let node = event.process;
        let mut report = |kind, group, text: String| {
            anomalies.push(anomaly(kind, raft_group_as_partition(group), format!("node {node} {text}")));
        };

        match &event.kind {
            EventKind::Tampered => drop(tampered.insert(node)),
            EventKind::DiskWiped => drop(tampered.remove(&node)),
            EventKind::Storage(StorageEvent::Damaged) => drop(damaged.insert(node)),
            EventKind::Storage(StorageEvent::Repaired) => drop(damaged.remove(&node)),
            EventKind::Storage(StorageEvent::NotRepaired { text }) => {
                report("damage not repaired", 0, format!("after a scrub: {text}"));
            }
            EventKind::Node { node_event: NodeEvent::EntriesLost { group, first, end }, .. } => {
                let text = format!("reports entries {first}..{end} of Raft group {group} as lost");
                report("intact copy ignored", *group, text);
            }
            EventKind::Node { .. } if tampered.contains(&node) => {}
            EventKind::Node { node_event: NodeEvent::Faulty { group, replica, reason }, .. } => {
                let kind = if damaged.contains(&node) { "replica given up" } else { "damaged by itself" };
                report(kind, *group, format!("gave up replica {replica} of Raft group {group}: {reason}"));
            }
            EventKind::Node { node_event: NodeEvent::EntriesDamaged { group, first, end, reason }, .. }
                if !damaged.contains(&node) =>
            {
                let text = format!("found entries {first}..{end} of Raft group {group} damaged: {reason}");
                report("damaged by itself", *group, text);
            }
            _ => {}
        }
    }
}

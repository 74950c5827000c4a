//! Durability checks: entries that a replica reported as synced are there when it restarts, and its state machine is
//! not ahead of its log. Also checks that a node whose disk has not failed does not stop unexpectedly.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{Event, EventKind, NodeEvent};
use std::collections::{BTreeMap, BTreeSet};

/// The durable part of a replica's log: the node that hosts the replica, and the index below which it reported all
/// entries as synced.
struct DurablePrefix {
    node: u32,
    end: u64,
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut prefixes: BTreeMap<(u64, u64), DurablePrefix> = BTreeMap::new();
    let mut tampered = BTreeSet::new();
    for event in events {
        let node = event.process;
        let node_event = match &event.kind {
            EventKind::Node { node_event, .. } => node_event,
            EventKind::Tampered => {
                tampered.insert(node);
                prefixes.retain(|_, prefix| prefix.node != node);
                continue;
            }
            EventKind::Stopped { reason, disk_failed: false } if !tampered.contains(&node) => {
                anomalies.push(anomaly(
                    "stopped by itself",
                    0,
                    format!("node {node} stopped with a healthy disk: {reason}"),
                ));
                continue;
            }
            _ => continue,
        };

        match node_event {
            NodeEvent::Synced { group, replica, end } => {
                let prefix = prefixes.entry((*group, *replica)).or_insert(DurablePrefix { node, end: 0 });
                prefix.end = prefix.end.max(*end);
            }
            NodeEvent::Truncated { group, replica, end } => {
                if let Some(prefix) = prefixes.get_mut(&(*group, *replica)) {
                    prefix.end = prefix.end.min(*end);
                }
            }
            NodeEvent::Opened { group, replica, end, applied_end } => {
                let subject = format!("replica {replica} of Raft group {group} on node {node}");
                let durable_end =
                    prefixes.insert((*group, *replica), DurablePrefix { node, end: *end }).map_or(0, |p| p.end);

                if *end < durable_end {
                    let text = format!(
                        "{subject} reported entries below {durable_end} as durable, \
                         but restarted with only those below {end}"
                    );
                    anomalies.push(anomaly("durable entries lost", raft_group_as_partition(*group), text));
                }
                if applied_end > end {
                    let text = format!(
                        "{subject} restarted with its log ending at {end}, but has applied entries up to {applied_end}"
                    );
                    anomalies.push(anomaly("state ahead of its log", raft_group_as_partition(*group), text));
                }
            }
            _ => {}
        }
    }
}

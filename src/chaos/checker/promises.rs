//! Durability checks: entries that a replica reported as synced are there when it restarts, its state machine is not
//! ahead of its log, and a power loss damages no file. Also checks that a node whose disk has not failed does not stop
//! unexpectedly.

use super::{Anomaly, anomaly, group_place};
use crate::chaos::history::{Event, Fact, What};
use std::collections::{BTreeMap, BTreeSet};

/// The durable part of a replica's log: the node that hosts the replica, and the index below which it reported all
/// entries as synced.
struct Promise {
    node: u32,
    end: u64,
}

pub(super) fn check(events: &[Event], found: &mut Vec<Anomaly>) {
    let mut promises: BTreeMap<(u64, u64), Promise> = BTreeMap::new();
    let mut tampered = BTreeSet::new();
    for event in events {
        let node = event.process;
        let fact = match &event.what {
            What::Saw { fact, .. } => fact,
            What::Tampered => {
                tampered.insert(node);
                promises.retain(|_, promise| promise.node != node);
                continue;
            }
            What::Stopped { why, disk_failed: false } if !tampered.contains(&node) => {
                found.push(anomaly("stopped by itself", 0, format!("node {node} stopped with a healthy disk: {why}")));
                continue;
            }
            _ => continue,
        };

        match fact {
            Fact::Kept { group, replica, end } => {
                let promise = promises.entry((*group, *replica)).or_insert(Promise { node, end: 0 });
                promise.end = promise.end.max(*end);
            }
            Fact::Cut { group, replica, end } => {
                if let Some(promise) = promises.get_mut(&(*group, *replica)) {
                    promise.end = promise.end.min(*end);
                }
            }
            Fact::Opened { group, replica, end, state } => {
                let who = format!("replica {replica} of Raft group {group} on node {node}");
                let promised = promises.insert((*group, *replica), Promise { node, end: *end }).map_or(0, |p| p.end);

                if *end < promised {
                    let text = format!(
                        "{who} reported entries below {promised} as durable, \
                         but restarted with only those below {end}"
                    );
                    found.push(anomaly("durable entries lost", group_place(*group), text));
                }
                if state > end {
                    let text =
                        format!("{who} restarted with entries below {end}, but its state includes those below {state}");
                    found.push(anomaly("state ahead of its log", group_place(*group), text));
                }
            }
            Fact::Faulty { group, replica, why } if !tampered.contains(&node) => {
                let text = format!(
                    "replica {replica} of Raft group {group} on node {node} is damaged, \
                     although no fault modified its files: {why}"
                );
                found.push(anomaly("damaged by itself", group_place(*group), text));
            }
            _ => {}
        }
    }
}

//! Checks that replicas agree in final content, applied entries and checkpoints at segment boundaries, and that a term
//! has one leader.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{Event, EventKind, NodeEvent, Partition};
use std::collections::BTreeMap;

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    check_final_content(events, anomalies);
    check_digests(events, anomalies);
    check_leaders(events, anomalies);
}

fn check_leaders(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut leaders: BTreeMap<(u64, u64), (u32, u64)> = BTreeMap::new();
    for event in events {
        let EventKind::Node { node_event: NodeEvent::LeaderElected { group, replica, term }, .. } = &event.kind else {
            continue;
        };
        let (node, leader) = *leaders.entry((*group, *term)).or_insert((event.process, *replica));
        if leader != *replica {
            let text = format!(
                "Raft group {group}: replica {leader} on node {node} and replica {replica} on node {} \
                 both lead term {term}",
                event.process
            );
            anomalies.push(anomaly("two leaders", raft_group_as_partition(*group), text));
        }
    }
}

fn check_final_content(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut first: BTreeMap<Partition, (u32, u64, u64, u64)> = BTreeMap::new();
    for event in events {
        let EventKind::ReplicaDigest { node, partition, log_start, high_watermark, digest } = event.kind else {
            continue;
        };
        let current = (node, log_start, high_watermark, digest);
        let expected = *first.entry(partition).or_insert(current);
        if (expected.1, expected.2, expected.3) != (current.1, current.2, current.3) {
            let text = format!(
                "node {} has offsets {}..{} with digest {:016x}, but node {} has {}..{} with digest {:016x}",
                expected.0, expected.1, expected.2, expected.3, current.0, current.1, current.2, current.3
            );
            anomalies.push(anomaly("replicas differ", partition, text));
        }
    }
}

/// Per Raft group and log index, the first node that reported a digest, and that digest. Later digests must match, also
/// after restarts.
type FirstDigestByLogIndex = BTreeMap<(u64, u64), (u32, u64)>;

fn check_digests(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut entries = FirstDigestByLogIndex::new();
    let mut states = FirstDigestByLogIndex::new();
    for event in events {
        let EventKind::Node { node_event, .. } = &event.kind else { continue };
        let (kind, digests, (group, index, digest)) = match node_event {
            NodeEvent::Applied { group, index, term, digest, .. } => {
                ("entries differ", &mut entries, (*group, *index, digest ^ term.rotate_left(32)))
            }
            NodeEvent::Checkpointed { group, index, digest, .. } => {
                ("checkpoints differ", &mut states, (*group, *index, *digest))
            }
            _ => continue,
        };

        let (node, first) = *digests.entry((group, index)).or_insert((event.process, digest));
        if first != digest {
            let text = format!(
                "Raft group {group} at index {index}: node {node} has digest {first:016x}, node {} has {digest:016x}",
                event.process
            );
            anomalies.push(anomaly(kind, raft_group_as_partition(group), text));
        }
    }
}

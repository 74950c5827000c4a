//! Checks that a push subscription is sent no more than it was granted, so that data in flight stays within the
//! client's window.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{Event, EventKind, NodeEvent};
use std::collections::BTreeMap;

#[derive(Default)]
struct FlowControlTotals {
    granted: [u64; 2],
    sent: [u64; 2],
}

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut accounts: BTreeMap<(u64, u64, u64), FlowControlTotals> = BTreeMap::new();
    for event in events {
        let EventKind::Node { incarnation, node_event } = &event.kind else { continue };
        match node_event {
            NodeEvent::CreditGranted { session, stream, is_initial, records, bytes } => {
                let account = accounts.entry((*incarnation, *session, *stream)).or_default();
                if *is_initial {
                    *account = FlowControlTotals::default();
                }
                account.granted[0] += records;
                account.granted[1] += bytes;
            }
            NodeEvent::Delivered { session, stream, records, bytes } => {
                let account = accounts.entry((*incarnation, *session, *stream)).or_default();
                account.sent[0] += records;
                account.sent[1] += bytes;

                for (i, unit) in ["records", "bytes"].into_iter().enumerate() {
                    let granted = account.granted[i];
                    let sent = account.sent[i];
                    if sent > granted && sent - [*records, *bytes][i] <= granted {
                        let text =
                            format!("node {} sent {sent} {unit}, but had credit for only {granted}", event.process);
                        anomalies.push(anomaly("credit overdrawn", raft_group_as_partition(*stream), text));
                    }
                }
            }
            _ => {}
        }
    }
}

//! Checks that watermarks and log starts never go back: across all responses in real-time order, and per replica within
//! one incarnation.

use super::{Anomaly, anomaly, index::HistoryIndex, lower_bounds::LowerBounds};
use crate::history::{Event, EventKind, NodeEvent, Partition};
use std::collections::BTreeMap;

pub(super) fn check(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    check_responses(events, anomalies);
    check_replicas(events, anomalies);
    check_out_of_range(events, index, anomalies);
}

fn check_responses(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut bounds: BTreeMap<Partition, LowerBounds> = BTreeMap::new();
    for event in events {
        let (partition, watermark) = match &event.kind {
            EventKind::SendOk { partition, offset, .. } | EventKind::Delivered { partition, offset, .. } => {
                (*partition, offset + 1)
            }
            EventKind::Poll { partition, records, .. } => match records.iter().map(|(offset, _)| offset + 1).max() {
                Some(end) => (*partition, end),
                None => continue,
            },
            EventKind::WatermarkQueried { partition, requested_at, offset } => {
                let bound = bounds.entry(*partition).or_default().highest_before(*requested_at);
                if *offset < bound {
                    let text = format!(
                        "high watermark query at {requested_at} µs returned {offset} after {bound} had been observed"
                    );
                    anomalies.push(anomaly("watermark regressed", *partition, text));
                }
                (*partition, *offset)
            }
            _ => continue,
        };

        bounds.entry(partition).or_default().record(event.at, watermark);
    }
}

fn check_replicas(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    let mut latest: BTreeMap<(u64, u64, u64), (u64, u64)> = BTreeMap::new();
    for event in events {
        let EventKind::Node {
            incarnation,
            node_event: NodeEvent::Watermarks { group, partition, replica, log_start, high_watermark, .. },
        } = &event.kind
        else {
            continue;
        };

        let current = (*log_start, *high_watermark);
        let Some(previous) = latest.insert((*incarnation, *group, *replica), current) else { continue };
        for (kind, previous, current) in
            [("log start regressed", previous.0, current.0), ("watermark regressed", previous.1, current.1)]
        {
            if current < previous {
                let text = format!(
                    "on node {} the offset dropped from {previous} to {current} at {} µs",
                    event.process, event.at
                );
                anomalies.push(anomaly(kind, *partition, text));
            }
        }
    }
}

fn check_out_of_range(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    for event in events {
        let EventKind::OutOfRange { partition, offset } = &event.kind else { continue };
        let Some(log) = index.final_reads.get(partition) else { continue };
        let start = index.log_starts.get(partition).copied().unwrap_or(0);
        let end = log.keys().next_back().map_or(start, |last| last + 1);
        if (start..=end).contains(offset) {
            let text = format!(
                "process {} was told that offset {offset} is out of range, but the log spans {start}..{end}",
                event.process
            );
            anomalies.push(anomaly("false out-of-range", *partition, text));
        }
    }
}

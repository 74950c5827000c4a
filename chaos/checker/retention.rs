//! Checks that retention deletes only expired records: whenever a log start moves, the youngest record below it must be
//! old enough.
//!
//! Clocks that are slightly ahead or behind can make records look older by that much. A single node whose clock is far
//! ahead has no effect, as no other node confirms its time.

use super::{Anomaly, anomaly, index::HistoryIndex};
use crate::history::{Event, EventKind, NodeEvent, Partition};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Allowance for clock skew between producers and nodes when no clock jumps, in microseconds.
const CLOCK_SLACK_US: u64 = 1_000_000;
/// Clock difference above which a node distrusts another clock, in milliseconds.
const TRUSTED_SKEW_MAX_MS: i64 = 61_000;

/// The errors that wall clocks have had so far, in milliseconds.
#[derive(Default)]
pub(super) struct ClockSkews {
    min_ms: i64,
    /// Clock errors seen so far, as node id and milliseconds ahead.
    by_node: BTreeSet<(u32, i64)>,
}

impl ClockSkews {
    pub(super) fn record(&mut self, node: u32, ahead_ms: i64) {
        self.min_ms = self.min_ms.min(ahead_ms);
        self.by_node.insert((node, ahead_ms));
    }

    /// Returns the largest difference that any two clocks may have had, in milliseconds.
    pub(super) fn spread_ms(&self) -> u64 {
        self.by_node.iter().map(|(_, ms)| *ms).fold(0, i64::max).abs_diff(self.min_ms)
    }

    /// Returns by how many microseconds a record may seem older than it is.
    pub(super) fn slack_us(&self) -> u64 {
        let max_of_others =
            |node| self.by_node.iter().filter(|(other, _)| *other != node).map(|(_, ms)| *ms).max().unwrap_or(0).max(0);
        let trusted = self.by_node.iter().filter(|(node, ms)| *ms <= max_of_others(*node) + TRUSTED_SKEW_MAX_MS);
        CLOCK_SLACK_US + trusted.map(|(_, ms)| *ms).max().unwrap_or(0).max(0).abs_diff(self.min_ms) * 1_000
    }
}

pub(super) fn check(events: &[Event], index: &HistoryIndex, anomalies: &mut Vec<Anomaly>) {
    let Some(retention_us) = index.retention_us else { return };
    let mut starts: BTreeMap<Partition, u64> = BTreeMap::new();
    let mut clocks = ClockSkews::default();
    let mut raft_groups = None;

    for event in events {
        let (partition, start) = match &event.kind {
            EventKind::ClockSkew { ahead_ms } => {
                clocks.record(event.process, *ahead_ms);
                continue;
            }
            EventKind::RaftGroups { groups } => {
                raft_groups = Some(groups);
                continue;
            }
            // Other topics, such as the work queue's schedule, have a retention of their own.
            EventKind::Node { node_event: NodeEvent::Watermarks { group, partition, log_start, .. }, .. }
                if raft_groups.is_none_or(|groups| groups.contains(group)) =>
            {
                (*partition, *log_start)
            }
            EventKind::FinalRead { partition, start, .. } => (*partition, *start),
            _ => continue,
        };

        let previous = starts.entry(partition).or_default();
        if start <= *previous {
            continue;
        }

        let deleted = std::mem::replace(previous, start)..start;
        if let Some((sent_at, offset)) = youngest_record(index, partition, deleted)
            && event.at.saturating_sub(sent_at) + clocks.slack_us() < retention_us
        {
            let text = format!(
                "offset {offset} was sent at {sent_at} µs and is below the log start {start} at {} µs; \
                 the retention time is {} ms",
                event.at,
                retention_us / 1_000
            );
            anomalies.push(anomaly("trimmed too early", partition, text));
        }
    }
}

/// Returns the send time and offset of the youngest record in a range.
fn youngest_record(index: &HistoryIndex, partition: Partition, offsets: Range<u64>) -> Option<(u64, u64)> {
    let mut youngest: Option<(u64, u64)> = None;
    for ((_, offset), values) in index.values_at_offset.range((partition, offsets.start)..(partition, offsets.end)) {
        for sent in values.iter().filter_map(|value| index.sends.get(value)) {
            youngest = youngest.max(Some((sent.at, *offset)));
        }
    }
    youngest
}

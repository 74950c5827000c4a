//! Checks that retention deletes only expired records: whenever a log start moves, the youngest record below it must be
//! old enough.
//!
//! Clocks that are slightly ahead or behind can make records look older by that much. A single node whose clock is far
//! ahead has no effect, as no other node confirms its time.

use super::{Anomaly, anomaly, facts::Facts};
use crate::chaos::history::{Event, Fact, Partition, What};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Allowance for clock skew between producers and nodes when no clock jumps, in microseconds.
const SLACK_US: u64 = 1_000_000;
/// Clock difference above which a node distrusts another clock, in milliseconds.
const BELIEVED_MS: i64 = 61_000;

/// The errors that wall clocks have had so far, in milliseconds.
#[derive(Default)]
struct Clocks {
    behind: i64,
    /// Clock errors seen so far, as node id and milliseconds ahead.
    ahead: BTreeSet<(u32, i64)>,
}

impl Clocks {
    /// Returns by how many microseconds a record may seem older than it is.
    fn slack_us(&self) -> u64 {
        let most_but =
            |node| self.ahead.iter().filter(|(of, _)| *of != node).map(|(_, ms)| *ms).max().unwrap_or(0).max(0);
        let believed = self.ahead.iter().filter(|(node, ms)| *ms <= most_but(*node) + BELIEVED_MS);
        SLACK_US + believed.map(|(_, ms)| *ms).max().unwrap_or(0).max(0).abs_diff(self.behind) * 1_000
    }
}

pub(super) fn check(events: &[Event], facts: &Facts, found: &mut Vec<Anomaly>) {
    let Some(keeps) = facts.keeps_us else { return };
    let mut starts: BTreeMap<Partition, u64> = BTreeMap::new();
    let mut clocks = Clocks::default();

    for event in events {
        let (partition, start) = match &event.what {
            What::Clock { ahead_ms } => {
                clocks.behind = clocks.behind.min(*ahead_ms);
                clocks.ahead.insert((event.process, *ahead_ms));
                continue;
            }
            // Other topics need no filter: they lose no records within a run, so their logs start at 0.
            What::Saw { fact: Fact::Marks { partition, log_start, .. }, .. } => (*partition, *log_start),
            What::Final { partition, start, .. } => (*partition, *start),
            _ => continue,
        };

        let before = starts.entry(partition).or_default();
        if start <= *before {
            continue;
        }

        let gone = std::mem::replace(before, start)..start;
        if let Some((sent, offset)) = youngest(facts, partition, gone)
            && event.at.saturating_sub(sent) + clocks.slack_us() < keeps
        {
            let text = format!(
                "offset {offset} was sent at {sent} µs and is below the log start {start} at {} µs; \
                 the retention time is {} ms",
                event.at,
                keeps / 1_000
            );
            found.push(anomaly("trimmed too early", partition, text));
        }
    }
}

/// Returns the send time and offset of the youngest record in a range.
fn youngest(facts: &Facts, partition: Partition, offsets: Range<u64>) -> Option<(u64, u64)> {
    let mut youngest: Option<(u64, u64)> = None;
    for ((_, offset), values) in facts.seen.range((partition, offsets.start)..(partition, offsets.end)) {
        for sent in values.iter().filter_map(|value| facts.sent_to.get(value)) {
            youngest = youngest.max(Some((sent.at, *offset)));
        }
    }
    youngest
}

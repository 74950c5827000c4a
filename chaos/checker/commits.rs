//! Checks of committed offsets: they only increase, except by requested resets, and an acknowledged commit or reset is
//! visible.

use super::{Anomaly, anomaly, groups::parse_partition, lower_bounds::LowerBounds};
use crate::history::{Event, EventKind, NodeEvent, Operation, Partition};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    check_logged_commits(events, anomalies);
    check_queried_offsets(events, anomalies);
}

/// Checks the commits in the coordinators' logs.
fn check_logged_commits(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    // Every replica reports each entry; only the first report counts.
    let mut latest: BTreeMap<(&str, &str), (u64, u64)> = BTreeMap::new();
    let mut requested_resets: BTreeSet<(&str, Partition, u64)> = BTreeSet::new();

    for event in events {
        if let EventKind::Admin { operation: Operation::Reset { group_name, partition, offset, .. } } = &event.kind {
            requested_resets.insert((group_name, *partition, *offset));
        }

        let EventKind::Node {
            node_event: NodeEvent::Committed { group_name, index, topic_partition, offset, reset },
            ..
        } = &event.kind
        else {
            continue;
        };
        let previous = latest.get(&(group_name.as_str(), topic_partition.as_str())).copied();
        if previous.is_some_and(|(previous_index, _)| *index <= previous_index) {
            continue;
        }
        latest.insert((group_name, topic_partition), (*index, *offset));

        let partition = parse_partition(topic_partition);
        if *reset && !requested_resets.contains(&(group_name.as_str(), partition, *offset)) {
            let text = format!("consumer group {group_name} was reset to offset {offset} by entry {index}");
            anomalies.push(anomaly("reset of nobody", partition, text));
        }
        if let Some((_, previous)) = previous.filter(|(_, previous)| !reset && offset < previous) {
            let text = format!("consumer group {group_name} moved from offset {previous} to {offset} at entry {index}");
            anomalies.push(anomaly("commit regressed", partition, text));
        }
    }
}

/// Checks the committed offsets that queries returned to clients against the commits and resets that came before.
fn check_queried_offsets<'h>(events: &'h [Event], anomalies: &mut Vec<Anomaly>) {
    let mut bounds: BTreeMap<(u32, Partition), OffsetBounds> = BTreeMap::new();
    let mut newest: BTreeMap<(&'h str, Partition), LatestCommit> = BTreeMap::new();
    let mut names: BTreeMap<u32, &'h str> = BTreeMap::new();

    for event in events {
        match &event.kind {
            EventKind::Node {
                node_event: NodeEvent::Committed { group_name, index, topic_partition, reset, .. },
                ..
            } => {
                newest.entry((group_name, parse_partition(topic_partition))).or_default().update(*index, *reset);
            }
            EventKind::Admin { operation: Operation::Reset { group, group_name, partition, offset } } => {
                names.insert(*group, group_name);
                newest.entry((group_name, *partition)).or_default().committed_since_reset = false;
                bounds.entry((*group, *partition)).or_default().start_reset(event.process, *offset);
            }
            EventKind::AdminOk { operation: Operation::Reset { group, partition, offset, .. } } => {
                bounds.entry((*group, *partition)).or_default().complete_reset(event.process, event.at, *offset);
            }
            EventKind::AdminFail { operation: Operation::Reset { group, partition, .. }, .. } => {
                bounds.entry((*group, *partition)).or_default().remove_pending_reset(event.process);
            }
            EventKind::AdminInfo { operation: Operation::Reset { group, partition, .. } } => {
                bounds.entry((*group, *partition)).or_default().mark_reset_unknown(event.process);
            }
            EventKind::CommitOk { group, partition, requested_at, offset } => {
                bounds.entry((*group, *partition)).or_default().record_commit(event.at, *requested_at, *offset);
            }
            EventKind::CommitInfo { group, partition, .. } => {
                bounds.entry((*group, *partition)).or_default().exact = None;
            }
            EventKind::CommitQueried { group, partition, requested_at, offset } => {
                let offset_bounds = bounds.entry((*group, *partition)).or_default();
                let committed_since_reset = names
                    .get(group)
                    .and_then(|group_name| newest.get(&(*group_name, *partition)))
                    .is_some_and(|n| n.committed_since_reset);
                if let Some((kind, text)) =
                    offset_bounds.check_response(event.at, *requested_at, *offset, committed_since_reset)
                {
                    let text =
                        format!("consumer group {group}: offset query at {requested_at} µs returned {offset} {text}");
                    anomalies.push(anomaly(kind, *partition, text));
                }
            }
            _ => {}
        }
    }
}

/// The newest commit or reset of a consumer group's partition that any replica of the coordinator's log reported.
#[derive(Default)]
struct LatestCommit {
    index: u64,
    /// Whether a member has committed since the last reset was requested.
    committed_since_reset: bool,
}

impl LatestCommit {
    fn update(&mut self, index: u64, reset: bool) {
        if index > self.index {
            (self.index, self.committed_since_reset) = (index, !reset);
        }
    }
}

/// The known bounds on a consumer group's committed offset in one partition.
#[derive(Default)]
struct OffsetBounds {
    /// Lower bounds on the committed offset, learnt since the last reset.
    lower_bounds: LowerBounds,
    /// Time in microseconds at which the last reset was acknowledged: responses to earlier queries are not checked.
    reset_at: u64,
    /// The exact offset after a reset, until the next commit.
    exact: Option<u64>,
    /// Target offsets of pending resets, by the id of the requesting client; `pending_by_offset` has the same pairs,
    /// sorted by offset.
    pending_resets: BTreeMap<u32, u64>,
    pending_by_offset: BTreeSet<(u64, u32)>,
    /// The lowest target of resets with an unknown outcome, which may take effect at any time.
    lowest_unknown_reset: Option<u64>,
}

impl OffsetBounds {
    /// Records a reset request.
    fn start_reset(&mut self, process: u32, offset: u64) {
        // From here on, commits made before this request cannot be distinguished from those made after the last reset.
        self.exact = None;
        self.remove_pending_reset(process);
        self.pending_resets.insert(process, offset);
        self.pending_by_offset.insert((offset, process));
    }

    /// Removes the pending reset of client `process` and returns its target offset.
    fn remove_pending_reset(&mut self, process: u32) -> Option<u64> {
        let offset = self.pending_resets.remove(&process)?;
        self.pending_by_offset.remove(&(offset, process));
        Some(offset)
    }

    fn mark_reset_unknown(&mut self, process: u32) {
        let offset = self.remove_pending_reset(process);
        self.lowest_unknown_reset = self.lowest_unknown_reset.into_iter().chain(offset).min();
    }

    /// Returns the lowest target of the resets that may still take effect.
    fn lowest_pending_reset_offset(&self) -> Option<u64> {
        let pending = self.pending_by_offset.first().map(|(offset, _)| *offset);
        pending.into_iter().chain(self.lowest_unknown_reset).min()
    }

    fn complete_reset(&mut self, process: u32, at: u64, offset: u64) {
        self.remove_pending_reset(process);
        (self.lower_bounds, self.reset_at) = (LowerBounds::default(), at);
        self.exact = self.lowest_pending_reset_offset().is_none().then_some(offset);
        // Dated a microsecond earlier, so that the bound also holds for a request made in the same microsecond.
        self.lower_bounds.record(at.saturating_sub(1), offset);
    }

    /// Records an acknowledged commit. A commit requested before a reset ended sets no bound for the time after it.
    fn record_commit(&mut self, at: u64, requested_at: u64, offset: u64) {
        self.exact = self.exact.filter(|exact| *exact == offset);
        if requested_at > self.reset_at && self.pending_resets.is_empty() {
            self.lower_bounds.record(at, offset);
        }
    }

    /// Checks the `offset` that a query made at time `requested_at` returned; returns the anomaly's kind and evidence,
    /// if any.
    fn check_response(
        &mut self,
        at: u64,
        requested_at: u64,
        offset: u64,
        committed_since_reset: bool,
    ) -> Option<(&'static str, String)> {
        if requested_at < self.reset_at {
            return None;
        }

        let pending_target = self.lowest_pending_reset_offset();
        if let Some(exact) =
            self.exact.filter(|exact| !committed_since_reset && pending_target.is_none() && *exact != offset)
        {
            return Some(("reset lost", format!("after a reset to {exact} and no commit")));
        }

        let bound = self.lower_bounds.highest_before(requested_at);
        if pending_target.is_none_or(|lowest| lowest > offset) && offset < bound {
            return Some(("commit regressed", format!("after offset {bound} had been confirmed")));
        }

        self.lower_bounds.record(at, offset);
        None
    }
}

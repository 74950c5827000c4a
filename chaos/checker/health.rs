//! Checks that what nodes report about the cluster's health is true.
//!
//! The truth comes from the injected faults and from the replicas' own events, never from a health report. It is
//! three-valued: a partition is certainly unhealthy, the whole cluster is certainly healthy, or neither is known and
//! every report is accepted.

use super::{Anomaly, anomaly};
use crate::history::{Event, EventKind, HealthSample, NodeEvent, Outages};
use std::collections::{BTreeMap, BTreeSet};

/// Time after which a lost quorum or a lagging replica must be reported. A node has as long after its own start.
const DETECTION_US: u64 = 10_000_000;
/// Time that the cluster must have been healthy before a report of a problem counts as false.
const RECOVERY_US: u64 = 10_000_000;
/// Time for which a node may keep making such false reports, which a busy machine can cause.
const FALSE_ALARM_MAX_US: u64 = 10_000_000;
/// Largest lag of a replica in a healthy cluster.
const HEALTHY_LAG_MAX_US: u64 = 1_000_000;

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    if !events.iter().any(|event| matches!(event.kind, EventKind::HealthReported(_))) {
        return;
    }

    let mut truth = Truth::default();
    let mut reporters: BTreeMap<u32, Reporter> = BTreeMap::new();
    for event in events {
        if let EventKind::Outages(outages) = &event.kind {
            for node in truth.outages.stopped.symmetric_difference(&outages.stopped) {
                reporters.insert(*node, Reporter { started_at: event.at, ..Reporter::default() });
            }
        }
        truth.handle_event(event);

        if let EventKind::WrongHealth { report } = &event.kind {
            anomalies.push(anomaly("wrong health", 0, format!("node {} at {} µs: {report}", event.process, event.at)));
        }
        if let EventKind::HealthReported(sample) = &event.kind {
            let reporter = reporters.entry(event.process).or_default();
            let hidden = reporter.check_omissions(&truth, sample).map(|text| ("problem not reported", text));
            let invented = reporter.check_false_alarms(&truth, sample).map(|text| ("false health alarm", text));
            for (kind, text) in hidden.into_iter().chain(invented) {
                anomalies.push(anomaly(kind, 0, format!("node {} at {} µs: {text}", event.process, event.at)));
            }
        }
    }
}

/// The recent reports of one node, since it last started or was resumed.
#[derive(Default)]
struct Reporter {
    started_at: u64,
    /// Whether the node has ever followed the cluster. Until then it may not even know the topic.
    was_current: bool,
    /// Number of consecutive reports that omitted a problem.
    omissions: u32,
    /// Time of the first of the consecutive reports of a problem in a healthy cluster.
    false_alarm_since: Option<u64>,
}

impl Reporter {
    /// Describes the omission if this is the second report in a row with one. A single one is accepted, because news
    /// from a new leader or over a restored link takes a moment to arrive.
    fn check_omissions(&mut self, truth: &Truth, sample: &HealthSample) -> Option<String> {
        self.was_current |= !sample.may_be_stale;
        let deadline = sample.requested_at.checked_sub(DETECTION_US);
        let deadline = deadline.filter(|deadline| self.was_current && self.started_at <= *deadline);
        let omission = deadline.and_then(|deadline| describe_omission(truth, sample, deadline));
        self.omissions = if omission.is_some() { self.omissions + 1 } else { 0 };
        omission.filter(|_| self.omissions == 2)
    }

    fn check_false_alarms(&mut self, truth: &Truth, sample: &HealthSample) -> Option<String> {
        let now = sample.requested_at;
        let healthy_since = truth.healthy_since().filter(|since| since + RECOVERY_US <= now && !sample.is_healthy());
        let Some(healthy_since) = healthy_since else {
            self.false_alarm_since = None;
            return None;
        };

        let since = self.false_alarm_since.filter(|since| *since >= healthy_since).unwrap_or(now);
        let is_anomaly = now - since >= FALSE_ALARM_MAX_US;
        self.false_alarm_since = (!is_anomaly).then_some(since);
        let seconds = (now - healthy_since) / 1_000_000;
        is_anomaly.then(|| format!("the cluster has been healthy for {seconds} s, but the node reports {sample:?}"))
    }
}

/// Compares a report with the problems that began at or before `deadline`.
fn describe_omission(truth: &Truth, sample: &HealthSample, deadline: u64) -> Option<String> {
    let is_unavailable = |group: &RaftGroup| group.quorum_lost_at.is_some_and(|at| at <= deadline);
    // A node that says that it is stale need not know of lag, which only leaders measure.
    let is_lagging = |group: &RaftGroup| !sample.may_be_stale && group.lagging_since().is_some_and(|at| at <= deadline);
    let unavailable = truth.partitions().filter(|group| is_unavailable(group)).count();
    let unhealthy = truth.partitions().filter(|group| is_unavailable(group) || is_lagging(group)).count();

    let sources = [("status", sample.status), ("metrics", sample.metrics)];
    let (source, reported) =
        sources.into_iter().find(|(_, reported)| reported.unavailable < unavailable || reported.total() < unhealthy)?;
    Some(format!(
        "for 10 s, {unavailable} partitions have had no quorum and {} others a lagging replica; \
         {source}: {} unavailable, {} under-replicated",
        unhealthy - unavailable,
        reported.unavailable,
        reported.under_replicated
    ))
}

/// The true state of the cluster.
#[derive(Default)]
struct Truth {
    outages: Outages,
    groups: BTreeMap<u64, RaftGroup>,
    /// The Raft groups of the run's topic, if the history names them. Other topics may be deleted at any time.
    topic_groups: Vec<u64>,
    /// All nodes that were ever healthy, except those that were retired.
    known_nodes: BTreeSet<u32>,
    healthy_nodes: BTreeSet<u32>,
    has_cut_links: bool,
    is_slowed: bool,
    /// Time of the last fault, step of a recovery, or lag. It is in the future while a replica waits to be reopened.
    unsettled_until: u64,
}

impl Truth {
    fn handle_event(&mut self, event: &Event) {
        let now = event.at;
        match &event.kind {
            EventKind::RaftGroups { groups } => self.topic_groups.clone_from(groups),
            EventKind::Outages(outages) => {
                self.outages = outages.clone();
                self.groups.values_mut().for_each(|group| group.update_quorum(now, outages));
                self.mark_unsettled(now);
            }
            EventKind::Reachability { healthy, cut_links, .. } => {
                self.known_nodes.extend(healthy);
                self.healthy_nodes.clone_from(healthy);
                self.has_cut_links = !cut_links.is_empty();
                self.mark_unsettled(now);
            }
            EventKind::NodeRetired => {
                self.known_nodes.remove(&event.process);
                self.mark_unsettled(now);
            }
            EventKind::Slowed { commit_ms } => {
                self.is_slowed = *commit_ms > 0;
                self.mark_unsettled(now);
            }
            EventKind::Tampered | EventKind::DiskWiped => self.mark_unsettled(now),
            EventKind::HealthReported(_) => {
                let lagging_since = self.partitions().filter_map(RaftGroup::lagging_since).min();
                if lagging_since.is_some_and(|since| since + HEALTHY_LAG_MAX_US < now) {
                    self.mark_unsettled(now);
                }
            }
            EventKind::Node { node_event, .. } => self.handle_node_event(now, event.process, node_event),
            _ => {}
        }
    }

    fn handle_node_event(&mut self, now: u64, node: u32, event: &NodeEvent) {
        match event {
            NodeEvent::Opened { group, replica, end, .. } => {
                let group = self.groups.entry(*group).or_default();
                group.nodes.insert(*replica, node);
                group.advance(*replica, *end);
                self.mark_unsettled(now);
            }
            NodeEvent::Voters { group, index, sets } => {
                let group = self.groups.entry(*group).or_default();
                group.set_voters(*index, sets);
                group.update_quorum(now, &self.outages);
                self.mark_unsettled(now);
            }
            NodeEvent::Synced { group, replica, end } => self.groups.entry(*group).or_default().advance(*replica, *end),
            NodeEvent::Applied { group, replica, index, .. } => {
                let group = self.groups.entry(*group).or_default();
                group.advance(*replica, index + 1);
                if group.committed_end() <= *index {
                    group.commits.push((*index, now));
                }
            }
            NodeEvent::Watermarks { group, replica, high_watermark, .. } => {
                let group = self.groups.entry(*group).or_default();
                // A replica that installed a checkpoint has caught up without syncing or applying the entries.
                if group.high_watermark <= Some(*high_watermark) {
                    group.high_watermark = Some(*high_watermark);
                    group.advance(*replica, group.committed_end());
                }
            }
            NodeEvent::LeaderElected { .. } | NodeEvent::Faulty { .. } => self.mark_unsettled(now),
            NodeEvent::Failed { delay_ms, .. } => self.mark_unsettled(now + delay_ms * 1_000),
            _ => {}
        }
    }

    fn mark_unsettled(&mut self, until: u64) {
        self.unsettled_until = self.unsettled_until.max(until);
    }

    /// Returns the Raft groups of the run's topic, or else those of all partitions.
    fn partitions(&self) -> impl Iterator<Item = &RaftGroup> {
        let is_checked = |(id, group): &(&u64, &RaftGroup)| {
            group.high_watermark.is_some() && (self.topic_groups.is_empty() || self.topic_groups.contains(id))
        };
        self.groups.iter().filter(is_checked).map(|(_, group)| group)
    }

    /// Returns since when the whole cluster has certainly been healthy. Without nodes' events, that is never known.
    fn healthy_since(&self) -> Option<u64> {
        let is_known = self.partitions().next().is_some() && !self.known_nodes.is_empty();
        let is_fault_free = self.healthy_nodes == self.known_nodes && !self.has_cut_links && !self.is_slowed;
        (is_known && is_fault_free && self.outages == Outages::default()).then_some(self.unsettled_until)
    }
}

#[derive(Default)]
struct RaftGroup {
    /// The newest voter sets (two during a membership change), and the index of their entry.
    voters: Vec<BTreeSet<u64>>,
    voters_index: u64,
    /// The node of each replica.
    nodes: BTreeMap<u64, u32>,
    /// Per replica, the index below which it has had all entries. It never decreases, so lag is underestimated.
    log_ends: BTreeMap<u64, u64>,
    /// Indexes of committed entries in increasing order, each with the time at which it was first applied.
    commits: Vec<(u64, u64)>,
    /// The highest watermark of any replica; absent unless the group is a partition.
    high_watermark: Option<u64>,
    quorum_lost_at: Option<u64>,
}

impl RaftGroup {
    fn advance(&mut self, replica: u64, end: u64) {
        let log_end = self.log_ends.entry(replica).or_default();
        *log_end = end.max(*log_end);
    }

    fn committed_end(&self) -> u64 {
        self.commits.last().map_or(0, |(index, _)| index + 1)
    }

    fn set_voters(&mut self, index: u64, sets: &str) {
        if self.voters_index <= index {
            self.voters_index = index;
            self.voters = NodeEvent::parse_voter_sets(sets);
        }
    }

    /// Returns when the oldest entry that some voter lacks was committed.
    fn lagging_since(&self) -> Option<u64> {
        let log_end = |replica: &u64| self.log_ends.get(replica).copied().unwrap_or(0);
        let shortest = self.voters.iter().flatten().map(log_end).min()?;
        let first_missing = self.commits.partition_point(|(index, _)| *index < shortest);
        self.commits.get(first_missing).map(|(_, at)| *at)
    }

    fn update_quorum(&mut self, now: u64, outages: &Outages) {
        let can_commit = self.voters.is_empty() || self.voters.iter().flatten().any(|id| self.could_lead(*id, outages));
        self.quorum_lost_at = if can_commit { None } else { self.quorum_lost_at.or(Some(now)) };
    }

    /// Whether a replica reaches a majority that can write. Replicas on unknown nodes are assumed to work.
    fn could_lead(&self, leader: u64, outages: &Outages) -> bool {
        let Some(leader) = self.nodes.get(&leader).copied() else { return true };
        let can_store = |node: &u32| {
            let is_blocked = [(leader, *node), (*node, leader)].iter().any(|link| outages.blocked_links.contains(link));
            !is_blocked && !outages.stopped.contains(node) && !outages.hung_disks.contains(node)
        };
        let has_majority = |set: &BTreeSet<u64>| {
            2 * set.iter().filter(|replica| self.nodes.get(replica).is_none_or(can_store)).count() > set.len()
        };
        !outages.stopped.contains(&leader) && self.voters.iter().all(has_majority)
    }
}

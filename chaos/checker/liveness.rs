//! Liveness checks: finds operations that stall although they could make progress.
//!
//! Availability is derived from [`EventKind::Reachability`] and from the nodes' reports on their replicas. A partition
//! can take records while the same majority of its voters is up and connected; a client can progress while it reaches
//! all of those. A wait counts from when the last of these conditions became true. If no voters were reported, all
//! nodes are needed.
//!
//! A process is a client, identified by its id in the history. Times are microseconds since the start of the run.

use super::{Anomaly, anomaly, raft_group_as_partition};
use crate::history::{Event, EventKind, NodeEvent, Operation, Partition, Value};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Longest wait of a reader for a record that is already acknowledged.
const READ_WAIT_MAX_US: u64 = 5_000_000;
/// Longest wait of a consumer group, whose members join and leave, for a record that is already acknowledged.
const GROUP_READ_WAIT_MAX_US: u64 = 30_000_000;
/// Longest time without an acknowledgement while a producer's records wait for one.
const WRITE_GAP_MAX_US: u64 = 10_000_000;
/// Longest wait of a record for its acknowledgement while no fault is active and the partition acknowledges other
/// producers' records.
const STARVATION_MAX_US: u64 = 2_000_000;
/// Time by which a record's outcome (acknowledgement or failure) may come later than its producer's delivery timeout.
const DELIVERY_TIMEOUT_GRACE_US: u64 = 1_000_000;
/// Failures of sends that are at most this far apart count as those of one batch, whose timeout runs from its first
/// record.
const SAME_BATCH_WINDOW_US: u64 = 10_000;
/// Number of slow commits by which a wait may exceed its limit: three for an election, and those before and after it.
const SLOW_COMMITS_PER_WAIT: u64 = 5;
/// Time after a fault during which sends may fail.
const POST_FAULT_GRACE_US: u64 = 5_000_000;
/// Time after a leader change during which sends may fail.
const ELECTION_GRACE_US: u64 = 1_500_000;
/// Number of elections of one Raft group within [`ELECTION_CHURN_WINDOW_US`] that is an anomaly when there is no fault.
const ELECTION_CHURN_THRESHOLD: usize = 4;
const ELECTION_CHURN_WINDOW_US: u64 = 10_000_000;

pub(super) fn check(events: &[Event], anomalies: &mut Vec<Anomaly>) {
    if !events.iter().any(|event| matches!(event.kind, EventKind::Reachability { .. })) {
        return;
    }

    let mut checker = LivenessChecker::default();
    for event in events {
        checker.handle_event(event, anomalies);
    }
    checker.check_waits(events.last().map_or(0, |event| event.at), anomalies);
}

/// State of the liveness check: reachability, voters, and waiting clients.
#[derive(Default)]
struct LivenessChecker {
    reachability: Reachability,
    membership: Membership,
    /// Cached results of `available_since`, by process and partition; cleared when reachability or voters change.
    available_since_cache: BTreeMap<(u32, Partition), Option<u64>>,
    /// Whether retention may delete records during the run.
    retention: bool,
    /// Per process, in microseconds: a producer's delivery timeout, or the time by which a reader may exceed
    /// `READ_WAIT_MAX_US`.
    timeouts: BTreeMap<u32, u64>,
    producers: BTreeMap<(u32, Partition), ProducerState>,
    readers: BTreeMap<(u32, Partition), ReaderState>,
    /// Per partition, each new highest acknowledged offset with the time of its acknowledgement.
    acked: BTreeMap<Partition, Vec<(u64, u64)>>,
    /// Times of the latest elections of each Raft group.
    elections: BTreeMap<u64, VecDeque<u64>>,
}

#[derive(Default)]
struct ProducerState {
    /// Records that have neither been acknowledged nor failed yet, each with the time of its send.
    pending: BTreeMap<Value, u64>,
    /// Time of the producer's last acknowledgement.
    last_ack_at: u64,
    /// Time of the last failure, and the send time of the oldest record that failed with it.
    last_failure: (u64, u64),
}

struct ReaderState {
    /// The next offset that the reader should receive, once known.
    next_offset: Option<u64>,
    /// Time of the reader's last delivery, or of its start.
    last_delivery_at: u64,
}

/// Returns the pseudo process id that stands for all readers of a consumer group.
fn group_process_id(group: u32) -> u32 {
    u32::MAX - group
}

fn is_consumer_group_process(process: u32) -> bool {
    process > u32::MAX / 2
}

impl LivenessChecker {
    fn handle_event(&mut self, event: &Event, anomalies: &mut Vec<Anomaly>) {
        let now = event.at;
        let process = event.process;
        match &event.kind {
            EventKind::Reachability { healthy, cut_links, unreachable_nodes, isolated_clients } => {
                self.check_waits(now, anomalies);
                self.reachability.update(now, [healthy, unreachable_nodes, isolated_clients], cut_links);
                self.available_since_cache.clear();
            }
            EventKind::DiskWiped => {
                self.membership.open_replicas.retain(|_, (location, _)| location.node != process);
                self.available_since_cache.clear();
            }
            EventKind::NodeRetired => {
                self.check_waits(now, anomalies);
                self.reachability.known_nodes.remove(&process);
                self.reachability.changed_at = now;
                self.available_since_cache.clear();
            }
            EventKind::Slowed { commit_ms } => {
                self.check_waits(now, anomalies);
                self.reachability.set_commit_time(now, commit_ms * 1_000);
                self.available_since_cache.clear();
            }
            EventKind::StopApproved => self.check_stop(process, anomalies),
            EventKind::RaftGroups { groups } => self.membership.raft_groups.clone_from(groups),
            EventKind::TopicCreated { retention } => self.retention = *retention,
            // Records that retention removes before a consumer group reaches them are never delivered.
            EventKind::Joined { group } if !self.retention => {
                for partition in (0..).take(self.membership.raft_groups.len()) {
                    let key = (group_process_id(*group), partition);
                    self.readers.entry(key).or_insert(ReaderState { next_offset: Some(0), last_delivery_at: now });
                }
            }
            EventKind::Timeout { ms } => drop(self.timeouts.insert(process, ms * 1_000)),
            // Requested elections do not count towards "leaders restless"; the latest election still excuses failed
            // sends.
            EventKind::LeaderTransfer { .. } | EventKind::Admin { operation: Operation::Membership { .. } } => self
                .elections
                .values_mut()
                .for_each(|elections| drop(elections.drain(..elections.len().saturating_sub(1)))),
            EventKind::Send { partition, value } if self.timeouts.contains_key(&process) => {
                self.producers.entry((process, *partition)).or_default().pending.insert(*value, now);
            }
            EventKind::SendOk { partition, value, offset, .. } => {
                self.record_send_outcome(now, (process, *partition), *value, true, anomalies);
                let acked = self.acked.entry(*partition).or_default();
                if acked.last().is_none_or(|(last_offset, _)| last_offset < offset) {
                    acked.push((*offset, now));
                }
            }
            EventKind::SendOkWithoutOffset { partition, value } => {
                self.record_send_outcome(now, (process, *partition), *value, true, anomalies);
            }
            EventKind::SendFail { partition, value } | EventKind::SendInfo { partition, value } => {
                self.record_send_outcome(now, (process, *partition), *value, false, anomalies);
            }
            EventKind::Seek { partition } => {
                self.readers.insert((process, *partition), ReaderState { next_offset: None, last_delivery_at: now });
            }
            EventKind::Poll { partition, records, assigned: true } => {
                if let Some((last_offset, _)) = records.last() {
                    self.record_delivery(now, (process, *partition), *last_offset, anomalies);
                }
            }
            EventKind::OutOfRange { partition, .. } => drop(self.readers.remove(&(process, *partition))),
            EventKind::ReaderPaused => {
                self.check_readers(now, anomalies);
                self.readers.retain(|(reader, _), _| *reader != process);
            }
            EventKind::Delivered { group, partition, offset, .. } => {
                self.record_delivery(now, (group_process_id(*group), *partition), *offset, anomalies);
            }
            EventKind::Node { incarnation, node_event } => {
                self.handle_node_event(now, process, *incarnation, node_event, anomalies)
            }
            _ => {}
        }
    }

    fn handle_node_event(
        &mut self,
        now: u64,
        node: u32,
        incarnation: u64,
        node_event: &NodeEvent,
        anomalies: &mut Vec<Anomaly>,
    ) {
        // A restart ends the back-offs of the node's previous incarnation.
        if matches!(node_event, NodeEvent::Opened { .. })
            && self.membership.incarnations.get(&node) != Some(&incarnation)
            && let Some(reopened_at) = self.reachability.replicas_reopened_at.get_mut(&node)
        {
            *reopened_at = now.min(*reopened_at);
        }

        match node_event {
            NodeEvent::LeaderElected { group, .. } => self.record_election(now, *group, anomalies),
            NodeEvent::Failed { delay_ms, .. } => {
                self.check_waits(now, anomalies);
                self.reachability.record_replica_failure(node, now + delay_ms * 1_000);
                self.available_since_cache.clear();
            }
            NodeEvent::Opened { group, .. }
            | NodeEvent::Appended { group, .. }
            | NodeEvent::Voters { group, .. }
            | NodeEvent::Faulty { group, .. } => {
                if self.membership.raft_groups.contains(group) {
                    self.check_waits(now, anomalies);
                    self.available_since_cache.clear();
                }
                self.membership.handle_node_event(now, node, incarnation, node_event);
            }
            _ => {}
        }
    }

    /// Reports each partition that has no connected majority without `node`.
    fn check_stop(&self, node: u32, anomalies: &mut Vec<Anomaly>) {
        for partition in (0..).take(self.membership.raft_groups.len()) {
            let Some((sets, mut locations)) = self.membership.partition_voters(partition) else { continue };
            let votes = locations.extract_if(.., |location| location.node == node).count() > 0;
            if votes && self.reachability.majority_connected_since(&sets, &locations).is_none() {
                let text = format!("node {node} was called safe to stop, but the other voters have no quorum");
                anomalies.push(anomaly("unsafe stop approved", partition, text));
            }
        }
    }

    /// Records an election, and reports frequent ones that no fault explains.
    fn record_election(&mut self, now: u64, group: u64, anomalies: &mut Vec<Anomaly>) {
        let fault_free_since = self.reachability.fault_free_since();
        let elections = self.elections.entry(group).or_default();
        elections.push_back(now);
        if elections.len() > ELECTION_CHURN_THRESHOLD {
            elections.pop_front();
        }

        let first = elections.front().copied().unwrap_or(now);
        if elections.len() == ELECTION_CHURN_THRESHOLD
            && now - first <= ELECTION_CHURN_WINDOW_US
            && fault_free_since.is_some_and(|fault_free_since| fault_free_since + POST_FAULT_GRACE_US <= first)
        {
            let text = format!(
                "Raft group {group} had {ELECTION_CHURN_THRESHOLD} elections within {} while no fault was active",
                format_seconds(now - first)
            );
            anomalies.push(anomaly("leaders restless", raft_group_as_partition(group), text));
            elections.clear();
        }
    }

    /// Records the outcome of a send, and reports it if it is late or an unexplained failure.
    fn record_send_outcome(
        &mut self,
        now: u64,
        key: (u32, Partition),
        value: Value,
        is_acked: bool,
        anomalies: &mut Vec<Anomaly>,
    ) {
        self.check_producer(now, key, anomalies);

        let Some(producer) = self.producers.get_mut(&key) else { return };
        let Some(sent_at) = producer.pending.remove(&value) else { return };
        let from = sent_at.max(producer.last_ack_at);

        if is_acked {
            producer.last_ack_at = now;
        } else {
            let oldest = if now - producer.last_failure.0 <= SAME_BATCH_WINDOW_US {
                producer.last_failure.1.min(sent_at)
            } else {
                sent_at
            };
            producer.last_failure = (now, oldest);
        }

        let oldest = producer.last_failure.1;
        let (process, partition) = key;
        let timeout = self.timeouts.get(&process).copied().unwrap_or(u64::MAX);
        anomalies.extend(delivery_timeout_anomaly(now - sent_at, timeout, process, partition));

        if is_acked && self.is_starved(partition, from, now) {
            let text = format!(
                "process {process} waited {} for an acknowledgement while other producers received theirs",
                format_seconds(now - from)
            );
            anomalies.push(anomaly("left behind", partition, text));
        }

        let elected_at = self
            .membership
            .raft_groups
            .get(partition as usize)
            .and_then(|group| self.elections.get(group)?.back().copied());
        let stable_since =
            (self.reachability.last_fault_at() + POST_FAULT_GRACE_US).max(elected_at.unwrap_or(0) + ELECTION_GRACE_US);
        if !is_acked
            && self.reachability.commit_us == 0
            && stable_since <= oldest
            && self.available_since(key).is_some()
        {
            let text = format!(
                "process {process}: a send failed after {} while no fault was active",
                format_seconds(now - sent_at)
            );
            anomalies.push(anomaly("failed for nothing", partition, text));
        }
    }

    /// Whether a producer that waited from `from` to `now` was starved: no fault was active, and other producers'
    /// records were acknowledged in each quarter of the wait's last [`STARVATION_MAX_US`].
    fn is_starved(&self, partition: Partition, from: u64, now: u64) -> bool {
        let acked = self.acked.get(&partition).map_or(&[][..], Vec::as_slice);
        let count = |quarters| acked.partition_point(|(_, at)| *at < now - quarters * STARVATION_MAX_US / 4);
        now - from > STARVATION_MAX_US
            && self
                .reachability
                .fault_free_since()
                .is_some_and(|fault_free_since| fault_free_since + POST_FAULT_GRACE_US <= from)
            && (0..4).all(|quarter| count(quarter) > count(quarter + 1))
    }

    /// Records that a reader received records up to offset `last_offset`.
    fn record_delivery(&mut self, now: u64, key: (u32, Partition), last_offset: u64, anomalies: &mut Vec<Anomaly>) {
        self.check_reader(now, key, anomalies);
        if let Some(reader) = self.readers.get_mut(&key) {
            // Records may be redelivered to a consumer group, so its position only increases.
            let next = if is_consumer_group_process(key.0) {
                reader.next_offset.max(Some(last_offset + 1))
            } else {
                Some(last_offset + 1)
            };
            *reader = ReaderState { next_offset: next, last_delivery_at: now };
        }
    }

    /// Reports all producers and readers that have waited too long by `now`.
    fn check_waits(&mut self, now: u64, anomalies: &mut Vec<Anomaly>) {
        for key in self.producers.keys().copied().collect::<Vec<_>>() {
            self.check_producer(now, key, anomalies);
        }
        self.check_readers(now, anomalies);
    }

    fn check_readers(&mut self, now: u64, anomalies: &mut Vec<Anomaly>) {
        for key in self.readers.keys().copied().collect::<Vec<_>>() {
            self.check_reader(now, key, anomalies);
        }
    }

    fn check_producer(&mut self, now: u64, key: (u32, Partition), anomalies: &mut Vec<Anomaly>) {
        let (process, partition) = key;
        let Some(producer) = self.producers.get(&key) else { return };
        let Some(sent_at) = producer.pending.values().next().copied() else { return };
        let pending_count = producer.pending.len();
        let from = sent_at.max(producer.last_ack_at);

        if now - from <= WRITE_GAP_MAX_US {
            return;
        }

        let timeout = self.timeouts.get(&process).copied().unwrap_or(u64::MAX);
        let late = delivery_timeout_anomaly(now - sent_at, timeout, process, partition);
        let gap = self
            .available_since(key)
            .map(|since| now.saturating_sub(since.max(from)))
            .filter(|gap| *gap > WRITE_GAP_MAX_US + SLOW_COMMITS_PER_WAIT * self.reachability.commit_us);
        let gap = gap.map(|gap| {
            let text = format!(
                "process {process}: {pending_count} records waited {} for an acknowledgement",
                format_seconds(gap)
            );
            anomaly("write gap", partition, text)
        });

        if late.is_none() && gap.is_none() {
            return;
        }

        anomalies.extend(late.into_iter().chain(gap));
        // Restart the wait, so that it is reported once.
        if let Some(producer) = self.producers.get_mut(&key) {
            producer.last_ack_at = now;
        }
    }

    fn check_reader(&mut self, now: u64, key: (u32, Partition), anomalies: &mut Vec<Anomaly>) {
        let (process, partition) = key;
        let Some(ReaderState { next_offset, last_delivery_at }) = self.readers.get(&key) else { return };

        let wait_max = if is_consumer_group_process(process) { GROUP_READ_WAIT_MAX_US } else { READ_WAIT_MAX_US };
        let wait_max = wait_max
            + SLOW_COMMITS_PER_WAIT * self.reachability.commit_us
            + self.timeouts.get(&process).copied().unwrap_or(0);
        if now - last_delivery_at <= wait_max {
            return;
        }

        let next_offset = *next_offset;
        let last_delivery_at = *last_delivery_at;
        let Some(since) = self.available_since(key) else { return };

        let acked = self.acked.get(&partition).map_or(&[][..], Vec::as_slice);
        let first = match next_offset {
            Some(next_offset) => acked.partition_point(|(offset, _)| *offset < next_offset),
            // The reader's start offset is unknown: it may lie past everything that was acknowledged by then.
            None => acked.partition_point(|(_, at)| *at < since.max(last_delivery_at) + wait_max),
        };
        let Some((offset, at)) = acked.get(first) else { return };

        let waited = now.saturating_sub(since.max(last_delivery_at).max(*at));
        if waited <= wait_max {
            return;
        }

        let subject = if is_consumer_group_process(process) {
            format!("consumer group {}", u32::MAX - process)
        } else {
            format!("process {process}")
        };
        let text =
            format!("{subject} had not received offset {offset} {} after its acknowledgement", format_seconds(waited));
        anomalies.push(anomaly("read late", partition, text));
        if let Some(reader) = self.readers.get_mut(&key) {
            reader.last_delivery_at = now;
        }
    }

    /// Returns since when a process has been able to progress in a partition.
    fn available_since(&mut self, key: (u32, Partition)) -> Option<u64> {
        if let Some(cached) = self.available_since_cache.get(&key) {
            return *cached;
        }

        let (process, partition) = key;
        let since = match is_consumer_group_process(process) {
            // A consumer group depends on many members and on a coordinator elsewhere, so it must progress only while
            // there is no fault.
            true => self.reachability.fault_free_since(),
            false => self.reachability.client_connected_since(process).and_then(|connected_at| {
                let (sets, locations) = self
                    .membership
                    .partition_voters(partition)
                    .unwrap_or_else(|| self.reachability.all_nodes_as_voters());
                Some(
                    connected_at
                        .max(self.reachability.sped_up_at)
                        .max(self.reachability.majority_connected_since(&sets, &locations)?),
                )
            }),
        };

        self.available_since_cache.insert(key, since);
        since
    }
}

/// Returns an anomaly if a record's `age` exceeds its producer's delivery `timeout` by more than
/// `DELIVERY_TIMEOUT_GRACE_US`.
fn delivery_timeout_anomaly(age: u64, timeout: u64, process: u32, partition: Partition) -> Option<Anomaly> {
    let is_late = age > timeout.saturating_add(DELIVERY_TIMEOUT_GRACE_US);
    let text = || {
        format!(
            "process {process}: a send with a timeout of {} had no outcome for {}",
            format_seconds(timeout),
            format_seconds(age)
        )
    };
    is_late.then(|| anomaly("outcome late", partition, text()))
}

fn format_seconds(us: u64) -> String {
    format!("{}.{} s", us / 1_000_000, us / 100_000 % 10)
}

/// Health and reachability of nodes and clients, with the time since which each has been healthy.
#[derive(Default)]
struct Reachability {
    started_at: Option<u64>,
    /// All nodes that were ever healthy, except those that were retired.
    known_nodes: BTreeSet<u32>,
    healthy_since: BTreeMap<u32, u64>,
    cut_links: BTreeSet<(u32, u32)>,
    unreachable_nodes: BTreeSet<u32>,
    isolated_clients: BTreeSet<u32>,
    /// Times at which the link from one node to another was restored.
    link_restored_at: BTreeMap<(u32, u32), u64>,
    node_reachable_at: BTreeMap<u32, u64>,
    client_reconnected_at: BTreeMap<u32, u64>,
    /// Per node, the time by which all its failed replicas are due to be reopened. It may be in the future.
    replicas_reopened_at: BTreeMap<u32, u64>,
    changed_at: u64,
    /// The time that a commit may take while disks or links are slow; else 0.
    commit_us: u64,
    /// When that time last became shorter, plus the time of the commit that was then running.
    sped_up_at: u64,
}

impl Reachability {
    fn update(&mut self, now: u64, sets: [&BTreeSet<u32>; 3], cut_links: &BTreeSet<(u32, u32)>) {
        let [healthy, unreachable_nodes, isolated_clients] = sets;
        self.started_at.get_or_insert(now);
        self.changed_at = now;

        self.known_nodes.extend(healthy);
        self.healthy_since.retain(|node, _| healthy.contains(node));
        for node in healthy {
            self.healthy_since.entry(*node).or_insert(now);
        }

        self.link_restored_at.extend(self.cut_links.difference(cut_links).map(|link| (*link, now)));
        self.node_reachable_at.extend(self.unreachable_nodes.difference(unreachable_nodes).map(|node| (*node, now)));
        self.client_reconnected_at
            .extend(self.isolated_clients.difference(isolated_clients).map(|process| (*process, now)));
        (self.cut_links, self.unreachable_nodes, self.isolated_clients) =
            (cut_links.clone(), unreachable_nodes.clone(), isolated_clients.clone());
    }

    fn set_commit_time(&mut self, now: u64, commit_us: u64) {
        if commit_us < self.commit_us {
            self.sped_up_at = now + self.commit_us;
        }
        (self.commit_us, self.changed_at) = (commit_us, now.max(self.sped_up_at));
    }

    /// Counts a node as impaired until its failed replica is due to be reopened, however long the back-off is.
    fn record_replica_failure(&mut self, node: u32, reopen_at: u64) {
        let reopened_at = self.replicas_reopened_at.entry(node).or_default();
        *reopened_at = reopen_at.max(*reopened_at);
    }

    /// Returns when a fault last began or ended, or when the last back-off of a failed replica will end.
    fn last_fault_at(&self) -> u64 {
        self.replicas_reopened_at.values().copied().fold(self.changed_at, u64::max)
    }

    /// Returns since when no fault has been active.
    fn fault_free_since(&self) -> Option<u64> {
        let is_connected =
            self.cut_links.is_empty() && self.unreachable_nodes.is_empty() && self.isolated_clients.is_empty();
        (is_connected && self.commit_us == 0 && self.healthy_since.len() == self.known_nodes.len())
            .then(|| self.last_fault_at())
    }

    /// Returns since when a client has been able to reach nodes.
    fn client_connected_since(&self, process: u32) -> Option<u64> {
        let reconnected_at = self.client_reconnected_at.get(&process).copied().or(self.started_at);
        reconnected_at.filter(|_| !self.isolated_clients.contains(&process))
    }

    /// Returns since when a node has been healthy and reachable by clients.
    fn node_available_since(&self, node: u32) -> Option<u64> {
        let healthy = self.healthy_since.get(&node).copied().filter(|_| !self.unreachable_nodes.contains(&node))?;
        let recoveries = [&self.node_reachable_at, &self.replicas_reopened_at];
        Some(recoveries.iter().filter_map(|times| times.get(&node).copied()).fold(healthy, u64::max))
    }

    /// Returns since when two nodes have been connected both ways.
    fn nodes_connected_since(&self, a: u32, b: u32) -> Option<u64> {
        let link =
            |link| (!self.cut_links.contains(&link)).then(|| self.link_restored_at.get(&link).copied().unwrap_or(0));
        Some(link((a, b))?.max(link((b, a))?))
    }

    /// Returns voter sets that require all nodes, for when no voters were reported.
    fn all_nodes_as_voters(&self) -> (Vec<BTreeSet<u64>>, Vec<ReplicaLocation>) {
        let location = |node: &u32| ReplicaLocation { replica: u64::from(*node), node: *node, since: 0 };
        (
            self.known_nodes.iter().map(|node| [u64::from(*node)].into()).collect(),
            self.known_nodes.iter().map(location).collect(),
        )
    }

    /// Returns the earliest time since which a majority of each set has been up and connected.
    fn majority_connected_since(&self, sets: &[BTreeSet<u64>], locations: &[ReplicaLocation]) -> Option<u64> {
        let up = locations
            .iter()
            .filter_map(|location| Some((location, self.node_available_since(location.node)?.max(location.since))));
        let up: Vec<_> = up.take(8).collect();

        let since = |subset: u32| {
            let subset: Vec<_> =
                up.iter().enumerate().filter(|(n, _)| subset >> n & 1 == 1).map(|(_, candidate)| *candidate).collect();
            let is_in_subset = |replica: &&u64| subset.iter().any(|(location, _)| location.replica == **replica);
            if !sets.iter().all(|set| 2 * set.iter().filter(is_in_subset).count() > set.len()) {
                return None;
            }

            let mut since = subset.iter().map(|(_, since)| *since).max()?;
            for (n, (a, _)) in subset.iter().enumerate() {
                for (b, _) in &subset[..n] {
                    since = since.max(self.nodes_connected_since(a.node, b.node)?);
                }
            }
            Some(since)
        };

        (1..1u32 << up.len()).filter_map(since).min()
    }
}

/// An open replica, with its node and the time since which it counts towards a majority.
#[derive(Clone, Copy)]
struct ReplicaLocation {
    replica: u64,
    node: u32,
    since: u64,
}

/// The voters of each partition, and their nodes.
#[derive(Default)]
struct Membership {
    raft_groups: Vec<u64>,
    /// Per Raft group, the log index and voter sets (two during a membership change) of the newest membership entry.
    voters: BTreeMap<u64, (u64, Vec<BTreeSet<u64>>)>,
    open_replicas: BTreeMap<(u64, u64), (ReplicaLocation, u64)>,
    /// Per node, the latest incarnation that opened a replica.
    incarnations: BTreeMap<u32, u64>,
}

impl Membership {
    fn handle_node_event(&mut self, now: u64, node: u32, incarnation: u64, node_event: &NodeEvent) {
        match node_event {
            NodeEvent::Opened { group, replica, .. } => {
                self.incarnations.insert(node, incarnation);
                self.open_replicas
                    .insert((*group, *replica), (ReplicaLocation { replica: *replica, node, since: now }, incarnation));
            }
            NodeEvent::Faulty { group, replica, .. } => drop(self.open_replicas.remove(&(*group, *replica))),
            // A joint membership needs both majorities from when it is appended. The next committed one replaces it.
            NodeEvent::Appended { group, index, sets, .. } if sets.contains(' ') => {
                if let Some((_, voters)) = self.voters.get_mut(group).filter(|(newest, _)| newest < index) {
                    *voters = NodeEvent::parse_voter_sets(sets);
                }
            }
            NodeEvent::Voters { group, index, sets }
                if self.voters.get(group).is_none_or(|(newest, _)| newest < index) =>
            {
                let previous = self.voters.insert(*group, (*index, NodeEvent::parse_voter_sets(sets)));

                // A learner was open earlier, but counts towards a majority only from now on.
                let previous = previous.map(|(_, sets)| sets).unwrap_or_default();
                for (_, (location, _)) in self.open_replicas.range_mut((*group, 0)..=(*group, u64::MAX)) {
                    if previous.iter().any(|set| !set.contains(&location.replica)) {
                        location.since = now;
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns the voter sets of a partition, and those of its voters that are open.
    fn partition_voters(&self, partition: Partition) -> Option<(Vec<BTreeSet<u64>>, Vec<ReplicaLocation>)> {
        let group = self.raft_groups.get(partition as usize)?;
        let (_, sets) = self.voters.get(group)?;
        let voters: BTreeSet<u64> = sets.iter().flatten().copied().collect();
        let open = voters.iter().filter_map(|replica| self.open_replicas.get(&(*group, *replica)));
        let open = open.filter(|(location, incarnation)| self.incarnations.get(&location.node) == Some(incarnation));
        Some((sets.clone(), open.map(|(location, _)| *location).collect()))
    }
}

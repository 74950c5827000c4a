//! The task that feeds the [model of health](highwater_broker::health) with what only this node can measure: the lag of
//! its followers, its own disk, its reach, and the progress of its start.

use super::problems::{self, BrokenLinks};
use crate::{
    replicas::HostedReplica,
    startup::Startup,
    sweep::{self, Sweep},
};
use highwater_broker::{
    controller::machine::{GroupPurpose, Placement, ReplicaState},
    health::{FollowerProgress, LagTracker},
    peer::watermarks,
    runtime::Phase,
};
use highwater_protocol::{
    api::{HEALTH_REPORTS_SINCE, NodeState},
    clock, limits,
    types::{NodeId, TopicPartition},
};
use highwater_raft::{
    BootId, GroupId,
    transport::{
        delays::Delays,
        detector::{PeerLiveness, State, Suspicion},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a peer must be unreachable, or this node without a majority, before that has consequences here. A busy
/// node is often suspected for less.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
/// Time for which an unreachable peer stays among Kafka's brokers. It covers an election and librdkafka's longest
/// reconnect backoff of 10 s, after which that client looks for a new coordinator.
const BROKER_SESSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Lag behind the leaders of an older release at which a starting node counts as caught up.
const CATCH_UP_LAG_MAX: Duration = Duration::from_millis(500);
/// Time after its start in which a node may win an election without having heard from the previous leader.
const UNINFORMED_TIME: Duration = Duration::from_secs(5);

/// The monitor, with the components that it reads.
pub(crate) struct HealthMonitor(pub(crate) Startup);

/// What the monitor remembers between polls.
#[derive(Default)]
struct History {
    started_at: Option<Instant>,
    boots: BTreeMap<NodeId, BootId>,
    unreachable_since: BTreeMap<NodeId, Instant>,
    minority_since: Option<Instant>,
    broken_links: BrokenLinks,
    has_slow_disk: bool,
    /// The newest Raft group that the metadata has had.
    newest_group: Option<GroupId>,
    /// The tracker of each Raft group that this node leads, with its term.
    trackers: BTreeMap<GroupId, (u64, LagTracker)>,
    /// The Raft groups whose verdict may change even while their replica is unloaded.
    undecided: BTreeSet<GroupId>,
    sweep: Sweep,
    /// Peers, each with the index of a local Kafka listener that it lacks.
    missing_listeners: BTreeSet<(NodeId, usize)>,
}

impl HealthMonitor {
    /// Runs for as long as the node does.
    pub(crate) async fn run(self) {
        tokio::join!(self.poll(), self.watch_start());
    }

    async fn poll(&self) {
        let mut liveness = self.0.host.liveness();
        let mut history = History::default();
        loop {
            let now = clock::now();
            let peers = self.0.manager.liveness_snapshot();
            let peers_changed = self.check_peers(now, &peers, &mut history);
            let state_changed = self.check_this_node(now, &peers, &mut history);
            let lag_changed = self.check_followers(now, &mut history);
            let problems_changed = self.check_problems(now, &peers, &mut history);
            self.check_kafka_listeners(&mut history);
            if problems_changed || peers_changed || state_changed || lag_changed {
                self.0.controller.leaders().notify_subscribers();
            }

            let next_poll = self.0.controller.background().tick_after(POLL_INTERVAL);
            if let Ok(Err(_)) = tokio::time::timeout_at(next_poll, liveness.changed()).await {
                return;
            }
        }
    }

    /// Records stalled and restarted peers. Returns whether a peer has restarted or returned, and so needs this node's
    /// gossip.
    fn check_peers(&self, now: Instant, peers: &BTreeMap<NodeId, PeerLiveness>, history: &mut History) -> bool {
        let reports = self.0.controller.replica_health();
        let mut any_returned = false;
        for (node, peer) in peers {
            let is_stalled = peer.state == State::Suspected(Suspicion::Disk);
            reports.set_fault(*node, is_stalled.then_some(NodeState::DiskStalled));

            if let Some(boot) = peer.boot
                && history.boots.insert(*node, boot).is_some_and(|previous| previous != boot)
            {
                reports.set_started(*node, false);
                any_returned = true;
            }

            if peer.state == State::Alive {
                any_returned |= history.unreachable_since.remove(node).is_some();
            } else {
                history.unreachable_since.entry(*node).or_insert(now);
                reports.forget_node_problems(*node);
            }
        }

        let expired = history.unreachable_since.iter().filter(|(_, since)| now >= **since + BROKER_SESSION_TIMEOUT);
        reports.set_expired_sessions(expired.map(|(node, _)| *node).collect());
        any_returned
    }

    /// Records the problems that this node reports. Returns whether they have changed.
    fn check_problems(&self, now: Instant, peers: &BTreeMap<NodeId, PeerLiveness>, history: &mut History) -> bool {
        let (this_node, host) = (self.0.controller.node(), &self.0.host);
        let reports = self.0.controller.replica_health();
        let nodes = peers.keys().copied().chain([this_node]);
        reports.set_slow_disks(nodes.filter(|node| host.delays().has_slow_disk((*node).into())).collect());

        let slow_disk = problems::slow_disk(this_node, host, &self.0.directory);
        match (std::mem::replace(&mut history.has_slow_disk, slow_disk.is_some()), &slow_disk) {
            (false, Some(problem)) => tracing::warn!("{}", problem.message),
            (true, None) => tracing::info!("disk is no longer slow"),
            _ => {}
        }

        let mut problems =
            history.broken_links.update(now, this_node, peers, &host.rpc().network().connection_problems());
        problems.extend(slow_disk);
        problems.extend(problems::expired_certificate(this_node, &self.0.gateway));
        problems.extend(peers.keys().filter_map(|peer| problems::slow_link(this_node, *peer, host)));
        problems.extend(problems::failing_work(this_node, self.0.controller.background()));
        problems.extend(problems::unreported_failures(this_node, &self.0.gateway));
        reports.set_node_problems(this_node, problems)
    }

    /// Records whether this node can serve. Returns whether that has changed.
    fn check_this_node(&self, now: Instant, peers: &BTreeMap<NodeId, PeerLiveness>, history: &mut History) -> bool {
        let this_node = self.0.controller.node();
        let metadata = self.0.controller.metadata();
        let is_heard = |node: &NodeId| {
            let state = peers.get(node).map(|peer| peer.state);
            *node == this_node || !matches!(state, None | Some(State::Unknown | State::Suspected(Suspicion::Silent)))
        };
        let members = || metadata.nodes.keys().filter(|node| !metadata.is_lost(**node));
        let heard = members().filter(|node| is_heard(node)).count();
        // Of two equal halves, the one with the controller's leader serves.
        let is_minority = match (2 * heard).cmp(&members().count()) {
            std::cmp::Ordering::Less => true,
            std::cmp::Ordering::Equal => heard > 0 && !self.0.controller.leader().is_some_and(|node| is_heard(&node)),
            std::cmp::Ordering::Greater => false,
        };
        // Quorums decide: with uneven racks, a minority of the nodes can have a majority of every Raft group.
        let has_quorum =
            |placement: &Placement| placement.nodes().into_iter().filter(is_heard).count() >= placement.quorum();
        let is_isolated = match metadata.groups.get(&GroupId(limits::CONTROLLER_GROUP)) {
            Some(controller) if heard < members().count() => {
                let mut hosted = metadata.hosted_by(this_node).map(|(_, placement, _)| placement);
                !has_quorum(controller) && (is_minority || !hosted.any(has_quorum))
            }
            _ => is_minority,
        };
        history.minority_since = is_isolated.then(|| history.minority_since.unwrap_or(now));

        let fault = if self.0.directory.write_age() > super::disk_monitor::hung_after(&self.0.config) {
            Some(NodeState::DiskStalled)
        } else {
            history.minority_since.filter(|since| now >= *since + OUTAGE_MIN).map(|_| NodeState::Isolated)
        };

        let previous = self.0.controller.replica_health().set_fault(this_node, fault);
        // The disk monitor logs a stalled disk.
        match (previous, fault) {
            _ if previous == fault => {}
            (_, Some(NodeState::Isolated)) => tracing::warn!(
                reachable = heard,
                nodes = metadata.nodes.len(),
                "cannot reach a majority of the nodes; sending clients to other nodes"
            ),
            (Some(NodeState::Isolated), None) => tracing::info!("a majority of the nodes is reachable again"),
            _ => {}
        }
        previous != fault
    }

    /// Updates the lagging followers of the Raft groups that this node leads. Returns whether any joined or left them.
    fn check_followers(&self, now: Instant, history: &mut History) -> bool {
        let reports = self.0.controller.replica_health();
        let is_down = |node| history.unreachable_since.get(&node).is_some_and(|since| now >= *since + OUTAGE_MIN);
        let has_just_started = now < *history.started_at.get_or_insert(now) + UNINFORMED_TIME;
        let mut changed = false;

        // A verdict that says "in sync" must never wait for the sweep: an operator may stop another node because of it.
        let mut urgent = self.0.host.take_unloaded_groups();
        urgent.append(&mut history.undecided);
        for (group, hosted) in self.0.manager.sweep(&mut history.sweep, urgent, HostedReplica::is_leading) {
            let previous_tracker = history.trackers.remove(&group);
            let Some((term, followers)) = follower_progress(&hosted, self.0.host.delays(), is_down) else {
                continue;
            };
            // A leader that is cut off may learn of its successor by gossip before it does by Raft.
            let is_replaced = self.0.controller.leaders().get(group).is_some_and(|leader| leader.epoch > term);
            let Some(last) = hosted.raft.log().last().filter(|_| !is_replaced) else { continue };

            let mut tracker = match previous_tracker {
                Some((tracked_term, tracker)) if tracked_term == term => tracker,
                _ => LagTracker::new(now, last.index, &reports.lagging_followers(group)),
            };
            // Only leaders report lag, so a node that has just started may lack the verdict of an earlier term.
            if term > 1 && has_just_started {
                tracker.mark_stragglers(now, &followers);
            }
            tracker.record_commit(now, hosted.raft.log().applied().map_or(0, |applied| applied.index));
            changed |= reports.set_lagging_followers(group, tracker.update(now, last.index, &followers));
            history.undecided.extend(tracker.is_undecided(last.index, &followers).then_some(group));
            history.trackers.insert(group, (term, tracker));
        }

        if !history.sweep.is_complete() {
            return changed;
        }
        history.trackers.retain(|group, _| self.0.manager.is_hosted(*group));

        // A node that is starting hears of Raft groups before its metadata has them.
        if reports.has_started(self.0.controller.node()) {
            let metadata = self.0.controller.metadata();
            reports.retain_lagging_followers(|group| metadata.groups.contains_key(&group));
            history.newest_group = history.newest_group.max(metadata.groups.keys().max().copied());
            let is_newer = |group| Some(group) > history.newest_group;
            self.0.controller.leaders().retain(|group| metadata.groups.contains_key(&group) || is_newer(group));
        }
        changed
    }

    /// Warns once of each peer that has no counterpart to a Kafka listener of this node.
    fn check_kafka_listeners(&self, history: &mut History) {
        let reports = self.0.controller.replica_health();
        let this_node = self.0.controller.node();
        let metadata = self.0.controller.metadata();

        for (index, listener) in reports.kafka_listener_names_of(this_node).into_iter().enumerate() {
            for peer in metadata.nodes.keys().filter(|node| reports.has_started(**node)) {
                if reports.kafka_address_for(*peer, this_node, index).is_some() {
                    history.missing_listeners.remove(&(*peer, index));
                } else if history.missing_listeners.insert((*peer, index)) {
                    tracing::warn!(
                        peer = peer.0,
                        listener,
                        "peer has no Kafka listener of this name, so clients of this listener cannot use the \
                         partitions that the peer leads; configure the same listener names on all nodes"
                    );
                }
            }
        }
    }

    /// Marks this node as started once it can take the place of another.
    async fn watch_start(&self) {
        let reports = self.0.controller.replica_health();
        let this_node = self.0.controller.node();
        self.0.phases.wait_for(Phase::Serving).await;

        while !reports.has_started(this_node) {
            if self.has_opened_replicas() && self.keeps_up_with_older_leaders().await {
                reports.set_started(this_node, true);
                self.0.controller.leaders().notify_subscribers();
            } else {
                tokio::time::sleep(sweep::pause_after(self.0.manager.hosted_count() / 4, POLL_INTERVAL / 5)).await;
            }
        }
    }

    /// Whether each replica of this node is open, or is reported as having a problem.
    fn has_opened_replicas(&self) -> bool {
        let this_node = self.0.controller.node();
        let problems = self.0.controller.replica_health().problems_of(this_node);
        let metadata = self.0.controller.metadata();
        metadata.hosted_by(this_node).all(|(group, _, replica)| {
            self.0.manager.is_hosted(group) || problems.contains_key(&group) || replica.state != ReplicaState::Voter
        })
    }

    /// Compares this node's partitions with those leaders whose release reports no lag. A rolling upgrade depends on
    /// it.
    pub(crate) async fn keeps_up_with_older_leaders(&self) -> bool {
        let reports = self.0.controller.replica_health();
        let this_node = self.0.controller.node();
        let metadata = self.0.controller.metadata();

        for peer in self.0.peer_client.live_peers() {
            match reports.feature_level_of(peer) {
                None => return false,
                Some(level) if level >= HEALTH_REPORTS_SINCE => continue,
                Some(_) => {}
            }

            let led = self.0.controller.leaders().led_by(peer);
            let hosted_here = |(group, _): &(GroupId, u64)| {
                let placement = metadata.groups.get(group)?;
                let GroupPurpose::Partition(partition) = placement.purpose else { return None };
                placement.hosted_by(this_node).map(|_| partition)
            };
            let partitions: Vec<TopicPartition> = led.iter().filter_map(hosted_here).collect();
            let ranges = watermarks::fetch_from_node(peer, &partitions, &*self.0.peer_client).await;

            tokio::time::sleep(CATCH_UP_LAG_MAX).await;
            let is_behind = |(partition, range): &(TopicPartition, watermarks::OffsetRange)| {
                let handle = self.0.partitions.find(*partition);
                handle.is_some_and(|handle| handle.watermarks().high_watermark < range.high_watermark)
            };
            if ranges.iter().any(is_behind) {
                return false;
            }
        }
        true
    }
}

/// Returns the term and the voting followers of a replica, if it leads.
fn follower_progress(
    hosted: &HostedReplica,
    delays: &Delays,
    is_down: impl Fn(NodeId) -> bool,
) -> Option<(u64, Vec<FollowerProgress>)> {
    let role = hosted.raft.role();
    let role = Some(role.borrow()).filter(|role| role.leading)?.clone();
    let progress = hosted.raft.progress()?;

    let mut followers = Vec::<FollowerProgress>::new();
    for (replica, member) in role.members.iter().filter(|(replica, member)| member.voter && **replica != hosted.replica)
    {
        let node = NodeId::from(member.node);
        // While a replacement is swapped in, its node has two voters. The replacement has the higher id.
        followers.retain(|follower| follower.node != node);
        let matched = progress.get(replica).copied().flatten().map(|matched| matched.index);
        let commit_time = delays.commit_time(|other| other == member.node);
        let has_slow_link = delays.has_slow_link_to(member.node);
        followers.push(FollowerProgress { node, matched, is_down: is_down(node), commit_time, has_slow_link });
    }
    Some((role.term, followers))
}

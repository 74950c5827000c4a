//! Injects a scenario's faults into a cluster, one after the other, until the time is up.

mod hold;

use super::{
    cluster::{NodeExit, TargetCluster},
    gaps::WriteGaps,
    load::Load,
    net::{self, CLIENTS_PSEUDO_NODE_ID, LinkRule, LinkRules},
    recovery::{Impact, Recovery},
    scenario::{Capability, Fault, FaultTarget, Scenario, Step},
};
use highwater_checker::history::Outages;
use indicatif::{ProgressBar, ProgressStyle};
use rustix::process::Signal;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::Instant;

/// Interval of progress updates and node checks while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The packet loss up to which nodes count as able to talk.
const WORKING_LOSS_PERCENT_MAX: u32 = 10;
/// The time that is planned for a fault without a duration.
const INSTANT_FAULT_TIME: Duration = Duration::from_secs(1);

/// The leader of each partition that has one.
type Leaders = BTreeMap<u32, u32>;

/// The results of fault injection so far: times, counts and unexpected failures.
pub(super) struct InjectionResults {
    pub(super) gaps: WriteGaps,
    /// Number of injected faults, by kind.
    pub(super) faults: BTreeMap<&'static str, u64>,
    /// Descriptions of problems that the history's checker does not see, such as a node that exited unexpectedly.
    pub(super) failures: Vec<String>,
    pub(super) recoveries: Vec<Recovery>,
}

pub(super) struct FaultInjector<'a> {
    scenario: &'a Scenario,
    target: &'a TargetCluster,
    load: &'a Rc<Load>,
    /// Features that the machine lacks, such as loop devices; faults that need one are skipped.
    unavailable: BTreeSet<Capability>,
    pub(super) results: InjectionResults,
    round: u32,
    /// With `measure_recovery`: the nodes of each partition before the current fault, and that fault's impact.
    replicas: Vec<Vec<u32>>,
    impact: Impact,
    clock_offsets_s: BTreeMap<u32, i64>,
    progress: ProgressBar,
}

impl<'a> FaultInjector<'a> {
    pub(super) fn new(
        scenario: &'a Scenario,
        target: &'a TargetCluster,
        load: &'a Rc<Load>,
        unavailable: BTreeSet<Capability>,
    ) -> Self {
        let style = ProgressStyle::with_template("{spinner} {elapsed} {msg}");
        let progress = ProgressBar::no_length().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        let results = InjectionResults {
            gaps: WriteGaps::new(load.started_at()),
            faults: BTreeMap::new(),
            failures: Vec::new(),
            recoveries: Vec::new(),
        };
        Self {
            scenario,
            target,
            load,
            unavailable,
            results,
            round: 0,
            replicas: Vec::new(),
            impact: Impact::default(),
            clock_offsets_s: BTreeMap::new(),
            progress,
        }
    }

    /// Injects faults until `end`, leaving time to observe the last one's effect. A scenario that measures
    /// recovery injects each fault at least once.
    pub(super) async fn run(&mut self, end: Instant) -> anyhow::Result<()> {
        let is_available =
            |step: &&Step| step.fault.required_capability().is_none_or(|needed| !self.unavailable.contains(&needed));
        let steps: Vec<&Step> = self.scenario.faults.iter().filter(is_available).collect();
        let pause = self.scenario.pause_between_faults();
        let is_measured = self.scenario.measure_recovery;

        self.load.record_healthy_nodes(self.target.node_ids()?);
        for step in steps.iter().cycle() {
            let fits = Instant::now() + pause + pause / 2 + step.fault.duration().unwrap_or(INSTANT_FAULT_TIME) < end;
            let is_required = is_measured && (self.round as usize) < steps.len();
            if !fits && !is_required {
                break;
            }
            self.wait(pause).await?;
            if is_measured {
                self.replicas = self.load.replicas().await?;
            }

            self.results.gaps.record_fault_start(Instant::now());
            // The fault's targets are not known here, so no node counts as healthy meanwhile.
            self.load.record_healthy_nodes([]);
            let (victims, leaders) = self.choose_victims(step.fault.target()).await?;
            self.inject(step, &victims, &leaders).await?;
            // The checker's time limits start after a measured recovery.
            if is_measured && !self.measure_recovery(step, victims).await? {
                self.progress.finish_and_clear();
                return Ok(());
            }
            self.load.record_healthy_nodes(self.target.node_ids()?);
            self.results.gaps.record_fault_end(Instant::now());

            self.round += 1;
        }

        self.wait(end.saturating_duration_since(Instant::now())).await?;
        self.progress.finish_and_clear();
        Ok(())
    }

    /// Waits for `duration`, showing progress and restarting nodes that exited.
    async fn wait(&mut self, duration: Duration) -> anyhow::Result<()> {
        let until = Instant::now() + duration;
        loop {
            let faults: u64 = self.results.faults.values().sum();
            let acked = self.load.acks().len();
            let rate = self.load.rate();
            self.progress.set_message(format!("{acked} acknowledged · {rate}/s · faults: {faults}"));
            self.progress.tick();
            self.restart_exited_nodes()?;

            let remaining = until.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(remaining.min(POLL_INTERVAL)).await;
        }
    }

    /// Restarts the nodes that exited on their own, and records their exits.
    pub(super) fn restart_exited_nodes(&mut self) -> anyhow::Result<()> {
        let TargetCluster::Managed(managed) = self.target else { return Ok(()) };
        managed.restart_exited()?.into_iter().for_each(|exit| self.record_exit(&exit));
        Ok(())
    }

    fn record_exit(&mut self, NodeExit { node, status }: &NodeExit) {
        if let Ok(nodes) = self.target.node_ids() {
            self.load.record_healthy_nodes([]);
            self.load.record_healthy_nodes(nodes);
        }
        self.load.record_outages(stopped_nodes(&[*node]));
        self.load.record_outages(Outages::default());

        self.record_node_fault(*node, &format!("exited on its own ({status}) and was restarted"));
        let text = format!("node {node} exited unexpectedly ({status}): no injected fault explains it");
        // A node may exit the same way repeatedly; that is reported once.
        if !self.results.failures.contains(&text) {
            self.results.failures.push(text);
        }
    }

    async fn choose_victims(&self, who: FaultTarget) -> anyhow::Result<(Vec<u32>, Leaders)> {
        let leaders = self.load.leaders().await.unwrap_or_default();
        let nodes = self.target.node_ids()?;
        let nth = nodes.get(self.round as usize % nodes.len().max(1)).copied();
        let chosen = match who {
            FaultTarget::All => nodes,
            FaultTarget::LargestRack => self.scenario.largest_rack(),
            FaultTarget::Any => nth.into_iter().collect(),
            FaultTarget::Leader => {
                leaders.get(&(self.round % self.scenario.partitions)).copied().or(nth).into_iter().collect()
            }
        };
        Ok((chosen, leaders))
    }

    fn count_fault(&mut self, kind: &'static str) {
        *self.results.faults.entry(kind).or_default() += 1;
    }

    fn record_node_fault(&mut self, node: u32, text: &str) {
        self.load.record_fault(format!("node {node} {text}"));
    }

    /// Records that the node stops serving now, to measure write gaps in the partitions that it leads.
    fn record_node_failure(&mut self, node: u32, leaders: &Leaders) {
        let led_partitions = leaders.iter().filter(|(_, leader)| **leader == node).map(|(partition, _)| *partition);
        self.results.gaps.record_node_failure(Instant::now(), led_partitions.collect());
    }

    async fn inject(&mut self, step: &Step, victims: &[u32], leaders: &Leaders) -> anyhow::Result<()> {
        match step.fault {
            Fault::Kill { who, .. } => {
                self.kill(who, victims, leaders).await?;
                self.restart(step, victims).await
            }
            Fault::Pause { .. } => {
                let mut stopped = Vec::new();
                for &node in victims {
                    if self.target.signal(node, Signal::STOP)? {
                        self.record_node_fault(node, "was paused");
                        stopped.push(node);
                    }
                }
                if !stopped.is_empty() {
                    self.count_fault("pause");
                }

                self.hold(step, &stopped, stopped_nodes(&stopped)).await?;
                for node in &stopped {
                    self.target.signal(*node, Signal::CONT)?;
                    self.load.record_fault(format!("node {node} was resumed"));
                }
                Ok(())
            }
            Fault::SlowSync { sync_ms, .. } => {
                let managed = self.target.managed()?;
                for &node in victims {
                    managed.delay_syncs(node, Duration::from_millis(sync_ms));
                    self.record_node_fault(node, &format!("has syncs of {sync_ms} ms"));
                }
                self.count_fault("slow sync");

                self.hold(step, &[], Outages::default()).await?;
                for &node in victims {
                    managed.delay_syncs(node, Duration::ZERO);
                    self.record_node_fault(node, "has fast syncs again");
                }
                Ok(())
            }
            Fault::Isolate { .. }
            | Fault::DropOutbound { .. }
            | Fault::Bridge { .. }
            | Fault::CutClients { .. }
            | Fault::BlockPort { .. }
            | Fault::Narrow { .. }
            | Fault::Unplug { .. }
            | Fault::DegradeNetwork { .. } => self.inject_network_fault(step, victims, leaders).await,
            Fault::Clock { by_s, .. } => {
                let managed = self.target.managed()?;
                for &node in victims {
                    let offset_s = self.clock_offsets_s.entry(node).or_default();
                    *offset_s += by_s;
                    self.load.record_clock_offset(node, *offset_s);
                    managed.set_clock_offset(node, *offset_s)?;
                    self.record_node_fault(node, &format!("had its clock shifted by {by_s:+} s"));
                }
                self.count_fault("clock jump");
                self.hold(step, &[], Outages::default()).await
            }
            Fault::PowerLoss { .. } | Fault::SyncError { .. } | Fault::DiskFull { .. } => {
                self.inject_disk_fault(step, victims, leaders).await
            }
        }
    }

    async fn kill(&mut self, who: FaultTarget, victims: &[u32], leaders: &Leaders) -> anyhow::Result<()> {
        let mut killed = Vec::new();
        for node in victims {
            if self.target.signal(*node, Signal::KILL)? {
                self.record_node_failure(*node, leaders);
                self.record_node_fault(*node, "was killed");
                killed.push(*node);
            }
        }

        let already_exited = self.reap_killed_nodes(victims).await?;
        killed.retain(|node| !already_exited.contains(node));
        if let Some(kind) = kill_label(who, victims, &killed, leaders) {
            self.count_fault(kind);
        }
        Ok(())
    }

    async fn inject_network_fault(&mut self, step: &Step, victims: &[u32], leaders: &Leaders) -> anyhow::Result<()> {
        let managed = self.target.managed()?;
        let all = self.target.node_ids()?;
        let others: Vec<u32> = all.iter().copied().filter(|node| !victims.contains(node)).collect();
        let cut = LinkRule { cut: true, ..LinkRule::default() };
        let with_peers = |rule| net::between(victims, &all, rule);

        let (kind, text, rules, disabled): (_, String, _, &[u32]) = match step.fault {
            Fault::Isolate { .. } => ("alone", "was isolated from its peers".into(), with_peers(cut), victims),
            Fault::Unplug { .. } => ("unplug", "was unplugged".into(), with_peers(cut), victims),
            Fault::DropOutbound { .. } => {
                let text = "can receive from its peers, but not send to them";
                ("mute", text.into(), net::cut_links(victims, &all), victims)
            }
            Fault::Bridge { .. } => {
                let (left, right) = others.split_at(others.len() / 2);
                let text = "is the only bridge between two halves of the cluster";
                ("middle", text.into(), net::between(left, right, cut), left)
            }
            Fault::CutClients { .. } => {
                let rules = net::between(&[CLIENTS_PSEUDO_NODE_ID], victims, cut);
                // The node keeps its leaderships, so no majority helps the clients.
                ("cut clients", "was cut off from clients".into(), rules, &all)
            }
            Fault::BlockPort { port, .. } => {
                let rules = with_peers(LinkRule { blocked_port: Some(port), ..LinkRule::default() });
                ("blocked port", format!("has a blocked {port} port"), rules, victims)
            }
            Fault::Narrow { kbit, .. } => {
                let rules = with_peers(LinkRule { kbit: Some(kbit), ..LinkRule::default() });
                ("narrow", format!("has links of {kbit} kbit/s"), rules, &[])
            }
            Fault::DegradeNetwork { delay_ms, jitter_ms, loss_percent, duplicate_percent, .. } => {
                let can_delay = !self.unavailable.contains(&Capability::Delay) || managed.net.is_proxied();
                let [delay, jitter] =
                    [delay_ms, jitter_ms].map(|ms| Duration::from_millis(if can_delay { ms } else { 0 }));
                let rule = LinkRule { delay, jitter, loss_percent, duplicate_percent, ..LinkRule::default() };
                let text = format!("has degraded links: {delay:?} delay, {jitter:?} jitter, {loss_percent}% loss");
                ("rough", text, with_peers(rule), if loss_percent > WORKING_LOSS_PERCENT_MAX { victims } else { &[] })
            }
            _ => return Ok(()),
        };

        let cut_links = rules.iter().filter(|(_, rule)| rule.cut).map(|(link, _)| *link);
        let blocked_links = cut_links.filter(|(from, to)| all.contains(from) && all.contains(to)).collect();
        let unplugged = if matches!(step.fault, Fault::Unplug { .. }) { victims } else { &[] };
        for &node in unplugged {
            managed.net.set_interface_up(node, false)?;
            self.record_node_failure(node, leaders);
        }
        managed.net.set_rules(rules)?;
        self.count_fault(kind);
        victims.iter().for_each(|node| self.record_node_fault(*node, &text));

        self.hold(step, disabled, Outages { blocked_links, ..Outages::default() }).await?;
        managed.net.set_rules(LinkRules::new())?;
        for &node in unplugged {
            managed.net.set_interface_up(node, true)?;
        }
        self.load.record_fault("the network was healed".into());
        Ok(())
    }

    async fn inject_disk_fault(&mut self, step: &Step, victims: &[u32], leaders: &Leaders) -> anyhow::Result<()> {
        let managed = self.target.managed()?;
        let disks = managed
            .disks
            .as_ref()
            .ok_or_else(|| anyhow::anyhow!("disk faults require a separate file system for each node"))?;
        match step.fault {
            Fault::PowerLoss { who, .. } => {
                let mut up = Vec::new();
                for node in victims {
                    if managed.is_up(*node)? {
                        up.push(*node);
                    }
                }

                // Freeze first: a sync in progress when the file system shuts down may report success, and no node may
                // act on that.
                for node in &up {
                    managed.freeze(*node).await?;
                }

                // Cut all disks before any kill: from here on nothing is written anywhere.
                victims.iter().try_for_each(|node| disks.cut_power(*node))?;
                for node in victims {
                    let was_up = up.contains(node);
                    if was_up {
                        self.record_node_failure(*node, leaders);
                    }
                    self.record_node_fault(*node, "lost power");
                    // A node that was up may exit because of its disk before it is killed.
                    if let Some(exit) = managed.kill(*node).await?.filter(|_| !was_up) {
                        self.record_exit(&exit);
                    }
                }
                if let Some(kind) = power_loss_label(who, victims, &up) {
                    self.count_fault(kind);
                }

                for node in victims {
                    disks.restore(*node).await?;
                }
                self.restart(step, victims).await
            }
            Fault::SyncError { .. } => {
                for &node in victims {
                    disks.fail_io(node)?;
                    self.count_fault("sync error");
                    self.record_node_fault(node, "has a failed disk: syncs return errors");
                    if !managed.wait_for_exit(node).await? {
                        self.results.failures.push(format!("node {node} did not exit after its disk failed"));
                        managed.kill(node).await?;
                    }
                    disks.restore(node).await?;
                    self.restart(step, &[node]).await?;
                }
                Ok(())
            }
            Fault::DiskFull { .. } => {
                for node in victims {
                    disks.fill(*node)?;
                    self.record_node_fault(*node, "has a full disk");
                }
                self.count_fault("disk full");

                self.hold(step, victims, Outages::default()).await?;
                for node in victims {
                    disks.remove_filler(*node)?;
                    self.load.record_fault(format!("node {node} has free disk space again"));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Reaps killed nodes; returns those that had already exited on their own.
    async fn reap_killed_nodes(&mut self, nodes: &[u32]) -> anyhow::Result<Vec<u32>> {
        let TargetCluster::Managed(managed) = self.target else { return Ok(Vec::new()) };
        let mut already_exited = Vec::new();
        for node in nodes {
            if let Some(exit) = managed.kill(*node).await? {
                self.record_exit(&exit);
                already_exited.push(*node);
            }
        }
        Ok(already_exited)
    }

    /// Restarts the nodes at the end of the step if this run owns them; otherwise waits for their supervisor to do so.
    async fn restart(&mut self, step: &Step, nodes: &[u32]) -> anyhow::Result<()> {
        let TargetCluster::Managed(_) = self.target else { return self.target.wait_for_restart(nodes).await };
        self.hold(step, nodes, stopped_nodes(nodes)).await?;
        self.spawn(nodes)
    }

    fn spawn(&self, nodes: &[u32]) -> anyhow::Result<()> {
        for node in nodes {
            self.target.managed()?.spawn(*node)?;
            self.load.record_fault(format!("node {node} was restarted"));
        }
        Ok(())
    }
}

/// Returns the report's name for a kill, or `None` if no node was killed; it is a "kill of all" only if all nodes were
/// alive.
fn kill_label(who: FaultTarget, victims: &[u32], killed: &[u32], leaders: &Leaders) -> Option<&'static str> {
    let is_leader = |node: &u32| leaders.values().any(|leader| leader == node);
    match killed {
        [] => None,
        _ if who == FaultTarget::All && killed.len() == victims.len() => Some("kill of all"),
        _ if killed.iter().any(is_leader) => Some("kill of a leader"),
        _ => Some("kill"),
    }
}

/// Returns the fault's label in the report: "power loss of all" if it targeted all nodes and all were up, otherwise
/// "power loss"; `None` if no target was up.
fn power_loss_label(who: FaultTarget, victims: &[u32], up: &[u32]) -> Option<&'static str> {
    match up {
        [] => None,
        _ if who == FaultTarget::All && up.len() == victims.len() => Some("power loss of all"),
        _ => Some("power loss"),
    }
}

/// Returns the outages in which exactly these nodes are dead or frozen.
fn stopped_nodes(nodes: &[u32]) -> Outages {
    Outages { stopped: nodes.iter().copied().collect(), ..Outages::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_tool_labels_fault_as_cluster_wide_only_if_it_hit_every_node() {
        let all = [1, 2, 3];
        let leaders = BTreeMap::from([(0, 2), (1, 2)]);
        let kill = |who, killed: &[u32]| kill_label(who, &all, killed, &leaders);
        assert_eq!(
            [&[1, 2, 3][..], &[1, 2], &[1, 3], &[]].map(|killed| kill(FaultTarget::All, killed)),
            [Some("kill of all"), Some("kill of a leader"), Some("kill"), None]
        );
        assert_eq!(kill_label(FaultTarget::Leader, &[2], &[2], &leaders), Some("kill of a leader"));
        assert_eq!(kill_label(FaultTarget::Any, &[1], &[1], &leaders), Some("kill"));

        let power_loss = |up: &[u32]| power_loss_label(FaultTarget::All, &all, up);
        assert_eq!(
            [power_loss(&all), power_loss(&[3]), power_loss(&[])],
            [Some("power loss of all"), Some("power loss"), None]
        );
        assert_eq!(
            (power_loss_label(FaultTarget::Any, &[1], &[1]), power_loss_label(FaultTarget::Any, &[1], &[])),
            (Some("power loss"), None)
        );
    }
}

//! Injects a scenario's faults into a cluster, one after the other, until the time is up.

use super::{
    cluster::{NodeExit, TargetCluster},
    gaps::WriteGaps,
    load::Load,
    net::{self, CLIENTS_PSEUDO_NODE_ID, LinkRule, LinkRules},
    scenario::{Capability, Fault, FaultTarget, Scenario},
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

/// The results of fault injection so far: times, counts and unexpected failures.
pub(super) struct InjectionResults {
    pub(super) gaps: WriteGaps,
    /// Number of injected faults, by kind.
    pub(super) faults: BTreeMap<&'static str, u64>,
    /// Descriptions of problems that the history's checker does not see, such as a node that exited unexpectedly.
    pub(super) failures: Vec<String>,
}

pub(super) struct FaultInjector<'a> {
    scenario: &'a Scenario,
    target: &'a TargetCluster,
    load: &'a Rc<Load>,
    /// Features that the machine lacks, such as loop devices; faults that need one are skipped.
    unavailable: BTreeSet<Capability>,
    pub(super) results: InjectionResults,
    round: u32,
    clock_offsets_s: BTreeMap<u32, i64>,
    progress: ProgressBar,
}

fn secs(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.max(0.0))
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
        let results =
            InjectionResults { gaps: WriteGaps::new(load.started_at()), faults: BTreeMap::new(), failures: Vec::new() };
        Self { scenario, target, load, unavailable, results, round: 0, clock_offsets_s: BTreeMap::new(), progress }
    }

    /// Injects faults until `end`, leaving time to observe the last one's effect.
    pub(super) async fn run(&mut self, end: Instant) -> anyhow::Result<()> {
        let faults: Vec<&Fault> = {
            let is_available =
                |fault: &&Fault| fault.required_capability().is_none_or(|needed| !self.unavailable.contains(&needed));
            self.scenario.faults.iter().filter(is_available).collect()
        };
        let mut schedule = faults.iter().cycle();

        self.load.record_healthy_nodes(self.target.node_ids()?);
        loop {
            let until = Instant::now() + self.scenario.pause_between_faults();
            let fault = schedule
                .next()
                .filter(|fault| until + self.scenario.pause_between_faults() / 2 + fault_duration(fault) < end);
            let Some(fault) = fault else { break };
            self.wait(until - Instant::now()).await?;

            self.results.gaps.record_fault_start(Instant::now());
            // The fault's targets are not known here, so no node counts as healthy meanwhile.
            self.load.record_healthy_nodes([]);
            self.inject(fault).await?;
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
        self.record_stopped_nodes(&[*node]);
        self.record_stopped_nodes(&[]);

        self.record_node_fault(*node, &format!("exited on its own ({status}) and was restarted"));
        let text = format!("node {node} exited unexpectedly ({status}): no injected fault explains it");
        // A node may exit the same way repeatedly; that is reported once.
        if !self.results.failures.contains(&text) {
            self.results.failures.push(text);
        }
    }

    async fn choose_victims(&self, who: FaultTarget) -> anyhow::Result<(Vec<u32>, BTreeMap<u32, u32>)> {
        let leaders = self.load.leaders().await.unwrap_or_default();
        let nodes = self.target.node_ids()?;
        let nth = nodes.get(self.round as usize % nodes.len().max(1)).copied();
        let chosen = match who {
            FaultTarget::All => nodes,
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

    /// Records that exactly these nodes are dead or frozen, and that no link is blocked.
    fn record_stopped_nodes(&self, nodes: &[u32]) {
        self.load.record_outages(Outages { stopped: nodes.iter().copied().collect(), ..Outages::default() });
    }

    /// Replaces the network's rules, and records the links that they block.
    fn set_link_rules(&self, rules: LinkRules) -> anyhow::Result<()> {
        let blocked_links = rules.iter().filter(|(_, rule)| rule.cut).map(|(link, _)| *link).collect();
        self.target.managed()?.net.set_rules(rules)?;
        self.load.record_outages(Outages { blocked_links, ..Outages::default() });
        Ok(())
    }

    /// Records that the node stops serving now, to measure write gaps in the partitions that it leads.
    fn record_node_failure(&mut self, node: u32, leaders: &BTreeMap<u32, u32>) {
        let led_partitions = leaders.iter().filter(|(_, leader)| **leader == node).map(|(partition, _)| *partition);
        self.results.gaps.record_node_failure(Instant::now(), led_partitions.collect());
    }

    async fn inject(&mut self, fault: &Fault) -> anyhow::Result<()> {
        match *fault {
            Fault::Kill { who, down_s } => {
                let (victims, leaders) = self.choose_victims(who).await?;
                let mut killed = Vec::new();
                for node in &victims {
                    if self.target.signal(*node, Signal::KILL)? {
                        self.record_node_failure(*node, &leaders);
                        self.record_node_fault(*node, "was killed");
                        killed.push(*node);
                    }
                }

                let already_exited = self.reap_killed_nodes(&victims).await?;
                killed.retain(|node| !already_exited.contains(node));
                if let Some(kind) = kill_label(who, &victims, &killed, &leaders) {
                    self.count_fault(kind);
                }

                self.restart(&victims, down_s).await
            }
            Fault::Pause { who, for_s } => {
                let mut stopped = Vec::new();
                for node in self.choose_victims(who).await?.0 {
                    if self.target.signal(node, Signal::STOP)? {
                        self.record_node_fault(node, "was paused");
                        stopped.push(node);
                    }
                }
                if !stopped.is_empty() {
                    self.count_fault("pause");
                }

                self.record_stopped_nodes(&stopped);
                tokio::time::sleep(secs(for_s)).await;
                self.record_stopped_nodes(&[]);
                for node in &stopped {
                    self.target.signal(*node, Signal::CONT)?;
                    self.load.record_fault(format!("node {node} was resumed"));
                }
                Ok(())
            }
            Fault::Isolate { .. }
            | Fault::DropOutbound { .. }
            | Fault::Bridge { .. }
            | Fault::CutClients { .. }
            | Fault::Unplug { .. }
            | Fault::DegradeNetwork { .. } => self.inject_network_fault(fault).await,
            Fault::Clock { who, by_s } => {
                let managed = self.target.managed()?;
                let (victims, _) = self.choose_victims(who).await?;
                for node in victims {
                    let offset_s = self.clock_offsets_s.entry(node).or_default();
                    *offset_s += by_s;
                    self.load.record_clock_offset(node, *offset_s);
                    managed.set_clock_offset(node, *offset_s)?;
                    self.record_node_fault(node, &format!("had its clock shifted by {by_s:+} s"));
                }
                self.count_fault("clock jump");
                Ok(())
            }
            Fault::PowerLoss { .. } | Fault::SyncError { .. } | Fault::DiskFull { .. } => {
                self.inject_disk_fault(fault).await
            }
        }
    }

    async fn inject_network_fault(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let managed = self.target.managed()?;
        let all = self.target.node_ids()?;
        let mut unplugged = Vec::new();

        match *fault {
            Fault::Isolate { who, .. } | Fault::DropOutbound { who, .. } => {
                let both_directions = matches!(fault, Fault::Isolate { .. });
                let (victims, _) = self.choose_victims(who).await?;
                let mut rules = net::cut_links(&victims, &all);
                if both_directions {
                    rules.extend(net::cut_links(&all, &victims));
                }
                self.set_link_rules(rules)?;
                let (kind, text) = if both_directions {
                    ("alone", "was isolated from its peers")
                } else {
                    ("mute", "can receive from its peers, but not send to them")
                };
                self.count_fault(kind);
                victims.iter().for_each(|node| self.record_node_fault(*node, text));
            }
            Fault::Bridge { who, .. } => {
                let (victims, _) = self.choose_victims(who).await?;
                let others: Vec<u32> = all.into_iter().filter(|node| !victims.contains(node)).collect();
                let (left, right) = others.split_at(others.len() / 2);
                self.set_link_rules(
                    net::cut_links(left, right).into_iter().chain(net::cut_links(right, left)).collect(),
                )?;
                self.count_fault("middle");
                victims.iter().for_each(|node| {
                    self.record_node_fault(*node, "is the only bridge between two halves of the cluster")
                });
            }
            Fault::CutClients { who, .. } => {
                let (victims, _) = self.choose_victims(who).await?;
                let inbound = net::cut_links(&[CLIENTS_PSEUDO_NODE_ID], &victims);
                let outbound = net::cut_links(&victims, &[CLIENTS_PSEUDO_NODE_ID]);
                managed.net.set_rules(inbound.into_iter().chain(outbound).collect())?;
                self.count_fault("cut clients");
                victims.iter().for_each(|node| self.record_node_fault(*node, "was cut off from clients"));
            }
            Fault::Unplug { who, .. } => {
                let (victims, leaders) = self.choose_victims(who).await?;
                for node in victims {
                    managed.net.set_interface_up(node, false)?;
                    unplugged.push(node);
                    self.record_node_failure(node, &leaders);
                    self.record_node_fault(node, "was unplugged");
                }
                let links = [net::cut_links(&unplugged, &all), net::cut_links(&all, &unplugged)];
                let blocked_links = links.into_iter().flat_map(LinkRules::into_keys).collect();
                self.load.record_outages(Outages { blocked_links, ..Outages::default() });
                self.count_fault("unplug");
            }
            Fault::DegradeNetwork { delay_ms, jitter_ms, loss_percent, duplicate_percent, .. } => {
                let can_delay = !self.unavailable.contains(&Capability::Delay) || managed.net.is_proxied();
                let ms = |ms: u64| Duration::from_millis(if can_delay { ms } else { 0 });
                let rule = LinkRule {
                    cut: false,
                    delay: ms(delay_ms),
                    jitter: ms(jitter_ms),
                    loss_percent,
                    duplicate_percent,
                };
                managed.net.set_rules(net::cut_links(&all, &all).into_keys().map(|link| (link, rule)).collect())?;
                self.count_fault("rough");
                let delay_text = format!("{} ms delay, {} ms jitter", rule.delay.as_millis(), rule.jitter.as_millis());
                self.load.record_fault(format!("the network was degraded: {delay_text}, {loss_percent}% loss"));
            }
            _ => {}
        }

        self.wait(fault_duration(fault)).await?;
        // Recorded first, because the history must not claim an outage that is over.
        self.load.record_outages(Outages::default());
        managed.net.set_rules(LinkRules::new())?;
        for node in unplugged {
            managed.net.set_interface_up(node, true)?;
        }
        self.load.record_fault("the network was healed".into());
        Ok(())
    }

    async fn inject_disk_fault(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let managed = self.target.managed()?;
        let disks = managed
            .disks
            .as_ref()
            .ok_or_else(|| anyhow::anyhow!("disk faults require a separate file system for each node"))?;
        match *fault {
            Fault::PowerLoss { who, down_s } => {
                let (victims, leaders) = self.choose_victims(who).await?;
                let mut up = Vec::new();
                for node in &victims {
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
                for node in &victims {
                    let was_up = up.contains(node);
                    if was_up {
                        self.record_node_failure(*node, &leaders);
                    }
                    self.record_node_fault(*node, "lost power");
                    // A node that was up may exit because of its disk before it is killed.
                    if let Some(exit) = managed.kill(*node).await?.filter(|_| !was_up) {
                        self.record_exit(&exit);
                    }
                }
                if let Some(kind) = power_loss_label(who, &victims, &up) {
                    self.count_fault(kind);
                }

                for node in &victims {
                    disks.restore(*node).await?;
                }
                self.restart(&victims, down_s).await
            }
            Fault::SyncError { who } => {
                for node in self.choose_victims(who).await?.0 {
                    disks.fail_io(node)?;
                    self.count_fault("sync error");
                    self.record_node_fault(node, "has a failed disk: syncs return errors");
                    if !managed.wait_for_exit(node).await? {
                        self.results.failures.push(format!("node {node} did not exit after its disk failed"));
                        managed.kill(node).await?;
                    }
                    disks.restore(node).await?;
                    self.restart(&[node], 0.0).await?;
                }
                Ok(())
            }
            Fault::DiskFull { who, for_s } => {
                let (victims, _) = self.choose_victims(who).await?;
                for node in &victims {
                    disks.fill(*node)?;
                    self.record_node_fault(*node, "has a full disk");
                }
                self.count_fault("disk full");

                self.wait(secs(for_s)).await?;
                for node in &victims {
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

    /// Restarts the nodes after `down_s` seconds if this run owns them; otherwise waits for their supervisor to restart
    /// them.
    async fn restart(&self, nodes: &[u32], down_s: f64) -> anyhow::Result<()> {
        let TargetCluster::Managed(managed) = self.target else { return self.target.wait_for_restart(nodes).await };
        self.record_stopped_nodes(nodes);
        tokio::time::sleep(secs(down_s)).await;
        self.record_stopped_nodes(&[]);
        for node in nodes {
            managed.spawn(*node)?;
            self.load.record_fault(format!("node {node} was restarted"));
        }
        Ok(())
    }
}

/// Returns the report's name for a kill, or `None` if no node was killed; it is a "kill of all" only if all nodes were
/// alive.
fn kill_label(who: FaultTarget, victims: &[u32], killed: &[u32], leaders: &BTreeMap<u32, u32>) -> Option<&'static str> {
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

/// Returns how long a fault lasts.
fn fault_duration(fault: &Fault) -> Duration {
    secs(match *fault {
        Fault::Kill { down_s, .. } | Fault::PowerLoss { down_s, .. } => down_s,
        Fault::Pause { for_s, .. }
        | Fault::Isolate { for_s, .. }
        | Fault::DropOutbound { for_s, .. }
        | Fault::Bridge { for_s, .. }
        | Fault::CutClients { for_s, .. }
        | Fault::Unplug { for_s, .. }
        | Fault::DegradeNetwork { for_s, .. }
        | Fault::DiskFull { for_s, .. } => for_s,
        Fault::SyncError { .. } | Fault::Clock { .. } => 1.0,
    })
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

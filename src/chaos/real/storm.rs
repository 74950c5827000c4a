//! Injects a scenario's faults into a cluster, one after the other, until the time is up.

use super::{
    cluster::{Ended, Target},
    gaps::Gaps,
    load::Load,
    net::{self, CLIENTS, Rule, Rules},
    scenario::{Ability, Fault, Scenario, Who},
};
use indicatif::{ProgressBar, ProgressStyle};
use rustix::process::Signal;
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::Instant;

/// Interval of progress updates and node checks while waiting.
const LOOK: Duration = Duration::from_millis(100);

/// The results of fault injection so far: times, counts and unexpected failures.
pub(super) struct Done {
    pub(super) gaps: Gaps,
    /// Number of injected faults, by kind.
    pub(super) faults: BTreeMap<&'static str, u64>,
    /// Descriptions of problems that the history's checker does not see, such as a node that exited unexpectedly.
    pub(super) failures: Vec<String>,
}

pub(super) struct Storm<'a> {
    scenario: &'a Scenario,
    target: &'a Target,
    load: &'a Rc<Load>,
    /// Features that the machine lacks, such as loop devices; faults that need one are skipped.
    without: BTreeSet<Ability>,
    pub(super) done: Done,
    round: u32,
    clock_s: BTreeMap<u32, i64>,
    bar: ProgressBar,
}

fn secs(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.max(0.0))
}

impl<'a> Storm<'a> {
    pub(super) fn new(
        scenario: &'a Scenario,
        target: &'a Target,
        load: &'a Rc<Load>,
        without: BTreeSet<Ability>,
    ) -> Self {
        let style = ProgressStyle::with_template("{spinner} {elapsed} {msg}");
        let bar = ProgressBar::no_length().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        let done = Done { gaps: Gaps::new(load.begun()), faults: BTreeMap::new(), failures: Vec::new() };
        Self { scenario, target, load, without, done, round: 0, clock_s: BTreeMap::new(), bar }
    }

    /// Injects faults until `end`, leaving time to observe the last one's effect.
    pub(super) async fn run(&mut self, end: Instant) -> anyhow::Result<()> {
        let faults: Vec<&Fault> = {
            let possible = |fault: &&Fault| fault.needs().is_none_or(|needed| !self.without.contains(&needed));
            self.scenario.faults.iter().filter(possible).collect()
        };
        let mut next = faults.iter().cycle();

        self.load.note_well(self.target.nodes()?);
        loop {
            let until = Instant::now() + self.scenario.pause();
            let fault = next.next().filter(|fault| until + self.scenario.pause() / 2 + takes(fault) < end);
            let Some(fault) = fault else { break };
            self.wait(until - Instant::now()).await?;

            self.done.gaps.fault(Instant::now());
            // The fault's targets are not known here, so no node counts as healthy meanwhile.
            self.load.note_well([]);
            self.apply(fault).await?;
            self.load.note_well(self.target.nodes()?);
            self.done.gaps.healed(Instant::now());

            self.round += 1;
        }

        self.wait(end.saturating_duration_since(Instant::now())).await?;
        self.bar.finish_and_clear();
        Ok(())
    }

    /// Waits for `duration`, showing progress and restarting nodes that exited.
    async fn wait(&mut self, time: Duration) -> anyhow::Result<()> {
        let until = Instant::now() + time;
        loop {
            let faults: u64 = self.done.faults.values().sum();
            let acked = self.load.acks().len();
            let rate = self.load.rate();
            self.bar.set_message(format!("{acked} acknowledged · {rate}/s · faults: {faults}"));
            self.bar.tick();
            self.look()?;

            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            tokio::time::sleep(left.min(LOOK)).await;
        }
    }

    /// Restarts the nodes that exited on their own, and records their exits.
    pub(super) fn look(&mut self) -> anyhow::Result<()> {
        let Target::Own(own) = self.target else { return Ok(()) };
        own.revive()?.into_iter().for_each(|ended| self.ended(&ended));
        Ok(())
    }

    fn ended(&mut self, Ended { node, status, is_explained }: &Ended) {
        if let Ok(nodes) = self.target.nodes() {
            self.load.note_well([]);
            self.load.note_well(nodes);
        }

        self.note(*node, &format!("exited on its own ({status}) and was restarted"));
        let text = format!("node {node} exited unexpectedly ({status}): no injected fault explains it");
        // A node may exit the same way repeatedly; that is reported once.
        if !is_explained && !self.done.failures.contains(&text) {
            self.done.failures.push(text);
        }
    }

    async fn victims(&self, who: Who) -> anyhow::Result<(Vec<u32>, BTreeMap<u32, u32>)> {
        let led = self.load.leaders().await.unwrap_or_default();
        let nodes = self.target.nodes()?;
        let nth = nodes.get(self.round as usize % nodes.len().max(1)).copied();
        let chosen = match who {
            Who::All => nodes,
            Who::Any => nth.into_iter().collect(),
            Who::Leader => led.get(&(self.round % self.scenario.partitions)).copied().or(nth).into_iter().collect(),
        };
        Ok((chosen, led))
    }

    fn count(&mut self, kind: &'static str) {
        *self.done.faults.entry(kind).or_default() += 1;
    }

    fn note(&mut self, node: u32, text: &str) {
        self.load.note_fault(format!("node {node} {text}"));
    }

    /// Records that the node stops serving now, to measure write gaps in the partitions that it leads.
    fn falls(&mut self, node: u32, led: &BTreeMap<u32, u32>) {
        let of_node = led.iter().filter(|(_, leader)| **leader == node).map(|(partition, _)| *partition);
        self.done.gaps.fell(Instant::now(), of_node.collect());
    }

    async fn apply(&mut self, fault: &Fault) -> anyhow::Result<()> {
        match *fault {
            Fault::Kill { who, down_s } => {
                let (victims, led) = self.victims(who).await?;
                let mut killed = Vec::new();
                for node in &victims {
                    if self.target.signal(*node, Signal::KILL)? {
                        self.falls(*node, &led);
                        self.note(*node, "was killed");
                        killed.push(*node);
                    }
                }

                let ended = self.bury(&victims).await?;
                killed.retain(|node| !ended.contains(node));
                if let Some(kind) = kill_of(who, &victims, &killed, &led) {
                    self.count(kind);
                }

                self.again(&victims, down_s).await
            }
            Fault::Pause { who, for_s } => {
                let mut stopped = Vec::new();
                for node in self.victims(who).await?.0 {
                    if self.target.signal(node, Signal::STOP)? {
                        self.note(node, "was paused");
                        stopped.push(node);
                    }
                }
                if !stopped.is_empty() {
                    self.count("pause");
                }

                tokio::time::sleep(secs(for_s)).await;
                for node in &stopped {
                    self.target.signal(*node, Signal::CONT)?;
                    self.load.note_fault(format!("node {node} was resumed"));
                }
                Ok(())
            }
            Fault::Alone { .. }
            | Fault::Mute { .. }
            | Fault::Middle { .. }
            | Fault::CutClients { .. }
            | Fault::Unplug { .. }
            | Fault::Rough { .. } => self.of_network(fault).await,
            Fault::Clock { who, by_s } => {
                let own = self.target.own()?;
                let (victims, _) = self.victims(who).await?;
                for node in victims {
                    let now = self.clock_s.entry(node).or_default();
                    *now += by_s;
                    own.set_clock(node, *now)?;
                    self.note(node, &format!("had its clock shifted by {by_s:+} s"));
                }
                self.count("clock jump");
                Ok(())
            }
            Fault::PowerLoss { .. } | Fault::SyncError { .. } | Fault::DiskFull { .. } => self.of_disk(fault).await,
        }
    }

    async fn of_network(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let own = self.target.own()?;
        let all = self.target.nodes()?;
        let mut unplugged = Vec::new();

        match *fault {
            Fault::Alone { who, .. } | Fault::Mute { who, .. } => {
                let both = matches!(fault, Fault::Alone { .. });
                let (victims, _) = self.victims(who).await?;
                let mut rules = net::cut(&victims, &all);
                if both {
                    rules.extend(net::cut(&all, &victims));
                }
                own.net.set(rules)?;
                let (kind, text) = if both {
                    ("alone", "was isolated from its peers")
                } else {
                    ("mute", "can receive from its peers, but not send to them")
                };
                self.count(kind);
                victims.iter().for_each(|node| self.note(*node, text));
            }
            Fault::Middle { who, .. } => {
                let (victims, _) = self.victims(who).await?;
                let others: Vec<u32> = all.into_iter().filter(|node| !victims.contains(node)).collect();
                let (one, two) = others.split_at(others.len() / 2);
                own.net.set(net::cut(one, two).into_iter().chain(net::cut(two, one)).collect())?;
                self.count("middle");
                victims
                    .iter()
                    .for_each(|node| self.note(*node, "is the only bridge between two halves of the cluster"));
            }
            Fault::CutClients { who, .. } => {
                let (victims, _) = self.victims(who).await?;
                let there = net::cut(&[CLIENTS], &victims);
                let back = net::cut(&victims, &[CLIENTS]);
                own.net.set(there.into_iter().chain(back).collect())?;
                self.count("cut clients");
                victims.iter().for_each(|node| self.note(*node, "was cut off from clients"));
            }
            Fault::Unplug { who, .. } => {
                let (victims, led) = self.victims(who).await?;
                for node in victims {
                    own.net.plug(node, false)?;
                    unplugged.push(node);
                    self.falls(node, &led);
                    self.note(node, "was unplugged");
                }
                self.count("unplug");
            }
            Fault::Rough { delay_ms, jitter_ms, loss, twice, .. } => {
                let can_be_late = !self.without.contains(&Ability::Delay) || own.net.is_proxied();
                let ms = |ms: u64| Duration::from_millis(if can_be_late { ms } else { 0 });
                let rule = Rule { cut: false, delay: ms(delay_ms), jitter: ms(jitter_ms), loss, twice };
                own.net.set(net::cut(&all, &all).into_keys().map(|way| (way, rule)).collect())?;
                self.count("rough");
                let late = format!("{} ms delay, {} ms jitter", rule.delay.as_millis(), rule.jitter.as_millis());
                self.load.note_fault(format!("the network was degraded: {late}, {loss}% loss"));
            }
            _ => {}
        }

        self.wait(takes(fault)).await?;
        own.net.set(Rules::new())?;
        for node in unplugged {
            own.net.plug(node, true)?;
        }
        self.load.note_fault("the network was healed".into());
        Ok(())
    }

    async fn of_disk(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let own = self.target.own()?;
        let disks = own.disks.as_ref().ok_or_else(|| anyhow::anyhow!("this fault requires a file system per node"))?;
        match *fault {
            Fault::PowerLoss { who, down_s } => {
                let (victims, led) = self.victims(who).await?;
                let mut up = Vec::new();
                for node in &victims {
                    if own.is_up(*node)? {
                        up.push(*node);
                    }
                }

                // Freeze first: a sync in progress when the file system shuts down may report success, and no node may
                // act on that.
                for node in &up {
                    own.freeze(*node).await?;
                }

                // Cut all disks before any kill: from here on nothing is written anywhere.
                victims.iter().try_for_each(|node| disks.cut(*node))?;
                for node in &victims {
                    let was_up = up.contains(node);
                    if was_up {
                        self.falls(*node, &led);
                    }
                    self.note(*node, "lost power");
                    // A node that was up may exit because of its disk before it is killed.
                    if let Some(ended) = own.kill(*node).await?.filter(|_| !was_up) {
                        self.ended(&ended);
                    }
                }
                if let Some(kind) = loss_of(who, &victims, &up) {
                    self.count(kind);
                }

                for node in &victims {
                    disks.restore(*node).await?;
                }
                self.again(&victims, down_s).await
            }
            Fault::SyncError { who } => {
                for node in self.victims(who).await?.0 {
                    disks.fail(node)?;
                    self.count("sync error");
                    self.note(node, "has a failed disk: syncs return errors");
                    if !own.ends(node).await? {
                        self.done.failures.push(format!("node {node} did not exit after its disk failed"));
                        own.kill(node).await?;
                    }
                    disks.restore(node).await?;
                    own.spawn(node)?;
                    self.load.note_fault(format!("node {node} was restarted"));
                }
                Ok(())
            }
            Fault::DiskFull { who, for_s } => {
                let (victims, _) = self.victims(who).await?;
                for node in &victims {
                    own.excuse(*node, secs(for_s));
                    disks.fill(*node)?;
                    self.note(*node, "has a full disk");
                }
                self.count("disk full");

                self.wait(secs(for_s)).await?;
                for node in &victims {
                    disks.empty(*node)?;
                    self.load.note_fault(format!("node {node} has free disk space again"));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Reaps killed nodes; returns those that had already exited on their own.
    async fn bury(&mut self, nodes: &[u32]) -> anyhow::Result<Vec<u32>> {
        let Target::Own(own) = self.target else { return Ok(Vec::new()) };
        let mut before = Vec::new();
        for node in nodes {
            if let Some(ended) = own.kill(*node).await? {
                self.ended(&ended);
                before.push(*node);
            }
        }
        Ok(before)
    }

    /// Restarts the nodes after `down_s` seconds if this run owns them; otherwise waits for their supervisor to restart
    /// them.
    async fn again(&self, nodes: &[u32], down_s: f64) -> anyhow::Result<()> {
        let Target::Own(own) = self.target else { return self.target.returned(nodes).await };
        tokio::time::sleep(secs(down_s)).await;
        for node in nodes {
            own.spawn(*node)?;
            self.load.note_fault(format!("node {node} was restarted"));
        }
        Ok(())
    }
}

/// Returns the report's name for a kill, or `None` if no node was killed; it is a "kill of all" only if all nodes were
/// alive.
fn kill_of(who: Who, victims: &[u32], killed: &[u32], led: &BTreeMap<u32, u32>) -> Option<&'static str> {
    let leads = |node: &u32| led.values().any(|leader| leader == node);
    match killed {
        [] => None,
        _ if who == Who::All && killed.len() == victims.len() => Some("kill of all"),
        _ if killed.iter().any(leads) => Some("kill of a leader"),
        _ => Some("kill"),
    }
}

/// Returns the fault's label in the report: "power loss of all" if it targeted all nodes and all were up, otherwise
/// "power loss"; `None` if no target was up.
fn loss_of(who: Who, victims: &[u32], up: &[u32]) -> Option<&'static str> {
    match up {
        [] => None,
        _ if who == Who::All && up.len() == victims.len() => Some("power loss of all"),
        _ => Some("power loss"),
    }
}

/// Returns how long a fault lasts.
fn takes(fault: &Fault) -> Duration {
    secs(match *fault {
        Fault::Kill { down_s, .. } | Fault::PowerLoss { down_s, .. } => down_s,
        Fault::Pause { for_s, .. }
        | Fault::Alone { for_s, .. }
        | Fault::Mute { for_s, .. }
        | Fault::Middle { for_s, .. }
        | Fault::CutClients { for_s, .. }
        | Fault::Unplug { for_s, .. }
        | Fault::Rough { for_s, .. }
        | Fault::DiskFull { for_s, .. } => for_s,
        Fault::SyncError { .. } | Fault::Clock { .. } => 1.0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_of_all_counts_when_all_were_alive() {
        let all = [1, 2, 3];
        let led = BTreeMap::from([(0, 2), (1, 2)]);
        let kill = |who, killed: &[u32]| kill_of(who, &all, killed, &led);
        assert_eq!(
            [&[1, 2, 3][..], &[1, 2], &[1, 3], &[]].map(|killed| kill(Who::All, killed)),
            [Some("kill of all"), Some("kill of a leader"), Some("kill"), None]
        );
        assert_eq!(kill_of(Who::Leader, &[2], &[2], &led), Some("kill of a leader"));
        assert_eq!(kill_of(Who::Any, &[1], &[1], &led), Some("kill"));

        let power_loss = |up: &[u32]| loss_of(Who::All, &all, up);
        assert_eq!(
            [power_loss(&all), power_loss(&[3]), power_loss(&[])],
            [Some("power loss of all"), Some("power loss"), None]
        );
        assert_eq!((loss_of(Who::Any, &[1], &[1]), loss_of(Who::Any, &[1], &[])), (Some("power loss"), None));
    }
}

//! Compares what `highwater cluster status` reports with what the rehearsal has done to the nodes.

use super::{RETRY_DELAY, cluster::Cluster, wait_until};
use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// Time within which the manual promises that status reports an outage.
const DETECTION_TIME: Duration = Duration::from_secs(10);
/// Further time in which a report may name other problems too, which a busy machine can cause.
const FALSE_ALARM_TIME: Duration = Duration::from_secs(20);

/// The output of `highwater cluster status`.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Status {
    pub(super) cluster_id: String,
    nodes: Vec<NodeStatus>,
    healthy: bool,
    leaderless: u32,
    under_replicated: u32,
    pub(super) storage: Vec<Storage>,
    /// Whether the command exited with 0.
    #[serde(skip)]
    has_succeeded: bool,
}

#[derive(Clone, Debug, Deserialize)]
struct NodeStatus {
    node: u32,
    state: String,
    replicas: u32,
    version: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Storage {
    pub(super) node: u32,
    pub(super) damage_found: u64,
    /// The time up to which the bucket has the node's records, in milliseconds since 1970.
    pub(super) restorable_ms: Option<u64>,
}

/// The true state of a cluster.
struct Truth {
    /// The version of each member.
    versions: BTreeMap<u32, String>,
    /// The node that is killed or paused.
    stopped: Option<u32>,
}

impl Status {
    pub(super) async fn read(cluster: &Cluster) -> anyhow::Result<Self> {
        let output = cluster.attempt(&cluster.url(Some("admin")), "cluster status -o json").await?;
        let status = serde_json::from_slice(&output.stdout);
        let status =
            status.with_context(|| format!("no status: {}", String::from_utf8_lossy(&output.stderr).trim()))?;
        Ok(Self { has_succeeded: output.status.success(), ..status })
    }

    pub(super) fn replicas_of(&self, node: u32) -> u32 {
        self.nodes.iter().find(|listed| listed.node == node).map_or(0, |listed| listed.replicas)
    }

    /// Fails if the report hides that a node is stopped.
    fn ensure_outage_reported(&self, stopped: u32) -> anyhow::Result<()> {
        ensure!(!self.healthy && !self.has_succeeded, "the cluster is reported as healthy without node {stopped}");
        let is_alive = self.nodes.iter().any(|listed| listed.node == stopped && listed.state == "alive");
        ensure!(!is_alive, "node {stopped} is stopped, but reported as alive");

        let (reported, replicas) = (self.under_replicated + self.leaderless, self.replicas_of(stopped));
        ensure!(reported >= replicas, "{replicas} partitions lack node {stopped}, but {reported} are reported");
        Ok(())
    }

    /// Fails if the report differs from the truth in any way.
    fn ensure_true(&self, Truth { versions, stopped }: &Truth) -> anyhow::Result<()> {
        let listed: Vec<u32> = self.nodes.iter().map(|listed| listed.node).collect();
        ensure!(listed.iter().eq(versions.keys()), "the members are {:?}, not {listed:?}", versions.keys());

        for NodeStatus { node, state, version, .. } in self.nodes.iter().filter(|listed| Some(listed.node) != *stopped)
        {
            ensure!(state == "alive", "node {node} is running, but reported as {state}");
            ensure!(version.as_ref() == versions.get(node), "node {node} runs {}, not {version:?}", versions[node]);
        }

        let Self { leaderless, under_replicated, .. } = *self;
        ensure!(
            (leaderless, under_replicated) == (0, stopped.map_or(0, |node| self.replicas_of(node))),
            "{leaderless} partitions are reported as leaderless, and {under_replicated} as under-replicated"
        );
        match *stopped {
            Some(node) => self.ensure_outage_reported(node),
            None if self.healthy && self.has_succeeded => Ok(()),
            None => bail!("all nodes are running, but the cluster is reported as unhealthy"),
        }
    }
}

/// Waits until the status shows the cluster's true members, and no problem.
pub(super) async fn wait_until_healthy(cluster: &Cluster) -> anyhow::Result<Status> {
    let truth = Truth { versions: cluster.versions(), stopped: None };
    let healthy = wait_until(async || {
        let status = Status::read(cluster).await?;
        status.ensure_true(&truth).map(|()| status)
    });
    healthy.await.with_context(|| format!("the status of {0}, which is in {0}/commands.log", cluster.name))
}

/// Checks that the status reports the outage of a node that has just stopped, in time, and nothing else.
pub(super) async fn check_outage(cluster: &Cluster, stopped: u32) -> anyhow::Result<()> {
    let truth = Truth { versions: cluster.versions(), stopped: Some(stopped) };
    let wrong = || format!("the status of {0}, which is in {0}/commands.log, is wrong", cluster.name);
    sleep(DETECTION_TIME).await;

    let deadline = Instant::now() + FALSE_ALARM_TIME;
    loop {
        let status = Status::read(cluster).await?;
        status.ensure_outage_reported(stopped).with_context(wrong)?;
        match status.ensure_true(&truth) {
            Err(_) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            result => return result.with_context(wrong),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the truth and a correct report about three nodes with four partitions.
    fn cluster(stopped: Option<u32>) -> (Truth, Status) {
        let nodes = (1..=3).map(|node| {
            let state = if stopped == Some(node) { "unreachable" } else { "alive" };
            NodeStatus { node, state: state.into(), replicas: 4, version: Some("0.1.4".into()) }
        });
        let status = Status {
            cluster_id: String::new(),
            nodes: nodes.collect(),
            healthy: stopped.is_none(),
            leaderless: 0,
            under_replicated: stopped.map_or(0, |_| 4),
            storage: Vec::new(),
            has_succeeded: stopped.is_none(),
        };
        (Truth { versions: (1..=3).map(|node| (node, "0.1.4".into())).collect(), stopped }, status)
    }

    #[test]
    fn rehearsal_accepts_a_true_status_and_flags_each_false_one() {
        type Falsify = fn(&mut Status);
        let cases: [(Option<u32>, Falsify, &str); 8] = [
            (Some(2), |status| status.healthy = true, "reported as healthy"),
            (Some(2), |status| status.has_succeeded = true, "reported as healthy"),
            (Some(2), |status| status.nodes[1].state = "alive".into(), "node 2 is stopped"),
            (Some(2), |status| status.under_replicated = 3, "3 as under-replicated"),
            (None, |status| status.nodes[0].state = "unreachable".into(), "node 1 is running"),
            (None, |status| status.nodes[2].version = Some("0.1.3".into()), "node 3 runs 0.1.4"),
            (None, |status| status.nodes.truncate(2), "not [1, 2]"),
            (None, |status| status.healthy = false, "reported as unhealthy"),
        ];
        for (stopped, falsify, expected) in cases {
            let (truth, mut status) = cluster(stopped);
            status.ensure_true(&truth).unwrap();
            falsify(&mut status);
            let error = status.ensure_true(&truth).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}

//! `highwater cluster`: shows the state of the nodes and of their replicas, and whether a node may stop.

pub(super) mod health;

use super::{
    CommandContext,
    output::{self, Row},
};
use crate::{
    client::{Admin, ClusterStatus, HealthReport, NodeState, ReplicaState, ReplicaStatus, raft_group_name},
    types::NodeId,
};
use health::RaftGroupRow;
use serde::Serialize;
use std::{process::ExitCode, time::Duration};

/// Number of times that `status` asks again, and the interval, while all nodes are alive but a Raft group is unhealthy.
/// An election or a handover of leadership is over by then, and is no reason for a script to fail.
const RECHECKS_MAX: u32 = 4;
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Subcommands of `highwater cluster`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show nodes, leaders, and replicas that lag or are under repair; exits with 1 if the cluster is unhealthy
    Status,
    /// Check that all partitions, the controller and the group coordinators keep a quorum if a node stops now; exits
    /// with 1 if not
    SafeToStop {
        /// Id of the node
        node: u32,
    },
}

#[derive(Serialize)]
struct NodeRow {
    node: u32,
    address: String,
    state: &'static str,
    alive: bool,
    controller: bool,
    leaders: u32,
    replicas: u32,
    full: bool,
}

impl Row for NodeRow {
    const COLUMNS: &'static [&'static str] = &["NODE", "ADDRESS", "STATE", "LEADERS", "REPLICAS", ""];
    fn cells(&self) -> Vec<String> {
        vec![
            self.node.to_string(),
            self.address.clone(),
            self.state.into(),
            self.leaders.to_string(),
            self.replicas.to_string(),
            if self.controller { "controller" } else { "" }.into(),
        ]
    }
}

/// Table row for a replica that is damaged, failed, or still catching up with its Raft group.
#[derive(Serialize)]
struct ReplicaRow {
    #[serde(rename = "of")]
    raft_group_name: String,
    group: u64,
    node: u32,
    replica: u64,
    state: &'static str,
    note: &'static str,
}

impl Row for ReplicaRow {
    const COLUMNS: &'static [&'static str] = &["UNDER REPAIR", "NODE", "REPLICA", "STATE", ""];
    fn cells(&self) -> Vec<String> {
        let replica = if self.replica == 0 { String::new() } else { self.replica.to_string() };
        vec![self.raft_group_name.clone(), self.node.to_string(), replica, self.state.into(), self.note.into()]
    }
}

impl From<ReplicaStatus> for ReplicaRow {
    fn from(status: ReplicaStatus) -> Self {
        let raft_group_name = raft_group_name(status.group, status.topic.as_ref(), status.partition);
        let (state, note) = match status.state {
            ReplicaState::Learner => ("learner", "copying the log from its peers"),
            ReplicaState::Ready => ("learner", "caught up; about to become a voter"),
            ReplicaState::Faulty => ("faulty", "damaged or lost; no longer votes or serves requests"),
            ReplicaState::Failed => ("failed", "will be restarted after a delay; see the node's log for the cause"),
            ReplicaState::Mending => ("voter", "fetching a damaged segment from a peer"),
            ReplicaState::Other => ("other", "state unknown to this release"),
        };
        Self { raft_group_name, group: status.group, node: status.node.0, replica: status.replica, state, note }
    }
}

#[derive(Serialize)]
struct ClusterSummary {
    name: String,
    cluster_id: String,
    nodes: Vec<NodeRow>,
    topics: u32,
    partitions: u32,
    leaderless: u32,
    offline: u32,
    /// Absent if all nodes run a release that does not report it.
    under_replicated: Option<usize>,
    healthy: bool,
    /// Whether this is the view of a node that cannot follow the cluster.
    may_be_stale: bool,
    unhealthy: Vec<RaftGroupRow>,
    under_repair: Vec<ReplicaRow>,
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Status => show_status(context).await,
        Command::SafeToStop { node } => health::safe_to_stop(context, NodeId(node)).await,
    }
}

/// Fetches status and health from one node, preferably one that follows the cluster.
async fn fetch_status(admin: Admin) -> anyhow::Result<(ClusterStatus, Option<HealthReport>)> {
    let mut rechecks = 0;
    loop {
        let Some(report) = health::if_supported(admin.cluster_health().await)? else {
            return Ok((admin.cluster_status().await.map_err(super::error_with_advice)?, None));
        };

        let are_nodes_alive = report.nodes.iter().all(|(_, state)| *state == NodeState::Alive);
        if report.is_healthy() || !are_nodes_alive || rechecks == RECHECKS_MAX {
            let status = admin.cluster_status_at(report.reporter).await.map_err(super::error_with_advice)?;
            return Ok((status, Some(report)));
        }
        rechecks += 1;
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

async fn show_status(context: CommandContext) -> anyhow::Result<ExitCode> {
    let (response, report) = context.with_client(async |client| fetch_status(client.admin()).await).await?;
    anyhow::ensure!(
        !response.nodes.is_empty(),
        "the responding node has not joined its cluster yet (start the other nodes; if they are running, read this \
         node's log before clearing any data directory: after a restore from backup it may hold the only copy of \
         acknowledged records)"
    );

    let nodes = response.nodes.into_iter().map(|node| NodeRow {
        node: node.node.0,
        address: node.address,
        state: match &report {
            Some(report) => report.node_state(node.node),
            None if !node.alive => NodeState::Unreachable,
            None if node.full => NodeState::DiskFull,
            None => NodeState::Alive,
        }
        .name(),
        alive: node.alive,
        controller: response.controller == Some(node.node),
        leaders: node.leaders,
        replicas: node.replicas,
        full: node.full,
    });
    let nodes: Vec<_> = nodes.collect();
    let unhealthy = report.as_ref().map_or(&[][..], |report| &report.groups);
    let under_replicated = unhealthy.iter().filter(|group| group.topic.is_some() && !group.out_of_sync.is_empty());

    let status = ClusterSummary {
        healthy: response.leaderless + response.offline == 0
            && response.replicas.is_empty()
            && unhealthy.is_empty()
            && nodes.iter().all(|node| node.state == NodeState::Alive.name()),
        may_be_stale: report.as_ref().is_some_and(HealthReport::may_be_stale),
        under_replicated: report.is_some().then(|| under_replicated.count()),
        unhealthy: RaftGroupRow::sorted(unhealthy),
        name: response.name,
        cluster_id: format!("{:016x}", response.cluster_id),
        nodes,
        topics: response.topics,
        partitions: response.partitions,
        leaderless: response.leaderless,
        offline: response.offline,
        under_repair: response.replicas.into_iter().map(ReplicaRow::from).collect(),
    };

    context.output.print_value(&status, || {
        let mut text = format!(
            "cluster {} ({}): {}, {}",
            status.name,
            status.cluster_id,
            output::pluralize(status.topics.into(), "topic"),
            output::pluralize(status.partitions.into(), "partition")
        );
        if status.leaderless + status.offline > 0 {
            text += &format!("; {} without a leader or a quorum, {} offline", status.leaderless, status.offline);
        }
        if let Some(count @ 1..) = status.under_replicated {
            text += &format!("; {count} under-replicated");
        }

        text += &format!("\n\n{}", output::format_table(NodeRow::COLUMNS, status.nodes.iter().map(Row::cells)));
        text += &RaftGroupRow::table(&status.unhealthy);
        if !status.under_repair.is_empty() {
            let rows = status.under_repair.iter().map(Row::cells);
            text += &format!("\n\n{}", output::format_table(ReplicaRow::COLUMNS, rows));
        }
        text
    })?;

    health::warn_if_stale(report.as_ref());
    for node in status.nodes.iter().filter(|node| node.state == NodeState::Unreachable.name()) {
        context.print_hint(|| format!("node {} is unreachable; start it, or check its log", node.node));
    }
    for node in status.nodes.iter().filter(|node| node.state == NodeState::DiskStalled.name()) {
        context.print_hint(|| format!("a write to the disk of node {} does not finish; check the disk", node.node));
    }
    for node in status.nodes.iter().filter(|node| node.alive && node.full) {
        context.print_hint(|| {
            format!("node {} is low on disk space and rejects writes; free up space, or shorten retention", node.node)
        });
    }
    if status.leaderless > 0 {
        context.print_hint(|| {
            "partitions without a leader or a quorum are waiting for a majority of their replicas; \
             see `highwater topic describe TOPIC`"
                .into()
        });
    }
    if status.offline > 0 {
        context.print_hint(|| {
            "offline partitions have lost a majority of their replicas; \
             see `highwater topic describe TOPIC` for recovery steps"
                .into()
        });
    }

    Ok(if status.healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

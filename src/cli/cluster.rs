//! `highwater cluster`: shows the state of the nodes, and the replicas under repair.

use super::{
    CommandContext,
    output::{self, Row},
};
use crate::{
    client::{ReplicaState, ReplicaStatus},
    limits,
};
use serde::Serialize;
use std::process::ExitCode;

/// Subcommands of `highwater cluster`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show nodes, leaders, and replicas under repair; exits with 1 if the cluster is unhealthy
    Status,
}

#[derive(Serialize)]
struct NodeRow {
    node: u32,
    address: String,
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
            match (self.alive, self.full) {
                (false, _) => "unreachable",
                (true, true) => "full",
                (true, false) => "alive",
            }
            .into(),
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
        let raft_group_name = match (&status.topic, status.group) {
            (Some(topic), _) => format!("{topic}/{}", status.partition),
            (None, limits::CONTROLLER_GROUP) => "controller".into(),
            (None, group) => format!("group coordinator {group}"),
        };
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
    under_repair: Vec<ReplicaRow>,
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    let Command::Status = command;
    let response = context
        .with_client(async |client| client.admin().cluster_status().await.map_err(super::error_with_advice))
        .await?;
    anyhow::ensure!(
        !response.nodes.is_empty(),
        "the responding node has not joined its cluster yet (start the other nodes; if they are running, read this \
         node's log before clearing any data directory: after a restore from backup it may hold the only copy of \
         acknowledged records)"
    );

    let nodes = response.nodes.into_iter().map(|node| NodeRow {
        node: node.node.0,
        address: node.address,
        alive: node.alive,
        controller: response.controller == Some(node.node),
        leaders: node.leaders,
        replicas: node.replicas,
        full: node.full,
    });
    let status = ClusterSummary {
        name: response.name,
        cluster_id: format!("{:016x}", response.cluster_id),
        nodes: nodes.collect(),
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
            text += &format!("; {} without a leader, {} offline", status.leaderless, status.offline);
        }

        text += &format!("\n\n{}", output::format_table(NodeRow::COLUMNS, status.nodes.iter().map(Row::cells)));
        if !status.under_repair.is_empty() {
            let rows = status.under_repair.iter().map(Row::cells);
            text += &format!("\n\n{}", output::format_table(ReplicaRow::COLUMNS, rows));
        }
        text
    })?;

    for node in status.nodes.iter().filter(|node| !node.alive) {
        context.print_hint(|| format!("node {} is unreachable; start it, or check its log", node.node));
    }
    for node in status.nodes.iter().filter(|node| node.alive && node.full) {
        context.print_hint(|| {
            format!("node {} is low on disk space and rejects writes; free up space, or shorten retention", node.node)
        });
    }
    if status.leaderless > 0 {
        context.print_hint(|| {
            "partitions without a leader are waiting for a majority of their nodes; \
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

    let is_healthy = status.leaderless + status.offline == 0
        && status.under_repair.is_empty()
        && status.nodes.iter().all(|node| node.alive && !node.full);
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

//! `highwater cluster`: shows the state of the nodes, and the replicas under repair.

use super::{
    Context,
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
    /// Show nodes, leaders, and replicas that are missing or under repair; exit code 1 when anything is wrong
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
    const COLUMNS: &'static [&'static str] = &["NODE", "CLIENTS", "STATE", "LEADERS", "REPLICAS", ""];
    fn cells(&self) -> Vec<String> {
        vec![
            self.node.to_string(),
            self.address.clone(),
            match (self.alive, self.full) {
                (false, _) => "silent",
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
    of: String,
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
        vec![self.of.clone(), self.node.to_string(), replica, self.state.into(), self.note.into()]
    }
}

impl From<ReplicaStatus> for ReplicaRow {
    fn from(status: ReplicaStatus) -> Self {
        let of = match (&status.topic, status.group) {
            (Some(topic), _) => format!("{topic}/{}", status.partition),
            (None, limits::CONTROLLER_GROUP) => "controller".into(),
            (None, group) => format!("consumer groups, home {group}"),
        };
        let (state, note) = match status.state {
            ReplicaState::Learner => ("learner", "copies the log from its peers"),
            ReplicaState::Ready => ("learner", "has the log; is about to vote"),
            ReplicaState::Faulty => ("faulty", "damaged or gone: does not vote or serve any more"),
            ReplicaState::Failed => ("failed", "is opened again after a pause: the node's log says why"),
            ReplicaState::Mending => ("voter", "fetches a damaged segment from a peer"),
            ReplicaState::Other => ("other", "a later release knows more"),
        };
        Self { of, group: status.group, node: status.node.0, replica: status.replica, state, note }
    }
}

#[derive(Serialize)]
struct Status {
    name: String,
    cluster_id: String,
    nodes: Vec<NodeRow>,
    topics: u32,
    partitions: u32,
    leaderless: u32,
    offline: u32,
    under_repair: Vec<ReplicaRow>,
}

pub(super) async fn run(context: Context, command: Command) -> anyhow::Result<ExitCode> {
    let Command::Status = command;
    let answer = context.ask(async |client| client.admin().cluster_status().await.map_err(super::advise)).await?;
    anyhow::ensure!(
        !answer.nodes.is_empty(),
        "the node that answered has not found its cluster yet (start the other nodes; if they run, read its log before you \
         empty any directory: after a restored backup it may alone have acknowledged records)"
    );
    let nodes = answer.nodes.into_iter().map(|node| NodeRow {
        node: node.node.0,
        address: node.address,
        alive: node.alive,
        controller: answer.controller == Some(node.node),
        leaders: node.leaders,
        replicas: node.replicas,
        full: node.full,
    });
    let status = Status {
        name: answer.name,
        cluster_id: format!("{:016x}", answer.cluster_id),
        nodes: nodes.collect(),
        topics: answer.topics,
        partitions: answer.partitions,
        leaderless: answer.leaderless,
        offline: answer.offline,
        under_repair: answer.replicas.into_iter().map(ReplicaRow::from).collect(),
    };
    context.output.value(&status, || {
        let mut text = format!(
            "cluster {} ({}): {}, {}",
            status.name,
            status.cluster_id,
            output::counted(status.topics.into(), "topic"),
            output::counted(status.partitions.into(), "partition")
        );
        if status.leaderless + status.offline > 0 {
            text += &format!("; {} without a leader, {} offline", status.leaderless, status.offline);
        }
        text += &format!("\n\n{}", output::table(NodeRow::COLUMNS, status.nodes.iter().map(Row::cells)));
        if !status.under_repair.is_empty() {
            let rows = status.under_repair.iter().map(Row::cells);
            text += &format!("\n\n{}", output::table(ReplicaRow::COLUMNS, rows));
        }
        text
    })?;
    for node in status.nodes.iter().filter(|node| !node.alive) {
        context.hint(|| format!("node {} is not heard: start it, or read its log", node.node));
    }
    for node in status.nodes.iter().filter(|node| node.alive && node.full) {
        context.hint(|| {
            let what = "has too little free space and takes no records: free some, or shorten retention";
            format!("node {} {what}", node.node)
        });
    }
    if status.leaderless > 0 {
        context.hint(|| {
            "partitions without a leader wait for a majority of their nodes: highwater topic describe TOPIC".into()
        });
    }
    if status.offline > 0 {
        context.hint(|| {
            "offline partitions lost a majority of their replicas: `highwater topic describe` says what to do".into()
        });
    }
    let well = status.leaderless + status.offline == 0
        && status.under_repair.is_empty()
        && status.nodes.iter().all(|node| node.alive && !node.full);
    Ok(if well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

//! `highwater cluster status`: shows the state of the nodes and of their replicas.

use super::{
    health::{self, RaftGroupRow},
    moves::MoveRow,
    storage::{self, DamageRow, StorageRow},
    upgrade::UpgradeRow,
};
use crate::{
    CommandContext, error_with_advice,
    output::{self, Row},
};
use highwater_client::{
    Admin, ClusterStatus, HealthReport, Membership, MoveList, NodeState, NodeStatus, NodeVersions, OutOfSyncReason,
    RaftGroupHealth, ReplicaState, ReplicaStatus, raft_group_name,
};
use serde::Serialize;
use std::{process::ExitCode, time::Duration};

/// Number of times that `status` asks again, and the interval, while all nodes are alive but a Raft group is unhealthy.
/// An election or a handover of leadership is over by then, and is no reason for a script to fail.
const RECHECKS_MAX: u32 = 4;
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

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
    membership: &'static str,
    rack: Option<String>,
    /// Absent if it is unknown, or older than 0.1.3.
    version: Option<String>,
    #[serde(skip)]
    version_label: String,
}

impl NodeRow {
    /// Formats the table of nodes. It has a column for racks only if a node has one.
    fn table(rows: &[Self]) -> String {
        let has_racks = rows.iter().any(|row| row.rack.is_some());
        // Scripts read the columns by position, so a new one goes after the named ones.
        let columns = ["NODE", "ADDRESS", "RACK", "STATE", "LEADERS", "REPLICAS", "VERSION", ""];
        let columns: Vec<_> = columns.into_iter().filter(|name| has_racks || *name != "RACK").collect();

        let cells = |row: &Self| {
            let membership = Some(row.membership).filter(|name| *name != Membership::Active.name());
            let notes: Vec<_> = row.controller.then_some("controller").into_iter().chain(membership).collect();
            let mut cells = vec![row.node.to_string(), row.address.clone()];
            cells.extend(has_racks.then(|| output::or_dash(row.rack.as_ref())));
            cells.extend([row.state.into(), row.leaders.to_string(), row.replicas.to_string()]);
            cells.extend([row.version_label.clone(), notes.join(", ")]);
            cells
        };
        output::format_table(&columns, rows.iter().map(cells))
    }
}

/// A way in which one more failure would stop something.
#[derive(Serialize)]
struct WarningRow {
    cause: &'static str,
    raft_groups: u32,
    message: String,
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

impl ReplicaRow {
    fn new(status: &ReplicaStatus, is_node_alive: bool) -> Self {
        let raft_group_name = raft_group_name(status.group, status.topic.as_ref(), status.partition);
        let (state, note) = match status.state {
            ReplicaState::Learner | ReplicaState::Ready if !is_node_alive => ("learner", "waiting for its node"),
            ReplicaState::Learner => ("learner", "copying the log from its peers"),
            ReplicaState::Ready => ("learner", "caught up; about to become a voter"),
            ReplicaState::Faulty => ("faulty", "damaged or lost; no longer votes or serves requests"),
            ReplicaState::Failed => ("failed", "will be restarted after a delay; see the node's log for the cause"),
            ReplicaState::Mending => ("voter", "has damaged ranges"),
            ReplicaState::Other => ("other", "state unknown to this release"),
        };
        Self { raft_group_name, group: status.group, node: status.node.0, replica: status.replica, state, note }
    }

    /// Formats the first rows as a table that follows other output; empty if there are none.
    fn table(rows: &[Self]) -> String {
        super::table_paragraph(rows.iter(), rows.len(), "-o json")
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
    damage: Vec<DamageRow>,
    storage: Vec<StorageRow>,
    moves: Vec<MoveRow>,
    mirror_problems: Vec<String>,
    /// Absent if the responding node is older than 0.1.4, or is still starting.
    upgrade: Option<UpgradeRow>,
    problems: Vec<health::ProblemRow>,
    /// They do not count against `healthy`: a cluster of one node is healthy too.
    warnings: Vec<WarningRow>,
}

/// Fetches status, health, moves and versions from one node, preferably one that follows the cluster.
async fn fetch_status(admin: Admin) -> anyhow::Result<(ClusterStatus, Option<HealthReport>, MoveList, NodeVersions)> {
    let mut rechecks = 0;
    loop {
        let Some(report) = health::if_supported(admin.cluster_health().await)? else {
            let status = admin.cluster_status().await.map_err(error_with_advice)?;
            let versions = admin.node_versions(&status, None).await;
            return Ok((status, None, MoveList::default(), versions));
        };

        let are_nodes_alive = report.nodes.iter().all(|(_, state)| *state == NodeState::Alive);
        if report.is_healthy() || !are_nodes_alive || rechecks == RECHECKS_MAX {
            let status = admin.cluster_status_at(report.reporter).await.map_err(error_with_advice)?;
            let moves = admin.moves_at(report.reporter, None).await.unwrap_or_default();
            let versions = admin.node_versions(&status, Some(&report)).await;
            // During an outage, this request could wait for a node that is down.
            if are_nodes_alive {
                crate::security::warn_if_anonymous(&admin).await;
            }
            return Ok((status, Some(report), moves, versions));
        }
        rechecks += 1;
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

pub(super) async fn run(context: CommandContext) -> anyhow::Result<ExitCode> {
    let (response, report, moves, versions) =
        context.with_client(async |client| fetch_status(client.admin()).await).await?;
    anyhow::ensure!(
        !response.nodes.is_empty(),
        "the responding node has not joined its cluster yet (start the other nodes; if they are running, read this \
         node's log before clearing any data directory: after a restore from backup it may hold the only copy of \
         acknowledged records; if the logs report damage, run `highwater repair`)"
    );

    let member = |node: &NodeStatus| moves.nodes.iter().find(|member| member.node == node.node);
    let nodes = response.nodes.into_iter().map(|node| NodeRow {
        membership: member(&node).map_or(Membership::Active, |member| member.membership).name(),
        rack: member(&node).map(|member| member.rack.clone()).filter(|rack| !rack.is_empty()),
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
        version: versions.get(node.node).map(str::to_owned),
        version_label: versions.label(node.node).to_owned(),
    });
    let nodes: Vec<_> = nodes.collect();
    let is_alive = |replica: &ReplicaStatus| nodes.iter().any(|row| row.node == replica.node.0 && row.alive);
    let under_repair = response.replicas.iter().map(|replica| ReplicaRow::new(replica, is_alive(replica))).collect();
    let unhealthy = report.as_ref().map_or(&[][..], |report| &report.groups);
    let under_replicated = unhealthy.iter().filter(|group| group.topic.is_some() && !group.out_of_sync.is_empty());
    let storage_reports = report.as_ref().map_or(&[][..], |report| &report.storage);
    let risks = report.iter().flat_map(|report| &report.risks);
    let upgrade = report.as_ref().and_then(|report| report.upgrade.as_ref());

    let status = ClusterSummary {
        upgrade: upgrade.map(Into::into),
        healthy: response.leaderless + response.offline == 0
            && response.replicas.is_empty()
            && report.as_ref().is_none_or(HealthReport::is_healthy)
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
        under_repair,
        problems: report.iter().flat_map(|report| &report.problems).map(health::ProblemRow::new).collect(),
        mirror_problems: report.as_ref().map(|report| report.mirror_problems.clone()).unwrap_or_default(),
        damage: DamageRow::all(report.as_ref()),
        storage: storage_reports.iter().map(Into::into).collect(),
        moves: moves.moves.iter().map(MoveRow::running).collect(),
        warnings: risks
            .map(|risk| WarningRow {
                cause: risk.cause.name(),
                raft_groups: risk.raft_groups,
                message: risk.message.clone(),
            })
            .collect(),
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

        text += &format!("\n\n{}", NodeRow::table(&status.nodes));
        text += &health::ProblemRow::paragraph(&status.problems);
        text += &RaftGroupRow::table(&status.unhealthy);
        text += &ReplicaRow::table(&status.under_repair);
        text += &DamageRow::table(&status.damage);
        text += &MoveRow::table(&status.moves);
        text += &report.as_ref().map(storage::describe_nodes).unwrap_or_default();
        text.extend(status.mirror_problems.iter().map(|problem| format!("\n\n{problem}")));
        text.extend(upgrade.map(|upgrade| format!("\n\n{upgrade}")));
        text
    })?;

    health::warn_if_stale(report.as_ref());
    for warning in &status.warnings {
        context.print_hint(|| format!("warning: {}", warning.message));
    }
    let is_staying = |node: &&NodeRow| node.membership != Membership::Removing.name();
    for node in status.nodes.iter().filter(is_staying).filter(|node| node.state == NodeState::Unreachable.name()) {
        context.print_hint(|| {
            format!(
                "node {0} is unreachable; start it, or check its log; if it is gone for good, run `highwater cluster \
                 remove {0}`",
                node.node
            )
        });
    }
    for node in status.nodes.iter().filter(|node| node.state == NodeState::DiskStalled.name()) {
        context.print_hint(|| format!("a write to the disk of node {} does not finish; check the disk", node.node));
    }
    for node in status.nodes.iter().filter(|node| node.alive && node.full) {
        let (shortage, remedy) = match storage_reports.iter().any(|it| it.node.0 == node.node && it.is_low_on_inodes) {
            true => ("inodes", "remove other files from its file system"),
            false => ("disk space", "free up space"),
        };
        context.print_hint(|| {
            format!("node {} is low on {shortage} and rejects writes; {remedy}, or shorten retention", node.node)
        });
    }
    DamageRow::print_advice(&context, &status.damage);
    // A Raft group that has its replicas only waits for an election, or for them to catch up.
    let lacks_replicas = |group: &RaftGroupHealth| {
        let lagging = group.out_of_sync.iter().filter(|replica| replica.reason == OutOfSyncReason::Lagging);
        group.in_sync.len() + lagging.count() < group.quorum as usize
    };
    if unhealthy.iter().any(lacks_replicas) || (report.is_none() && status.leaderless > 0) {
        context.print_hint(|| {
            "Raft groups without a leader or a quorum are waiting for a majority of their replicas; if the missing \
             replicas are gone for good, run `highwater repair`"
                .into()
        });
    }
    if status.offline > 0 {
        context.print_hint(|| {
            "offline partitions have lost a majority of their replicas; see `highwater topic describe TOPIC`, and if \
             the missing replicas are gone for good, run `highwater repair`"
                .into()
        });
    }

    Ok(if status.healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::TABLE_ROWS_MAX;

    fn node_row(node: u32, version_label: &str) -> NodeRow {
        NodeRow {
            node,
            address: format!("host-{node}:7420"),
            state: "alive",
            alive: true,
            controller: node == 1,
            leaders: 2,
            replicas: 6,
            full: false,
            membership: Membership::Active.name(),
            rack: None,
            version: None,
            version_label: version_label.to_owned(),
        }
    }

    #[test]
    fn table_of_nodes_has_the_version_between_the_replicas_and_the_notes() {
        let table = NodeRow::table(&[node_row(1, "0.1.3"), node_row(2, "<0.1.3")]);
        let lines: Vec<_> = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "NODE ADDRESS STATE LEADERS REPLICAS VERSION",
            "1 host-1:7420 alive 2 6 0.1.3 controller",
            "2 host-2:7420 alive 2 6 <0.1.3",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn json_of_a_node_of_an_older_release_has_a_null_version() {
        let json = serde_json::to_string(&node_row(2, "<0.1.3")).unwrap();
        assert!(json.ends_with(r#""version":null}"#), "{json}");
    }

    #[test]
    fn table_of_replicas_under_repair_is_short_and_claims_no_progress_on_dead_nodes() {
        let learner = ReplicaStatus { state: ReplicaState::Learner, ..ReplicaStatus::default() };
        let rows: Vec<_> = (0..TABLE_ROWS_MAX + 3).map(|_| ReplicaRow::new(&learner, false)).collect();
        let table = ReplicaRow::table(&rows);
        assert_eq!(table.matches("waiting for its node").count(), TABLE_ROWS_MAX, "{table}");
        assert!(table.ends_with("and 3 more; -o json lists all"), "{table}");
    }
}

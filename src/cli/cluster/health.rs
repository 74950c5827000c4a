//! Health in the output of commands, and `highwater cluster safe-to-stop`.

use crate::{
    CommandContext, error_with_advice,
    output::{self, Row, or_dash},
};
use highwater_client::{AdminError, Code, HealthReport, OutOfSyncReason, Problem, ProblemCause, RaftGroupHealth};
use highwater_protocol::{limits, types::NodeId};
use serde::Serialize;
use std::process::ExitCode;

/// Maximum number of coordinators in a table: they mostly share their faults. JSON output has all.
const COORDINATOR_ROWS_MAX: usize = 1;

/// Row for a partition, a coordinator or the controller.
#[derive(Serialize)]
pub(super) struct RaftGroupRow {
    #[serde(rename = "of")]
    name: String,
    group: u64,
    state: &'static str,
    leader: Option<u32>,
    quorum: u32,
    in_sync: Vec<u32>,
    out_of_sync: Vec<OutOfSyncRow>,
}

/// A replica that is out of sync.
#[derive(Serialize)]
pub(crate) struct OutOfSyncRow {
    node: u32,
    reason: &'static str,
    lag_ms: u64,
    lag_entries: u64,
    #[serde(skip)]
    text: String,
}

impl OutOfSyncRow {
    pub(crate) fn all_of(group: &RaftGroupHealth) -> Vec<Self> {
        let rows = group.out_of_sync.iter().map(|replica| Self {
            node: replica.node.0,
            reason: replica.reason.name(),
            lag_ms: replica.lag_ms,
            lag_entries: replica.lag_entries,
            text: replica.to_string(),
        });
        rows.collect()
    }

    pub(crate) fn cell(rows: &[Self]) -> String {
        rows.iter().map(|row| row.text.as_str()).collect::<Vec<_>>().join("; ")
    }
}

impl Row for RaftGroupRow {
    const COLUMNS: &'static [&'static str] = &["RAFT GROUP", "STATE", "LEADER", "IN SYNC", "OUT OF SYNC"];
    fn cells(&self) -> Vec<String> {
        let in_sync = self.in_sync.iter().map(u32::to_string).collect::<Vec<_>>().join(" ");
        vec![self.name.clone(), self.state.into(), or_dash(self.leader), in_sync, OutOfSyncRow::cell(&self.out_of_sync)]
    }
}

impl RaftGroupRow {
    /// Converts Raft groups to rows: first those that cannot commit, and partitions before the cluster's own groups.
    pub(super) fn sorted(groups: &[RaftGroupHealth]) -> Vec<Self> {
        let mut groups: Vec<_> = groups.iter().collect();
        groups.sort_by_key(|group| (group.state.can_commit(), group.topic.is_none()));

        let rows = groups.into_iter().map(|group| Self {
            name: group.name(),
            group: group.group,
            state: group.state.name(),
            leader: group.leader.map(|node| node.0),
            quorum: group.quorum,
            in_sync: group.in_sync.iter().map(|node| node.0).collect(),
            out_of_sync: OutOfSyncRow::all_of(group),
        });
        rows.collect()
    }

    /// Formats the first rows as a table that follows other output; empty if there are none.
    pub(super) fn table(rows: &[Self]) -> String {
        let mut coordinators = 0;
        let is_shown = |row: &&Self| {
            let is_coordinator = row.group != limits::CONTROLLER_GROUP && row.group < limits::PARTITION_GROUP_MIN;
            coordinators += usize::from(is_coordinator);
            !is_coordinator || coordinators <= COORDINATOR_ROWS_MAX
        };
        super::table_paragraph(rows.iter().filter(is_shown), rows.len(), "-o json")
    }
}

/// Returns the report, or `None` if the cluster runs a release that gives none.
pub(crate) fn if_supported(report: Result<HealthReport, AdminError>) -> anyhow::Result<Option<HealthReport>> {
    match report {
        Ok(report) => Ok(Some(report)),
        Err(error) if error.code() == Some(Code::Unsupported) => Ok(None),
        Err(error) => Err(error_with_advice(error)),
    }
}

/// Warns if the output is the view of a node that cannot follow the cluster.
pub(crate) fn warn_if_stale(report: Option<&HealthReport>) {
    if let Some(report) = report.filter(|report| report.may_be_stale()) {
        let node = report.reporter;
        let state = report.node_state(node).name();
        output::eprint_line(format!("warning: this is the view of node {node} ({state}), which may be out of date"));
    }
}

/// A problem of a node's links, disk or background work.
#[derive(Serialize)]
pub(super) struct ProblemRow {
    node: u32,
    cause: &'static str,
    peer: Option<u32>,
    message: String,
}

impl ProblemRow {
    pub(super) fn new(problem: &Problem) -> Self {
        let peer = problem.peer.map(|peer| peer.0);
        Self { node: problem.node.0, cause: problem.cause.name(), peer, message: problem.message.clone() }
    }

    pub(super) fn paragraph(rows: &[Self]) -> String {
        let lines =
            rows.iter().map(|row| format!("\nnode {}: {}", row.node, row.message.replace(char::is_control, " ")));
        if rows.is_empty() { String::new() } else { format!("\n{}", String::from_iter(lines)) }
    }
}

#[derive(Serialize)]
struct Verdict {
    node: u32,
    safe: bool,
    reporter: u32,
    may_be_stale: bool,
    blockers: Vec<RaftGroupRow>,
    problems: Vec<ProblemRow>,
}

pub(super) async fn safe_to_stop(context: CommandContext, node: NodeId) -> anyhow::Result<ExitCode> {
    let verdict = context.request(async |admin| admin.safe_to_stop(node).await).await?;

    let result = Verdict {
        node: node.0,
        safe: verdict.is_safe(),
        reporter: verdict.reporter.0,
        may_be_stale: verdict.may_be_stale,
        blockers: RaftGroupRow::sorted(&verdict.blockers),
        problems: verdict.problems.iter().map(ProblemRow::new).collect(),
    };
    context.output.print_value(&result, || match (result.safe, result.may_be_stale) {
        (true, _) => format!("node {node} is safe to stop"),
        (false, true) => format!(
            "node {node} is not known to be safe to stop: only node {} responded, and it is starting, isolated or has \
             a stalled disk",
            verdict.reporter
        ),
        (false, false) => format!(
            "node {node} is not safe to stop: {} would have no quorum{}",
            output::pluralize(result.blockers.len() as u64, "Raft group"),
            RaftGroupRow::table(&result.blockers) + &ProblemRow::paragraph(&result.problems)
        ),
    })?;

    let is_damaged =
        |group: &&RaftGroupHealth| group.out_of_sync.iter().any(|it| it.reason == OutOfSyncReason::Damaged);
    if let Some(group) = verdict.blockers.iter().find(is_damaged) {
        context.print_hint(|| {
            format!("a damaged replica of {} may need data from node {node}; wait for its repair", group.name())
        });
    }
    let mut excluded = verdict.blockers.iter().flat_map(|group| &group.out_of_sync);
    if let Some(slow) = excluded.find(|replica| replica.reason == OutOfSyncReason::SlowDisk) {
        context.print_hint(|| {
            format!(
                "nodes of 0.1.3 or older may not win an election with the slow disk of node {}; fix the disk first, or \
                 accept an outage until node {node} is back",
                slow.node
            )
        });
    }
    let may_prevent_start = |cause| matches!(cause, ProblemCause::BackgroundWork | ProblemCause::ExpiredCertificate);
    if verdict.problems.iter().any(|problem| problem.node == node && may_prevent_start(problem.cause)) {
        context.print_hint(|| {
            format!("node {node} reports a problem; run `highwater config check` there to see if it can start again")
        });
    }
    if let Some(group) = verdict.blockers.iter().find(|group| group.needs_every_replica()) {
        context.print_hint(|| {
            format!(
                "waiting does not help {}: with fewer than 3 replicas, it needs all of them; `highwater cluster \
                 status` shows how to add replicas",
                group.name()
            )
        });
    }
    Ok(if result.safe { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

//! What the commands that change the cluster's shape share: they show a plan, apply it, and wait for its end.

use super::{
    health::RaftGroupRow,
    moves::{MoveRow, format_bytes, parse_throttle},
    progress::ProgressDisplay,
};
use crate::{
    CommandContext, await_response, error_with_advice,
    output::{self, OutputFormat, pluralize},
    signals::ShutdownSignals,
};
use highwater_client::{Admin, ChangeOutcome, ChangePlan, ClusterChange, ReplicaMove};
use highwater_protocol::types::NodeId;
use serde::Serialize;
use std::{collections::BTreeMap, process::ExitCode};

/// Options of the commands that change the cluster's shape.
#[derive(clap::Args, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ChangeOptions {
    /// Show the plan, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Return as soon as the change has started
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Limit the copying of replicas, in bytes per second and node, as in 50MB or 1GiB; or `unlimited`
    #[arg(long, value_name = "RATE", value_parser = parse_throttle)]
    pub(super) throttle: Option<u64>,
}

/// How far a change has got when its command ends.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Planned,
    Running,
    Done,
    Cancelled,
    /// A drained node keeps leaderships.
    Incomplete,
}

#[derive(Serialize)]
struct ChangeReport {
    change: String,
    state: State,
    bytes: u64,
    leaderships: u32,
    moves: Vec<MoveRow>,
    warnings: Vec<String>,
    pinned_leaderships: Vec<RaftGroupRow>,
}

/// Connects, and carries out the change that `choose` returns.
pub(crate) async fn run(
    context: &CommandContext,
    options: ChangeOptions,
    choose: impl AsyncFnOnce(&Admin) -> anyhow::Result<ClusterChange>,
) -> anyhow::Result<ExitCode> {
    context.with_connection(async |client| execute(context, &client.admin(), choose, options).await).await
}

async fn execute(
    context: &CommandContext,
    admin: &Admin,
    choose: impl AsyncFnOnce(&Admin) -> anyhow::Result<ClusterChange>,
    options: ChangeOptions,
) -> anyhow::Result<ExitCode> {
    let change = await_response(choose(admin)).await?;
    let plan = await_response(admin.plan_change(change)).await.map_err(error_with_advice)?;
    if context.output == OutputFormat::Table {
        // A closed pipe must not end the command as a success before it has done anything.
        let _ = output::print_line(describe_plan(&plan));
        plan.warnings.iter().for_each(|warning| output::eprint_line(format!("warning: {warning}")));
    }

    let mut report = ChangeReport {
        change: plan.change.to_string(),
        state: State::Planned,
        bytes: plan.bytes(),
        leaderships: plan.leaderships,
        moves: plan.moves.iter().map(MoveRow::planned).collect(),
        warnings: plan.warnings.clone(),
        pinned_leaderships: Vec::new(),
    };
    let mut exit_code = ExitCode::SUCCESS;

    let mut signals = ShutdownSignals::install()?;
    if !options.dry_run {
        await_response(admin.apply_plan(&plan, options.throttle)).await.map_err(error_with_advice)?;
        report.state = State::Running;
    }
    if !options.dry_run && !options.no_wait {
        let mut display = ProgressDisplay::new();
        tokio::select! {
            outcome = admin.wait_for_plan(&plan, |progress| display.update(progress)) => {
                report.state = match outcome.map_err(error_with_advice)? {
                    ChangeOutcome::Done => State::Done,
                    ChangeOutcome::Cancelled => State::Cancelled,
                    ChangeOutcome::LeadershipsPinned(groups) => {
                        report.pinned_leaderships = RaftGroupRow::sorted(&groups);
                        State::Incomplete
                    }
                    _ => State::Incomplete,
                };
                exit_code = ExitCode::from(u8::from(report.state != State::Done));
            }
            code = signals.recv() => exit_code = ExitCode::from(code),
        }
    }

    context.output.print_value(&report, || describe_result(&plan, &report))?;
    if let Some(hint) = next_step(&plan.change, report.state) {
        context.print_hint(|| hint);
    }
    Ok(exit_code)
}

fn describe_plan(plan: &ChangePlan) -> String {
    let mut steps = Vec::new();
    if plan.leaderships > 0 {
        steps.push(format!("{} to transfer", pluralize(plan.leaderships.into(), "leadership")));
    }
    if !plan.moves.is_empty() {
        steps.push(format!("{}, {} to copy", pluralize(plan.moves.len() as u64, "move"), format_bytes(plan.bytes())));
    }
    if !plan.running.is_empty() {
        steps.push(format!("{} already running", pluralize(plan.running.len() as u64, "move")));
    }
    if steps.is_empty() {
        steps.push("nothing to move".into());
    }

    let summary = format!("plan: {}: {}", plan.change, steps.join(", "));
    match plan.moves.len() {
        0 => summary,
        1..=super::TABLE_ROWS_MAX => {
            let rows = plan.moves.iter().map(|it| MoveRow::planned(it).plan_cells());
            format!("{summary}\n\n{}\n", output::format_table(MoveRow::PLAN_COLUMNS, rows))
        }
        _ => format!("{summary}\n\n{}\n-o json lists every move\n", summarize_by_node(&plan.moves)),
    }
}

/// Formats a table of the replicas that each node gains and loses.
fn summarize_by_node(moves: &[ReplicaMove]) -> String {
    #[derive(Default)]
    struct Totals {
        gains: u64,
        loses: u64,
        bytes: u64,
    }

    let mut nodes = BTreeMap::<NodeId, Totals>::new();
    for it in moves {
        let added = it.adding().count() as u64;
        for node in it.adding() {
            let totals = nodes.entry(node).or_default();
            totals.gains += 1;
            totals.bytes += it.bytes / added;
        }
        it.removing().for_each(|node| nodes.entry(node).or_default().loses += 1);
    }

    let rows = nodes.iter().map(|(node, Totals { gains, loses, bytes })| {
        vec![node.to_string(), gains.to_string(), loses.to_string(), format_bytes(*bytes)]
    });
    output::format_table(&["NODE", "GAINS REPLICAS", "LOSES REPLICAS", "TO COPY"], rows)
}

fn describe_result(plan: &ChangePlan, report: &ChangeReport) -> String {
    match (report.state, &plan.change) {
        (State::Planned, _) => "dry run: nothing was changed".into(),
        (State::Running, _) => "not waiting: the cluster continues by itself".into(),
        (State::Cancelled, _) => "not completed: the change was cancelled, or replaced by another".into(),
        (State::Incomplete, _) => format!(
            "the node is draining, but no other node can take over {}{}",
            pluralize(report.pinned_leaderships.len() as u64, "leadership"),
            RaftGroupRow::table(&report.pinned_leaderships)
        ),
        (State::Done, ClusterChange::Drain(node)) => format!("node {node} is drained: it leads nothing"),
        (State::Done, ClusterChange::Activate(node)) => format!("node {node} is active"),
        (State::Done, ClusterChange::Remove(node)) => format!("node {node} is removed"),
        (State::Done, _) => match plan.moves.len() + plan.running.len() {
            0 => "done: nothing had to move".into(),
            moves => format!("done: {} finished", pluralize(moves as u64, "move")),
        },
    }
}

fn next_step(change: &ClusterChange, state: State) -> Option<String> {
    Some(match (state, change) {
        (State::Running | State::Done, ClusterChange::Drain(node)) => {
            format!("end the drain with `highwater cluster drain {node} --undo`")
        }
        (State::Running, ClusterChange::Remove(node)) => format!(
            "watch it with `highwater cluster moves --wait`; cancel it with `highwater cluster remove {node} --undo`"
        ),
        (State::Running, _) => WATCH_OR_CANCEL.into(),
        (State::Incomplete, _) => "start or activate the nodes of their other replicas, or add replicas with \
                                   `highwater topic alter TOPIC --replication-factor 3`"
            .into(),
        (State::Done, ClusterChange::Remove(node)) => {
            format!("its data directory can be deleted; id {node} cannot be used again")
        }
        _ => return None,
    })
}

pub(super) const WATCH_OR_CANCEL: &str =
    "watch the moves with `highwater cluster moves --wait`; cancel them with `highwater cluster moves --cancel`";

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::construct;

    #[test]
    fn long_plan_is_summarized_by_node() {
        let replica_move = |group| {
            construct!(ReplicaMove {
                group,
                from: vec![NodeId(1)],
                to: vec![NodeId(2), NodeId(3)],
                bytes: 2_000_000,
                ..ReplicaMove::default()
            })
        };
        let plan = construct!(ChangePlan {
            moves: (1_024..11_024).map(replica_move).collect(),
            leaderships: 7,
            ..ChangePlan::new(ClusterChange::Remove(NodeId(1)))
        });
        insta::assert_snapshot!(describe_plan(&plan), @r"
        plan: remove node 1: 7 leaderships to transfer, 10,000 moves, 20.0 GB to copy

        NODE  GAINS REPLICAS  LOSES REPLICAS  TO COPY
           1               0           10000  0 B
           2           10000               0  10.0 GB
           3           10000               0  10.0 GB
        -o json lists every move
        ");
    }
}

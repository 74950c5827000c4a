//! `highwater cluster scrub`: makes nodes verify their stored data now, and shows their progress.

use super::{
    moves::{format_bytes, parse_throttle},
    progress::ProgressDisplay,
    storage::DamageRow,
};
use crate::{
    CommandContext, await_response, error_with_advice,
    output::{self, Row, pluralize},
    signals::ShutdownSignals,
};
use highwater_client::{Client, NodeScrub, ScrubState, TaskProgress};
use highwater_protocol::{construct, types::NodeId};
use serde::Serialize;
use std::process::ExitCode;

const CONTINUES: &str = "the scrub continues by itself; `highwater cluster status` shows its progress";

/// Arguments of `highwater cluster scrub`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Ids of the nodes, separated by commas [default: all]
    #[arg(long = "node", value_name = "NODES", value_delimiter = ',')]
    nodes: Vec<u32>,
    /// Limit in bytes per second and node, as in 50MB or 1GiB; or `unlimited`. Also changes the rate of a running scrub
    /// [default: log.scrub_bytes_per_s]
    #[arg(long, value_name = "RATE", value_parser = parse_throttle)]
    rate: Option<u64>,
    /// Return as soon as the scrub has started
    #[arg(long)]
    no_wait: bool,
}

#[derive(Serialize)]
struct ScrubRow {
    node: u32,
    state: &'static str,
    bytes: u64,
    damage_found: u64,
    damage_repaired: u64,
    damaged_ranges: u64,
    lost_ranges: u64,
    archive_problems: Vec<String>,
    error: Option<String>,
}

impl Row for ScrubRow {
    const COLUMNS: &'static [&'static str] = &["NODE", "STATE", "VERIFIED", "FOUND", "REPAIRED", "DAMAGED", "LOST"];
    fn cells(&self) -> Vec<String> {
        let counts = [self.damage_found, self.damage_repaired, self.damaged_ranges, self.lost_ranges];
        let cells = [self.node.to_string(), self.state.into(), format_bytes(self.bytes)];
        cells.into_iter().chain(counts.map(output::format_count)).collect()
    }
}

impl From<&NodeScrub> for ScrubRow {
    fn from(scrub: &NodeScrub) -> Self {
        let (state, error) = match &scrub.state {
            ScrubState::Failed(error) => ("failed", Some(error_with_advice(error.clone()).to_string())),
            ScrubState::Complete if scrub.is_intact() => ("intact", None),
            ScrubState::Complete => ("damaged", None),
            _ => ("running", None),
        };
        Self {
            node: scrub.node.0,
            state,
            bytes: progress_of(scrub).bytes_done,
            damage_found: scrub.damage_found,
            damage_repaired: scrub.damage_repaired,
            damaged_ranges: scrub.storage.damaged_ranges,
            lost_ranges: scrub.storage.lost_ranges,
            archive_problems: scrub.storage.archive_problems.clone(),
            error,
        }
    }
}

#[derive(Serialize)]
struct Summary {
    nodes: Vec<ScrubRow>,
    damage: Vec<DamageRow>,
}

pub(super) async fn run(context: &CommandContext, client: &Client, args: Args) -> anyhow::Result<ExitCode> {
    let admin = client.admin();
    let nodes: Vec<_> = args.nodes.iter().copied().map(NodeId).collect();
    let scrubs = if args.no_wait {
        await_response(admin.start_scrub(&nodes, args.rate)).await
    } else {
        let mut signals = ShutdownSignals::install()?;
        let mut display = ProgressDisplay::new();
        let outcome = signals.run(admin.scrub(&nodes, args.rate, |scrubs| show_progress(&mut display, scrubs))).await;
        drop(display);
        match outcome {
            Ok(scrubs) => scrubs,
            Err(code) => {
                output::eprint_line(CONTINUES);
                return Ok(ExitCode::from(code));
            }
        }
    };
    let scrubs = scrubs.map_err(error_with_advice)?;

    let has_damage = scrubs.iter().any(|scrub| scrub.storage.damaged_ranges > 0);
    let report = if has_damage { admin.cluster_health().await.ok() } else { None };
    let summary = Summary { nodes: scrubs.iter().map(Into::into).collect(), damage: DamageRow::all(report.as_ref()) };
    let text = || output::format_rows(&summary.nodes) + &DamageRow::table(&summary.damage);
    context.output.print_value(&summary, text)?;

    for (row, scrub) in summary.nodes.iter().zip(&scrubs) {
        let level = if scrub.is_intact() { "warning" } else { "error" };
        for problem in row.error.iter().chain(&row.archive_problems) {
            output::eprint_line(format!("{level}: node {}: {problem}", row.node));
        }
    }
    DamageRow::print_advice(context, &summary.damage);
    let is_running = |scrub: &NodeScrub| scrub.state == ScrubState::Running;
    if scrubs.iter().any(is_running) {
        context.print_hint(|| CONTINUES.into());
    }
    let is_success = scrubs.iter().all(|scrub| scrub.is_intact() || is_running(scrub));
    Ok(if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn progress_of(scrub: &NodeScrub) -> TaskProgress {
    let status = scrub.storage.scrub;
    match scrub.state {
        ScrubState::Repairing | ScrubState::Complete => {
            let bytes = status.completed_bytes;
            construct!(TaskProgress { bytes_done: bytes, bytes, seconds_left: Some(0) })
        }
        _ => status.progress.unwrap_or_default(),
    }
}

/// Shows the sum of the nodes' progress, with the time that the slowest one has left.
fn show_progress(display: &mut ProgressDisplay, scrubs: &[NodeScrub]) {
    let mut sum = construct!(TaskProgress { seconds_left: Some(0) });
    for progress in scrubs.iter().filter(|it| !matches!(it.state, ScrubState::Failed(_))).map(progress_of) {
        sum.bytes_done += progress.bytes_done;
        sum.bytes += progress.bytes;
        sum.bytes_per_s += progress.bytes_per_s;
        sum.seconds_left = sum.seconds_left.zip(progress.seconds_left).map(|(a, b)| a.max(b));
    }

    let found = pluralize(scrubs.iter().map(|scrub| scrub.damage_found).sum(), "damaged range");
    let repaired = output::format_count(scrubs.iter().map(|scrub| scrub.damage_repaired).sum());
    let is_running = scrubs.iter().any(|scrub| scrub.state == ScrubState::Running);
    let activity = if is_running { format!("verified {sum}") } else { "waiting for repairs".into() };
    display.show(sum.bytes_done, sum.bytes, &format!("{activity}; {found} found, {repaired} repaired"));
}

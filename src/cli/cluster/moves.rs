//! `highwater cluster moves`: lists, watches, throttles and cancels running moves. Also moves in other commands' output.

use super::{change::WATCH_OR_CANCEL, progress::ProgressDisplay};
use crate::{
    CommandContext, await_response, error_with_advice,
    output::{self, Row, pluralize},
    signals::ShutdownSignals,
};
use highwater_client::{Client, ReplicaMove};
pub(crate) use highwater_protocol::types::display::format_bytes;
use highwater_protocol::types::{NodeId, TopicName, units::Quantity};
use serde::Serialize;
use std::process::ExitCode;

/// Arguments of `highwater cluster moves`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only the moves of this topic
    #[arg(long, conflicts_with = "wait")]
    topic: Option<TopicName>,
    /// Show progress until all moves and removals of nodes have ended
    #[arg(long)]
    wait: bool,
    /// Cancel the moves: their partitions return to their previous nodes. Without --topic, also cancels removals of
    /// nodes
    #[arg(long, conflicts_with = "throttle")]
    cancel: bool,
    /// Change the limit of the moves, in bytes per second and node, as in 50MB or 1GiB; or `unlimited`
    #[arg(long, value_name = "RATE", value_parser = parse_throttle)]
    throttle: Option<u64>,
}

/// Row for a planned or running move.
#[derive(Serialize)]
pub(crate) struct MoveRow {
    #[serde(rename = "of")]
    name: String,
    group: u64,
    from: Vec<NodeId>,
    to: Vec<NodeId>,
    bytes: u64,
    #[serde(flatten)]
    progress: Option<MoveProgress>,
}

#[derive(Serialize)]
struct MoveProgress {
    bytes_copied: u64,
    /// Bytes per second; absent if there is no limit.
    throttle: Option<u64>,
    waiting_for: Option<String>,
}

impl Row for MoveRow {
    const COLUMNS: &'static [&'static str] = &["MOVING", "FROM", "TO", "SIZE", "COPIED", "THROTTLE", ""];
    fn cells(&self) -> Vec<String> {
        let mut cells = self.plan_cells();
        if let Some(progress) = &self.progress {
            cells.push(format_bytes(progress.bytes_copied));
            cells.push(format_throttle(progress.throttle.unwrap_or(0)));
            cells.push(progress.waiting_for.as_ref().map(|it| format!("waiting for {it}")).unwrap_or_default());
        }
        cells
    }
}

impl MoveRow {
    pub(super) const PLAN_COLUMNS: &'static [&'static str] = &["MOVE", "FROM", "TO", "TO COPY"];

    pub(super) fn planned(it: &ReplicaMove) -> Self {
        let (from, to) = (it.from.clone(), it.to.clone());
        Self { name: it.name(), group: it.group, from, to, bytes: it.bytes, progress: None }
    }

    pub(crate) fn running(it: &ReplicaMove) -> Self {
        let throttle = Some(it.throttle).filter(|rate| *rate > 0);
        let progress = MoveProgress { bytes_copied: it.bytes_copied, throttle, waiting_for: it.waiting_for.clone() };
        Self { progress: Some(progress), ..Self::planned(it) }
    }

    pub(super) fn plan_cells(&self) -> Vec<String> {
        let list = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
        vec![self.name.clone(), list(&self.from), list(&self.to), format_bytes(self.bytes)]
    }

    /// Formats the first rows of running moves as a table that follows other output; empty if there are none.
    pub(crate) fn table(rows: &[Self]) -> String {
        super::table_paragraph(rows.iter(), rows.len(), "`highwater cluster moves`")
    }
}

pub(super) async fn run(context: &CommandContext, client: &Client, args: Args) -> anyhow::Result<ExitCode> {
    let admin = client.admin();
    let is_change = args.cancel || args.throttle.is_some();
    let list = async || {
        let list = match &args.topic {
            Some(topic) => admin.topic_moves(topic).await,
            None => admin.moves().await,
        };
        list.map(|list| list.moves).map_err(error_with_advice)
    };

    if is_change {
        let selected = if args.topic.is_some() { Some(await_response(list()).await?) } else { None };
        let (accepted, field, action) = match args.throttle {
            Some(rate) => {
                let accepted = await_response(admin.throttle_moves(selected.as_deref(), rate)).await;
                (accepted, "throttled", format!("set to {}", format_throttle(rate)))
            }
            None => (await_response(admin.cancel_moves(selected.as_deref())).await, "cancelled", "cancelled".into()),
        };
        let moves = accepted.map_err(error_with_advice)?.moves;
        let text = || format!("{} {action}", pluralize(moves.into(), "move"));
        context.output.print_value(&serde_json::json!({ field: moves }), text)?;
    }

    if args.wait {
        let mut signals = ShutdownSignals::install()?;
        let mut display = ProgressDisplay::new();
        let outcome = signals.run(admin.wait_for_moves(|progress| display.update(progress))).await;
        drop(display);
        match outcome {
            Ok(result) => result.map_err(error_with_advice)?,
            Err(code) => {
                output::eprint_line(format!("the cluster continues by itself; {WATCH_OR_CANCEL}"));
                return Ok(ExitCode::from(code));
            }
        }
    }

    if !is_change {
        let rows: Vec<_> = await_response(list()).await?.iter().map(MoveRow::running).collect();
        context.output.print_rows(&rows, "no moves are running")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses a rate such as `50MB`, `1.5GiB/s` or `unlimited` to bytes per second; 0 is no limit.
pub(crate) fn parse_throttle(text: &str) -> Result<u64, String> {
    /// A lower rate is a number whose unit was forgotten.
    const RATE_MIN: u64 = 1_000;

    match Quantity::Rate.parse(text) {
        _ if text.eq_ignore_ascii_case("unlimited") => Ok(0),
        Ok(rate @ RATE_MIN..) => Ok(rate),
        _ => Err("expected a rate of at least 1kB per second, such as 50MB or 1GiB, or `unlimited`".into()),
    }
}

pub(super) fn format_throttle(rate: u64) -> String {
    if rate == 0 { "unlimited".into() } else { format!("{}/s", format_bytes(rate)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_accepts_units_and_rejects_numbers_whose_unit_was_forgotten() {
        let rates = ["50MB", "50 mb/s", "1.5GiB", "2000", "unlimited"].map(|text| parse_throttle(text).unwrap());
        assert_eq!(rates, [50_000_000, 50_000_000, 3 << 29, 2_000, 0]);
        for text in ["", "0", "50", "-1MB", "MB", "5 parsecs", "1.2.3MB", "50é"] {
            assert!(parse_throttle(text).is_err(), "{text}");
        }
    }
}

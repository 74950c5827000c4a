//! `highwater mirror status`: the lag and the problems of each mirrored topic.

use super::{find, format_lines};
use crate::{
    CommandContext, await_response, error_with_advice,
    output::{self, format_count, format_table, or_dash},
};
use highwater_client::{Admin, MirrorStatus, MirroredPartition, MirroredTopic};
use highwater_protocol::types::{display::format_bytes, format_duration};
use serde::Serialize;
use std::process::ExitCode;

/// Arguments of `highwater mirror status`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Name of the mirror [default: all]
    name: Option<String>,
    /// Show each partition
    #[arg(long)]
    partitions: bool,
}

#[derive(Serialize)]
struct MirrorRow<'a> {
    name: &'a str,
    state: &'static str,
    source: &'a str,
    reverse: Option<&'a str>,
    patterns: &'a [String],
    exclude: &'a [String],
    throttle: Option<u64>,
    security: bool,
    lag: Option<u64>,
    topics: Vec<TopicRow>,
    problems: Vec<String>,
    notes: &'a [String],
}

#[derive(Serialize)]
pub(super) struct TopicRow {
    topic: String,
    state: &'static str,
    partition_count: u32,
    lag: Option<u64>,
    fetched_ms_ago: Option<u64>,
    partitions: Vec<PartitionRow>,
}

#[derive(Serialize)]
struct PartitionRow {
    partition: u32,
    end: u64,
    source_end: Option<u64>,
    lag: Option<u64>,
    fetched_ms_ago: Option<u64>,
    copied_ms_ago: Option<u64>,
    open_transactions: usize,
    diverged_at: Option<u64>,
    /// The first offset and the end of each range.
    lost: Vec<(u64, u64)>,
    problem: Option<String>,
}

impl<'a> From<&'a MirrorStatus> for MirrorRow<'a> {
    fn from(mirror: &'a MirrorStatus) -> Self {
        let copied = mirror.topics.iter().filter(|topic| topic.state.is_mirror());
        Self {
            name: &mirror.name,
            state: mirror.state.name(),
            source: &mirror.config.source,
            reverse: mirror.config.reverse.as_deref(),
            patterns: &mirror.config.topics,
            exclude: &mirror.config.exclude,
            throttle: Some(mirror.config.throttle).filter(|rate| *rate > 0),
            security: !mirror.config.skips_security,
            lag: copied.map(MirroredTopic::lag).try_fold(0_u64, |sum, lag| Some(sum.saturating_add(lag?))),
            topics: mirror.topics.iter().map(Into::into).collect(),
            problems: mirror.all_problems(),
            notes: &mirror.notes,
        }
    }
}

impl From<&MirroredTopic> for TopicRow {
    fn from(topic: &MirroredTopic) -> Self {
        let to_row = |it: &MirroredPartition| PartitionRow {
            partition: it.partition,
            end: it.end,
            source_end: it.source_end,
            lag: it.lag(),
            fetched_ms_ago: it.fetched_ms_ago,
            copied_ms_ago: it.copied_ms_ago,
            open_transactions: it.open_transactions.len(),
            diverged_at: it.diverged_at,
            lost: it.lost.clone(),
            problem: it.problem.clone(),
        };
        Self {
            topic: topic.name.clone(),
            state: topic.state.name(),
            partition_count: topic.partition_count,
            lag: topic.lag(),
            fetched_ms_ago: topic.fetched_ms_ago(),
            partitions: topic.partitions.iter().map(to_row).collect(),
        }
    }
}

pub(super) async fn run(context: &CommandContext, admin: &Admin, args: Args) -> anyhow::Result<ExitCode> {
    let mirrors = match &args.name {
        Some(name) => vec![find(admin, name).await?],
        None => await_response(admin.mirrors()).await.map_err(error_with_advice)?,
    };
    let rows: Vec<_> = mirrors.iter().map(MirrorRow::from).collect();
    context.output.print_value(&rows, || match &mirrors[..] {
        [] => "no mirrors; `highwater mirror create` starts one".into(),
        _ => mirrors.iter().map(|mirror| format_mirror(mirror, args.partitions)).collect::<Vec<_>>().join("\n\n"),
    })?;
    Ok(if rows.iter().all(|row| row.problems.is_empty()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn format_mirror(mirror: &MirrorStatus, shows_partitions: bool) -> String {
    let mut text =
        format!("{}: {}, source {}", mirror.name, mirror.state.name(), output::escape(&mirror.config.source));
    if mirror.config.throttle > 0 {
        text += &format!(", at most {}/s per node", format_bytes(mirror.config.throttle));
    }
    text += "\n\n";
    text += &if shows_partitions { format_partitions(&mirror.topics) } else { format_topics(&mirror.topics) };
    text += &format!("\n\n{}{}", format_lines("note", &mirror.notes), format_lines("problem", &mirror.all_problems()));
    text.trim_end().into()
}

fn format_age(ms: Option<u64>) -> String {
    or_dash(ms.map(|ms| format!("{} ago", format_duration(if ms < 1_000 { ms } else { ms / 1_000 * 1_000 }))))
}

pub(super) fn format_topics(topics: &[MirroredTopic]) -> String {
    let row = |topic: &MirroredTopic| {
        let partitions = match topic.is_complete() {
            true => topic.partition_count.to_string(),
            false => format!("{} of {} led", topic.partitions.len(), topic.partition_count),
        };
        let transactions: usize = topic.partitions.iter().map(|partition| partition.open_transactions.len()).sum();
        let (lag, fetched) = (or_dash(topic.lag().map(format_count)), format_age(topic.fetched_ms_ago()));
        vec![topic.name.clone(), topic.state.name().into(), partitions, lag, fetched, transactions.to_string()]
    };
    format_table(&["TOPIC", "STATE", "PARTITIONS", "LAG", "FETCHED", "OPEN TRANSACTIONS"], topics.iter().map(row))
}

fn format_partitions(topics: &[MirroredTopic]) -> String {
    let row = |topic: &MirroredTopic, it: &MirroredPartition| {
        let lost: Vec<_> = it.lost.iter().map(|(first, end)| format!("{first}-{}", end.saturating_sub(1))).collect();
        let offsets = [it.end.to_string(), or_dash(it.source_end), or_dash(it.lag().map(format_count))];
        let cells = [topic.name.clone(), it.partition.to_string()].into_iter().chain(offsets);
        cells.chain([format_age(it.fetched_ms_ago), or_dash((!lost.is_empty()).then(|| lost.join(", ")))]).collect()
    };
    let rows = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |partition| row(topic, partition)));
    format_table(&["TOPIC", "PARTITION", "END", "SOURCE END", "LAG", "FETCHED", "LOST"], rows)
}

//! `highwater archive`: lists the clusters in the bucket, restores one, and takes over its objects.

use crate::{
    CommandContext, await_response, error_with_advice,
    output::{self, OutputFormat, Row, or_dash, pluralize},
};
use highwater_client::{Admin, ArchivedCluster, ClusterRestore, RecoveryPoint};
use highwater_protocol::{
    api::Code,
    types::{Position, display::escape},
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use std::{cell::Cell, process::ExitCode};

/// Subcommands of `archive`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the clusters that have written to this cluster's bucket
    List,
    /// Restore a cluster from the bucket into this one, which must have no topics. The original's objects stay
    /// unchanged, so this is also a drill
    Restore {
        /// Id of the cluster, as `archive list` shows it
        #[arg(value_parser = parse_cluster_id)]
        id: u64,
    },
    /// Let this cluster delete the objects of the cluster that it was restored from, as their records expire. The
    /// original must never run again
    TakeOver {
        /// Id of the original cluster
        #[arg(value_parser = parse_cluster_id)]
        id: u64,
    },
}

fn parse_cluster_id(text: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or_else(|| "expected 16 hexadecimal digits; see `highwater archive list`".into())
}

fn format_time(time_ms: Option<u64>) -> String {
    or_dash(time_ms.map(|ms| crate::time::format_position(Position::Time(i64::try_from(ms).unwrap_or(i64::MAX)))))
}

#[derive(Serialize)]
struct ClusterRow {
    id: String,
    name: Option<String>,
    last_manifest_ms: Option<u64>,
    is_this_cluster: bool,
}

impl From<ArchivedCluster> for ClusterRow {
    fn from(cluster: ArchivedCluster) -> Self {
        let ArchivedCluster { id, name, written_ms, is_current, .. } = cluster;
        Self { id: format!("{id:016x}"), name, last_manifest_ms: written_ms, is_this_cluster: is_current }
    }
}

impl Row for ClusterRow {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "LAST MANIFEST", ""];
    fn cells(&self) -> Vec<String> {
        let remark = match self.name {
            _ if self.is_this_cluster => "this cluster",
            Some(_) => "",
            None => "unreadable; check archive.key_file",
        };
        vec![
            self.id.clone(),
            or_dash(self.name.as_deref().map(escape)),
            format_time(self.last_manifest_ms),
            remark.into(),
        ]
    }
}

#[derive(Serialize)]
struct RestoreResult {
    partitions: Vec<PartitionRow>,
    groups: u64,
    notes: Vec<String>,
    omitted: Vec<String>,
}

#[derive(Serialize)]
struct PartitionRow {
    topic: String,
    partition: u32,
    log_start: u64,
    high_watermark: u64,
    last_append_ms: Option<u64>,
}

impl From<RecoveryPoint> for PartitionRow {
    fn from(RecoveryPoint { topic, partition, log_start, end, appended_ms, .. }: RecoveryPoint) -> Self {
        Self { topic: topic.to_string(), partition, log_start, high_watermark: end, last_append_ms: appended_ms }
    }
}

impl Row for PartitionRow {
    const COLUMNS: &'static [&'static str] = &["TOPIC", "PARTITION", "START", "END", "LAST RECORD APPENDED"];
    fn cells(&self) -> Vec<String> {
        let numbers = [self.partition.into(), self.log_start, self.high_watermark].map(|it: u64| it.to_string());
        [self.topic.clone()].into_iter().chain(numbers).chain([format_time(self.last_append_ms)]).collect()
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    let client = context.connect().await?;
    let result = execute(&context, &client.admin(), command).await;
    client.disconnect().await;
    result.map(|()| ExitCode::SUCCESS)
}

async fn execute(context: &CommandContext, admin: &Admin, command: Command) -> anyhow::Result<()> {
    match command {
        Command::List => {
            let clusters = await_response(admin.archived_clusters()).await.map_err(error_with_advice)?;
            let rows: Vec<_> = clusters.into_iter().map(ClusterRow::from).collect();
            context.output.print_rows(&rows, "no cluster has written to the bucket")
        }
        Command::Restore { id } => restore(context, admin, id).await,
        Command::TakeOver { id } => {
            await_response(admin.take_over_archive(id)).await.map_err(error_with_advice)?;
            let result = serde_json::json!({ "taken_over": format!("{id:016x}") });
            context.output.print_value(&result, || format!("this cluster now owns the objects of cluster {id:016x}"))
        }
    }
}

async fn restore(context: &CommandContext, admin: &Admin, id: u64) -> anyhow::Result<()> {
    let style = ProgressStyle::with_template("restoring {wide_bar} {pos}/{len} partitions")?;
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style);
    let has_started = Cell::new(false);
    let show = |report: &ClusterRestore| {
        has_started.set(true);
        bar.set_length(report.partitions_total);
        bar.set_position(report.partitions_done);
    };
    let result = admin.restore_cluster(id, show).await;
    bar.finish_and_clear();

    let report = result.map_err(|error| match error.code() {
        Some(Code::Denied) if has_started.get() => anyhow::anyhow!(
            "the restored ACLs apply now, and the restore finishes by itself; for its report, run this command again as \
             an administrator of the original cluster"
        ),
        _ => error_with_advice(error),
    })?;
    let partitions = report.partitions.into_iter().map(PartitionRow::from).collect();
    let result = RestoreResult { partitions, groups: report.groups, notes: report.notes, omitted: report.omitted };
    context.output.print_value(&result, || {
        let table = output::format_table(PartitionRow::COLUMNS, result.partitions.iter().map(Row::cells));
        let partitions = pluralize(result.partitions.len() as u64, "partition");
        format!("{table}\n\nrestored {partitions} and the offsets of {}", pluralize(result.groups, "consumer group"))
    })?;

    if context.output == OutputFormat::Table {
        if !result.omitted.is_empty() {
            output::eprint_line(format!("not copied: {}", escape(&result.omitted.join("; "))));
        }
        result.notes.iter().for_each(|note| output::eprint_line(format!("note: {}", escape(note))));
    }
    context.print_hint(|| {
        format!("Unless this is a drill, run `highwater archive take-over {id:016x}`, or the original's objects are never deleted.")
    });
    Ok(())
}

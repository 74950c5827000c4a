//! `highwater archive`: lists the clusters in the bucket, restores one, and takes over its objects.

use crate::{
    CommandContext, await_response, error_with_advice,
    output::{self, OutputFormat, Row, or_dash, pluralize},
    time::format_time,
};
use highwater_client::{Admin, ArchivedCluster, Client, ClusterRestore, RecoveryPoint};
use highwater_protocol::{
    api::Code,
    types::{TopicName, display::escape},
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use std::cell::Cell;

/// Subcommands of `archive`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the clusters that have written to this cluster's bucket
    List,
    /// Restore a cluster from the bucket into this one, which must have no topics; or copy one of its topics
    Restore(RestoreArgs),
    /// Let this cluster delete the objects of a cluster that it descends from, as their records expire. The original
    /// must never run again
    TakeOver {
        /// Id of the original cluster
        #[arg(value_parser = parse_cluster_id)]
        id: u64,
        /// Also delete the records that only the original has
        #[arg(long)]
        discard_newer: bool,
    },
}

#[derive(clap::Args)]
pub(super) struct RestoreArgs {
    /// Id of the cluster, as `archive list` shows it
    #[arg(value_parser = parse_cluster_id)]
    id: u64,
    /// Let the original go on deleting objects, although this cluster uses them
    #[arg(long, conflicts_with = "topic")]
    drill: bool,
    /// Copy only this topic, into a cluster that may be in use
    #[arg(long)]
    topic: Option<TopicName>,
    /// Name of the new topic [default: that of the original]
    #[arg(long = "as", value_name = "NAME", requires = "topic")]
    name: Option<TopicName>,
}

fn parse_cluster_id(text: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or_else(|| "expected 16 hexadecimal digits; see `highwater archive list`".into())
}

#[derive(Serialize)]
struct ClusterRow {
    id: String,
    name: Option<String>,
    last_manifest_ms: Option<u64>,
    is_this_cluster: bool,
    ancestors: Vec<String>,
    is_incomplete: bool,
    is_drill: bool,
    taken_over_by: Option<String>,
}

impl From<ArchivedCluster> for ClusterRow {
    fn from(cluster: ArchivedCluster) -> Self {
        let format_id = |id: u64| format!("{id:016x}");
        Self {
            id: format_id(cluster.id),
            name: cluster.name,
            last_manifest_ms: cluster.written_ms,
            is_this_cluster: cluster.is_current,
            ancestors: cluster.ancestors.into_iter().map(format_id).collect(),
            is_incomplete: cluster.is_incomplete,
            is_drill: cluster.is_drill,
            taken_over_by: cluster.successor.map(format_id),
        }
    }
}

impl Row for ClusterRow {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "LAST MANIFEST", ""];
    fn cells(&self) -> Vec<String> {
        let is_unreadable = self.name.is_none() && self.last_manifest_ms.is_some() && !self.is_this_cluster;
        let relation = if self.is_drill { "drill of" } else { "continues" };
        let remarks = [
            self.is_this_cluster.then(|| "this cluster".into()),
            self.ancestors.first().map(|parent| format!("{relation} {parent}")),
            self.is_incomplete.then(|| "restore incomplete".into()),
            self.taken_over_by.as_ref().map(|successor| format!("taken over by {successor}")),
            is_unreadable.then(|| "unreadable; check archive.key_file".into()),
        ];
        vec![
            self.id.clone(),
            or_dash(self.name.as_deref().map(escape)),
            or_dash(self.last_manifest_ms.map(format_time)),
            Vec::from_iter(remarks.into_iter().flatten()).join(", "),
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
        let appended = or_dash(self.last_append_ms.map(format_time));
        [self.topic.clone()].into_iter().chain(numbers).chain([appended]).collect()
    }
}

pub(super) async fn run(context: &CommandContext, client: &Client, command: Command) -> anyhow::Result<()> {
    let admin = &client.admin();
    match command {
        Command::List => {
            let clusters = await_response(admin.archived_clusters()).await.map_err(error_with_advice)?;
            let rows: Vec<_> = clusters.into_iter().map(ClusterRow::from).collect();
            context.output.print_rows(&rows, "no cluster has written to the bucket")
        }
        Command::Restore(args) => restore(context, admin, args).await,
        Command::TakeOver { id, discard_newer } => {
            let taken = match discard_newer {
                true => await_response(admin.take_over_archive_and_discard_newer(id)).await,
                false => await_response(admin.take_over_archive(id)).await,
            };
            taken.map_err(error_with_advice)?;
            let result = serde_json::json!({ "taken_over": format!("{id:016x}") });
            context.output.print_value(&result, || format!("this cluster now owns the objects of cluster {id:016x}"))
        }
    }
}

async fn restore(context: &CommandContext, admin: &Admin, args: RestoreArgs) -> anyhow::Result<()> {
    let RestoreArgs { id, drill, topic, name } = args;
    let style = ProgressStyle::with_template("restoring {wide_bar} {pos}/{len} partitions")?;
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_style(style);
    let has_started = Cell::new(false);
    let show = |report: &ClusterRestore| {
        has_started.set(true);
        bar.set_length(report.partitions_total);
        bar.set_position(report.partitions_done);
    };
    let result = match &topic {
        Some(topic) => admin.restore_archived_topic(id, topic, name.as_ref().unwrap_or(topic), show).await,
        None if drill => admin.restore_cluster_as_drill(id, show).await,
        None => admin.restore_cluster(id, show).await,
    };
    bar.finish_and_clear();

    let report = result.map_err(|error| match error.code() {
        Some(Code::Denied) if has_started.get() && topic.is_none() => anyhow::anyhow!(
            "the restored ACLs apply now, and the restore finishes by itself; for its report, run this command again as \
             an administrator of the original cluster"
        ),
        _ => error_with_advice(error),
    })?;
    let partitions = report.partitions.into_iter().map(PartitionRow::from).collect();
    let result = RestoreResult { partitions, groups: report.groups, notes: report.notes, omitted: report.omitted };
    context.output.print_value(&result, || {
        let table = output::format_rows(&result.partitions);
        let partitions = pluralize(result.partitions.len() as u64, "partition");
        format!("{table}\n\nrestored {partitions} and the offsets of {}", pluralize(result.groups, "consumer group"))
    })?;

    if context.output == OutputFormat::Table {
        if !result.omitted.is_empty() {
            output::eprint_line(format!("not copied: {}", escape(&result.omitted.join("; "))));
        }
        result.notes.iter().for_each(|note| output::eprint_line(format!("note: {}", escape(note))));
    }
    if topic.is_none() && !drill {
        context.print_hint(|| {
            format!(
                "Once the original is gone for good, run `highwater archive take-over {id:016x}`, or its objects are \
                 never deleted."
            )
        });
    }
    Ok(())
}

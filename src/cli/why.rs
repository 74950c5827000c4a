//! `highwater why`: shows what happened to one record, in each consumer group and work queue that reads its topic.

use super::{
    CommandContext,
    group::{WorkerSummary, kind_name, warn_of_missing_groups},
    output::{self, Row},
    transaction::format_holding_transaction,
};
use highwater_client::{RecordHistory, RecordProgress};
use highwater_protocol::types::TopicName;
use serde::Serialize;
use std::str::FromStr;

/// Arguments of `why`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// Record to look up, as TOPIC/PARTITION:OFFSET
    #[arg(value_name = "TOPIC/P:OFFSET")]
    record: RecordLocation,
}

#[derive(Clone)]
struct RecordLocation {
    topic: TopicName,
    partition: u32,
    offset: u64,
}

impl FromStr for RecordLocation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (topic, rest) = text.rsplit_once('/')?;
            let (partition, offset) = rest.split_once(':')?;
            Some(Self { topic: topic.parse().ok()?, partition: partition.parse().ok()?, offset: offset.parse().ok()? })
        };
        parse().ok_or_else(|| "expected TOPIC/PARTITION:OFFSET, such as jobs/3:4711".into())
    }
}

/// The record's history in one group.
#[derive(Serialize)]
struct HistoryRow {
    group: String,
    kind: &'static str,
    state: &'static str,
    /// Number of failed attempts; absent for consumer groups, and for settled records unless they were dead-lettered.
    attempts: Option<u32>,
    #[serde(rename = "said")]
    details: String,
    /// Number of deliveries, whether or not they failed; absent unless the record is in a queue.
    deliveries: Option<u32>,
    /// The worker that holds the record.
    worker: Option<WorkerSummary>,
    age_ms: Option<u64>,
    /// Reasons why the queue delivers or forwards no records in this partition, if the record waits for that.
    pauses: Vec<String>,
}

impl From<RecordHistory> for HistoryRow {
    fn from(history: RecordHistory) -> Self {
        let state = match history.progress {
            RecordProgress::NotArrived => "not there yet",
            RecordProgress::Waiting => "waiting",
            RecordProgress::Leased => "at work",
            RecordProgress::Failed => "failed",
            RecordProgress::DeadLettered => "dead",
            RecordProgress::Settled => "settled",
            RecordProgress::Committed => "read",
            RecordProgress::Uncommitted => "to be read",
            _ => "unknown",
        };
        Self {
            group: history.group.to_string(),
            kind: kind_name(history.kind),
            state,
            attempts: history.attempts,
            details: history.details,
            deliveries: history.deliveries,
            worker: history.worker.map(WorkerSummary::from),
            age_ms: history.age.and_then(|age| age.as_millis().try_into().ok()),
            pauses: history.pauses,
        }
    }
}

impl Row for HistoryRow {
    const COLUMNS: &'static [&'static str] = &["GROUP", "KIND", "STATE", "FAILURES", "DETAILS"];
    fn cells(&self) -> Vec<String> {
        let attempts = output::or_dash(self.attempts);
        vec![self.group.clone(), self.kind.into(), self.state.into(), attempts, self.details.clone()]
    }
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<()> {
    let RecordLocation { topic, partition, offset } = args.record;
    let explanation = context.request(async |admin| admin.explain_record(&topic, partition, offset).await).await?;

    warn_of_missing_groups(&explanation.groups);
    if let Some(holding) = &explanation.held_by {
        output::eprint_line(format_args!("note: {}", format_holding_transaction(holding)));
    }
    let rows: Vec<_> = explanation.histories.into_iter().map(HistoryRow::from).collect();
    context.output.print_rows(&rows, "no consumer group or work queue reads this topic")
}

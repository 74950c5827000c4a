//! `highwater why`: shows what happened to one record, in each consumer group and work queue that reads its topic. A
//! record is *settled* once it has left a queue: completed, dead-lettered, expired or purged. A *dead letter* is its
//! copy in the dead-letter topic.

use super::{
    CommandContext,
    dlq::{self, DeadLetter},
    output::{self, Row},
};
use crate::{
    client::{Client, Code, Delivery, GroupKind, QueuePartition, RecordState, Stage},
    types::{GroupName, Position, TopicName},
};
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use std::{process::ExitCode, str::FromStr, time::Duration};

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
struct RecordHistory {
    group: String,
    kind: &'static str,
    state: &'static str,
    /// Number of failed attempts; absent for consumer groups, and for settled records unless they were dead-lettered.
    attempts: Option<u32>,
    #[serde(rename = "said")]
    details: String,
}

impl Row for RecordHistory {
    const COLUMNS: &'static [&'static str] = &["GROUP", "KIND", "STATE", "FAILURES", "DETAILS"];
    fn cells(&self) -> Vec<String> {
        let details = output::escape_for_terminal(self.details.as_bytes());
        let attempts = super::output::or_dash(self.attempts);
        vec![self.group.clone(), self.kind.into(), self.state.into(), attempts, details]
    }
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    let histories = context.with_client(async |client| collect_histories(client, &args.record).await).await?;
    context.output.print_rows(&histories, "no consumer group or work queue reads this topic")?;
    Ok(ExitCode::SUCCESS)
}

async fn collect_histories(client: &Client, record: &RecordLocation) -> anyhow::Result<Vec<RecordHistory>> {
    let RecordLocation { topic, partition, offset } = record;
    let admin = client.admin();
    let ends = admin.list_offsets(topic, Position::Latest).await.map_err(super::error_with_advice)?;
    let end = ends.get(partition).copied();
    let end = end.ok_or_else(|| {
        anyhow::anyhow!("partition {partition} not found: topic {topic} has partitions 0 to {}", ends.len() - 1)
    })?;
    anyhow::ensure!(*offset < end, "offset {offset} does not exist yet: {topic}/{partition} ends at offset {end}");

    let mut histories = Vec::new();
    let described = admin.describe_topic(topic).await.map_err(super::error_with_advice)?;
    let groups = described.settings.iter().filter_map(|(name, _)| name.strip_prefix(crate::types::QUEUE_SETTING));
    for group in groups.filter_map(|group| group.parse::<GroupName>().ok()) {
        let queue = fetch_queue_state(client, record, &group).await?;
        histories.push(history_in_queue(client, record, group, queue).await?);
    }

    for group in
        super::group::list_consumer_groups(&admin).await?.into_iter().filter(|group| group.kind == GroupKind::Offset)
    {
        let (state, details) = match admin.committed(&group.group, topic).await {
            Err(error) if error.code() == Some(Code::UnknownGroup) => continue,
            Err(error) => ("unknown", error.to_string()),
            Ok(committed) => match committed.get(partition) {
                Some(next) => {
                    (if next > offset { "read" } else { "to be read" }, format!("the committed offset is {next}"))
                }
                None if committed.is_empty() => continue,
                None => ("unknown", "no committed offset in this partition".into()),
            },
        };
        histories.push(RecordHistory {
            group: group.group.to_string(),
            kind: "offset",
            state,
            attempts: None,
            details,
        });
    }

    Ok(histories)
}

/// Fetches the state of a queue in the record's partition, including the state of that record.
async fn fetch_queue_state(
    client: &Client,
    record: &RecordLocation,
    group: &GroupName,
) -> anyhow::Result<QueuePartition> {
    let RecordLocation { topic, partition, offset } = record;
    let states = client.admin().describe_queue(group, std::slice::from_ref(topic), Some(*offset)).await;
    let found = states.map_err(super::error_with_advice)?.into_iter().find(|state| state.partition == *partition);
    found.map(|found| found.state).ok_or_else(|| anyhow::anyhow!("topic {topic} has no partition {partition}"))
}

async fn history_in_queue(
    client: &Client,
    record: &RecordLocation,
    group: GroupName,
    queue: QueuePartition,
) -> anyhow::Result<RecordHistory> {
    let outcome = describe_outcome(&queue, record.offset);
    let RecordState { stage, attempts, reason, not_before_ms, last_ms, behind, .. } = queue.record.unwrap_or_default();
    let last_failure = || format!("last failure {}: {reason}", format_relative_time(last_ms));
    let history = |state, attempts, details| RecordHistory {
        group: group.to_string(),
        kind: "queue",
        state,
        attempts: Some(attempts),
        details,
    };
    let settled = || RecordHistory { attempts: None, ..history("settled", 0, outcome) };

    Ok(match stage {
        Stage::Unborn => history("not there yet", 0, String::new()),
        Stage::Fresh => match behind {
            Some(blocking_offset) => history(
                "waiting",
                0,
                format!("blocked by {}/{}:{blocking_offset}, which has the same key", record.topic, record.partition),
            ),
            None => history("waiting", 0, "waiting for a worker".into()),
        },
        Stage::Leased if attempts > 0 => history("at work", attempts, last_failure()),
        Stage::Leased => history("at work", 0, "leased to a worker, first attempt".into()),
        Stage::Failed if not_before_ms <= super::time::now_ms().unsigned_abs() => {
            history("failed", attempts, format!("{}; waiting for a worker", last_failure()))
        }
        Stage::Failed => history(
            "failed",
            attempts,
            format!("{}; next attempt {}", last_failure(), format_relative_time(not_before_ms)),
        ),
        Stage::Dying => history("dead", attempts, format!("{}; being moved to the dead-letter topic", last_failure())),
        // This queue has dead-lettered nothing, so a dead letter that names this record is from an earlier topic or
        // queue of the same name.
        Stage::Settled if queue.dead == 0 => settled(),
        Stage::Settled => match find_dead_letter(client, record, &group).await? {
            Some(dead_letter) => {
                let letter = DeadLetter::from(&dead_letter);
                let location = RecordLocation {
                    topic: dead_letter.topic,
                    partition: dead_letter.partition,
                    offset: dead_letter.offset,
                };
                // A dead-letter topic that the user created may lack the `dlq` queue.
                let listed = fetch_queue_state(client, &location, &dlq::DLQ_GROUP.parse()?)
                    .await
                    .ok()
                    .and_then(|list| list.record);
                let follow_up = match listed.map(|listed| listed.stage) {
                    Some(Stage::Settled) => "already replayed or purged".to_owned(),
                    _ => format!("see `highwater dlq list {} -g {group}`", record.topic),
                };
                history("dead", letter.attempts, format!("{}; {follow_up}", letter.reason))
            }
            None => settled(),
        },
    })
}

/// Describes how a record without a dead letter was settled. A queue keeps only totals, so all outcomes seen in the
/// partition are named.
fn describe_outcome(queue: &QueuePartition, offset: u64) -> String {
    let total = queue.unsettled + queue.accepted + queue.dead + queue.expired + queue.purged;
    let start_offset = queue.end.saturating_sub(total);
    if offset < start_offset {
        return format!("skipped: the queue started at offset {start_offset}");
    }

    let outcomes = [(queue.accepted, "completed by a worker"), (queue.expired, "expired"), (queue.purged, "purged")];
    let outcomes: Vec<_> =
        outcomes.into_iter().filter(|(records, _)| *records > 0).map(|(_, outcome)| outcome).collect();
    match (outcomes.join(", or "), queue.dead) {
        (details, _) if details.is_empty() => "moved to another topic (no matching dead letter found)".into(),
        (details, 0) => details,
        (details, _) => format!("{details} (no matching dead letter found)"),
    }
}

/// Finds the newest dead letter of a record, even if it was replayed or purged.
async fn find_dead_letter(
    client: &Client,
    record: &RecordLocation,
    group: &GroupName,
) -> anyhow::Result<Option<Delivery>> {
    let Some(dead) = dlq::find_dead_letter_topic(client, &record.topic, group).await? else { return Ok(None) };
    let origin = format!("{}/{}:{}", record.topic, record.partition, record.offset);
    let mut reader = client.read_all(&dead).await.map_err(super::error_with_advice)?;
    let is_match = |dead: &Delivery| {
        let letter = DeadLetter::from(dead);
        letter.has_origin(&origin) && letter.is_from_queue(&record.topic, group)
    };

    let mut newest = None;
    while let Some(records) = reader.next().await.map_err(super::error_with_advice)? {
        newest = records.into_iter().rfind(is_match).or(newest);
    }
    Ok(newest)
}

/// Formats a time relative to now: `3 s ago`, `in 5 min`.
fn format_relative_time(ms: u64) -> String {
    let Ok(at) = Timestamp::from_millisecond(i64::try_from(ms).unwrap_or(i64::MAX)) else { return "never".into() };
    let now = Timestamp::from_millisecond(super::time::now_ms()).unwrap_or(at);
    let since = now.duration_since(at);
    let format_span =
        |span: Duration| super::time::format_duration(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    match since > SignedDuration::ZERO {
        true => format!("{} ago", format_span(since.unsigned_abs())),
        false => format!("in {}", format_span(since.unsigned_abs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_explains_finished_job_using_only_outcomes_that_occurred_in_its_partition() {
        let queue =
            |accepted, expired| QueuePartition { end: 9, unsettled: 2, accepted, expired, ..Default::default() };
        assert_eq!(describe_outcome(&queue(4, 0), 3), "completed by a worker");
        assert_eq!(describe_outcome(&queue(0, 4), 3), "expired");
        assert_eq!(describe_outcome(&queue(2, 2), 3), "completed by a worker, or expired");
        assert_eq!(describe_outcome(&queue(4, 0), 2), "skipped: the queue started at offset 3");
    }
}

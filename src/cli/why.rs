//! `highwater why`: shows what happened to one record, in each consumer group and work queue that reads its topic. A
//! record is *settled* once it has left a queue: completed, dead-lettered, expired or purged. A *dead letter* is its
//! copy in the dead-letter topic.

use super::{
    Context,
    dlq::{self, Letter},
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
    record: Place,
}

#[derive(Clone)]
struct Place {
    topic: TopicName,
    partition: u32,
    offset: u64,
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let place = || {
            let (topic, rest) = text.rsplit_once('/')?;
            let (partition, offset) = rest.split_once(':')?;
            Some(Self { topic: topic.parse().ok()?, partition: partition.parse().ok()?, offset: offset.parse().ok()? })
        };
        place().ok_or_else(|| "expected TOPIC/PARTITION:OFFSET, such as jobs/3:4711".into())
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
    said: String,
}

impl Row for RecordHistory {
    const COLUMNS: &'static [&'static str] = &["GROUP", "KIND", "STATE", "FAILURES", "DETAILS"];
    fn cells(&self) -> Vec<String> {
        let said = output::harmless(self.said.as_bytes());
        let attempts = super::output::or_dash(self.attempts);
        vec![self.group.clone(), self.kind.into(), self.state.into(), attempts, said]
    }
}

pub(super) async fn run(context: Context, args: Args) -> anyhow::Result<ExitCode> {
    let lives = context.ask(async |client| lives(client, &args.record).await).await?;
    context.output.rows(&lives, "no consumer group or work queue reads this topic")?;
    Ok(ExitCode::SUCCESS)
}

async fn lives(client: &Client, record: &Place) -> anyhow::Result<Vec<RecordHistory>> {
    let Place { topic, partition, offset } = record;
    let admin = client.admin();
    let ends = admin.list_offsets(topic, Position::Latest).await.map_err(super::advise)?;
    let end = ends.get(partition).copied();
    let end = end.ok_or_else(|| {
        anyhow::anyhow!("partition {partition} not found: topic {topic} has partitions 0 to {}", ends.len() - 1)
    })?;
    anyhow::ensure!(*offset < end, "offset {offset} does not exist yet: {topic}/{partition} ends at offset {end}");

    let mut lives = Vec::new();
    let described = admin.describe_topic(topic).await.map_err(super::advise)?;
    let groups = described.settings.iter().filter_map(|(name, _)| name.strip_prefix(crate::types::QUEUE_SETTING));
    for group in groups.filter_map(|group| group.parse::<GroupName>().ok()) {
        let queue = state_of(client, record, &group).await?;
        lives.push(in_queue(client, record, group, queue).await?);
    }

    for group in super::group::listed(&admin).await?.into_iter().filter(|group| group.kind == GroupKind::Offset) {
        let (state, said) = match admin.committed(&group.group, topic).await {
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
        lives.push(RecordHistory { group: group.group.to_string(), kind: "offset", state, attempts: None, said });
    }

    Ok(lives)
}

/// Fetches the state of a queue in the record's partition, including the state of that record.
async fn state_of(client: &Client, record: &Place, group: &GroupName) -> anyhow::Result<QueuePartition> {
    let Place { topic, partition, offset } = record;
    let states = client.admin().describe_queue(group, std::slice::from_ref(topic), Some(*offset)).await;
    let found = states.map_err(super::advise)?.into_iter().find(|state| state.partition == *partition);
    found.map(|found| found.state).ok_or_else(|| anyhow::anyhow!("topic {topic} has no partition {partition}"))
}

async fn in_queue(
    client: &Client,
    record: &Place,
    group: GroupName,
    queue: QueuePartition,
) -> anyhow::Result<RecordHistory> {
    let way_out = way_out(&queue, record.offset);
    let RecordState { stage, attempts, reason, not_before_ms, last_ms, behind, .. } = queue.record.unwrap_or_default();
    let last = || format!("last failure {}: {reason}", ago(last_ms));
    let life = |state, attempts, said| RecordHistory {
        group: group.to_string(),
        kind: "queue",
        state,
        attempts: Some(attempts),
        said,
    };
    let settled = || RecordHistory { attempts: None, ..life("settled", 0, way_out) };

    Ok(match stage {
        Stage::Unborn => life("not there yet", 0, String::new()),
        Stage::Fresh => match behind {
            Some(head) => life(
                "waiting",
                0,
                format!("blocked by {}/{}:{head}, which has the same key", record.topic, record.partition),
            ),
            None => life("waiting", 0, "waiting for a worker".into()),
        },
        Stage::Leased if attempts > 0 => life("at work", attempts, last()),
        Stage::Leased => life("at work", 0, "leased to a worker, first attempt".into()),
        Stage::Failed if not_before_ms <= super::time::now_ms().unsigned_abs() => {
            life("failed", attempts, format!("{}; waiting for a worker", last()))
        }
        Stage::Failed => life("failed", attempts, format!("{}; next attempt {}", last(), ago(not_before_ms))),
        Stage::Dying => life("dead", attempts, format!("{}; being moved to the dead-letter topic", last())),
        // This queue has dead-lettered nothing, so a dead letter that names this record is from an earlier topic or
        // queue of the same name.
        Stage::Settled if queue.dead == 0 => settled(),
        Stage::Settled => match dead(client, record, &group).await? {
            Some(dead) => {
                let letter = Letter::from(&dead);
                let place = Place { topic: dead.topic, partition: dead.partition, offset: dead.offset };
                // A dead-letter topic that the user created may lack the `dlq` queue.
                let listed = state_of(client, &place, &dlq::DLQ.parse()?).await.ok().and_then(|list| list.record);
                let then = match listed.map(|listed| listed.stage) {
                    Some(Stage::Settled) => "already replayed or purged".to_owned(),
                    _ => format!("see `highwater dlq list {} -g {group}`", record.topic),
                };
                life("dead", letter.attempts, format!("{}; {then}", letter.reason))
            }
            None => settled(),
        },
    })
}

/// Describes how a record without a dead letter was settled. A queue keeps only totals, so all outcomes seen in the
/// partition are named.
fn way_out(queue: &QueuePartition, offset: u64) -> String {
    let counted = queue.unsettled + queue.accepted + queue.dead + queue.expired + queue.purged;
    let began = queue.end.saturating_sub(counted);
    if offset < began {
        return format!("skipped: the queue started at offset {began}");
    }

    let ways = [(queue.accepted, "completed by a worker"), (queue.expired, "expired"), (queue.purged, "purged")];
    let ways: Vec<_> = ways.into_iter().filter(|(records, _)| *records > 0).map(|(_, way)| way).collect();
    match (ways.join(", or "), queue.dead) {
        (said, _) if said.is_empty() => "moved to another topic (no matching dead letter found)".into(),
        (said, 0) => said,
        (said, _) => format!("{said} (no matching dead letter found)"),
    }
}

/// Finds the newest dead letter of a record, even if it was replayed or purged.
async fn dead(client: &Client, record: &Place, group: &GroupName) -> anyhow::Result<Option<Delivery>> {
    let Some(dead) = dlq::topic_of(client, &record.topic, group).await? else { return Ok(None) };
    let from = format!("{}/{}:{}", record.topic, record.partition, record.offset);
    let mut all = client.read_all(&dead).await.map_err(super::advise)?;
    let is_meant = |dead: &Delivery| {
        let letter = Letter::from(dead);
        letter.is_of(&from) && letter.is_from(&record.topic, group)
    };

    let mut newest = None;
    while let Some(records) = all.next().await.map_err(super::advise)? {
        newest = records.into_iter().rfind(is_meant).or(newest);
    }
    Ok(newest)
}

/// Formats a time relative to now: `3 s ago`, `in 5 min`.
fn ago(ms: u64) -> String {
    let Ok(at) = Timestamp::from_millisecond(i64::try_from(ms).unwrap_or(i64::MAX)) else { return "never".into() };
    let now = Timestamp::from_millisecond(super::time::now_ms()).unwrap_or(at);
    let since = now.duration_since(at);
    let length = |span: Duration| super::time::length(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    match since > SignedDuration::ZERO {
        true => format!("{} ago", length(since.unsigned_abs())),
        false => format!("in {}", length(since.unsigned_abs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_settled_record_is_told_only_the_ways_out_that_occurred() {
        let queue =
            |accepted, expired| QueuePartition { end: 9, unsettled: 2, accepted, expired, ..Default::default() };
        assert_eq!(way_out(&queue(4, 0), 3), "completed by a worker");
        assert_eq!(way_out(&queue(0, 4), 3), "expired");
        assert_eq!(way_out(&queue(2, 2), 3), "completed by a worker, or expired");
        assert_eq!(way_out(&queue(4, 0), 2), "skipped: the queue started at offset 3");
    }
}

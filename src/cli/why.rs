//! `highwater why`: shows what happened to one record, in each consumer group and work queue that reads its topic. A
//! record is *settled* once it has left a queue: completed, dead-lettered, expired or purged. A *dead letter* is its
//! copy in the dead-letter topic.

mod queue;

use super::{
    CommandContext, error_with_advice,
    group::WorkerSummary,
    output::{self, Row},
};
use crate::{
    client::{Admin, Client, Code, Delivery, GroupKind, QueueQuery, TopicMetadata},
    types::{GroupName, Position, QUEUE_SETTING, QueueConfig, TopicName},
};
use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use queue::QueuedRecord;
use serde::Serialize;
use std::{fmt, process::ExitCode, str::FromStr, time::Duration};

/// Maximum number of queues that are queried at a time.
const CONCURRENT_QUERIES_MAX: usize = 16;
/// Timeout for reading the record itself; without it, its age and the effect of filters are not shown.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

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

impl fmt::Display for RecordLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}:{}", self.topic, self.partition, self.offset)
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
    /// Number of deliveries, whether or not they failed; absent unless the record is in a queue.
    deliveries: Option<u32>,
    /// The worker that holds the record.
    worker: Option<WorkerSummary>,
    age_ms: Option<u64>,
    /// Reasons why the queue delivers or forwards no records in this partition, if the record waits for that.
    pauses: Vec<String>,
}

impl RecordHistory {
    fn new(group: &GroupName, kind: &'static str, state: &'static str, details: String) -> Self {
        Self {
            group: group.to_string(),
            kind,
            state,
            attempts: None,
            details,
            deliveries: None,
            worker: None,
            age_ms: None,
            pauses: Vec::new(),
        }
    }
}

impl Row for RecordHistory {
    const COLUMNS: &'static [&'static str] = &["GROUP", "KIND", "STATE", "FAILURES", "DETAILS"];
    fn cells(&self) -> Vec<String> {
        let attempts = output::or_dash(self.attempts);
        vec![self.group.clone(), self.kind.into(), self.state.into(), attempts, self.details.clone()]
    }
}

pub(super) async fn run(context: CommandContext, args: Args) -> anyhow::Result<ExitCode> {
    let histories = context.with_client(async |client| collect_histories(client, &args.record).await).await?;
    context.output.print_rows(&histories, "no consumer group or work queue reads this topic")?;
    Ok(ExitCode::SUCCESS)
}

/// Contacts only the leader of the record's own partition, so the topic's other partitions need none.
async fn collect_histories(client: &Client, location: &RecordLocation) -> anyhow::Result<Vec<RecordHistory>> {
    let RecordLocation { topic, partition, offset } = location;
    let admin = client.admin();
    let described = admin.describe_topic(topic).await.map_err(error_with_advice)?;
    let last_partition = described.partitions.len().saturating_sub(1);
    anyhow::ensure!(
        *partition as usize <= last_partition,
        "partition {partition} not found: topic {topic} has partitions 0 to {last_partition}"
    );
    let stored = admin.stored_offsets(&described, *partition).await.map_err(error_with_advice)?;
    let end = stored.end;
    anyhow::ensure!(*offset < end, "offset {offset} does not exist yet: {topic}/{partition} ends at offset {end}");

    let queues: Vec<_> = queue_configs(&described).collect();
    let record = if queues.is_empty() || *offset < stored.start { None } else { read_record(client, location).await };
    let (admin, described, record) = (&admin, std::slice::from_ref(&described), record.as_ref());
    let explanations = stream::iter(&queues).map(|(group, config)| async move {
        let query = QueueQuery::default().partition(*partition).record(*offset);
        let mut found = admin.inspect_queue_in(group, described, query).await.map_err(error_with_advice)?;
        let (queue, details) = found.pop().context("the partition was not described")?;
        let queued = QueuedRecord { location, record, group, config, queue: queue.state, details };
        anyhow::Ok(queued.explain(client).await)
    });

    let mut histories: Vec<_> = explanations.buffered(CONCURRENT_QUERIES_MAX).try_collect().await?;
    histories.extend(histories_in_consumer_groups(admin, location).await?);
    Ok(histories)
}

fn queue_configs(topic: &TopicMetadata) -> impl Iterator<Item = (GroupName, QueueConfig)> {
    let settings = topic.settings.iter();
    settings.filter_map(|(name, text)| Some((name.strip_prefix(QUEUE_SETTING)?.parse().ok()?, text.parse().ok()?)))
}

async fn read_record(client: &Client, location: &RecordLocation) -> Option<Delivery> {
    let start = (location.topic.clone(), location.partition, Position::Offset(location.offset));
    let mut consumer = client.consumer().assign([start]).await.ok()?;
    let records = consumer.poll(READ_TIMEOUT).await.ok()?;
    records.into_iter().find(|record| record.offset == location.offset)
}

async fn histories_in_consumer_groups(admin: &Admin, location: &RecordLocation) -> anyhow::Result<Vec<RecordHistory>> {
    let RecordLocation { topic, partition, offset } = location;
    let groups = super::group::list_consumer_groups(admin).await?;

    let mut histories = Vec::new();
    for group in groups.into_iter().filter(|group| group.kind == GroupKind::Offset) {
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
        histories.push(RecordHistory::new(&group.group, "offset", state, details));
    }
    Ok(histories)
}

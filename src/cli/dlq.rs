//! `highwater dlq`: lists, shows, replays and purges dead letters: records that a work queue gave up on and copied to
//! its dead-letter topic. Only dead letters that are not yet replayed or purged are listed.

use super::{
    CommandContext,
    output::{self, OutputFormat, Row},
    record::JsonOutputRecord,
};
use crate::{
    batch::RecordHeader,
    client::{Browse, Client, Delivery, Record},
    types::{GroupName, QUEUE_SETTING, TopicName},
};
use anyhow::Context as _;
use jiff::Timestamp;
use serde::Serialize;
use std::{collections::BTreeMap, io::Write as _, process::ExitCode};

/// Name of the work queue on a dead-letter topic that tracks which of its records are not yet replayed or purged.
pub(super) const DLQ_GROUP: &str = "dlq";
/// The prefix of the headers that describe a dead letter's history.
const HEADER_PREFIX: &str = "dead-letter-";
/// The number of characters that a table shows of a key.
const KEY_CHARS_MAX: usize = 60;

/// Subcommands of `highwater dlq`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List a queue's dead letters, with the failure reason of each
    #[command(alias = "ls")]
    List(DeadLetterFilter),
    /// Print the values of dead letters
    Show(DeadLetterFilter),
    /// Replay dead letters to their original topic or another one, and remove them from the list
    ///
    /// Replayed records are new records: every consumer group and work queue that reads the topic receives them.
    Replay {
        #[command(flatten)]
        which: DeadLetterFilter,
        /// Destination topic [default: the original topic]
        #[arg(long, value_name = "TOPIC")]
        to: Option<TopicName>,
        /// Only list the records; change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Permanently remove dead letters from the list
    Purge {
        #[command(flatten)]
        which: DeadLetterFilter,
        /// Only list the records; change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Options that select dead letters.
#[derive(clap::Args)]
pub(super) struct DeadLetterFilter {
    /// Original topic of the dead letters
    topic: TopicName,
    /// Work queue that dead-lettered the records [default: the topic's only queue]
    #[arg(short, long, value_name = "GROUP")]
    group: Option<GroupName>,
    /// Only these records, by the numbers that `dlq list` shows [default: all]
    #[arg(value_name = "N")]
    numbers: Vec<u64>,
    /// Only records whose failure reason contains this text
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Only records with this key
    // Not `key`: clap would take it for the global option of that name.
    #[arg(long, value_name = "KEY")]
    with_key: Option<String>,
}

impl DeadLetterFilter {
    fn matches(&self, letter: &DeadLetter) -> bool {
        let Self { numbers, reason, with_key, .. } = self;
        (numbers.is_empty() || numbers.contains(&letter.number))
            && reason.as_ref().is_none_or(|reason| letter.reason.contains(reason))
            && with_key.as_ref().is_none_or(|key| letter.key.as_ref() == Some(key))
    }

    fn matches_all(&self) -> bool {
        self.numbers.is_empty() && self.reason.is_none() && self.with_key.is_none()
    }
}

/// Summary of a dead-lettered record, parsed from its headers.
#[derive(Serialize)]
pub(super) struct DeadLetter {
    #[serde(rename = "n")]
    number: u64,
    /// Original topic, partition and offset of the record.
    #[serde(rename = "from")]
    origin: String,
    group: String,
    key: Option<String>,
    pub(super) attempts: u32,
    /// Time at which the record was dead-lettered.
    #[serde(rename = "died")]
    dead_lettered_at: String,
    pub(super) reason: String,
}

impl DeadLetter {
    /// Whether the record was dead-lettered by the queue of `group` on `topic`: several queues may share a dead-letter
    /// topic.
    pub(super) fn is_from_queue(&self, topic: &TopicName, group: &GroupName) -> bool {
        self.group == group.as_str() && self.origin.split('/').next() == Some(topic.as_str())
    }

    pub(super) fn has_origin(&self, origin: &str) -> bool {
        self.origin == origin
    }
}

impl Row for DeadLetter {
    const COLUMNS: &'static [&'static str] = &["N", "FROM", "KEY", "ATTEMPTS", "DEAD SINCE", "REASON"];
    fn cells(&self) -> Vec<String> {
        let key = match self.key.as_deref().unwrap_or("-") {
            key if key.chars().count() > KEY_CHARS_MAX => {
                key.chars().take(KEY_CHARS_MAX).chain(['…']).collect::<String>()
            }
            key => key.to_owned(),
        };
        let key = output::escape_for_terminal(key.as_bytes());
        let reason = output::escape_for_terminal(self.reason.as_bytes());
        vec![
            self.number.to_string(),
            self.origin.clone(),
            key,
            self.attempts.to_string(),
            self.dead_lettered_at.clone(),
            reason,
        ]
    }
}

impl From<&Delivery> for DeadLetter {
    fn from(record: &Delivery) -> Self {
        let header_text = |name: &str| {
            let header = record.headers.iter().find(|header| header.name.strip_prefix(HEADER_PREFIX) == Some(name));
            let value = header.and_then(|header| header.value.as_deref()).unwrap_or_default();
            String::from_utf8_lossy(value).into_owned()
        };
        let dead_lettered_at = header_text("last-ms").parse().ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        Self {
            number: record.offset,
            origin: format!("{}/{}:{}", header_text("topic"), header_text("partition"), header_text("offset")),
            group: header_text("group"),
            key: record.key.as_deref().map(|key| String::from_utf8_lossy(key).into_owned()),
            attempts: header_text("attempts").parse().unwrap_or(0),
            dead_lettered_at: dead_lettered_at
                .map(|at| at.round(jiff::Unit::Second).unwrap_or(at).to_string())
                .unwrap_or_default(),
            reason: header_text("reason"),
        }
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    context.with_client(async |client| execute(&context, client, command).await).await.map(|()| ExitCode::SUCCESS)
}

/// Returns the queue's dead-letter topic; `None` if that topic does not exist yet.
pub(super) async fn find_dead_letter_topic(
    client: &Client,
    topic: &TopicName,
    group: &GroupName,
) -> anyhow::Result<Option<TopicName>> {
    let admin = client.admin();
    let queues = admin.queues_of(group).await.map_err(super::error_with_advice)?;
    let queue = queues.get(topic).with_context(|| {
        format!("queue {group} not found in topic {topic}; list its queues with `highwater topic describe {topic}`")
    })?;
    let dead_letter_topic = queue.dead_letter_of(topic, group)?;
    Ok(admin
        .topics()
        .await
        .map_err(super::error_with_advice)?
        .into_iter()
        .map(|topic| topic.name)
        .find(|name| *name == dead_letter_topic))
}

async fn find_sole_queue_of_topic(client: &Client, topic: &TopicName) -> anyhow::Result<GroupName> {
    let described = client.admin().describe_topic(topic).await.map_err(super::error_with_advice)?;
    let groups = described.settings.iter().filter_map(|(name, _)| name.strip_prefix(QUEUE_SETTING));
    match groups.collect::<Vec<_>>()[..] {
        [] => anyhow::bail!("topic {topic} has no work queue"),
        [group] => Ok(group.parse()?),
        ref groups => anyhow::bail!("topic {topic} has several queues ({}); select one with -g", groups.join(", ")),
    }
}

async fn execute(context: &CommandContext, client: &Client, command: Command) -> anyhow::Result<()> {
    let (Command::List(which) | Command::Show(which) | Command::Replay { which, .. } | Command::Purge { which, .. }) =
        &command;
    let group = match &which.group {
        Some(group) => group.clone(),
        None => find_sole_queue_of_topic(client, &which.topic).await?,
    };

    let qualifier = if which.matches_all() { "" } else { " that match the filter" };
    let empty_notice = format!("queue {group} of topic {} has no dead letters{qualifier}", which.topic);
    let browse = match find_dead_letter_topic(client, &which.topic, &group).await? {
        Some(dead_letter_topic) => {
            Some(client.browse(&DLQ_GROUP.parse()?, &dead_letter_topic).await.map_err(super::error_with_advice)?)
        }
        None => None,
    };
    let mut pages =
        DeadLetterPages { browse, filter: which, group: &group, not_found: which.numbers.clone(), count: 0 };

    match &command {
        Command::List(_) | Command::Replay { dry_run: true, .. } | Command::Purge { dry_run: true, .. } => {
            let mut letters = Vec::new();
            while let Some(page) = pages.next_page().await? {
                if context.output == OutputFormat::Json {
                    // JSON is streamed with one record per line, since there may be many.
                    page.iter().try_for_each(|(letter, _)| output::print_line(serde_json::to_string(letter)?))?;
                    continue;
                }
                letters.extend(page.into_iter().map(|(letter, _)| letter));
            }

            if !letters.is_empty() {
                context.output.print_rows(&letters, "")?;
            }
        }
        Command::Show(_) => {
            while let Some(page) = pages.next_page().await? {
                for (letter, record) in page {
                    if context.output == OutputFormat::Json {
                        output::print_line(serde_json::to_string(&JsonOutputRecord::from(&record))?)?;
                        continue;
                    }

                    let DeadLetter { number, origin, attempts, dead_lettered_at, reason, .. } = letter;
                    let attempts = output::pluralize(attempts.into(), "attempt");
                    context.print_hint(|| {
                        format!("{number}: {origin}, dead-lettered at {dead_lettered_at} after {attempts}: {reason}")
                    });
                    let mut out = std::io::stdout();
                    out.write_all(record.value.as_deref().unwrap_or_default())?;
                    out.write_all(b"\n")?;
                }
            }
        }
        Command::Replay { to, .. } => {
            let to = to.as_ref().unwrap_or(&which.topic);
            let producer = client.producer().build();
            while let Some(page) = pages.next_page().await? {
                let mut receipts = Vec::new();
                for (_, record) in &page {
                    receipts.push(producer.send(to_replay_record(record, to)).await.map_err(super::error_with_advice)?);
                }
                for receipt in receipts {
                    receipt.await.map_err(super::error_with_advice)?;
                }

                // Records leave the list only after their copies are acknowledged, so that a crash loses none.
                purge_page(client, &page).await?;
            }

            let summary = || format!("{} replayed to {to}", output::pluralize(pages.count, "record"));
            context.output.print_value(&serde_json::json!({ "replayed": pages.count, "to": to.as_str() }), summary)?;
            if pages.count > 0 {
                context.print_hint(|| {
                    format!("every consumer group and queue that reads {to} receives them as new records")
                });
            }
        }
        Command::Purge { .. } => {
            while let Some(page) = pages.next_page().await? {
                purge_page(client, &page).await?;
            }
            let summary = || format!("{} purged", output::pluralize(pages.count, "dead letter"));
            context.output.print_value(&serde_json::json!({ "purged": pages.count }), summary)?;
        }
    }

    let not_found: Vec<_> = pages.not_found.iter().map(u64::to_string).collect();
    anyhow::ensure!(
        not_found.is_empty(),
        "dead letters not found: {}; list the available ones with `highwater dlq list {} -g {group}`",
        not_found.join(", "),
        which.topic
    );

    if pages.count == 0 {
        context.print_hint(|| empty_notice);
    }
    Ok(())
}

/// Reader that returns, page by page, the dead letters that a command's options select.
struct DeadLetterPages<'a> {
    /// Cursor over the dead-letter topic; absent if that topic does not exist yet (the first dead letter creates it).
    browse: Option<Browse>,
    filter: &'a DeadLetterFilter,
    group: &'a GroupName,
    /// Numbers of requested dead letters that have not been found yet.
    not_found: Vec<u64>,
    /// Number of records returned so far.
    count: u64,
}

impl DeadLetterPages<'_> {
    async fn next_page(&mut self) -> anyhow::Result<Option<Vec<(DeadLetter, Delivery)>>> {
        let Self { browse: Some(browse), filter, group, not_found, count } = self else { return Ok(None) };
        while let Some(records) = browse.next().await.map_err(super::error_with_advice)? {
            let letters = records.into_iter().map(|record| (DeadLetter::from(&record), record));
            let mut page: Vec<_> = letters.filter(|(letter, _)| letter.is_from_queue(&filter.topic, group)).collect();
            not_found.retain(|n| page.iter().all(|(letter, _)| letter.number != *n));
            page.retain(|(letter, _)| filter.matches(letter));
            if !page.is_empty() {
                *count += page.len() as u64;
                return Ok(Some(page));
            }
        }
        Ok(None)
    }
}

async fn purge_page(client: &Client, page: &[(DeadLetter, Delivery)]) -> anyhow::Result<()> {
    let mut by_partition: BTreeMap<_, Vec<(u64, u64)>> = BTreeMap::new();
    for (_, record) in page {
        let ranges = by_partition.entry((&record.topic, record.partition)).or_default();
        match ranges.last_mut() {
            Some(last) if last.1 == record.offset => last.1 += 1,
            _ => ranges.push((record.offset, record.offset + 1)),
        }
    }

    for ((topic, partition), ranges) in by_partition {
        let purged = client.admin().purge_queue(&DLQ_GROUP.parse()?, topic, partition, ranges).await;
        purged.map_err(super::error_with_advice)?;
    }
    Ok(())
}

/// Rebuilds the original record for topic `to`, without the dead-letter headers.
fn to_replay_record(record: &Delivery, to: &TopicName) -> Record {
    let headers = record.headers.iter().filter(|header: &&RecordHeader| !header.name.starts_with(HEADER_PREFIX));
    Record {
        topic: to.clone(),
        partition: None,
        timestamp: Some(record.timestamp),
        key: record.key.clone(),
        value: record.value.clone(),
        headers: headers.cloned().collect(),
    }
}

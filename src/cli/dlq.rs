//! `highwater dlq`: lists, shows, replays and purges dead letters: records that a work queue gave up on and copied to
//! its dead-letter topic. Only dead letters that are not yet replayed or purged are listed.

use super::{
    Context,
    output::{self, Output, Row},
    record::Consumed,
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
pub(super) const DLQ: &str = "dlq";
/// The prefix of the headers that describe a dead letter's history.
const PREFIX: &str = "dead-letter-";
/// The number of characters that a table shows of a key.
const KEY_CHARS: usize = 60;

/// Subcommands of `highwater dlq`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List a queue's dead letters, with the failure reason of each
    #[command(alias = "ls")]
    List(Which),
    /// Print the values of dead letters
    Show(Which),
    /// Replay dead letters to their original topic or another one, and remove them from the list
    ///
    /// Replayed records are new records: every consumer group and work queue that reads the topic receives them.
    Replay {
        #[command(flatten)]
        which: Which,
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
        which: Which,
        /// Only list the records; change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Options that select dead letters.
#[derive(clap::Args)]
pub(super) struct Which {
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

impl Which {
    fn has(&self, letter: &Letter) -> bool {
        let Self { numbers, reason, with_key, .. } = self;
        (numbers.is_empty() || numbers.contains(&letter.n))
            && reason.as_ref().is_none_or(|reason| letter.reason.contains(reason))
            && with_key.as_ref().is_none_or(|key| letter.key.as_ref() == Some(key))
    }

    fn is_all(&self) -> bool {
        self.numbers.is_empty() && self.reason.is_none() && self.with_key.is_none()
    }
}

/// Summary of a dead-lettered record, parsed from its headers.
#[derive(Serialize)]
pub(super) struct Letter {
    n: u64,
    /// Original topic, partition and offset of the record.
    from: String,
    group: String,
    key: Option<String>,
    pub(super) attempts: u32,
    /// Time at which the record was dead-lettered.
    died: String,
    pub(super) reason: String,
}

impl Letter {
    /// Whether the record was dead-lettered by the queue of `group` on `topic`: several queues may share a dead-letter
    /// topic.
    pub(super) fn is_from(&self, topic: &TopicName, group: &GroupName) -> bool {
        self.group == group.as_str() && self.from.split('/').next() == Some(topic.as_str())
    }

    pub(super) fn is_of(&self, record: &str) -> bool {
        self.from == record
    }
}

impl Row for Letter {
    const COLUMNS: &'static [&'static str] = &["N", "FROM", "KEY", "ATTEMPTS", "DEAD SINCE", "REASON"];
    fn cells(&self) -> Vec<String> {
        let key = match self.key.as_deref().unwrap_or("-") {
            key if key.chars().count() > KEY_CHARS => key.chars().take(KEY_CHARS).chain(['…']).collect::<String>(),
            key => key.to_owned(),
        };
        let key = output::harmless(key.as_bytes());
        let reason = output::harmless(self.reason.as_bytes());
        vec![self.n.to_string(), self.from.clone(), key, self.attempts.to_string(), self.died.clone(), reason]
    }
}

impl From<&Delivery> for Letter {
    fn from(record: &Delivery) -> Self {
        let fact = |name: &str| {
            let header = record.headers.iter().find(|header| header.name.strip_prefix(PREFIX) == Some(name));
            let value = header.and_then(|header| header.value.as_deref()).unwrap_or_default();
            String::from_utf8_lossy(value).into_owned()
        };
        let died = fact("last-ms").parse().ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        Self {
            n: record.offset,
            from: format!("{}/{}:{}", fact("topic"), fact("partition"), fact("offset")),
            group: fact("group"),
            key: record.key.as_deref().map(|key| String::from_utf8_lossy(key).into_owned()),
            attempts: fact("attempts").parse().unwrap_or(0),
            died: died.map(|at| at.round(jiff::Unit::Second).unwrap_or(at).to_string()).unwrap_or_default(),
            reason: fact("reason"),
        }
    }
}

pub(super) async fn run(context: Context, command: Command) -> anyhow::Result<ExitCode> {
    context.ask(async |client| ask(&context, client, command).await).await.map(|()| ExitCode::SUCCESS)
}

/// Returns the queue's dead-letter topic; `None` if that topic does not exist yet.
pub(super) async fn topic_of(
    client: &Client,
    topic: &TopicName,
    group: &GroupName,
) -> anyhow::Result<Option<TopicName>> {
    let admin = client.admin();
    let queues = admin.queues_of(group).await.map_err(super::advise)?;
    let queue = queues.get(topic).with_context(|| {
        format!("queue {group} not found in topic {topic}; list its queues with `highwater topic describe {topic}`")
    })?;
    let dead = queue.dead_letter_of(topic, group)?;
    Ok(admin.topics().await.map_err(super::advise)?.into_iter().map(|topic| topic.name).find(|name| *name == dead))
}

async fn only_queue_of(client: &Client, topic: &TopicName) -> anyhow::Result<GroupName> {
    let described = client.admin().describe_topic(topic).await.map_err(super::advise)?;
    let groups = described.settings.iter().filter_map(|(name, _)| name.strip_prefix(QUEUE_SETTING));
    match groups.collect::<Vec<_>>()[..] {
        [] => anyhow::bail!("topic {topic} has no work queue"),
        [group] => Ok(group.parse()?),
        ref groups => anyhow::bail!("topic {topic} has several queues ({}); select one with -g", groups.join(", ")),
    }
}

async fn ask(context: &Context, client: &Client, command: Command) -> anyhow::Result<()> {
    let (Command::List(which) | Command::Show(which) | Command::Replay { which, .. } | Command::Purge { which, .. }) =
        &command;
    let group = match &which.group {
        Some(group) => group.clone(),
        None => only_queue_of(client, &which.topic).await?,
    };

    let like = if which.is_all() { "" } else { " that match the filter" };
    let nothing = format!("queue {group} of topic {} has no dead letters{like}", which.topic);
    let browse = match topic_of(client, &which.topic, &group).await? {
        Some(dead) => Some(client.browse(&DLQ.parse()?, &dead).await.map_err(super::advise)?),
        None => None,
    };
    let mut left = Pages { browse, which, group: &group, unseen: which.numbers.clone(), count: 0 };

    match &command {
        Command::List(_) | Command::Replay { dry_run: true, .. } | Command::Purge { dry_run: true, .. } => {
            let mut letters = Vec::new();
            while let Some(page) = left.read().await? {
                if context.output == Output::Json {
                    // JSON is streamed with one record per line, since there may be many.
                    page.iter().try_for_each(|(letter, _)| output::say(serde_json::to_string(letter)?))?;
                    continue;
                }
                letters.extend(page.into_iter().map(|(letter, _)| letter));
            }

            if !letters.is_empty() {
                context.output.rows(&letters, "")?;
            }
        }
        Command::Show(_) => {
            while let Some(page) = left.read().await? {
                for (letter, record) in page {
                    if context.output == Output::Json {
                        output::say(serde_json::to_string(&Consumed::from(&record))?)?;
                        continue;
                    }

                    let Letter { n, from, attempts, died, reason, .. } = letter;
                    let attempts = output::counted(attempts.into(), "attempt");
                    context.hint(|| format!("{n}: {from}, dead-lettered at {died} after {attempts}: {reason}"));
                    let mut out = std::io::stdout();
                    out.write_all(record.value.as_deref().unwrap_or_default())?;
                    out.write_all(b"\n")?;
                }
            }
        }
        Command::Replay { to, .. } => {
            let to = to.as_ref().unwrap_or(&which.topic);
            let producer = client.producer().build();
            while let Some(page) = left.read().await? {
                let mut receipts = Vec::new();
                for (_, record) in &page {
                    receipts.push(producer.send(again(record, to)).await.map_err(super::advise)?);
                }
                for receipt in receipts {
                    receipt.await.map_err(super::advise)?;
                }

                // Records leave the list only after their copies are acknowledged, so that a crash loses none.
                forget(client, &page).await?;
            }

            let said = || format!("{} replayed to {to}", output::counted(left.count, "record"));
            context.output.value(&serde_json::json!({ "replayed": left.count, "to": to.as_str() }), said)?;
            if left.count > 0 {
                context.hint(|| format!("every consumer group and queue that reads {to} receives them as new records"));
            }
        }
        Command::Purge { .. } => {
            while let Some(page) = left.read().await? {
                forget(client, &page).await?;
            }
            let said = || format!("{} purged", output::counted(left.count, "dead letter"));
            context.output.value(&serde_json::json!({ "purged": left.count }), said)?;
        }
    }

    let unseen: Vec<_> = left.unseen.iter().map(u64::to_string).collect();
    anyhow::ensure!(
        unseen.is_empty(),
        "dead letters not found: {}; list the available ones with `highwater dlq list {} -g {group}`",
        unseen.join(", "),
        which.topic
    );

    if left.count == 0 {
        context.hint(|| nothing);
    }
    Ok(())
}

/// Reader that returns, page by page, the dead letters that a command's options select.
struct Pages<'a> {
    /// Cursor over the dead-letter topic; absent if that topic does not exist yet (the first dead letter creates it).
    browse: Option<Browse>,
    which: &'a Which,
    group: &'a GroupName,
    /// Numbers of requested dead letters that have not been found yet.
    unseen: Vec<u64>,
    /// Number of records returned so far.
    count: u64,
}

impl Pages<'_> {
    async fn read(&mut self) -> anyhow::Result<Option<Vec<(Letter, Delivery)>>> {
        let Self { browse: Some(browse), which, group, unseen, count } = self else { return Ok(None) };
        while let Some(records) = browse.next().await.map_err(super::advise)? {
            let letters = records.into_iter().map(|record| (Letter::from(&record), record));
            let mut page: Vec<_> = letters.filter(|(letter, _)| letter.is_from(&which.topic, group)).collect();
            unseen.retain(|n| page.iter().all(|(letter, _)| letter.n != *n));
            page.retain(|(letter, _)| which.has(letter));
            if !page.is_empty() {
                *count += page.len() as u64;
                return Ok(Some(page));
            }
        }
        Ok(None)
    }
}

async fn forget(client: &Client, page: &[(Letter, Delivery)]) -> anyhow::Result<()> {
    let mut by_partition: BTreeMap<_, Vec<(u64, u64)>> = BTreeMap::new();
    for (_, record) in page {
        let records = by_partition.entry((&record.topic, record.partition)).or_default();
        match records.last_mut() {
            Some(last) if last.1 == record.offset => last.1 += 1,
            _ => records.push((record.offset, record.offset + 1)),
        }
    }

    for ((dead, partition), records) in by_partition {
        let purged = client.admin().purge_queue(&DLQ.parse()?, dead, partition, records).await;
        purged.map_err(super::advise)?;
    }
    Ok(())
}

/// Rebuilds the original record for topic `to`, without the dead-letter headers.
fn again(record: &Delivery, to: &TopicName) -> Record {
    let headers = record.headers.iter().filter(|header: &&RecordHeader| !header.name.starts_with(PREFIX));
    Record {
        topic: to.clone(),
        partition: None,
        timestamp: Some(record.timestamp),
        key: record.key.clone(),
        value: record.value.clone(),
        headers: headers.cloned().collect(),
    }
}

//! `highwater dlq`: lists, shows, replays and purges dead letters: records that a work queue gave up on and copied to
//! its dead-letter topic. Only dead letters that are not yet replayed or purged are listed.

use super::{
    CommandContext,
    output::{self, OutputFormat, Row},
    record::JsonOutputRecord,
};
use crate::{
    client::{Browse, Client, Delivery},
    types::{DEAD_LETTER_QUEUE, GroupName, QUEUE_SETTING, TopicName},
};
use anyhow::Context as _;
use jiff::Timestamp;
use serde::Serialize;
use std::{
    collections::BTreeSet,
    io::{IsTerminal as _, Write as _},
    process::ExitCode,
};

/// Name of the work queue on a dead-letter topic that tracks which of its records are not yet replayed or purged.
pub(super) const DLQ_GROUP: &str = DEAD_LETTER_QUEUE;
/// The number of dead letters that are replayed, purged or aligned in a table together.
const PAGE_LETTERS: usize = 10_000;
/// The size at which a page ends with fewer dead letters, in bytes.
const PAGE_BYTES: usize = 8 << 20;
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
    /// Replayed records are new records: every consumer group and work queue that reads the topic receives them. A dead
    /// letter that cannot be sent is named and stays on the list, and the command fails after replaying the others.
    Replay {
        #[command(flatten)]
        which: DeadLetterFilter,
        /// Destination topic [default: the original topic]
        #[arg(long, value_name = "TOPIC")]
        to: Option<TopicName>,
        /// Deliver the records only to the work queue in which they failed; consumer groups still read them
        #[arg(long)]
        only_failed_queue: bool,
        /// Only list the records; change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Permanently remove dead letters from the list, and free their space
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
    fn matches_content(&self, letter: &Delivery) -> bool {
        let has_reason = |text: &str| letter.dead_letter_header("reason").unwrap_or_default().contains(text);
        let has_key = |text: &str| letter.key.as_deref().is_some_and(|key| String::from_utf8_lossy(key) == text);
        self.reason.as_deref().is_none_or(has_reason) && self.with_key.as_deref().is_none_or(has_key)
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
    /// Description of the parts of the record that the letter lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<String>,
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

    /// Describes the letter in one line that is safe for a terminal.
    fn describe(&self) -> String {
        let Self { number, origin, attempts, dead_lettered_at, reason, .. } = self;
        let attempts = output::pluralize((*attempts).into(), "attempt");
        let line = format!("{number}: {origin}, dead-lettered at {dead_lettered_at} after {attempts}: {reason}");
        output::escape(&line).into_owned()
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
        let reason = match &self.lost {
            Some(lost) => format!("{} (incomplete: {lost})", self.reason),
            None => self.reason.clone(),
        };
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
        let header_text = |name| record.dead_letter_header(name).unwrap_or_default();
        let dead_lettered_at = header_text("last-ms").parse().ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        Self {
            number: record.offset,
            origin: format!("{}/{}:{}", header_text("topic"), header_text("partition"), header_text("offset")),
            group: header_text("group").to_owned(),
            key: record.key.as_deref().map(|key| String::from_utf8_lossy(key).into_owned()),
            attempts: header_text("attempts").parse().unwrap_or(0),
            dead_lettered_at: dead_lettered_at
                .map(|at| at.round(jiff::Unit::Second).unwrap_or(at).to_string())
                .unwrap_or_default(),
            reason: header_text("reason").to_owned(),
            lost: record.dead_letter_header("lost").map(str::to_owned),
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

    let mut pages = DeadLetterPages::open(client, which, &group).await?;
    let (skipped, action) = match &command {
        Command::List(_) | Command::Replay { dry_run: true, .. } | Command::Purge { dry_run: true, .. } => {
            list(context, &mut pages).await?;
            (0, "listed")
        }
        Command::Show(_) => (show(context, client, &mut pages).await?, "shown"),
        Command::Replay { to, only_failed_queue, .. } => {
            let to = to.as_ref().unwrap_or(&which.topic);
            (replay(context, client, &mut pages, to, only_failed_queue.then_some(&group)).await?, "replayed")
        }
        Command::Purge { .. } => {
            while let Some(page) = pages.next_page().await? {
                client.purge_letters(page.iter()).await.map_err(super::error_with_advice)?;
            }
            let summary = || format!("{} purged", output::pluralize(pages.count, "dead letter"));
            context.output.print_value(&serde_json::json!({ "purged": pages.count }), summary)?;
            (0, "purged")
        }
    };

    let list_command = format!("highwater dlq list {} -g {group}", which.topic);
    let not_found: Vec<_> = pages.not_found.iter().map(u64::to_string).collect();
    anyhow::ensure!(
        not_found.is_empty(),
        "dead letters not found: {}; list the available ones with `{list_command}`",
        not_found.join(", ")
    );
    anyhow::ensure!(
        skipped == 0,
        "{} could not be {action}; list the remaining ones with `{list_command}`",
        output::pluralize(skipped, "dead letter")
    );

    if pages.count == 0 {
        let qualifier = if which.matches_all() { "" } else { " that match the filter" };
        context.print_hint(|| format!("queue {group} of topic {} has no dead letters{qualifier}", which.topic));
    }
    Ok(())
}

async fn list(context: &CommandContext, pages: &mut DeadLetterPages<'_>) -> anyhow::Result<()> {
    let print_table = |rows: Vec<Vec<String>>| output::print_line(output::format_table(DeadLetter::COLUMNS, rows));

    let mut rows = Vec::new();
    while let Some(page) = pages.next_page().await? {
        let letters = page.iter().map(DeadLetter::from);
        if context.output == OutputFormat::Json {
            // JSON is streamed with one record per line, since there may be many.
            let lines: Result<Vec<_>, _> = letters.map(|letter| serde_json::to_string(&letter)).collect();
            output::print_line(lines?.join("\n"))?;
            continue;
        }

        rows.extend(letters.map(|letter| letter.cells()));
        if rows.len() >= PAGE_LETTERS {
            print_table(std::mem::take(&mut rows))?;
        }
    }

    if rows.is_empty() { Ok(()) } else { print_table(rows) }
}

/// Prints the letters' values. Returns the number of letters whose value is lost.
async fn show(context: &CommandContext, client: &Client, pages: &mut DeadLetterPages<'_>) -> anyhow::Result<u64> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut skipped = 0;
    while let Some(page) = pages.next_page().await? {
        for record in page {
            let completed = client.complete_letter(&record).await;
            let is_lost = completed.is_err();
            if let Err(reason) = &completed {
                output::eprint_line(format!("dead letter {}: {}", record.offset, output::escape(reason)));
                skipped += 1;
            }

            let record = completed.ok().flatten().unwrap_or(record);
            if context.output == OutputFormat::Json {
                output::print_line(serde_json::to_string(&JsonOutputRecord::from(&record))?)?;
            } else if !is_lost {
                context.print_hint(|| DeadLetter::from(&record).describe());
                let value = record.value.as_deref().unwrap_or_default();
                let escaped = is_terminal.then(|| output::escape_for_terminal(value));
                std::io::stdout()
                    .write_all(&[escaped.as_ref().map_or(value, |text| text.as_bytes()), b"\n"].concat())?;
            }
        }
    }
    Ok(skipped)
}

/// Replays the letters. Returns the number of those that could not be sent.
async fn replay(
    context: &CommandContext,
    client: &Client,
    pages: &mut DeadLetterPages<'_>,
    to: &TopicName,
    only_queue: Option<&GroupName>,
) -> anyhow::Result<u64> {
    let mut replay = client.replay(to.clone());
    if let Some(group) = only_queue {
        replay = replay.only_queue(group.clone());
    }

    let mut skipped = 0;
    while let Some(page) = pages.next_page().await? {
        for letter in replay.send(&page).await.map_err(super::error_with_advice)? {
            let reason = output::escape(&letter.reason);
            output::eprint_line(format!("dead letter {} was not replayed: {reason}", letter.offset));
            skipped += 1;
        }
    }

    let replayed = pages.count - skipped;
    let mut result = serde_json::json!({ "replayed": replayed, "to": to.as_str() });
    if skipped > 0 {
        result["skipped"] = skipped.into();
    }
    context.output.print_value(&result, || format!("{} replayed to {to}", output::pluralize(replayed, "record")))?;
    if replayed > 0 {
        context.print_hint(|| match only_queue {
            Some(group) => format!("queue {group} and every consumer group that reads {to} receive them"),
            None => format!("every consumer group and queue that reads {to} receives them as new records"),
        });
    }
    Ok(skipped)
}

/// Reader that returns, page by page, the dead letters that a command's options select.
struct DeadLetterPages<'a> {
    /// Cursor over the dead-letter topic; absent if that topic does not exist yet (the first dead letter creates it).
    browse: Option<Browse>,
    filter: &'a DeadLetterFilter,
    group: &'a GroupName,
    /// Numbers of the requested dead letters; empty if all are requested.
    numbers: BTreeSet<u64>,
    /// Those of `numbers` that have not been found yet.
    not_found: BTreeSet<u64>,
    /// Number of records returned so far.
    count: u64,
}

impl<'a> DeadLetterPages<'a> {
    async fn open(client: &Client, filter: &'a DeadLetterFilter, group: &'a GroupName) -> anyhow::Result<Self> {
        let browse = match find_dead_letter_topic(client, &filter.topic, group).await? {
            Some(topic) => Some(client.browse(&DLQ_GROUP.parse()?, &topic).await.map_err(super::error_with_advice)?),
            None => None,
        };
        let mut numbers = BTreeSet::new();
        numbers.extend(&filter.numbers);
        Ok(Self { browse, filter, group, not_found: numbers.clone(), numbers, count: 0 })
    }

    async fn next_page(&mut self) -> anyhow::Result<Option<Vec<Delivery>>> {
        let Self { browse: Some(browse), filter, group, numbers, not_found, count } = self else { return Ok(None) };

        let mut page = Vec::new();
        let mut bytes = 0;
        while page.len() < PAGE_LETTERS
            && bytes < PAGE_BYTES
            && let Some(records) = browse.next().await.map_err(super::error_with_advice)?
        {
            // A letter keeps its whole batch in memory, so those that are left out count too.
            let read_bytes: usize = records.iter().map(content_bytes).sum();
            for record in records {
                if record.dead_letter_header("topic") == Some(filter.topic.as_str())
                    && record.dead_letter_header("group") == Some(group.as_str())
                    && (numbers.is_empty() || numbers.contains(&record.offset))
                {
                    not_found.remove(&record.offset);
                    if filter.matches_content(&record) {
                        page.push(record);
                    }
                }
            }
            if !page.is_empty() {
                bytes += read_bytes;
            }
        }

        *count += page.len() as u64;
        Ok(Some(page).filter(|page| !page.is_empty()))
    }
}

fn content_bytes(record: &Delivery) -> usize {
    let header_values = record.headers.iter().map(|header| &header.value);
    let fields = [&record.key, &record.value].into_iter().chain(header_values).flatten();
    fields.map(|field| field.len()).sum::<usize>() + record.headers.iter().map(|it| it.name.len()).sum::<usize>()
}

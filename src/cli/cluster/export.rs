//! `highwater cluster export` and `highwater cluster apply`: topics, their settings and their work queues as a TOML
//! file.
//!
//! **Invariant:** applying a file changes only what the file states, and nothing unless the whole file is valid.

mod file;
mod order;
mod plan;
#[cfg(test)]
mod tests;

use crate::{
    cli::{CommandContext, error_with_advice, output},
    client::TopicMetadata,
    types::{QUEUE_SETTING, QueueConfig, RESTORE_SETTING},
};
use file::TopicsFile;
use plan::{Action, Plan};
use serde::Serialize;
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode};

/// Settings or options by name, with their values as text.
type Values = BTreeMap<String, String>;

// A doc comment would replace the command's description.
#[derive(clap::Args)]
pub(in crate::cli) struct ApplyArgs {
    /// TOML file, as `cluster export` prints it; - reads stdin
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// A topic as the file describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
struct Definition {
    partitions: u32,
    replication_factor: u32,
    settings: Values,
    queues: BTreeMap<String, Values>,
}

impl From<&TopicMetadata> for Definition {
    fn from(topic: &TopicMetadata) -> Self {
        let partitions = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
        let mut definition = Self { partitions, replication_factor: topic.replication_factor, ..Self::default() };
        for (name, value) in &topic.settings {
            match name.strip_prefix(QUEUE_SETTING) {
                Some(group) => drop(definition.queues.insert(group.to_owned(), split_queue(value))),
                None => drop(definition.settings.insert(name.clone(), value.clone())),
            }
        }
        definition
    }
}

/// Splits the text of a queue into its options. The id is left out: each cluster assigns its own.
fn split_queue(text: &str) -> Values {
    let (options, filter) = QueueConfig::split_filter(text);
    let options = options.split_whitespace().filter_map(|option| option.split_once('='));
    let options = options.filter(|(name, _)| *name != "id").chain(filter.map(|filter| ("filter", filter)));

    let mut values = Values::new();
    values.extend(options.map(|(name, value)| (name.to_owned(), value.to_owned())));
    values
}

/// Joins options into the text of a queue.
fn join_queue(options: &Values) -> String {
    let others = options.iter().filter(|(name, _)| *name != "filter");
    let all = others.chain(options.get_key_value("filter")).map(|(name, value)| format!("{name}={value}"));
    all.collect::<Vec<_>>().join(" ")
}

pub(super) async fn export(context: &CommandContext) -> anyhow::Result<ExitCode> {
    #[derive(Serialize)]
    struct Export {
        topics: BTreeMap<String, Definition>,
    }

    let topics = context.with_client(async |client| client.admin().topics().await.map_err(error_with_advice)).await?;
    let mut export = Export { topics: BTreeMap::new() };
    for topic in &topics {
        let definition = Definition::from(topic);
        match definition.settings.contains_key(RESTORE_SETTING) {
            true => output::eprint_line(format!("warning: left out topic {}, which is being restored", topic.name)),
            false => drop(export.topics.insert(topic.name.to_string(), definition)),
        }
    }

    context.output.print_value(&export, || to_toml(&export.topics))?;
    Ok(ExitCode::SUCCESS)
}

/// Formats topics as TOML, sorted by name at every level. The text has no final line break.
fn to_toml(topics: &BTreeMap<String, Definition>) -> String {
    let mut text = String::from("# Topics, settings and work queues, for `highwater cluster apply`.");
    for (name, Definition { partitions, replication_factor, settings, queues }) in topics {
        let topic = format!("topics.{}", toml_key(name));
        text += &format!("\n\n[{topic}]\npartitions = {partitions}\nreplication_factor = {replication_factor}");

        let settings = (!settings.is_empty()).then(|| ("settings".to_owned(), settings));
        let queues = queues.iter().map(|(group, options)| (format!("queues.{}", toml_key(group)), options));
        for (table, values) in settings.into_iter().chain(queues) {
            text += &format!("\n\n[{topic}.{table}]");
            for (name, value) in values {
                let is_integer = value.parse::<i64>().is_ok_and(|number| number.to_string() == *value);
                text +=
                    &format!("\n{} = {}", toml_key(name), if is_integer { value.clone() } else { toml_string(value) });
            }
        }
    }
    text
}

fn toml_key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_bare { name.to_owned() } else { toml_string(name) }
}

/// Quotes a text. It escapes everything that the output would otherwise escape in its own way.
fn toml_string(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if output::escape(c.encode_utf8(&mut [0; 4])).len() != c.len_utf8() => {
                quoted += &format!("\\u{:04X}", u32::from(c));
            }
            c => quoted.push(c),
        }
    }
    quoted + "\""
}

pub(super) async fn apply(context: &CommandContext, args: ApplyArgs) -> anyhow::Result<ExitCode> {
    let file = TopicsFile::read(&args.file)?;
    let client = context.connect().await?;
    let result = apply_file(context, &client.admin(), &file, args.dry_run).await;
    client.disconnect().await;
    result
}

async fn apply_file(
    context: &CommandContext,
    admin: &crate::client::Admin,
    file: &TopicsFile,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    let plan = crate::cli::await_response(Plan::new(admin, file)).await?;
    context.output.print_rows(&plan.differences, "no differences")?;
    if plan.other_topics > 0 {
        context.print_hint(|| {
            format!("not in the file, and kept: {}", output::pluralize(plan.other_topics as u64, "topic"))
        });
    }
    if !dry_run {
        plan.apply(admin).await?;
    }

    let count = |actions: &[Action]| plan.differences.iter().filter(|it| actions.contains(&it.action)).count() as u64;
    let changes = count(&[Action::Create, Action::Add, Action::Change]);
    if changes > 0 {
        let changes = output::pluralize(changes, "change");
        context.print_hint(|| if dry_run { format!("dry run: {changes} not made") } else { format!("made {changes}") });
    }
    if plan.moves_replicas() && !dry_run {
        context.print_hint(|| "replicas move in the background; follow them with `highwater cluster moves`".into());
    }

    match count(&[Action::Refuse]) {
        0 => Ok(ExitCode::SUCCESS),
        refused => {
            anyhow::bail!("{} cannot be applied; see the reasons above", output::pluralize(refused, "difference"))
        }
    }
}

//! `highwater group`: lists and describes consumer groups and work queues; resets and deletes consumer groups.

mod describe;
mod queue;

pub(super) use describe::{format_retention_notice, subtract_removed_records_from_lag};
pub(super) use queue::WorkerSummary;

use super::{
    CommandContext,
    output::{self, OutputFormat, Row, or_dash},
    time,
    topic::queues_of_topic,
};
use highwater_client::{Admin, AdminError, Code, GroupKind, GroupListing, TopicMetadata};
use highwater_protocol::types::{
    DEAD_LETTER_QUEUE, GroupName, Position, QueueMode, TopicName,
    roles::TopicRole,
    settings::{TopicSettings as _, queue_setting},
};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::timeout;

/// Longest time that a command spends on finding out whether a consumer group and a work queue share a name.
const NAME_CONFLICT_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Subcommands of `highwater group`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List all consumer groups and work queues
    #[command(alias = "ls")]
    List,
    /// Show a consumer group's members, offsets and lag, or a work queue's records, workers and pauses
    Describe {
        /// Name of the consumer group or work queue
        group: GroupName,
    },
    /// Reset the committed offsets of a consumer group that has no active members
    Reset {
        /// Consumer group name
        group: GroupName,
        /// New position: earliest, latest, an offset, a time (2026-01-31T10:00Z; UTC by default; @SECONDS since 1970)
        /// or an age (2h, 7d)
        #[arg(long, value_name = "POSITION", value_parser = time::parse_position, allow_hyphen_values = true)]
        to: Position,
        /// Reset only this topic; can be repeated [default: all topics of the consumer group]
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<TopicName>,
        /// Reset only this partition of the topics; can be repeated [default: all]
        #[arg(long = "partition", value_name = "N", requires = "topics")]
        partitions: Vec<u32>,
    },
    /// Delete a consumer group that has no active members, and its committed offsets
    #[command(alias = "rm")]
    Delete {
        /// Consumer group name
        group: GroupName,
    },
}

pub(super) fn kind_name(kind: GroupKind) -> &'static str {
    match kind {
        GroupKind::Offset => "offset",
        GroupKind::Lease => "queue",
    }
}

#[derive(Serialize)]
struct GroupRow {
    group: String,
    kind: &'static str,
    /// Number of members; absent for a work queue, whose workers do not join a group.
    members: Option<u32>,
    generation: Option<u64>,
}

impl Row for GroupRow {
    const COLUMNS: &'static [&'static str] = &["GROUP", "KIND", "MEMBERS", "GENERATION"];
    fn cells(&self) -> Vec<String> {
        vec![self.group.clone(), self.kind.into(), or_dash(self.members), or_dash(self.generation)]
    }
}

/// Returns the names of the work queues, without the internal ones that track scheduled records and dead-lettered
/// records.
fn work_queue_names(topics: &[TopicMetadata]) -> BTreeSet<String> {
    let queues = topics.iter().flat_map(queues_of_topic).filter(|(_, queue)| queue.mode != QueueMode::Schedule);
    let dead_letter_topics: BTreeSet<_> = queues.filter_map(|(_, queue)| queue.dead_letter).collect();
    let mut names = BTreeSet::new();
    for topic in topics {
        let is_dead_letter_topic = TopicRole::of(topic.name.as_str(), &topic.settings[..]) == TopicRole::DeadLetters
            || dead_letter_topics.contains(&topic.name);
        for (group, queue) in queues_of_topic(topic) {
            let is_internal =
                queue.mode == QueueMode::Schedule || (is_dead_letter_topic && group.as_str() == DEAD_LETTER_QUEUE);
            if !is_internal {
                names.insert(group.to_string());
            }
        }
    }
    names
}

/// Returns the topics of the consumer group that has a work queue's name; `None` if there is none, or its coordinator
/// does not respond in time.
pub(super) async fn topics_of_group_named_like_queue(admin: &Admin, queue: &GroupName) -> Option<BTreeSet<String>> {
    let group = timeout(NAME_CONFLICT_CHECK_TIMEOUT, admin.group_description(queue)).await.ok()?.ok()?;
    (group.kind == GroupKind::Offset).then(|| group.partitions.into_iter().map(|partition| partition.name).collect())
}

/// Returns the result of a consumer group's reset `to` a position, or of its deletion. Neither affects a work queue,
/// which is a topic setting: if a queue has that name (in one of the topics of `topic_filter`, unless that is empty),
/// the equivalent commands for the queue are suggested.
async fn add_queue_advice<T>(
    admin: &Admin,
    group: &GroupName,
    to: Option<Position>,
    topic_filter: &[TopicName],
    result: Result<T, AdminError>,
) -> anyhow::Result<T> {
    if result.as_ref().is_err_and(|error| error.code() != Some(Code::UnknownGroup)) {
        return result.map_err(super::error_with_advice);
    }

    // A success is not delayed long for a notice; an error is worth the client's full request timeout.
    let lookup_timeout = if result.is_ok() { NAME_CONFLICT_CHECK_TIMEOUT } else { Duration::MAX };
    let mut topics = timeout(lookup_timeout, admin.topics()).await.ok().and_then(Result::ok).unwrap_or_default();
    let is_listed = work_queue_names(&topics).contains(group.as_str());
    topics.retain(|topic| is_listed && (topic_filter.is_empty() || topic_filter.contains(&topic.name)));
    let queue = topics.iter().find_map(|topic| Some((&topic.name, topic.settings.queue(group)?)));
    let Some((topic, mut queue)) = queue else { return result.map_err(super::error_with_advice) };

    let alter = format!("highwater topic alter {topic}");
    let setting = queue_setting(group);
    let restart_advice = match to {
        None => String::new(),
        Some(Position::Time(_)) => "; a new queue can start at earliest, latest or an offset, not at a time".into(),
        Some(start) => {
            queue.spec.id = 0;
            queue.spec.start = start;
            let options = output::shell_quote(&queue.to_string());
            format!(", then recreate it there with `{alter} --set {setting}={}`", output::escape(&options))
        }
    };
    let advice =
        format!("a work queue of topic {topic}; delete the queue with `{alter} --unset {setting}`{restart_advice}");

    let value = result.map_err(|_| anyhow::anyhow!("{group} is {advice}"))?;
    output::eprint_line(format!("only the consumer group was changed: {group} is also {advice}"));
    Ok(value)
}

/// Warns if a list of consumer groups may be incomplete.
pub(super) fn warn_of_missing_groups(found: &GroupListing) {
    for (node, error) in &found.missing {
        output::eprint_line(format!(
            "consumer groups coordinated by node {node} may be missing from the list: {error}"
        ));
    }
    if !found.homes_missing.is_empty() {
        let coordinators: Vec<_> = found.homes_missing.iter().map(u64::to_string).collect();
        output::eprint_line(format!(
            "the list omits the consumer groups of coordinators without a responding leader: {}; \
             start the nodes that are down",
            coordinators.join(", ")
        ));
    }
}

#[derive(Serialize)]
struct ResetOffsetRow {
    topic: String,
    partition: u32,
    offset: u64,
}

impl Row for ResetOffsetRow {
    const COLUMNS: &'static [&'static str] = &["TOPIC", "PARTITION", "OFFSET"];
    fn cells(&self) -> Vec<String> {
        vec![self.topic.clone(), self.partition.to_string(), self.offset.to_string()]
    }
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<()> {
    context.with_client(async |client| execute(&context, client.admin(), command).await).await
}

async fn execute(context: &CommandContext, admin: Admin, command: Command) -> anyhow::Result<()> {
    match command {
        Command::List => {
            let found = admin.groups().await.map_err(super::error_with_advice)?;
            warn_of_missing_groups(&found);
            super::security::warn_if_anonymous(&admin).await;
            // Work queues are settings of their topics.
            let topics = admin.topics().await.map_err(super::error_with_advice)?;

            let queue =
                |group: String| GroupRow { group, kind: kind_name(GroupKind::Lease), members: None, generation: None };
            let mut queues = work_queue_names(&topics);
            // The coordinators list the queues of share groups themselves.
            queues
                .retain(|name| !found.groups.iter().any(|it| it.kind == GroupKind::Lease && it.group.as_str() == name));
            let rows: Vec<_> = found
                .groups
                .into_iter()
                .map(|group| GroupRow {
                    group: group.group.to_string(),
                    kind: kind_name(group.kind),
                    members: Some(group.members),
                    generation: Some(group.generation.0),
                })
                .chain(queues.into_iter().map(queue))
                .collect();

            context
                .output
                .print_rows(&rows, "no consumer groups; create one with `highwater consume TOPIC -g NAME`")?;
        }
        Command::Describe { group } => {
            let topics = admin.topics().await.map_err(super::error_with_advice)?;
            let mut queues = BTreeMap::new();
            queues.extend(topics.iter().filter_map(|it| Some((it.name.clone(), it.settings.queue(&group)?))));
            if !queues.is_empty() {
                queue::describe(context, &admin, &group, queues).await?;
                if topics_of_group_named_like_queue(&admin, &group).await.is_none() {
                    return Ok(());
                }
                if context.output == OutputFormat::Json {
                    output::eprint_line(format!("{group} is also a consumer group; omit `-o json` to see it"));
                    return Ok(());
                }
            }

            describe::print(context, &admin, &group).await?;
        }
        Command::Reset { group, to, topics, partitions } => {
            let targets =
                topics.iter().flat_map(|topic| partitions.iter().map(|partition| (topic.clone(), *partition)));
            let offsets = match partitions.is_empty() {
                true => admin.reset_group(&group, &topics, to).await,
                false => admin.reset_partitions(&group, &targets.collect::<Vec<_>>(), to).await,
            };
            let offsets = add_queue_advice(&admin, &group, Some(to), &topics, offsets).await?;

            let rows: Vec<_> = offsets
                .into_iter()
                .map(|(topic, partition, offset)| ResetOffsetRow { topic: topic.to_string(), partition, offset })
                .collect();
            context.output.print_rows(&rows, "no offsets to reset; select topics with --topic")?;

            if let Position::Time(_) = to {
                context.print_hint(|| {
                    time::future_time_warning(to).unwrap_or_else(|| {
                        format!("offsets of the first records at or after {}", time::format_position(to))
                    })
                });
            }
        }
        Command::Delete { group } => {
            add_queue_advice(&admin, &group, None, &[], admin.delete_group(&group).await).await?;
            context.output.print_value(&serde_json::json!({ "deleted": group.as_str() }), || {
                format!("consumer group {group} deleted")
            })?;
        }
    }
    Ok(())
}

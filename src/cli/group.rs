//! `highwater group`: lists and describes consumer groups and work queues; resets and deletes consumer groups.

use super::{
    Context,
    dlq::DLQ,
    output::{self, Output, Row, or_dash},
    time,
    topic::queues_in,
};
use crate::{
    client::{Admin, AdminError, Code, GroupDetails, GroupKind, GroupSummary, QueueState, TopicMetadata},
    types::{GroupName, Position, QUEUE_SETTING, QueueMode, QueueSpec, TopicName},
};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    time::Duration,
};
use tokio::time::timeout;

/// Longest time that a command spends on finding out whether a consumer group and a work queue share a name.
const NAMESAKE_WAIT: Duration = Duration::from_secs(3);

/// Subcommands of `highwater group`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List all consumer groups and work queues
    #[command(alias = "ls")]
    List,
    /// Show a consumer group's members, offsets and lag, or a work queue's remaining, failed and blocked records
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
        #[arg(long, value_name = "POSITION", value_parser = time::position, allow_hyphen_values = true)]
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

fn kind(kind: GroupKind) -> &'static str {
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
fn work_queues(topics: &[TopicMetadata]) -> BTreeSet<String> {
    let queues = topics.iter().flat_map(queues_in).filter(|(_, queue)| queue.mode != QueueMode::Schedule);
    let dead: BTreeSet<_> = queues.filter_map(|(_, queue)| queue.dead_letter).collect();
    let mut names = BTreeSet::new();
    for topic in topics {
        let has_letters = topic.name.as_str().ends_with(".dead") || dead.contains(&topic.name);
        for (group, queue) in queues_in(topic) {
            let is_internal = queue.mode == QueueMode::Schedule || (has_letters && group.as_str() == DLQ);
            if !is_internal {
                names.insert(group.to_string());
            }
        }
    }
    names
}

/// Returns the topics of the consumer group that has a work queue's name; `None` if there is none, or its coordinator
/// does not respond in time.
pub(super) async fn namesake(admin: &Admin, queue: &GroupName) -> Option<BTreeSet<String>> {
    let group = timeout(NAMESAKE_WAIT, admin.group_description(queue)).await.ok()?.ok()?;
    Some(group.partitions.into_iter().map(|partition| partition.name).collect())
}

/// Returns the result of a consumer group's reset `to` a position, or of its deletion. Neither affects a work queue,
/// which is a topic setting: if a queue has that name (in one of the topics of `topic_filter`, unless that is empty),
/// the equivalent commands for the queue are suggested.
async fn explained<T>(
    admin: &Admin,
    group: &GroupName,
    to: Option<Position>,
    only: &[TopicName],
    result: Result<T, AdminError>,
) -> anyhow::Result<T> {
    if result.as_ref().is_err_and(|error| error.code() != Some(Code::UnknownGroup)) {
        return result.map_err(super::advise);
    }

    // A success is not delayed long for a notice; an error is worth the client's full request timeout.
    let wait = if result.is_ok() { NAMESAKE_WAIT } else { Duration::MAX };
    let mut topics = timeout(wait, admin.topics()).await.ok().and_then(Result::ok).unwrap_or_default();
    let is_listed = work_queues(&topics).contains(group.as_str());
    topics.retain(|topic| is_listed && (only.is_empty() || only.contains(&topic.name)));
    let queue =
        topics.iter().find_map(|topic| Some((&topic.name, queues_in(topic).find(|(name, _)| name == group)?.1)));
    let Some((topic, queue)) = queue else { return result.map_err(super::advise) };

    let alter = format!("highwater topic alter {topic}");
    let setting = format!("{QUEUE_SETTING}{group}");
    let then = match to {
        None => String::new(),
        Some(Position::Time(_)) => "; a new queue can start at earliest, latest or an offset, not at a time".into(),
        Some(start) => {
            format!(", then recreate it there with `{alter} --set {setting}='{}'`", QueueSpec { id: 0, start, ..queue })
        }
    };
    let said = format!("a work queue of topic {topic}; delete the queue with `{alter} --unset {setting}`{then}");

    let done = result.map_err(|_| anyhow::anyhow!("{group} is {said}"))?;
    output::tell(format!("only the consumer group was changed: {group} is also {said}"));
    Ok(done)
}

/// Lists the consumer groups, and warns if the list may be incomplete.
pub(super) async fn listed(admin: &Admin) -> anyhow::Result<Vec<GroupSummary>> {
    let found = admin.groups().await.map_err(super::advise)?;
    for (node, why) in &found.missing {
        output::tell(format!("consumer groups coordinated by node {node} may be missing from the list: {why}"));
    }
    if !found.homes_missing.is_empty() {
        let coordinators: Vec<_> = found.homes_missing.iter().map(u64::to_string).collect();
        output::tell(format!(
            "the list omits the consumer groups of coordinators without a responding leader: {}; \
             start the nodes that are down",
            coordinators.join(", ")
        ));
    }
    Ok(found.groups)
}

#[derive(Serialize)]
struct LagRow {
    topic: String,
    partition: u32,
    committed: Option<u64>,
    high_watermark: Option<u64>,
    lag: Option<u64>,
    /// Number of records that retention removed before the group read them.
    removed: u64,
    member: Option<String>,
}

impl Row for LagRow {
    const COLUMNS: &'static [&'static str] = &["TOPIC", "PARTITION", "COMMITTED", "END", "LAG", "MEMBER"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.topic.clone(),
            self.partition.to_string(),
            or_dash(self.committed),
            or_dash(self.high_watermark),
            or_dash(self.lag),
            or_dash(self.member.as_ref()),
        ]
    }
}

/// Table row with the state of a work queue in one partition.
#[derive(Serialize)]
struct QueueRow {
    topic: String,
    partition: u32,
    unsettled: u64,
    leased: u64,
    failed: u64,
    dying: u64,
    /// Highest number of failed attempts of any record that is still in the queue.
    attempts: u32,
    /// Offset of the oldest record that is still in the queue, if there is one.
    oldest: Option<u64>,
    accepted: u64,
    dead: u64,
    expired: u64,
    purged: u64,
    /// Number of keys blocked by a failed record. `blocked_records` counts the records that wait behind such records,
    /// and `top_blocking_offset` is the offset of the failed record that blocks the most.
    blocked_keys: u64,
    blocked_records: u64,
    blocked_most_by: Option<u64>,
    stuck: String,
}

impl Row for QueueRow {
    const COLUMNS: &'static [&'static str] = &[
        "TOPIC",
        "PARTITION",
        "REMAINING",
        "IN PROGRESS",
        "FAILED",
        "ATTEMPTS",
        "OLDEST OFFSET",
        "DONE",
        "DEAD",
        "EXPIRED",
        "PURGED",
    ];
    fn cells(&self) -> Vec<String> {
        let attempts = self.attempts.to_string();
        let numbers = [self.accepted, self.dead + self.dying, self.expired, self.purged];
        let first =
            [self.partition.to_string(), self.unsettled.to_string(), self.leased.to_string(), self.failed.to_string()];
        let cells = std::iter::once(self.topic.clone()).chain(first).chain([attempts, or_dash(self.oldest)]);
        cells.chain(numbers.map(|n| n.to_string())).collect()
    }
}

impl From<QueueState> for QueueRow {
    fn from(QueueState { topic, partition, state }: QueueState) -> Self {
        Self {
            topic: topic.to_string(),
            partition,
            unsettled: state.unsettled,
            leased: state.leased,
            failed: state.failed,
            dying: state.dying,
            attempts: state.attempts,
            oldest: (state.unsettled > 0).then_some(state.start),
            accepted: state.accepted,
            dead: state.dead,
            expired: state.expired,
            purged: state.purged,
            blocked_keys: state.blocked.map_or(0, |blocked| blocked.keys),
            blocked_records: state.blocked.map_or(0, |blocked| blocked.records),
            blocked_most_by: state.blocked.map(|blocked| blocked.worst),
            stuck: state.stuck,
        }
    }
}

async fn describe_queue(
    context: &Context,
    admin: &Admin,
    group: &GroupName,
    queues: BTreeMap<TopicName, QueueSpec>,
) -> anyhow::Result<()> {
    let topics: Vec<_> = queues.keys().cloned().collect();
    let states = admin.describe_queue(group, &topics, None).await.map_err(super::advise)?;
    let rows: Vec<_> = states.into_iter().map(QueueRow::from).collect();

    if context.output == Output::Table {
        for (topic, queue) in &queues {
            output::say(format!("work queue {group} of topic {topic}: {queue}"))?;
        }
    }
    context.output.rows(&rows, "")?;

    for row in rows.iter().filter(|row| !row.stuck.is_empty()) {
        output::tell(format!(
            "{}/{}: dead-lettering is blocked with {} pending: {}",
            row.topic, row.partition, row.dying, row.stuck
        ));
    }

    for row in rows.iter().filter(|_| context.output == Output::Table) {
        let Some(worst) = row.blocked_most_by else { continue };
        let keys = output::counted(row.blocked_keys, "key");
        let records = output::counted(row.blocked_records, "record");
        let place = format!("{}/{}", row.topic, row.partition);
        output::say(format!("{place}: {keys} blocked, with {records} waiting; see `highwater why {place}:{worst}`"))?;
    }

    if let Some(row) = rows.iter().find(|row| row.dead > 0) {
        context.hint(|| format!("list the dead letters with `highwater dlq list {} -g {group}`", row.topic));
    }
    Ok(())
}

#[derive(Serialize)]
struct Described {
    group: String,
    kind: &'static str,
    generation: u64,
    start: String,
    /// The total lag; absent if any partition's is unknown.
    lag: Option<u64>,
    members: Vec<String>,
    partitions: Vec<LagRow>,
}

#[derive(Serialize)]
struct MovedRow {
    topic: String,
    partition: u32,
    offset: u64,
}

impl Row for MovedRow {
    const COLUMNS: &'static [&'static str] = &["TOPIC", "PARTITION", "OFFSET"];
    fn cells(&self) -> Vec<String> {
        vec![self.topic.clone(), self.partition.to_string(), self.offset.to_string()]
    }
}

/// Subtracts from a group's lag the records that retention removed unread, and returns their number by topic and
/// partition.
pub(super) async fn removed(admin: &Admin, details: &mut GroupDetails) -> BTreeMap<(String, u32), u64> {
    let topics: BTreeSet<_> = details.partitions.iter().filter_map(|p| p.topic.parse::<TopicName>().ok()).collect();
    let mut starts = BTreeMap::new();
    for topic in topics {
        // Log starts that are not known now are left out.
        let known = admin.list_known_offsets(&topic, Position::Earliest).await.unwrap_or_default();
        starts.extend(known.into_iter().map(|(partition, start)| ((topic.to_string(), partition), start)));
    }

    let mut removed = BTreeMap::new();
    for p in &mut details.partitions {
        let at = (p.topic.clone(), p.partition);
        let Some((start, committed)) = starts.get(&at).copied().zip(p.committed) else { continue };
        if start > committed {
            removed.insert(at, start - committed);
            p.lag = p.lag.zip(p.high_watermark).map(|(lag, end)| lag.min(end.saturating_sub(start)));
        }
    }

    removed
}

/// Formats the notice about records that retention removed before the group read them.
pub(super) fn said_of_removed(removed: &BTreeMap<(String, u32), u64>) -> Option<String> {
    let count = removed.values().sum();
    let were = if count == 1 { "was" } else { "were" };
    let records = output::counted(count, "record");
    (count > 0).then(|| format!("{records} {were} removed by retention before the consumer group read them"))
}

pub(super) async fn run(context: Context, command: Command) -> anyhow::Result<ExitCode> {
    context.ask(async |client| ask(&context, client.admin(), command).await).await.map(|()| ExitCode::SUCCESS)
}

async fn ask(context: &Context, admin: Admin, command: Command) -> anyhow::Result<()> {
    match command {
        Command::List => {
            let groups = listed(&admin).await?;
            // Work queues are settings of their topics.
            let topics = admin.topics().await.map_err(super::advise)?;

            let queue =
                |group: String| GroupRow { group, kind: kind(GroupKind::Lease), members: None, generation: None };
            let rows: Vec<_> = groups
                .into_iter()
                .map(|group| GroupRow {
                    group: group.group.to_string(),
                    kind: kind(group.kind),
                    members: Some(group.members),
                    generation: Some(group.generation.0),
                })
                .chain(work_queues(&topics).into_iter().map(queue))
                .collect();

            context.output.rows(&rows, "no consumer groups; create one with `highwater consume TOPIC -g NAME`")?;
        }
        Command::Describe { group } => {
            let queues = admin.queues_of(&group).await.map_err(super::advise)?;
            if !queues.is_empty() {
                describe_queue(context, &admin, &group, queues).await?;
                if namesake(&admin, &group).await.is_none() {
                    return Ok(());
                }
                if context.output == Output::Json {
                    output::tell(format!("{group} is also a consumer group, which is shown only without `-o json`"));
                    return Ok(());
                }
            }

            let mut details = admin.describe_group(&group).await.map_err(super::advise)?;
            let removed = removed(&admin, &mut details).await;
            let lag = details.lag();

            let rows = details.partitions.into_iter().map(|p| LagRow {
                topic: if p.topic.is_empty() { format!("({} was deleted)", p.topic_id) } else { p.topic.clone() },
                partition: p.partition,
                committed: p.committed,
                high_watermark: p.high_watermark,
                lag: p.lag,
                removed: removed.get(&(p.topic, p.partition)).copied().unwrap_or(0),
                member: p.member.map(|member| member.to_string()),
            });
            let all = Described {
                group: group.to_string(),
                kind: kind(details.kind),
                generation: details.generation.0,
                start: details.start.to_string(),
                lag,
                members: details.members.iter().map(|(member, _)| member.to_string()).collect(),
                partitions: rows.collect(),
            };

            match context.output {
                Output::Json => context.output.value(&all, String::new)?,
                Output::Table => {
                    output::say(format!(
                        "consumer group {group}: {}, generation {}, starts at {}, lag {}",
                        output::counted(all.members.len() as u64, "member"),
                        all.generation,
                        all.start,
                        lag.map_or_else(|| "unknown".into(), output::count)
                    ))?;
                    context.output.rows(&all.partitions, "no records consumed yet")?;
                    said_of_removed(&removed).into_iter().for_each(output::tell);
                }
            }
        }
        Command::Reset { group, to, topics, partitions } => {
            let places = topics.iter().flat_map(|topic| partitions.iter().map(|partition| (topic.clone(), *partition)));
            let moved = match partitions.is_empty() {
                true => admin.reset_group(&group, &topics, to).await,
                false => admin.reset_partitions(&group, &places.collect::<Vec<_>>(), to).await,
            };
            let moved = explained(&admin, &group, Some(to), &topics, moved).await?;

            let rows: Vec<_> = moved
                .into_iter()
                .map(|(topic, partition, offset)| MovedRow { topic: topic.to_string(), partition, offset })
                .collect();
            context.output.rows(&rows, "no offsets to reset; select topics with --topic")?;

            if let Position::Time(_) = to {
                context.hint(|| {
                    time::ahead(to)
                        .unwrap_or_else(|| format!("offsets of the first records at or after {}", time::spelled(to)))
                });
            }
        }
        Command::Delete { group } => {
            explained(&admin, &group, None, &[], admin.delete_group(&group).await).await?;
            context.output.value(&serde_json::json!({ "deleted": group.as_str() }), || {
                format!("consumer group {group} deleted")
            })?;
        }
    }
    Ok(())
}

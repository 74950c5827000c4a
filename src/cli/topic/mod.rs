//! `highwater topic`: creates, lists, describes, alters, moves and deletes topics.

mod archive;
mod deletion;
mod placement;
mod queue_options;

use super::{
    CommandContext, backup,
    cluster::{
        change::{self, ChangeOptions},
        health::{self, OutOfSyncRow},
        moves::MoveRow,
        storage::DamageRow,
    },
    group::topics_of_group_named_like_queue,
    output::{self, Row, escape, or_dash},
    time,
};
use futures_util::StreamExt as _;
use highwater_client::{
    Admin, AdminError, ClusterChange, HealthReport, NewTopic, OutOfSyncReason, OutOfSyncReplica, PartitionMetadata,
    RaftGroupHealth, RaftGroupState, Refused, TopicMetadata,
};
use highwater_protocol::types::{
    GroupName, Position, QueueConfig, QueueMode, QueueSpec, TopicName,
    settings::{Setting, TopicSettings as _, is_queue_setting, normalize_setting, queue_group, queue_setting},
    units::Quantity,
};
use queue_options::{QueueOptions, print_filter_warnings};
use serde::Serialize;
use std::{collections::BTreeMap, process::ExitCode};

/// Maximum number of queues whose options a row of `topic list` shows; above it, the row shows their number.
const LISTED_QUEUES_MAX: usize = 8;
/// Maximum number of consumer groups that are looked up at a time.
const GROUP_LOOKUPS_MAX: usize = 32;

/// Subcommands of `highwater topic`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Create a topic
    Create {
        /// Topic name
        topic: TopicName,
        /// Number of partitions; 0 uses the cluster's default
        #[arg(long, default_value_t = 0)]
        partitions: u32,
        /// Number of replicas of each partition; 0 uses the cluster's default
        #[arg(long, default_value_t = 0)]
        replication_factor: u32,
        /// Topic setting, such as retention.ms (also accepts a duration such as 7d), retention.bytes (-1: no limit),
        /// max.batch.bytes, message.timestamp.after.max.ms or compression; can be repeated
        #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_setting)]
        settings: Vec<(String, String)>,
        /// Add a work queue with this group name; can be repeated
        #[arg(long = "queue", value_name = "GROUP")]
        queues: Vec<GroupName>,
        /// Succeed if the topic exists. It stays unchanged, with a warning if its settings differ
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        options: QueueOptions,
    },
    /// List all topics
    #[command(alias = "ls")]
    List {
        /// List the deleted topics that can be undeleted, with their deadlines
        #[arg(long)]
        deleted: bool,
    },
    /// Show a topic's partitions, leaders, replicas and offsets
    Describe {
        /// Topic name
        topic: TopicName,
    },
    /// Change a topic's settings or replication factor, or add partitions
    Alter {
        /// Topic name
        topic: TopicName,
        /// Setting to change, e.g. retention.ms=7d, or queue.GROUP='attempts=3 lease=5m', which keeps the queue's other
        /// options (an empty value, as in ttl=, restores the default); can be repeated
        #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_setting)]
        settings: Vec<(String, String)>,
        /// Reset this setting to its default; queue.GROUP deletes that queue; can be repeated
        #[arg(long = "unset", value_name = "NAME")]
        unset: Vec<String>,
        /// New total number of partitions; can only be increased, and not while a queue of the topic is keyed,
        /// exclusive or failover
        #[arg(long, default_value_t = 0)]
        partitions: u32,
        /// New number of replicas of each partition. Shows the plan, then waits while the new replicas are copied
        #[arg(long, value_name = "N", conflicts_with_all = ["settings", "unset", "partitions"])]
        replication_factor: Option<u32>,
        #[command(flatten, next_help_heading = "Options for --replication-factor")]
        options: ChangeOptions,
    },
    /// Move partitions to other nodes
    Move(placement::MoveArgs),
    /// Copy a topic that may be in use to a directory, with its settings and the positions of its groups and queues
    Backup(backup::BackupArgs),
    /// Verify a backup, and create a topic with its records at the same offsets; continues an interrupted restore
    Restore(backup::RestoreArgs),
    /// Delete the first records of a partition, also those that a work queue has not settled
    DeleteRecords {
        /// Topic name
        topic: TopicName,
        /// Partition number
        #[arg(short, long)]
        partition: u32,
        /// Offset of the first record that stays
        #[arg(long, value_name = "OFFSET")]
        before: u64,
    },
    /// Delete a topic with all its records, work queues and scheduled records; dead-letter topics are kept
    #[command(alias = "rm")]
    Delete(deletion::DeleteArgs),
    /// Bring back a deleted topic with its records, work queues, scheduled records and committed offsets
    Undelete(deletion::UndeleteArgs),
}

fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (name, value) = super::parse_name_value(text)?;
    let value = normalize_setting(&name, &value).map_err(|error| error.to_string())?;
    Ok((name, value))
}

/// Prints millisecond settings as durations, to expose wrong units: a week given in seconds is ten minutes.
fn print_duration_hints(context: &CommandContext, settings: &[(String, String)]) {
    for (name, value) in settings.iter().filter(|(name, _)| Quantity::of_key(name) == Some(Quantity::Duration)) {
        if let Ok(ms) = value.parse() {
            context.print_hint(|| format!("{name} is {}", time::format_duration(ms)));
        }
    }
}

#[derive(Serialize)]
struct TopicRow {
    topic: String,
    partitions: usize,
    replication_factor: u32,
    /// The number of partitions that cannot commit.
    leaderless: usize,
    under_replicated: Option<usize>,
    settings: Vec<(String, String)>,
}

impl Row for TopicRow {
    const COLUMNS: &'static [&'static str] =
        &["TOPIC", "PARTITIONS", "REPLICAS", "LEADERLESS", "UNDER-REPLICATED", "SETTINGS"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.topic.clone(),
            self.partitions.to_string(),
            self.replication_factor.to_string(),
            self.leaderless.to_string(),
            or_dash(self.under_replicated),
            format_settings(&self.settings),
        ]
    }
}

/// Formats a topic's settings for one cell of a table.
fn format_settings(settings: &[(String, String)]) -> String {
    let queues = settings.queue_groups().count();
    let summary = (queues > LISTED_QUEUES_MAX).then(|| format!("({})", output::pluralize(queues as u64, "queue")));
    let shown = settings.iter().filter(|(name, _)| summary.is_none() || !is_queue_setting(name));
    shown.map(|(name, value)| format!("{name}={value}")).chain(summary.clone()).collect::<Vec<_>>().join(" ")
}

impl TopicRow {
    fn all(topics: Vec<TopicMetadata>, report: Option<&HealthReport>) -> Vec<Self> {
        let mut unhealthy = BTreeMap::<_, Vec<&RaftGroupHealth>>::new();
        for group in report.into_iter().flat_map(|report| &report.groups) {
            unhealthy.entry(group.topic.clone()).or_default().push(group);
        }

        let row = |topic: TopicMetadata| {
            let unhealthy = unhealthy.get(&Some(topic.name.clone())).map_or(&[][..], Vec::as_slice);
            Self {
                topic: topic.name.to_string(),
                partitions: topic.partitions.len(),
                replication_factor: topic.replication_factor,
                leaderless: match report {
                    Some(_) => unhealthy.iter().filter(|partition| !partition.state.can_commit()).count(),
                    None => topic.partitions.iter().filter(|partition| partition.leader.is_none()).count(),
                },
                under_replicated: report.map(|_| unhealthy.iter().filter(|it| !it.out_of_sync.is_empty()).count()),
                settings: topic.settings,
            }
        };
        topics.into_iter().map(row).collect()
    }
}

/// Builds the row of a topic that was just changed. The change stands even if its health is unknown.
async fn topic_row(admin: &Admin, topic: TopicMetadata) -> TopicRow {
    let report = admin.topic_health(&topic.name).await.ok();
    TopicRow::all(vec![topic], report.as_ref()).remove(0)
}

#[derive(Serialize)]
struct PartitionRow {
    partition: u32,
    leader: Option<u32>,
    leader_epoch: u64,
    replicas: Vec<u32>,
    log_start: Option<u64>,
    high_watermark: Option<u64>,
    state: &'static str,
    out_of_sync: Vec<OutOfSyncRow>,
}

impl Row for PartitionRow {
    const COLUMNS: &'static [&'static str] = &["PARTITION", "LEADER", "EPOCH", "REPLICAS", "START", "END", "STATE", ""];
    fn cells(&self) -> Vec<String> {
        vec![
            self.partition.to_string(),
            or_dash(self.leader),
            self.leader_epoch.to_string(),
            self.replicas.iter().map(u32::to_string).collect::<Vec<_>>().join(" "),
            or_dash(self.log_start),
            or_dash(self.high_watermark),
            self.state.into(),
            OutOfSyncRow::cell(&self.out_of_sync),
        ]
    }
}

#[derive(Serialize)]
struct TopicDescription {
    topic: String,
    id: String,
    settings: Vec<(String, String)>,
    /// The queues whose unsettled records outlast retention or compaction.
    held_by: Vec<String>,
    partitions: Vec<PartitionRow>,
    /// Absent unless the topic is tiered, or still has objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    archive: Option<archive::Description>,
    damage: Vec<DamageRow>,
    moves: Vec<MoveRow>,
}

/// Describes a topic's partitions, with the offsets of those whose leaders respond.
async fn partition_rows(admin: &Admin, topic: &TopicMetadata, report: Option<&HealthReport>) -> Vec<PartitionRow> {
    let mut unhealthy = BTreeMap::new();
    unhealthy.extend(report.into_iter().flat_map(|report| &report.groups).map(|group| (group.partition, group)));

    // A lookup needs a quorum, and would wait for one until it times out.
    let lacks_quorum = |partition: &u32| {
        unhealthy.get(partition).is_some_and(|health| {
            let is_full = |replica: &&OutOfSyncReplica| replica.reason == OutOfSyncReason::DiskFull;
            health.in_sync.len() + health.out_of_sync.iter().filter(is_full).count() < health.quorum as usize
        })
    };
    // A topic that is being restored answers no lookups.
    let is_restoring = topic.settings.restoring_backup().is_some();
    let is_queried = |partition: &u32| !is_restoring && !lacks_quorum(partition);
    let queried: Vec<u32> = (0..).take(topic.partitions.len()).filter(is_queried).collect();
    let (start_offsets, end_offsets) = tokio::join!(
        admin.known_offsets(topic, &queried, Position::Earliest),
        admin.known_offsets(topic, &queried, Position::Latest),
    );

    let row = |(partition, metadata): (u32, &PartitionMetadata)| {
        let health = unhealthy.get(&partition);
        let state = match health {
            Some(health) => health.state,
            None if metadata.offline => RaftGroupState::Offline,
            None if report.is_none() && metadata.leader.is_none() => RaftGroupState::Leaderless,
            None => RaftGroupState::Ok,
        };
        PartitionRow {
            partition,
            leader: metadata.leader.map(|node| node.0),
            leader_epoch: metadata.leader_epoch,
            replicas: metadata.replicas.iter().map(|node| node.0).collect(),
            log_start: start_offsets.get(&partition).copied(),
            high_watermark: end_offsets.get(&partition).copied(),
            state: state.name(),
            out_of_sync: health.map(|health| OutOfSyncRow::all_of(health)).unwrap_or_default(),
        }
    };
    (0..).zip(&topic.partitions).map(row).collect()
}

/// Lists the queues that hold back the retention or the compaction of a topic with these settings.
fn holding_queues(settings: &[(String, String)]) -> Vec<String> {
    let holds = |queue: &QueueConfig| settings.is_held_by(queue) || (settings.is_compacted() && !queue.is_hold_off);
    settings.queues().filter(|(_, queue)| holds(queue)).map(|(group, _)| group.to_string()).collect()
}

/// Describes each offline partition's fault and its remedy.
fn describe_offline_partitions(topic: &TopicMetadata) -> impl Iterator<Item = String> {
    let offline = topic.partitions.iter().enumerate().filter(|(_, metadata)| metadata.offline);
    offline.map(|(partition, metadata)| {
        let rejection = Refused::offline(&metadata.damaged, metadata.replicas.len());
        let topic = topic.name.to_string();
        let partition = u32::try_from(partition).unwrap_or(u32::MAX);
        super::error_with_advice(AdminError::Partition { topic, partition, refused: rejection }).to_string()
    })
}

pub(super) async fn run(context: CommandContext, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Backup(args) => backup::backup(&context, args).await,
        Command::Restore(args) => backup::restore(&context, args).await,
        Command::Move(args) => placement::run(&context, args).await,
        Command::Alter { topic, replication_factor: Some(replicas), options, .. } => {
            change::run(&context, options, async |_| Ok(ClusterChange::ReplicationFactor { topic, replicas })).await
        }
        Command::Alter { options, .. } if options != ChangeOptions::default() => {
            anyhow::bail!("--dry-run, --no-wait and --throttle apply only to --replication-factor; nothing was changed")
        }
        command => {
            context.with_client(async |client| execute(&context, client.admin(), command).await).await?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

async fn execute(context: &CommandContext, admin: Admin, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create { topic, partitions, replication_factor, mut settings, queues, if_not_exists, options } => {
            let queue = options.into_config()?;
            settings.extend(queues.iter().map(|group| Setting::Queue(group, &queue).entry()));

            let new_topic = NewTopic::new(topic.clone()).partitions(partitions).replication_factor(replication_factor);
            let new_topic =
                settings.iter().cloned().fold(new_topic, |new_topic, (name, value)| new_topic.setting(name, value));
            let (created, is_new) = if if_not_exists {
                let ensured = admin.ensure_topic(new_topic).await.map_err(super::error_with_advice)?;
                (ensured.topic, ensured.created)
            } else {
                (admin.create_topic(new_topic).await.map_err(super::error_with_advice)?, true)
            };
            let described = admin.describe_topic(&created.name).await.map_err(super::error_with_advice)?;
            let row = topic_row(&admin, described).await;

            context.output.print_value(&row, || {
                let partitions = output::pluralize(created.partitions.into(), "partition");
                let replicas = output::pluralize(created.replication_factor.into(), "replica");
                let outcome = if is_new { format!("created topic {topic}") } else { format!("topic {topic} exists") };
                format!("{outcome}: {partitions}, {replicas} each")
            })?;
            if !is_new {
                return Ok(());
            }

            print_duration_hints(context, &settings);
            print_filter_warnings(&settings);
            if created.replication_factor == 2 {
                output::eprint_line("warning: writes need both of 2 replicas, so no node may fail; use 3 replicas");
            }

            let next_command = match queues.first() {
                Some(group) => {
                    format!("highwater work {topic} -g {group} -- COMMAND, which receives each record on stdin")
                }
                None => format!("highwater consume {topic}"),
            };
            context.print_hint(|| format!("next: ... | highwater produce {topic}, then {next_command}"));
        }
        Command::List { deleted: true } => deletion::list(context, &admin).await?,
        Command::List { deleted: false } => {
            let topics = admin.topics().await.map_err(super::error_with_advice)?;
            super::security::warn_if_anonymous(&admin).await;
            let report = health::if_supported(admin.cluster_health().await)?;
            let rows = TopicRow::all(topics, report.as_ref());
            health::warn_if_stale(report.as_ref());
            context.output.print_rows(&rows, "no topics; create one with `highwater topic create NAME`")?;
        }
        Command::Describe { topic } => {
            let report = health::if_supported(admin.topic_health(&topic).await)?;
            let described = match &report {
                Some(report) => admin.describe_topic_at(report.reporter, &topic).await,
                None => admin.describe_topic(&topic).await,
            };
            let described = described.map_err(super::error_with_advice)?;
            let rows = partition_rows(&admin, &described, report.as_ref()).await;
            let moves = match &report {
                Some(report) => admin.moves_at(report.reporter, Some(topic.clone())).await,
                None => None,
            };
            let description = TopicDescription {
                topic: topic.to_string(),
                id: described.id.to_string(),
                settings: described.settings.clone(),
                held_by: holding_queues(&described.settings),
                partitions: rows,
                archive: archive::describe(&admin, &described.name).await,
                damage: DamageRow::all(report.as_ref()),
                moves: moves.iter().flat_map(|list| &list.moves).map(MoveRow::running).collect(),
            };

            context.output.print_value(&description, || {
                let settings = description.settings.iter();
                let settings = settings.map(|(name, value)| format!("{} = {}\n", escape(name), escape(value)));
                let table = output::format_rows(&description.partitions);
                let archive = description.archive.as_ref().map(archive::Description::table).unwrap_or_default();
                let others = archive + &DamageRow::table(&description.damage) + &MoveRow::table(&description.moves);
                let mut settings: String = settings.collect();
                if !description.held_by.is_empty() {
                    settings += &format!("unsettled records are kept for: {}\n", description.held_by.join(", "));
                }
                format!("topic {topic}, id {}\n{settings}{table}{others}", description.id)
            })?;
            health::warn_if_stale(report.as_ref());
            DamageRow::print_advice(context, &description.damage);
            describe_offline_partitions(&described).for_each(|text| context.print_hint(|| text));
        }
        Command::Alter { topic, settings, unset, partitions, .. } => {
            let mut queues = BTreeMap::new();
            if settings.iter().any(|(name, _)| is_queue_setting(name)) {
                let known = admin.describe_topic(&topic).await.map_err(super::error_with_advice)?.settings;
                queues.extend(known.into_iter().filter(|(name, _)| is_queue_setting(name)));
            }

            let set = settings.iter().cloned().map(|(name, value)| (name, Some(value)));
            let changes: Vec<_> = set.chain(unset.into_iter().map(|name| (name, None))).collect();
            anyhow::ensure!(
                !changes.is_empty() || partitions > 0,
                "nothing to change; use --set, --unset, --partitions or --replication-factor"
            );

            admin.patch_topic(&topic, changes, partitions).await.map_err(super::error_with_advice)?;
            let altered = admin.describe_topic(&topic).await.map_err(super::error_with_advice)?;
            let abandoned = abandoned_dead_letter_topics(&queues, &altered);
            context.output.print_rows(&[topic_row(&admin, altered).await], "")?;
            print_duration_hints(context, &settings);
            print_filter_warnings(&settings);
            warn_about_earlier_dead_letters(&admin, abandoned).await;

            let added = settings.iter().filter(|(name, _)| !queues.contains_key(name));
            let added = added.filter_map(|(name, _)| queue_group(name)?.parse().ok());
            warn_about_consumer_groups(&admin, &topic, added.collect()).await;
        }
        Command::Move(_) | Command::Backup(_) | Command::Restore(_) => {
            unreachable!("`run` handles the long-running commands")
        }
        Command::DeleteRecords { topic, partition, before } => {
            admin.delete_records(&topic, partition, before).await.map_err(super::error_with_advice)?;
            let result =
                serde_json::json!({ "topic": topic.as_str(), "partition": partition, "deleted_before": before });
            context.output.print_value(&result, || {
                format!("deleted the records of {topic}/{partition} before offset {before}")
            })?;
        }
        Command::Delete(args) => deletion::delete(context, &admin, args).await?,
        Command::Undelete(args) => deletion::undelete(context, &admin, args).await?,
    }
    Ok(())
}

/// Returns the queues whose dead-letter topic has changed, each with its previous one. `before` has the topic's
/// previous `queue.GROUP` settings.
fn abandoned_dead_letter_topics(
    before: &BTreeMap<String, String>,
    after: &TopicMetadata,
) -> Vec<(GroupName, TopicName)> {
    let abandoned = |(group, queue): (GroupName, QueueSpec)| {
        let old_queue = before.queue(&group)?.spec;
        let old_topic = old_queue.dead_letter_of(&after.name, &group).ok()?;
        let is_kept = queue.dead_letter_of(&after.name, &group).is_ok_and(|new_topic| new_topic == old_topic);
        (!is_kept && old_queue.mode != QueueMode::Schedule).then_some((group, old_topic))
    };
    queues_of_topic(after).filter_map(abandoned).collect()
}

/// Warns about each previous dead-letter topic that exists, since `dlq` reads only a queue's current one.
async fn warn_about_earlier_dead_letters(admin: &Admin, mut abandoned: Vec<(GroupName, TopicName)>) {
    if !abandoned.is_empty()
        && let Ok(topics) = admin.topics().await
    {
        abandoned.retain(|(_, name)| topics.iter().any(|topic| topic.name == *name));
    }
    for (group, topic) in abandoned {
        output::eprint_line(format!(
            "earlier dead letters of queue {group} stay in {topic}, where `highwater dlq` no longer finds them; list \
             that topic with `highwater consume {topic} --from earliest`, or set dead={topic} again to replay them"
        ));
    }
}

/// Warns about each new queue that has the name of a consumer group that reads the topic.
async fn warn_about_consumer_groups(admin: &Admin, topic: &TopicName, queues: Vec<GroupName>) {
    let look_up = |group: GroupName| async move { (topics_of_group_named_like_queue(admin, &group).await, group) };
    let mut lookups = futures_util::stream::iter(queues).map(look_up).buffered(GROUP_LOOKUPS_MAX);
    while let Some((topics, group)) = lookups.next().await {
        if topics.is_some_and(|topics| topics.contains(topic.as_str())) {
            output::eprint_line(format!(
                "consumer group {group} already reads {topic}: its consumers can no longer join, and the new queue \
                 ignores its offsets; undo with `highwater topic alter {topic} --unset {}`",
                queue_setting(&group)
            ));
        }
    }
}

/// Returns the work queues that a topic's `queue.GROUP` settings define.
pub(super) fn queues_of_topic(topic: &TopicMetadata) -> impl Iterator<Item = (GroupName, QueueSpec)> {
    topic.settings.queues().map(|(group, queue)| (group, queue.spec))
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_client::PartitionMetadata;
    use highwater_protocol::types::{NodeId, TopicId};

    #[test]
    fn topic_list_counts_queues_when_there_are_too_many_to_show() {
        let cell = |queues: usize| {
            let queues = (0..queues).map(|n| (format!("queue.q{n}"), "mode=any".to_owned()));
            format_settings(&queues.chain([("retention.ms".into(), "5".into())]).collect::<Vec<_>>())
        };
        assert_eq!(cell(1), "queue.q0=mode=any retention.ms=5");
        assert_eq!(cell(1_000), "retention.ms=5 (1,000 queues)");
    }

    #[test]
    fn cli_describes_why_a_partition_is_offline_and_how_to_recover_it() {
        let nodes = |nodes: &[u32]| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
        let online = PartitionMetadata { replicas: nodes(&[1, 2, 3]), damaged: nodes(&[2]), ..Default::default() };
        let lost = PartitionMetadata { offline: true, damaged: nodes(&[2, 3]), ..online.clone() };
        let topic = TopicMetadata {
            name: "orders".parse().unwrap(),
            id: TopicId::default(),
            replication_factor: 3,
            settings: Vec::new(),
            partitions: vec![online, lost],
        };
        insta::assert_snapshot!(describe_offline_partitions(&topic).collect::<Vec<_>>().join("\n"), @"orders/1: the partition is offline: 2 of its 3 replicas are damaged or lost (node 2, node 3) (start one of these nodes with its original data directory, if that was only moved or not mounted; otherwise run `highwater repair` to continue from a surviving replica)");
    }

    #[test]
    fn altering_a_queue_reports_its_previous_dead_letter_topic_only_if_that_changes() {
        let settings = |texts: [&str; 3]| {
            ["queue.a", "queue.b", "queue.c"].map(str::to_owned).into_iter().zip(texts.map(str::to_owned)).collect()
        };
        let before: Vec<_> = settings(["", "", "dead=x"]);
        let after = TopicMetadata {
            name: "jobs".parse().unwrap(),
            id: TopicId::default(),
            replication_factor: 1,
            settings: settings(["dead=other", "dead=jobs.b.dead attempts=2", ""]),
            partitions: Vec::new(),
        };
        let abandoned = abandoned_dead_letter_topics(&before.into_iter().collect(), &after);
        let abandoned: Vec<_> = abandoned.iter().map(|(group, topic)| (group.as_str(), topic.as_str())).collect();
        assert_eq!(abandoned, [("a", "jobs.a.dead"), ("c", "x")]);
    }
}

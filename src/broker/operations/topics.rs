//! Requests about topics: descriptions, long polls for metadata changes, creation and alteration.

use super::COMMAND_TIMEOUT;
use crate::{
    Broker,
    controller::{
        CommandOutput,
        machine::{AlterTopic, Command, CreateTopic, GroupPurpose, Metadata, SettingError, Settings, Topic},
        planner,
    },
    replica::{Leader, Leaders},
};
use highwater_protocol::{
    advice::Advice as _,
    api::{self, Code, Done, Refused},
    clock, limits,
    types::{
        NodeId, RESTORE_SETTING, TopicId, TopicName, TopicPartition,
        kafka_config::find_config,
        queue_options::keep_other_queue_options,
        roles::{ROLE_SETTING, TopicRole},
        security::{DerivedTopic, Operation},
        settings::{
            Setting, TopicSettings as _, is_queue_setting, normalize_setting, parse_queue_setting, stored_kafka_config,
        },
    },
};
use highwater_raft::GroupId;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Longest time that a metadata request waits for a change.
const LONG_POLL_WAIT_MAX: Duration = Duration::from_secs(2);
/// Delay between a metadata change and the response to a long poll, so that one response covers several changes. Each
/// response is built separately, so the delay grows by `COALESCE_DELAY_PER_WAITER` for each other waiting client, up to
/// `COALESCE_DELAY_MAX`.
const COALESCE_DELAY: Duration = Duration::from_millis(3);
const COALESCE_DELAY_PER_WAITER: Duration = Duration::from_micros(20);
const COALESCE_DELAY_MAX: Duration = Duration::from_millis(100);
/// The number of leader changes from which a long poll ends without a check of the topics that they concern.
const LEADER_CHANGES_MAX: u64 = 256;

impl Broker {
    /// Returns a counter that rises with each change that this node learns of, and the version of the table of leaders
    /// that it includes. A leader change adds 1, and any other change [`LEADER_CHANGES_MAX`].
    fn metadata_change_count(&self) -> (u64, u64) {
        let (leaders_version, notifications) = self.controller.leaders().change_counts();
        let other_changes = notifications + *self.controller.watch_metadata_version().borrow();
        (other_changes.wrapping_mul(LEADER_CHANGES_MAX).wrapping_add(leaders_version), leaders_version)
    }

    /// Whether a change after the count `seen` concerns a client of the named topics, or of all. Advances `seen`.
    fn take_relevant_change(&self, seen: &mut u64, names: Option<&[TopicName]>) -> bool {
        let (count, leaders_version) = self.metadata_change_count();
        let changes = count.wrapping_sub(std::mem::replace(seen, count));
        let Some(names) = names.filter(|_| changes < LEADER_CHANGES_MAX) else { return true };

        let metadata = self.controller.metadata();
        let is_relevant = |group: &GroupId| match metadata.groups.get(group).map(|placement| placement.purpose) {
            Some(GroupPurpose::Partition(at)) => metadata.name_of(at.topic).is_some_and(|name| names.contains(name)),
            _ => true,
        };
        let mut seen_version = leaders_version.saturating_sub(changes);
        self.controller.leaders().take_changes(&mut seen_version).iter().any(|(group, _)| is_relevant(group))
    }

    /// Waits for a change of metadata or leaders that the client has not seen, up to the request's `wait_ms`. The
    /// leaders of topics that the request does not name are ignored.
    pub(super) async fn wait_for_metadata_change(&self, request: &api::Metadata) {
        // Respond at once if the client has no earlier response, or if this node has no metadata yet.
        if request.wait_ms == 0
            || request.last_change_count == 0
            || *self.controller.watch_metadata_version().borrow() == 0
        {
            return;
        }

        let mut leaders = self.controller.leaders().subscribe();
        let mut metadata = self.controller.watch_metadata_version();
        let names = request.topics.as_deref();
        let mut seen = request.last_change_count;
        // Returns the time for which it has coalesced changes.
        let changed = async {
            loop {
                while self.metadata_change_count().0 == seen {
                    tokio::select! {
                        biased;
                        result = leaders.changed() => if result.is_err() { return Duration::ZERO },
                        result = metadata.changed() => if result.is_err() { return Duration::ZERO },
                    }
                }

                // Changes come in bursts: a new term is followed by its leader, and a node's leaderships move together.
                let other_waiters = u32::try_from(self.metadata_waiters.receiver_count() - 1).unwrap_or(u32::MAX);
                let delay = (COALESCE_DELAY + COALESCE_DELAY_PER_WAITER * other_waiters).min(COALESCE_DELAY_MAX);
                tokio::time::sleep(delay).await;
                if self.take_relevant_change(&mut seen, names) {
                    return delay;
                }
            }
        };

        let max_wait = Duration::from_millis(request.wait_ms.into()).min(LONG_POLL_WAIT_MAX);
        let _waiter = self.metadata_waiters.subscribe();
        if let Ok(waited) = tokio::time::timeout(max_wait, changed).await {
            let remaining = Leaders::coalescing_delay_for(self.count_partitions(names), waited) - waited;
            if !remaining.is_zero() {
                tokio::time::sleep(remaining).await;
            }
        }
    }

    /// Counts the partitions of the named topics, or of all.
    fn count_partitions(&self, names: Option<&[TopicName]>) -> usize {
        let metadata = self.controller.metadata();
        let Some(names) = names else { return metadata.groups.len() };
        let topics = names.iter().filter_map(|name| metadata.topics.get(name));
        topics.map(|topic| topic.partitions.len()).sum::<usize>().min(metadata.groups.len())
    }

    /// Returns the metadata, once this node has it.
    pub(super) fn joined_metadata(&self) -> Result<Arc<Metadata>, Refused> {
        let metadata = self.controller.metadata();
        if !metadata.nodes.contains_key(&self.node()) {
            return Err(Refused::new(Code::NotReady, "this node has not joined its cluster yet: try again"));
        }
        Ok(metadata)
    }

    pub(super) fn metadata(&self, request: &api::Metadata) -> Result<api::MetadataAnswer, Refused> {
        // The counter is read before the metadata: a change in between is reported twice rather than never.
        let (change_count, _) = self.metadata_change_count();
        let metadata = self.joined_metadata()?;
        // This may have changed during a long poll, and all topics would then appear to be deleted.
        self.check_login()?;

        let nodes = metadata
            .nodes
            .iter()
            .map(|(node, info)| api::NodeAddress { node: *node, address: self.native_address(*node, &info.addresses) });
        for name in request.topics.iter().flatten() {
            // The topic is left out like one that does not exist, but the audit log shows the attempt.
            let _ = self.check(Operation::Describe, name.into());
        }
        let topics = self.describe_topics_in(&metadata, request.topics.as_deref());
        let is_isolated = self.node_fault() == Some(api::NodeState::Isolated);
        Ok(api::MetadataAnswer { version: metadata.version, nodes: nodes.collect(), topics, change_count, is_isolated })
    }

    /// Describes the named topics, or all; topics that do not exist or that the caller may not see are left out.
    pub fn describe_topics(&self, names: Option<&[TopicName]>) -> Vec<api::TopicMetadata> {
        self.describe_topics_in(&self.controller.metadata(), names)
    }

    fn describe_topics_in(&self, metadata: &Metadata, names: Option<&[TopicName]>) -> Vec<api::TopicMetadata> {
        let alive = self.alive_nodes();
        let topic = |(name, topic)| self.topic_metadata(metadata, &alive, name, topic);
        match names {
            None => metadata
                .topics
                .iter()
                .filter(|(name, _)| self.may(Operation::Describe, (*name).into()))
                .map(topic)
                .collect(),
            Some(names) => {
                let found =
                    BTreeSet::from_iter(names).into_iter().filter_map(|name| metadata.topics.get_key_value(name));
                let found = found.filter(|(name, _)| self.may_look_up_named(name.as_str()));
                found.map(topic).inspect(|topic| self.prioritize_elections(topic)).collect()
            }
        }
    }

    /// Lets the leaderless partitions of a topic that a client asks for elect before those that nobody uses.
    fn prioritize_elections(&self, topic: &api::TopicMetadata) {
        for (partition, _) in (0..).zip(&topic.partitions).filter(|(_, partition)| partition.leader.is_none()) {
            if let Some(handle) = self.partitions.find(TopicPartition { topic: topic.id, partition }) {
                handle.prioritize_election();
            }
        }
    }

    pub(super) fn topic_metadata(
        &self,
        metadata: &Metadata,
        alive: &BTreeSet<NodeId>,
        name: &TopicName,
        topic: &Topic,
    ) -> api::TopicMetadata {
        let partition = |group| {
            // Clients are not sent to a leader that this node cannot reach.
            let is_alive = |leader: &Leader| leader.node.is_some_and(|node| alive.contains(&node));
            partition_metadata(metadata, group, self.controller.leaders().get(group).filter(is_alive))
        };

        api::TopicMetadata {
            name: name.clone(),
            id: topic.id,
            replication_factor: topic.replication_factor,
            settings: topic.settings.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            partitions: topic.partitions.iter().copied().map(partition).collect(),
        }
    }

    /// Returns the nodes that new partitions with this replication factor should avoid.
    fn nodes_to_avoid(&self, replication_factor: u32) -> BTreeSet<NodeId> {
        let facts = planner::Facts::from_reports(&self.controller, &self.peer_client.live_peers());
        planner::nodes_to_avoid(&self.controller.metadata(), &facts, replication_factor)
    }

    /// Fills in the defaults of a request, and checks the rules that the controller does not know.
    fn creation_command(&self, create: api::CreateTopic) -> Result<CreateTopic, Refused> {
        let api::CreateTopic { name, id, mut partitions, mut replication_factor, mut settings } = create;
        settings.iter_mut().for_each(|(name, value)| normalize(name, value));
        if partitions == 0 {
            partitions = self.config.topics.partitions;
        }
        if replication_factor == 0 {
            let nodes = u32::try_from(self.controller.metadata().nodes.len()).unwrap_or(u32::MAX);
            replication_factor = self.config.topics.replication_factor.min(nodes);
        }

        settings.iter().try_for_each(|(name, value)| check_kafka_setting(name, value, || Ok(replication_factor)))?;
        let changes: Vec<_> = settings.iter().map(|(name, value)| (name.as_str(), Some(value.as_str()))).collect();
        check_compaction_lags(&Settings::default(), &changes)?;
        self.check_tiering(&changes)?;

        let id = id.unwrap_or_else(|| TopicId::from_random(self.env.random_bytes()));
        let avoid = self.nodes_to_avoid(replication_factor);
        // A schedule counts against the quotas of its destination.
        let destination =
            settings.queues().find(|(_, queue)| queue.is_schedule()).and_then(|(_, queue)| queue.spec.dead_letter);
        let metadata = self.controller.metadata();
        let is_own_schedule =
            |it: &TopicName| [it.scheduled_records_topic(), it.half_messages_topic()].contains(&Ok(name.clone()));
        let destination = destination.filter(is_own_schedule).and_then(|it| metadata.topics.get(&it));
        // A mirrored topic gets its schedule from the source.
        destination.map_or(Ok(()), |topic| self.check_not_mirrored(topic.id))?;
        let creator = destination.and_then(|topic| topic.creator.clone()).or_else(|| self.topic_creator());
        Ok(CreateTopic { name, id, partitions, replication_factor, settings, avoid, creator })
    }

    /// Checks the rules for a request that the controller does not know.
    fn alteration_command(&self, alter: api::AlterTopic) -> Result<Command, Refused> {
        let api::AlterTopic { name, mut settings, partitions } = alter;
        settings.iter_mut().for_each(|(name, value)| value.iter_mut().for_each(|value| normalize(name, value)));
        let replication_factor =
            || find_topic(&self.controller.metadata(), &name).map(|topic| topic.replication_factor);
        for (name, value) in &settings {
            value.iter().try_for_each(|value| check_kafka_setting(name, value, replication_factor))?;
        }
        if let Some(topic) = self.controller.metadata().topics.get(&name) {
            let changes: Vec<_> = settings.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect();
            check_compaction_lags(&topic.settings, &changes)?;
            check_cluster_settings(&topic.settings, &changes)?;
            self.check_tiering(&changes)?;
            self.check_mirror_allows(topic.id, partitions, &settings)?;
            // Naming a new setting finalizes an upgrade, even if nothing changes.
            settings
                .retain(|(name, value)| name != ROLE_SETTING || value.is_some() || topic.settings.get(name).is_some());
            super::on_demand::add_holds(&name, &topic.settings, &mut settings);
            settings.extend(self.source_of_former_schedule(&name, &topic.settings, &settings));
        }

        let avoid = self.nodes_to_avoid(replication_factor().unwrap_or(0));
        Ok(Command::AlterTopic(AlterTopic { name, settings, partitions, avoid }))
    }

    /// Returns the setting that keeps the records of a schedule as protected as its parent, if a change ends the
    /// schedule.
    fn source_of_former_schedule(
        &self,
        name: &TopicName,
        current: &Settings,
        changes: &[(String, Option<String>)],
    ) -> Option<(String, Option<String>)> {
        let Some(DerivedTopic::Schedule(parent) | DerivedTopic::HalfMessages(parent)) = DerivedTopic::of(name.as_str())
        else {
            return None;
        };
        let ends_schedule = |(setting, value): &(String, Option<String>)| {
            let queue = value.as_ref().and_then(|value| parse_queue_setting(setting, value));
            is_queue_setting(setting) && queue.is_none_or(|(_, config)| !config.is_schedule())
        };
        let is_needed = current.has_schedule()
            && changes.iter().any(ends_schedule)
            && self.controller.feature_level() >= limits::COPY_SOURCES_SINCE;
        Some(Setting::CopyOf(&parent.parse().ok().filter(|_| is_needed)?).change())
    }

    /// Returns the alteration that a patch amounts to, given the topic's newest settings.
    pub(super) async fn resolve_patch(&self, patch: api::PatchTopic) -> Result<api::AlterTopic, Refused> {
        let mut alter = patch.changes;
        if alter.settings.iter().any(|(name, _)| is_queue_setting(name)) {
            self.wait_until_authorizable(api::Kind::AlterTopic).await?;
            if self.may(Operation::AlterConfigs, (&alter.name).into()) {
                self.sync_metadata().await?;
            }
        }
        if let Some(topic) = self.controller.metadata().topics.get(&alter.name) {
            keep_other_queue_options(&topic.settings, &mut alter.settings);
        }
        Ok(alter)
    }

    /// Returns what the creation of a topic would, without creating it. The result has no topic id.
    pub fn validate_topic_creation(&self, create: api::CreateTopic) -> Result<api::TopicCreated, Refused> {
        self.authorize(&create.clone().into())?;
        self.check_topic_creation(&create)?;
        let name = create.name.clone();
        let output = self.controller.dry_run(&name, &Command::CreateTopic(self.creation_command(create)?));
        Ok(api::TopicCreated { id: TopicId::default(), ..to_topic_created(output.map_err(|it| it.to_api_error())?)? })
    }

    /// Checks that a topic can be altered in this way, without altering it.
    pub fn validate_topic_change(&self, alter: api::AlterTopic) -> Result<(), Refused> {
        self.authorize(&alter.clone().into())?;
        self.check_topic_change(&alter)?;
        let name = alter.name.clone();
        let output = self.controller.dry_run(&name, &self.alteration_command(alter)?);
        output.map(drop).map_err(|error| error.to_api_error())
    }

    pub(super) async fn create_topic(&self, create: api::CreateTopic) -> Result<api::TopicCreated, Refused> {
        let started = clock::now();
        let name = create.name.clone();
        if self.caller().login.is_some() {
            // Without this level, the topic has no creator.
            self.controller.has_feature_level(limits::STORAGE_QUOTAS_SINCE, COMMAND_TIMEOUT).await;
        }
        let mut create = create;
        self.add_wildcard_queues(&mut create);
        let created =
            to_topic_created(self.execute_command(Command::CreateTopic(self.creation_command(create)?)).await?)?;
        if created.replication_factor == 2 {
            tracing::warn!(topic = %name, "topic has 2 replicas: writes need both, so no node may fail");
        }

        if !self.controller.wait_for_leaders(created.id, COMMAND_TIMEOUT.saturating_sub(started.elapsed())).await {
            // The topic exists, and a retry would be rejected for that reason: clients find the leaders by themselves.
            tracing::warn!(topic = %name, "topic created, but some partitions have no leader yet");
        }
        Ok(created)
    }

    /// Deletes records: moves the log start of a partition up to the given offset.
    pub(super) async fn delete_records(&self, delete: &api::DeleteRecords) -> Result<Done, Refused> {
        let partition = TopicPartition { topic: delete.topic, partition: delete.partition };
        let high_watermark = self.leader_watermarks(partition)?.high_watermark;
        self.check_not_mirrored(delete.topic)?;
        let policy = self.cleanup_policy(delete.topic);
        if policy.compacts && !policy.deletes {
            let message = "records of a topic with cleanup.policy=compact cannot be deleted by offset; \
                           send tombstones, or set the policy to compact,delete";
            return Err(Refused::with_error_code(api::ErrorCode::POLICY_VIOLATION, message));
        }
        if delete.offset > high_watermark {
            let message = format!("offset {} is beyond the partition's high watermark", delete.offset);
            return Err(Refused::new(Code::OffsetOutOfRange, message));
        }

        let handle = self.find_partition(Operation::Delete, partition)?;
        match self.controller.delays().timeout(COMMAND_TIMEOUT, handle.trim(delete.offset)).await {
            Ok(trimmed) => trimmed.map(|()| Done {}).map_err(|unavailable| unavailable.to_error_response()),
            Err(_) => Err(Refused::new(Code::TimedOut, "timed out waiting for the records to be deleted: try again")),
        }
    }

    pub(super) async fn alter_topic(&self, alter: api::AlterTopic) -> Result<Done, Refused> {
        let started = clock::now();
        let name = alter.name.clone();
        let partitions = alter.partitions;
        self.execute_command(self.alteration_command(alter)?).await?;

        let metadata = self.controller.metadata();
        if partitions > 0
            && let Some(topic) = metadata.topics.get(&name)
            && !self.controller.wait_for_leaders(topic.id, COMMAND_TIMEOUT.saturating_sub(started.elapsed())).await
        {
            tracing::warn!(topic = %name, "partitions added, but some have no leader yet");
        }
        Ok(Done {})
    }
}

pub(super) fn find_topic<'a>(metadata: &'a Metadata, name: &TopicName) -> Result<&'a Topic, Refused> {
    let unknown = || Refused::new(Code::UnknownTopic, format!("topic {name} does not exist; check the name"));
    metadata.topics.get(name).ok_or_else(unknown)
}

pub(super) fn partition_metadata(
    metadata: &Metadata,
    group: GroupId,
    leader: Option<Leader>,
) -> api::PartitionMetadata {
    let placement = metadata.groups.get(&group);
    api::PartitionMetadata {
        leader: leader.and_then(|leader| leader.node),
        leader_epoch: leader.map_or(0, |leader| leader.epoch),
        replicas: placement.map(|placement| placement.nodes()).unwrap_or_default(),
        offline: placement.is_some_and(|placement| placement.is_offline()),
        damaged: placement.map(|placement| placement.faulty_nodes()).unwrap_or_default(),
    }
}

/// Converts units to the form that the controller stores. An invalid value stays, and is rejected later.
fn normalize(name: &str, value: &mut String) {
    if let Ok(normalized) = normalize_setting(name, value) {
        *value = normalized;
    }
}

/// Checks a setting if it stores a Kafka config. The receiving node does this, since a controller leader of an older
/// release would accept any value.
fn check_kafka_setting(
    name: &str,
    value: &str,
    replication_factor: impl Fn() -> Result<u32, Refused>,
) -> Result<(), Refused> {
    let Some(name) = stored_kafka_config(name) else { return Ok(()) };
    // A name that Kafka does not know promises nothing.
    let Ok(config) = find_config(name) else { return Ok(()) };
    config.check_stored_value(value, replication_factor()?).map_err(|message| Refused::new(Code::BadSetting, message))
}

/// Checks the compaction lags. The controller does so only from the feature level of compaction, but Kafka clients can
/// store them earlier.
fn check_compaction_lags(current: &Settings, changes: &[(&str, Option<&str>)]) -> Result<(), Refused> {
    let to_api_error = |error: SettingError| Refused::new(Code::BadSetting, format!("{error}; {}", error.advice()));
    current.check_compaction_lags(changes).map_err(to_api_error)
}

fn to_topic_created(output: CommandOutput) -> Result<api::TopicCreated, Refused> {
    match output {
        CommandOutput::TopicCreated { id, partitions, replication_factor } => {
            Ok(api::TopicCreated { id, partitions, replication_factor })
        }
        _ => Err(Refused::new(Code::Internal, "unexpected controller response to a creation: report this as a bug")),
    }
}

/// Rejects changes of the settings that the cluster maintains.
fn check_cluster_settings(current: &Settings, changes: &[(&str, Option<&str>)]) -> Result<(), Refused> {
    for change in changes {
        let message = match *change {
            (RESTORE_SETTING, Some(_)) if !current.is_restoring() => "only a restore sets restore.incomplete",
            (ROLE_SETTING, Some("plain"))
                if current.copy_sources().next().is_some()
                    && TopicRole::stored(current).is_some_and(|role| role != TopicRole::Plain) =>
            {
                "the topic holds copies of other topics' records, so it keeps its role; unset its copy.of settings first"
            }
            _ => continue,
        };
        return Err(Refused::new(Code::BadSetting, message));
    }
    Ok(())
}

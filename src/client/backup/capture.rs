//! The first step of a backup: decides which topics and offsets it holds, and reads the positions of their consumer
//! groups and work queues.

use super::{
    BackupError, PARTITIONS_AT_ONCE, REQUESTS_AT_ONCE,
    leader::{Leader, RETRY_BACKOFF, STALL_TIMEOUT},
    manifest::{PartitionState, SavedGroup, SavedOffset, SavedPartition, SavedQueue, SavedTopic},
    run_all,
};
use crate::{Admin, AdminError, LookupError, QueueQuery, RequestError, StateCopier};
use futures_util::FutureExt as _;
use highwater_protocol::{
    api::{Binary, Code, CompareMirror, GroupConfig, GroupState, Message, MirrorPosition, Refused, TopicState},
    clock,
    copy::Copier,
    types::{
        GroupName, Position, TopicId, TopicName, TopicPartition,
        settings::{Setting, TopicSettings as _},
    },
};
use std::collections::BTreeSet;

/// A topic whose records are still to be copied. The partitions of `saved` have the offsets to copy.
pub(super) struct CapturedTopic {
    pub(super) id: TopicId,
    pub(super) saved: SavedTopic,
    pub(super) schedule: Option<CapturedSchedule>,
    /// What could not be exported.
    pub(super) warnings: BTreeSet<String>,
}

/// The queue of a topic that is a schedule.
pub(super) struct CapturedSchedule {
    /// Index of the queue in `SavedTopic::queues`.
    pub(super) queue: usize,
    /// For each partition, the ranges of the ids of cancelled records whose copies are not settled yet.
    pub(super) cancelled: Vec<Vec<(u64, u64)>>,
}

impl Admin {
    /// Captures a topic with its schedules and its dead-letter topics. Also returns the dead-letter and retry topics that
    /// are left out because they are not named after the topic.
    pub(super) async fn capture(&self, name: &TopicName) -> Result<(Vec<CapturedTopic>, Vec<TopicName>), BackupError> {
        let main = self.capture_topic(name).await?;
        if let Some(destination) = main.saved.schedule_destination()
            && schedules_of(&destination).contains(name)
        {
            return Err(BackupError::Schedule { topic: name.clone(), destination });
        }

        let mut topics = vec![main];
        let mut existing = self.topic_names().await?;
        for schedule in schedules_of(name) {
            if existing.contains(&schedule) {
                let schedule = self.capture_topic(&schedule).await?;
                topics.extend((schedule.saved.schedule_destination().as_ref() == Some(name)).then_some(schedule));
            } else if name.scheduled_records_topic().as_ref() == Ok(&schedule) {
                // Half messages are hidden from every user who may only read, and such a user may take backups.
                self.ensure_not_hidden(&schedule).await?;
            }
        }

        // A dead-letter topic may have queues, and so dead letters, of its own.
        let mut next = 0;
        while let Some(owned) = topics.get(next).map(|topic| topic.saved.own_dead_letter_topics()) {
            // Listed after the queues' positions were read: a queue creates its dead-letter topic when it needs it.
            if next > 0 && !owned.is_empty() {
                existing = self.topic_names().await?;
            }
            for dead in owned {
                if !existing.contains(&dead) {
                    self.ensure_not_hidden(&dead).await?;
                } else if topics.iter().all(|topic| topic.saved.name != dead) {
                    topics.push(self.capture_topic(&dead).await?);
                }
            }
            next += 1;
        }

        let groups = self.export_all_groups().await?;
        for topic in &mut topics {
            // A schedule moves waiting records to its end, so it must end where it did when its queue was read.
            if topic.schedule.is_none() {
                let ends = self.list_offsets(&topic.saved.name, Position::Latest).await?;
                topic
                    .saved
                    .partitions
                    .iter_mut()
                    .zip(ends.into_values())
                    .for_each(|(it, end)| it.end = end.max(it.end));
            }
            for group in &groups {
                let Some(saved) = group_in(topic, group) else { continue };
                topic.saved.groups.push(saved);
                topic.warnings.extend(group.withheld_note());
            }
        }

        let mut shared = BTreeSet::new();
        for CapturedTopic { saved, .. } in &topics {
            shared.extend(saved.dead_letter_topics());
            let of_groups = saved.groups.iter().flat_map(|it| [it.name.retry_topic(), it.name.dead_letter_topic()]);
            shared.extend(of_groups.flatten());
        }
        shared.retain(|name| existing.contains(name) && topics.iter().all(|topic| topic.saved.name != *name));
        Ok((topics, shared.into_iter().collect()))
    }

    async fn topic_names(&self) -> Result<BTreeSet<TopicName>, AdminError> {
        let mut names = BTreeSet::new();
        names.extend(self.topics().await?.into_iter().map(|topic| topic.name));
        Ok(names)
    }

    /// Reads a topic's settings, its log starts, and the positions of its queues.
    async fn capture_topic(&self, name: &TopicName) -> Result<CapturedTopic, BackupError> {
        let metadata = self.describe_topic(name).await?;
        let exported = StateCopier(self, Copier::Backup).export_cluster(Some(vec![name.clone()])).await?.state.topics;
        let state = exported.into_iter().find(|state| state.id == metadata.id);
        let state = state.ok_or_else(|| AdminError::from(LookupError::UnknownTopic { topic: name.clone() }))?;
        let mut topic =
            CapturedTopic { id: metadata.id, saved: state.into(), schedule: None, warnings: BTreeSet::new() };
        if let Some(backup) = topic.saved.settings.restoring_backup().map(str::to_owned) {
            return Err(BackupError::Restoring { topic: name.clone(), backup });
        }
        if !self.client().cluster.has_topic(metadata.id) {
            // This client knows an earlier topic of the same name.
            self.client().cluster.refresh().await?;
        }

        let starts = self.list_offsets(name, Position::Earliest).await?.into_values().take(metadata.partitions.len());
        let empty_at =
            |start| SavedPartition { first_offset: start, log_start: start, end: start, ..Default::default() };
        topic.saved.partitions = starts.map(empty_at).collect();

        let queues = topic.saved.queue_configs();
        let mut lookups = Vec::new();
        for (group, _) in &queues {
            let query = QueueQuery::default().with_settled();
            lookups.push(self.inspect_queue_in(group, std::slice::from_ref(&metadata), query).boxed());
        }
        let described = run_all(lookups, REQUESTS_AT_ONCE).await?;

        for ((group, mut config), states) in queues.into_iter().zip(described) {
            if config.is_schedule() && topic.schedule.is_none() {
                topic.saved.partitions.iter_mut().zip(&states).for_each(|(it, (queue, _))| it.end = queue.state.end);
                let cancelled = states.iter().map(|(_, details)| details.cancelled.clone()).collect();
                topic.schedule = Some(CapturedSchedule { queue: topic.saved.queues.len(), cancelled });
            }

            // The target cluster assigns its own id.
            config.spec.id = 0;
            topic.saved.settings.extend([Setting::Queue(&group, &config).entry()]);

            let mut settled = Vec::new();
            for (queue, _) in states {
                let below_start = Some((0, queue.state.start)).filter(|(first, end)| first < end);
                settled.push(below_start.into_iter().chain(queue.state.settled).collect());
            }
            topic.saved.queues.push(SavedQueue { name: group, settled });
        }

        topic.saved.states = vec![PartitionState::default(); topic.saved.partitions.len()];
        if topic.schedule.is_none() && !topic.saved.queues.is_empty() {
            self.export_queues(&mut topic).await?;
        }
        Ok(topic)
    }

    /// Exports the whole state of a topic's work queues. Without it, a restore has only their settled records.
    async fn export_queues(&self, topic: &mut CapturedTopic) -> Result<(), AdminError> {
        let CapturedTopic { id, saved: SavedTopic { name, states, .. }, warnings, .. } = topic;
        let mut exports = Vec::new();
        for partition in (0..).take(states.len()) {
            let mut leader = Leader::new(self, name, TopicPartition { topic: *id, partition });
            // A copy that is at the end of the log gets the state however large it is.
            let position = MirrorPosition {
                topic: *id,
                partition,
                offset: u64::MAX,
                epoch: None,
                queues_checksum: Some(0),
                ..MirrorPosition::default()
            };
            let export = async move {
                let response = leader.call(CompareMirror { partitions: vec![position] }.into()).await?.message;
                let Message::MirrorComparison(mut response) = response else { return Ok(Binary::default()) };
                Ok::<_, AdminError>(
                    response.partitions.pop().and_then(|partition| partition.queues).unwrap_or_default(),
                )
            };
            exports.push(export.boxed());
        }

        match run_all(exports, PARTITIONS_AT_ONCE).await {
            Err(error @ AdminError::Partition { .. }) => {
                warnings.insert(format!("the attempts of the jobs in {name} are not copied: {error}"));
            }
            exported => states.iter_mut().zip(exported?).for_each(|(state, queues)| state.queues = queues),
        }
        Ok(())
    }

    async fn export_all_groups(&self) -> Result<Vec<GroupState>, AdminError> {
        // A coordinator that moves while the nodes are asked can be missing from one listing.
        let mut names = BTreeSet::new();
        names.extend(self.list_all_groups().await?);
        names.extend(self.list_all_groups().await?);

        // A share group may have only its config and its queues.
        let cluster = StateCopier(self, Copier::Backup).export_cluster(Some(Vec::new())).await?;
        names.extend(cluster.state.group_settings.into_keys());

        let exports = names.into_iter().map(|name| StateCopier(self, Copier::Backup).export_group(name).boxed());
        run_all(exports.collect(), REQUESTS_AT_ONCE).await
    }

    /// Lists the consumer groups, and retries until every coordinator's leader has responded.
    async fn list_all_groups(&self) -> Result<Vec<GroupName>, AdminError> {
        let started = clock::now();
        let mut backoff = RETRY_BACKOFF;
        loop {
            let listing = self.groups().await?;
            let nodes = if listing.missing.is_empty() { Vec::new() } else { self.cluster_status().await?.nodes };
            let silent = nodes.iter().filter(|it| it.alive).find_map(|it| listing.missing.get(&it.node)).cloned();

            let error = match silent {
                Some(error) => error,
                None if listing.homes_missing.is_empty() => {
                    return Ok(listing.groups.into_iter().map(|summary| summary.group).collect());
                }
                None => {
                    let message = "a consumer group coordinator has no leader, so its offsets cannot be backed up";
                    RequestError::Refused { refused: Refused::new(Code::NoQuorum, message) }
                }
            };
            if started.elapsed() >= STALL_TIMEOUT {
                return Err(error.into());
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

/// Returns the names of the topics in which a topic's scheduled records and half messages wait.
fn schedules_of(topic: &TopicName) -> Vec<TopicName> {
    [topic.scheduled_records_topic(), topic.half_messages_topic()].into_iter().flatten().collect()
}

impl From<TopicState> for SavedTopic {
    fn from(state: TopicState) -> Self {
        let TopicState { name, replication_factor, settings, id: _, partitions: _, creator: _, is_tiered: _ } = state;
        let (partitions, groups, queues, states, roles) = Default::default();
        Self {
            name,
            replication_factor,
            settings: settings.into_iter().collect(),
            partitions,
            groups,
            queues,
            states,
            roles,
        }
    }
}

/// Returns a consumer group if it has offsets in a topic, or a queue and a config. A client can commit an offset beyond
/// the end.
fn group_in(topic: &CapturedTopic, GroupState { name, start, offsets, config }: &GroupState) -> Option<SavedGroup> {
    let offsets = offsets.iter().filter(|commit| commit.topic == topic.id).filter_map(|commit| {
        let offset = commit.offset.min(topic.saved.partitions.get(commit.partition as usize)?.end);
        Some(SavedOffset { partition: commit.partition, offset, metadata: commit.metadata.clone() })
    });
    let offsets: Vec<_> = offsets.collect();
    let mut config = config.clone().filter(|config| *config != GroupConfig::default());
    // A group that does not exist is saved only if it has a share group's queue.
    let start = start.or_else(|| {
        topic.saved.settings.queue(name).filter(|queue| queue.is_share_group)?;
        config.as_mut()?.is_share_group = true;
        Some(Position::Latest)
    })?;

    let is_saved = !offsets.is_empty() || (config.is_some() && topic.saved.settings.has_queue(name));
    is_saved.then_some(SavedGroup { name: name.clone(), start: start.to_string(), offsets, config })
}

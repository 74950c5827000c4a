//! The first step of a backup: decides which topics and offsets it holds, and reads the positions of their consumer
//! groups and work queues.

use super::{
    BackupError, REQUESTS_AT_ONCE,
    leader::{RETRY_BACKOFF, STALL_TIMEOUT},
    manifest::{SavedGroup, SavedOffset, SavedPartition, SavedQueue, SavedTopic},
    run_all,
};
use crate::{Admin, AdminError, QueueQuery, RequestError};
use futures_util::FutureExt as _;
use highwater_protocol::{
    api::{Code, GroupDescription, Refused, TopicMetadata},
    clock,
    types::{
        GroupName, Position, TopicId, TopicName,
        settings::{Setting, TopicSettings as _},
    },
};
use std::collections::BTreeSet;

/// A topic whose records are still to be copied. The partitions of `saved` have the offsets to copy.
pub(super) struct CapturedTopic {
    pub(super) id: TopicId,
    pub(super) saved: SavedTopic,
    pub(super) schedule: Option<CapturedSchedule>,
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

        let groups = self.describe_all_groups().await?;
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
            let saved = groups.iter().filter_map(|(name, group)| offsets_in(topic, name, group)).collect();
            topic.saved.groups = saved;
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
        let mut topic = CapturedTopic { id: metadata.id, saved: settings_of(&metadata), schedule: None };
        if let Some(backup) = topic.saved.settings.restoring_backup().map(str::to_owned) {
            return Err(BackupError::Restoring { topic: name.clone(), backup });
        }
        if !self.client().cluster.has_topic(metadata.id) {
            // This client knows an earlier topic of the same name.
            self.client().cluster.refresh().await?;
        }

        let starts = self.list_offsets(name, Position::Earliest).await?.into_values().take(metadata.partitions.len());
        let empty_at = |start| SavedPartition {
            first_offset: start,
            log_start: start,
            end: start,
            bytes: 0,
            deleted_records: 0,
            gap_offsets: 0,
        };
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
        Ok(topic)
    }

    async fn describe_all_groups(&self) -> Result<Vec<(GroupName, GroupDescription)>, AdminError> {
        // A coordinator that moves while the nodes are asked can be missing from one listing.
        let mut names = BTreeSet::new();
        names.extend(self.list_all_groups().await?);
        names.extend(self.list_all_groups().await?);

        let mut lookups = Vec::new();
        for name in names {
            let lookup = async move {
                match self.group_description(&name).await {
                    Ok(description) => Ok(Some((name, description))),
                    Err(error) if error.code() == Some(Code::UnknownGroup) => Ok(None),
                    Err(error) => Err(error),
                }
            };
            lookups.push(lookup.boxed());
        }
        Ok(run_all(lookups, REQUESTS_AT_ONCE).await?.into_iter().flatten().collect())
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

fn settings_of(metadata: &TopicMetadata) -> SavedTopic {
    let mut saved = SavedTopic {
        name: metadata.name.clone(),
        replication_factor: metadata.replication_factor,
        settings: Default::default(),
        partitions: Vec::new(),
        groups: Vec::new(),
        queues: Vec::new(),
    };
    saved.settings.extend(metadata.settings.iter().cloned());
    saved
}

/// Returns a consumer group's offsets in a topic, if it has any. A client can commit an offset beyond the end.
fn offsets_in(topic: &CapturedTopic, name: &GroupName, group: &GroupDescription) -> Option<SavedGroup> {
    let offsets = group.partitions.iter().filter(|it| it.topic == topic.id).filter_map(|it| {
        let offset = it.committed?.min(topic.saved.partitions.get(it.partition as usize)?.end);
        Some(SavedOffset { partition: it.partition, offset, metadata: it.metadata.clone() })
    });
    let offsets: Vec<_> = offsets.collect();
    (!offsets.is_empty()).then(|| SavedGroup { name: name.clone(), start: group.start.to_string(), offsets })
}

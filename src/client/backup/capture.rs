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
    /// Captures a topic with its schedule and its dead-letter topics. Also returns the dead-letter topics that are left
    /// out because they are not named after the topic.
    pub(super) async fn capture(&self, name: &TopicName) -> Result<(Vec<CapturedTopic>, Vec<TopicName>), BackupError> {
        let main = self.capture_topic(name).await?;
        if let Some(destination) = main.saved.schedule_destination()
            && destination.scheduled_records_topic().as_ref() == Ok(name)
        {
            return Err(BackupError::Schedule { topic: name.clone(), destination });
        }

        // Listed after the queues' positions were read: a queue creates its dead-letter topic when it first needs it.
        let mut existing = BTreeSet::new();
        existing.extend(self.topics().await?.into_iter().map(|topic| topic.name));
        let queues = main.saved.queue_configs().into_iter();
        let dead_letter_topics = queues.filter_map(|(group, config)| {
            config.spec.dead_letter_of(name, &group).ok().filter(|it| it.as_str() == format!("{name}.{group}.dead"))
        });
        let mut absent: Vec<_> = dead_letter_topics.chain(name.scheduled_records_topic().ok()).collect();
        absent.retain(|it| !existing.contains(it));
        for topic in &absent {
            self.ensure_not_hidden(topic).await?;
        }

        let mut related = Vec::new();
        if let Some(schedule) = name.scheduled_records_topic().ok().filter(|it| existing.contains(it)) {
            let schedule = self.capture_topic(&schedule).await?;
            related.extend((schedule.saved.schedule_destination().as_ref() == Some(name)).then_some(schedule));
        }

        let mut shared = Vec::new();
        for (group, config) in main.saved.queue_configs() {
            match config.spec.dead_letter_of(name, &group).ok().filter(|it| existing.contains(it)) {
                Some(own) if own.as_str() == format!("{name}.{group}.dead") => {
                    related.push(self.capture_topic(&own).await?);
                }
                Some(other) if !shared.contains(&other) => shared.push(other),
                _ => {}
            }
        }

        let mut topics = vec![main];
        topics.append(&mut related);
        shared.retain(|name| topics.iter().all(|topic| topic.saved.name != *name));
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
        Ok((topics, shared))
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

//! Restores the positions of work queues and consumer groups. None is beyond the restored records, so that the records
//! which get those offsets next are not skipped.
//! An offset that was held back is not below them, from where a consumer might continue at the end.

use super::{CONCURRENT_REQUESTS_MAX, Restore, partitions::Logs, retry};
use crate::format::manifest::{Key, SavedQueues};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_broker::{partition::machine::archive::ArchiveStep, peer::archive::send_restore_step};
use highwater_client::{AdminError, StateCopier};
use highwater_protocol::{
    api::{Code, CommitOffset, GroupState, Refused, TopicState},
    copy::{Copier, RestoreSettings},
    types::{GroupName, QueueConfig, TopicPartition, settings::TopicSettings as _},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

const OVERTAKEN: &str =
    "continue at the log start; the records before it were deleted, and their results may be missing";

impl Restore<'_> {
    pub(super) async fn restore_queues(&self, topics: &[&TopicState], logs: &Logs) -> Result<(), Refused> {
        let mut imports = Vec::new();
        let (mut rewound, mut overtaken) = (BTreeSet::new(), BTreeSet::new());
        for topic in topics {
            let queues: Vec<(GroupName, QueueConfig)> = topic.settings.queues().collect();
            if queues.is_empty() {
                continue;
            }
            self.alter(&topic.name, RestoreSettings(&topic.settings).queues_from_start()).await?;
            retry(async || self.service.controller.sync(crate::COMMAND_TIMEOUT).await.map_err(|it| it.to_api_error()))
                .await?;

            let metadata = self.service.metadata();
            let new_id = |group| Some(metadata.topic(topic.id)?.settings.queue(group)?.id);
            for partition in (0..topic.partitions).map(|partition| TopicPartition { topic: topic.id, partition }) {
                let saved: SavedQueues = self.catalog.get(Key::Queues(self.origin(partition)))?.unwrap_or_default();
                let Range { start: log_start, end } = logs.get(&partition).cloned().unwrap_or_default();
                let mut cursors = Vec::new();
                for (group, config) in queues.iter().filter(|_| end > 0) {
                    let cursor = saved.cursor_at(config.spec.id, end);
                    if cursor.is_none() || saved.end > end {
                        rewound.insert(format!("{group} on {}", topic.name));
                    }
                    if topic.is_tiered && cursor.as_ref().is_some_and(|cursor| cursor.start() < log_start) {
                        overtaken.insert(format!("{group} on {}", topic.name));
                    }
                    cursors.extend(new_id(group).zip(cursor));
                }
                imports.extend((!cursors.is_empty()).then_some((partition, ArchiveStep::RestoreQueues(cursors))));
            }
        }
        self.note("these queues have no recent position, and may deliver many settled records again", rewound);
        self.note(&format!("these queues {OVERTAKEN}"), overtaken);

        let restore = async |(partition, import): &(TopicPartition, ArchiveStep)| {
            // The import is rejected until the partition has learnt of its queues.
            let not_ready = |error: Refused| Refused::new(Code::NotReady, error.message);
            let service = self.service;
            retry(async || {
                send_restore_step(&service.controller, &*service.peer_client, *partition, import)
                    .await
                    .map_err(not_ready)
            })
            .await?;
            self.send(*partition, &ArchiveStep::ThawQueues).await.map(drop)
        };
        stream::iter(&imports).map(restore).buffer_unordered(CONCURRENT_REQUESTS_MAX).try_collect().await
    }

    /// Returns the consumer groups. Where a newer offset was waiting to be saved, they have at least the log start.
    fn saved_groups(&self, logs: &Logs) -> Result<Vec<GroupState>, Refused> {
        let read = |is_wanted: fn(&&Key) -> bool| {
            let lists =
                self.catalog.newest.keys().filter(is_wanted).map(|key| self.catalog.get::<Vec<GroupState>>(*key));
            lists.collect::<Result<Vec<_>, _>>().map(|lists| lists.into_iter().flatten().flatten())
        };
        let mut groups: BTreeMap<_, _> =
            read(|key| matches!(key, Key::Offsets(_)))?.map(|group| (group.name.clone(), group)).collect();
        let starts: BTreeMap<_, _> = logs.iter().map(|(partition, log)| (self.origin(*partition), log.start)).collect();

        let mut overtaken = BTreeSet::new();
        for mut reader in read(|key| matches!(key, Key::Readers(_)))? {
            let waiting = std::mem::take(&mut reader.offsets);
            let GroupState { name, offsets, .. } = groups.entry(reader.name.clone()).or_insert(reader);
            let saved: BTreeMap<_, _> =
                offsets.iter().enumerate().map(|(index, commit)| (partition_of(commit), index)).collect();
            for commit in waiting {
                let Some(&start) = starts.get(&partition_of(&commit)) else { continue };
                match saved.get(&partition_of(&commit)) {
                    Some(&index) if offsets[index].offset < start => {
                        offsets[index].offset = start;
                        overtaken.insert(name.clone());
                    }
                    Some(&index) => offsets[index].offset = offsets[index].offset.min(commit.offset.max(start)),
                    None => offsets.push(CommitOffset { offset: start, ..commit }),
                }
            }
        }
        self.note(&format!("these groups {OVERTAKEN}"), overtaken);
        Ok(groups.into_values().collect())
    }

    pub(super) async fn restore_groups(&self, logs: &Logs) -> Result<(), Refused> {
        let mut groups = self.saved_groups(logs)?;
        if let Some((original, copy)) = self.original.zip(self.unfinished.first()) {
            for GroupState { offsets, .. } in &mut groups {
                offsets.retain(|commit| commit.topic == original);
                offsets.iter_mut().for_each(|commit| commit.topic = *copy);
            }
            groups.retain(|group| !group.offsets.is_empty());
        }
        for GroupState { offsets, config, .. } in &mut groups {
            offsets.retain_mut(|commit| {
                logs.get(&partition_of(commit)).map(|log| commit.offset = commit.offset.min(log.end)).is_some()
            });
            self.report.borrow_mut().groups += u64::from(!offsets.is_empty());
            offsets.retain(|commit| self.unfinished.contains(&commit.topic));
            // They come with the cluster's state.
            config.iter_mut().for_each(|config| config.is_kafka_withheld = true);
        }

        let client = (self.service.connect)();
        let admin = client.admin();
        let restore = async |group: &GroupState| {
            let to_refused = |error: AdminError| {
                Refused::new(error.code().unwrap_or(Code::NotReady), format!("group {}: {error}", group.name))
            };
            retry(async || StateCopier(&admin, Copier::Bucket).restore_group(group).await.map_err(to_refused)).await
        };
        let notes: Result<Vec<_>, _> =
            stream::iter(&groups).map(restore).buffer_unordered(CONCURRENT_REQUESTS_MAX).try_collect().await;
        client.close();
        self.note("these groups differ from their originals", notes?.into_iter().flatten());
        Ok(())
    }
}

fn partition_of(commit: &CommitOffset) -> TopicPartition {
    TopicPartition { topic: commit.topic, partition: commit.partition }
}

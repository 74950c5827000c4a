//! Restores the positions of work queues and consumer groups. None is beyond the restored records, so that the records
//! which get those offsets next are not skipped.

use super::{CONCURRENT_REQUESTS_MAX, Restore, partitions::Ends, retry};
use crate::format::manifest::{Key, SavedQueues, SavedTopic};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use highwater_broker::{partition::machine::archive::ArchiveStep, peer::archive::send_restore_step};
use highwater_client::GroupCoordinator;
use highwater_protocol::{
    api::{Code, Refused, RestoreOffsets},
    types::{
        GroupName, Position, QueueConfig, TopicPartition,
        settings::{Setting, TopicSettings as _},
    },
};
use std::collections::BTreeSet;

/// The offsets in one request: with the longest metadata, they stay below the size limit of a message.
const OFFSETS_PER_REQUEST: usize = 128;

impl Restore<'_> {
    pub(super) async fn restore_queues(&self, topics: &[&SavedTopic], ends: &Ends) -> Result<(), Refused> {
        let mut imports = Vec::new();
        let mut rewound = BTreeSet::new();
        for topic in topics {
            let queues: Vec<(GroupName, QueueConfig)> = topic.settings.queues().collect();
            if queues.is_empty() {
                continue;
            }
            // A queue without a saved position must not skip the restored records.
            let from_start = queues.iter().cloned().map(|(group, mut config)| {
                config.spec.start = Position::Earliest;
                Setting::Queue(&group, &config).change()
            });
            self.alter(&topic.name, from_start.collect()).await?;
            retry(async || self.service.controller.sync(crate::COMMAND_TIMEOUT).await.map_err(|it| it.to_api_error()))
                .await?;

            let metadata = self.service.metadata();
            let new_id = |group| Some(metadata.topic(topic.id)?.settings.queue(group)?.id);
            for partition in (0..topic.partitions).map(|partition| TopicPartition { topic: topic.id, partition }) {
                let saved: SavedQueues = self.catalog.get(Key::Queues(partition))?.unwrap_or_default();
                let end = ends.get(&partition).copied().unwrap_or(0);
                let mut cursors = Vec::new();
                for (group, config) in queues.iter().filter(|_| end > 0) {
                    let cursor = saved.cursors.iter().find(|(id, _)| *id == config.spec.id).map(|(_, cursor)| cursor);
                    if cursor.is_none() || saved.end > end {
                        rewound.insert(format!("{group} on {}", topic.name));
                    }
                    let cursor =
                        cursor.map(|cursor| if saved.end > end { cursor.rewound_to(end) } else { cursor.clone() });
                    cursors.extend(new_id(group).zip(cursor));
                }
                imports.extend((!cursors.is_empty()).then_some((partition, ArchiveStep::RestoreQueues(cursors))));
            }
        }
        self.note("these queues have no recent position, and may deliver many settled records again", rewound);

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

    pub(super) async fn restore_offsets(&self, ends: &Ends) -> Result<(), Refused> {
        let mut requests = Vec::new();
        for key in self.catalog.newest.keys().filter(|key| matches!(key, Key::Offsets(_))) {
            for RestoreOffsets { group, start, mut offsets } in self.catalog.get::<Vec<_>>(*key)?.into_iter().flatten()
            {
                offsets.retain_mut(|it| {
                    let end = ends.get(&TopicPartition { topic: it.topic, partition: it.partition });
                    end.map(|end| it.offset = it.offset.min(*end)).is_some()
                });
                self.report.borrow_mut().groups += u64::from(!offsets.is_empty());
                offsets.retain(|it| self.unfinished.contains(&it.topic));
                let to_request =
                    |offsets: &[_]| RestoreOffsets { group: group.clone(), start, offsets: offsets.to_vec() };
                requests.extend(offsets.chunks(OFFSETS_PER_REQUEST).map(to_request));
            }
        }

        let client = (self.service.connect)();
        let send = async |request: &RestoreOffsets| {
            let coordinator = GroupCoordinator::new(client.admin(), request.group.clone());
            let to_refused = |error: highwater_client::RequestError| {
                Refused::new(error.code().unwrap_or(Code::NotReady), format!("group {}: {error}", request.group))
            };
            retry(async || coordinator.request(request.clone().into()).await.map(drop).map_err(to_refused)).await
        };
        let result = stream::iter(&requests).map(send).buffer_unordered(CONCURRENT_REQUESTS_MAX).try_collect().await;
        client.close();
        result
    }
}

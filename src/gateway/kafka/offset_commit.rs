//! OffsetCommit: commits a consumer group's offsets, to the same log as the commits of native members.
//!
//! A negative offset means "none", and deletes the committed one. kafkajs uses this to reset its position when its
//! offset is out of range.

use super::{
    answer::Serve,
    client::{Client, group_code, who},
    error::{About, ErrorCode},
    wire::{
        OffsetCommitRequest, OffsetCommitResponse, message,
        offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
    },
};
use crate::{
    api, limits,
    types::{TopicId, TopicPartition},
};

/// The first version that names topics by their ids.
const BY_ID: i16 = 10;

impl Serve for OffsetCommitRequest {
    async fn serve(self, client: &Client, version: i16) -> OffsetCommitResponse {
        let mut topics = Vec::new();
        let mut offsets = Vec::new();
        let mut places = Vec::new();
        let mut deleted = Vec::new();
        let mut deleted_places = Vec::new();
        let who =
            who(client, &self.group_id, &self.member_id, self.group_instance_id, self.generation_id_or_member_epoch);

        for topic in self.topics {
            let (id, unknown) = match version {
                ..BY_ID => (client.broker.topic_named(&topic.name), ErrorCode::UnknownTopicOrPartition),
                BY_ID.. => {
                    let id = TopicId(topic.topic_id.to_bytes());
                    (client.broker.name_of(id).map(|_| id), ErrorCode::UnknownTopicId)
                }
            };
            let is_queue = id.zip(who.as_ref().ok()).is_some_and(|(id, who)| client.broker.has_queue(id, &who.group));

            let mut partitions = Vec::new();
            for partition in topic.partitions {
                let metadata = partition.committed_metadata.unwrap_or_default();
                let numbers = (u32::try_from(partition.partition_index), u64::try_from(partition.committed_offset));
                let code = match (id, numbers) {
                    (None, _) => unknown,
                    (_, (Err(_), _)) => ErrorCode::UnknownTopicOrPartition,
                    _ if is_queue => ErrorCode::InvalidGroupId,
                    (Some(topic), (Ok(index), Err(_))) => {
                        deleted_places.push((topics.len(), partitions.len()));
                        deleted.push(TopicPartition { topic, partition: index });
                        ErrorCode::None
                    }
                    _ if metadata.len() > limits::COMMIT_METADATA_BYTES_MAX as usize => {
                        ErrorCode::OffsetMetadataTooLarge
                    }
                    (Some(topic), (Ok(index), Ok(offset))) => {
                        places.push((topics.len(), partitions.len()));
                        let leader_epoch = u64::try_from(partition.committed_leader_epoch).unwrap_or(0);
                        let metadata = metadata.into_string();
                        offsets.push(api::CommitOffset { topic, partition: index, offset, leader_epoch, metadata });
                        ErrorCode::None
                    }
                };
                let partition_index = partition.partition_index;
                partitions.push(message!(OffsetCommitResponsePartition { partition_index, error_code: code.into() }));
            }
            topics.push(message!(OffsetCommitResponseTopic { name: topic.name, topic_id: topic.topic_id, partitions }));
        }

        if places.is_empty() && deleted_places.is_empty() {
            // An empty commit would create the group.
            return message!(OffsetCommitResponse { topics });
        }

        let _ = client.broker.enable_kafka_commands().await;
        let committed = match who {
            Ok(who) => match client.broker.groups().commit_classic(who.clone(), offsets).await {
                Ok(Ok(committed)) => Ok((who, committed)),
                other => Err(group_code(other)),
            },
            Err(code) => Err(code),
        };

        let mut tell = |(topic, partition): (usize, usize), code: ErrorCode| {
            topics[topic].partitions[partition].error_code = code.into();
        };
        match committed {
            Ok((who, committed)) => {
                if !deleted.is_empty() {
                    let code = group_code(client.broker.uncommit(who, deleted).await);
                    deleted_places.into_iter().for_each(|place| tell(place, code));
                }
                for (place, refused) in committed.refused {
                    if let Some(place) = places.get(place as usize) {
                        tell(*place, ErrorCode::of(&refused, About::Partition));
                    }
                }
            }
            Err(code) => places.into_iter().chain(deleted_places).for_each(|place| tell(place, code)),
        }
        message!(OffsetCommitResponse { topics })
    }
}

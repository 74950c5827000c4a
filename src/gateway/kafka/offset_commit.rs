//! OffsetCommit: commits a consumer group's offsets, to the same log as the commits of native members.
//!
//! A negative offset means "none", and deletes the committed one. kafkajs uses this to reset its position when its
//! offset is out of range.

use super::{
    client::{Client, group_error_code, member_identity},
    error::{ErrorCode, ErrorScope},
    group_id,
    handler::SimpleHandler,
    wire::{
        OffsetCommitRequest, OffsetCommitResponse, message,
        offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
    },
};
use highwater_broker::operations::classic::KafkaOptions;
use highwater_protocol::{
    api, limits,
    types::{TopicPartition, security::Operation},
};

/// The first version that names topics by their ids.
const TOPIC_ID_MIN_VERSION: i16 = 10;

impl SimpleHandler for OffsetCommitRequest {
    async fn handle(self, client: &Client, version: i16) -> OffsetCommitResponse {
        let mut topics = Vec::new();
        let mut offsets = Vec::new();
        let mut commit_indexes = Vec::new();
        let mut deleted = Vec::new();
        let mut delete_indexes = Vec::new();
        let identity = member_identity(
            client,
            &self.group_id,
            &self.member_id,
            self.group_instance_id,
            self.generation_id_or_member_epoch,
        );

        for topic in self.topics {
            let id = match version {
                _ if matches!(identity, Err(ErrorCode::GroupAuthorizationFailed)) => {
                    Err(ErrorCode::GroupAuthorizationFailed)
                }
                ..TOPIC_ID_MIN_VERSION => client.topic_by_name(Operation::Read, &topic.name).map_err(|error| error.0),
                TOPIC_ID_MIN_VERSION.. => client.topic_by_id(Operation::Read, topic.topic_id).map_err(|error| error.0),
            };
            let is_offsets_topic = identity.is_ok() && client.is_offsets_topic(&topic.name, topic.topic_id);
            let is_queue = id
                .ok()
                .zip(identity.as_ref().ok())
                .is_some_and(|(id, identity)| client.broker.has_queue(id, &identity.group));

            let mut partitions = Vec::new();
            for partition in topic.partitions {
                let metadata = partition.committed_metadata.unwrap_or_default();
                let index_and_offset =
                    (u32::try_from(partition.partition_index), u64::try_from(partition.committed_offset));
                let code = match (id, index_and_offset) {
                    // Not stored: each such commit would be a new record for its own reader.
                    _ if is_offsets_topic => {
                        let checked = client.check_offsets_partition(Operation::Read, partition.partition_index);
                        checked.err().unwrap_or(ErrorCode::None)
                    }
                    (Err(code), _) => code,
                    (_, (Err(_), _)) => ErrorCode::UnknownTopicOrPartition,
                    _ if is_queue => ErrorCode::InvalidGroupId,
                    (Ok(topic), (Ok(index), Err(_))) => {
                        delete_indexes.push((topics.len(), partitions.len()));
                        deleted.push(TopicPartition { topic, partition: index });
                        ErrorCode::None
                    }
                    _ if metadata.len() > limits::COMMIT_METADATA_BYTES_MAX as usize => {
                        ErrorCode::OffsetMetadataTooLarge
                    }
                    (Ok(topic), (Ok(index), Ok(offset))) => {
                        commit_indexes.push((topics.len(), partitions.len()));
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

        if commit_indexes.is_empty() && delete_indexes.is_empty() {
            // An empty commit would create the group.
            return message!(OffsetCommitResponse { topics });
        }

        let _ = client.broker.enable_kafka_commands().await;
        let committed = match identity {
            Ok(identity) => match client.broker.groups().commit_classic(identity.clone(), offsets).await {
                Ok(Ok(committed)) => Ok((identity, committed)),
                other => Err(group_error_code(other)),
            },
            Err(code) => Err(code),
        };

        let mut set_error_code = |(topic, partition): (usize, usize), code: ErrorCode| {
            topics[topic].partitions[partition].error_code = code.into();
        };
        match committed {
            Ok((identity, committed)) => {
                // The offsets are stored either way, and the group's next commit tries again.
                let id = group_id::id_to_store(&self.group_id, &identity.group);
                let options = KafkaOptions { id, retention_ms: u64::try_from(self.retention_time_ms).unwrap_or(0) };
                let _ = client.broker.set_kafka_options(identity.group.clone(), options).await;

                if !deleted.is_empty() {
                    let code = group_error_code(client.broker.delete_offsets_for_kafka_client(identity, deleted).await);
                    delete_indexes.into_iter().for_each(|place| set_error_code(place, code));
                }
                for (place, error) in committed.errors {
                    if let Some(place) = commit_indexes.get(place as usize) {
                        set_error_code(*place, ErrorCode::from_broker(&error, ErrorScope::Partition));
                    }
                }
            }
            Err(code) => commit_indexes.into_iter().chain(delete_indexes).for_each(|place| set_error_code(place, code)),
        }
        message!(OffsetCommitResponse { topics })
    }
}

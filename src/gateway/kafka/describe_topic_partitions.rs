//! DescribeTopicPartitions: paginated descriptions of topics.

use super::{
    client::Client,
    error::ErrorCode,
    handler::SimpleHandler,
    metadata::ClusterView,
    operations,
    wire::{
        DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, StrBytes,
        describe_topic_partitions_response::{
            Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
        },
        message,
        metadata_response::MetadataResponsePartition,
        topic_uuid,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::TopicMetadata,
    types::{TopicName, security::Operation},
};
use std::collections::BTreeMap;

/// Maximum partitions in one response, as in Kafka.
const PARTITIONS_MAX: usize = 2_000;

impl SimpleHandler for DescribeTopicPartitionsRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeTopicPartitionsResponse {
        let view = ClusterView::new(client, ErrorCode::ListenerNotFound);
        let found = client.describe_topics(None);
        let found: BTreeMap<&str, &TopicMetadata> = found.iter().map(|topic| (topic.name.as_str(), topic)).collect();

        let mut names: Vec<StrBytes> = match self.topics.is_empty() {
            true => found.keys().map(|name| (*name).into()).collect(),
            false => self.topics.into_iter().map(|topic| topic.name).collect(),
        };
        names.sort();
        names.dedup();

        let (first_topic, mut first_partition) = match self.cursor {
            Some(cursor) => (cursor.topic_name, usize::try_from(cursor.partition_index).unwrap_or(0)),
            None => (StrBytes::default(), 0),
        };
        let mut remaining = usize::try_from(self.response_partition_limit).unwrap_or(0).clamp(1, PARTITIONS_MAX);
        let mut topics = Vec::new();
        let mut next_cursor = None;

        for name in names.into_iter().filter(|name| *name >= first_topic) {
            let first_partition = if name == first_topic { std::mem::take(&mut first_partition) } else { 0 };
            let denied = client.check(Operation::Describe, Resource::Topic(&name)).err().map(|error| error.0);
            let Some(topic) = found.get(name.as_str()).filter(|_| denied.is_none()) else {
                let code = denied.unwrap_or_else(|| match name.parse::<TopicName>() {
                    Ok(_) => ErrorCode::UnknownTopicOrPartition,
                    Err(_) => ErrorCode::InvalidTopicException,
                });
                topics
                    .push(message!(DescribeTopicPartitionsResponseTopic { error_code: code.into(), name: Some(name) }));
                continue;
            };

            if remaining == 0 {
                next_cursor = Some(message!(Cursor { topic_name: name, partition_index: 0 }));
                break;
            }

            let indexed = (0..).zip(&topic.partitions).skip(first_partition);
            let partitions: Vec<_> = indexed
                .take(remaining)
                .map(|(index, partition)| describe_partition(view.partition(topic.id, index, partition)))
                .collect();
            remaining -= partitions.len();
            let end = first_partition + partitions.len();
            topics.push(message!(DescribeTopicPartitionsResponseTopic {
                name: Some(name.clone()),
                topic_id: topic_uuid(topic.id),
                is_internal: topic.name.is_reserved(),
                partitions,
                topic_authorized_operations: operations::authorized(client, Resource::Topic(&name), true),
            }));

            if end < topic.partitions.len() {
                let partition_index = i32::try_from(end).unwrap_or(i32::MAX);
                next_cursor = Some(message!(Cursor { topic_name: name, partition_index }));
                break;
            }
        }
        message!(DescribeTopicPartitionsResponse { topics, next_cursor })
    }
}

fn describe_partition(partition: MetadataResponsePartition) -> DescribeTopicPartitionsResponsePartition {
    message!(DescribeTopicPartitionsResponsePartition {
        error_code: partition.error_code,
        partition_index: partition.partition_index,
        leader_id: partition.leader_id,
        leader_epoch: partition.leader_epoch,
        replica_nodes: partition.replica_nodes,
        isr_nodes: partition.isr_nodes,
        offline_replicas: partition.offline_replicas,
        // Java's admin client fails on null here.
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new()),
    })
}

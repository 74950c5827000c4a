//! CreatePartitions: adds partitions to topics. Their number never shrinks.

use super::{
    assignments::{Assignment, apply_assignments, check_assignments},
    client::Client,
    create_topics::deadline_after,
    error::{ApiError, ErrorCode},
    handler::{SimpleHandler, concurrently, duplicate_keys},
    wire::{
        CreatePartitionsRequest, CreatePartitionsResponse, create_partitions_request::CreatePartitionsTopic,
        create_partitions_response::CreatePartitionsTopicResult, message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{api, types::security::Operation};

impl SimpleHandler for CreatePartitionsRequest {
    async fn handle(self, client: &Client, _: i16) -> CreatePartitionsResponse {
        let deadline = deadline_after(self.timeout_ms);
        let duplicates = duplicate_keys(self.topics.iter().map(|topic| &topic.name));
        let results = concurrently(&self.topics, async |topic| {
            let result = match duplicates.contains(&topic.name) {
                true => Err(ApiError(ErrorCode::InvalidRequest, "duplicate topic name in request".into())),
                false => add_partitions(client, topic, self.validate_only).await,
            };
            let (error_code, error_message) = ApiError::to_fields(result.err());
            message!(CreatePartitionsTopicResult { name: topic.name.clone(), error_code, error_message })
        })
        .await;

        let grown = self.topics.iter().zip(&results).filter(|(_, it)| it.error_code == 0 && !self.validate_only);
        apply_assignments(client, grown.map(|(topic, _)| assignment_of(topic)).collect(), deadline).await;
        message!(CreatePartitionsResponse { results })
    }
}

fn assignment_of(topic: &CreatePartitionsTopic) -> Assignment<'_> {
    let assigned: Vec<_> = topic.assignments.iter().flatten().map(|it| it.broker_ids.as_slice()).collect();
    let first = topic.count.saturating_sub(i32::try_from(assigned.len()).unwrap_or(i32::MAX));
    (&*topic.name, first, assigned)
}

async fn add_partitions(client: &Client, topic: &CreatePartitionsTopic, validate_only: bool) -> Result<(), ApiError> {
    client.check(Operation::Alter, Resource::Topic(&topic.name))?;
    let unknown = || ApiError(ErrorCode::UnknownTopicOrPartition, "topic does not exist".into());
    let name: highwater_protocol::types::TopicName = topic.name.parse().map_err(|_| unknown())?;
    let found = client.broker.describe_topics(Some(std::slice::from_ref(&name)));
    let current = found.first().map(|topic| topic.partitions.len()).ok_or_else(unknown)?;

    let (.., assigned) = assignment_of(topic);
    check_assignments(client, &assigned)?;

    let Some(partitions) = u32::try_from(topic.count).ok().filter(|n| *n as usize > current) else {
        let message = format!("invalid partition count {}: must be above the current {current}", topic.count);
        return Err(ApiError(ErrorCode::InvalidPartitions, message));
    };
    if !assigned.is_empty() && assigned.len() != partitions as usize - current {
        let added = partitions as usize - current;
        let message = format!("expected {added} replica assignments, one per new partition, got {}", assigned.len());
        return Err(ApiError(ErrorCode::InvalidReplicaAssignment, message));
    }

    let alter = api::AlterTopic { name, settings: Vec::new(), partitions };
    if validate_only {
        client.authorize(alter.clone())?;
        return client.broker.validate_topic_change(alter).map_err(ApiError::for_cluster);
    }
    client.call_broker(alter).await.map(drop).map_err(ApiError::for_cluster)
}

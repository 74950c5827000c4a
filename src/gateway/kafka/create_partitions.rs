//! CreatePartitions: adds partitions to topics. Their number never shrinks.

use super::{
    client::Client,
    create_topics::check_assignments,
    error::{ApiError, ErrorCode, ErrorScope},
    handler::SimpleHandler,
    wire::{
        CreatePartitionsRequest, CreatePartitionsResponse, StrBytes, create_partitions_request::CreatePartitionsTopic,
        create_partitions_response::CreatePartitionsTopicResult, message,
    },
};
use crate::{api, limits};

impl SimpleHandler for CreatePartitionsRequest {
    async fn handle(self, client: &Client, _: i16) -> CreatePartitionsResponse {
        let mut results = Vec::new();
        for topic in self.topics {
            let (code, message) = match add_partitions(client, &topic, self.validate_only).await {
                Ok(()) => (ErrorCode::None, None),
                Err(ApiError(code, message)) => (code, Some(StrBytes::from(message))),
            };
            results.push(message!(CreatePartitionsTopicResult {
                name: topic.name,
                error_code: code.into(),
                error_message: message,
            }));
        }
        message!(CreatePartitionsResponse { results })
    }
}

async fn add_partitions(client: &Client, topic: &CreatePartitionsTopic, validate_only: bool) -> Result<(), ApiError> {
    let unknown = || ApiError(ErrorCode::UnknownTopicOrPartition, "topic does not exist".into());
    let name: crate::types::TopicName = topic.name.parse().map_err(|_| unknown())?;
    let found = client
        .topic_metadata(Some(vec![name.clone()]))
        .await
        .map_err(|error| ApiError::from_broker(error, ErrorScope::Cluster))?;
    let current = found.first().map(|topic| topic.partitions.len()).ok_or_else(unknown)?;

    let assigned =
        topic.assignments.iter().flatten().map(|assignment| assignment.broker_ids.as_slice()).collect::<Vec<_>>();
    check_assignments(client, &assigned)?;

    let requested = u32::try_from(topic.count).ok().filter(|n| *n as usize > current);
    let Some(partitions) = requested.filter(|n| *n <= limits::PARTITIONS_PER_TOPIC_MAX) else {
        let max = limits::PARTITIONS_PER_TOPIC_MAX;
        let count = topic.count;
        let message = format!("invalid partition count {count}: must be above the current {current} and at most {max}");
        return Err(ApiError(ErrorCode::InvalidPartitions, message));
    };
    if !assigned.is_empty() && assigned.len() != partitions as usize - current {
        let added = partitions as usize - current;
        let message = format!("expected {added} replica assignments, one per new partition, got {}", assigned.len());
        return Err(ApiError(ErrorCode::InvalidReplicaAssignment, message));
    }

    let alter = api::AlterTopic { name: name.clone(), settings: Vec::new(), partitions };
    if validate_only {
        client.authorize(alter)?;
        let checked = client.broker.check_partition_increase(&name, partitions);
        return checked.map_err(|error| ApiError::from_broker(error, ErrorScope::Cluster));
    }
    client.call_broker(alter).await.map(drop).map_err(|error| ApiError::from_broker(error, ErrorScope::Cluster))
}

//! CreatePartitions: adds partitions to topics. Their number never shrinks.

use super::{
    answer::Serve,
    client::Client,
    create_topics::check_assignments,
    error::{About, ErrorCode, Refusal},
    wire::{
        CreatePartitionsRequest, CreatePartitionsResponse, StrBytes, create_partitions_request::CreatePartitionsTopic,
        create_partitions_response::CreatePartitionsTopicResult, message,
    },
};
use crate::{api, limits};

impl Serve for CreatePartitionsRequest {
    async fn serve(self, client: &Client, _: i16) -> CreatePartitionsResponse {
        let mut results = Vec::new();
        for topic in self.topics {
            let (code, said) = match create(client, &topic, self.validate_only).await {
                Ok(()) => (ErrorCode::None, None),
                Err(Refusal(code, said)) => (code, Some(StrBytes::from(said))),
            };
            results.push(message!(CreatePartitionsTopicResult {
                name: topic.name,
                error_code: code.into(),
                error_message: said,
            }));
        }
        message!(CreatePartitionsResponse { results })
    }
}

async fn create(client: &Client, topic: &CreatePartitionsTopic, only_checks: bool) -> Result<(), Refusal> {
    let unknown = || Refusal(ErrorCode::UnknownTopicOrPartition, "topic does not exist".into());
    let name: crate::types::TopicName = topic.name.parse().map_err(|_| unknown())?;
    let found =
        client.topics(Some(vec![name.clone()])).await.map_err(|refused| Refusal::of(refused, About::Cluster))?;
    let there = found.first().map(|topic| topic.partitions.len()).ok_or_else(unknown)?;

    let assigned = topic.assignments.iter().flatten().map(|one| one.broker_ids.as_slice()).collect::<Vec<_>>();
    check_assignments(client, &assigned)?;

    let wanted = u32::try_from(topic.count).ok().filter(|n| *n as usize > there);
    let Some(partitions) = wanted.filter(|n| *n <= limits::PARTITIONS_PER_TOPIC_MAX) else {
        let max = limits::PARTITIONS_PER_TOPIC_MAX;
        let count = topic.count;
        let said = format!("invalid partition count {count}: must be above the current {there} and at most {max}");
        return Err(Refusal(ErrorCode::InvalidPartitions, said));
    };
    if !assigned.is_empty() && assigned.len() != partitions as usize - there {
        let added = partitions as usize - there;
        let said = format!("expected {added} replica assignments, one per new partition, got {}", assigned.len());
        return Err(Refusal(ErrorCode::InvalidReplicaAssignment, said));
    }

    let alter = api::AlterTopic { name, settings: Vec::new(), partitions };
    if only_checks {
        return client.may(alter);
    }
    client.ask(alter).await.map(drop).map_err(|refused| Refusal::of(refused, About::Cluster))
}

//! ElectLeaders: starts no election, since Raft elects leaders and nodes move leadership back to preferred replicas by
//! themselves. The response reports the partitions that do not have the requested leader yet.

use super::{
    client::Client,
    error::ErrorCode,
    handler::SimpleHandler,
    wire::{
        ElectLeadersRequest, ElectLeadersResponse, StrBytes,
        elect_leaders_response::{PartitionResult, ReplicaElectionResult},
        message,
    },
};
use crate::api::PartitionMetadata;
use std::collections::BTreeMap;

/// Kafka's code for a preferred election, which wants the first replica as leader; the other type, unclean, accepts any
/// leader.
const ELECTION_TYPE_PREFERRED: i8 = 0;

impl SimpleHandler for ElectLeadersRequest {
    async fn handle(self, client: &Client, _: i16) -> ElectLeadersResponse {
        let topics = client.topic_metadata(None).await.unwrap_or_default();
        let topics: BTreeMap<_, _> = topics.iter().map(|topic| (topic.name.as_str(), &topic.partitions)).collect();
        let all_requested = self.topic_partitions.is_none();
        let requested: Vec<(StrBytes, Vec<i32>)> = match self.topic_partitions {
            Some(requested) => requested.into_iter().map(|entry| (entry.topic, entry.partitions)).collect(),
            None => topics
                .iter()
                .map(|(name, partitions)| ((*name).into(), (0..).take(partitions.len()).collect()))
                .collect(),
        };

        let topic_result = |(topic, indexes): (StrBytes, Vec<i32>)| {
            let result = |partition_id| {
                let found = topics
                    .get(topic.as_str())
                    .and_then(|partitions| partitions.get(usize::try_from(partition_id).ok()?));
                let code = found
                    .map_or(ErrorCode::UnknownTopicOrPartition, |entry| election_result(entry, self.election_type));
                let result = message!(PartitionResult { partition_id, error_code: code.into(), error_message: None });
                (!all_requested || code != ErrorCode::ElectionNotNeeded).then_some(result)
            };
            let partition_result = indexes.into_iter().filter_map(result).collect();
            message!(ReplicaElectionResult { topic, partition_result })
        };

        message!(ElectLeadersResponse { replica_election_results: requested.into_iter().map(topic_result).collect() })
    }
}

fn election_result(partition: &PartitionMetadata, election_type: i8) -> ErrorCode {
    match (election_type, partition.leader.as_ref()) {
        (ELECTION_TYPE_PREFERRED, leader) if leader != partition.replicas.first() => {
            ErrorCode::PreferredLeaderNotAvailable
        }
        (_, None) => ErrorCode::EligibleLeadersNotAvailable,
        (_, Some(_)) => ErrorCode::ElectionNotNeeded,
    }
}

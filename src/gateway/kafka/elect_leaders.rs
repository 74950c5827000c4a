//! ElectLeaders: starts no election, since Raft elects leaders and nodes move leadership back to preferred replicas by
//! themselves. The response reports the partitions that do not have the requested leader yet.

use super::{
    answer::Serve,
    client::Client,
    error::ErrorCode,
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
const PREFERRED: i8 = 0;

impl Serve for ElectLeadersRequest {
    async fn serve(self, client: &Client, _: i16) -> ElectLeadersResponse {
        let topics = client.topics(None).await.unwrap_or_default();
        let topics: BTreeMap<_, _> = topics.iter().map(|topic| (topic.name.as_str(), &topic.partitions)).collect();
        let asks_all = self.topic_partitions.is_none();
        let asked: Vec<(StrBytes, Vec<i32>)> = match self.topic_partitions {
            Some(asked) => asked.into_iter().map(|one| (one.topic, one.partitions)).collect(),
            None => topics.iter().map(|(name, all)| ((*name).into(), (0..).take(all.len()).collect())).collect(),
        };

        let of_topic = |(topic, indexes): (StrBytes, Vec<i32>)| {
            let result = |partition_id| {
                let found = topics.get(topic.as_str()).and_then(|all| all.get(usize::try_from(partition_id).ok()?));
                let code = found.map_or(ErrorCode::UnknownTopicOrPartition, |one| outcome(one, self.election_type));
                let result = message!(PartitionResult { partition_id, error_code: code.into(), error_message: None });
                (!asks_all || code != ErrorCode::ElectionNotNeeded).then_some(result)
            };
            let partition_result = indexes.into_iter().filter_map(result).collect();
            message!(ReplicaElectionResult { topic, partition_result })
        };

        message!(ElectLeadersResponse { replica_election_results: asked.into_iter().map(of_topic).collect() })
    }
}

fn outcome(partition: &PartitionMetadata, election: i8) -> ErrorCode {
    match (election, partition.leader.as_ref()) {
        (PREFERRED, leader) if leader != partition.replicas.first() => ErrorCode::PreferredLeaderNotAvailable,
        (_, None) => ErrorCode::EligibleLeadersNotAvailable,
        (_, Some(_)) => ErrorCode::ElectionNotNeeded,
    }
}

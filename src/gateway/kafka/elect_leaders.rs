//! ElectLeaders: transfers leadership to preferred replicas. An unclean election could lose acknowledged records, so it
//! is left to `highwater repair`.

use super::{
    client::Client,
    error::{ApiError, ErrorCode},
    handler::SimpleHandler,
    wire::{
        ElectLeadersRequest, ElectLeadersResponse, StrBytes,
        elect_leaders_response::{PartitionResult, ReplicaElectionResult},
        message,
    },
};
use highwater_broker::{operations::ClusterHealth, security::auth::Resource};
use highwater_protocol::{
    api::{Code, Refused},
    types::{TopicPartition, security::Operation},
};
use std::{collections::BTreeSet, time::Duration};

/// Kafka's codes for the types of election: the first wants the first replica as leader, the second any leader.
const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;
/// Longest time for which a request starts transfers.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

impl SimpleHandler for ElectLeadersRequest {
    async fn handle(self, client: &Client, version: i16) -> ElectLeadersResponse {
        if !matches!(self.election_type, PREFERRED | UNCLEAN) {
            return message!(ElectLeadersResponse { error_code: ErrorCode::InvalidRequest.into() });
        }

        let allowed = client.check(Operation::Alter, Resource::Cluster);
        let all_requested = self.topic_partitions.is_none();
        let requested: Vec<(StrBytes, Vec<i32>)> = match self.topic_partitions {
            Some(requested) => requested.into_iter().map(|entry| (entry.topic, entry.partitions)).collect(),
            None if allowed.is_err() => Vec::new(),
            None => {
                let topics = client.broker.describe_topics(None).into_iter();
                topics.map(|it| (it.name.as_str().into(), (0..).take(it.partitions.len()).collect())).collect()
            }
        };

        let health = client.broker.health();
        let mut checked = Vec::new();
        for (topic, indexes) in &requested {
            checked.extend(
                indexes.iter().map(|index| {
                    allowed.clone().and_then(|()| check(client, &health, topic, *index, self.election_type))
                }),
            );
        }
        let mut needed = BTreeSet::new();
        needed.extend(checked.iter().flatten().copied());
        let needed: Vec<TopicPartition> = needed.into_iter().collect();
        let timeout = Duration::from_millis(self.timeout_ms.try_into().unwrap_or(0)).min(TIMEOUT_MAX);
        let errors = client.broker.elect_preferred_leaders(&needed, timeout).await;

        let mut checked = checked.into_iter();
        let topic_result = |(topic, indexes): (StrBytes, Vec<i32>)| {
            let result = |(partition_id, checked): (i32, Result<TopicPartition, ApiError>)| {
                let error = checked.map_or_else(Some, |partition| errors.get(&partition).cloned().map(to_api_error));
                let (error_code, error_message) = ApiError::to_fields(error);
                let is_listed = !all_requested || error_code != i16::from(ErrorCode::ElectionNotNeeded);
                is_listed.then(|| message!(PartitionResult { partition_id, error_code, error_message }))
            };
            let partition_result = indexes.into_iter().zip(&mut checked).filter_map(result).collect();
            message!(ReplicaElectionResult { topic, partition_result })
        };
        let replica_election_results = requested.into_iter().map(topic_result).collect();
        let error_code = allowed.err().filter(|_| version >= 1).map_or(0, |denied| denied.0.into());
        message!(ElectLeadersResponse { error_code, replica_election_results })
    }
}

/// Returns the partition if its leadership is to be transferred, and otherwise its result.
fn check(
    client: &Client,
    health: &ClusterHealth,
    topic: &str,
    index: i32,
    election_type: i8,
) -> Result<TopicPartition, ApiError> {
    let partition = client.find_partition(topic, index)?;
    match (election_type, health.leader_hint(partition).node) {
        (PREFERRED, leader) if leader != client.broker.target_replicas(partition).first().copied() => Ok(partition),
        (_, Some(_)) => Err(ApiError(ErrorCode::ElectionNotNeeded, "no election is needed".into())),
        (_, None) => {
            let message = "unclean elections are not supported; if a majority is lost for good, run `highwater repair`";
            Err(ApiError(ErrorCode::EligibleLeadersNotAvailable, message.into()))
        }
    }
}

fn to_api_error(error: Refused) -> ApiError {
    match error.code {
        Code::NotReady | Code::TimedOut => ApiError(ErrorCode::PreferredLeaderNotAvailable, error.message),
        _ => ApiError::for_cluster(error),
    }
}

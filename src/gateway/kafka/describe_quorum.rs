//! DescribeQuorum: the controller's Raft group. Its log stands in for Kafka's metadata log.

use super::{
    client::{Client, to_broker_id, to_kafka_epoch, to_kafka_offset},
    error::{ApiError, ErrorCode},
    handler::SimpleHandler,
    wire::{
        DescribeQuorumRequest, DescribeQuorumResponse,
        describe_quorum_response::{PartitionData, ReplicaState, TopicData},
        message,
    },
};
use highwater_broker::{operations::QuorumMember, security::auth::Resource};
use highwater_protocol::types::security::Operation;

/// The topic whose partition 0 is Kafka's metadata log.
const METADATA_TOPIC: &str = "__cluster_metadata";

impl SimpleHandler for DescribeQuorumRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeQuorumResponse {
        let is_metadata_log = matches!(&self.topics[..], [topic]
            if *topic.topic_name == *METADATA_TOPIC && topic.partitions.iter().map(|it| it.partition_index).eq([0]));
        let described = match is_metadata_log {
            true => describe_controller(client).await,
            false => Err(ApiError(ErrorCode::UnknownTopicOrPartition, format!("only {METADATA_TOPIC}-0 has a quorum"))),
        };

        let (error_code, error_message) = ApiError::to_fields(described.as_ref().err().cloned());
        let topic = |partition| message!(TopicData { topic_name: METADATA_TOPIC.into(), partitions: vec![partition] });
        let topics = described.into_iter().map(topic).collect();
        message!(DescribeQuorumResponse { error_code, error_message, topics })
    }
}

async fn describe_controller(client: &Client) -> Result<PartitionData, ApiError> {
    client.check(Operation::Describe, Resource::Cluster)?;
    let quorum = client.broker.describe_quorum().await;
    let quorum = quorum.map_err(|error| ApiError(ErrorCode::LeaderNotAvailable, error.message))?;

    let now_ms = to_kafka_offset(client.env.now_ms());
    // Followers do not fetch, so the time of their last fetch stays unknown.
    let replica_state = |member: &QuorumMember| {
        message!(ReplicaState {
            replica_id: to_broker_id(member.node),
            log_end_offset: member.log_end.map_or(-1, to_kafka_offset),
            last_fetch_timestamp: -1,
            last_caught_up_timestamp: if member.log_end >= Some(quorum.applied_end) { now_ms } else { -1 },
        })
    };
    // Tools look for the leader among the voters, even while it is being replaced.
    let is_voter = |member: &&QuorumMember| member.is_voter || member.node == quorum.leader;

    Ok(message!(PartitionData {
        leader_id: to_broker_id(quorum.leader),
        leader_epoch: to_kafka_epoch(quorum.epoch),
        high_watermark: to_kafka_offset(quorum.applied_end),
        current_voters: quorum.members.iter().filter(is_voter).map(replica_state).collect(),
        observers: quorum.members.iter().filter(|member| !is_voter(member)).map(replica_state).collect(),
        error_message: None,
    }))
}

//! ListPartitionReassignments: the partitions that are moving, whichever client has started their moves.

use super::{
    client::{Client, to_broker_id, unexpected_response},
    error::ApiError,
    handler::SimpleHandler,
    metadata::replicas_during_move,
    wire::{
        ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
        list_partition_reassignments_response::{OngoingPartitionReassignment, OngoingTopicReassignment},
        message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{ListMoves, Message, Refused, ReplicaMove},
    types::security::Operation,
};
use std::collections::BTreeSet;

impl SimpleHandler for ListPartitionReassignmentsRequest {
    async fn handle(self, client: &Client, _: i16) -> ListPartitionReassignmentsResponse {
        let mut moves = match list_moves(client).await {
            Ok(moves) => moves,
            Err(error) => {
                let (error_code, error_message) = ApiError::to_fields(Some(ApiError::for_cluster(error)));
                return message!(ListPartitionReassignmentsResponse { error_code, error_message });
            }
        };

        let mut requested = BTreeSet::new();
        for topic in self.topics.iter().flatten() {
            requested.extend(topic.partition_indexes.iter().map(|index| (&*topic.name, *index)));
        }
        let is_requested = |name: &str, index| self.topics.is_none() || requested.contains(&(name, index));
        moves
            .retain(|it| it.topic.as_ref().is_some_and(|name| is_requested(name.as_str(), it.partition.cast_signed())));
        moves.sort_by(|a, b| a.topic.cmp(&b.topic));

        let topic = |moves: &[ReplicaMove]| {
            let name = moves[0].topic.as_ref()?.as_str().into();
            Some(message!(OngoingTopicReassignment { name, partitions: moves.iter().map(describe_move).collect() }))
        };
        let topics = moves.chunk_by(|a, b| a.topic == b.topic).filter_map(topic).collect();
        message!(ListPartitionReassignmentsResponse { topics, error_message: None })
    }
}

/// Returns the running moves, including those of the controller and the coordinators.
pub(super) async fn list_moves(client: &Client) -> Result<Vec<ReplicaMove>, Refused> {
    client.broker.check(Operation::Describe, Resource::Cluster)?;
    match client.call_broker(ListMoves::default()).await? {
        Message::MoveList(list) => Ok(list.moves),
        other => Err(unexpected_response(&other)),
    }
}

fn describe_move(running: &ReplicaMove) -> OngoingPartitionReassignment {
    message!(OngoingPartitionReassignment {
        partition_index: running.partition.cast_signed(),
        replicas: replicas_during_move(&running.from, &running.to).map(to_broker_id).collect(),
        adding_replicas: running.adding().map(to_broker_id).collect(),
        removing_replicas: running.removing().map(to_broker_id).collect(),
    })
}

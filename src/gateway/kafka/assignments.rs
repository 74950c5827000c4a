//! Replica assignments in CreateTopics and CreatePartitions.
//!
//! The cluster places each new partition, which is then moved to its assigned nodes. The partition exists whatever
//! becomes of the move, so a failure is logged and not returned.

use super::{
    alter_partition_reassignments::{start_moves, to_target},
    client::{Client, to_broker_id},
    error::{ApiError, ErrorCode},
    handler::duplicate_keys,
    list_partition_reassignments::list_moves,
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{PartitionTarget, ReplicaMove},
    clock,
    types::security::Operation,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// The longest time for which a response waits for the moves.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A topic's name, the index of its first new partition, and the nodes of each new partition.
pub(super) type Assignment<'a> = (&'a str, i32, Vec<&'a [i32]>);

/// Validates explicit replica assignments and returns their replication factor.
pub(super) fn check_assignments(client: &Client, partitions: &[&[i32]]) -> Result<Option<i16>, ApiError> {
    let Some(first) = partitions.first() else { return Ok(None) };
    let nodes: Vec<i32> = client.broker.nodes().into_iter().map(to_broker_id).collect();
    let is_valid = |replicas: &&[i32]| {
        let has_duplicates = !duplicate_keys(replicas.iter()).is_empty();
        !has_duplicates
            && !replicas.is_empty()
            && replicas.len() == first.len()
            && replicas.iter().all(|node| nodes.contains(node))
    };

    match partitions.iter().all(is_valid) {
        true => Ok(Some(i16::try_from(first.len()).unwrap_or(i16::MAX))),
        false => {
            let message = format!(
                "invalid replica assignment: every partition needs the same number of replicas, on distinct brokers \
                 from {nodes:?}"
            );
            Err(ApiError(ErrorCode::InvalidReplicaAssignment, message))
        }
    }
}

/// Moves new partitions to their assigned nodes. Waits for the moves for at most half the time to `deadline`.
pub(super) async fn apply_assignments(client: &Client, assignments: Vec<Assignment<'_>>, deadline: Instant) {
    let mut targets = Vec::new();
    let mut topics = BTreeSet::new();
    for (topic, first, assigned) in assignments {
        let misplaced = (first..).zip(assigned).filter_map(|(index, nodes)| to_move(client, topic, index, nodes));
        for target in misplaced {
            targets.push((targets.len(), target));
            topics.insert(topic);
        }
    }

    let Some(topic) = topics.first().copied() else { return };
    let problem = match client.broker.may(Operation::Alter, Resource::Cluster) {
        true => match start_moves(client, targets).await {
            Ok(refused) => refused.into_values().next().map(|ApiError(_, message)| message),
            Err(error) => Some(error.message),
        },
        false => Some("the client may not alter the cluster".to_owned()),
    };
    if let Some(problem) = problem {
        tracing::warn!(topic, topics = topics.len(), problem, "new partitions not moved to their assigned nodes");
        return;
    }

    let started = clock::now();
    let timeout = WAIT_MAX.min(deadline.saturating_duration_since(started) / 2);
    let is_own = |it: &ReplicaMove| it.topic.as_ref().is_some_and(|topic| topics.contains(topic.as_str()));
    while started.elapsed() < timeout && list_moves(client).await.is_ok_and(|moves| moves.iter().any(is_own)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the move of a partition to `nodes`, unless it is there or they would change its replication factor.
fn to_move(client: &Client, topic: &str, index: i32, nodes: &[i32]) -> Option<PartitionTarget> {
    let partition = client.find_partition(topic, index).ok()?;
    let placed = client.broker.target_replicas(partition);
    to_target(partition, nodes, Some(placed.len())).ok().filter(|target| target.nodes != placed)
}

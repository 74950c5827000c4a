//! FindCoordinator: the node that coordinates a consumer group or a transactional id.

use super::{
    client::{Client, Endpoint, to_broker_id},
    error::{ApiError, ErrorCode, ErrorScope},
    group_id,
    handler::SimpleHandler,
    transactions,
    wire::{
        FindCoordinatorRequest, FindCoordinatorResponse, StrBytes, find_coordinator_response::Coordinator, message,
    },
};
use highwater_protocol::{
    api::{FindGroup, Message},
    clock,
    types::{NodeId, security::Operation},
};
use highwater_util::{Backoff, retry};
use std::time::Duration;
use tokio::time::Instant;

/// Kafka's codes for the type of a coordinator key.
const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;
/// The first version that asks for several coordinators at a time.
const BATCHING_MIN_VERSION: i16 = 4;
/// Time for which a request waits for an election. Kafka names a coordinator throughout a failover, and a transaction
/// of librdkafka hangs after three responses without one.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl SimpleHandler for FindCoordinatorRequest {
    async fn handle(self, client: &Client, version: i16) -> FindCoordinatorResponse {
        let deadline = clock::now() + ELECTION_WAIT;
        if version < BATCHING_MIN_VERSION {
            let Coordinator { error_code, error_message, node_id, host, port, .. } =
                wait_for_coordinator(client, self.key_type, self.key, deadline).await;
            return message!(FindCoordinatorResponse { error_code, error_message, node_id, host, port });
        }

        let mut coordinators = Vec::new();
        for key in self.coordinator_keys {
            coordinators.push(wait_for_coordinator(client, self.key_type, key, deadline).await);
        }
        message!(FindCoordinatorResponse { coordinators })
    }
}

async fn wait_for_coordinator(client: &Client, key_type: i8, key: StrBytes, deadline: Instant) -> Coordinator {
    let may_wait = || clock::now() < deadline && client.broker.node_fault().is_none();
    let is_retried = |error: &ApiError| matches!(error.0, ErrorCode::CoordinatorNotAvailable) && may_wait();
    match retry(Backoff::constant(POLL_INTERVAL), is_retried, || find_coordinator(client, key_type, &key)).await {
        Ok((node_id, Endpoint { host, port })) => message!(Coordinator { key, node_id, host, port }),
        Err(error) => {
            let (error_code, error_message) = ApiError::to_fields(Some(error));
            message!(Coordinator { key, error_code, error_message, node_id: -1, port: -1 })
        }
    }
}

async fn find_coordinator(client: &Client, key_type: i8, key: &str) -> Result<(i32, Endpoint), ApiError> {
    let found = match key_type {
        KEY_TYPE_GROUP => group_coordinator(client, key).await?,
        KEY_TYPE_TRANSACTION => {
            let id = transactions::parse_id(client, Operation::Describe, key)?;
            // Of the requests that begin a producer, only this one can tell its user why it fails.
            let enabled = client.broker.enable_transactions().await;
            enabled.map_err(|error| ApiError(transactions::to_error_code(&error), error.message))?;
            client.broker.transaction_coordinator(&id)
        }
        _ => {
            let message = "only consumer groups and transactional ids have a coordinator";
            return Err(ApiError(ErrorCode::InvalidRequest, message.into()));
        }
    };

    let unavailable =
        || ApiError(ErrorCode::CoordinatorNotAvailable, "coordinator election in progress; try again".into());
    let node = found.ok_or_else(unavailable)?;
    let endpoint = client.live_brokers().remove(&node).ok_or_else(unavailable)?;
    Ok((to_broker_id(node), endpoint))
}

async fn group_coordinator(client: &Client, id: &str) -> Result<Option<NodeId>, ApiError> {
    let group = group_id::parse(id).map_err(|error| ApiError(ErrorCode::InvalidGroupId, format!("{error}")))?;
    let to_api_error = |refused| ApiError::from_broker(refused, ErrorScope::Group);
    Ok(match client.call_broker(FindGroup { group }).await.map_err(to_api_error)? {
        Message::GroupFound(found) => found.node,
        _ => None,
    })
}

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
    types::{NodeId, security::Operation},
};

/// Kafka's codes for the type of a coordinator key.
const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;
/// The first version that asks for several coordinators at a time.
const BATCHING_MIN_VERSION: i16 = 4;

impl SimpleHandler for FindCoordinatorRequest {
    async fn handle(self, client: &Client, version: i16) -> FindCoordinatorResponse {
        if version < BATCHING_MIN_VERSION {
            return match find_coordinator(client, self.key_type, &self.key).await {
                Ok((node_id, Endpoint { host, port })) => message!(FindCoordinatorResponse { node_id, host, port }),
                Err(ApiError(code, message)) => message!(FindCoordinatorResponse {
                    error_code: code.into(),
                    error_message: Some(message.into()),
                    node_id: -1,
                    port: -1,
                }),
            };
        }

        let mut coordinators = Vec::new();
        for key in self.coordinator_keys {
            coordinators.push(match find_coordinator(client, self.key_type, &key).await {
                Ok((node_id, Endpoint { host, port })) => message!(Coordinator { key, node_id, host, port }),
                Err(ApiError(code, message)) => message!(Coordinator {
                    key,
                    error_code: code.into(),
                    error_message: Some(StrBytes::from(message)),
                    node_id: -1,
                    port: -1,
                }),
            });
        }
        message!(FindCoordinatorResponse { coordinators })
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

//! FindCoordinator: the node that coordinates a consumer group.

use super::{
    answer::Serve,
    client::{Client, Endpoint, id_of},
    error::{About, ErrorCode, Refusal},
    group_id,
    wire::{
        FindCoordinatorRequest, FindCoordinatorResponse, StrBytes, find_coordinator_response::Coordinator, message,
    },
};
use crate::api::{FindGroup, Message};

/// Kafka's codes for the type of a coordinator key.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
/// The first version that asks for several coordinators at a time.
const MANY: i16 = 4;

impl Serve for FindCoordinatorRequest {
    async fn serve(self, client: &Client, version: i16) -> FindCoordinatorResponse {
        if version < MANY {
            return match find(client, self.key_type, &self.key).await {
                Ok((node_id, Endpoint { host, port })) => message!(FindCoordinatorResponse { node_id, host, port }),
                Err(Refusal(code, said)) => message!(FindCoordinatorResponse {
                    error_code: code.into(),
                    error_message: Some(said.into()),
                    node_id: -1,
                    port: -1,
                }),
            };
        }

        let mut coordinators = Vec::new();
        for key in self.coordinator_keys {
            coordinators.push(match find(client, self.key_type, &key).await {
                Ok((node_id, Endpoint { host, port })) => message!(Coordinator { key, node_id, host, port }),
                Err(Refusal(code, said)) => message!(Coordinator {
                    key,
                    error_code: code.into(),
                    error_message: Some(StrBytes::from(said)),
                    node_id: -1,
                    port: -1,
                }),
            });
        }
        message!(FindCoordinatorResponse { coordinators })
    }
}

async fn find(client: &Client, kind: i8, key: &str) -> Result<(i32, Endpoint), Refusal> {
    match kind {
        GROUP => {}
        // Clients treat this code as fatal and show the message; they would retry on others.
        TRANSACTION => {
            let message = "transactions are not supported; unset transactional.id";
            return Err(Refusal(ErrorCode::TransactionalIdAuthorizationFailed, message.into()));
        }
        _ => return Err(Refusal(ErrorCode::InvalidRequest, "only consumer groups have a coordinator".into())),
    }

    let group = group_id::parse(key).map_err(|error| Refusal(ErrorCode::InvalidGroupId, format!("{error}")))?;
    let to_api_error = |refused| Refusal::of(refused, About::Group);
    let found = match client.ask(FindGroup { group }).await.map_err(to_api_error)? {
        Message::GroupFound(found) => found.node,
        _ => None,
    };

    let nowhere =
        || Refusal(ErrorCode::CoordinatorNotAvailable, "group coordinator election in progress; try again".into());
    let node = found.ok_or_else(nowhere)?;
    let endpoint = client.nodes().remove(&node).ok_or_else(nowhere)?;
    Ok((id_of(node), endpoint))
}

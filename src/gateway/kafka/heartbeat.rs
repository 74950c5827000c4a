//! Heartbeat: keeps a member's session alive, and tells the member whether it must rejoin.

use super::{
    client::{Client, group_error_code, member_identity},
    handler::SimpleHandler,
    wire::{HeartbeatRequest, HeartbeatResponse, message},
};

impl SimpleHandler for HeartbeatRequest {
    async fn handle(self, client: &Client, _: i16) -> HeartbeatResponse {
        let member =
            member_identity(client, &self.group_id, &self.member_id, self.group_instance_id, self.generation_id);
        let code = match member {
            Ok(identity) => group_error_code(client.broker.groups().heartbeat_classic(identity).await),
            Err(code) => code,
        };
        message!(HeartbeatResponse { error_code: code.into() })
    }
}

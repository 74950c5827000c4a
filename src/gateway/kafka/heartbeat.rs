//! Heartbeat: keeps a member's session alive, and tells the member whether it must rejoin.

use super::{
    answer::Serve,
    client::{Client, group_code, who},
    wire::{HeartbeatRequest, HeartbeatResponse, message},
};

impl Serve for HeartbeatRequest {
    async fn serve(self, client: &Client, _: i16) -> HeartbeatResponse {
        let code = match who(client, &self.group_id, &self.member_id, self.group_instance_id, self.generation_id) {
            Ok(who) => group_code(client.broker.groups().heartbeat_classic(who).await),
            Err(code) => code,
        };
        message!(HeartbeatResponse { error_code: code.into() })
    }
}

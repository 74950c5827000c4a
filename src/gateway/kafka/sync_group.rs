//! SyncGroup: returns to each member the assignment that the group leader computed for it.

use super::{
    client::{Client, group_error_code, member_identity},
    error::ErrorCode,
    handler::SimpleHandler,
    wire::{StrBytes, SyncGroupRequest, SyncGroupResponse, message},
};
use highwater_broker::operations::classic::SyncRequest;

impl SimpleHandler for SyncGroupRequest {
    const WAITS_FOR_OTHER_CLIENTS: bool = true;

    async fn handle(self, client: &Client, version: i16) -> SyncGroupResponse {
        let error_response = |code: ErrorCode| message!(SyncGroupResponse { error_code: code.into() });
        let member =
            member_identity(client, &self.group_id, &self.member_id, self.group_instance_id, self.generation_id);
        let identity = match member {
            Ok(identity) => identity,
            Err(code) => return error_response(code),
        };

        let assignments = self.assignments.into_iter().map(|entry| (entry.member_id.into_string(), entry.assignment));
        let sync = SyncRequest {
            identity,
            protocol_type: self.protocol_type.map(StrBytes::into_string),
            protocol: self.protocol_name.map(StrBytes::into_string),
            assignments: assignments.collect(),
        };

        match client.broker.groups().sync_classic(sync).await {
            Ok(Ok(synced)) => message!(SyncGroupResponse {
                protocol_type: (version >= 5).then(|| synced.protocol_type.into()),
                protocol_name: (version >= 5).then(|| synced.protocol.into()),
                assignment: synced.assignment,
            }),
            other => error_response(group_error_code(other)),
        }
    }
}

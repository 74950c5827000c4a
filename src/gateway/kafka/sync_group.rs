//! SyncGroup: returns to each member the assignment that the group leader computed for it.

use super::{
    answer::Serve,
    client::{Client, group_code, who},
    error::ErrorCode,
    wire::{StrBytes, SyncGroupRequest, SyncGroupResponse, message},
};
use crate::broker::classic::Sync;

impl Serve for SyncGroupRequest {
    const WAITS: bool = true;

    async fn serve(self, client: &Client, version: i16) -> SyncGroupResponse {
        let refused = |code: ErrorCode| message!(SyncGroupResponse { error_code: code.into() });
        let who = match who(client, &self.group_id, &self.member_id, self.group_instance_id, self.generation_id) {
            Ok(who) => who,
            Err(code) => return refused(code),
        };

        let assignments = self.assignments.into_iter().map(|one| (one.member_id.into_string(), one.assignment));
        let sync = Sync {
            who,
            kind: self.protocol_type.map(StrBytes::into_string),
            protocol: self.protocol_name.map(StrBytes::into_string),
            assignments: assignments.collect(),
        };

        match client.broker.groups().sync_classic(sync).await {
            Ok(Ok(synced)) => message!(SyncGroupResponse {
                protocol_type: (version >= 5).then(|| synced.kind.into()),
                protocol_name: (version >= 5).then(|| synced.protocol.into()),
                assignment: synced.assignment,
            }),
            other => refused(group_code(other)),
        }
    }
}

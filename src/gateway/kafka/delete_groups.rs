//! DeleteGroups: deletes consumer groups that have no members.

use super::{
    client::Client,
    error::{ErrorCode, ErrorScope},
    group_id,
    handler::{SimpleHandler, concurrently},
    wire::{DeleteGroupsRequest, DeleteGroupsResponse, delete_groups_response::DeletableGroupResult, message},
};
use highwater_protocol::api;

impl SimpleHandler for DeleteGroupsRequest {
    async fn handle(self, client: &Client, _: i16) -> DeleteGroupsResponse {
        let results = concurrently(self.groups_names, async |group_id| {
            let code = match group_id::parse(&group_id) {
                Ok(group) => match client.call_broker(api::DeleteGroup { group }).await {
                    Ok(_) => ErrorCode::None,
                    Err(error) => ErrorCode::from_broker(&error, ErrorScope::Group),
                },
                Err(_) => ErrorCode::InvalidGroupId,
            };
            message!(DeletableGroupResult { group_id, error_code: code.into() })
        })
        .await;
        message!(DeleteGroupsResponse { results })
    }
}

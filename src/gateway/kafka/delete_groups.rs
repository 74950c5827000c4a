//! DeleteGroups: deletes consumer groups that have no members.

use super::{
    answer::Serve,
    client::Client,
    error::{About, ErrorCode},
    group_id,
    wire::{DeleteGroupsRequest, DeleteGroupsResponse, delete_groups_response::DeletableGroupResult, message},
};
use crate::api;

impl Serve for DeleteGroupsRequest {
    async fn serve(self, client: &Client, _: i16) -> DeleteGroupsResponse {
        let mut results = Vec::new();
        for group_id in self.groups_names {
            let code = match group_id::parse(&group_id) {
                Ok(group) => match client.ask(api::DeleteGroup { group }).await {
                    Ok(_) => ErrorCode::None,
                    Err(refused) => ErrorCode::of(&refused, About::Group),
                },
                Err(_) => ErrorCode::InvalidGroupId,
            };
            results.push(message!(DeletableGroupResult { group_id, error_code: code.into() }));
        }
        message!(DeleteGroupsResponse { results })
    }
}

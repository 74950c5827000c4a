//! LeaveGroup: removes one member from its consumer group, or several at an administrator's request.

use super::{
    client::{Client, group_error_code},
    error::{ErrorCode, ErrorScope},
    group_id,
    handler::SimpleHandler,
    wire::{LeaveGroupRequest, LeaveGroupResponse, StrBytes, leave_group_response::MemberResponse, message},
};

/// The first version that names many members.
const BATCHING_MIN_VERSION: i16 = 3;

impl SimpleHandler for LeaveGroupRequest {
    async fn handle(self, client: &Client, version: i16) -> LeaveGroupResponse {
        let error_response = |code: ErrorCode| message!(LeaveGroupResponse { error_code: code.into() });
        let Ok(group) = group_id::parse(&self.group_id) else { return error_response(ErrorCode::InvalidGroupId) };

        let members: Vec<(String, Option<String>)> = match version {
            ..BATCHING_MIN_VERSION => vec![(self.member_id.into_string(), None)],
            BATCHING_MIN_VERSION.. => {
                let name = |instance: &StrBytes| instance.to_string();
                self.members
                    .iter()
                    .map(|identity| (identity.member_id.to_string(), identity.group_instance_id.as_ref().map(name)))
                    .collect()
            }
        };

        // Removing a member of another client, or one by its instance id alone, is administration.
        let owns_all_members =
            members.iter().all(|(member, _)| !member.is_empty() && client.broker.may_use_member_id(member));
        if !owns_all_members && client.broker.caller().check_can_manage().is_err() {
            return error_response(ErrorCode::GroupAuthorizationFailed);
        }

        let results = match client.broker.groups().leave_classic(group, members).await {
            Ok(results) => results,
            Err(error) => return error_response(ErrorCode::from_broker(&error, ErrorScope::Group)),
        };
        let mut codes = results.into_iter().map(|result| group_error_code(Ok(result)));
        if version < BATCHING_MIN_VERSION {
            return error_response(codes.next().unwrap_or(ErrorCode::None));
        }

        let member = |(identity, code): (super::wire::leave_group_request::MemberIdentity, ErrorCode)| {
            message!(MemberResponse {
                member_id: identity.member_id,
                group_instance_id: identity.group_instance_id,
                error_code: code.into(),
            })
        };
        message!(LeaveGroupResponse { members: self.members.into_iter().zip(codes).map(member).collect() })
    }
}

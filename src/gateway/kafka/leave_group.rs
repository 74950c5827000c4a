//! LeaveGroup: removes one member from its consumer group, or several at an administrator's request.

use super::{
    answer::Serve,
    client::{Client, group_code},
    error::{About, ErrorCode},
    group_id,
    wire::{LeaveGroupRequest, LeaveGroupResponse, StrBytes, leave_group_response::MemberResponse, message},
};

/// The first version that names many members.
const MANY: i16 = 3;

impl Serve for LeaveGroupRequest {
    async fn serve(self, client: &Client, version: i16) -> LeaveGroupResponse {
        let refused = |code: ErrorCode| message!(LeaveGroupResponse { error_code: code.into() });
        let Ok(group) = group_id::parse(&self.group_id) else { return refused(ErrorCode::InvalidGroupId) };

        let members: Vec<(String, Option<String>)> = match version {
            ..MANY => vec![(self.member_id.into_string(), None)],
            MANY.. => {
                let name = |instance: &StrBytes| instance.to_string();
                self.members
                    .iter()
                    .map(|one| (one.member_id.to_string(), one.group_instance_id.as_ref().map(name)))
                    .collect()
            }
        };

        // Removing a member of another client, or one by its instance id alone, is administration.
        let are_own = members.iter().all(|(member, _)| !member.is_empty() && client.broker.may_act_as(member));
        if !are_own && !client.broker.caller().has(crate::auth::Right::Manage) {
            return refused(ErrorCode::GroupAuthorizationFailed);
        }

        let left = match client.broker.groups().leave_classic(group, members).await {
            Ok(left) => left,
            Err(error) => return refused(ErrorCode::of(&error, About::Group)),
        };
        let mut codes = left.into_iter().map(|result| group_code(Ok(result)));
        if version < MANY {
            return refused(codes.next().unwrap_or(ErrorCode::None));
        }

        let member = |(one, code): (super::wire::leave_group_request::MemberIdentity, ErrorCode)| {
            message!(MemberResponse {
                member_id: one.member_id,
                group_instance_id: one.group_instance_id,
                error_code: code.into(),
            })
        };
        message!(LeaveGroupResponse { members: self.members.into_iter().zip(codes).map(member).collect() })
    }
}

//! DescribeGroups: the state of consumer groups, and their members with metadata and assignments.

use super::{
    client::Client,
    error::ErrorCode,
    group_id,
    handler::{SimpleHandler, concurrently, dedup_by_key},
    operations,
    wire::{
        DescribeGroupsRequest, DescribeGroupsResponse, StrBytes,
        describe_groups_response::{DescribedGroup, DescribedGroupMember},
        message,
    },
};
use highwater_broker::{operations::classic::MemberDescription, security::auth::Resource};

/// The first version that reports an unknown group with an error code, rather than only by the state `Dead`.
const GROUP_NOT_FOUND_MIN_VERSION: i16 = 6;

impl SimpleHandler for DescribeGroupsRequest {
    async fn handle(self, client: &Client, version: i16) -> DescribeGroupsResponse {
        let groups = concurrently(dedup_by_key(self.groups, StrBytes::clone), async |group| {
            let mut described = describe_group(client, version, group).await;
            if let Some(name) = group_id::parse(&described.group_id).ok().filter(|_| described.error_code == 0) {
                described.authorized_operations =
                    operations::authorized(client, Resource::Group(name.as_str()), self.include_authorized_operations);
            }
            described
        })
        .await;
        message!(DescribeGroupsResponse { groups })
    }
}

async fn describe_group(client: &Client, version: i16, group_id: StrBytes) -> DescribedGroup {
    let found = match group_id::parse(&group_id) {
        Ok(group) => client.broker.groups().describe_classic(group).await.map_err(ErrorCode::for_group),
        Err(_) => Err(ErrorCode::InvalidGroupId),
    };

    let member = |member: MemberDescription| {
        message!(DescribedGroupMember {
            member_id: member.id.into(),
            group_instance_id: member.instance_id.filter(|_| version >= 4).map(StrBytes::from),
            client_id: member.client_id.into(),
            client_host: member.client_host.into(),
            member_metadata: member.metadata,
            member_assignment: member.assignment,
        })
    };

    match found {
        Ok(Some(found)) => message!(DescribedGroup {
            group_id,
            group_state: found.state.into(),
            protocol_type: found.protocol_type.into(),
            protocol_data: found.protocol.into(),
            members: found.members.into_iter().map(member).collect(),
        }),
        Ok(None) => {
            let code =
                if version >= GROUP_NOT_FOUND_MIN_VERSION { ErrorCode::GroupIdNotFound } else { ErrorCode::None };
            let error_message =
                (version >= GROUP_NOT_FOUND_MIN_VERSION).then(|| format!("Group {group_id} not found.").into());
            message!(DescribedGroup { error_code: code.into(), error_message, group_id, group_state: "Dead".into() })
        }
        Err(code) => message!(DescribedGroup { error_code: code.into(), group_id }),
    }
}

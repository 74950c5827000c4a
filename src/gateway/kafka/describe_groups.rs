//! DescribeGroups: the state of consumer groups, and their members with metadata and assignments.

use super::{
    answer::{Serve, distinct},
    client::Client,
    error::{About, ErrorCode},
    group_id, operations,
    wire::{
        DescribeGroupsRequest, DescribeGroupsResponse, StrBytes,
        describe_groups_response::{DescribedGroup, DescribedGroupMember},
        message,
    },
};
use crate::broker::classic::Member;

/// The first version that reports an unknown group with an error code, rather than only by the state `Dead`.
const TELLS_UNKNOWN: i16 = 6;

impl Serve for DescribeGroupsRequest {
    async fn serve(self, client: &Client, version: i16) -> DescribeGroupsResponse {
        let mut groups = Vec::new();
        for group in distinct(self.groups, StrBytes::clone) {
            let mut described = describe(client, version, group).await;
            described.authorized_operations =
                operations::allowed(client, operations::GROUP, self.include_authorized_operations);
            groups.push(described);
        }
        message!(DescribeGroupsResponse { groups })
    }
}

async fn describe(client: &Client, version: i16, group_id: StrBytes) -> DescribedGroup {
    let found = match group_id::parse(&group_id) {
        Ok(group) => {
            client.broker.groups().describe_classic(group).await.map_err(|error| ErrorCode::of(&error, About::Group))
        }
        Err(_) => Err(ErrorCode::InvalidGroupId),
    };

    let member = |member: Member| {
        message!(DescribedGroupMember {
            member_id: member.id.into(),
            group_instance_id: member.instance.filter(|_| version >= 4).map(StrBytes::from),
            client_id: member.client.into(),
            client_host: member.host.into(),
            member_metadata: member.metadata,
            member_assignment: member.assignment,
        })
    };

    match found {
        Ok(Some(found)) => message!(DescribedGroup {
            group_id,
            group_state: found.state.into(),
            protocol_type: found.kind.into(),
            protocol_data: found.protocol.into(),
            members: found.members.into_iter().map(member).collect(),
        }),
        Ok(None) => {
            let code = if version >= TELLS_UNKNOWN { ErrorCode::GroupIdNotFound } else { ErrorCode::None };
            let error_message = (version >= TELLS_UNKNOWN).then(|| format!("Group {group_id} not found.").into());
            message!(DescribedGroup { error_code: code.into(), error_message, group_id, group_state: "Dead".into() })
        }
        Err(code) => message!(DescribedGroup { error_code: code.into(), group_id }),
    }
}

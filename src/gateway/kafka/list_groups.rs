//! ListGroups: lists the consumer groups that this node coordinates. Clients query every broker.

use super::{
    client::Client,
    error::ErrorCode,
    group_id,
    handler::SimpleHandler,
    wire::{ListGroupsRequest, ListGroupsResponse, StrBytes, list_groups_response::ListedGroup, message},
};
use highwater_broker::operations::classic::GroupOverview;
use highwater_protocol::api::{ListGroups, Message};

impl SimpleHandler for ListGroupsRequest {
    async fn handle(self, client: &Client, version: i16) -> ListGroupsResponse {
        // The native request waits for coordinator elections, and reports coordinators that still have no leader.
        if !matches!(client.call_broker(ListGroups {}).await, Ok(Message::GroupList(list)) if list.unavailable_coordinators.is_empty())
        {
            return message!(ListGroupsResponse { error_code: ErrorCode::CoordinatorLoadInProgress.into() });
        }

        let groups = client.broker.groups().list_classic().await;
        let matches_filter = |list: &[StrBytes], value: &str| {
            list.is_empty() || list.iter().any(|entry| entry.eq_ignore_ascii_case(value))
        };
        let is_requested = |group: &GroupOverview| {
            matches_filter(&self.states_filter, group.state)
                && matches_filter(&self.types_filter, group.group_type.name())
        };

        let listed = |group: GroupOverview| {
            message!(ListedGroup {
                group_id: group.id.unwrap_or_else(|| group_id::from_group_name(&group.group)).into(),
                protocol_type: group.protocol_type.into(),
                group_state: if version >= 4 { group.state.into() } else { StrBytes::default() },
                group_type: if version >= 5 { group.group_type.name().into() } else { StrBytes::default() },
            })
        };
        message!(ListGroupsResponse { groups: groups.into_iter().filter(is_requested).map(listed).collect() })
    }
}

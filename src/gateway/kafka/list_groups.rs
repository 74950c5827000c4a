//! ListGroups: lists the consumer groups that this node coordinates. Clients query every broker.

use super::{
    answer::Serve,
    client::Client,
    error::ErrorCode,
    group_id,
    wire::{ListGroupsRequest, ListGroupsResponse, StrBytes, list_groups_response::ListedGroup, message},
};
use crate::{
    api::{ListGroups, Message},
    broker::classic::Overview,
};

/// Kafka's name for groups whose members assign partitions among themselves.
const CLASSIC: &str = "classic";

impl Serve for ListGroupsRequest {
    async fn serve(self, client: &Client, version: i16) -> ListGroupsResponse {
        // The native request waits for coordinator elections, and reports coordinators that still have no leader.
        if !matches!(client.ask(ListGroups {}).await, Ok(Message::GroupList(list)) if list.missing.is_empty()) {
            return message!(ListGroupsResponse { error_code: ErrorCode::CoordinatorLoadInProgress.into() });
        }

        let groups = client.broker.groups().overview().await;
        let is_in =
            |list: &[StrBytes], word: &str| list.is_empty() || list.iter().any(|one| one.eq_ignore_ascii_case(word));
        let is_wanted =
            |group: &Overview| is_in(&self.states_filter, group.state) && is_in(&self.types_filter, CLASSIC);

        let listed = |group: Overview| {
            message!(ListedGroup {
                group_id: group_id::show(&group.group).into(),
                protocol_type: group.kind.into(),
                group_state: if version >= 4 { group.state.into() } else { StrBytes::default() },
                group_type: if version >= 5 { CLASSIC.into() } else { StrBytes::default() },
            })
        };
        message!(ListGroupsResponse { groups: groups.into_iter().filter(is_wanted).map(listed).collect() })
    }
}

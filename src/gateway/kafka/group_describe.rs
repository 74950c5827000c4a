//! ConsumerGroupDescribe and ShareGroupDescribe: the members of groups whose partitions the coordinator assigns.

use super::{
    client::Client,
    error::{ApiError, ErrorCode, ErrorScope},
    group_heartbeat::by_topic,
    group_id,
    handler::{SimpleHandler, concurrently, dedup_by_key},
    operations,
    wire::{
        ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ShareGroupDescribeRequest,
        ShareGroupDescribeResponse, StrBytes, consumer_group_describe_response as consumer, message,
        share_group_describe_response as share,
    },
};
use highwater_broker::{
    operations::kafka::{GroupDescription, GroupType, KafkaHeartbeat, MemberDescription, MemberStage},
    security::auth::Resource,
};
use highwater_protocol::types::TopicId;

/// The first version of ConsumerGroupDescribe that tells classic members from others.
const MEMBER_TYPE_MIN_VERSION: i16 = 1;

/// Builds the `Assignment` of either response. Topics that have been deleted are left out.
macro_rules! assignment {
    ($module:ident $client:ident $partitions:expr) => {{
        let topics = by_topic($partitions).filter_map(|(topic_id, partitions)| {
            let topic_name = $client.broker.topic_name(TopicId(topic_id.to_bytes()))?.as_str().into();
            Some(message!($module::TopicPartitions { topic_id, topic_name, partitions }))
        });
        message!($module::Assignment { topic_partitions: topics.collect() })
    }};
}

/// Builds the `DescribedGroup` of either response from the result of [`describe`].
macro_rules! described_group {
    ($module:ident $group_id:ident $result:expr, $assignor:expr, $member:expr) => {
        match $result {
            Ok((group, authorized_operations)) => message!($module::DescribedGroup {
                group_id: $group_id,
                group_state: group.state.into(),
                group_epoch: group.epoch,
                assignment_epoch: group.epoch,
                assignor_name: $assignor.unwrap_or(group.assignor.name()).into(),
                members: group.members.into_iter().map($member).collect(),
                authorized_operations,
            }),
            Err(ApiError(code, text)) => message!($module::DescribedGroup {
                group_id: $group_id,
                error_code: code.into(),
                error_message: Some(text.into()),
            }),
        }
    };
}

impl SimpleHandler for ConsumerGroupDescribeRequest {
    async fn handle(self, client: &Client, version: i16) -> ConsumerGroupDescribeResponse {
        let member = |MemberDescription { member, assignment, target }| {
            let is_away = member.stage == MemberStage::Away;
            message!(consumer::Member {
                member_type: if version < MEMBER_TYPE_MIN_VERSION { -1 } else { i8::from(!member.is_classic()) },
                member_id: member.id.into(),
                instance_id: member.instance_id.map(StrBytes::from),
                rack_id: member.rack.map(StrBytes::from),
                member_epoch: if is_away { KafkaHeartbeat::LEAVE_FOR_A_WHILE } else { member.epoch },
                client_id: member.client_id.into(),
                client_host: member.client_host.into(),
                subscribed_topic_names: member.names.iter().map(|name| name.as_str().into()).collect(),
                subscribed_topic_regex: Some(member.pattern.into()),
                assignment: assignment!(consumer client &assignment),
                target_assignment: assignment!(consumer client &target),
            })
        };

        let with_operations = self.include_authorized_operations;
        let groups = concurrently(dedup_by_key(self.group_ids, StrBytes::clone), async |id| {
            let result = describe(client, &id, GroupType::Consumer, with_operations).await;
            described_group!(consumer id result, None::<&str>, member)
        });
        message!(ConsumerGroupDescribeResponse { groups: groups.await })
    }
}

impl SimpleHandler for ShareGroupDescribeRequest {
    async fn handle(self, client: &Client, _: i16) -> ShareGroupDescribeResponse {
        let member = |MemberDescription { member, assignment, .. }| {
            message!(share::Member {
                member_id: member.id.into(),
                rack_id: member.rack.map(StrBytes::from),
                member_epoch: member.epoch,
                client_id: member.client_id.into(),
                client_host: member.client_host.into(),
                subscribed_topic_names: member.names.iter().map(|name| name.as_str().into()).collect(),
                assignment: assignment!(share client &assignment),
            })
        };

        let with_operations = self.include_authorized_operations;
        let groups = concurrently(dedup_by_key(self.group_ids, StrBytes::clone), async |id| {
            let result = describe(client, &id, GroupType::Share, with_operations).await;
            described_group!(share id result, Some("simple"), member)
        });
        message!(ShareGroupDescribeResponse { groups: groups.await })
    }
}

/// Returns a group's description and its authorized operations.
async fn describe(
    client: &Client,
    id: &str,
    group_type: GroupType,
    with_operations: bool,
) -> Result<(GroupDescription, i32), ApiError> {
    let name = group_id::parse(id).map_err(|error| ApiError(ErrorCode::InvalidGroupId, error.to_string()))?;
    let described = client.broker.describe_kafka_group(name.clone(), group_type).await;

    // On this code, admin clients look for a classic group instead.
    let not_found = || ApiError(ErrorCode::GroupIdNotFound, format!("there is no {} group {id}", group_type.name()));
    let group = described.map_err(|error| ApiError::from_broker(error, ErrorScope::Group))?.ok_or_else(not_found)?;
    Ok((group, operations::authorized(client, Resource::Group(name.as_str()), with_operations)))
}

//! ConsumerGroupHeartbeat and ShareGroupHeartbeat: a member joins, learns its assignment, and leaves.

use super::{
    client::{Client, group_error_code, member_identity},
    error::{ApiError, ErrorCode},
    handler::SimpleHandler,
    wire::{
        ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, ShareGroupHeartbeatRequest,
        ShareGroupHeartbeatResponse, StrBytes, Uuid, consumer_group_heartbeat_response, message,
        share_group_heartbeat_response, topic_uuid,
    },
};
use highwater_broker::operations::{
    classic::GroupError,
    kafka::{Assignor, GroupType, KafkaHeartbeat, MemberUpdate},
};
use highwater_protocol::types::{TopicId, TopicName, TopicPartition};
use std::collections::BTreeSet;

/// The first version of ConsumerGroupHeartbeat in which a member chooses its own id.
const CLIENT_CHOSEN_ID_MIN_VERSION: i16 = 1;

/// Builds either response from the result of [`send`].
macro_rules! response {
    ($response:ident $module:ident $member_id:expr, $result:expr) => {
        match $result {
            Ok((MemberUpdate { epoch, assignment, .. }, interval_ms)) => message!($response {
                member_id: Some($member_id),
                member_epoch: epoch,
                heartbeat_interval_ms: i32::try_from(interval_ms).unwrap_or(i32::MAX),
                assignment: assignment.map(|assignment| {
                    let topics = by_topic(&assignment)
                        .map(|(topic_id, partitions)| message!($module::TopicPartitions { topic_id, partitions }));
                    message!($module::Assignment { topic_partitions: topics.collect() })
                }),
            }),
            Err(ApiError(code, text)) => {
                message!($response { error_code: code.into(), error_message: Some(text.into()) })
            }
        }
    };
}

impl SimpleHandler for ConsumerGroupHeartbeatRequest {
    async fn handle(mut self, client: &Client, version: i16) -> ConsumerGroupHeartbeatResponse {
        if version < CLIENT_CHOSEN_ID_MIN_VERSION && self.member_id.is_empty() && self.member_epoch == 0 {
            self.member_id = client.random_uuid().to_string().into();
        }
        let result = send(client, consumer_heartbeat(client, &self)).await;
        response!(ConsumerGroupHeartbeatResponse consumer_group_heartbeat_response self.member_id, result)
    }
}

impl SimpleHandler for ShareGroupHeartbeatRequest {
    async fn handle(self, client: &Client, _: i16) -> ShareGroupHeartbeatResponse {
        let result = send(client, share_heartbeat(client, &self)).await;
        response!(ShareGroupHeartbeatResponse share_group_heartbeat_response self.member_id, result)
    }
}

/// Groups ordered partitions by their topic.
pub(super) fn by_topic(partitions: &[TopicPartition]) -> impl Iterator<Item = (Uuid, Vec<i32>)> {
    partitions.chunk_by(|one, next| one.topic == next.topic).map(|partitions| {
        (topic_uuid(partitions[0].topic), partitions.iter().map(|it| it.partition.cast_signed()).collect())
    })
}

fn require(holds: bool, message: &str) -> Result<(), ApiError> {
    if holds { Ok(()) } else { Err(ApiError(ErrorCode::InvalidRequest, message.into())) }
}

/// Validates the fields that both requests have.
fn new_heartbeat(
    client: &Client,
    group_type: GroupType,
    (group, member, epoch): (&StrBytes, &StrBytes, i32),
    rack: Option<&StrBytes>,
    names: Option<&Vec<StrBytes>>,
) -> Result<KafkaHeartbeat, ApiError> {
    require(!group.trim().is_empty(), "the group id is empty; set group.id")?;
    let identity = member_identity(client, group, member, None, epoch)
        .map_err(|code| ApiError(code, "the client may not use this group or member id".into()))?;
    require(!member.trim().is_empty(), "the member id is empty")?;
    require(rack.is_none_or(|rack| !rack.trim().is_empty()), "the rack id is empty")?;

    // No topic has an invalid name, so a subscription to one yields no partitions.
    let names = names.map(|names| {
        let mut valid = BTreeSet::<TopicName>::new();
        valid.extend(names.iter().filter_map(|name| name.parse().ok()));
        valid
    });
    let rack = rack.map(ToString::to_string);
    Ok(KafkaHeartbeat { rack, names, ..KafkaHeartbeat::new(identity.group, group_type, identity.member, epoch) })
}

fn consumer_heartbeat(client: &Client, request: &ConsumerGroupHeartbeatRequest) -> Result<KafkaHeartbeat, ApiError> {
    let identity = (&request.group_id, &request.member_id, request.member_epoch);
    let names = request.subscribed_topic_names.as_ref();
    let heartbeat = new_heartbeat(client, GroupType::Consumer, identity, request.rack_id.as_ref(), names)?;

    let instance_id = request.instance_id.as_ref().map(ToString::to_string);
    let pattern = request.subscribed_topic_regex.as_ref().map(ToString::to_string);
    let rebalance_timeout_ms = u32::try_from(request.rebalance_timeout_ms).ok();
    require(instance_id.as_ref().is_none_or(|id| !id.trim().is_empty()), "the instance id is empty")?;
    match request.member_epoch {
        KafkaHeartbeat::JOIN => {
            require(rebalance_timeout_ms.is_some(), "a member that joins must give its rebalance timeout")?;
            let owns_nothing = request.topic_partitions.as_ref().is_some_and(Vec::is_empty);
            require(owns_nothing, "a member that joins must give an empty list of partitions")?;
            require(names.is_some() || pattern.is_some(), "a member that joins must give its subscription")?;
        }
        epoch => require(epoch >= KafkaHeartbeat::LEAVE_FOR_A_WHILE, "the member epoch is less than -2")?,
    }

    let find_assignor = |name: &str| {
        let message = || format!("unknown assignor {name}; set group.remote.assignor to uniform or range");
        let found = Assignor::ALL.into_iter().find(|assignor| assignor.name() == name);
        found.ok_or_else(|| ApiError(ErrorCode::UnsupportedAssignor, message()))
    };
    let assignor = request.server_assignor.as_deref().map(find_assignor).transpose()?;

    let has_queue = |name: &&TopicName| {
        client.broker.topic_id(name.as_str()).is_some_and(|topic| client.broker.has_queue(topic, &heartbeat.group))
    };
    if let Some(topic) = heartbeat.names.iter().flatten().find(has_queue) {
        let message = format!("the group id names a share group or work queue of topic {topic}; use another group.id");
        return Err(ApiError(ErrorCode::GroupIdNotFound, message));
    }

    let owned = request.topic_partitions.as_ref().map(|topics| {
        let mut owned = BTreeSet::new();
        for entry in topics {
            let topic = TopicId(entry.topic_id.to_bytes());
            owned.extend(
                entry.partitions.iter().map(|index| TopicPartition { topic, partition: index.cast_unsigned() }),
            );
        }
        owned
    });
    Ok(KafkaHeartbeat { instance_id, pattern, rebalance_timeout_ms, assignor, owned, ..heartbeat })
}

fn share_heartbeat(client: &Client, request: &ShareGroupHeartbeatRequest) -> Result<KafkaHeartbeat, ApiError> {
    let identity = (&request.group_id, &request.member_id, request.member_epoch);
    let names = request.subscribed_topic_names.as_ref();
    let heartbeat = new_heartbeat(client, GroupType::Share, identity, request.rack_id.as_ref(), names)?;

    require(heartbeat.epoch >= KafkaHeartbeat::LEAVE, "the member epoch is less than -1")?;
    let has_topics = names.is_some_and(|names| !names.is_empty());
    require(heartbeat.epoch != KafkaHeartbeat::JOIN || has_topics, "a member that joins must name its topics")?;
    Ok(heartbeat)
}

/// Returns what the member learns, and its heartbeat interval in milliseconds.
async fn send(client: &Client, heartbeat: Result<KafkaHeartbeat, ApiError>) -> Result<(MemberUpdate, u32), ApiError> {
    let heartbeat = heartbeat?;
    let group_type = heartbeat.group_type.name();
    let error = match client.broker.kafka_heartbeat(heartbeat).await {
        Ok(Ok(accepted)) => return Ok(accepted),
        Ok(Err(error)) => error,
        Err(refused) => {
            let message = refused.message.clone();
            return Err(ApiError(group_error_code::<()>(Err(refused)), message));
        }
    };

    let message = match &error {
        GroupError::RebalanceInProgress => {
            let message = "the group's classic members are rebalancing; try again";
            return Err(ApiError(ErrorCode::CoordinatorLoadInProgress, message.into()));
        }
        GroupError::GroupNotFound => {
            format!("the group is not a {group_type} group and cannot become one now; use another group.id")
        }
        GroupError::InvalidPattern(reason) => format!("invalid regular expression: {reason}"),
        GroupError::FencedMemberEpoch => "the member's epoch is not current; give up all partitions and rejoin".into(),
        GroupError::FencedInstance | GroupError::UnreleasedInstance => {
            "another member has this instance id; stop it, or use another group.instance.id".into()
        }
        GroupError::CapacityExceeded => "the group or its coordinator is full; run fewer members or groups".into(),
        _ => "the group has no such member; rejoin".into(),
    };
    Err(ApiError(ErrorCode::from(&error), message))
}

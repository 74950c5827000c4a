//! JoinGroup: waits until all members of the consumer group have joined.

use super::{
    client::{Client, group_error_code},
    error::ErrorCode,
    group_id,
    handler::SimpleHandler,
    wire::{JoinGroupRequest, JoinGroupResponse, StrBytes, join_group_response::JoinGroupResponseMember, message},
};
use bytes::Bytes;
use highwater_broker::operations::classic::{GroupError, JoinRequest, parse_subscription};
use std::time::Duration;

/// The first version in which a member joins twice, the first time only to get its id.
const MEMBER_ID_REQUIRED_MIN_VERSION: i16 = 4;
/// The first version in which the group's leader can be told to skip computing the assignment.
const SKIP_ASSIGNMENT_MIN_VERSION: i16 = 9;
/// The first version with a nullable protocol name, and with the protocol type in the response.
const NULLABLE_PROTOCOL_MIN_VERSION: i16 = 7;

impl SimpleHandler for JoinGroupRequest {
    const WAITS_FOR_OTHER_CLIENTS: bool = true;

    async fn handle(self, client: &Client, version: i16) -> JoinGroupResponse {
        let error_response = |code: ErrorCode, member: StrBytes| {
            message!(JoinGroupResponse {
                error_code: code.into(),
                generation_id: -1,
                protocol_name: (version < NULLABLE_PROTOCOL_MIN_VERSION).then(StrBytes::default),
                member_id: member,
            })
        };

        let Ok(group) = group_id::parse(&self.group_id) else {
            return error_response(ErrorCode::InvalidGroupId, self.member_id);
        };
        if !client.broker.may_use_member_id(&self.member_id) {
            return error_response(ErrorCode::UnknownMemberId, self.member_id);
        }

        let has_queue =
            |topic: &&str| client.broker.topic_id(topic).is_some_and(|topic| client.broker.has_queue(topic, &group));
        let subscription = self.protocols.first().filter(|_| *self.protocol_type == *"consumer");
        let topics = subscription.and_then(|protocol| parse_subscription(&protocol.metadata)).unwrap_or_default();
        if let Some(topic) = topics.into_iter().find(has_queue) {
            tracing::info!(
                %group,
                topic,
                "rejected Kafka JoinGroup: the group id is already used by a work queue on this topic"
            );
            return error_response(ErrorCode::InconsistentGroupProtocol, self.member_id);
        }

        let ms = |ms: i32| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
        let session = ms(self.session_timeout_ms);
        let client_name =
            if client.broker.caller().client.is_empty() { "member" } else { &client.broker.caller().client };
        let owner = client.broker.member_id_certificate_suffix().unwrap_or_default();
        let join = JoinRequest {
            group,
            member: self.member_id.to_string(),
            new_member_id: format!(
                "{}-{}{owner}",
                self.group_instance_id.as_deref().unwrap_or(client_name),
                client.random_uuid()
            ),
            instance_id: self.group_instance_id.map(StrBytes::into_string),
            client_id: client.broker.caller().client.clone(),
            client_host: format!("/{}", client.broker.caller().address.rsplit_once(':').map_or("", |(host, _)| host)),
            session_timeout: session,
            // Version 0 has no rebalance timeout: the session timeout serves as both.
            rebalance_timeout: if self.rebalance_timeout_ms < 0 { session } else { ms(self.rebalance_timeout_ms) },
            protocol_type: self.protocol_type.to_string(),
            // Copied, because the metadata lives as long as the member, and a slice would keep the whole request in
            // memory.
            protocols: self
                .protocols
                .iter()
                .map(|protocol| (protocol.name.to_string(), Bytes::copy_from_slice(&protocol.metadata)))
                .collect(),
            requires_member_id: version >= MEMBER_ID_REQUIRED_MIN_VERSION,
            can_skip_assignment: version >= SKIP_ASSIGNMENT_MIN_VERSION,
        };

        let _ = client.broker.enable_kafka_commands().await;
        let joined = match client.broker.groups().join_classic(join).await {
            Ok(Ok(joined)) => joined,
            Ok(Err(GroupError::MemberIdRequired(member))) => {
                return error_response(ErrorCode::MemberIdRequired, member.into());
            }
            other => return error_response(group_error_code(other), self.member_id),
        };

        let member = |(id, instance, metadata): (String, Option<String>, Bytes)| {
            message!(JoinGroupResponseMember {
                member_id: id.into(),
                group_instance_id: instance.filter(|_| version >= 5).map(StrBytes::from),
                metadata,
            })
        };
        message!(JoinGroupResponse {
            generation_id: joined.generation,
            protocol_type: (version >= NULLABLE_PROTOCOL_MIN_VERSION).then(|| joined.protocol_type.into()),
            protocol_name: Some(joined.protocol.into()),
            leader: joined.leader.into(),
            skip_assignment: joined.skip_assignment && version >= SKIP_ASSIGNMENT_MIN_VERSION,
            member_id: joined.member.into(),
            members: joined.members.into_iter().map(member).collect(),
        })
    }
}

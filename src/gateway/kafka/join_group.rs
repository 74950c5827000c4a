//! JoinGroup: waits until all members of the consumer group have joined.

use super::{
    answer::Serve,
    client::{Client, group_code},
    error::ErrorCode,
    group_id,
    wire::{JoinGroupRequest, JoinGroupResponse, StrBytes, join_group_response::JoinGroupResponseMember, message},
};
use crate::broker::classic::{Join, Wrong, subscribed};
use bytes::Bytes;
use std::time::Duration;

/// The first version in which a member joins twice, the first time only to get its id.
const ASKS_TWICE: i16 = 4;
/// The first version in which the group's leader can be told to skip computing the assignment.
const MAY_SKIP: i16 = 9;
/// The first version with a nullable protocol name, and with the protocol type in the response.
const NULLABLE: i16 = 7;

impl Serve for JoinGroupRequest {
    const WAITS: bool = true;

    async fn serve(self, client: &Client, version: i16) -> JoinGroupResponse {
        let refused = |code: ErrorCode, member: StrBytes| {
            message!(JoinGroupResponse {
                error_code: code.into(),
                generation_id: -1,
                protocol_name: (version < NULLABLE).then(StrBytes::default),
                member_id: member,
            })
        };

        let Ok(group) = group_id::parse(&self.group_id) else {
            return refused(ErrorCode::InvalidGroupId, self.member_id);
        };
        if !client.broker.may_act_as(&self.member_id) {
            return refused(ErrorCode::UnknownMemberId, self.member_id);
        }

        let has_queue =
            |topic: &&str| client.broker.topic_named(topic).is_some_and(|topic| client.broker.has_queue(topic, &group));
        let subscription = self.protocols.first().filter(|_| *self.protocol_type == *"consumer");
        let topics = subscription.and_then(|protocol| subscribed(&protocol.metadata)).unwrap_or_default();
        if let Some(topic) = topics.into_iter().find(has_queue) {
            tracing::info!(%group, topic, "rejected Kafka JoinGroup: group id names a work queue of the topic");
            return refused(ErrorCode::InconsistentGroupProtocol, self.member_id);
        }

        let ms = |ms: i32| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
        let session = ms(self.session_timeout_ms);
        let name = if client.broker.caller().client.is_empty() { "member" } else { &client.broker.caller().client };
        let owner = client.broker.owner_suffix().unwrap_or_default();
        let join = Join {
            group,
            member: self.member_id.to_string(),
            fresh: format!("{}-{}{owner}", self.group_instance_id.as_deref().unwrap_or(name), client.fresh_id()),
            instance: self.group_instance_id.map(StrBytes::into_string),
            client: client.broker.caller().client.clone(),
            host: format!("/{}", client.broker.caller().address.rsplit_once(':').map_or("", |(host, _)| host)),
            session,
            // Version 0 has no rebalance timeout: the session timeout serves as both.
            rebalance: if self.rebalance_timeout_ms < 0 { session } else { ms(self.rebalance_timeout_ms) },
            kind: self.protocol_type.to_string(),
            // Copied, because the metadata lives as long as the member, and a slice would keep the whole request in
            // memory.
            protocols: self
                .protocols
                .iter()
                .map(|protocol| (protocol.name.to_string(), Bytes::copy_from_slice(&protocol.metadata)))
                .collect(),
            is_asked_twice: version >= ASKS_TWICE,
            may_skip: version >= MAY_SKIP,
        };

        let _ = client.broker.enable_kafka_commands().await;
        let joined = match client.broker.groups().join_classic(join).await {
            Ok(Ok(joined)) => joined,
            Ok(Err(Wrong::MemberIdRequired(member))) => return refused(ErrorCode::MemberIdRequired, member.into()),
            other => return refused(group_code(other), self.member_id),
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
            protocol_type: (version >= NULLABLE).then(|| joined.kind.into()),
            protocol_name: Some(joined.protocol.into()),
            leader: joined.leader.into(),
            skip_assignment: joined.skip_assignment && version >= MAY_SKIP,
            member_id: joined.member.into(),
            members: joined.members.into_iter().map(member).collect(),
        })
    }
}

//! Requests about consumer groups, for the connections of the [fixture](super::fixture).

use super::fixture::{ALL, Connection, Partition};
use bytes::{BufMut, Bytes};
use highwater_gateway::kafka::wire::{
    self,
    join_group_request::JoinGroupRequestProtocol,
    leave_group_request::MemberIdentity,
    message,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
    offset_fetch_request::OffsetFetchRequestTopic,
    sync_group_request::SyncGroupRequestAssignment,
};

/// The identity with which a client sends requests to a consumer group.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) group: &'static str,
    pub(super) id: String,
    pub(super) instance: Option<&'static str>,
    pub(super) generation: i32,
}

impl Member {
    /// Returns the identity of a client that has not joined.
    pub(super) fn outside(group: &'static str) -> Self {
        Self { group, id: String::new(), instance: None, generation: -1 }
    }

    pub(super) fn in_generation(&self, generation: i32) -> Self {
        Self { generation, ..self.clone() }
    }

    pub(super) fn after(&self, joined: &wire::JoinGroupResponse) -> Self {
        assert_eq!(joined.error_code, 0);
        Self { id: joined.member_id.to_string(), generation: joined.generation_id, ..self.clone() }
    }

    pub(super) fn join_request(&self, topics: &[&str]) -> wire::JoinGroupRequest {
        message!(wire::JoinGroupRequest {
            group_id: self.group.into(),
            member_id: self.id.as_str().into(),
            group_instance_id: self.instance.map(Into::into),
            session_timeout_ms: 60_000,
            rebalance_timeout_ms: 60_000,
            protocol_type: "consumer".into(),
            protocols: vec![message!(JoinGroupRequestProtocol {
                name: "range".into(),
                metadata: subscription(topics)
            })],
        })
    }
}

/// Encodes a subscription in Kafka's consumer protocol.
pub(super) fn subscription(topics: &[&str]) -> Bytes {
    let mut bytes = vec![0, 0];
    bytes.put_u32(topics.len().try_into().unwrap());
    for topic in topics {
        bytes.put_u16(topic.len().try_into().unwrap());
        bytes.put_slice(topic.as_bytes());
    }
    bytes.put_i32(-1);
    bytes.into()
}

impl Connection {
    /// Joins in one step: a dynamic member uses a version that does not ask for its id first.
    pub(super) async fn join(&mut self, member: &Member, topics: &[&str]) -> wire::JoinGroupResponse {
        self.request(if member.instance.is_some() { 9 } else { 3 }, member.join_request(topics)).await
    }

    /// Joins and syncs as the only member.
    pub(super) async fn join_alone(&mut self, member: Member, topics: &[&str]) -> Member {
        let member = member.after(&self.join(&member, topics).await);
        assert_eq!(self.sync(&member, &[(&member, "all")]).await.0, 0);
        member
    }

    /// Returns the error code and the member's assignment.
    pub(super) async fn sync(&mut self, member: &Member, assignments: &[(&Member, &'static str)]) -> (i16, Bytes) {
        let assignment = |&(member, assignment): &(&Member, &'static str)| {
            message!(SyncGroupRequestAssignment { member_id: member.id.as_str().into(), assignment: assignment.into() })
        };
        let request = message!(wire::SyncGroupRequest {
            group_id: member.group.into(),
            generation_id: member.generation,
            member_id: member.id.as_str().into(),
            group_instance_id: member.instance.map(Into::into),
            assignments: assignments.iter().map(assignment).collect(),
        });
        let response = self.request(5, request).await;
        (response.error_code, response.assignment)
    }

    pub(super) async fn heartbeat(&mut self, member: &Member) -> i16 {
        let request = message!(wire::HeartbeatRequest {
            group_id: member.group.into(),
            generation_id: member.generation,
            member_id: member.id.as_str().into(),
            group_instance_id: member.instance.map(Into::into),
        });
        self.request(4, request).await.error_code
    }

    /// Returns the request's error code, followed by that of each member.
    pub(super) async fn leave(&mut self, members: &[&Member]) -> Vec<i16> {
        let identity = |member: &&Member| {
            message!(MemberIdentity {
                member_id: member.id.as_str().into(),
                group_instance_id: member.instance.map(Into::into)
            })
        };
        let group_id = members[0].group.into();
        let request = message!(wire::LeaveGroupRequest { group_id, members: members.iter().map(identity).collect() });
        let response = self.request(5, request).await;
        [response.error_code].into_iter().chain(response.members.iter().map(|member| member.error_code)).collect()
    }

    pub(super) fn commit_request(
        &self,
        version: i16,
        member: &Member,
        offsets: &[(Partition, i64)],
    ) -> wire::OffsetCommitRequest {
        let partition = |&((_, partition_index), committed_offset): &(Partition, i64)| {
            message!(OffsetCommitRequestPartition { partition_index, committed_offset })
        };
        let mut topics = Vec::new();
        for offsets in offsets.chunk_by(|a, b| a.0.0 == b.0.0) {
            let (name, topic_id) = self.topic_fields(offsets[0].0.0, version >= 10);
            let partitions = offsets.iter().map(partition).collect();
            topics.push(message!(OffsetCommitRequestTopic { name, topic_id, partitions }));
        }
        message!(wire::OffsetCommitRequest {
            group_id: member.group.into(),
            generation_id_or_member_epoch: member.generation,
            member_id: member.id.as_str().into(),
            group_instance_id: member.instance.map(Into::into),
            topics,
        })
    }

    pub(super) async fn send_commit(&mut self, version: i16, request: wire::OffsetCommitRequest) -> Vec<i16> {
        let response = self.request(version, request).await;
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code).collect()
    }

    pub(super) async fn commit(&mut self, member: &Member, offsets: &[(Partition, i64)]) -> Vec<i16> {
        let request = self.commit_request(9, member, offsets);
        self.send_commit(9, request).await
    }

    /// Commits offsets for [`ALL`] partitions.
    pub(super) async fn commit_all(&mut self, member: &Member, offsets: [i64; 4]) -> Vec<i16> {
        self.commit(member, &ALL.into_iter().zip(offsets).collect::<Vec<_>>()).await
    }

    /// Returns the committed offsets of [`ALL`] partitions.
    pub(super) async fn committed(&mut self, group: &str) -> Vec<i64> {
        let topic = |name: &str| message!(OffsetFetchRequestTopic { name: name.into(), partition_indexes: vec![0, 1] });
        let topics = Some(vec![topic("orders"), topic("refunds")]);
        let response = self.request(7, message!(wire::OffsetFetchRequest { group_id: group.into(), topics })).await;
        assert_eq!(response.error_code, 0);
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.committed_offset).collect()
    }

    /// Returns the request's error code, followed by that of each partition.
    pub(super) async fn delete_offsets(&mut self, group: &str, partitions: &[Partition]) -> Vec<i16> {
        let partition = |&(_, partition_index): &Partition| message!(OffsetDeleteRequestPartition { partition_index });
        let topic = |partitions: &[Partition]| {
            message!(OffsetDeleteRequestTopic {
                name: partitions[0].0.into(),
                partitions: partitions.iter().map(partition).collect()
            })
        };
        let topics = partitions.chunk_by(|a, b| a.0 == b.0).map(topic).collect();
        let response = self.request(0, message!(wire::OffsetDeleteRequest { group_id: group.into(), topics })).await;
        let codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
        [response.error_code].into_iter().chain(codes).collect()
    }

    pub(super) async fn delete_groups(&mut self, groups: &[&str]) -> Vec<i16> {
        let groups_names = groups.iter().map(|group| (*group).into()).collect();
        let response = self.request(2, message!(wire::DeleteGroupsRequest { groups_names })).await;
        response.results.iter().map(|result| result.error_code).collect()
    }

    pub(super) async fn describe_group(&mut self, group: &str) -> wire::describe_groups_response::DescribedGroup {
        self.request(6, message!(wire::DescribeGroupsRequest { groups: vec![group.into()] })).await.groups.remove(0)
    }

    /// Lists the groups in one of `states` and of one of `types` as `ID STATE PROTOCOL_TYPE TYPE`, sorted.
    pub(super) async fn list_groups(&mut self, states: &[&str], types: &[&str]) -> Vec<String> {
        let [states_filter, types_filter]: [Vec<wire::StrBytes>; 2] =
            [states, types].map(|names| names.iter().map(|name| (*name).into()).collect());
        let response = self.request(5, message!(wire::ListGroupsRequest { states_filter, types_filter })).await;
        assert_eq!(response.error_code, 0);
        let groups = response.groups.iter();
        let mut groups: Vec<_> = groups
            .map(|it| format!("{} {} {} {}", it.group_id, it.group_state, it.protocol_type, it.group_type))
            .collect();
        groups.sort();
        groups
    }
}

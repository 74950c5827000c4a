//! Tests of consumer groups' members and offset commits, with a real coordinator.

use super::{Client, World, local, settle, world};
use crate::{
    api,
    auth::Caller,
    gateway::{
        kafka::wire::{
            self,
            join_group_request::JoinGroupRequestProtocol,
            message,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
            offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
            sync_group_request::SyncGroupRequestAssignment,
        },
        tests::{host, set_role},
    },
    limits,
    replica::{Leaders, ReplicaIdentity},
    types::{Generation, GroupName, MemberId},
};
use bytes::Bytes;
use highwater_raft::{GroupId, ReplicaId};
use std::{rc::Rc, time::Duration};

const BILLING: GroupName = GroupName::from_static("billing");
/// A subscription to the topics `other` and `orders`, encoded in Kafka's consumer protocol.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x02\0\x05other\0\x06orders\xff\xff\xff\xff";

/// Creates the test node with a group coordinator, which is the last of its `replica_handles`.
async fn with_coordinator() -> World {
    let mut world = world().await;
    let on_failed = Rc::new(|why: String| assert!(std::thread::panicking(), "the coordinator failed: {why}"));
    let identity = ReplicaIdentity { group: GroupId(1), replica: ReplicaId(1), leaders: Leaders::default(), on_failed };
    let coordinator = world.gateway.0.broker.groups().host(&world.gateway.0.env, identity);
    host(&coordinator).await;
    world.replica_handles.push(coordinator);
    world
}

/// Makes the coordinator step down, which drops all state that is not in its log, and lead again in `term`.
async fn elect(world: &World, term: u64) {
    for (term, leading) in [(term - 1, false), (term, true)] {
        settle().await;
        set_role(world.replica_handles.last().unwrap(), term, leading);
    }
    settle().await;
}

async fn state(world: &World) -> Option<&'static str> {
    world.gateway.0.broker.groups().describe_classic(BILLING).await.unwrap().map(|group| group.state)
}

async fn committed(world: &World) -> Vec<(u32, u64)> {
    let committed = world.gateway.0.broker.groups().committed(BILLING).await.unwrap();
    committed.iter().map(|one| (one.at.partition, one.offset)).collect()
}

impl Client {
    async fn join(&mut self, member: &str, metadata: &'static [u8]) -> wire::JoinGroupResponse {
        let protocol =
            message!(JoinGroupRequestProtocol { name: "range".into(), metadata: Bytes::from_static(metadata) });
        let request = message!(wire::JoinGroupRequest {
            group_id: "billing".into(),
            member_id: member.into(),
            session_timeout_ms: 60_000,
            rebalance_timeout_ms: 60_000,
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
        });
        self.ask(3, request).await
    }

    /// Joins and syncs as the only member of generation 1, and returns the member id.
    async fn become_member(&mut self) -> String {
        let member_id = self.join("", SUBSCRIPTION).await.member_id;
        let id = member_id.to_string();
        let assignments =
            vec![message!(SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: "all".into() })];
        let sync =
            message!(wire::SyncGroupRequest { group_id: "billing".into(), generation_id: 1, member_id, assignments });
        assert_eq!(self.ask(2, sync).await.error_code, 0);
        id
    }

    /// Deletes the committed offsets of partition 0 and of a partition that does not exist, and returns the two error
    /// codes.
    async fn delete_offsets(&mut self) -> Vec<i16> {
        let partitions =
            [0, 9].map(|partition_index| message!(OffsetDeleteRequestPartition { partition_index })).into();
        let topics = vec![message!(OffsetDeleteRequestTopic { name: "orders".into(), partitions })];
        let answer = self.ask(0, message!(wire::OffsetDeleteRequest { group_id: "billing".into(), topics })).await;
        answer.topics[0].partitions.iter().map(|one| one.error_code).collect()
    }

    /// Commits offsets of partitions 0 and 1, as a non-member if `member` is empty, and returns the two error codes.
    async fn commit(&mut self, member: &str, offsets: [i64; 2]) -> Vec<i16> {
        let partition = |(partition_index, committed_offset): (i32, i64)| {
            message!(OffsetCommitRequestPartition { partition_index, committed_offset })
        };
        let partitions = (0..).zip(offsets).map(partition).collect();
        let request = message!(wire::OffsetCommitRequest {
            group_id: "billing".into(),
            member_id: member.into(),
            generation_id_or_member_epoch: if member.is_empty() { -1 } else { 1 },
            topics: vec![message!(OffsetCommitRequestTopic { name: "orders".into(), partitions })],
        });
        self.ask(7, request).await.topics[0].partitions.iter().map(|one| one.error_code).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_negative_offset_deletes_the_committed_one() {
    local(async {
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        let member = client.become_member().await;
        assert_eq!(client.commit(&member, [-1, -1]).await, [0, 0], "before any offset");
        assert_eq!(client.commit(&member, [5, 6]).await, [0, 0]);
        assert_eq!(client.commit("", [-1, -1]).await, [25, 25], "commit by a non-member");
        assert_eq!(committed(&world).await, [(0, 5), (1, 6)]);
        assert_eq!(client.commit(&member, [-2, 7]).await, [0, 0]);
        assert_eq!(committed(&world).await, [(1, 7)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_look_up_of_offsets_does_not_say_that_there_are_none() {
    local(async {
        use wire::offset_fetch_request::OffsetFetchRequestTopic;
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        assert_eq!(client.commit("", [5, 6]).await, [0, 0]);

        let mut fetch = async |version| {
            let topic = message!(OffsetFetchRequestTopic { name: "orders".into(), partition_indexes: vec![0] });
            let request = message!(wire::OffsetFetchRequest { group_id: "billing".into(), topics: Some(vec![topic]) });
            let answer = client.ask(version, request).await;
            let partition = &answer.topics[0].partitions[0];
            (answer.error_code, partition.error_code, partition.committed_offset)
        };

        assert_eq!(fetch(5).await, (0, 0, 5));
        set_role(world.replica_handles.last().unwrap(), 2, false);
        settle().await;
        assert_eq!([fetch(1).await, fetch(5).await], [(0, 16, -1), (16, 16, -1)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_work_queue_is_no_group_for_its_topic() {
    local(async {
        let world = with_coordinator().await;
        let settings = vec![("queue.billing".to_owned(), Some("attempts=3".to_owned()))];
        let alter = api::AlterTopic { name: "orders".parse().unwrap(), settings, partitions: 0 };
        world.gateway.0.broker.clone().ask(alter.into()).await.unwrap();

        let mut client = Client::new(&world);
        assert_eq!(client.join("", SUBSCRIPTION).await.error_code, 23);
        assert_eq!(client.commit("", [5, -1]).await, [24, 24]);
        assert!(world.gateway.0.broker.groups().overview().await.is_empty());

        let joined = client.join("", b"\0\0\0\0\0\x01\0\x05other").await;
        assert_eq!(joined.error_code, 0, "another topic");
        assert_eq!(client.join(&joined.member_id, b"\0\0\x7f\xff\xff\xff\0").await.error_code, 0, "opaque metadata");
    })
    .await;
}

fn caller(certificate: Option<&str>) -> Caller {
    Caller { certificate: certificate.map(str::to_owned), manages: false, ..Caller::in_process() }
}

#[tokio::test(start_paused = true)]
async fn a_kafka_member_belongs_to_its_certificate() {
    local(async {
        let world = with_coordinator().await;
        let connect = |certificate: Option<&str>| Client::for_caller(world.gateway.clone(), caller(certificate));
        let member = connect(Some("shop")).become_member().await;
        let id = member.as_str();
        let leave = || message!(wire::LeaveGroupRequest { group_id: "billing".into(), member_id: id.into() });

        for certificate in [Some("other"), None] {
            let mut other = connect(certificate);
            assert_eq!(other.join(id, SUBSCRIPTION).await.error_code, 25);
            assert_eq!(other.commit(id, [1, 1]).await, [25, 25]);
            assert_eq!(other.ask(1, leave()).await.error_code, 30);
        }

        let mut again = connect(Some("shop"));
        assert_eq!(again.commit(id, [1, 1]).await, [0, 0]);
        assert_eq!(again.ask(1, leave()).await.error_code, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_generation_survives_its_coordinator_until_its_sessions_end() {
    local(async {
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        let member = client.become_member().await;
        let describe = || world.gateway.0.broker.groups().describe_classic(BILLING);
        let before = describe().await;

        elect(&world, 3).await;
        assert_eq!(client.commit(&member, [5, 6]).await, [0, 0]);
        assert_eq!(client.commit("", [1, 1]).await, [25, 25], "commit by a non-member");
        assert_eq!(describe().await, before);

        tokio::time::sleep(Duration::from_secs(50)).await;
        elect(&world, 5).await;
        tokio::time::sleep(Duration::from_secs(59)).await;
        assert_eq!(state(&world).await, Some("Stable"), "the session timeout should restart at the new leader");

        tokio::time::sleep(Duration::from_secs(2)).await;
        elect(&world, 7).await;
        assert_eq!(state(&world).await, Some("Empty"));
        assert_eq!(client.commit(&member, [7, 8]).await, [25, 25]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_group_without_offsets_outlives_its_last_member() {
    local(async {
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        let member_id = client.become_member().await.into();
        client.ask(1, message!(wire::LeaveGroupRequest { group_id: "billing".into(), member_id })).await;
        assert_eq!(state(&world).await, Some("Empty"));
        let delete = message!(wire::DeleteGroupsRequest { groups_names: vec!["billing".into()] });
        assert_eq!(client.ask(1, delete).await.results[0].error_code, 0);
        elect(&world, 3).await;
        assert_eq!(state(&world).await, None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn groups_write_nothing_that_an_older_node_cannot_read() {
    local(async {
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        world.second_node(0).await;
        let member = client.become_member().await;
        assert_eq!(client.commit(&member, [5, -1]).await, [0, 35]);
        elect(&world, 3).await;
        assert_eq!(state(&world).await, Some("Empty"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn offsets_are_deleted_while_a_node_is_not_heard() {
    local(async {
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        world.second_node(limits::FEATURE_LEVEL).await;
        assert_eq!(client.commit("", [5, 6]).await, [0, 0]);
        world.second_node(0).await;
        assert_eq!(client.commit("", [5, -1]).await, [0, 0]);
        assert_eq!(client.delete_offsets().await, [0, 3]);
        assert_eq!(committed(&world).await, []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn offsets_are_deleted_for_topics_that_no_member_reads() {
    local(async {
        let world = with_coordinator().await;
        let mut client = Client::new(&world);
        let member = client.become_member().await;
        client.commit(&member, [5, 6]).await;
        assert_eq!(client.delete_offsets().await[0], 86);
        client.join(&member, b"opaque").await;
        assert_eq!(client.delete_offsets().await[0], 86, "an opaque subscription may include any topic");
        client.join(&member, b"\0\0\0\0\0\x01\0\x05other").await;
        assert_eq!(client.delete_offsets().await, [0, 3]);
        assert_eq!(committed(&world).await, [(1, 6)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_native_member_belongs_to_its_certificate() {
    local(async {
        let world = with_coordinator().await;
        let broker = |certificate| world.gateway.0.broker.for_caller(caller(certificate));
        let id = || "one".parse::<MemberId>().unwrap();
        let generation = Generation::default();
        let member = Some(id());
        let kind = api::GroupKind::Offset;
        let requests: [api::Message; 5] = [
            api::Join { group: BILLING, member, topics: vec![], session_ms: 60_000, kind, start: None }.into(),
            api::Heartbeat { group: BILLING, member: id(), generation, owned: vec![], wait_ms: 0 }.into(),
            api::Start { group: BILLING, member: id(), generation, offsets: vec![] }.into(),
            api::Commit { group: BILLING, member: Some(id()), generation, n: 0, offsets: vec![] }.into(),
            api::Leave { group: BILLING, member: id() }.into(),
        ];

        let clients = [Some("shop"), Some("other"), None];
        // The id is free again when its member has left.
        for owner in clients {
            // A second join keeps the owner.
            for request in [0, 1, 0] {
                broker(owner).ask(requests[request].clone()).await.unwrap();
            }
            for request in &requests {
                for other in clients.into_iter().filter(|other| *other != owner) {
                    assert_eq!(broker(other).ask(request.clone()).await.unwrap_err().code, api::Code::Denied);
                }
                broker(owner).ask(request.clone()).await.unwrap();
            }
        }
    })
    .await;
}

//! Tests of consumer groups' members and offset commits, with a real coordinator.

use super::{KafkaClient, TestNode, run_local, run_pending_tasks, test_node};
use crate::gateway::{certificates, listener, set_role, start_replica};
use bytes::Bytes;
use highwater_broker::{
    config::{self, Listener, ListenerKind},
    replica::{Leaders, ReplicaIdentity},
    runtime::{Arbiters, Env},
    security::auth::Caller,
};
use highwater_gateway::kafka::wire::{
    self,
    join_group_request::JoinGroupRequestProtocol,
    message,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
    sync_group_request::SyncGroupRequestAssignment,
};
use highwater_protocol::{
    api, limits, tls,
    types::{Generation, GroupName, MemberId},
};
use highwater_raft::{GroupId, ReplicaId};
use std::{rc::Rc, sync::Arc, time::Duration};

const BILLING: GroupName = GroupName::from_static("billing");
/// A subscription to the topics `other` and `orders`, encoded in Kafka's consumer protocol.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x02\0\x05other\0\x06orders\xff\xff\xff\xff";

/// Creates the test node with a group coordinator, which is the last of its `replica_handles`.
async fn node_with_coordinator() -> TestNode {
    add_coordinator(test_node().await).await
}

async fn add_coordinator(mut node: TestNode) -> TestNode {
    let on_failed = Rc::new(|reason: String| assert!(std::thread::panicking(), "the coordinator failed: {reason}"));
    let identity = ReplicaIdentity { group: GroupId(1), replica: ReplicaId(1), leaders: Leaders::default(), on_failed };
    let coordinator = node.gateway.broker().groups.start_replica(node.gateway.env(), identity);
    start_replica(&coordinator).await;
    node.replica_handles.push(coordinator);
    node
}

/// Makes the coordinator step down, which drops all state that is not in its log, and lead again in `term`.
async fn reelect_coordinator(node: &TestNode, term: u64) {
    for (term, leading) in [(term - 1, false), (term, true)] {
        run_pending_tasks().await;
        set_role(node.replica_handles.last().unwrap(), term, leading);
    }
    run_pending_tasks().await;
}

async fn group_state(node: &TestNode) -> Option<&'static str> {
    node.gateway.broker().groups().describe_classic(BILLING).await.unwrap().map(|group| group.state)
}

async fn committed_offsets(node: &TestNode) -> Vec<(u32, u64)> {
    let committed = node.gateway.broker().groups().fetch_offsets(BILLING).await.unwrap().committed;
    committed.iter().map(|entry| (entry.partition.partition, entry.offset)).collect()
}

impl KafkaClient {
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
        self.request(3, request).await
    }

    /// Joins and syncs as the only member of generation 1, and returns the member id.
    async fn become_member(&mut self) -> String {
        let member_id = self.join("", SUBSCRIPTION).await.member_id;
        let id = member_id.to_string();
        let assignments =
            vec![message!(SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: "all".into() })];
        let sync =
            message!(wire::SyncGroupRequest { group_id: "billing".into(), generation_id: 1, member_id, assignments });
        assert_eq!(self.request(2, sync).await.error_code, 0);
        id
    }

    /// Deletes the committed offsets of partition 0 and of a partition that does not exist, and returns the two error
    /// codes.
    async fn delete_offsets(&mut self) -> Vec<i16> {
        let partitions =
            [0, 9].map(|partition_index| message!(OffsetDeleteRequestPartition { partition_index })).into();
        let topics = vec![message!(OffsetDeleteRequestTopic { name: "orders".into(), partitions })];
        let response =
            self.request(0, message!(wire::OffsetDeleteRequest { group_id: "billing".into(), topics })).await;
        response.topics[0].partitions.iter().map(|entry| entry.error_code).collect()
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
        self.request(7, request).await.topics[0].partitions.iter().map(|entry| entry.error_code).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn committing_negative_offset_deletes_committed_offset() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        let member = client.become_member().await;
        assert_eq!(client.commit(&member, [-1, -1]).await, [0, 0], "before any offset");
        assert_eq!(client.commit(&member, [5, 6]).await, [0, 0]);
        assert_eq!(client.commit("", [-1, -1]).await, [25, 25], "commit by a non-member");
        assert_eq!(committed_offsets(&node).await, [(0, 5), (1, 6)]);
        assert_eq!(client.commit(&member, [-2, 7]).await, [0, 0]);
        assert_eq!(committed_offsets(&node).await, [(1, 7)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_offset_fetch_sets_error_code_on_each_partition() {
    run_local(async {
        use wire::offset_fetch_request::OffsetFetchRequestTopic;
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        assert_eq!(client.commit("", [5, 6]).await, [0, 0]);

        let mut fetch = async |version| {
            let topic = message!(OffsetFetchRequestTopic { name: "orders".into(), partition_indexes: vec![0] });
            let request = message!(wire::OffsetFetchRequest { group_id: "billing".into(), topics: Some(vec![topic]) });
            let response = client.request(version, request).await;
            let partition = &response.topics[0].partitions[0];
            (response.error_code, partition.error_code, partition.committed_offset)
        };

        assert_eq!(fetch(5).await, (0, 0, 5));
        set_role(node.replica_handles.last().unwrap(), 2, false);
        run_pending_tasks().await;
        assert_eq!([fetch(1).await, fetch(5).await], [(0, 16, -1), (16, 16, -1)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_group_cannot_consume_a_topic_that_has_a_work_queue_of_the_same_name() {
    run_local(async {
        let node = node_with_coordinator().await;
        let settings = vec![("queue.billing".to_owned(), Some("attempts=3".to_owned()))];
        let alter = api::AlterTopic { name: "orders".parse().unwrap(), settings, partitions: 0 };
        node.gateway.broker().clone().handle_request(alter.into()).await.unwrap();

        let mut client = KafkaClient::new(&node);
        assert_eq!(client.join("", SUBSCRIPTION).await.error_code, 23);
        assert_eq!(client.commit("", [5, -1]).await, [24, 24]);
        assert!(node.gateway.broker().groups().list_classic().await.is_empty());

        let joined = client.join("", b"\0\0\0\0\0\x01\0\x05other").await;
        assert_eq!(joined.error_code, 0, "another topic");
        assert_eq!(client.join(&joined.member_id, b"\0\0\x7f\xff\xff\xff\0").await.error_code, 0, "opaque metadata");
    })
    .await;
}

fn caller(certificate: Option<&str>) -> Caller {
    Caller { certificate: certificate.map(str::to_owned), can_manage: false, ..Caller::in_process() }
}

#[tokio::test(start_paused = true)]
async fn kafka_group_member_id_is_usable_only_with_the_client_certificate_it_joined_with() {
    run_local(async {
        let node = node_with_coordinator().await;
        let connect = |certificate: Option<&str>| KafkaClient::for_caller(node.gateway.clone(), caller(certificate));
        let member = connect(Some("shop")).become_member().await;
        let id = member.as_str();
        let leave = || message!(wire::LeaveGroupRequest { group_id: "billing".into(), member_id: id.into() });

        for certificate in [Some("other"), None] {
            let mut other = connect(certificate);
            assert_eq!(other.join(id, SUBSCRIPTION).await.error_code, 25);
            assert_eq!(other.commit(id, [1, 1]).await, [25, 25]);
            assert_eq!(other.request(1, leave()).await.error_code, 30);
        }

        let mut again = connect(Some("shop"));
        assert_eq!(again.commit(id, [1, 1]).await, [0, 0]);
        assert_eq!(again.request(1, leave()).await.error_code, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_group_members_survive_coordinator_failover_until_their_sessions_expire() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        let member = client.become_member().await;
        let describe = || node.gateway.broker().groups().describe_classic(BILLING);
        let before = describe().await;

        reelect_coordinator(&node, 3).await;
        assert_eq!(client.commit(&member, [5, 6]).await, [0, 0]);
        assert_eq!(client.commit("", [1, 1]).await, [25, 25], "commit by a non-member");
        assert_eq!(describe().await, before);

        tokio::time::sleep(Duration::from_secs(50)).await;
        reelect_coordinator(&node, 5).await;
        tokio::time::sleep(Duration::from_secs(59)).await;
        assert_eq!(group_state(&node).await, Some("Stable"), "the session timeout should restart at the new leader");

        tokio::time::sleep(Duration::from_secs(2)).await;
        reelect_coordinator(&node, 7).await;
        assert_eq!(group_state(&node).await, Some("Empty"));
        assert_eq!(client.commit(&member, [7, 8]).await, [25, 25]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_group_without_committed_offsets_still_exists_after_last_member_leaves() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        let member_id = client.become_member().await.into();
        client.request(1, message!(wire::LeaveGroupRequest { group_id: "billing".into(), member_id })).await;
        assert_eq!(group_state(&node).await, Some("Empty"));
        let delete = message!(wire::DeleteGroupsRequest { groups_names: vec!["billing".into()] });
        assert_eq!(client.request(1, delete).await.results[0].error_code, 0);
        reelect_coordinator(&node, 3).await;
        assert_eq!(group_state(&node).await, None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn group_coordinator_writes_no_raft_entries_that_node_on_older_version_cannot_read() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        node.register_second_node(0).await;
        let member = client.become_member().await;
        assert_eq!(client.commit(&member, [5, -1]).await, [0, 35]);
        reelect_coordinator(&node, 3).await;
        assert_eq!(group_state(&node).await, Some("Empty"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn offset_deletion_stays_enabled_after_a_node_is_downgraded() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        node.register_second_node(limits::FEATURE_LEVEL).await;
        assert_eq!(client.commit("", [5, 6]).await, [0, 0]);
        node.register_second_node(0).await;
        assert_eq!(client.commit("", [5, -1]).await, [0, 0]);
        assert_eq!(client.delete_offsets().await, [0, 3]);
        assert_eq!(committed_offsets(&node).await, []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn committed_offsets_can_be_deleted_only_for_topics_the_group_is_not_subscribed_to() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        let member = client.become_member().await;
        client.commit(&member, [5, 6]).await;
        assert_eq!(client.delete_offsets().await[0], 86);
        client.join(&member, b"opaque").await;
        assert_eq!(client.delete_offsets().await[0], 86, "an opaque subscription may include any topic");
        client.join(&member, b"\0\0\0\0\0\x01\0\x05other").await;
        assert_eq!(client.delete_offsets().await, [0, 3]);
        assert_eq!(committed_offsets(&node).await, [(1, 6)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn native_protocol_group_member_id_is_usable_only_with_the_certificate_it_joined_with() {
    run_local(async {
        let node = node_with_coordinator().await;
        let broker = |certificate| node.gateway.broker().for_caller(caller(certificate));
        let id = || "one".parse::<MemberId>().unwrap();
        let generation = Generation::default();
        let member = Some(id());
        let kind = api::GroupKind::Offset;
        let requests: [api::Message; 5] = [
            api::Join { group: BILLING, member, topics: vec![], session_timeout_ms: 60_000, kind, start: None }.into(),
            api::Heartbeat { group: BILLING, member: id(), generation, owned: vec![], wait_ms: 0 }.into(),
            api::Start { group: BILLING, member: id(), generation, offsets: vec![] }.into(),
            api::Commit { group: BILLING, member: Some(id()), generation, sequence: 0, offsets: vec![] }.into(),
            api::Leave { group: BILLING, member: id() }.into(),
        ];

        let clients = [Some("shop"), Some("other"), None];
        // The id is free again when its member has left.
        for owner in clients {
            // A second join keeps the owner.
            for request in [0, 1, 0] {
                broker(owner).handle_request(requests[request].clone()).await.unwrap();
            }
            for request in &requests {
                for other in clients.into_iter().filter(|other| *other != owner) {
                    assert_eq!(
                        broker(other).handle_request(request.clone()).await.unwrap_err().code,
                        api::Code::Denied
                    );
                }
                broker(owner).handle_request(request.clone()).await.unwrap();
            }
        }
    })
    .await;
}

#[tokio::test]
async fn kafka_listener_applies_its_manage_setting_and_the_name_in_each_clients_certificate() {
    run_local(async {
        let node = add_coordinator(TestNode::new(Env::real(), config::Pools::default()).await).await;
        // A TCP listener serves its connections on arbiter threads.
        let arbiters = Arbiters::spawn("test", 1).unwrap();
        let (pools, broker) = (node.gateway.pools().clone(), node.gateway.broker().clone());
        let gateway = super::Gateway::new(Env::real(), arbiters.clone(), node.phases.clone(), pools, broker);
        let authority = tls::Authority::create("test", 100, Env::real().now_ms()).unwrap();
        let connect = async |name: &str, manage: bool| {
            let listener =
                Listener { client_certificates: true, manage, ..listener(ListenerKind::Kafka, [127, 0, 0, 1]) };
            let address = gateway.listen_kafka(&listener, 0, &certificates(&authority)).await.unwrap();
            let identity = authority.issue_client(name, 5).unwrap().identity().unwrap();
            let config = tls::client_config(&authority.roots().unwrap(), Some(&identity)).unwrap();
            let socket = tokio::net::TcpStream::connect(address).await.unwrap();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            let mut secured = connector.connect("localhost".try_into().unwrap(), socket).await.unwrap();

            let (stream, mut relayed) = tokio::io::duplex(1 << 16);
            tokio::task::spawn_local(async move { tokio::io::copy_bidirectional(&mut secured, &mut relayed).await });
            KafkaClient { stream, last_correlation_id: 0 }
        };

        let member = connect("shop", false).await.become_member().await;
        for (name, manage, commit_code, alter_code) in [("other", true, 25, 0), ("shop", false, 0, 31)] {
            let mut client = connect(name, manage).await;
            assert_eq!(client.commit(&member, [1, 1]).await, [commit_code; 2], "{name}");
            assert_eq!(client.alter_config("segment.ms", 0, "1000").await, alter_code, "{name}");
        }
        arbiters.stop();
    })
    .await;
}

/// An empty list would tell tools that there are no groups.
#[tokio::test(start_paused = true)]
async fn kafka_list_groups_fails_while_a_coordinator_has_no_leader() {
    run_local(async {
        let node = node_with_coordinator().await;
        let mut client = KafkaClient::new(&node);
        assert_eq!(client.commit("", [5, 6]).await, [0, 0]);
        set_role(node.replica_handles.last().unwrap(), 2, false);
        run_pending_tasks().await;
        assert_eq!(client.request(4, wire::ListGroupsRequest::default()).await.error_code, 14);

        let ((), listed) =
            tokio::join!(reelect_coordinator(&node, 4), client.request(4, wire::ListGroupsRequest::default()));
        assert_eq!((listed.error_code, listed.groups.len()), (0, 1), "the request should wait for the election");
    })
    .await;
}

//! Members and commits, with a real coordinator.

use super::{Client, World, local, world};
use crate::{
    api,
    auth::Caller,
    gateway::{
        kafka::wire::{
            self,
            join_group_request::JoinGroupRequestProtocol,
            message,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        },
        tests::host,
    },
    replica::{Identity, Leaders},
    types::GroupName,
};
use bytes::Bytes;
use highwater_raft::{GroupId, ReplicaId};
use std::rc::Rc;

const BILLING: GroupName = GroupName::from_static("billing");
/// A consumer's subscription to two topics.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x02\0\x05other\0\x06orders\xff\xff\xff\xff";

async fn with_coordinator() -> World {
    let world = world().await;
    let on_failed = Rc::new(|why: String| assert!(std::thread::panicking(), "the coordinator failed: {why}"));
    let identity = Identity { group: GroupId(1), replica: ReplicaId(1), leaders: Leaders::default(), on_failed };
    host(&world.gateway.0.broker.groups().host(&world.gateway.0.env, identity)).await;
    world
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

    /// Becomes the only member of generation 1, and returns its id.
    async fn become_member(&mut self) -> String {
        let member_id = self.join("", SUBSCRIPTION).await.member_id;
        let id = member_id.to_string();
        let sync = message!(wire::SyncGroupRequest { group_id: "billing".into(), generation_id: 1, member_id });
        assert_eq!(self.ask(2, sync).await.error_code, 0);
        id
    }

    /// Commits offsets of partitions 0 and 1, from outside if `member` is empty, and returns the codes.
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
        assert_eq!(client.commit("", [-1, -1]).await, [25, 25], "from outside");
        assert_eq!(committed(&world).await, [(0, 5), (1, 6)]);
        assert_eq!(client.commit(&member, [-2, 7]).await, [0, 0]);
        assert_eq!(committed(&world).await, [(1, 7)]);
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

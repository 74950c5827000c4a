//! Tests of the names, values and limits that administrative requests accept, and of requests with many items.

use super::{KafkaClient, TestNode, run_local, run_pending_tasks, test_node};
use crate::gateway::start_replica;
use highwater_broker::{
    controller::machine::{AlterTopic, Command},
    replica::{Leaders, ReplicaIdentity},
};
use highwater_gateway::kafka::wire::{
    self,
    create_partitions_request::CreatePartitionsTopic,
    create_topics_request::{CreatableTopic, CreatableTopicConfig},
    describe_configs_request::DescribeConfigsResource,
    message,
    metadata_request::MetadataRequestTopic,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
};
use highwater_protocol::{
    api::{self, Code},
    limits,
    types::NodeId,
};
use highwater_raft::{GroupId, ReplicaId};
use std::{rc::Rc, time::Duration};
use tokio::time::Instant;

const INVALID_CONFIG: i16 = 40;
const POLICY_VIOLATION: i16 = 44;

fn new_topic(name: &str, num_partitions: i32) -> CreatableTopic {
    message!(CreatableTopic { name: name.into(), num_partitions, replication_factor: 1 })
}

async fn create(client: &mut KafkaClient, topic: CreatableTopic, validate_only: bool) -> i16 {
    let request = message!(wire::CreateTopicsRequest { topics: vec![topic], validate_only });
    client.request(7, request).await.topics[0].error_code
}

async fn described_value(client: &mut KafkaClient, name: &str) -> String {
    let resources = vec![message!(DescribeConfigsResource { resource_type: 2, resource_name: "orders".into() })];
    let response = client.request(4, message!(wire::DescribeConfigsRequest { resources })).await;
    let config = response.results[0].configs.iter().find(|config| *config.name == *name).unwrap();
    config.value.as_deref().unwrap().to_owned()
}

/// Sends a native request, and returns the class of its error.
async fn native_error(node: &TestNode, request: impl Into<api::Message>) -> Option<Code> {
    node.gateway.broker().clone().handle_request(request.into()).await.err().map(|error| error.code)
}

fn alter_orders(name: &str, value: Option<&str>) -> api::AlterTopic {
    let settings = vec![(name.into(), value.map(str::to_owned))];
    api::AlterTopic { name: "orders".parse().unwrap(), settings, partitions: 0 }
}

#[tokio::test(start_paused = true)]
async fn config_that_would_be_ignored_with_harm_is_rejected_through_both_protocols() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);

        for (name, value) in [
            ("cleanup.policy", "compress"),
            ("remote.storage.enable", "true"),
            ("min.insync.replicas", "2"),
            ("message.timestamp.before.max.ms", "soon"),
        ] {
            let configs = vec![message!(CreatableTopicConfig { name: name.into(), value: Some(value.into()) })];
            for validate_only in [true, false] {
                let mut topic = new_topic("new", 1);
                topic.configs = configs.clone();
                assert_eq!(create(&mut client, topic, validate_only).await, INVALID_CONFIG, "{name}");
            }
            assert_eq!(client.alter_config(name, 0, value).await, INVALID_CONFIG, "{name}");

            let stored = format!("kafka.{name}");
            assert_eq!(native_error(&node, alter_orders(&stored, Some(value))).await, Some(Code::BadSetting), "{name}");
            let settings = vec![(stored, value.to_owned())];
            let name = "new".parse().unwrap();
            let create = api::CreateTopic { name, id: None, partitions: 1, replication_factor: 0, settings };
            assert_eq!(native_error(&node, create).await, Some(Code::BadSetting), "{value}");
        }

        let ignored = alter_orders("kafka.cleanup.policy", Some("compact"));
        assert_eq!(native_error(&node, ignored).await, Some(Code::BadSetting), "compaction reads only cleanup.policy");
        let shadow = alter_orders("kafka.retention.ms", Some("-1"));
        assert_eq!(native_error(&node, shadow).await, Some(Code::BadSetting), "retention reads only retention.ms");
        assert_eq!(native_error(&node, alter_orders("kafka.segment.ms", Some("1000"))).await, None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn topic_with_a_harmful_config_from_an_earlier_release_stays_usable_and_describes_the_value_that_holds() {
    run_local(async {
        let node = test_node().await;
        let stored = [("kafka.cleanup.policy", "compact"), ("kafka.min.insync.replicas", "3"), ("kafka.other", "x")];
        let settings = stored.map(|(name, value)| (name.to_owned(), Some(value.to_owned()))).into();
        let alter = AlterTopic { name: "orders".parse().unwrap(), settings, partitions: 0, avoid: Default::default() };
        node.controller.execute(Command::AlterTopic(alter), Duration::from_secs(1)).await.unwrap();

        let mut client = KafkaClient::new(&node);
        assert_eq!(described_value(&mut client, "cleanup.policy").await, "delete");
        assert_eq!(described_value(&mut client, "min.insync.replicas").await, "1");
        assert_eq!(client.alter_config("retention.ms", 0, "1000").await, 0);
        for (name, _) in stored {
            assert_eq!(native_error(&node, alter_orders(name, None)).await, None);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn topic_names_and_values_that_kafka_accepts_are_accepted() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);

        for (name, value, described) in [
            ("retention.ms", "0", "0"),
            ("retention.bytes", "0", "0"),
            ("retention.bytes", "-2", "-1"),
            ("message.timestamp.after.max.ms", "0", "0"),
        ] {
            assert_eq!(client.alter_config(name, 0, value).await, 0, "{name}");
            assert_eq!(described_value(&mut client, name).await, described);
        }

        for (name, code) in [("__debezium-heartbeat.x", 0), ("__consumer_offsets", 36), ("__highwater.x", 17)] {
            assert_eq!(create(&mut client, new_topic(name, 1), false).await, code, "{name}");
        }
        let topics = client.request(12, message!(wire::MetadataRequest { topics: None })).await.topics;
        assert_eq!(topics.iter().map(|topic| topic.is_internal).collect::<Vec<_>>(), [false, false, true]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn group_keeps_its_offsets_id_and_retention_time_whatever_its_id() {
    run_local(async {
        let node = test_node().await;
        let on_failed = Rc::new(|reason: String| assert!(std::thread::panicking(), "the coordinator failed: {reason}"));
        let leaders: Leaders = node.controller.leaders().clone();
        let identity = ReplicaIdentity { group: GroupId(1), replica: ReplicaId(1), leaders, on_failed };
        let groups = &node.gateway.broker().groups;
        let coordinator = groups.start_replica(node.gateway.env(), identity);
        start_replica(&coordinator).await;
        let mut client = KafkaClient::new(&node);

        let long = "g".repeat(300);
        let ids = ["__lag-probe".to_owned(), format!("{long}a"), format!("{long}b"), "订单".repeat(14)];
        let month_ms = 30 * 86_400_000;
        for (offset, id) in (1..).zip(&ids) {
            let partitions = vec![message!(OffsetCommitRequestPartition { committed_offset: offset })];
            let request = message!(wire::OffsetCommitRequest {
                group_id: id.as_str().into(),
                generation_id_or_member_epoch: -1,
                retention_time_ms: if offset == 1 { month_ms } else { -1 },
                topics: vec![message!(OffsetCommitRequestTopic { name: "orders".into(), partitions })],
            });
            assert_eq!(client.request(4, request).await.topics[0].partitions[0].error_code, 0, "{id}");
        }

        for (offset, id) in (1..).zip(&ids) {
            let request = message!(wire::OffsetFetchRequest { group_id: id.as_str().into(), topics: None });
            assert_eq!(client.request(5, request).await.topics[0].partitions[0].committed_offset, offset, "{id}");
        }

        let mut list_ids = async || {
            let listed = client.request(2, wire::ListGroupsRequest::default()).await.groups;
            let mut ids: Vec<_> = listed.iter().map(|group| group.group_id.to_string()).collect();
            ids.sort();
            ids
        };
        assert_eq!(list_ids().await, ids);

        // The first check skips groups with a recent commit.
        groups.set_retention(Some(limits::GROUP_RETENTION_MS_DEFAULT));
        for _ in 0..2 {
            groups.delete_idle_groups(node.gateway.env().now_ms() + 2 * limits::GROUP_RETENTION_MS_DEFAULT);
            run_pending_tasks().await;
        }
        assert_eq!(list_ids().await, ["__lag-probe"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn request_beyond_a_ceiling_gets_policy_violation() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);

        // The node hosts three replicas: a coordinator and the two partitions of `orders`.
        for (capacity, count) in [(0, 1_001), (3, 3)] {
            node.controller.replica_health().set_replica_capacity(NodeId(1), capacity);
            for validate_only in [true, false] {
                assert_eq!(create(&mut client, new_topic("new", count), validate_only).await, POLICY_VIOLATION);
                let topics = vec![message!(CreatePartitionsTopic { name: "orders".into(), count })];
                let request = message!(wire::CreatePartitionsRequest { topics, validate_only });
                assert_eq!(client.request(3, request).await.results[0].error_code, POLICY_VIOLATION);
            }
        }

        let topics = Some(vec![message!(MetadataRequestTopic { name: Some("new".into()) })]);
        let request = message!(wire::MetadataRequest { topics, allow_auto_topic_creation: true });
        assert_eq!(client.request(12, request).await.topics[0].error_code, POLICY_VIOLATION);
    })
    .await;
}

/// The test node opens no new replicas, so each new partition waits for its leader until the command's timeout.
#[tokio::test(start_paused = true)]
async fn topics_of_one_request_wait_for_their_leaders_concurrently() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        let names = |prefix: &'static str| (0..100).rev().map(move |n| format!("{prefix}-{n}"));

        let started = Instant::now();
        assert_eq!(create(&mut client, new_topic("single", 1), false).await, 0);
        let time_of_one = started.elapsed();

        let topics = names("created").map(|name| new_topic(&name, 1)).collect();
        let created = client.request(7, message!(wire::CreateTopicsRequest { topics })).await.topics;
        assert!(created.iter().zip(names("created")).all(|(it, name)| *it.name == *name && it.error_code == 0));

        let topics = names("created").map(|name| message!(CreatePartitionsTopic { name: name.into(), count: 2 }));
        let request = message!(wire::CreatePartitionsRequest { topics: topics.collect() });
        assert!(client.request(3, request).await.results.iter().all(|result| result.error_code == 0));

        let topics = names("automatic").map(|name| message!(MetadataRequestTopic { name: Some(name.into()) }));
        let request =
            message!(wire::MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: true });
        client.request(12, request).await;

        assert_eq!(node.controller.metadata().topics.len(), 202);
        assert!(started.elapsed() < 5 * time_of_one, "{:?}", started.elapsed());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn topic_requests_wait_for_the_controller_as_long_as_their_timeout_allows() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        let mut epoch = 1;
        let mut lose_controller_for_20_s = || {
            epoch += 1;
            let leaders = node.controller.leaders().clone();
            leaders.record(GroupId(limits::CONTROLLER_GROUP), None, epoch);
            tokio::task::spawn_local(async move {
                tokio::time::sleep(Duration::from_secs(20)).await;
                leaders.record(GroupId(limits::CONTROLLER_GROUP), Some(NodeId(1)), epoch);
            });
        };

        for (timeout_ms, code) in [(10_000, 7), (30_000, 0)] {
            lose_controller_for_20_s();
            let request = message!(wire::CreateTopicsRequest { topics: vec![new_topic("new", 1)], timeout_ms });
            assert_eq!(client.request(7, request).await.topics[0].error_code, code);
        }

        lose_controller_for_20_s();
        let request = message!(wire::DeleteTopicsRequest { topic_names: vec!["new".into()], timeout_ms: 30_000 });
        assert_eq!(client.request(5, request).await.responses[0].error_code, 0);
    })
    .await;
}

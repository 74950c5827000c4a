//! Tests of Kafka's requests that create, change, describe and delete topics, and of their effects on the cluster.

use super::{codes::*, fixture::*, group_client::Member};
use highwater_broker::config::Config;
use highwater_gateway::kafka::wire::{
    self, StrBytes,
    create_partitions_request::{CreatePartitionsAssignment, CreatePartitionsTopic},
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig},
    message,
    metadata_request::MetadataRequestTopic,
};

/// Requests the metadata of topics, and returns each as `NAME CODE PARTITIONS`.
async fn metadata(kafka: &mut Connection, version: i16, names: Option<&[&str]>, allow_creation: bool) -> Vec<String> {
    let topic = |name: &&str| message!(MetadataRequestTopic { name: Some((*name).into()) });
    let topics = names.map(|names| names.iter().map(topic).collect());
    let request = message!(wire::MetadataRequest { topics, allow_auto_topic_creation: allow_creation });
    let mut topics = kafka.request(version, request).await.topics;
    topics.retain(|topic| topic.name.as_deref() != Some("__consumer_offsets"));
    topics.iter().map(|it| format!("{} {} {}", it.name.as_ref().unwrap(), it.error_code, it.partitions.len())).collect()
}

fn new_topic(name: &str, num_partitions: i32, configs: &[(&str, &str)]) -> CreatableTopic {
    let config =
        |&(name, value): &(&str, &str)| message!(CreatableTopicConfig { name: name.into(), value: Some(value.into()) });
    let configs = configs.iter().map(config).collect();
    message!(CreatableTopic { name: name.into(), num_partitions, replication_factor: -1, configs })
}

fn default_to_three_partitions(config: &mut Config) {
    config.topics.partitions = 3;
}

#[test]
fn kafka_metadata_creates_a_missing_topic_only_if_the_client_asks_for_that() {
    on_cluster(1, default_to_three_partitions, async |fixture| {
        let mut kafka = fixture.connect();
        let names = Some(&["one", "orders", "a b", "two"][..]);
        let invalid = format!("a b {INVALID_TOPIC_EXCEPTION} 0");
        for version in 4..=13 {
            assert_eq!(
                metadata(&mut kafka, version, names, false).await,
                ["one 3 0", "orders 0 2", &invalid, "two 3 0"]
            );
        }
        let denied = metadata(&mut fixture.connect_as(None), 12, Some(&["one"]), true).await;
        assert_eq!(denied, [format!("one {TOPIC_AUTHORIZATION_FAILED} 0")]);
        assert_eq!(fixture.topics().await, ["orders/2", "refunds/2"]);

        assert_eq!(metadata(&mut kafka, 12, names, true).await, ["one 0 3", "orders 0 2", &invalid, "two 0 3"]);
        // Versions before 4 have no flag, and always ask for it.
        assert_eq!(metadata(&mut kafka, 3, Some(&["old"]), true).await, ["old 0 3"]);
        assert_eq!(fixture.topics().await, ["old/3", "one/3", "orders/2", "refunds/2", "two/3"]);
    });
}

#[test]
fn kafka_metadata_creates_no_topic_if_the_config_forbids_that() {
    on_cluster(
        1,
        |config| config.topics.auto_create = false,
        async |fixture| {
            for version in [3, 12] {
                assert_eq!(metadata(&mut fixture.connect(), version, Some(&["one"]), true).await, ["one 3 0"]);
            }
            assert_eq!(fixture.topics().await, ["orders/2", "refunds/2"]);
        },
    );
}

#[test]
fn kafka_metadata_returns_all_topics_or_exactly_the_requested_ones() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let all = ["orders 0 2", "refunds 0 2"];
        assert_eq!(metadata(&mut kafka, 0, Some(&[]), true).await, all);
        assert_eq!(metadata(&mut kafka, 1, None, true).await, all);
        assert_eq!(metadata(&mut kafka, 1, Some(&[]), true).await, [""; 0]);
        for version in 0..=13 {
            assert_eq!(metadata(&mut kafka, version, Some(&["refunds"]), true).await, all[1..]);
        }

        let ids = ["refunds", "missing"].map(|name| kafka.topic_id(name));
        let topics = Some(ids.map(|topic_id| message!(MetadataRequestTopic { topic_id, name: None })).into());
        let topics = kafka.request(12, message!(wire::MetadataRequest { topics })).await.topics;
        let found: Vec<_> = topics.iter().map(|it| (it.error_code, it.topic_id, it.name.as_deref())).collect();
        assert_eq!(found, [(0, ids[0], Some("refunds")), (UNKNOWN_TOPIC_ID, ids[1], None)]);
    });
}

#[test]
fn kafka_create_topics_creates_each_valid_topic_unless_it_only_validates() {
    on_cluster(1, default_to_three_partitions, async |fixture| {
        let assigned = |name, nodes: [&[i32]; 2]| {
            let mut topic = new_topic(name, -1, &[]);
            topic.assignments =
                nodes.map(|nodes| message!(CreatableReplicaAssignment { broker_ids: nodes.into() })).into();
            topic
        };
        let cases = [
            (new_topic("default", -1, &[]), (0, 3)),
            (new_topic("orders", 5, &[]), (TOPIC_ALREADY_EXISTS, -1)),
            (new_topic("twice", 1, &[]), (INVALID_REQUEST, -1)),
            (new_topic("twice", 1, &[]), (INVALID_REQUEST, -1)),
            (new_topic("compact", 1, &[("segment.ms", "1"), ("cleanup.policy", "compress")]), (INVALID_CONFIG, -1)),
            (new_topic("tiered", 1, &[("remote.storage.enable", "true")]), (INVALID_CONFIG, -1)),
            (new_topic("unknown", 1, &[("no.such.config", "1")]), (INVALID_CONFIG, -1)),
            (new_topic("tiny", 1, &[("max.message.bytes", "1023")]), (INVALID_CONFIG, -1)),
            (assigned("node-0", [&[1], &[0]]), (INVALID_REPLICA_ASSIGNMENT, -1)),
            (assigned("repeated", [&[1, 1], &[1, 1]]), (INVALID_REPLICA_ASSIGNMENT, -1)),
            (assigned("assigned", [&[1], &[1]]), (0, 2)),
            (new_topic("limited", 1, &[("retention.ms", "60000"), ("retention.bytes", "5000")]), (0, 1)),
        ];

        let mut kafka = fixture.connect();
        let created = ["assigned/2", "default/3", "limited/1", "orders/2", "refunds/2"];
        for (validate_only, existing) in [(true, &created[3..]), (false, &created[..])] {
            let topics = cases.iter().map(|case| case.0.clone()).collect();
            let request = message!(wire::CreateTopicsRequest { topics, validate_only, timeout_ms: 30_000 });
            let results = kafka.request(7, request).await.topics;
            let found: Vec<_> = results.iter().map(|it| (&it.name, (it.error_code, it.num_partitions))).collect();
            assert_eq!(found, cases.each_ref().map(|(topic, expected)| (&topic.name, *expected)));
            assert_eq!(fixture.topics().await, existing);

            let limited = results.last().unwrap();
            let set = limited.configs.iter().flatten().filter(|config| config.config_source == 1);
            let set: Vec<_> = set.map(|config| (&*config.name, config.value.as_deref().unwrap())).collect();
            assert_eq!(
                (limited.replication_factor, set),
                (1, vec![("retention.bytes", "5000"), ("retention.ms", "60000")])
            );
            assert_eq!(limited.topic_id == kafka.topic_id("limited"), !validate_only);
        }
        let settings = fixture.native.admin().describe_topic(&topic("limited")).await.unwrap().settings;
        assert_eq!(settings, [("retention.bytes".into(), "5000".into()), ("retention.ms".into(), "60000".into())]);
    });
}

#[test]
fn kafka_create_partitions_grows_only_the_named_topics_unless_it_only_validates() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for (validate_only, refunds, assigned, code, existing) in [
            (true, 4, vec![1, 1], 0, ["orders/2", "refunds/2"]),
            (false, 4, vec![1], INVALID_REPLICA_ASSIGNMENT, ["orders/2", "refunds/2"]),
            (false, 3, vec![2], INVALID_REPLICA_ASSIGNMENT, ["orders/2", "refunds/2"]),
            (false, 4, vec![1, 1], 0, ["orders/2", "refunds/4"]),
        ] {
            let assignments =
                assigned.iter().map(|node| message!(CreatePartitionsAssignment { broker_ids: vec![*node] }));
            let topics = vec![
                message!(CreatePartitionsTopic { name: "orders".into(), count: 2 }),
                message!(CreatePartitionsTopic {
                    name: "refunds".into(),
                    count: refunds,
                    assignments: Some(assignments.collect())
                }),
            ];
            let request = message!(wire::CreatePartitionsRequest { topics, validate_only, timeout_ms: 30_000 });
            let results = kafka.request(3, request).await.results;
            assert_eq!(results.iter().map(|it| it.error_code).collect::<Vec<_>>(), [INVALID_PARTITIONS, code]);
            assert_eq!(fixture.topics().await, existing);
        }
        assert_eq!(kafka.produce(&[(("refunds", 3), records("ab"))]).await, [(0, 0)]);
    });
}

#[test]
fn kafka_delete_topics_deletes_only_the_topics_that_it_names_by_name_or_id() {
    use wire::delete_topics_request::DeleteTopicState;
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let old_id = kafka.topic_id("orders");
        kafka.produce(&[(ORDERS_0, records("ab")), (REFUNDS_0, records("cd"))]).await;
        let topic_names = vec!["missing".into(), "orders".into()];
        let results = kafka.request(5, message!(wire::DeleteTopicsRequest { topic_names, timeout_ms: 30_000 })).await;
        assert_eq!(
            results.responses.iter().map(|it| it.error_code).collect::<Vec<_>>(),
            [UNKNOWN_TOPIC_OR_PARTITION, 0]
        );
        assert_eq!(kafka.read(&[ORDERS_0, REFUNDS_0]).await, [error(UNKNOWN_TOPIC_OR_PARTITION), "cd".into()]);

        assert_eq!(metadata(&mut kafka, 12, Some(&["orders"]), true).await, ["orders 0 1"]);
        assert_eq!(kafka.produce(&[(ORDERS_0, records("ef"))]).await, [(0, 0)], "the new topic starts empty");
        let topics = [old_id, kafka.topic_id("refunds")].map(|topic_id| message!(DeleteTopicState { topic_id })).into();
        let results = kafka.request(6, message!(wire::DeleteTopicsRequest { topics, timeout_ms: 30_000 })).await;
        let results: Vec<_> = results.responses.iter().map(|it| (it.error_code, it.name.as_deref())).collect();
        assert_eq!(results, [(UNKNOWN_TOPIC_ID, None), (0, Some("refunds"))]);
        assert_eq!(fixture.topics().await, ["orders/1"]);
    });
}

#[test]
fn kafka_describe_topic_partitions_returns_every_partition_once_in_pages() {
    use wire::describe_topic_partitions_request::{Cursor, TopicRequest};
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for (names, response_partition_limit, expected) in [
            (&[][..], 4, "orders[0, 1] refunds[0, 1] |"),
            (&[], 3, "orders[0, 1] refunds[0] | refunds[1] |"),
            (&[], 2, "orders[0, 1] | refunds[0, 1] |"),
            (&["refunds", "orders"], 1, "orders[0] | orders[1] | refunds[0] | refunds[1] |"),
            (&["refunds", "missing", "refunds"], 9, "missing:3 refunds[0, 1] |"),
        ] {
            let topics = names.iter().map(|name: &&str| message!(TopicRequest { name: (*name).into() })).collect();
            let mut request = message!(wire::DescribeTopicPartitionsRequest { topics, response_partition_limit });
            // Begins after the internal topic.
            request.cursor = Some(message!(Cursor { topic_name: "a".into() }));
            let mut pages = Vec::new();
            while pages.len() < 20 {
                let response = kafka.request(0, request.clone()).await;
                for topic in response.topics {
                    let indexes: Vec<_> = topic.partitions.iter().map(|it| it.partition_index).collect();
                    pages.push(match topic.error_code {
                        0 => format!("{}{indexes:?}", topic.name.unwrap()),
                        code => format!("{}:{code}", topic.name.unwrap()),
                    });
                }
                pages.push("|".into());
                let Some(next) = response.next_cursor else { break };
                request.cursor =
                    Some(message!(Cursor { topic_name: next.topic_name, partition_index: next.partition_index }));
            }
            assert_eq!(pages.join(" "), expected);
        }
    });
}

#[test]
fn kafka_describe_log_dirs_reports_the_size_of_each_requested_partition() {
    use wire::describe_log_dirs_request::DescribableLogDirTopic;
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        kafka.produce(&[(REFUNDS_1, records(&"x".repeat(2_000)))]).await;
        let only = |partitions| Some(vec![message!(DescribableLogDirTopic { topic: "refunds".into(), partitions })]);
        for (topics, expected) in [
            (None, "orders/0 orders/1 refunds/0 refunds/1:large"),
            (only(vec![1, 2]), "refunds/1:large"),
            (only(vec![]), "refunds/0 refunds/1:large"),
            (Some(vec![]), ""),
        ] {
            let response = kafka.request(4, message!(wire::DescribeLogDirsRequest { topics })).await;
            let mut found = Vec::new();
            for topic in &response.results[0].topics {
                for it in &topic.partitions {
                    let size = if it.partition_size > 16_000 { ":large" } else { "" };
                    found.push(format!("{}/{}{size}", topic.name, it.partition_index));
                }
            }
            assert_eq!(found.join(" "), expected);
        }
    });
}

#[test]
fn kafka_client_without_manage_produces_and_consumes_but_changes_nothing_else() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect_as(None);
        assert_eq!(kafka.produce(&[(ORDERS_0, records("ab"))]).await, [(0, 0)]);
        assert_eq!(kafka.commit_all(&Member::outside("billing"), [1, 2, 3, 4]).await, [0; 4]);

        kafka.request(7, message!(wire::CreateTopicsRequest { topics: vec![new_topic("new", 1, &[])] })).await;
        kafka.request(5, message!(wire::DeleteTopicsRequest { topic_names: vec![StrBytes::from("refunds")] })).await;
        let topics = vec![message!(CreatePartitionsTopic { name: "orders".into(), count: 3 })];
        kafka.request(3, message!(wire::CreatePartitionsRequest { topics })).await;
        kafka.client.alter_config("retention.ms", 0, "1").await;
        kafka.delete_records(&[(ORDERS_0, -1)]).await;
        kafka.delete_offsets("billing", &ALL).await;
        kafka.delete_groups(&["billing"]).await;

        assert_eq!(fixture.topics().await, ["orders/2", "refunds/2"]);
        assert_eq!(fixture.native.admin().describe_topic(&topic("orders")).await.unwrap().settings, []);
        assert_eq!(kafka.read(&[ORDERS_0]).await, ["ab"]);
        assert_eq!(kafka.committed("billing").await, [1, 2, 3, 4]);

        // Bit N stands for Kafka's ACL operation N: 3 reads, 4 writes, 8 describes and 10 describes configs.
        let request = message!(wire::MetadataRequest { topics: None, include_topic_authorized_operations: true });
        for (mut kafka, operations) in [(kafka, 0b0101_0001_1000), (fixture.connect(), 0b1101_1111_1000)] {
            assert_eq!(kafka.request(12, request.clone()).await.topics[1].topic_authorized_operations, operations);
        }
    });
}

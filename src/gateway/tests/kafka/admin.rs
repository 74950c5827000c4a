//! Tests of Kafka's administrative requests, and of the requests that the gateway does not support.

use super::{Client, local, world};
use crate::{
    auth::{Caller, Right},
    gateway::kafka::{
        apis,
        wire::{
            self, KafkaRequest as _, describe_configs_request::DescribeConfigsResource, message,
            metadata_request::MetadataRequestTopic,
        },
    },
};
use std::collections::BTreeMap;

fn orders() -> DescribeConfigsResource {
    message!(DescribeConfigsResource { resource_type: 2, resource_name: "orders".into() })
}

#[tokio::test(start_paused = true)]
async fn settings_read_back_as_they_were_set() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        let list = "leader.replication.throttled.replicas";

        // Name, operation, value; then the code, and the value and source that are described.
        for (name, operation, value, expected) in [
            ("segment.ms", 0, "1000", (0, "1000", 1)),
            ("segment.ms", 0, "soon", (40, "1000", 1)),
            ("segment.ms", 2, "1", (40, "1000", 1)),
            ("segment.ms", 1, "", (0, "604800000", 5)),
            ("retention.ms", 0, "-1", (0, "-1", 1)),
            ("min.insync.replicas", 1, "", (0, "1", 4)),
            ("compression.type", 0, "uncompressed", (0, "uncompressed", 1)),
            ("compression.type", 0, "gzip", (0, "gzip", 1)),
            ("cleanup.policy", 2, "compact", (40, "delete", 5)),
            ("message.timestamp.type", 0, "Now", (40, "CreateTime", 5)),
            (list, 2, "0:1", (0, "0:1", 1)),
            (list, 2, "1:1", (0, "0:1,1:1", 1)),
            (list, 3, "0:1", (0, "1:1", 1)),
            (list, 0, &"0:1,".repeat(100), (40, "1:1", 1)),
        ] {
            let code = client.alter(name, operation, value).await;
            let answer = client.ask(4, message!(wire::DescribeConfigsRequest { resources: vec![orders()] })).await;
            let found = answer.results[0].configs.iter().find(|config| *config.name == *name).unwrap();
            assert_eq!(
                (code, found.value.as_deref().unwrap(), found.config_source),
                expected,
                "{name} {operation} {value}"
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn alter_configs_resets_the_settings_that_it_does_not_name() {
    local(async {
        use wire::alter_configs_request::*;
        let world = world().await;
        let mut client = Client::new(&world);
        assert_eq!(client.alter("segment.ms", 0, "1000").await, 0);

        let configs = vec![message!(AlterableConfig { name: "preallocate".into(), value: Some("true".into()) })];
        let resources =
            vec![message!(AlterConfigsResource { resource_type: 2, resource_name: "orders".into(), configs })];
        assert_eq!(client.ask(2, message!(AlterConfigsRequest { resources })).await.responses[0].error_code, 0);

        let request = message!(wire::DescribeConfigsRequest { resources: vec![orders()], include_documentation: true });
        let configs = client.ask(4, request).await.results.remove(0).configs;
        let set = configs.iter().filter(|config| config.config_source == 1);
        assert_eq!(set.map(|config| (&*config.name, config.config_type)).collect::<Vec<_>>(), [("preallocate", 1)]);
        assert!(configs.iter().all(|config| config.documentation.as_ref().is_some_and(|text| !text.is_empty())));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn topics_are_checked_against_all_nodes_and_refused_with_kafkas_codes() {
    local(async {
        use wire::{create_partitions_request::*, create_topics_request::*};
        let world = world().await;
        // Node 2 is registered, but not alive.
        world.second_node(0).await;
        let mut client = Client::new(&world);

        for (name, num_partitions, replication_factor, code) in [
            ("new", 1, 2, 0),
            ("new", 1, 3, 38),
            ("new", 1, 0, 38),
            ("new", 0, 1, 37),
            ("a b", 1, 1, 17),
            ("__new", 1, 1, 17),
            ("orders", 1, 1, 36),
        ] {
            let topics = vec![message!(CreatableTopic { name: name.into(), num_partitions, replication_factor })];
            let answer = client.ask(7, message!(CreateTopicsRequest { topics, validate_only: true })).await;
            assert_eq!(answer.topics[0].error_code, code, "{name} {num_partitions} {replication_factor}");
        }

        for (name, count, code) in [("orders", 9, 0), ("orders", 1, 37), ("new", 9, 3)] {
            let topics = vec![message!(CreatePartitionsTopic { name: name.into(), count })];
            let answer = client.ask(3, message!(CreatePartitionsRequest { topics, validate_only: true })).await;
            assert_eq!(answer.results[0].error_code, code, "{name} {count}");
        }

        let delete = message!(wire::DeleteTopicsRequest { topic_names: vec!["new".into()] });
        assert_eq!(client.ask(5, delete).await.responses[0].error_code, 3);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_name_that_a_request_repeats_is_answered_once() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        let topics = Some(vec![message!(MetadataRequestTopic { name: Some("orders".into()) }); 100]);
        assert_eq!(client.ask(12, message!(wire::MetadataRequest { topics })).await.topics.len(), 1);
        let resources = vec![orders(); 100];
        assert_eq!(client.ask(4, message!(wire::DescribeConfigsRequest { resources })).await.results.len(), 1);
        let groups = vec!["billing".into(); 100];
        assert_eq!(client.ask(5, message!(wire::DescribeGroupsRequest { groups })).await.groups.len(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_topic_is_found_by_its_id_beside_an_empty_name() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        let topic_id = wire::Uuid::from_bytes(world.topic.0);
        let topics = Some(vec![message!(MetadataRequestTopic { name: Some("".into()), topic_id })]);
        let answer = client.ask(12, message!(wire::MetadataRequest { topics })).await;
        assert_eq!(answer.topics[0].name.as_deref(), Some("orders"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn features_that_are_not_served_are_not_advertised_and_have_a_final_code() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        let advertised = client.ask(0, wire::ApiVersionsRequest::default()).await.api_keys;
        assert!(advertised.iter().all(|api| !matches!(api.api_key, 17 | 24..=31 | 36 | 48..=51 | 68 | 69 | 76..)));
        assert_eq!(client.ask(1, wire::SaslHandshakeRequest::default()).await.error_code, 33);
        assert_eq!(client.ask(3, wire::DescribeAclsRequest::default()).await.error_code, 54);
        assert_eq!(client.ask(1, wire::DescribeClientQuotasRequest::default()).await.error_code, 35);
        assert_eq!(client.ask(1, wire::ConsumerGroupHeartbeatRequest::default()).await.error_code, 35);
        assert_eq!(client.ask(1, wire::ShareGroupHeartbeatRequest::default()).await.error_code, 35);
        assert_eq!(client.ask(3, message!(wire::FindCoordinatorRequest { key_type: 1 })).await.error_code, 53);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn each_administrative_request_is_denied_by_a_listener_that_does_not_manage() {
    administration_is_denied(false).await;
    administration_is_denied(true).await;
}

async fn administration_is_denied(validate_only: bool) {
    local(async {
        use wire::{
            alter_configs_request::*, create_partitions_request::*, create_topics_request::*,
            delete_records_request::*, offset_delete_request::*,
        };
        let world = world().await;
        let mut client = Client::for_caller(world.gateway.clone(), Caller { manages: false, ..Caller::in_process() });
        let mut codes = BTreeMap::new();
        macro_rules! record_error_code {
            ($request:ident $fields:tt $($code:tt)*) => {
                let response = client.ask(2, message!(wire::$request $fields)).await;
                codes.insert(wire::$request::API_KEY.value(), response$($code)*.error_code);
            };
        }

        let topics = vec![message!(CreatableTopic { name: "new".into(), num_partitions: 1, replication_factor: 1 })];
        record_error_code!(CreateTopicsRequest { topics, validate_only }.topics[0]);
        record_error_code!(DeleteTopicsRequest { topic_names: vec!["orders".into()] }.responses[0]);

        let partitions = vec![message!(DeleteRecordsPartition { offset: -1 })];
        let topics = vec![message!(DeleteRecordsTopic { name: "orders".into(), partitions })];
        record_error_code!(DeleteRecordsRequest { topics }.topics[0].partitions[0]);

        let resources = vec![message!(AlterConfigsResource { resource_type: 2, resource_name: "orders".into() })];
        record_error_code!(AlterConfigsRequest { resources, validate_only }.responses[0]);

        let topics = vec![message!(CreatePartitionsTopic { name: "orders".into(), count: 9 })];
        record_error_code!(CreatePartitionsRequest { topics, validate_only }.results[0]);
        record_error_code!(DeleteGroupsRequest { groups_names: vec!["billing".into()] }.results[0]);

        let topics =
            vec![message!(OffsetDeleteRequestTopic { name: "orders".into(), partitions: vec![Default::default()] })];
        let request = message!(OffsetDeleteRequest { group_id: "billing".into(), topics });
        codes.insert(OffsetDeleteRequest::API_KEY.value(), client.ask(0, request).await.error_code);
        codes
            .insert(wire::IncrementalAlterConfigsRequest::API_KEY.value(), client.alter("segment.ms", 0, "1000").await);

        let administrative = apis::SERVED.iter().filter(|served| Right::needed_for(served.kind) == Some(Right::Manage));
        assert!(administrative.map(|served| &served.key).eq(codes.keys()), "an admin API is not covered: {codes:?}");
        // Authorization failed: for the topic, the group or the cluster.
        assert!(codes.values().all(|code| (29..=31).contains(code)), "{codes:?}");
    })
    .await;
}

//! Administrative requests, and those that are not served.

use super::{Client, local, world};
use crate::gateway::kafka::wire::{
    self, describe_configs_request::DescribeConfigsResource, message, metadata_request::MetadataRequestTopic,
};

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

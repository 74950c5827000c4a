//! Tests of how Kafka's configs map to the settings of topics and nodes.

use super::{codes::*, fixture::*};
use highwater_broker::config::{Config, RetentionLimit};
use highwater_gateway::kafka::wire::{self, describe_configs_request::DescribeConfigsResource, message};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// A resource's type and name, and values for its configs.
type Change<'a> = (i8, &'a str, &'a [(&'a str, &'a str)]);

/// Sets configs with IncrementalAlterConfigs, and returns each resource's error code.
async fn set(kafka: &mut Connection, validate_only: bool, changes: &[Change<'_>]) -> Vec<i16> {
    use wire::incremental_alter_configs_request::*;
    let config =
        |&(name, value): &(&str, &str)| message!(AlterableConfig { name: name.into(), value: Some(value.into()) });
    let resource = |&(resource_type, name, configs): &Change<'_>| {
        let configs = configs.iter().map(config).collect();
        message!(AlterConfigsResource { resource_type, resource_name: name.into(), configs })
    };
    let resources = changes.iter().map(resource).collect();
    let response = kafka.request(1, message!(IncrementalAlterConfigsRequest { resources, validate_only })).await;
    response.responses.iter().map(|it| it.error_code).collect()
}

/// Like [`set`], with AlterConfigs.
async fn replace(kafka: &mut Connection, validate_only: bool, changes: &[Change<'_>]) -> Vec<i16> {
    use wire::alter_configs_request::*;
    let config =
        |&(name, value): &(&str, &str)| message!(AlterableConfig { name: name.into(), value: Some(value.into()) });
    let resource = |&(resource_type, name, configs): &Change<'_>| {
        let configs = configs.iter().map(config).collect();
        message!(AlterConfigsResource { resource_type, resource_name: name.into(), configs })
    };
    let resources = changes.iter().map(resource).collect();
    let response = kafka.request(2, message!(AlterConfigsRequest { resources, validate_only })).await;
    response.responses.iter().map(|it| it.error_code).collect()
}

/// Describes some configs of a resource as `NAME=VALUE`, with a `!` if read-only, or returns `error CODE`.
async fn describe(kafka: &mut Connection, resource_type: i8, name: &str, keys: &[&str]) -> String {
    let configuration_keys = Some(keys.iter().map(|key| (*key).into()).collect());
    let resources =
        vec![message!(DescribeConfigsResource { resource_type, resource_name: name.into(), configuration_keys })];
    let result = kafka.request(4, message!(wire::DescribeConfigsRequest { resources })).await.results.remove(0);
    let configs = result.configs.iter();
    let configs =
        configs.map(|it| format!("{}={}{}", it.name, it.value.as_ref().unwrap(), if it.read_only { "!" } else { "" }));
    if result.error_code == 0 { configs.collect::<Vec<_>>().join(" ") } else { error(result.error_code) }
}

/// Returns the settings of both topics as native clients see them, without the options of queues.
async fn settings(fixture: &Fixture) -> Vec<String> {
    let setting = |(name, value): &(String, String)| match name.starts_with("queue.") {
        true => name.clone(),
        false => format!("{name}={value}"),
    };
    let topics = fixture.native.admin().topics().await.unwrap();
    topics.iter().map(|topic| topic.settings.iter().map(setting).collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn kafka_topic_config_sets_the_documented_native_setting_and_reads_back_as_it_was_set() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for (name, value, native) in [
            ("retention.ms", "60000", "retention.ms=60000"),
            ("retention.ms", "-1", "retention.ms=unlimited"),
            ("retention.bytes", "5000", "retention.bytes=5000"),
            ("message.timestamp.after.max.ms", "10", "message.timestamp.after.max.ms=10"),
            ("max.message.bytes", "1024", "max.batch.bytes=1024"),
            ("max.message.bytes", "52428800", "kafka.max.message.bytes=52428800 max.batch.bytes=33554432"),
            ("message.timestamp.type", "LogAppendTime", "message.timestamp.type=LogAppendTime"),
            ("compression.type", "lz4", "compression=lz4"),
            ("compression.type", "snappy", "kafka.compression.type=snappy"),
            ("segment.ms", "1000", "kafka.segment.ms=1000"),
        ] {
            assert_eq!(replace(&mut kafka, false, &[(TOPIC, "refunds", &[(name, value)])]).await, [0], "{name}");
            assert_eq!(settings(&fixture).await, ["", native]);
            assert_eq!(describe(&mut kafka, TOPIC, "refunds", &[name]).await, format!("{name}={value}"));
        }
    });
}

#[test]
fn kafka_batch_limit_above_the_largest_batch_is_described_only_until_a_native_client_changes_it() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let name = "max.message.bytes";
        assert_eq!(set(&mut kafka, false, &[(TOPIC, "orders", &[(name, "52428800")])]).await, [0]);
        fixture.set("orders", "max.batch.bytes", "4096").await;
        assert_eq!(describe(&mut kafka, TOPIC, "orders", &[name]).await, "max.message.bytes=4096");
    });
}

#[test]
fn kafka_minimum_of_in_sync_replicas_below_the_majority_reads_back_as_it_was_set() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let mut kafka = fixture.connect();
            let name = "min.insync.replicas";
            assert_eq!(set(&mut kafka, false, &[(TOPIC, "orders", &[(name, "1")])]).await, [0]);
            assert_eq!(describe(&mut kafka, TOPIC, "orders", &[name]).await, "min.insync.replicas=1");
        },
    );
}

#[test]
fn kafka_deletion_of_an_unknown_topic_config_does_not_fail_the_other_changes() {
    use wire::incremental_alter_configs_request::*;
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let configs = vec![
            message!(AlterableConfig { name: "of.a.later.release".into(), config_operation: 1 }),
            message!(AlterableConfig { name: "retention.ms".into(), value: Some("9000000".into()) }),
        ];
        let resources =
            vec![message!(AlterConfigsResource { resource_type: TOPIC, resource_name: "orders".into(), configs })];
        let response = kafka.request(1, message!(IncrementalAlterConfigsRequest { resources })).await;
        assert_eq!(response.responses[0].error_code, 0);
        assert_eq!(describe(&mut kafka, TOPIC, "orders", &["retention.ms"]).await, "retention.ms=9000000");
    });
}

#[test]
fn kafka_throttles_of_a_large_reassignment_are_accepted_and_described() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let [replicas, rate] = ["follower.replication.throttled.replicas", "leader.replication.throttled.rate"];
        let list: Vec<_> = (0..1_000).map(|partition| format!("{partition}:1")).collect();
        for (list, described) in [(list[..2].join(","), "0:1,1:1"), (list.join(","), "*")] {
            let changes: &[Change<'_>] = &[(TOPIC, "orders", &[(replicas, &list)]), (BROKER, "1", &[(rate, "5000")])];
            assert_eq!(set(&mut kafka, false, changes).await, [0, 0]);
            assert_eq!(describe(&mut kafka, TOPIC, "orders", &[replicas]).await, format!("{replicas}={described}"));
        }

        assert_eq!(describe(&mut kafka, BROKER, "1", &[rate]).await, format!("{rate}=5000"));
        assert_eq!(replace(&mut kafka, false, &[(BROKER, "1", &[])]).await, [0]);
        assert_eq!(describe(&mut kafka, BROKER, "1", &[rate]).await, "");
    });
}

#[test]
fn kafka_config_request_changes_each_topic_entirely_or_not_at_all_and_keeps_its_queues() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        fixture.set("orders", "queue.workers", "").await;
        fixture.set("orders", "retention.bytes", "5000").await;
        let changes: &[Change<'_>] = &[
            (TOPIC, "refunds", &[("retention.ms", "1000"), ("flush.messages", "often")]),
            (TOPIC, "missing", &[("retention.ms", "1000")]),
            (BROKER, "1", &[("log.retention.ms", "1000")]),
            (GROUP, "orders", &[("retention.bytes", "1000")]),
            (TOPIC, "orders", &[("retention.ms", "2000")]),
        ];
        let codes = [INVALID_CONFIG, UNKNOWN_TOPIC_OR_PARTITION, INVALID_REQUEST, INVALID_CONFIG, 0];

        assert_eq!([set(&mut kafka, true, changes).await, replace(&mut kafka, true, changes).await], [codes; 2]);
        assert_eq!(settings(&fixture).await, ["queue.workers retention.bytes=5000", ""]);
        assert_eq!(set(&mut kafka, false, changes).await, codes);
        assert_eq!(settings(&fixture).await, ["queue.workers retention.bytes=5000 retention.ms=2000", ""]);
        assert_eq!(replace(&mut kafka, false, changes).await, codes);
        assert_eq!(settings(&fixture).await, ["queue.workers retention.ms=2000", ""]);

        let twice = [("retention.ms", "1"), ("retention.ms", "2")];
        assert_eq!(set(&mut kafka, false, &[(TOPIC, "orders", &twice)]).await, [INVALID_REQUEST]);
    });
}

#[test]
fn kafka_tools_see_the_defaults_of_the_node_in_topic_and_broker_configs() {
    let configure = |config: &mut Config| {
        (config.retention.ms, config.retention.bytes) = (RetentionLimit(Some(90_000)), RetentionLimit(Some(1 << 30)));
        (config.topics.partitions, config.topics.auto_create) = (5, false);
    };
    on_cluster(3, configure, async |fixture| {
        fixture.announce_listeners().await;
        let mut kafka = fixture.connect();
        let keys = ["flush.messages", "min.insync.replicas", "retention.bytes", "retention.ms"];
        assert_eq!(
            describe(&mut kafka, TOPIC, "orders", &keys).await,
            "flush.messages=1 min.insync.replicas=2 retention.bytes=1073741824 retention.ms=90000"
        );
        let keys = [
            "auto.create.topics.enable",
            "broker.id",
            "default.replication.factor",
            "log.retention.ms",
            "num.partitions",
        ];
        assert_eq!(
            describe(&mut kafka, BROKER, "1", &keys).await,
            "auto.create.topics.enable=false! broker.id=1! default.replication.factor=3! log.retention.ms=90000! \
             num.partitions=5!"
        );
        assert_eq!(describe(&mut kafka, BROKER, "2", &keys).await, error(INVALID_REQUEST));
        assert_eq!(describe(&mut kafka, GROUP, "", &[]).await, error(INVALID_REQUEST));
        assert_eq!(describe(&mut kafka, TOPIC, "missing", &[]).await, error(UNKNOWN_TOPIC_OR_PARTITION));

        for (resource_types, expected) in [
            (vec![], "orders refunds __consumer_offsets 1 2 3"),
            (vec![TOPIC], "orders refunds __consumer_offsets"),
            (vec![BROKER, GROUP], "1 2 3"),
        ] {
            let listed = kafka.request(1, message!(wire::ListConfigResourcesRequest { resource_types })).await;
            let names: Vec<_> = listed.config_resources.iter().map(|it| it.resource_name.as_str()).collect();
            assert_eq!(names.join(" "), expected);
        }
    });
}

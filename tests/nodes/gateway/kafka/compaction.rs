//! Tests of compacted topics through Kafka's requests.

use super::{codes::*, fixture::*};
use bytes::Bytes;
use highwater_gateway::kafka::wire::{
    self,
    create_topics_request::{CreatableTopic, CreatableTopicConfig},
    describe_configs_request::DescribeConfigsResource,
    message,
};
use highwater_protocol::batch::{Builder, Compression};

/// Builds a batch with one record for each character. Its key is the character in lower case, and its timestamp counts
/// from `first_timestamp`.
fn keyed(values: &str, first_timestamp: i64) -> Bytes {
    let mut builder = Builder::new(Compression::None);
    for (timestamp, value) in (first_timestamp..).zip(values.bytes()) {
        builder.push(timestamp, Some(&[value.to_ascii_lowercase()]), Some(&[value]), &[]).unwrap();
    }
    builder.build().unwrap().into_bytes()
}

async fn create(kafka: &mut Connection, name: &str, configs: &[(&str, &str)]) -> i16 {
    let config = |(name, value): &(&str, &str)| {
        message!(CreatableTopicConfig { name: (*name).into(), value: Some((*value).into()) })
    };
    let configs = configs.iter().map(config).collect();
    let topics =
        vec![message!(CreatableTopic { name: name.into(), num_partitions: 1, replication_factor: -1, configs })];
    kafka.request(7, message!(wire::CreateTopicsRequest { topics })).await.topics[0].error_code
}

async fn described(kafka: &mut Connection, topic: &str, name: &str) -> String {
    let resources = vec![message!(DescribeConfigsResource { resource_type: 2, resource_name: topic.into() })];
    let response = kafka.request(4, message!(wire::DescribeConfigsRequest { resources })).await;
    let config = response.results[0].configs.iter().find(|config| *config.name == *name).unwrap();
    config.value.as_deref().unwrap().to_owned()
}

#[test]
fn topics_are_created_with_the_configs_that_kafkas_applications_send() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let create_time = ("message.timestamp.type", "CreateTime");
        let topics: [(&str, &[(&str, &str)]); 7] = [
            ("store-changelog", &[("cleanup.policy", "compact"), create_time]),
            ("window-changelog", &[("cleanup.policy", "compact,delete"), ("retention.ms", "172800000"), create_time]),
            ("versioned-changelog", &[("cleanup.policy", "compact"), ("min.compaction.lag.ms", "86460000")]),
            ("repartition", &[("cleanup.policy", "delete"), ("retention.ms", "-1"), ("segment.bytes", "52428800")]),
            ("quix", &[("cleanup.policy", "compact"), ("retention.ms", "604800000"), ("retention.bytes", "-1")]),
            ("faust", &[("cleanup.policy", "delete,compact"), ("delete.retention.ms", "1000")]),
            ("tuned", &[("max.compaction.lag.ms", "9223372036854775807"), ("min.cleanable.dirty.ratio", "0.01")]),
        ];
        for (topic, configs) in topics {
            assert_eq!(create(&mut kafka, topic, configs).await, 0, "{topic}");
            for (name, value) in configs {
                assert_eq!(described(&mut kafka, topic, name).await, *value, "{topic}");
            }
        }

        // Nodes of the previous release accept such settings.
        for name in ["repartition", "tuned"] {
            let settings = fixture.native.admin().describe_topic(&topic(name)).await.unwrap().settings;
            assert!(
                settings.iter().all(|(name, _)| name.starts_with("kafka.") || name == "retention.ms"),
                "{settings:?}"
            );
        }

        for config in
            [("cleanup.policy", "compress"), ("min.cleanable.dirty.ratio", "2"), ("delete.retention.ms", "-1")]
        {
            assert_eq!(create(&mut kafka, "invalid", &[config]).await, INVALID_CONFIG, "{config:?}");
            assert_eq!(create(&mut kafka, "invalid", &[("cleanup.policy", "compact"), config]).await, INVALID_CONFIG);
        }
        for policy in ["delete", "compact"] {
            let lags = [("cleanup.policy", policy), ("min.compaction.lag.ms", "2"), ("max.compaction.lag.ms", "1")];
            assert_eq!(create(&mut kafka, "invalid", &lags).await, INVALID_CONFIG, "{policy}");
        }
    });
}

#[test]
fn kafka_clients_read_a_topic_that_became_compacted_across_its_gaps() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let batches = [keyed("abc", 1_000), keyed("dB", 1_003), records("-"), keyed("AD", 1_006)];
        for batch in batches {
            assert_eq!(kafka.produce(&[(ORDERS_0, batch)]).await[0].0, 0);
        }
        assert_eq!(kafka.client.alter_config("max.compaction.lag.ms", 0, "1").await, 0);
        assert_eq!(kafka.client.alter_config("cleanup.policy", 0, "compact").await, 0);
        assert_eq!(kafka.client.alter_config("min.compaction.lag.ms", 0, "2").await, INVALID_CONFIG);
        sleep_ms(11_000).await;

        for (offset, expected) in [(0, "cB-AD"), (3, "B-AD"), (7, "AD"), (8, "")] {
            let request = kafka.fetch_request(12, &[(ORDERS_0, offset)]);
            assert_eq!(contents(&kafka.send_fetch(12, request).await), [expected], "from {offset}");
        }
        let request = kafka.fetch_request(12, &[(ORDERS_0, 0)]);
        let fetched = fetched_records(&kafka.send_fetch(12, request).await[0]);
        assert!(fetched.iter().map(|record| record.offset).eq([2, 4, 5, 6, 7]));

        let found = kafka.list_offsets(&[(ORDERS_0, -2)]).await;
        assert_eq!((found[0].1, kafka.list_offsets(&[(ORDERS_0, -1)]).await[0].1), (0, 8));
        assert_eq!(kafka.list_offsets(&[(ORDERS_0, 1_003)]).await, [(0, 4, 1_004)]);

        assert_eq!(kafka.produce(&[(ORDERS_0, records("x"))]).await[0].0, INVALID_RECORD);
        assert_eq!(kafka.delete_records(&[(ORDERS_0, 3)]).await, [(44, -1)], "POLICY_VIOLATION");
        assert_eq!(kafka.client.alter_config("cleanup.policy", 2, "delete").await, 0);
        assert_eq!(kafka.delete_records(&[(ORDERS_0, 5)]).await, [(0, 5)]);

        assert_eq!(kafka.client.alter_config("cleanup.policy", 1, "").await, 0);
        assert_eq!(described(&mut kafka, "orders", "cleanup.policy").await, "delete");
        assert_eq!(kafka.produce(&[(ORDERS_0, records("x"))]).await, [(0, 8)]);
        let request = kafka.fetch_request(12, &[(ORDERS_0, 5)]);
        assert_eq!(contents(&kafka.send_fetch(12, request).await), ["-ADx"], "a fetch continues after a chunk");
    });
}

/// Builds a compressed batch of 2,000 records of 1,000 bytes. Every second one has a key of its own.
fn updates(round: u32) -> Bytes {
    let mut builder = Builder::new(Compression::Zstd);
    for number in 0..2_000 {
        let key = if number % 2 == 0 { "hot".to_owned() } else { format!("{round}-{number}") };
        builder.push(0, Some(key.as_bytes()), Some(&[b'v'; 1_000]), &[]).unwrap();
    }
    builder.build().unwrap().into_bytes()
}

/// Returns the number of records in each batch that a fetch from the start gets.
async fn batch_sizes(kafka: &mut Connection) -> Vec<u32> {
    let request = kafka.fetch_request(12, &[(ORDERS_0, 0)]);
    let records = kafka.send_fetch(12, request).await.remove(0).records.unwrap();
    highwater_protocol::batch::split_trusted(records).map(|batch| batch.unwrap().count()).collect()
}

#[test]
fn compaction_leaves_the_newest_segment_alone_and_keeps_survivors_in_large_batches() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        assert_eq!(kafka.client.alter_config("segment.ms", 0, "20000").await, 0);
        assert_eq!(kafka.client.alter_config("cleanup.policy", 0, "compact").await, 0);
        assert_eq!(kafka.produce(&[(ORDERS_0, updates(0))]).await[0].0, 0);
        sleep_ms(60_000).await;
        assert_eq!(batch_sizes(&mut kafka).await, [2_000], "only a later record ends a segment");

        assert_eq!(kafka.produce(&[(ORDERS_0, updates(1))]).await[0].0, 0);
        sleep_ms(60_000).await;
        let sizes = batch_sizes(&mut kafka).await;
        assert_eq!((sizes.len(), sizes[0] + sizes[1], sizes[2]), (3, 1_001, 2_000), "{sizes:?}");

        let consumer =
            fixture.native.consumer().follow([topic("orders")], highwater_protocol::types::Position::Earliest);
        let mut consumer = consumer.await.unwrap();
        let mut offsets = Vec::new();
        while offsets.len() < 3_001 {
            let polled = consumer.poll(std::time::Duration::from_secs(5)).await.unwrap();
            assert!(!polled.is_empty(), "the native consumer has only {} records", offsets.len());
            offsets.extend(polled.iter().map(|record| record.offset));
        }
        assert_eq!((&offsets[..3], &offsets[998..1_002]), (&[1, 3, 5][..], &[1_997, 1_998, 1_999, 2_000][..]));
    });
}

#[test]
fn head_of_a_burst_keeps_no_more_old_records_on_disk_than_a_segment_has() {
    use highwater_gateway::kafka::wire::{DescribeLogDirsRequest, message};
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        assert_eq!(kafka.client.alter_config("segment.bytes", 0, "1048576").await, 0);
        assert_eq!(kafka.client.alter_config("cleanup.policy", 0, "compact").await, 0);
        sleep_ms(15_000).await;
        for _ in 0..24 {
            let mut builder = Builder::new(Compression::None);
            builder.push(0, Some(b"key"), Some(&vec![0; 500_000]), &[]).unwrap();
            assert_eq!(kafka.produce(&[(ORDERS_0, builder.build().unwrap().into_bytes())]).await[0].0, 0);
        }

        sleep_ms(60_000).await;
        let response = kafka.request(1, message!(DescribeLogDirsRequest { topics: None })).await;
        let partitions = response.results[0].topics.iter().flat_map(|topic| &topic.partitions);
        let bytes: i64 = partitions.map(|partition| partition.partition_size).sum();
        assert!((500_000..4_000_000).contains(&bytes), "{bytes}");
    });
}

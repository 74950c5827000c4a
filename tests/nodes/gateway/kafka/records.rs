//! Tests of Kafka's Produce and Fetch: timestamps, sequences and leader epochs.

use super::{Builder, Compression, KafkaClient, batch, run_local, run_pending_tasks, test_node};
use crate::gateway::set_role;
use bytes::Bytes;
use highwater_gateway::kafka::wire::{
    fetch_request::{FetchPartition, FetchRequest, FetchTopic},
    fetch_response::PartitionData,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
    message,
    produce_request::{PartitionProduceData, ProduceRequest, TopicProduceData},
    produce_response::PartitionProduceResponse,
};
use highwater_protocol::{
    api::Code,
    batch::{self, Batch, Producer},
    types::ProducerId,
};
use std::time::Duration;

impl KafkaClient {
    pub(super) async fn produce(&mut self, records: Bytes) -> PartitionProduceResponse {
        let partition_data = vec![message!(PartitionProduceData { records: Some(records) })];
        let topic_data = vec![message!(TopicProduceData { name: "orders".into(), partition_data })];
        let mut response = self.request(12, message!(ProduceRequest { acks: -1, topic_data })).await;
        response.responses[0].partition_responses.remove(0)
    }

    /// Returns the offset, timestamp and leader epoch that ListOffsets finds in partition 0.
    async fn list_offset(&mut self, timestamp: i64) -> (i64, i64, i32) {
        let partitions = vec![message!(ListOffsetsPartition { timestamp })];
        let topics = vec![message!(ListOffsetsTopic { name: "orders".into(), partitions })];
        let found = self.request(7, message!(ListOffsetsRequest { topics })).await.topics[0].partitions.remove(0);
        assert_eq!(found.error_code, 0);
        (found.offset, found.timestamp, found.leader_epoch)
    }

    pub(super) async fn fetch(&mut self, mut partition: FetchPartition, rack: &str) -> PartitionData {
        partition.partition_max_bytes = 1 << 20;
        let topics = vec![message!(FetchTopic { topic: "orders".into(), partitions: vec![partition] })];
        self.request(12, message!(FetchRequest { topics, rack_id: rack.into() })).await.responses[0]
            .partitions
            .remove(0)
    }
}

fn batch_with_timestamp(timestamp: i64) -> Batch {
    let mut builder = Builder::new(Compression::None);
    builder.push(timestamp, None, Some(b"value"), &[]).unwrap();
    builder.build().unwrap()
}

fn batch_with_sequence(epoch: u16, sequence: u32) -> Bytes {
    batch_with_timestamp(1_000).with_producer(Producer { id: ProducerId(7), epoch, sequence }).into_bytes()
}

#[tokio::test(start_paused = true)]
async fn topic_using_log_append_time_overrides_timestamps_from_kafka_and_native_producers() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        assert_eq!(client.produce(batch(1)).await.log_append_time_ms, -1);

        assert_eq!(client.alter_config("message.timestamp.type", 0, "LogAppendTime").await, 0);
        let now = node.gateway.env().now_ms().cast_signed();
        assert_eq!(client.produce(batch_with_sequence(0, 0)).await.log_append_time_ms, now);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(client.produce(batch_with_sequence(0, 0)).await.log_append_time_ms, now, "a retry");
        assert_eq!(client.produce(batch_with_timestamp(i64::MAX).into_bytes()).await.error_code, 0);

        let mut native = node.client().await;
        native.request(node.produce_request(0), Some(batch(1))).await;
        let forged = batch_with_timestamp(1).with_log_append_time(1).into_bytes();
        assert_eq!(native.request_error(node.produce_request(0), Some(forged)).await.0, Code::BadBatch);

        let batches = batch::split(client.fetch(FetchPartition::default(), "").await.records.unwrap());
        let times: Vec<_> =
            batches.flat_map(|batch| batch.unwrap().records()).map(|record| record.unwrap().timestamp).collect();
        assert_eq!(times, [1_000, now, now + 1_000, now + 1_000]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn record_with_timestamp_outside_the_range_allowed_by_its_topic_is_rejected() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        assert_eq!(client.alter_config("message.timestamp.before.max.ms", 0, "500").await, 0);
        let now = node.gateway.env().now_ms().cast_signed();
        for (timestamp, code) in [(now - 501, 32), (now - 500, 0), (-1, 0), (now + 3_600_000, 0), (now + 3_600_001, 32)]
        {
            assert_eq!(
                client.produce(batch_with_timestamp(timestamp).into_bytes()).await.error_code,
                code,
                "{timestamp} at {now}"
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wrong_producer_sequence_or_epoch_is_rejected_with_the_matching_kafka_error_code() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        for (case, epoch, sequence, code, offset) in [
            ("an unknown producer", 0, 3, 19, -1),
            ("the first", 0, 0, 0, 0),
            ("the next", 0, 1, 0, 1),
            ("a retry", 0, 0, 0, 0),
            ("a gap", 0, 3, 45, -1),
            ("a new epoch above sequence 0", 1, 2, 45, -1),
            ("a new epoch", 1, 0, 0, 2),
            ("a fenced epoch", 0, 2, 47, -1),
        ] {
            let response = client.produce(batch_with_sequence(epoch, sequence)).await;
            assert_eq!((response.error_code, response.base_offset), (code, offset), "{case}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_fetch_validates_leader_epochs_and_reports_where_the_log_diverged() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        // Epoch 1 has offsets 0 to 2, epoch 3 has 3 to 5, and epoch 5 none.
        for term in [3, 5] {
            client.produce(batch(3)).await;
            set_role(&node.replica_handles[0], term - 1, false);
            run_pending_tasks().await;
            set_role(&node.replica_handles[0], term, true);
            run_pending_tasks().await;
        }

        for (last_fetched_epoch, fetch_offset, code, diverging) in [
            (1, 3, 0, (-1, -1)),
            (1, 4, 0, (1, 3)),
            (2, 4, 0, (1, 3)),
            (3, 9, 0, (3, 6)),
            (5, 6, 0, (-1, -1)),
            (6, 6, 1, (-1, -1)),
            (-1, 9, 1, (-1, -1)),
        ] {
            let data = client.fetch(message!(FetchPartition { last_fetched_epoch, fetch_offset }), "").await;
            let actual = (data.error_code, (data.diverging_epoch.epoch, data.diverging_epoch.end_offset));
            assert_eq!(actual, (code, diverging), "offset {fetch_offset} after epoch {last_fetched_epoch}");
        }

        for (current_leader_epoch, code) in [(4, 74), (5, 0), (6, 75)] {
            assert_eq!(client.fetch(message!(FetchPartition { current_leader_epoch }), "").await.error_code, code);
        }
    })
    .await;
}

/// librdkafka compares positions by leader epoch first, and commits no position below the committed one. An old offset
/// listed with a new epoch would therefore block its commits.
#[tokio::test(start_paused = true)]
async fn list_offsets_returns_no_leader_epoch_for_offsets_from_earlier_epochs() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        client.produce(batch_with_timestamp(1_000).into_bytes()).await;
        for (term, leading) in [(4, false), (5, true)] {
            set_role(&node.replica_handles[0], term, leading);
            run_pending_tasks().await;
        }
        assert_eq!([client.list_offset(-2).await, client.list_offset(-1).await], [(0, -1, -1), (1, -1, 5)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_produce_with_acks_0_closes_connection() {
    run_local(async {
        let mut client = KafkaClient::new(&test_node().await);
        client.send((0, 3), false, &super::produce_body(0, b"no batch")).await;
        client.send((18, 0), false, b"").await;
        assert_eq!(client.receive().await, None);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn follower_without_leader_contact_rejects_rack_aware_fetch() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        client.produce(batch(1)).await;
        let data = client.fetch(FetchPartition::default(), "a").await;
        assert_eq!((data.preferred_read_replica, data.records.unwrap().len()), (-1, batch(1).len()));
        set_role(&node.replica_handles[0], 2, false);
        run_pending_tasks().await;
        assert_eq!(client.fetch(FetchPartition::default(), "a").await.error_code, 6);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn producer_unknown_to_partition_may_start_at_nonzero_sequence_by_retrying_that_batch() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        for (sequence, code, offset) in [(3, 19, -1), (4, 45, -1), (3, 0, 0), (4, 0, 1), (3, 0, 0), (6, 45, -1)] {
            let response = client.produce(batch_with_sequence(0, sequence)).await;
            assert_eq!((response.error_code, response.base_offset), (code, offset), "sequence {sequence}");
        }
        assert_eq!(batch::split(client.fetch(FetchPartition::default(), "").await.records.unwrap()).count(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn second_batch_of_idempotent_producer_is_rejected_until_its_failed_first_batch_is_written() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        // The first batch has gone to another node, and its retry comes during an election.
        assert_eq!(client.produce(batch_with_sequence(0, 1)).await.error_code, 19);
        set_role(&node.replica_handles[0], 2, false);
        run_pending_tasks().await;
        assert_eq!(client.produce(batch_with_sequence(0, 0)).await.error_code, 6);

        set_role(&node.replica_handles[0], 3, true);
        run_pending_tasks().await;
        for (sequence, code, offset) in [(1, 45, -1), (1, 45, -1), (0, 0, 0), (1, 0, 1)] {
            let response = client.produce(batch_with_sequence(0, sequence)).await;
            assert_eq!((response.error_code, response.base_offset), (code, offset), "sequence {sequence}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unknown_producer_with_nonzero_sequence_is_rejected_while_a_node_runs_an_older_version() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        node.register_second_node(0).await;
        for _ in 0..2 {
            assert_eq!(client.produce(batch_with_sequence(0, 3)).await.error_code, 59);
        }
    })
    .await;
}

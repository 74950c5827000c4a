//! Tests that the broker's checks apply to every batch, partition and kind of native request.

use super::*;
use highwater_broker::security::auth::Caller;
use highwater_protocol::types::GroupName;

const BILLING: GroupName = GroupName::from_static("billing");

impl TestNode {
    async fn set(&self, name: &str, value: &str) {
        let settings = vec![(name.to_owned(), Some(value.to_owned()))];
        let alter = api::AlterTopic { name: "orders".parse().unwrap(), settings, partitions: 0 };
        self.gateway.broker().clone().handle_request(alter.into()).await.unwrap();
    }

    /// Returns the error code, if any, and the offset at a position in both partitions.
    async fn offsets_at(&self, position: Position) -> Vec<(Option<Code>, u64)> {
        let partitions = [0, 1].map(|partition| api::OffsetQuery { topic: self.topic, partition, position }).into();
        let listed = self.gateway.broker().list_offsets(api::ListOffsets { partitions }).await;
        listed.partitions.into_iter().map(|it| (it.error.map(|error| error.code), it.offset)).collect()
    }
}

/// Builds an uncompressed batch of exactly `bytes` bytes, from 200 to 8,000, whose second record has this timestamp.
fn batch_of(bytes: usize, timestamp: i64) -> Batch {
    let build = |padding| {
        let mut builder = Builder::new(Compression::None);
        builder.push(1_000, None, Some(&vec![0; padding]), &[]).unwrap();
        builder.push(timestamp, None, None, &[]).unwrap();
        builder.build().unwrap()
    };
    build(100 + bytes - build(100).bytes().len())
}

#[tokio::test(start_paused = true)]
async fn native_produce_appends_nothing_if_any_of_its_batches_breaks_a_limit_of_the_topic() {
    run_local(async {
        let node = test_node().await;
        node.set("max.batch.bytes", "1024").await;
        node.set("message.timestamp.after.max.ms", "500").await;
        let mut client = node.client().await;
        let latest = node.gateway.env().now_ms().cast_signed() + 500;
        let valid = batch_of(1_024, latest).into_bytes();

        for (invalid, code) in [
            (batch_of(1_025, latest), Code::BatchTooLarge),
            (batch_of(1_024, latest + 1), Code::BadBatch),
            (batch_of(1_024, 1_000).with_log_append_time(1_000), Code::BadBatch),
        ] {
            for ack in [AckLevel::Quorum, AckLevel::Leader, AckLevel::None] {
                let body = [&valid[..], invalid.bytes(), &valid[..]].concat().into();
                let produce = api::Produce { ack, ..node.produce_request(0) };
                assert_eq!(client.request_error(produce, Some(body)).await.0, code, "{ack:?}");
            }
        }
        client.request(node.produce_request(1), Some(valid.repeat(2).into())).await;
        assert_eq!(node.offsets_at(Position::Latest).await, [(None, 0), (None, 4)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn log_append_time_applies_to_every_batch_of_a_native_produce() {
    run_local(async {
        let node = test_node().await;
        node.set("message.timestamp.type", "LogAppendTime").await;
        let mut client = node.client().await;
        let now = node.gateway.env().now_ms().cast_signed();
        client.request(node.produce_request(0), Some(batch(2).repeat(2).into())).await;

        let fetched = client.request(node.fetch_request(0, 0), None).await.body();
        let records = highwater_protocol::batch::split(fetched).flat_map(|batch| batch.unwrap().records());
        assert_eq!(records.map(|record| record.unwrap().timestamp).collect::<Vec<_>>(), [now; 4]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn native_delete_records_advances_one_log_start_up_to_the_high_watermark() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        for partition in [0, 1] {
            client.request(node.produce_request(partition), Some(batch(3))).await;
        }

        let delete = |offset| api::DeleteRecords { topic: node.topic, partition: 1, offset };
        assert_eq!(client.request_error(delete(4), None).await.0, Code::OffsetOutOfRange);
        assert_eq!(client.request(delete(3), None).await.message.kind(), Kind::Done);
        assert_eq!(node.offsets_at(Position::Earliest).await, [(None, 0), (None, 3)]);
        assert_eq!(node.offsets_at(Position::Offset(2)).await, [(None, 2), (Some(Code::OffsetOutOfRange), 3)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_without_a_bucket_refuses_tiering_and_restores() {
    run_local(async {
        let node = test_node().await;
        let settings = vec![("remote.storage.enable".into(), Some("true".into()))];
        let tier = api::AlterTopic { name: "orders".parse().unwrap(), settings, partitions: 0 };
        let restore = api::RestoreCluster { step: api::ClusterRestoreStep::Restore(7) };

        for request in [api::Message::from(tier), restore.into()] {
            let error = node.gateway.broker().clone().handle_request(request).await.unwrap_err();
            assert_eq!(error.error_code(), api::ErrorCode::ARCHIVE_REFUSED, "{error:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn every_administrative_native_request_is_denied_without_manage() {
    run_local(async {
        let node = test_node().await;
        let broker = node.gateway.broker().for_caller(Caller { can_manage: false, ..Caller::in_process() });
        let mut denied = Vec::new();
        for request in highwater_protocol::wire::samples::samples() {
            if broker.authorize(&request).is_err_and(|error| error.code == Code::Denied) {
                denied.push(format!("{:?}", request.kind()));
                assert_eq!(broker.clone().handle_request(request).await.unwrap_err().code, Code::Denied);
            }
        }
        denied.sort();
        denied.dedup();
        let expected = "AlterMirror AlterMoves AlterSecurity AlterTopic ApplyChange CloseConnections ConfigureGroup \
                        CreateTopic DeleteGroup DeleteOffsets DeleteRecords DeleteTopic FinalizeUpgrade \
                        ImportGroup ImportPartition MirrorOffsets PatchTopic PlanChange PlanRepair \
                        PurgeQueue PurgeSetAside PurgeTopic Repair ResetGroup RestoreCluster RestoreOffsets \
                        RestoreQueue RestoreRecords SetThrottle StartScrub TransferLeader UndeleteTopic ValidateTopic";
        assert_eq!(denied.join(" "), expected);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn native_metadata_returns_only_the_requested_topics() {
    run_local(async {
        let node = test_node().await;
        let mut client = node.client().await;
        let (name, id) = ("refunds".parse().unwrap(), TopicId([6; 16]));
        let create = CreateTopic {
            name,
            id,
            partitions: 1,
            replication_factor: 1,
            settings: Vec::new(),
            avoid: Default::default(),
            creator: None,
        };
        node.controller.execute(Command::CreateTopic(create), Duration::from_secs(1)).await.unwrap();

        for (names, expected) in [
            (None, &["orders", "refunds"][..]),
            (Some(&[][..]), &[]),
            (Some(&["refunds", "missing", "refunds"]), &["refunds"]),
        ] {
            let topics = names.map(|names: &[&str]| names.iter().map(|name| name.parse().unwrap()).collect());
            let response = client.request(api::Metadata { topics, ..api::Metadata::default() }, None).await;
            let Message::MetadataAnswer(metadata) = response.message else { panic!("expected metadata") };
            assert_eq!(metadata.topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), expected);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn acquire_shares_its_limits_on_records_and_bytes_among_its_partitions() {
    run_local(async {
        let node = test_node().await;
        node.set("queue.billing", "").await;
        let mut client = node.client().await;
        for partition in [0, 1] {
            client.request(node.produce_request(partition), Some(batch(3))).await;
        }

        // The limits; then each partition's leased offsets. Each request continues where the previous one ended.
        for (records_max, bytes_max, expected) in
            [(9, 1, vec![(0, 0..1)]), (3, 0, vec![(0, 1..3), (1, 0..1)]), (9, 0, vec![(1, 1..3)]), (9, 0, vec![])]
        {
            let partitions = vec![(node.topic, 0), (node.topic, 1)];
            let options = api::AcquireOptions::default();
            let acquire = api::Acquire { group: BILLING, partitions, records_max, bytes_max, wait_ms: 100, options };
            let Message::Acquired(acquired) = client.request(acquire, None).await.message else {
                panic!("expected Acquired")
            };
            let leased =
                acquired.partitions.iter().map(|it| (it.partition, it.leases[0].first..it.leases.last().unwrap().end));
            assert_eq!(leased.collect::<Vec<_>>(), expected, "{records_max} records, {bytes_max} bytes");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn queue_description_has_the_timestamp_of_the_oldest_record_only_where_one_is_waiting() {
    run_local(async {
        let node = test_node().await;
        node.set("queue.billing", "").await;
        let mut client = node.client().await;
        client.request(node.produce_request(1), Some(batch(3))).await;

        let partitions = vec![(node.topic, 0), (node.topic, 1)];
        let options = api::AcquireOptions::default();
        let acquire = api::Acquire {
            group: BILLING,
            partitions: partitions.clone(),
            records_max: 1,
            bytes_max: 0,
            wait_ms: 100,
            options,
        };
        client.request(acquire, None).await;
        let describe = api::DescribeQueue {
            group: BILLING,
            partitions,
            record_offset: None,
            with_settled: false,
            filter: String::new(),
        };
        let Message::QueueDescription(queue) = client.request(describe, None).await.message else {
            panic!("expected QueueDescription")
        };
        assert_eq!(queue.details.iter().map(|it| it.oldest_timestamp).collect::<Vec<_>>(), [None, Some(1_000)]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn queue_request_is_limited_by_its_numbers_of_partitions_and_records() {
    run_local(async {
        let node = test_node().await;
        node.set("queue.billing", "").await;
        let mut client = node.client().await;
        let partitions_max = highwater_protocol::limits::PARTITIONS_PER_SESSION_MAX as usize;
        let records_max = highwater_protocol::limits::QUEUE_SETTLED_MAX as u64;

        for (partitions, records, expected) in [
            (partitions_max, 0, Kind::Settled),
            (partitions_max + 1, 0, Kind::Refused),
            (1, records_max, Kind::Settled),
            (1, records_max + 1, Kind::Refused),
        ] {
            let lease = api::Lease { first: 1_000, end: 1_000 + records, id: 1, ..api::Lease::default() };
            let leases = Vec::from_iter((records > 0).then_some(lease));
            let partition =
                api::RenewPartition { topic: node.topic, partition: 0, leases, running_alone: None, lease_ms: None };
            let renew = api::Renew { group: BILLING, partitions: vec![partition; partitions] };
            assert_eq!(client.request(renew, None).await.message.kind(), expected, "{partitions}, {records}");
        }
    })
    .await;
}

//! Tests that each produced record is acknowledged or fails in time, and that no failure goes unreported.

use crate::{
    Client, ProduceError, Record, SendError,
    testing::{FakeCluster, Fault},
};
use bytes::Bytes;
use highwater_protocol::{
    api::Code,
    batch::Compression,
    types::{Position, TopicName},
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, timeout};

const SHORT_WAIT: Duration = Duration::from_secs(1);

async fn single_node_cluster(settings: &[(&str, &str)]) -> (FakeCluster, TopicName, Client) {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.set_settings(&topic, settings));
    let client = cluster.client().await;
    (cluster, topic, client)
}

#[tokio::test(start_paused = true)]
async fn producer_fails_all_records_within_one_delivery_timeout_when_no_node_responds() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 12);
    let client = cluster.client().await;
    client.topic(&topic).await.unwrap();
    (1..=3).for_each(|node| cluster.silence(node));
    let producer = client.producer().delivery_timeout(Duration::from_secs(3)).build();

    let started = Instant::now();
    let mut receipts = Vec::new();
    for partition in 0..12 {
        receipts.push(producer.send(Record::new(topic.clone(), "x").partition(partition)).await.unwrap());
    }

    for receipt in receipts {
        assert!(matches!(receipt.await, Err(ProduceError::TimedOut { .. })));
    }
    assert_eq!(started.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_fails_both_pending_and_subsequent_producer_sends() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let lingering = client.producer().linger(Duration::from_secs(60)).build();
    let record = |partition| Record::new(topic.clone(), "x").partition(partition);
    for partition in 0..2 {
        producer.send(record(partition)).await.unwrap().await.unwrap();
    }

    cluster.silence(1);
    let sent = producer.send(record(0)).await.unwrap();
    let waiting = lingering.send(record(1)).await.unwrap();
    tokio::time::sleep(SHORT_WAIT).await;
    client.close();

    for receipt in [sent, waiting] {
        let error = timeout(SHORT_WAIT, receipt).await.expect("the receipt should resolve").unwrap_err();
        assert!(error.to_string().contains("closed"), "{error}");
    }
    for producer in [&producer, &lingering] {
        assert_eq!(timeout(SHORT_WAIT, producer.send(record(1))).await.unwrap().err(), Some(SendError::Closed));
        timeout(SHORT_WAIT, producer.close()).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn producer_flush_reports_failed_sends_whose_results_the_caller_dropped() {
    let (cluster, topic, client) = single_node_cluster(&[]).await;
    let producer = client.producer().batch_bytes(1).build();
    let send = || producer.send(Record::new(topic.clone(), "x"));
    cluster.with_state(|state| {
        state.faults.extend([Fault::Reject(Code::BadBatch), Fault::None, Fault::Reject(Code::BadBatch)])
    });

    drop(send().await.unwrap());
    tokio::time::sleep(SHORT_WAIT).await;
    drop(send().await.unwrap());
    tokio::time::sleep(SHORT_WAIT).await;
    // This failure is reported by its receipt, so the flush does not count it.
    send().await.unwrap().await.unwrap_err();

    let error = producer.flush().await.unwrap_err();
    assert_eq!(error.failures, 1, "{error}");
    assert!(matches!(error.first, ProduceError::Refused { .. }), "{error}");
    producer.flush().await.unwrap();

    cluster.with_state(|state| state.faults.push_back(Fault::Reject(Code::BadBatch)));
    drop(send().await.unwrap());
    tokio::time::sleep(SHORT_WAIT).await;
    assert_eq!(producer.close().await.unwrap_err().failures, 1);
}

/// A cancelled flush has reported nothing to its caller, so the next flush must still report all failures.
#[tokio::test(start_paused = true)]
async fn producer_flush_still_reports_failed_sends_after_an_earlier_flush_was_cancelled() {
    let (cluster, topic, client) = single_node_cluster(&[]).await;
    let producer = client.producer().batch_bytes(1).idempotent(false).build();
    let send = || producer.send(Record::new(topic.clone(), "x"));
    let rejection = || Fault::Reject(Code::BadBatch);
    cluster.with_state(|state| state.faults.extend([rejection(), rejection(), Fault::Delay(SHORT_WAIT * 3)]));
    drop(send().await.unwrap());
    tokio::time::sleep(SHORT_WAIT).await;
    drop((send().await.unwrap(), send().await.unwrap()));
    timeout(SHORT_WAIT, producer.flush()).await.unwrap_err();
    assert_eq!(producer.flush().await.unwrap_err().failures, 2);
    producer.flush().await.unwrap();
}

/// Headers count towards a batch's size: records with a large header and a tiny value must not produce batches above
/// the topic's limit.
#[tokio::test(start_paused = true)]
async fn producer_counts_record_headers_towards_the_batch_size_limit() {
    let (cluster, topic, client) = single_node_cluster(&[("max.batch.bytes", "1024")]).await;
    let producer = client.producer().linger(Duration::from_millis(100)).build();
    for _ in 0..30 {
        drop(producer.send(Record::new(topic.clone(), "x").header("source", vec![b'y'; 400])).await.unwrap());
    }
    producer.flush().await.unwrap();
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)).len(), 30);
    assert_eq!(cluster.with_state(|state| state.oversized_batches), 0);
}

#[tokio::test(start_paused = true)]
async fn producer_with_maximum_batch_size_delivers_thousands_of_small_records() {
    let (cluster, topic, client) = single_node_cluster(&[]).await;
    let producer = client.producer().batch_bytes(1 << 20).linger(SHORT_WAIT).build();
    for _ in 0..3_000 {
        drop(producer.send(Record::new(topic.clone(), vec![b'x'; 200]).header("a", vec![b'y'; 200])).await.unwrap());
    }
    producer.flush().await.unwrap();
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)).len(), 3_000);
}

/// The topic's `max.batch.bytes` is lowered while batches of the old size wait: they are split, and all records arrive
/// in order.
#[tokio::test(start_paused = true)]
async fn producer_splits_pending_batches_after_topic_lowers_its_batch_size_limit() {
    for idempotent in [true, false] {
        let (cluster, topic, client) = single_node_cluster(&[("max.batch.bytes", "16384")]).await;
        let producer = client.producer().idempotent(idempotent).build();
        let value = |n: u32| format!("{n:0100}");
        let send = |n: u32| producer.send(Record::new(topic.clone(), value(n)));
        send(0).await.unwrap().await.unwrap();

        cluster.with_state(|state| state.faults.push_back(Fault::Delay(Duration::from_millis(300))));
        let mut receipts = Vec::new();
        for n in 1..2_000 {
            receipts.push(send(n).await.unwrap());
        }
        cluster.with_state(|state| state.set_settings(&topic, &[("max.batch.bytes", "2048")]));

        for (n, receipt) in (1..).zip(receipts) {
            let acked = receipt.await.unwrap_or_else(|error| panic!("record {n}: {error}"));
            assert_eq!(acked.offset, Some(n));
        }
        let expected: Vec<_> = (0..2_000).map(value).collect();
        assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), expected);

        // The producer now knows the new limit, so no further batch is rejected.
        let rejected = cluster.with_state(|state| state.oversized_batches);
        assert!(rejected > 0);
        for n in 0..100 {
            drop(send(n).await.unwrap());
        }
        producer.flush().await.unwrap();
        assert_eq!(cluster.with_state(|state| state.oversized_batches), rejected);
    }
}

#[tokio::test(start_paused = true)]
async fn producer_fails_only_the_oversized_record_and_delivers_the_others() {
    let (cluster, topic, client) = single_node_cluster(&[]).await;
    let producer = client.producer().linger(Duration::from_millis(10)).build();
    cluster.with_state(|state| state.set_settings(&topic, &[("max.batch.bytes", "1024")]));

    let mut receipts = Vec::new();
    for n in 0..8 {
        let value = vec![b'x'; if n == 3 { 2_000 } else { 10 }];
        receipts.push(producer.send(Record::new(topic.clone(), value)).await.unwrap());
    }

    for (n, receipt) in receipts.into_iter().enumerate() {
        match receipt.await {
            Err(ProduceError::Refused { refused, .. }) if n == 3 => assert_eq!(refused.code, Code::BatchTooLarge),
            outcome => drop(outcome.unwrap()),
        }
    }
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)).len(), 7);
}

#[tokio::test(start_paused = true)]
async fn producer_fills_a_batch_with_keyless_records_before_switching_partition() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 12);
    let client = cluster.client().await;
    let producer = client.producer().batch_bytes(2_000).linger(SHORT_WAIT).build();
    let mut partitions = Vec::new();
    for _ in 0..400 {
        partitions.push(producer.send(Record::new(topic.clone(), "0123456789")).await.unwrap().partition());
    }
    let changes = partitions.windows(2).filter(|pair| pair[0] != pair[1]).count();
    assert!((1..=4).contains(&changes), "{changes}");
    producer.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn producer_does_not_send_keyless_records_to_offline_partition() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 3);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let record = || Record::new(topic.clone(), "x");
    let first = producer.send(record()).await.unwrap().await.unwrap().partition;

    cluster.with_state(|state| {
        let topic_partition = state.topic_partition(&topic, first);
        state.offline.insert(topic_partition);
        state.metadata_version += 1;
    });
    client.nodes().await.unwrap();

    for _ in 0..10 {
        assert_ne!(producer.send(record()).await.unwrap().await.unwrap().partition, first);
    }
}

#[tokio::test(start_paused = true)]
async fn producer_hashes_empty_key_to_a_partition_like_any_other_key() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 12);
    let client = cluster.client().await;
    let mut chosen = BTreeSet::new();
    for _ in 0..8 {
        let producer = client.producer().build();
        let acked = producer.send(Record::new(topic.clone(), "x").key("")).await.unwrap().await.unwrap();
        chosen.insert(acked.partition);
    }
    // The murmur2 hash of the empty key is 275646681.
    assert_eq!(chosen, [275_646_681 % 12].into());
}

#[tokio::test(start_paused = true)]
async fn null_and_empty_record_fields_stay_distinct_from_producer_to_consumer() {
    let (_cluster, topic, client) = single_node_cluster(&[]).await;
    let producer = client.producer().build();
    let fields = [None, Some(Bytes::new()), Some(Bytes::from("x"))];

    let mut sent = Vec::new();
    for key in &fields {
        for value in &fields {
            let mut record = Record::new(topic.clone(), "").header("empty", "");
            record.headers.push(highwater_protocol::batch::RecordHeader { name: "null".into(), value: None });
            (record.key, record.value) = (key.clone(), value.clone());
            producer.send(record.clone()).await.unwrap().await.unwrap();
            sent.push((record.key, record.value, record.headers));
        }
    }

    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut received = Vec::new();
    while received.len() < sent.len() {
        let records =
            timeout(SHORT_WAIT, consumer.poll(SHORT_WAIT * 2)).await.expect("more records should arrive").unwrap();
        received.extend(records.into_iter().map(|record| (record.key, record.value, record.headers)));
    }
    assert_eq!(received, sent);
}

/// Batches of different compression in one log are all read: zstd from the topic's setting, lz4 from a producer's, and
/// none for a batch that is too small to be compressed.
#[tokio::test(start_paused = true)]
async fn consumer_reads_partition_whose_batches_use_different_compression_codecs() {
    let (cluster, topic, client) = single_node_cluster(&[("compression", "zstd")]).await;
    let topic_default = client.producer().build();
    let lz4 = client.producer().compression(Compression::Lz4).build();
    let values = ["a".repeat(5_000), "b".repeat(5_000), "c".into()];
    for (producer, value) in [(&topic_default, 0), (&lz4, 1), (&lz4, 2)] {
        producer.send(Record::new(topic.clone(), values[value].clone())).await.unwrap().await.unwrap();
    }

    let codecs: Vec<_> =
        cluster.with_state(|state| state.batches(&topic, 0)).into_iter().map(|(_, codec)| codec).collect();
    assert_eq!(codecs, [Compression::Zstd, Compression::Lz4, Compression::None]);

    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut received = Vec::new();
    while received.len() < 3 {
        let records =
            timeout(SHORT_WAIT, consumer.poll(SHORT_WAIT * 2)).await.expect("more records should arrive").unwrap();
        received.extend(records.into_iter().map(|record| String::from_utf8(record.value.unwrap().to_vec()).unwrap()));
    }
    assert_eq!(received, values);
}

mod publisher {
    use super::*;
    use crate::actors::{Publish, Publisher};
    use actix::Actor as _;
    use tokio::task::LocalSet;

    #[tokio::test(start_paused = true)]
    async fn publisher_actor_does_not_delay_valid_records_behind_those_for_unknown_topic() {
        let (cluster, topic, client) = single_node_cluster(&[]).await;
        let published = async {
            let publisher = Publisher::new(client.producer().build()).start();
            let publish =
                |topic: &TopicName, n: u32| publisher.send(Publish(Record::new(topic.clone(), n.to_string())));
            let to_unknown_topic: Vec<_> = (0..20).map(|n| publish(&"nowhere".parse().unwrap(), n)).collect();
            let good: Vec<_> = (0..20).map(|n| publish(&topic, n)).collect();

            let started = Instant::now();
            for response in futures_util::future::join_all(good).await {
                response.unwrap().unwrap();
            }
            assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
            for response in futures_util::future::join_all(to_unknown_topic).await {
                response.unwrap().unwrap_err();
            }
            assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
        };

        LocalSet::new().run_until(published).await;
        let expected: Vec<_> = (0..20).map(|n| n.to_string()).collect();
        assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), expected);
    }

    /// Records for a missing partition of an existing topic fail without delaying the records for its other partition.
    #[tokio::test(start_paused = true)]
    async fn publisher_actor_does_not_delay_valid_records_behind_those_for_unknown_partition() {
        let (cluster, topic, client) = single_node_cluster(&[]).await;
        let published = async {
            let publisher = Publisher::new(client.producer().build()).start();
            let publish = |partition| publisher.send(Publish(Record::new(topic.clone(), "x").partition(partition)));
            let started = Instant::now();
            let responses = (0..200).map(|n| publish(if n % 2 == 0 { 0 } else { 7 }));
            let responses = futures_util::future::join_all(responses).await;
            let (good, bad): (Vec<_>, Vec<_>) = responses.into_iter().map(Result::unwrap).partition(Result::is_ok);
            assert_eq!((good.len(), bad.len()), (100, 100), "{:?}", bad.first());
            assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
        };
        LocalSet::new().run_until(published).await;
        assert_eq!(cluster.with_state(|state| state.values(&topic, 0)).len(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn publisher_actor_sends_record_that_is_larger_than_its_buffer() {
        let (_cluster, topic, client) = single_node_cluster(&[]).await;
        let published = async {
            let producer = client.producer().compression(Compression::Lz4).build();
            let publisher = Publisher::new(producer).start();
            let large = Record::new(topic, vec![0; 9 << 20]);
            publisher.send(Publish(large)).await.unwrap().unwrap();
        };
        LocalSet::new().run_until(published).await;
    }
}

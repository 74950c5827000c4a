//! Tests that each produced record is acknowledged or fails in time, and that no failure goes unreported.

use crate::{
    api::Code,
    batch::Compression,
    client::{
        Client, ProduceError, Record, SendError,
        testing::{Fault, World},
    },
    types::{Position, TopicName},
};
use bytes::Bytes;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, timeout};

const SOON: Duration = Duration::from_secs(1);

async fn one_node(settings: &[(&str, &str)]) -> (World, TopicName, Client) {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    world.with(|state| state.set(&topic, settings));
    let client = world.client().await;
    (world, topic, client)
}

#[tokio::test(start_paused = true)]
async fn time_runs_out_for_all_at_once_while_no_node_answers() {
    let world = World::new(3);
    let topic = world.topic("t", 12);
    let client = world.client().await;
    client.topic(&topic).await.unwrap();
    (1..=3).for_each(|node| world.silence(node));
    let producer = client.producer().delivery_timeout(Duration::from_secs(3)).build();

    let begun = Instant::now();
    let mut receipts = Vec::new();
    for partition in 0..12 {
        receipts.push(producer.send(Record::new(topic.clone(), "x").partition(partition)).await.unwrap());
    }

    for receipt in receipts {
        assert!(matches!(receipt.await, Err(ProduceError::TimedOut { .. })));
    }
    assert_eq!(begun.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_closed_client_fails_what_is_under_way_and_what_comes() {
    let world = World::new(2);
    let topic = world.topic("t", 2);
    let client = world.client().await;
    let producer = client.producer().build();
    let patient = client.producer().linger(Duration::from_secs(60)).build();
    let record = |partition| Record::new(topic.clone(), "x").partition(partition);
    for partition in 0..2 {
        producer.send(record(partition)).await.unwrap().await.unwrap();
    }

    world.silence(1);
    let sent = producer.send(record(0)).await.unwrap();
    let waiting = patient.send(record(1)).await.unwrap();
    tokio::time::sleep(SOON).await;
    client.close();

    for receipt in [sent, waiting] {
        let error = timeout(SOON, receipt).await.expect("the receipt should resolve").unwrap_err();
        assert!(error.to_string().contains("closed"), "{error}");
    }
    for producer in [&producer, &patient] {
        assert_eq!(timeout(SOON, producer.send(record(1))).await.unwrap().err(), Some(SendError::Closed));
        timeout(SOON, producer.close()).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_that_no_receipt_told_is_told_by_the_next_flush() {
    let (world, topic, client) = one_node(&[]).await;
    let producer = client.producer().batch_bytes(1).build();
    let send = || producer.send(Record::new(topic.clone(), "x"));
    world
        .with(|state| state.faults.extend([Fault::Refuse(Code::BadBatch), Fault::None, Fault::Refuse(Code::BadBatch)]));

    drop(send().await.unwrap());
    tokio::time::sleep(SOON).await;
    drop(send().await.unwrap());
    tokio::time::sleep(SOON).await;
    // This failure is reported by its receipt, so the flush does not count it.
    send().await.unwrap().await.unwrap_err();

    let error = producer.flush().await.unwrap_err();
    assert_eq!(error.failures, 1, "{error}");
    assert!(matches!(error.first, ProduceError::Refused { .. }), "{error}");
    producer.flush().await.unwrap();

    world.with(|state| state.faults.push_back(Fault::Refuse(Code::BadBatch)));
    drop(send().await.unwrap());
    tokio::time::sleep(SOON).await;
    assert_eq!(producer.close().await.unwrap_err().failures, 1);
}

/// A cancelled flush has reported nothing to its caller, so the next flush must still report all failures.
#[tokio::test(start_paused = true)]
async fn a_flush_that_is_dropped_takes_no_failure_with_it() {
    let (world, topic, client) = one_node(&[]).await;
    let producer = client.producer().batch_bytes(1).idempotent(false).build();
    let send = || producer.send(Record::new(topic.clone(), "x"));
    let refused = || Fault::Refuse(Code::BadBatch);
    world.with(|state| state.faults.extend([refused(), refused(), Fault::Delay(SOON * 3)]));
    drop(send().await.unwrap());
    tokio::time::sleep(SOON).await;
    drop((send().await.unwrap(), send().await.unwrap()));
    timeout(SOON, producer.flush()).await.unwrap_err();
    assert_eq!(producer.flush().await.unwrap_err().failures, 2);
    producer.flush().await.unwrap();
}

/// Headers count towards a batch's size: records with a large header and a tiny value must not produce batches above
/// the topic's limit.
#[tokio::test(start_paused = true)]
async fn headers_count_for_the_size_of_a_batch() {
    let (world, topic, client) = one_node(&[("max.batch.bytes", "1024")]).await;
    let producer = client.producer().linger(Duration::from_millis(100)).build();
    for _ in 0..30 {
        drop(producer.send(Record::new(topic.clone(), "x").header("source", vec![b'y'; 400])).await.unwrap());
    }
    producer.flush().await.unwrap();
    assert_eq!(world.with(|state| state.values(&topic, 0)).len(), 30);
    assert_eq!(world.with(|state| state.too_large), 0);
}

#[tokio::test(start_paused = true)]
async fn the_largest_batches_that_may_be_set_take_small_records() {
    let (world, topic, client) = one_node(&[]).await;
    let producer = client.producer().batch_bytes(1 << 20).linger(SOON).build();
    for _ in 0..3_000 {
        drop(producer.send(Record::new(topic.clone(), vec![b'x'; 200]).header("a", vec![b'y'; 200])).await.unwrap());
    }
    producer.flush().await.unwrap();
    assert_eq!(world.with(|state| state.values(&topic, 0)).len(), 3_000);
}

/// The topic's `max.batch.bytes` is lowered while batches of the old size wait: they are split, and all records arrive
/// in order.
#[tokio::test(start_paused = true)]
async fn batches_that_have_become_too_large_are_sent_in_parts() {
    for idempotent in [true, false] {
        let (world, topic, client) = one_node(&[("max.batch.bytes", "16384")]).await;
        let producer = client.producer().idempotent(idempotent).build();
        let value = |n: u32| format!("{n:0100}");
        let send = |n: u32| producer.send(Record::new(topic.clone(), value(n)));
        send(0).await.unwrap().await.unwrap();

        world.with(|state| state.faults.push_back(Fault::Delay(Duration::from_millis(300))));
        let mut receipts = Vec::new();
        for n in 1..2_000 {
            receipts.push(send(n).await.unwrap());
        }
        world.with(|state| state.set(&topic, &[("max.batch.bytes", "2048")]));

        for (n, receipt) in (1..).zip(receipts) {
            let acked = receipt.await.unwrap_or_else(|error| panic!("record {n}: {error}"));
            assert_eq!(acked.offset, Some(n));
        }
        let expected: Vec<_> = (0..2_000).map(value).collect();
        assert_eq!(world.with(|state| state.values(&topic, 0)), expected);

        // The producer now knows the new limit, so no further batch is rejected.
        let refused = world.with(|state| state.too_large);
        assert!(refused > 0);
        for n in 0..100 {
            drop(send(n).await.unwrap());
        }
        producer.flush().await.unwrap();
        assert_eq!(world.with(|state| state.too_large), refused);
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_is_too_large_fails_alone() {
    let (world, topic, client) = one_node(&[]).await;
    let producer = client.producer().linger(Duration::from_millis(10)).build();
    world.with(|state| state.set(&topic, &[("max.batch.bytes", "1024")]));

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
    assert_eq!(world.with(|state| state.values(&topic, 0)).len(), 7);
}

#[tokio::test(start_paused = true)]
async fn small_records_without_a_key_fill_a_batch_before_they_go_elsewhere() {
    let world = World::new(3);
    let topic = world.topic("t", 12);
    let client = world.client().await;
    let producer = client.producer().batch_bytes(2_000).linger(SOON).build();
    let mut partitions = Vec::new();
    for _ in 0..400 {
        partitions.push(producer.send(Record::new(topic.clone(), "0123456789")).await.unwrap().partition());
    }
    let changes = partitions.windows(2).filter(|pair| pair[0] != pair[1]).count();
    assert!((1..=4).contains(&changes), "{changes}");
    producer.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn records_without_a_key_leave_a_partition_that_goes_offline() {
    let world = World::new(3);
    let topic = world.topic("t", 3);
    let client = world.client().await;
    let producer = client.producer().build();
    let record = || Record::new(topic.clone(), "x");
    let first = producer.send(record()).await.unwrap().await.unwrap().partition;

    world.with(|state| {
        let at = state.at(&topic, first);
        state.offline.insert(at);
        state.metadata_version += 1;
    });
    client.nodes().await.unwrap();

    for _ in 0..10 {
        assert_ne!(producer.send(record()).await.unwrap().await.unwrap().partition, first);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_key_is_a_key() {
    let world = World::new(3);
    let topic = world.topic("t", 12);
    let client = world.client().await;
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
async fn what_is_null_and_what_is_empty_stays_so() {
    let (_world, topic, client) = one_node(&[]).await;
    let producer = client.producer().build();
    let fields = [None, Some(Bytes::new()), Some(Bytes::from("x"))];

    let mut sent = Vec::new();
    for key in &fields {
        for value in &fields {
            let mut record = Record::new(topic.clone(), "").header("empty", "");
            record.headers.push(crate::batch::RecordHeader { name: "null".into(), value: None });
            (record.key, record.value) = (key.clone(), value.clone());
            producer.send(record.clone()).await.unwrap().await.unwrap();
            sent.push((record.key, record.value, record.headers));
        }
    }

    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut given = Vec::new();
    while given.len() < sent.len() {
        let records = timeout(SOON, consumer.poll(SOON * 2)).await.expect("more records should arrive").unwrap();
        given.extend(records.into_iter().map(|record| (record.key, record.value, record.headers)));
    }
    assert_eq!(given, sent);
}

/// Batches of different compression in one log are all read: zstd from the topic's setting, lz4 from a producer's, and
/// none for a batch that is too small to be compressed.
#[tokio::test(start_paused = true)]
async fn a_batch_is_read_as_it_was_compressed() {
    let (world, topic, client) = one_node(&[("compression", "zstd")]).await;
    let as_the_topic = client.producer().build();
    let lz4 = client.producer().compression(Compression::Lz4).build();
    let values = ["a".repeat(5_000), "b".repeat(5_000), "c".into()];
    for (producer, value) in [(&as_the_topic, 0), (&lz4, 1), (&lz4, 2)] {
        producer.send(Record::new(topic.clone(), values[value].clone())).await.unwrap().await.unwrap();
    }

    let codecs: Vec<_> = world.with(|state| state.batches(&topic, 0)).into_iter().map(|(_, codec)| codec).collect();
    assert_eq!(codecs, [Compression::Zstd, Compression::Lz4, Compression::None]);

    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut given = Vec::new();
    while given.len() < 3 {
        let records = timeout(SOON, consumer.poll(SOON * 2)).await.expect("more records should arrive").unwrap();
        given.extend(records.into_iter().map(|record| String::from_utf8(record.value.unwrap().to_vec()).unwrap()));
    }
    assert_eq!(given, values);
}

#[cfg(feature = "actix")]
mod published {
    use super::*;
    use crate::embed::{Publish, Publisher};
    use actix::Actor as _;
    use tokio::task::LocalSet;

    #[tokio::test(start_paused = true)]
    async fn messages_to_a_topic_that_is_not_there_hold_up_no_others() {
        let (world, topic, client) = one_node(&[]).await;
        let published = async {
            let publisher = Publisher::new(client.producer().build()).start();
            let publish =
                |topic: &TopicName, n: u32| publisher.send(Publish(Record::new(topic.clone(), n.to_string())));
            let nowhere: Vec<_> = (0..20).map(|n| publish(&"nowhere".parse().unwrap(), n)).collect();
            let good: Vec<_> = (0..20).map(|n| publish(&topic, n)).collect();

            let begun = Instant::now();
            for answer in futures_util::future::join_all(good).await {
                answer.unwrap().unwrap();
            }
            assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
            for answer in futures_util::future::join_all(nowhere).await {
                answer.unwrap().unwrap_err();
            }
            assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
        };

        LocalSet::new().run_until(published).await;
        let expected: Vec<_> = (0..20).map(|n| n.to_string()).collect();
        assert_eq!(world.with(|state| state.values(&topic, 0)), expected);
    }

    /// Records for a missing partition of an existing topic fail without delaying the records for its other partition.
    #[tokio::test(start_paused = true)]
    async fn messages_to_a_partition_that_is_not_there_hold_up_no_others() {
        let (world, topic, client) = one_node(&[]).await;
        let published = async {
            let publisher = Publisher::new(client.producer().build()).start();
            let publish = |partition| publisher.send(Publish(Record::new(topic.clone(), "x").partition(partition)));
            let begun = Instant::now();
            let answers = (0..200).map(|n| publish(if n % 2 == 0 { 0 } else { 7 }));
            let answers = futures_util::future::join_all(answers).await;
            let (good, bad): (Vec<_>, Vec<_>) = answers.into_iter().map(Result::unwrap).partition(Result::is_ok);
            assert_eq!((good.len(), bad.len()), (100, 100), "{:?}", bad.first());
            assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
        };
        LocalSet::new().run_until(published).await;
        assert_eq!(world.with(|state| state.values(&topic, 0)).len(), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_record_larger_than_what_may_wait_is_published() {
        let (_world, topic, client) = one_node(&[]).await;
        let published = async {
            let producer = client.producer().compression(Compression::Lz4).build();
            let publisher = Publisher::new(producer).start();
            let large = Record::new(topic, vec![0; 9 << 20]);
            publisher.send(Publish(large)).await.unwrap().unwrap();
        };
        LocalSet::new().run_until(published).await;
    }
}

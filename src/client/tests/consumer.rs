//! Tests of consumers outside of a consumer group, which are assigned their partitions or topics directly.

use crate::{
    Client, Code, ConsumeError, Consumer, Delivery, Record,
    consumer::{Notice, OutOfRange},
    testing::FakeCluster,
};
use bytes::Bytes;
use futures_util::StreamExt;
use highwater_protocol::{
    batch::{Compression, RecordHeader},
    types::{Position, TopicName},
};
use std::time::Duration;
use tokio::time::Instant;

const LONG_WAIT: Duration = Duration::from_secs(20);

async fn assigned_consumer(client: &Client, topic: &TopicName, partitions: u32, from: Position) -> Consumer {
    let assignments = (0..partitions).map(|partition| (topic.clone(), partition, from));
    client.consumer().assign(assignments).await.unwrap()
}

fn value_of(delivery: &Delivery) -> String {
    String::from_utf8(delivery.value.clone().unwrap().to_vec()).unwrap()
}

async fn poll_exactly(consumer: &mut Consumer, n: usize) -> Vec<Delivery> {
    let mut records = Vec::new();
    while records.len() < n {
        let polled = consumer.poll(LONG_WAIT).await.unwrap();
        assert!(!polled.is_empty(), "received only {} of {n} records", records.len());
        records.extend(polled);
    }
    assert_eq!(records.len(), n);
    records
}

#[tokio::test(start_paused = true)]
async fn consumer_reads_in_order_and_long_polls_at_log_end() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 3);
    cluster.with_state(|state| (0..3).for_each(|p| state.append(&topic, p, &["a", "b", "c"])));
    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic, 3, Position::Earliest).await;

    let records = poll_exactly(&mut consumer, 9).await;
    for partition in 0..3 {
        let in_partition: Vec<_> =
            records.iter().filter(|d| d.partition == partition).map(|d| (d.offset, value_of(d))).collect();
        assert_eq!(in_partition, [(0, "a".into()), (1, "b".into()), (2, "c".into())]);
    }
    assert!(records.iter().all(|d| d.attempt == 1 && !d.redelivered && d.leader_epoch == 1));
    let started = Instant::now();
    assert_eq!(consumer.poll(Duration::from_secs(30)).await.unwrap(), []);
    assert_eq!(started.elapsed().as_secs(), 30);
    // One long poll per node and second while the topic is idle.
    assert!(client.stats().fetch_requests < 3 * 33, "{:?}", client.stats());

    let started = Instant::now();
    let (next, ()) = tokio::join!(consumer.poll(LONG_WAIT), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.with_state(|state| state.append(&topic, 1, &["d"]));
    });
    assert_eq!(next.unwrap().iter().map(value_of).collect::<Vec<_>>(), ["d"]);
    assert!(started.elapsed() < Duration::from_millis(2_050), "{:?}", started.elapsed());
    assert_eq!(consumer.position(&topic, 1), Some(4));
    assert_eq!(consumer.high_watermark(&topic, 1), Some(4));
    assert_eq!(client.stats().connections, 3);
}

#[tokio::test(start_paused = true)]
async fn consumer_reads_from_the_position_given_to_assign_or_seek() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["0", "1", "2", "3", "4"]));
    let client = cluster.client().await;

    let mut consumer = assigned_consumer(&client, &topic, 1, Position::Offset(3)).await;
    assert_eq!(poll_exactly(&mut consumer, 2).await[0].offset, 3);
    consumer.seek(&topic, 0, Position::Offset(1)).unwrap();
    assert_eq!(poll_exactly(&mut consumer, 4).await[0].offset, 1);
    consumer.seek(&topic, 0, Position::Earliest).unwrap();
    assert_eq!(poll_exactly(&mut consumer, 5).await[0].offset, 0);

    let mut latest = assigned_consumer(&client, &topic, 1, Position::Latest).await;
    assert_eq!(latest.poll(Duration::from_secs(1)).await.unwrap(), []);
    cluster.with_state(|state| state.append(&topic, 0, &["5"]));
    assert_eq!(poll_exactly(&mut latest, 1).await[0].offset, 5);

    let unknown = client.consumer().assign([(topic.clone(), 1, Position::Earliest)]).await.err();
    assert_eq!(unknown, Some(ConsumeError::UnknownPartition { topic, partition: 1 }));
}

#[tokio::test(start_paused = true)]
async fn consumer_delivers_nothing_from_paused_partition_while_other_partitions_continue() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic, 2, Position::Earliest).await;

    consumer.pause(&topic, 0).unwrap();
    cluster.with_state(|state| (0..2).for_each(|p| state.append(&topic, p, &["x", "y"])));
    assert!(poll_exactly(&mut consumer, 2).await.iter().all(|d| d.partition == 1));
    assert_eq!(consumer.poll(Duration::from_secs(1)).await.unwrap(), []);

    consumer.resume(&topic, 0).unwrap();
    assert!(poll_exactly(&mut consumer, 2).await.iter().all(|d| d.partition == 0));
    assert!(matches!(consumer.pause(&topic, 7), Err(ConsumeError::NotAssigned { .. })));
}

#[tokio::test(start_paused = true)]
async fn consumer_keeps_reading_when_leader_changes_or_disconnects_or_stops_responding() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic, 2, Position::Earliest).await;

    let mut expected = 0;
    for round in 0..6u32 {
        match round {
            1 => cluster.with_state(|state| state.set_leader(&topic, 0, 2)),
            2 => cluster.disconnect(2),
            3 => cluster.with_state(|state| state.set_leader(&topic, 0, 3)),
            4 => {
                cluster.silence(3);
                tokio::time::sleep(Duration::from_secs(1)).await;
                cluster.with_state(|state| state.set_leader(&topic, 0, 1));
            }
            5 => cluster.restore(3),
            _ => {}
        }

        cluster.with_state(|state| state.append(&topic, 0, &["x", "y"]));
        let started = Instant::now();
        let records = poll_exactly(&mut consumer, 2).await;
        assert_eq!(records.iter().map(|d| d.offset).collect::<Vec<_>>(), [expected, expected + 1], "round {round}");
        assert!(started.elapsed() < Duration::from_millis(2_500), "round {round}: {:?}", started.elapsed());
        expected += 2;
    }

    let stats = client.stats();
    assert!(stats.fetch_refused_not_leader > 0, "{stats:?}");
    assert_eq!((stats.refused_twice, stats.sent_after_refusal), (0, 0), "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn consumer_applies_its_out_of_range_policy_when_offset_is_below_log_start() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    for n in 0..10 {
        cluster.with_state(|state| state.append(&topic, 0, &[&n.to_string()]));
    }

    let apply_retention = |state: &mut crate::testing::ClusterState| {
        let topic_partition = state.topic_partition(&topic, 0);
        let partition = state.partitions.get_mut(&topic_partition).unwrap();
        partition.start_offset = 4;
        partition.log.retain(|(base, _)| *base >= 4);
    };
    cluster.with_state(apply_retention);

    let client = cluster.client().await;
    let with_policy = |policy| client.consumer().out_of_range(policy).assign([(topic.clone(), 0, Position::Offset(2))]);
    let removed = Notice::Removed { topic: topic.clone(), partition: 0, offsets: 2..4 };

    let mut earliest = with_policy(OutOfRange::Earliest).await.unwrap();
    assert_eq!(poll_exactly(&mut earliest, 6).await[0].offset, 4);
    assert_eq!(earliest.notices(), std::slice::from_ref(&removed));
    assert_eq!(earliest.notices(), [], "the notice should be reported once");

    let mut latest = with_policy(OutOfRange::Latest).await.unwrap();
    assert_eq!(latest.poll(Duration::from_secs(1)).await.unwrap(), []);
    assert_eq!(latest.notices(), [removed]);
    assert_eq!(client.stats().records_removed, 4);
    cluster.with_state(|state| state.append(&topic, 0, &["10"]));
    assert_eq!(poll_exactly(&mut latest, 1).await[0].offset, 10);

    let mut failing = with_policy(OutOfRange::Error).await.unwrap();
    let error = failing.poll(LONG_WAIT).await.unwrap_err();
    assert_eq!(error.to_string(), "offset 2 is out of range: t/0 starts at offset 4, and earlier records were deleted");
    assert_eq!(failing.poll(Duration::from_secs(1)).await.unwrap(), []);
    failing.seek(&topic, 0, Position::Earliest).unwrap();
    assert_eq!(poll_exactly(&mut failing, 7).await[0].offset, 4);
}

#[tokio::test(start_paused = true)]
async fn consumer_applies_its_out_of_range_policy_when_offset_is_past_log_end() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["0", "1", "2"]));
    let client = cluster.client().await;
    let with_policy = |policy| client.consumer().out_of_range(policy).assign([(topic.clone(), 0, Position::Offset(9))]);

    let mut failing = with_policy(OutOfRange::Error).await.unwrap();
    let error = failing.poll(LONG_WAIT).await.unwrap_err();
    assert_eq!(error.to_string(), "offset 9 is out of range: t/0 currently ends at offset 3");
    assert_eq!(failing.poll(LONG_WAIT).await.unwrap(), []);
    assert_eq!(
        cluster.with_state(|state| state.offset_queries.clone()),
        [Position::Offset(9)],
        "expected one offset query"
    );
    assert_eq!(client.stats().fetch_requests, 1);
    failing.seek(&topic, 0, Position::Offset(2)).unwrap();
    assert_eq!(poll_exactly(&mut failing, 1).await[0].offset, 2);

    let mut earliest = with_policy(OutOfRange::Earliest).await.unwrap();
    assert_eq!(poll_exactly(&mut earliest, 3).await[0].offset, 0);

    let mut latest = with_policy(OutOfRange::Latest).await.unwrap();
    assert_eq!(latest.poll(Duration::from_secs(1)).await.unwrap(), []);
    cluster.with_state(|state| state.append(&topic, 0, &["3"]));
    assert_eq!(poll_exactly(&mut latest, 1).await[0].offset, 3);
}

/// A new leader may report a lower high watermark than the old one did: a consumer at the end must not get an
/// out-of-range error.
#[tokio::test(start_paused = true)]
async fn consumer_keeps_its_position_when_new_leader_has_stale_high_watermark() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["0", "1", "2"]));
    let client = cluster.client().await;
    let builder = client.consumer().out_of_range(OutOfRange::Error);
    let mut consumer = builder.assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    poll_exactly(&mut consumer, 3).await;

    cluster.with_state(|state| {
        state.set_leader(&topic, 0, 2);
        let topic_partition = state.topic_partition(&topic, 0);
        state.partitions.get_mut(&topic_partition).unwrap().stale_high_watermark = Some(1);
    });

    assert_eq!(consumer.poll(LONG_WAIT).await.unwrap(), []);
    assert_eq!(cluster.with_state(|state| state.offset_queries.clone()), [Position::Earliest, Position::Offset(3)]);
    assert_eq!(consumer.position(&topic, 0), Some(3));
    cluster.with_state(|state| state.append(&topic, 0, &["3"]));
    assert_eq!(poll_exactly(&mut consumer, 1).await[0].offset, 3);
}

#[tokio::test(start_paused = true)]
async fn consumer_delivers_prefetched_records_even_after_retention_deletes_them() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["0", "1", "2", "3", "4"]));
    let client = cluster.client().await;
    let builder = client.consumer().poll_records_max(1);
    let mut consumer = builder.assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    assert_eq!(poll_exactly(&mut consumer, 1).await[0].offset, 0);

    cluster.with_state(|state| {
        (5..10).for_each(|n| state.append(&topic, 0, &[&n.to_string()]));
        let topic_partition = state.topic_partition(&topic, 0);
        let partition = state.partitions.get_mut(&topic_partition).unwrap();
        partition.start_offset = 8;
        partition.log.retain(|(base, _)| *base >= 8);
    });

    tokio::time::sleep(Duration::from_secs(2)).await;
    let fetches = client.stats().fetch_requests;
    assert!(fetches < 15, "{fetches} fetches while the application was not polling");
    let offsets: Vec<_> = poll_exactly(&mut consumer, 6).await.iter().map(|d| d.offset).collect();
    assert_eq!(offsets, [1, 2, 3, 4, 8, 9]);
}

#[tokio::test(start_paused = true)]
async fn consumer_prefetches_no_more_than_its_buffer_size() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let text = "x".repeat(10_000);
    for _ in 0..100 {
        cluster.with_state(|state| state.append(&topic, 0, &[&text]));
    }

    let client = cluster.client().await;
    let builder = client.consumer().prefetch_bytes(100_000).poll_records_max(1);
    let mut consumer = builder.assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    assert_eq!(consumer.poll(LONG_WAIT).await.unwrap().len(), 1);

    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.with_state(|state| state.fetch_bytes_max) <= 100_000);
    let fetch_offset_max = |cluster: &FakeCluster| {
        cluster.with_state(|state| state.fetches.iter().flat_map(|(_, p)| p.iter().map(|(_, o)| *o)).max())
    };
    assert!(fetch_offset_max(&cluster).unwrap() <= 11, "{:?}", fetch_offset_max(&cluster));

    for offset in 1..100 {
        assert_eq!(consumer.poll(LONG_WAIT).await.unwrap()[0].offset, offset);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_with_one_byte_prefetch_buffer_still_delivers_every_record() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 3);
    let text = "x".repeat(60_000);
    cluster.with_state(|state| (0..100).for_each(|n| state.append(&topic, n % 3, &[&text])));
    let client = cluster.client().await;
    let assignments = (0..3).map(|partition| (topic.clone(), partition, Position::Earliest));
    let mut consumer = client.consumer().prefetch_bytes(1).poll_records_max(1).assign(assignments).await.unwrap();

    assert_eq!(consumer.poll(LONG_WAIT).await.unwrap().len(), 1);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let fetch_offset_max =
        cluster.with_state(|state| state.fetches.iter().flat_map(|(_, p)| p.iter().map(|(_, o)| *o)).max());
    assert!(fetch_offset_max <= Some(3), "{fetch_offset_max:?}");

    for _ in 1..100 {
        assert_eq!(consumer.poll(LONG_WAIT).await.unwrap().len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_can_be_read_as_an_async_stream_of_records() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    cluster.with_state(|state| (0..2).for_each(|p| state.append(&topic, p, &["a", "b"])));
    let client = cluster.client().await;
    let consumer = assigned_consumer(&client, &topic, 2, Position::Earliest).await;
    let records: Vec<_> = consumer.take(4).map(|d| value_of(&d.unwrap())).collect().await;
    assert_eq!(records.len(), 4);
    assert_eq!(client.stats().records_delivered, 4);
}

/// A damaged record count makes the batch appear to end before the consumer's position.
#[tokio::test(start_paused = true)]
async fn consumer_returns_error_instead_of_skipping_batch_with_corrupt_header() {
    const LAST_OFFSET_DELTA_END: usize = 27;

    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["a", "b"]));
    cluster.with_state(|state| state.append(&topic, 0, &["c"]));
    cluster.with_state(|state| {
        let topic_partition = state.topic_partition(&topic, 0);
        let (_, batch) = &mut state.partitions.get_mut(&topic_partition).unwrap().log[0];
        let mut bytes = batch.bytes().to_vec();
        bytes[LAST_OFFSET_DELTA_END - 1] = 0;
        *batch = highwater_protocol::batch::Batch::trusted(bytes.into()).unwrap();
    });

    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic, 1, Position::Offset(1)).await;
    let outcome = consumer.poll(LONG_WAIT).await;
    assert!(matches!(outcome, Err(ConsumeError::Damaged { offset: 1, .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn consumer_returns_error_instead_of_delivering_corrupt_batch() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["good"]));
    cluster.with_state(|state| state.append(&topic, 0, &["bad"]));

    cluster.with_state(|state| {
        let topic_partition = state.topic_partition(&topic, 0);
        let (_, batch) = &mut state.partitions.get_mut(&topic_partition).unwrap().log[1];
        let mut bytes = batch.bytes().to_vec();
        *bytes.last_mut().unwrap() ^= 1;
        *batch = highwater_protocol::batch::Batch::trusted(bytes.into()).unwrap();
    });

    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic, 1, Position::Earliest).await;
    let mut outcomes = Vec::new();
    for _ in 0..2 {
        outcomes.push(consumer.poll(LONG_WAIT).await);
    }

    let records: Vec<_> = outcomes.iter().filter_map(|o| o.as_ref().ok()).flatten().map(value_of).collect();
    assert_eq!(records, ["good"]);
    assert!(outcomes.iter().any(|o| matches!(o, Err(ConsumeError::Damaged { offset: 1, .. }))), "{outcomes:?}");
}

/// With a small prefetch buffer the leaders are fetched from round-robin: no leader waits until another's backlog is
/// read.
#[tokio::test(start_paused = true)]
async fn consumer_with_small_buffer_reads_fairly_from_all_partition_leaders() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 3);
    let text = "x".repeat(10_000);
    for _ in 0..100 {
        cluster.with_state(|state| (0..3).for_each(|p| state.append(&topic, p, &[&text])));
    }

    let client = cluster.client().await;
    let assignments = (0..3).map(|partition| (topic.clone(), partition, Position::Earliest));
    let mut consumer = client.consumer().prefetch_bytes(64_000).poll_records_max(1).assign(assignments).await.unwrap();

    let mut counts = [0; 3];
    for _ in 0..150 {
        counts[poll_exactly(&mut consumer, 1).await[0].partition as usize] += 1;
        // Fetches are faster than the application.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(counts.iter().all(|n| *n >= 30), "{counts:?}");
}

/// A partition that a node keeps rejecting is requested in a second fetch, without restarting the slow fetch of the
/// node's other partition.
#[tokio::test(start_paused = true)]
async fn consumer_does_not_restart_slow_fetch_because_another_partition_is_offline() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    let text = "x".repeat(100_000);
    for _ in 0..120 {
        cluster.with_state(|state| state.append(&topic, 0, &[&text]));
    }

    cluster.with_state(|state| {
        let offline = state.topic_partition(&topic, 1);
        // The offline partition is requested again each second.
        state.failing_partitions.insert(offline, Code::Offline);
        // At this bandwidth the other partition's records take four seconds.
        state.bandwidth = Some(3_000_000);
    });

    let client = cluster.client().await;
    let assignments = (0..2).map(|partition| (topic.clone(), partition, Position::Offset(0)));
    let mut consumer = client.consumer().assign(assignments).await.unwrap();

    let started = Instant::now();
    let (mut records, mut errors) = (0, Vec::new());
    while records < 120 {
        match consumer.poll(LONG_WAIT).await {
            Ok(polled) => records += polled.len(),
            Err(error) => errors.push(error),
        }
    }
    assert!(matches!(&errors[..], [error] if error.is_transient()), "{errors:?}");
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
}

/// An offset lookup that waits at a silent leader goes to the new leader as soon as one is elected.
#[tokio::test(start_paused = true)]
async fn consumer_resends_unanswered_offset_lookup_to_new_leader() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["a"]));
    let client = cluster.client().await;
    client.topic(&topic).await.unwrap();

    cluster.silence(1);
    let mut consumer = assigned_consumer(&client, &topic, 1, Position::Earliest).await;
    let started = Instant::now();
    let (records, ()) = tokio::join!(poll_exactly(&mut consumer, 1), async {
        tokio::time::sleep(Duration::from_millis(800)).await;
        cluster.with_state(|state| state.set_leader(&topic, 0, 2));
    });
    assert_eq!(records[0].offset, 0);
    assert!(started.elapsed() < Duration::from_millis(1_200), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn pending_consumer_poll_fails_when_client_is_closed() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let mut polled = assigned_consumer(&client, &topic, 2, Position::Earliest).await;
    let mut paused = assigned_consumer(&client, &topic, 2, Position::Earliest).await;
    let mut streamed = assigned_consumer(&client, &topic, 2, Position::Earliest).await;
    paused.poll(Duration::from_secs(1)).await.unwrap();
    (0..2).for_each(|partition| paused.pause(&topic, partition).unwrap());

    let closing = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        client.close();
    };
    let started = Instant::now();
    let (polled, paused, streamed, ()) = tokio::join!(
        polled.poll(LONG_WAIT),
        paused.poll(LONG_WAIT),
        tokio::time::timeout(LONG_WAIT, streamed.next()),
        closing
    );

    assert_eq!((polled, paused), (Err(ConsumeError::Closed), Err(ConsumeError::Closed)));
    assert_eq!(streamed, Ok(None));
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn consumer_with_fetch_wait_time_of_zero_does_not_busy_loop() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let builder = client.consumer().fetch_wait(Duration::ZERO);
    let mut consumer = builder.assign([(topic.clone(), 0, Position::Earliest)]).await.unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(1)).await.unwrap(), []);
    assert!(client.stats().fetch_requests <= 100, "{:?}", client.stats());
}

/// An unreadable partition is reported once, by an error that names it. Other partitions continue meanwhile, and the
/// unreadable one resumes when it is repaired.
#[tokio::test(start_paused = true)]
async fn consumer_reports_unreadable_partition_once_and_resumes_after_it_is_repaired() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let mut consumer = assigned_consumer(&client, &topic, 2, Position::Earliest).await;
    let damaged = cluster.with_state(|state| state.topic_partition(&topic, 1));

    // A short failure is not reported: the node may repair the log from its peers.
    cluster.with_state(|state| state.failing_partitions.insert(damaged, Code::Internal));
    assert_eq!(consumer.poll(Duration::from_secs(3)).await.unwrap(), []);
    cluster.with_state(|state| state.failing_partitions.remove(&damaged));
    assert_eq!(consumer.poll(Duration::from_secs(3)).await.unwrap(), []);

    cluster.with_state(|state| state.failing_partitions.insert(damaged, Code::Internal));
    let started = Instant::now();
    let result = consumer.poll(Duration::from_secs(60)).await;
    assert!(matches!(&result, Err(ConsumeError::Refused { partition: 1, .. })), "{result:?}");
    assert!(started.elapsed() > Duration::from_secs(4), "{:?}", started.elapsed());
    assert_eq!(consumer.poll(Duration::from_secs(60)).await.unwrap(), [], "the error should be reported once");

    cluster.with_state(|state| (0..2).for_each(|p| state.append(&topic, p, &["a"])));
    assert_eq!(poll_exactly(&mut consumer, 1).await[0].partition, 0);
    cluster.with_state(|state| state.failing_partitions.remove(&damaged));
    assert_eq!(poll_exactly(&mut consumer, 1).await[0].partition, 1);
}

/// A record arrives unchanged: null stays distinct from empty, whatever the compression of its batch.
#[tokio::test(start_paused = true)]
async fn consumer_receives_produced_records_unchanged_with_every_compression_codec() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.set_settings(&topic, &[("compression", "zstd")]));
    let client = cluster.client().await;
    let text = Bytes::from("x".repeat(5_000));
    let empty = Some(Bytes::new());

    let mut sent = Vec::new();
    // The last round uses the topic's compression, with values too small to be compressed.
    for compression in [Some(Compression::Lz4), Some(Compression::Zstd), Some(Compression::None), None] {
        let builder = client.producer();
        let builder = if let Some(compression) = compression { builder.compression(compression) } else { builder };
        let producer = builder.build();
        for value in [Some(text.clone()), empty.clone(), None] {
            for key in [Some(Bytes::from("k")), empty.clone(), None] {
                let value = if compression.is_none() {
                    value.as_ref().map(|value| value.slice(..value.len().min(1)))
                } else {
                    value.clone()
                };
                let headers = vec![
                    RecordHeader::new("h", "1"),
                    RecordHeader { name: "null".into(), value: None },
                    RecordHeader::new("h", ""),
                ];
                let timestamp = Some(i64::try_from(sent.len()).unwrap() + 7);
                let record = Record { topic: topic.clone(), partition: Some(0), timestamp, key, value, headers };

                producer.send(record.clone()).await.unwrap().await.unwrap();
                sent.push(record);
            }
        }
    }

    let used: std::collections::BTreeSet<_> = cluster.with_state(|state| {
        state.batches(&topic, 0).iter().map(|(_, compression)| format!("{compression:?}")).collect()
    });
    assert_eq!(used.into_iter().collect::<Vec<_>>(), ["Lz4", "None", "Zstd"]);

    let mut consumer = assigned_consumer(&client, &topic, 1, Position::Earliest).await;
    let delivered = poll_exactly(&mut consumer, sent.len()).await;
    for (delivered, sent) in delivered.into_iter().zip(sent) {
        let Delivery { topic, partition, timestamp, key, value, headers, .. } = delivered;
        let received = Record { topic, partition: Some(partition), timestamp: Some(timestamp), key, value, headers };
        assert_eq!(received, sent);
    }
}

/// A consumer that follows a whole topic reads added partitions from their first record on, even if its own start
/// position is `Latest`.
#[tokio::test(start_paused = true)]
async fn consumer_of_whole_topic_also_reads_partitions_that_are_added_later() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 1);
    let other = cluster.create_topic("other", 1);
    cluster.with_state(|state| state.append(&topic, 0, &["before"]));
    let client = cluster.client().await;

    // The client's metadata predates the partitions that are added before the consumer starts.
    client.topic(&topic).await.unwrap();
    cluster.with_state(|state| {
        state.add_partitions(&topic, 2);
        state.append(&topic, 1, &["before"]);
    });

    let mut consumer = client.consumer().follow([topic.clone(), other.clone()], Position::Latest).await.unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(1)).await.unwrap(), []);

    cluster.with_state(|state| {
        state.add_partitions(&topic, 4);
        (0..4).for_each(|p| state.append(&topic, p, &["a", "b"]));
        state.append(&other, 0, &["c"]);
    });

    let started = Instant::now();
    let mut records: Vec<_> = poll_exactly(&mut consumer, 9).await.iter().map(|d| (d.partition, value_of(d))).collect();
    records.sort();
    let values = ["0a", "0b", "0c", "1a", "1b", "2a", "2b", "3a", "3b"];
    assert_eq!(records.iter().map(|(partition, value)| format!("{partition}{value}")).collect::<Vec<_>>(), values);
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    assert_eq!(consumer.assignment().len(), 5);

    // Watching for added partitions costs few metadata requests while nothing changes.
    let before = client.stats().metadata_answers;
    assert_eq!(consumer.poll(Duration::from_secs(60)).await.unwrap(), []);
    assert!(client.stats().metadata_answers - before < 200, "{:?}", client.stats());
}

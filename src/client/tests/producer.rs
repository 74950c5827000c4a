//! Tests of a producer's ordering, retries and limits.

use crate::{
    Client, ProduceError, Record, SendError,
    producer::{Producer, Receipt},
    testing::{FakeCluster, Fault},
};
use highwater_protocol::{advice::Advice as _, api::Code, batch::Compression, types::TopicName};
use highwater_raft::clock::advance_on_read;
use std::time::Duration;
use tokio::time::Instant;

fn unbatched_producer(client: &Client) -> Producer {
    // One record per batch.
    client.producer().batch_bytes(1).build()
}

async fn send_range(producer: &Producer, topic: &TopicName, values: std::ops::Range<u32>) -> Vec<Receipt> {
    let mut receipts = Vec::new();
    for value in values {
        receipts.push(producer.send(Record::new(topic.clone(), value.to_string()).partition(0)).await.unwrap());
    }
    receipts
}

/// Sets up three nodes and a topic whose only partition is led by node 1 and has three records.
async fn setup() -> (FakeCluster, TopicName, Client, Producer) {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let producer = unbatched_producer(&client);
    for receipt in send_range(&producer, &topic, 0..3).await {
        receipt.await.unwrap();
    }
    (cluster, topic, client, producer)
}

fn number_strings(values: std::ops::Range<u32>) -> Vec<String> {
    values.map(|n| n.to_string()).collect()
}

/// Sends 40 one-record batches through a script of faults, and checks that all are acknowledged and in the log once, in
/// order, at the acknowledged offsets.
async fn assert_survives_faults(faults: &[Fault]) -> (FakeCluster, Client) {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.faults.extend(faults.iter().cloned()));
    let client = cluster.client().await;
    let producer = unbatched_producer(&client);

    let receipts = send_range(&producer, &topic, 0..40).await;
    for (i, receipt) in receipts.into_iter().enumerate() {
        let acked = receipt.await.unwrap_or_else(|e| panic!("record {i} after {faults:?}: {e}"));
        assert_eq!(acked.offset, Some(i as u64), "after {faults:?}");
    }

    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(0..40), "after {faults:?}");
    let stats = client.stats();
    assert_eq!((stats.refused_twice, stats.sent_after_refusal), (0, 0), "after {faults:?}: {stats:?}");
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn producer_spreads_keyed_records_over_partitions_and_gets_contiguous_offsets_in_each() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 6);
    let client = cluster.client().await;
    let producer = client.producer().build();

    let mut receipts = Vec::new();
    for n in 0..600u32 {
        let record = Record::new(topic.clone(), n.to_string()).key((n % 50).to_string());
        receipts.push(producer.send(record).await.unwrap());
    }
    producer.flush().await.unwrap();

    let mut by_partition = std::collections::BTreeMap::<u32, Vec<u64>>::new();
    for receipt in receipts {
        let acked = receipt.await.unwrap();
        by_partition.entry(acked.partition).or_default().push(acked.offset.unwrap());
    }

    assert!(by_partition.len() > 3, "{by_partition:?}");
    for offsets in by_partition.values() {
        assert_eq!(*offsets, (0..offsets.len() as u64).collect::<Vec<_>>());
    }
    assert_eq!(client.stats().connections, 3, "one connection per node");
}

/// A batch is still sent promptly when its linger time ends between two readings of the clock in the sending task.
#[tokio::test(start_paused = true)]
async fn producer_sends_batch_even_if_linger_time_expires_between_two_readings_of_the_clock() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let producer = client.producer().linger(Duration::from_millis(2)).build();

    advance_on_read(Some((7, Duration::from_micros(600))));
    let mut waits = Vec::new();
    for _ in 0..5_000 {
        let receipt = producer.send(Record::new(topic.clone(), "small")).await.unwrap();
        waits.push(tokio::spawn(async move {
            let started = Instant::now();
            receipt.await.unwrap();
            started.elapsed()
        }));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    producer.close().await.unwrap();
    let mut longest = Duration::ZERO;
    for wait in waits {
        longest = longest.max(wait.await.unwrap());
    }
    advance_on_read(None);

    assert!(longest < Duration::from_secs(1), "a record waited for {longest:?}");
}

#[tokio::test(start_paused = true)]
async fn producer_stops_sending_to_old_leader_after_first_rejection() {
    let (cluster, client) = assert_survives_faults(&[Fault::None, Fault::None, Fault::MoveLeader(2)]).await;
    let rejected = client.stats().produce_refused_not_leader;
    assert!((1..=5).contains(&rejected), "expected 1 to 5 in-flight requests to be rejected, got {rejected}");
    // Requests that node 1 saw after its first rejection were already in flight then.
    let requests = cluster.with_state(|state| state.produce_requests.clone());
    let node_1_sequences: Vec<_> =
        requests.iter().filter(|(_, node, _)| node.0 == 1).map(|(_, _, sequence)| *sequence).collect();
    assert_eq!(node_1_sequences, (0..u32::try_from(2 + rejected).unwrap()).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn producer_writes_records_once_and_in_order_when_retrying_after_disconnects_and_errors() {
    let duplicates = |client: &Client| client.stats().duplicates;
    let (_, client) = assert_survives_faults(&[Fault::AppendAndDisconnect]).await;
    assert!(duplicates(&client) > 0);
    let (_, client) = assert_survives_faults(&[Fault::None, Fault::AppendAndReject(Code::TimedOut)]).await;
    assert!(duplicates(&client) > 0);

    assert_survives_faults(&[Fault::Disconnect]).await;
    for code in [Code::Overloaded, Code::NotReady, Code::NoQuorum, Code::TimedOut, Code::DiskFull, Code::Internal] {
        assert_survives_faults(&[Fault::None, Fault::Reject(code)]).await;
        assert_survives_faults(&[Fault::Reject(code), Fault::None, Fault::Reject(code), Fault::AppendAndReject(code)])
            .await;
    }

    let (_, client) = assert_survives_faults(&[
        Fault::None,
        Fault::AppendAndMoveLeader(2),
        Fault::None,
        Fault::AppendAndMoveLeader(3),
    ])
    .await;
    assert!(duplicates(&client) > 0);

    assert_survives_faults(&[Fault::None, Fault::Reject(Code::OutOfOrderSequence)]).await;
    assert_survives_faults(&[
        Fault::MoveLeader(2),
        Fault::MoveLeader(3),
        Fault::MoveLeader(1),
        Fault::AppendAndDisconnect,
        Fault::MoveLeader(2),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn producer_writes_records_once_and_in_order_under_random_faults() {
    for seed in 0..60u64 {
        let mut random = seed;
        let mut next = |n: u64| crate::host::splitmix64(&mut random) % n;
        let faults: Vec<_> = (0..30)
            .map(|_| match next(12) {
                0 => Fault::Disconnect,
                1 => Fault::AppendAndDisconnect,
                2 => Fault::AppendAndReject(Code::TimedOut),
                3 => Fault::Reject(Code::Overloaded),
                4 => Fault::Reject(Code::NotReady),
                5 => Fault::MoveLeader(u32::try_from(next(3)).unwrap() + 1),
                6 => Fault::Delay(Duration::from_millis(next(400))),
                7 => Fault::AppendAndReject(Code::NoQuorum),
                _ => Fault::None,
            })
            .collect();

        assert_survives_faults(&faults).await;
    }
}

#[tokio::test(start_paused = true)]
async fn producer_switches_to_new_leader_when_old_leader_stops_responding() {
    let (cluster, topic, _client, producer) = setup().await;
    cluster.silence(1);
    let receipts = send_range(&producer, &topic, 3..10).await;
    tokio::time::sleep(Duration::from_millis(800)).await;
    cluster.with_state(|state| state.set_leader(&topic, 0, 2));
    let elected = Instant::now();
    for receipt in receipts {
        receipt.await.unwrap();
    }
    assert!(elected.elapsed() < FAILOVER_TIME_MAX, "{:?}", elected.elapsed());
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(0..10));
}

/// Time that a producer may take to switch to a new leader: a few network delays for metadata, dial and batch, plus one
/// backoff between metadata requests.
const FAILOVER_TIME_MAX: Duration = Duration::from_millis(12 + 20);

/// However long an election takes, the client learns its outcome at once, without repeated metadata requests.
#[tokio::test(start_paused = true)]
async fn producer_discovers_new_leader_immediately_after_election() {
    for wait in (300..4_000).step_by(97).map(Duration::from_millis) {
        let (cluster, topic, client, producer) = setup().await;
        let before = client.stats();

        cluster.silence(1);
        let receipts = send_range(&producer, &topic, 3..10).await;
        let campaign = Duration::from_millis(60);
        tokio::time::sleep(wait - campaign).await;
        // A new epoch without a leader changes the metadata, but gives the client no route.
        cluster.with_state(|state| state.set_leader(&topic, 0, 1));
        tokio::time::sleep(campaign).await;
        cluster.with_state(|state| state.set_leader(&topic, 0, 3));

        let elected = Instant::now();
        for receipt in receipts {
            receipt.await.unwrap();
        }

        // Early on the client may ask the silent node first, and asks the others only 200 ms later.
        let hedge_delay = if wait < Duration::from_millis(500) { Duration::from_millis(200) } else { Duration::ZERO };
        assert!(elected.elapsed() < FAILOVER_TIME_MAX + hedge_delay, "after {wait:?}: {:?}", elected.elapsed());

        let after = client.stats();
        // At most one new connection, to the new leader.
        assert!(after.connections <= before.connections + 1, "after {wait:?}: {after:?}");
        let metadata_responses = u128::from(after.metadata_answers - before.metadata_answers);
        assert!(
            metadata_responses <= 4 + wait.as_millis() / 700,
            "after {wait:?}: {metadata_responses} metadata responses"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn client_slows_its_metadata_requests_when_nodes_answer_at_once_instead_of_long_polling() {
    let (cluster, topic, client, producer) = setup().await;
    let before = client.stats().metadata_answers;
    cluster.with_state(|state| state.skips_metadata_wait = true);
    cluster.silence(1);
    let receipts = send_range(&producer, &topic, 3..10).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let metadata_responses = client.stats().metadata_answers - before;
    assert!(metadata_responses <= 5_000 / 250 + 5, "{metadata_responses} metadata responses");
    cluster.with_state(|state| state.set_leader(&topic, 0, 2));
    for receipt in receipts {
        receipt.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn client_counts_connection_as_lost_after_repeated_request_timeouts() {
    let cluster = FakeCluster::new(1);
    let client = cluster.client().await;
    assert_eq!(client.nodes().await.unwrap().len(), 1);
    // Both bootstrap addresses are silenced.
    (1..=2).for_each(|node| cluster.silence(node));
    for _ in 0..2 {
        client.nodes().await.unwrap_err();
    }
    assert_eq!(client.stats().connections_lost, 1);
}

/// The leader is gone while no request is in flight, so only the slow dial can make the client look for another.
#[tokio::test(start_paused = true)]
async fn producer_finds_new_leader_while_connection_attempt_to_old_leader_hangs() {
    let (cluster, topic, _client, producer) = setup().await;
    cluster.silence(1);
    cluster.disconnect(1);
    cluster.with_state(|state| state.set_leader(&topic, 0, 2));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let started = Instant::now();
    for receipt in send_range(&producer, &topic, 3..10).await {
        receipt.await.unwrap();
    }
    // The new leader is found long before the dial times out.
    assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn idempotent_producer_has_at_most_five_batches_in_flight() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.faults.push_back(Fault::Delay(Duration::from_millis(200))));
    let client = cluster.client().await;
    let producer = unbatched_producer(&client);
    let receipts = send_range(&producer, &topic, 0..20).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.stats().produce_requests, 5);
    for receipt in receipts {
        receipt.await.unwrap();
    }
    assert_eq!(client.stats().produce_requests, 20);
}

#[tokio::test(start_paused = true)]
async fn non_idempotent_producer_has_one_batch_in_flight() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| {
        state.faults.extend([Fault::Delay(Duration::from_millis(200)), Fault::Reject(Code::Overloaded)])
    });
    let client = cluster.client().await;
    let producer = client.producer().batch_bytes(1).idempotent(false).build();
    let receipts = send_range(&producer, &topic, 0..20).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.stats().produce_requests, 1);
    for receipt in receipts {
        receipt.await.unwrap();
    }
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(0..20));
}

#[tokio::test(start_paused = true)]
async fn producer_collects_records_for_the_linger_time_unless_it_is_flushed() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let producer = client.producer().linger(Duration::from_millis(500)).build();

    let started = Instant::now();
    let receipts = send_range(&producer, &topic, 0..10).await;
    for receipt in receipts {
        receipt.await.unwrap();
    }
    assert!(started.elapsed() >= Duration::from_millis(500));
    assert_eq!(client.stats().produce_requests, 1);

    let started = Instant::now();
    let _ = send_range(&producer, &topic, 10..20).await;
    producer.flush().await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(100));
    assert_eq!(client.stats().produce_requests, 2);
}

#[tokio::test(start_paused = true)]
async fn producer_waits_to_accept_a_record_while_its_buffer_is_full() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.faults.push_back(Fault::Delay(Duration::from_millis(300))));
    let client = cluster.client().await;
    let producer = client.producer().buffer_bytes(4_000).batch_bytes(1).build();
    let record = || Record::new(topic.clone(), vec![0; 936]).partition(0);
    for _ in 0..4 {
        drop(producer.send(record()).await.unwrap());
    }

    let started = Instant::now();
    drop(producer.send(record()).await.unwrap());
    assert!(started.elapsed() >= Duration::from_millis(250), "{:?}", started.elapsed());

    let large = Record::new(topic.clone(), vec![0; 5_000]);
    assert!(matches!(producer.send(large).await, Err(SendError::TooLarge { .. })));

    producer.close().await.unwrap();
    assert_eq!(producer.send(record()).await.err(), Some(SendError::Closed));
}

#[tokio::test(start_paused = true)]
async fn producer_delivery_timeout_error_includes_number_of_attempts_and_last_error() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.faults.extend(std::iter::repeat_n(Fault::Reject(Code::NoQuorum), 1_000)));
    let client = cluster.client().await;
    let producer = client.producer().delivery_timeout(Duration::from_secs(3)).build();

    let started = Instant::now();
    let receipt = send_range(&producer, &topic, 0..1).await.remove(0);
    let error = receipt.await.unwrap_err();
    assert_eq!(started.elapsed().as_secs(), 3);
    let ProduceError::TimedOut { sends, maybe_appended, last, .. } = error else { panic!("{error}") };
    assert!(sends > 3 && maybe_appended && last.contains("NoQuorum"), "{sends} {last}");

    // The retry backoff ends with nothing to send. A worker that spun on it would keep the paused clock from advancing.
    tokio::time::sleep(Duration::from_secs(60)).await;

    // Later records get new sequence numbers.
    cluster.with_state(|state| state.faults.clear());
    for receipt in send_range(&producer, &topic, 1..5).await {
        receipt.await.unwrap();
    }
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(1..5));
}

#[tokio::test(start_paused = true)]
async fn producer_continues_with_new_epoch_after_broker_forgets_its_producer_id() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let producer = unbatched_producer(&client);
    for receipt in send_range(&producer, &topic, 0..10).await {
        receipt.await.unwrap();
    }

    cluster.with_state(|state| state.partitions.values_mut().for_each(|partition| partition.producers.clear()));
    for receipt in send_range(&producer, &topic, 10..20).await {
        receipt.await.unwrap();
    }

    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(0..20));
    let producer_epochs = cluster.with_state(|state| {
        state.partitions.values().flat_map(|partition| partition.producers.keys().copied()).collect::<Vec<_>>()
    });
    assert_eq!(producer_epochs, [(highwater_protocol::types::ProducerId(101), 1)]);
}

#[tokio::test(start_paused = true)]
async fn producer_reports_unknown_outcome_if_broker_forgets_its_id_while_a_batch_is_retried() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let producer = unbatched_producer(&client);
    for receipt in send_range(&producer, &topic, 0..2).await {
        receipt.await.unwrap();
    }

    cluster.with_state(|state| {
        state.faults.extend([Fault::AppendAndReject(Code::TimedOut), Fault::Reject(Code::UnknownProducer)]);
    });
    let receipt = send_range(&producer, &topic, 2..3).await.remove(0);
    assert!(matches!(receipt.await, Err(ProduceError::OutcomeUnknown { .. })));

    for receipt in send_range(&producer, &topic, 3..6).await {
        receipt.await.unwrap();
    }
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(0..6));
}

#[tokio::test(start_paused = true)]
async fn non_idempotent_producer_does_not_retry_batch_that_may_have_been_appended() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.faults.extend([Fault::None, Fault::AppendAndReject(Code::OutcomeUnknown)]));
    let client = cluster.client().await;
    let producer = client.producer().idempotent(false).batch_bytes(1).build();

    for (i, receipt) in send_range(&producer, &topic, 0..5).await.into_iter().enumerate() {
        match receipt.await {
            Err(error @ ProduceError::OutcomeUnknown { .. }) if i == 1 => {
                assert!(error.advice().contains("idempotent"), "{}", error.advice());
            }
            outcome => drop(outcome.unwrap()),
        }
    }
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), number_strings(0..5));
}

#[tokio::test(start_paused = true)]
async fn producer_defaults_to_topic_compression_and_batch_size() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let settings = [("compression", "zstd"), ("max.batch.bytes", "2048")];
    cluster.with_state(|state| state.set_settings(&topic, &settings));
    let client = cluster.client().await;
    let producer = client.producer().linger(Duration::from_millis(5)).build();

    let text = |n: u32| Record::new(topic.clone(), n.to_string().repeat(500));
    for n in 0..20 {
        drop(producer.send(text(n)).await.unwrap());
    }
    producer.flush().await.unwrap();

    let sizes = cluster.with_state(|state| state.batches(&topic, 0));
    assert!(sizes.len() > 3, "{sizes:?}");
    assert!(sizes.iter().all(|(len, codec)| *len < 1_000 && *codec == Compression::Zstd), "{sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn producer_fails_only_the_rejected_batch_and_delivers_the_others() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    cluster.with_state(|state| state.faults.extend([Fault::None, Fault::None, Fault::Reject(Code::BadBatch)]));
    let client = cluster.client().await;
    let producer = unbatched_producer(&client);

    let receipts = send_range(&producer, &topic, 0..20).await;
    for (i, receipt) in receipts.into_iter().enumerate() {
        match receipt.await {
            Err(ProduceError::Refused { refused, .. }) if i == 2 => assert_eq!(refused.code, Code::BadBatch),
            outcome => drop(outcome.unwrap()),
        }
    }

    let expected: Vec<_> = number_strings(0..20).into_iter().filter(|n| n != "2").collect();
    assert_eq!(cluster.with_state(|state| state.values(&topic, 0)), expected);
}

#[tokio::test(start_paused = true)]
async fn producing_to_unknown_topic_or_partition_fails_fast() {
    let cluster = FakeCluster::new(2);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let started = Instant::now();
    let error = producer.send(Record::new("nowhere".parse().unwrap(), "x")).await.err().unwrap();
    assert!(matches!(error, SendError::Lookup(_)), "{error}");
    assert!(started.elapsed() < Duration::from_secs(2));

    let topic = cluster.create_topic("t", 2);
    let error = producer.send(Record::new(topic, "x").partition(2)).await.err().unwrap();
    assert_eq!(error.to_string(), "partition 2 not found: topic t has partitions 0 to 1");
}

#[tokio::test(start_paused = true)]
async fn dropped_producer_still_sends_buffered_records() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let client = cluster.client().await;
    let producer = client.producer().linger(Duration::from_secs(60)).build();
    let receipts = send_range(&producer, &topic, 0..10).await;
    drop(producer);
    for receipt in receipts {
        receipt.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn producer_can_send_to_partition_added_after_it_started() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let record_for = |partition| Record::new(topic.clone(), "x").partition(partition);
    producer.send(record_for(1)).await.unwrap().await.unwrap();
    cluster.with_state(|state| state.add_partitions(&topic, 4));
    producer.send(record_for(3)).await.unwrap().await.unwrap();
}

/// Keys spread over added partitions after the periodic metadata refresh, the only one that happens while no request
/// fails.
#[tokio::test(start_paused = true)]
async fn producer_spreads_keys_over_newly_added_partitions_after_metadata_refresh() {
    let cluster = FakeCluster::new(2);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    let producer = client.producer().build();
    let keyed = |n: u32| Record::new(topic.clone(), "x").key(n.to_be_bytes().to_vec());
    producer.send(keyed(0)).await.unwrap().await.unwrap();
    cluster.with_state(|state| state.add_partitions(&topic, 8));
    tokio::time::sleep(Duration::from_secs(61)).await;
    let mut chosen = std::collections::BTreeSet::new();
    for n in 0..100 {
        chosen.insert(producer.send(keyed(n)).await.unwrap().await.unwrap().partition);
    }
    assert_eq!(chosen, (0..8).collect());
}

//! Tests of a client's choice of nodes, its timeouts, and the responses it accepts.

use crate::{
    Client, LookupError, Record, RequestError,
    connection::cluster::{RequestTarget, Route},
    testing::{FakeCluster, Fault, TestHost},
};
use highwater_protocol::{
    api::{Code, FindGroup, InitProducer, Message, REPAIR_SINCE, Refused},
    types::{NodeId, Position, TopicName, TopicPartition},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

const SHORT_WAIT: Duration = Duration::from_secs(1);

/// Bandwidth of the simulated network.
const BYTES_PER_SECOND: u32 = 1_000_000;
const LARGE_RECORD_BYTES: usize = 250_000;

#[tokio::test(start_paused = true)]
async fn consumer_does_not_time_out_while_large_fetch_response_arrives_slowly() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let large = "x".repeat(LARGE_RECORD_BYTES);
    cluster.with_state(|state| {
        (0..12).for_each(|_| state.append(&topic, 0, &[&large]));
        state.bandwidth = Some(BYTES_PER_SECOND);
    });

    let client = cluster.client().await;
    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut received = 0;
    let started = Instant::now();
    while received < 12 {
        assert!(started.elapsed() < Duration::from_secs(10), "received only {received} of 12 records");
        received += consumer.poll(SHORT_WAIT).await.unwrap().len();
    }
    assert_eq!(client.stats().connections_lost, 0);
}

/// Slow transmission causes no timeout or retry, although the produce requests of 16 partitions share one connection
/// of low bandwidth.
#[tokio::test(start_paused = true)]
async fn producer_does_not_resend_batches_just_because_the_connection_is_slow() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 16);
    cluster.with_state(|state| state.bandwidth = Some(BYTES_PER_SECOND / 10));
    let client = cluster.client().await;
    let producer = client.producer().build();

    let mut receipts = Vec::new();
    for partition in (0..16).chain(0..16) {
        let record = Record::new(topic.clone(), vec![0; LARGE_RECORD_BYTES]).partition(partition);
        receipts.push(producer.send(record).await.unwrap());
    }

    for receipt in receipts {
        receipt.await.unwrap();
    }
    let stats = client.stats();
    assert_eq!((stats.produce_repeats, stats.connections_lost), (0, 0), "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn client_rotates_which_node_it_tries_first_for_each_request() {
    let cluster = FakeCluster::new(3);
    let client = cluster.client().await;
    client.nodes().await.unwrap();
    let first = || match client.inner.cluster.targets().into_iter().next() {
        Some(RequestTarget::Node(node)) => node,
        _ => panic!("the first target should be a known node"),
    };
    let mut first_targets = [first(), first(), first()];
    first_targets.sort_unstable();
    assert_eq!(first_targets, [1, 2, 3].map(NodeId));
}

#[tokio::test(start_paused = true)]
async fn group_coordinator_lookup_tries_next_node_when_one_does_not_know_the_coordinator() {
    let cluster = FakeCluster::new(3);
    cluster.with_state(|state| state.without_coordinator.extend([NodeId(1), NodeId(2)]));
    let client = cluster.client().await;
    client.nodes().await.unwrap();
    for _ in 0..6 {
        let found = client.inner.cluster.call_any_node(FindGroup { group: "g".parse().unwrap() }).await.unwrap().1;
        let Message::GroupFound(found) = found.message else { panic!("{found:?}") };
        assert_eq!(found.node, Some(NodeId(1)));
    }
}

/// A leader that responds with `NotLeader` is retried soon, since the client may learn of an election before the new
/// leader does.
#[tokio::test(start_paused = true)]
async fn producer_retries_promptly_when_the_current_leader_briefly_answers_not_leader() {
    for rejections in 1..4 {
        let cluster = FakeCluster::new(3);
        let topic = cluster.create_topic("t", 1);
        let client = cluster.client().await;
        let producer = client.producer().build();
        let record = || Record::new(topic.clone(), "x");
        producer.send(record()).await.unwrap().await.unwrap();
        cluster.with_state(|state| state.faults.extend(vec![Fault::Reject(Code::NotLeader); rejections]));
        let started = Instant::now();
        producer.send(record()).await.unwrap().await.unwrap();
        assert!(
            started.elapsed() < Duration::from_millis(500),
            "after {rejections} rejections: {:?}",
            started.elapsed()
        );
        let stats = client.stats();
        assert_eq!((stats.refused_twice, stats.sent_after_refusal), (0, 0), "{stats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn client_sends_state_changing_request_to_another_node_when_first_does_not_respond() {
    let cluster = FakeCluster::new(3);
    let client = cluster.client().await;
    client.nodes().await.unwrap();
    // The client has a connection, not known to be dead, to one of these nodes, and none to the other.
    for silent in [1, 3] {
        cluster.silence(silent);
        for _ in 0..3 {
            let started = Instant::now();
            client.inner.cluster.call_mutating(InitProducer {}).await.unwrap();
            assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
        }
        cluster.restore(silent);
    }
}

#[tokio::test(start_paused = true)]
async fn client_retries_nodes_that_were_not_ready_without_waiting_for_unresponsive_node() {
    for silent in 1..=3 {
        let cluster = FakeCluster::new(3);
        let client = cluster.client().await;
        client.nodes().await.unwrap();
        for node in 1..=3 {
            client.inner.cluster.connection(NodeId(node)).await.unwrap();
        }

        cluster.silence(silent);
        cluster.with_state(|state| state.unready.extend([1, 2, 3].map(NodeId)));
        let started = Instant::now();
        let request = tokio::spawn(async move { client.inner.cluster.call_any_node(InitProducer {}).await.map(drop) });

        tokio::time::sleep(Duration::from_millis(1_500)).await;
        cluster.with_state(|state| state.unready.clear());
        request.await.unwrap().unwrap();
        assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
    }
}

/// A dial takes two or three round trips, and must survive metadata changes that come every few milliseconds while many
/// leaders move.
#[tokio::test(start_paused = true)]
async fn client_does_not_cancel_connection_attempt_when_metadata_of_another_partition_changes() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 2);
    let client = cluster.client().await;
    cluster.with_state(|state| state.dial_delay = Duration::from_millis(100));
    let producer = client.producer().build();

    // Metadata lookups dial too, so the test waits until they are over.
    producer.send(Record::new(topic.clone(), "first").partition(1)).await.unwrap().await.unwrap();
    tokio::time::sleep(3 * SHORT_WAIT).await;

    let other = TopicPartition { topic: client.topic(&topic).await.unwrap().id, partition: 0 };
    let leader_changes = {
        let client_cluster = client.inner.cluster.clone();
        client_cluster.connection(NodeId(2)).await.unwrap().abort("closed by the test to force a new dial");
        tokio::spawn(async move {
            for epoch in 100..1_000_000 {
                let hint =
                    Refused { leader: Some(NodeId(1)), leader_epoch: epoch + 1, ..Refused::new(Code::NotLeader, "") };
                client_cluster.handle_rejection(other, Route { node: NodeId(1), epoch }, &hint);
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
        })
    };

    let receipt = producer.send(Record::new(topic, "x").partition(1)).await.unwrap();
    timeout(SHORT_WAIT / 2, receipt).await.expect("the dial should complete").unwrap();
    leader_changes.abort();
}

#[tokio::test(start_paused = true)]
async fn client_finds_newly_created_topic_even_though_an_overlapping_lookup_for_it_failed() {
    let cluster = FakeCluster::new(1);
    let client = cluster.client().await;
    let name: TopicName = "late".parse().unwrap();
    let look_up = |delay_ms: u64| {
        let (client, name) = (client.clone(), name.clone());
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            client.topic(&name).await.map(drop)
        })
    };

    let first = look_up(0);
    let second = look_up(400);
    assert_eq!(first.await.unwrap(), Err(LookupError::UnknownTopic { topic: name.clone() }));
    cluster.create_topic("late", 1);
    second.await.unwrap().unwrap();
}

/// Hundreds of leader changes in other partitions must not cause as many metadata requests while a producer waits for
/// its own leader.
#[tokio::test(start_paused = true)]
async fn blocked_producer_sends_few_metadata_requests_while_leaders_of_other_topics_change() {
    let cluster = FakeCluster::new(3);
    let topic = cluster.create_topic("t", 1);
    let others = cluster.create_topic("others", 1);
    let client = cluster.client().await;
    client.topic(&others).await.unwrap();
    let producer = client.producer().build();
    producer.send(Record::new(topic.clone(), "x")).await.unwrap().await.unwrap();

    cluster.silence(1);
    let receipt = producer.send(Record::new(topic.clone(), "x")).await.unwrap();
    tokio::time::sleep(SHORT_WAIT).await;

    let before = client.stats().metadata_answers;
    for round in 0..200 {
        cluster.with_state(|state| state.set_leader(&others, 0, round % 2 + 2));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let metadata_responses = client.stats().metadata_answers - before;
    assert!(metadata_responses <= 20, "{metadata_responses} metadata responses in one second");

    cluster.with_state(|state| state.set_leader(&topic, 0, 2));
    receipt.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn client_refuses_to_connect_to_node_of_another_cluster() {
    let cluster = FakeCluster::new(2);
    cluster.with_state(|state| state.wrong_cluster_id.insert(NodeId(2)));
    let client = cluster.client().await;
    client.nodes().await.unwrap();
    let error = client.inner.cluster.connection(NodeId(2)).await.err().unwrap();
    assert!(error.to_string().contains("belongs to a different cluster"), "{error}");
}

/// `Duration::MAX` works as a timeout or linger time without overflow, since applications use it to mean "never".
#[tokio::test(start_paused = true)]
async fn client_and_producer_work_with_timeouts_set_to_maximum_duration() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("t", 1);
    let builder = Client::builder().dialer(Arc::new(cluster.clone())).host(Arc::new(TestHost::new(7)));
    let builder = builder.bootstrap("node-1").request_timeout(Duration::MAX).dial_timeout(Duration::MAX);
    let client = timeout(SHORT_WAIT, builder.connect()).await.unwrap().unwrap();
    assert_eq!(timeout(SHORT_WAIT, client.nodes()).await.unwrap().unwrap().len(), 1);

    let producer = client.producer().delivery_timeout(Duration::MAX).build();
    let receipt = timeout(SHORT_WAIT, producer.send(Record::new(topic.clone(), "x"))).await.unwrap().unwrap();
    timeout(SHORT_WAIT, receipt).await.unwrap().unwrap();

    let producer = client.producer().linger(Duration::MAX).build();
    let receipt = producer.send(Record::new(topic, "x")).await.unwrap();
    tokio::time::sleep(SHORT_WAIT).await;
    timeout(SHORT_WAIT, producer.flush()).await.unwrap().unwrap();
    timeout(SHORT_WAIT, receipt).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn closed_client_returns_closed_error_instead_of_earlier_connection_error() {
    let cluster = FakeCluster::new(1);
    let client = cluster.client().await;
    cluster.with_state(|state| state.down.insert(NodeId(1)));
    cluster.disconnect(1);
    // This request makes the client notice that the connection is gone.
    let _ = client.nodes().await;
    let client_cluster = client.inner.cluster.clone();
    client_cluster.connection(NodeId(1)).await.err().unwrap();
    client.close();
    assert_eq!(client_cluster.connection(NodeId(1)).await.err(), Some(RequestError::Closed));
}

#[tokio::test(start_paused = true)]
async fn listing_consumer_groups_waits_for_unresponsive_nodes_concurrently() {
    let cluster = FakeCluster::new(4);
    let client = cluster.client().await;
    client.nodes().await.unwrap();
    for node in 2..=4 {
        client.inner.cluster.connection(NodeId(node)).await.unwrap();
        cluster.silence(node);
    }
    let started = Instant::now();
    // Node 1 responds, but the fake cluster does not support `ListGroups`, so the call fails.
    client.admin().groups().await.unwrap_err();
    assert!(started.elapsed() < Duration::from_secs(11), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn client_looks_up_one_topic_after_another_without_waiting_between_them() {
    let cluster = FakeCluster::new(3);
    let client = cluster.client().await;
    let topics: Vec<_> = (0..200).map(|n| cluster.create_topic(&format!("topic-{n}"), 1)).collect();

    let started = Instant::now();
    for topic in &topics {
        client.inner.cluster.topic(topic).await.unwrap();
    }
    assert!(started.elapsed() < SHORT_WAIT, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn slow_repair_is_not_sent_to_a_second_node() {
    let cluster = FakeCluster::new(3);
    cluster.with_state(|state| state.feature_level = REPAIR_SINCE);
    cluster.client().await.admin().confirm_repair(1, false).await.unwrap();
}

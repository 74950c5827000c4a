//! Tests of a client's choice of nodes, its timeouts, and the responses it accepts.

use crate::{
    api::{Code, FindGroup, InitProducer, Message, Refused},
    client::{
        Client, LookupError, Record, RequestError,
        cluster::{Route, Target},
        testing::{Fault, TestHost, World},
    },
    types::{NodeId, Position, TopicName, TopicPartition},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

const SOON: Duration = Duration::from_secs(1);

/// Bandwidth of the simulated network.
const RATE: u32 = 1_000_000;
const LARGE: usize = 250_000;

#[tokio::test(start_paused = true)]
async fn an_answer_that_takes_long_to_arrive_arrives() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let large = "x".repeat(LARGE);
    world.with(|state| {
        (0..12).for_each(|_| state.append(&topic, 0, &[&large]));
        state.line = Some(RATE);
    });

    let client = world.client().await;
    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut given = 0;
    let begun = Instant::now();
    while given < 12 {
        assert!(begun.elapsed() < Duration::from_secs(10), "received only {given} of 12 records");
        given += consumer.poll(SOON).await.unwrap().len();
    }
    assert_eq!(client.stats().connections_lost, 0);
}

/// Slow transmission causes no timeout or retry, although the produce requests of 16 partitions share one connection
/// of low bandwidth.
#[tokio::test(start_paused = true)]
async fn batches_that_take_long_to_leave_are_sent_once() {
    let world = World::new(1);
    let topic = world.topic("t", 16);
    world.with(|state| state.line = Some(RATE / 10));
    let client = world.client().await;
    let producer = client.producer().build();

    let mut receipts = Vec::new();
    for partition in (0..16).chain(0..16) {
        let record = Record::new(topic.clone(), vec![0; LARGE]).partition(partition);
        receipts.push(producer.send(record).await.unwrap());
    }

    for receipt in receipts {
        receipt.await.unwrap();
    }
    let stats = client.stats();
    assert_eq!((stats.produce_repeats, stats.connections_lost), (0, 0), "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn each_question_begins_with_another_node() {
    let world = World::new(3);
    let client = world.client().await;
    client.nodes().await.unwrap();
    let first = || match client.inner.cluster.targets().into_iter().next() {
        Some(Target::Node(node)) => node,
        _ => panic!("the first target should be a known node"),
    };
    let mut asked = [first(), first(), first()];
    asked.sort_unstable();
    assert_eq!(asked, [1, 2, 3].map(NodeId));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_knows_no_coordinator_does_not_answer_for_the_others() {
    let world = World::new(3);
    world.with(|state| state.without_coordinator.extend([NodeId(1), NodeId(2)]));
    let client = world.client().await;
    client.nodes().await.unwrap();
    for _ in 0..6 {
        let found = client.inner.cluster.any(FindGroup { group: "g".parse().unwrap() }).await.unwrap().1;
        let Message::GroupFound(found) = found.message else { panic!("{found:?}") };
        assert_eq!(found.node, Some(NodeId(1)));
    }
}

/// A leader that responds with `NotLeader` is retried soon, since the client may learn of an election before the new
/// leader does.
#[tokio::test(start_paused = true)]
async fn a_leader_that_does_not_know_its_role_yet_is_asked_again_soon() {
    for refusals in 1..4 {
        let world = World::new(3);
        let topic = world.topic("t", 1);
        let client = world.client().await;
        let producer = client.producer().build();
        let record = || Record::new(topic.clone(), "x");
        producer.send(record()).await.unwrap().await.unwrap();
        world.with(|state| state.faults.extend(vec![Fault::Refuse(Code::NotLeader); refusals]));
        let begun = Instant::now();
        producer.send(record()).await.unwrap().await.unwrap();
        assert!(begun.elapsed() < Duration::from_millis(500), "after {refusals} rejections: {:?}", begun.elapsed());
        let stats = client.stats();
        assert_eq!((stats.refused_twice, stats.sent_after_refusal), (0, 0), "{stats:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_order_is_given_to_another_node_when_one_does_not_answer() {
    let world = World::new(3);
    let client = world.client().await;
    client.nodes().await.unwrap();
    // The client has a connection, not known to be dead, to one of these nodes, and none to the other.
    for silent in [1, 3] {
        world.silence(silent);
        for _ in 0..3 {
            let begun = Instant::now();
            client.inner.cluster.one(InitProducer {}).await.unwrap();
            assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
        }
        world.restore(silent);
    }
}

#[tokio::test(start_paused = true)]
async fn who_refuses_is_asked_again_before_the_silent_one_has_given_up() {
    for silent in 1..=3 {
        let world = World::new(3);
        let client = world.client().await;
        client.nodes().await.unwrap();
        for node in 1..=3 {
            client.inner.cluster.connection(NodeId(node)).await.unwrap();
        }

        world.silence(silent);
        world.with(|state| state.unready.extend([1, 2, 3].map(NodeId)));
        let begun = Instant::now();
        let asked = tokio::spawn(async move { client.inner.cluster.any(InitProducer {}).await.map(drop) });

        tokio::time::sleep(Duration::from_millis(1_500)).await;
        world.with(|state| state.unready.clear());
        asked.await.unwrap().unwrap();
        assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
    }
}

/// A dial takes two or three round trips, and must survive metadata changes that come every few milliseconds while many
/// leaders move.
#[tokio::test(start_paused = true)]
async fn news_of_others_do_not_end_a_dial() {
    let world = World::new(3);
    let topic = world.topic("t", 2);
    let client = world.client().await;
    world.with(|state| state.dial = Duration::from_millis(100));
    let producer = client.producer().build();

    // Metadata lookups dial too, so the test waits until they are over.
    producer.send(Record::new(topic.clone(), "first").partition(1)).await.unwrap().await.unwrap();
    tokio::time::sleep(3 * SOON).await;

    let other = TopicPartition { topic: client.topic(&topic).await.unwrap().id, partition: 0 };
    let moving = {
        let cluster = client.inner.cluster.clone();
        cluster.connection(NodeId(2)).await.unwrap().break_off("closed by the test to force a new dial");
        tokio::spawn(async move {
            for epoch in 100.. {
                let hint =
                    Refused { leader: Some(NodeId(1)), leader_epoch: epoch + 1, ..Refused::new(Code::NotLeader, "") };
                cluster.refused(other, Route { node: NodeId(1), epoch }, &hint);
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
        })
    };

    let receipt = producer.send(Record::new(topic, "x").partition(1)).await.unwrap();
    timeout(SOON / 2, receipt).await.expect("the dial should complete").unwrap();
    moving.abort();
}

#[tokio::test(start_paused = true)]
async fn a_topic_that_is_made_while_another_gives_up_on_it_is_found() {
    let world = World::new(1);
    let client = world.client().await;
    let name: TopicName = "late".parse().unwrap();
    let look_up = |after: u64| {
        let (client, name) = (client.clone(), name.clone());
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(after)).await;
            client.topic(&name).await.map(drop)
        })
    };

    let first = look_up(0);
    let second = look_up(400);
    assert_eq!(first.await.unwrap(), Err(LookupError::UnknownTopic { topic: name.clone() }));
    world.topic("late", 1);
    second.await.unwrap().unwrap();
}

/// Hundreds of leader changes in other partitions must not cause as many metadata requests while a producer waits for
/// its own leader.
#[tokio::test(start_paused = true)]
async fn who_waits_for_a_leader_is_not_told_of_each_other_one() {
    let world = World::new(3);
    let topic = world.topic("t", 1);
    let others = world.topic("others", 1);
    let client = world.client().await;
    client.topic(&others).await.unwrap();
    let producer = client.producer().build();
    producer.send(Record::new(topic.clone(), "x")).await.unwrap().await.unwrap();

    world.silence(1);
    let receipt = producer.send(Record::new(topic.clone(), "x")).await.unwrap();
    tokio::time::sleep(SOON).await;

    let before = client.stats().metadata_answers;
    for turn in 0..200 {
        world.with(|state| state.lead(&others, 0, turn % 2 + 2));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let asked = client.stats().metadata_answers - before;
    assert!(asked <= 20, "{asked} metadata responses in one second");

    world.with(|state| state.lead(&topic, 0, 2));
    receipt.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_refused() {
    let world = World::new(2);
    world.with(|state| state.foreign.insert(NodeId(2)));
    let client = world.client().await;
    client.nodes().await.unwrap();
    let error = client.inner.cluster.connection(NodeId(2)).await.err().unwrap();
    assert!(error.to_string().contains("another cluster"), "{error}");
}

/// `Duration::MAX` works as a timeout or linger time without overflow, since applications use it to mean "never".
#[tokio::test(start_paused = true)]
async fn the_longest_duration_is_a_setting_like_others() {
    let world = World::new(1);
    let topic = world.topic("t", 1);
    let builder = Client::builder().dialer(Arc::new(world.clone())).host(Arc::new(TestHost::new(7)));
    let builder = builder.bootstrap("node-1").request_timeout(Duration::MAX).dial_timeout(Duration::MAX);
    let client = timeout(SOON, builder.connect()).await.unwrap().unwrap();
    assert_eq!(timeout(SOON, client.nodes()).await.unwrap().unwrap().len(), 1);

    let producer = client.producer().delivery_timeout(Duration::MAX).build();
    let receipt = timeout(SOON, producer.send(Record::new(topic.clone(), "x"))).await.unwrap().unwrap();
    timeout(SOON, receipt).await.unwrap().unwrap();

    let producer = client.producer().linger(Duration::MAX).build();
    let receipt = producer.send(Record::new(topic, "x")).await.unwrap();
    tokio::time::sleep(SOON).await;
    timeout(SOON, producer.flush()).await.unwrap().unwrap();
    timeout(SOON, receipt).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_closed_client_says_so_whatever_failed_before() {
    let world = World::new(1);
    let client = world.client().await;
    world.with(|state| state.down.insert(NodeId(1)));
    world.cut(1);
    // This request makes the client notice that the connection is gone.
    let _ = client.nodes().await;
    let cluster = client.inner.cluster.clone();
    cluster.connection(NodeId(1)).await.err().unwrap();
    client.close();
    assert_eq!(cluster.connection(NodeId(1)).await.err(), Some(RequestError::Closed));
}

#[tokio::test(start_paused = true)]
async fn silent_nodes_are_waited_for_together() {
    let world = World::new(4);
    let client = world.client().await;
    client.nodes().await.unwrap();
    for node in 2..=4 {
        client.inner.cluster.connection(NodeId(node)).await.unwrap();
        world.silence(node);
    }
    let begun = Instant::now();
    // Node 1 responds, but the fake cluster does not support `ListGroups`, so the call fails.
    client.admin().groups().await.unwrap_err();
    assert!(begun.elapsed() < Duration::from_secs(11), "{:?}", begun.elapsed());
}

//! Tests of the client's transactions, and of what consumers see of them. Those with jobs are among the queue tests.

use super::{TIMEOUT, TestCluster, backup::request};
use highwater_client::{
    Client, Delivery, GroupConsumer, NewTopic, Record, Transaction,
    consumer::{Batch, Credit},
};
use highwater_protocol::{
    ErrorKind,
    api::{self, Message},
    types::{GroupName, NodeId, Position, TopicName},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

pub(super) const RESULTS: TopicName = TopicName::from_static("results");
const INPUT: TopicName = TopicName::from_static("input");
const GROUP: GroupName = GroupName::from_static("copiers");

pub(super) async fn transaction_of(client: &Client, topic: &TopicName, values: &[&'static str]) -> Transaction {
    let mut transaction = client.transaction();
    for value in values {
        transaction.send(Record::new(topic.clone(), *value).partition(0).header("value", *value)).await.unwrap();
    }
    transaction
}

/// Returns a transaction whose records are in the log.
pub(super) async fn open_transaction(client: &Client, topic: &TopicName, values: &[&'static str]) -> Transaction {
    let mut transaction = transaction_of(client, topic, values).await;
    transaction.write_records().await.unwrap();
    transaction
}

pub(super) fn value_of(record: &Delivery) -> String {
    String::from_utf8(record.value.clone().unwrap().to_vec()).unwrap()
}

pub(super) async fn read_values(client: &Client, topic: &TopicName) -> Vec<String> {
    let mut reader = client.read_all(topic).await.unwrap();
    let mut values = Vec::new();
    while let Some(records) = timeout(TIMEOUT, reader.next()).await.unwrap().unwrap() {
        values.extend(records.iter().map(value_of));
    }
    values
}

/// Fills the first partition with two committed, one plain and three aborted records, and ends it with a marker.
pub(super) async fn write_mixed_records(client: &Client, topic: &TopicName) {
    let first_aborted = open_transaction(client, topic, &["aborted", "aborted"]).await;
    let committed = open_transaction(client, topic, &["a", "b"]).await;
    client.publish(Record::new(topic.clone(), "c").partition(0).header("value", "c")).await.unwrap();
    let last_aborted = open_transaction(client, topic, &["aborted"]).await;
    committed.commit().await.unwrap();
    drop((first_aborted, last_aborted));
    sleep(Duration::from_secs(1)).await;
}

async fn setup(cluster: &TestCluster, input: &[&'static str]) -> Client {
    let client = cluster.client().await;
    client.admin().create_topic(NewTopic::new(RESULTS).partitions(3)).await.unwrap();
    client.admin().create_topic(NewTopic::new(INPUT)).await.unwrap();
    for value in input {
        client.publish(Record::new(INPUT, *value)).await.unwrap();
    }
    client
}

async fn join(client: &Client) -> GroupConsumer {
    client.consumer().start(Position::Earliest).poll_records_max(1).join(GROUP, [INPUT]).await.unwrap()
}

async fn next_batch(consumer: &mut GroupConsumer) -> Batch {
    timeout(2 * TIMEOUT, consumer.batch()).await.expect("a record should arrive").unwrap()
}

async fn copy(client: &Client, batch: Batch) -> Transaction {
    let mut transaction = client.transaction();
    for record in &batch {
        transaction.send(Record::new(RESULTS, record.value.clone().unwrap()).partition(0)).await.unwrap();
    }
    transaction.finish(batch);
    transaction
}

#[test]
fn consumers_get_only_committed_records_and_reach_the_end_with_or_without_filter_and_push() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        write_mixed_records(&client, &INPUT).await;
        assert_eq!(read_values(&client, &INPUT).await, ["a", "b", "c"]);

        for (index, (filter, is_pushed)) in
            [(false, false), (false, true), (true, false), (true, true)].iter().enumerate()
        {
            let group: GroupName = format!("readers-{index}").parse().unwrap();
            let builder = client.consumer().start(Position::Earliest);
            let builder = if *filter { builder.filter("value <> 'none'".parse().unwrap()) } else { builder };
            let mut consumer = builder.join(group.clone(), [INPUT]).await.unwrap();

            let mut values = Vec::new();
            let read = async {
                if *is_pushed {
                    let handler = |record: Delivery| {
                        values.push(value_of(&record));
                        std::future::ready(Ok(()))
                    };
                    consumer.handle(Credit::records(1), handler).await.unwrap();
                }
                loop {
                    let record = consumer.recv().await.unwrap();
                    values.push(value_of(&record));
                    record.done();
                }
            };
            timeout(Duration::from_secs(3), read).await.unwrap_err();

            assert_eq!(values, ["a", "b", "c"], "{group}");
            assert_eq!(consumer.position(&INPUT, 0), Some(9), "{group}");
            consumer.close().await.unwrap();
        }
    });
}

#[test]
fn older_client_polls_only_committed_records_and_is_told_to_upgrade_for_push_delivery() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        write_mixed_records(&client, &INPUT).await;
        let topic = client.topic(&INPUT).await.unwrap().id;
        let from =
            |offset| vec![api::FetchPartition { topic, partition: 0, offset, bytes_max: 0, from_follower: false }];

        // A response without records would make it fetch the same offset again at once.
        for (offset, has_records) in [(0, true), (5, false)] {
            let fetch = api::Fetch { wait_ms_max: 500, partitions: from(offset), ..Default::default() };
            let started = highwater_protocol::clock::now();
            let Message::Fetched(fetched) = request(&cluster, NodeId(1), fetch).await else { panic!("not fetched") };
            assert_eq!(fetched.partitions.iter().any(|partition| partition.bytes > 0), has_records);
            assert_eq!(started.elapsed() < Duration::from_millis(500), has_records);
        }

        let subscribe = api::Subscribe { partitions: from(0), records: 9, bytes: 1 << 20, ..Default::default() };
        let Message::Delivery(delivery) = request(&cluster, NodeId(1), subscribe).await else { panic!("no delivery") };
        assert_eq!(delivery.partition.error.map(|error| error.code), Some(api::Code::UnsupportedVersion));
    });
}

#[test]
fn waiting_consumer_gets_the_records_after_an_open_transaction_as_soon_as_that_ends() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        let mut consumer = join(&client).await;
        let open = open_transaction(&client, &INPUT, &["a"]).await;
        client.publish(Record::new(INPUT, "b")).await.unwrap();
        timeout(Duration::from_secs(2), consumer.recv()).await.unwrap_err();

        let holding = client.admin().explain_record(&INPUT, 0, 1).await.unwrap().held_by.unwrap();
        let transaction = holding.transaction.unwrap();
        assert_eq!((holding.first_offset, transaction.partitions.len()), (0, 1));
        assert_eq!(transaction.state, api::TransactionState::Open);

        open.commit().await.unwrap();
        for expected in ["a", "b"] {
            let record = timeout(Duration::from_millis(50), consumer.recv()).await.unwrap().unwrap();
            assert_eq!(value_of(&record), expected);
            record.done();
        }
    });
}

#[test]
fn commit_is_atomic_and_its_outcome_is_known_whichever_node_dies_during_it() {
    TestCluster::builder().seed(3).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        let mut expected = Vec::new();
        for (round, node) in (0..9).zip(cluster.nodes().collect::<Vec<_>>().into_iter().cycle()) {
            let mut transaction = client.transaction();
            for partition in 0..3 {
                transaction.send(Record::new(RESULTS, round.to_string()).partition(partition)).await.unwrap();
                expected.push(round.to_string());
            }

            let kill = async {
                sleep(Duration::from_millis(2 * round)).await;
                cluster.kill(node);
            };
            tokio::join!(transaction.commit(), kill).0.unwrap();
            cluster.start(node).await;
        }

        let mut values = read_values(&client, &RESULTS).await;
        values.sort();
        assert_eq!(values, expected);
    });
}

#[test]
fn routed_client_runs_many_transactions_at_once_and_reuses_its_transactional_ids() {
    TestCluster::builder().seed(4).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        let routed = cluster.node(NodeId(1)).unwrap().client();
        let session = async |partition: u32| {
            for _ in 0..3 {
                let mut transaction = routed.transaction();
                transaction.send(Record::new(RESULTS, "value").partition(partition % 3)).await.unwrap();
                transaction.commit().await.unwrap();
            }
        };
        futures_util::future::join_all((0..50).map(&session)).await;

        assert_eq!(read_values(&client, &RESULTS).await.len(), 150);
        let list = api::ListTransactions { id: None, includes_idle: true };
        let Message::TransactionList(list) = request(&cluster, NodeId(2), list).await else { panic!("no list") };
        assert!(list.transactions.len() <= 50, "{} ids", list.transactions.len());
    });
}

#[test]
fn restarted_node_refuses_to_list_transactions_until_it_has_caught_up() {
    TestCluster::builder().run(async |cluster| {
        cluster.kill(NodeId(1));
        cluster.isolate(NodeId(1));
        cluster.start(NodeId(1)).await;

        let response = request(&cluster, NodeId(1), api::ListTransactions::default()).await;
        assert!(matches!(&response, Message::Refused(it) if it.code == api::Code::NotReady), "{response:?}");
    });
}

#[test]
fn commit_succeeds_although_the_coordinator_has_forgotten_the_reused_id() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        for value in ["a", "b"] {
            transaction_of(&client, &INPUT, &[value]).await.commit().await.unwrap();
            client.invalidate_idle_sessions();
        }
        assert_eq!(read_values(&client, &INPUT).await, ["a", "b"]);
    });
}

#[test]
fn shutdown_waits_for_a_commit_whose_future_was_dropped() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        let commit = transaction_of(&client, &INPUT, &["a"]).await.commit();
        assert!(futures_util::FutureExt::now_or_never(commit).is_none());

        client.shutdown().await.unwrap();
        assert_eq!(read_values(&cluster.client().await, &INPUT).await, ["a"]);
    });
}

#[test]
fn transaction_that_is_open_for_longer_than_its_timeout_is_aborted() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        let mut slow = transaction_of(&client, &INPUT, &["slow"]).await.timeout(Duration::from_secs(2));
        slow.write_records().await.unwrap();
        client.publish(Record::new(INPUT, "plain")).await.unwrap();

        assert_eq!(read_values(&client, &INPUT).await, ["plain"]);
        let error = slow.commit().await.unwrap_err();
        assert_eq!((error.kind(), error.maybe_done()), (ErrorKind::TimedOut, false), "{error}");
    });
}

#[test]
fn large_transaction_is_written_before_its_commit_and_survives_a_rejected_record() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &[]).await;
        let mut transaction = client.transaction();
        for _ in 0..10 {
            transaction.send(Record::new(INPUT, vec![b'x'; 1_000_000])).await.unwrap();
        }
        let too_large = transaction.send(Record::new(INPUT, vec![b'x'; 2 << 20])).await.unwrap_err();
        assert_eq!(too_large.kind(), ErrorKind::Invalid);
        assert_eq!(client.admin().list_offsets(&INPUT, Position::Latest).await.unwrap()[&0], 9);

        transaction.commit().await.unwrap();
        assert_eq!(read_values(&client, &INPUT).await.len(), 10);
    });
}

#[test]
fn consumed_offsets_are_committed_with_the_results_and_only_in_order() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &["a", "b", "c"]).await;
        let copier = cluster.client().await;
        let mut consumer = join(&copier).await;

        drop(copy(&copier, next_batch(&mut consumer).await).await);
        let first = copy(&copier, next_batch(&mut consumer).await).await;
        let early = copy(&copier, next_batch(&mut consumer).await).await.commit().await.unwrap_err();
        assert_eq!(early.kind(), ErrorKind::Conflict, "{early}");

        let second = copy(&copier, next_batch(&mut consumer).await).await;
        let (first, second) = tokio::join!(biased; first.commit(), second.commit());
        first.and(second).unwrap();
        // Nothing else commits the offsets.
        copier.close();

        let mut successor = join(&client).await;
        copy(&client, next_batch(&mut successor).await).await.commit().await.unwrap();
        assert_eq!(read_values(&client, &RESULTS).await, ["a", "b", "c"]);
    });
}

#[test]
fn member_that_has_lost_its_partition_cannot_commit_its_results() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = setup(&cluster, &["a"]).await;
        let builder = client.consumer().start(Position::Earliest).process_time_max(Duration::from_secs(1));
        let mut stalled = builder.join(GROUP, [INPUT]).await.unwrap();
        let outdated = copy(&client, next_batch(&mut stalled).await).await;

        let mut successor = join(&client).await;
        sleep(Duration::from_secs(60)).await;
        copy(&client, next_batch(&mut successor).await).await.commit().await.unwrap();

        assert_eq!(outdated.commit().await.unwrap_err().kind(), ErrorKind::Lost);
        assert_eq!(read_values(&client, &RESULTS).await, ["a"]);
    });
}

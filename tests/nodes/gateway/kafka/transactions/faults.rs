//! Tests of transactions whose coordinator or participants fail, and of the partition's safeguards.

use super::*;
use highwater_broker::{
    partition::{Handle, machine},
    transaction::machine::{Marker, Ticket},
};
use highwater_protocol::{
    batch::{self, Batch},
    types::{NodeId, ProducerId, TopicId, TopicPartition, TransactionOutcome, TransactionalProducer},
};

fn coordinator(fixture: &Fixture, asked: NodeId, name: &str) -> NodeId {
    fixture.connect_to(asked).broker.transaction_coordinator(&name.parse().unwrap()).unwrap()
}

fn replica(kafka: &Connection, (name, index): Partition) -> Handle {
    let partition =
        TopicPartition { topic: TopicId(kafka.topic_id(name).to_bytes()), partition: index.cast_unsigned() };
    kafka.broker.partitions.find(partition).unwrap()
}

/// Proposes a transaction with one record, bypassing its coordinator, and its marker if it has an outcome.
fn inject(handle: &Handle, producer: i64, number: u16, value: &str, outcome: Option<TransactionOutcome>) {
    let id = ProducerId(producer);
    let producer = TransactionalProducer { id: "lost".parse().unwrap(), producer: id, epoch: number };
    let ticket = Ticket { producer, number: number.into() };
    let batch = Batch::parse(records(value)).unwrap();
    handle.begin_transaction(&ticket);
    handle.propose(machine::produce(
        batch.with_transactional_producer(batch::Producer { id, epoch: number, sequence: 0 }).into_bytes(),
    ));
    if let Some(outcome) = outcome {
        handle.propose(machine::end_transaction(&Marker { outcome, ..ticket.abort_marker() }, 0));
    }
}

#[test]
fn new_coordinator_completes_decided_transactions_and_times_out_open_ones() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let old = coordinator(&fixture, NodeId(1), "shop");
            let mut kafka = fixture.connect_to(old);
            let survivor = fixture.cluster.nodes().find(|node| *node != old).unwrap();
            assert_eq!(
                fixture.connect_to(survivor).init("shop", Protocol::Second, 1).await.err(),
                Some(NOT_COORDINATOR)
            );

            let mut producer = kafka.init("shop", Protocol::Second, TIMEOUT_MS).await.unwrap();
            let mut slow = fixture
                .connect_to(coordinator(&fixture, old, "slow"))
                .init("slow", Protocol::Second, 8_000)
                .await
                .unwrap();
            for partition in ALL {
                let mut leader = fixture.connect_to(fixture.leader(partition).await);
                leader.add_and_write(&mut producer, partition, "a").await;
                leader.add_and_write(&mut slow, partition, "x").await;
            }
            let retry = producer.clone();
            assert_eq!(kafka.end(&mut producer, Commit).await, 0);
            fixture.cluster.lose_power(old);

            sleep_ms(4_000).await;
            let new = coordinator(&fixture, survivor, "shop");
            assert_eq!(fixture.connect_to(new).end(&mut retry.clone(), Commit).await, 0);
            for last_stable in [1, 4] {
                for partition in ALL {
                    let mut leader = fixture.connect_to(fixture.leader(partition).await);
                    assert_eq!(leader.read_committed(partition, 0).await, ("a".into(), last_stable));
                }
                sleep_ms(5_000).await;
            }
        },
    );
}

#[test]
fn transaction_stays_decided_while_a_partition_is_offline_and_completes_when_it_returns_or_is_deleted() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let node = coordinator(&fixture, NodeId(1), "shop");
            let mut kafka = fixture.connect_to(node);
            let admin = fixture.native.admin();
            admin
                .create_topic(highwater_client::NewTopic::new(topic("single")).partitions(3).replication_factor(1))
                .await
                .unwrap();
            let mut remote = None;
            for partition in [0, 1, 2].map(|index| ("single", index)) {
                remote =
                    remote.or(Some((partition, fixture.leader(partition).await)).filter(|(_, leader)| *leader != node));
            }
            let (partition, leader) = remote.unwrap();
            settle().await;

            let mut producer = kafka.init("shop", Protocol::First, 6_000).await.unwrap();
            for is_deleted in [false, true] {
                assert_eq!(kafka.add_partitions(&producer, &[partition]).await, [0]);
                assert_eq!(fixture.connect_to(leader).write(&mut producer, partition, "a").await, 0);
                fixture.cluster.kill(leader);
                assert_eq!(kafka.end(&mut producer, Commit).await, 0);
                assert_eq!(kafka.add_partitions(&producer, &[ORDERS_0]).await, [CONCURRENT_TRANSACTIONS]);
                assert_eq!(kafka.transaction_state("shop").await, "PrepareCommit");

                // The next transaction's timeout passes while it cannot begin.
                sleep_ms(7_000).await;
                if is_deleted {
                    admin.delete_topic(&topic("single")).await.unwrap();
                } else {
                    fixture.cluster.start(leader).await;
                }
                sleep_ms(4_000).await;
                kafka = fixture.connect_to(coordinator(&fixture, node, "shop"));
                assert_eq!(kafka.transaction_state("shop").await, "Ongoing");
                if !is_deleted {
                    assert_eq!(fixture.connect_to(leader).read_committed(partition, 0).await, ("a".into(), 2));
                }
            }
        },
    );
}

#[test]
fn partition_aborts_a_transaction_that_its_coordinator_does_not_know_and_no_other() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let mut producer = kafka.init("shop", Protocol::Second, TIMEOUT_MS).await.unwrap();
        inject(&replica(&kafka, ORDERS_0), 1, 1, "x", None);
        kafka.add_and_write(&mut producer, ORDERS_0, "a").await;
        assert_eq!(kafka.read_committed(ORDERS_0, 0).await, (String::new(), 0));

        sleep_ms(21_000).await;
        assert_eq!(kafka.read_committed(ORDERS_0, 0).await, (String::new(), 1));
        assert_eq!(kafka.end(&mut producer, Commit).await, 0);
        settle().await;
        assert_eq!(kafka.read_committed(ORDERS_0, 0).await, ("a".into(), 4));
    });
}

#[test]
fn aborted_transactions_that_the_index_has_evicted_are_found_in_the_log() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let handle = replica(&kafka, ORDERS_0);
        inject(&handle, 1, 1, "x", None);
        inject(&handle, 2, 1, "a", Some(Commit));
        inject(&handle, 1, 1, "x", Some(Abort));
        inject(&handle, 1, 2, "b", Some(Commit));
        for number in 0..u16::try_from(limits::ABORTED_TRANSACTIONS_INDEXED_MAX).unwrap() {
            inject(&handle, 3, number, "x", Some(Abort));
        }
        sleep_ms(1_000).await;

        let found = handle.aborted_transactions(0..1).await.unwrap();
        assert_eq!(
            found.iter().map(|it| (it.producer.0, it.first_offset, it.marker_offset)).collect::<Vec<_>>(),
            [(1, 0, 3)]
        );
        assert_eq!(kafka.read_committed(ORDERS_0, 0).await.0, "ab");
        assert_eq!(handle.aborted_transactions(0..1).await.unwrap(), found);
    });
}

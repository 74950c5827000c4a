//! Tests of Kafka's transactions in both protocols, on one node.

mod faults;
mod producer;
mod upgrade;

pub(super) use producer::{Producer, Protocol};

use super::{codes::*, fixture::*, group_client::Member};
use highwater_gateway::kafka::wire::{self, message};
use highwater_protocol::{
    limits,
    types::TransactionOutcome::{Abort, Commit},
};

const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
pub(super) const INVALID_PRODUCER_ID_MAPPING: i16 = 49;
const INVALID_TRANSACTION_TIMEOUT: i16 = 50;
const CONCURRENT_TRANSACTIONS: i16 = 51;
const OPERATION_NOT_ATTEMPTED: i16 = 55;
const UNSTABLE_OFFSET_COMMIT: i16 = 88;
const PRODUCER_FENCED: i16 = 90;
const TRANSACTIONAL_ID_NOT_FOUND: i16 = 105;

/// Each protocol with a partition of its own.
const PROTOCOLS: [(Protocol, Partition); 2] = [(Protocol::First, ORDERS_0), (Protocol::Second, ORDERS_1)];
const TIMEOUT_MS: i32 = 60_000;

/// Lets the markers arrive.
async fn settle() {
    sleep_ms(100).await;
}

#[test]
fn committed_records_become_readable_at_the_commit_and_aborted_ones_never() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for (protocol, partition) in PROTOCOLS {
            let mut producer = kafka.init("shop", protocol, TIMEOUT_MS).await.unwrap();
            let mut other = kafka.init("other", protocol, TIMEOUT_MS).await.unwrap();
            kafka.produce(&[(partition, records("a"))]).await;
            kafka.add_and_write(&mut producer, partition, "xx").await;
            kafka.add_and_write(&mut other, partition, "b").await;
            kafka.produce(&[(partition, records("c"))]).await;
            assert_eq!(kafka.end(&mut other, Commit).await, 0);
            settle().await;
            assert_eq!(kafka.read_committed(partition, 0).await, ("a".into(), 1));

            for (isolation_level, timestamp, offset) in [(0, -1, 6), (1, -1, 1), (0, 2_000, 5), (1, 2_000, -1)] {
                use wire::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
                let partitions = vec![message!(ListOffsetsPartition { partition_index: partition.1, timestamp })];
                let topics = vec![message!(ListOffsetsTopic { name: partition.0.into(), partitions })];
                let listed = kafka.request(7, message!(wire::ListOffsetsRequest { isolation_level, topics })).await;
                assert_eq!(listed.topics[0].partitions[0].offset, offset);
            }

            // The next transaction begins at once, while the markers are on their way.
            assert_eq!(kafka.end(&mut producer, Abort).await, 0);
            kafka.add_and_write(&mut producer, partition, "d").await;
            assert_eq!(kafka.read_committed(partition, 0).await, ("abc".into(), 7));

            let mut request = kafka.fetch_request(12, &[(partition, 7)]);
            (request.isolation_level, request.min_bytes, request.max_wait_ms) = (1, 1, 30_000);
            let mut reader = fixture.connect();
            let commit = async {
                settle().await;
                kafka.end(&mut producer, Commit).await
            };
            let (fetched, code) = tokio::join!(reader.send_fetch(12, request), commit);
            assert_eq!((code, fetched[0].last_stable_offset, fetched_records(&fetched[0]).len()), (0, 9, 2));
            assert_eq!(kafka.read_committed(partition, 2).await, ("bcd".into(), 9));
        }
    });
}

#[test]
fn offsets_are_unstable_until_their_transaction_ends_and_then_have_its_outcome() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let member = kafka.join_alone(Member::outside("billing"), &["orders"]).await;
        for (protocol, partition) in PROTOCOLS {
            let mut producer = kafka.init("shop", protocol, TIMEOUT_MS).await.unwrap();
            if protocol == Protocol::First {
                assert_eq!(kafka.send_offset(&producer, &member, partition, 1).await, INVALID_TXN_STATE);
            }

            // A plain commit that comes later takes precedence.
            for (offset, plain, outcome, expected) in
                [(5, None, Commit, 5), (6, None, Abort, 5), (7, Some(9), Commit, 9)]
            {
                if protocol == Protocol::First {
                    assert_eq!(kafka.add_offsets(&producer, "billing").await, 0);
                }
                let stale = member.in_generation(member.generation - 1);
                assert_eq!(kafka.send_offset(&producer, &stale, partition, 1).await, ILLEGAL_GENERATION);
                assert_eq!(kafka.send_offset(&producer, &Member::outside("billing"), partition, 2).await, 0);
                assert_eq!(kafka.send_offset(&producer, &member, partition, offset).await, 0);
                if let Some(plain) = plain {
                    assert_eq!(kafka.commit(&member, &[(partition, plain)]).await, [0]);
                }
                assert_eq!(kafka.stable_offset("billing", partition).await, (UNSTABLE_OFFSET_COMMIT, -1));
                assert_eq!(kafka.stable_offset("billing", REFUNDS_0).await, (0, -1));
                assert!(!kafka.committed("billing").await.contains(&offset));

                assert_eq!(kafka.end(&mut producer, outcome).await, 0);
                settle().await;
                assert_eq!(kafka.stable_offset("billing", partition).await, (0, expected));
            }
        }
    });
}

#[test]
fn transaction_is_aborted_when_its_producer_is_replaced_or_times_out() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for (protocol, partition) in PROTOCOLS {
            for times_out in [false, true] {
                let mut zombie = kafka.init("shop", protocol, 1_000).await.unwrap();
                kafka.add_and_write(&mut zombie, partition, "x").await;
                if times_out {
                    sleep_ms(1_100).await;
                } else {
                    kafka.init("shop", protocol, 1_000).await.unwrap();
                }

                assert_eq!(kafka.write(&mut zombie, partition, "y").await, INVALID_PRODUCER_EPOCH);
                assert_eq!(kafka.add_partitions(&zombie, &[partition]).await, [PRODUCER_FENCED]);
                assert_eq!(
                    kafka.send_offset(&zombie, &Member::outside("billing"), partition, 1).await,
                    INVALID_PRODUCER_EPOCH
                );
                assert_eq!(kafka.end(&mut zombie, Commit).await, PRODUCER_FENCED);
            }
            assert_eq!(kafka.read_committed(partition, 0).await, (String::new(), 4));
        }
    });
}

#[test]
fn late_requests_do_not_open_or_end_a_transaction() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for ((protocol, partition), code) in PROTOCOLS.into_iter().zip([INVALID_TXN_STATE, INVALID_PRODUCER_EPOCH]) {
            let mut producer = kafka.init("shop", protocol, TIMEOUT_MS).await.unwrap();
            kafka.add_and_write(&mut producer, partition, "a").await;
            let late = producer.clone();
            assert_eq!(kafka.end(&mut producer, Commit).await, 0);
            settle().await;
            assert_eq!(kafka.write(&mut late.clone(), partition, "x").await, code);
            assert_eq!(kafka.end(&mut late.clone(), Commit).await, 0);
            assert_eq!(kafka.end(&mut late.clone(), Abort).await, INVALID_TXN_STATE);

            if protocol == Protocol::Second {
                kafka.add_and_write(&mut producer, partition, "x").await;
                assert_eq!(kafka.write(&mut late.clone(), partition, "x").await, code);
                assert_eq!(kafka.end(&mut late.clone(), Commit).await, PRODUCER_FENCED);
            }
            assert_eq!(kafka.read_committed(partition, 0).await, ("a".into(), 2));
        }
    });
}

#[test]
fn invalid_transaction_requests_get_kafkas_error_codes() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let too_long = limits::TRANSACTION_TIMEOUT_MS_MAX.cast_signed() + 1;
        for timeout_ms in [-1, 0, too_long] {
            assert_eq!(kafka.init("shop", Protocol::First, timeout_ms).await.err(), Some(INVALID_TRANSACTION_TIMEOUT));
        }
        assert_eq!(kafka.init("", Protocol::First, 1).await.err(), Some(INVALID_REQUEST));

        let mut unknown = Producer::unknown("nobody", Protocol::Second);
        assert_eq!(kafka.write(&mut unknown, ORDERS_0, "x").await, INVALID_PRODUCER_ID_MAPPING);
        assert_eq!(kafka.end(&mut unknown, Abort).await, INVALID_PRODUCER_ID_MAPPING);
        assert_eq!(kafka.transaction_state("nobody").await, error(TRANSACTIONAL_ID_NOT_FOUND));

        let mut producer = kafka.init("shop", Protocol::First, TIMEOUT_MS).await.unwrap();
        let added = kafka.add_partitions(&producer, &[ORDERS_0, ("orders", 9)]).await;
        assert_eq!(added, [OPERATION_NOT_ATTEMPTED, UNKNOWN_TOPIC_OR_PARTITION]);
        assert_eq!(kafka.write(&mut producer, ORDERS_0, "x").await, INVALID_TXN_STATE);
        assert_eq!(kafka.end(&mut producer, Commit).await, INVALID_TXN_STATE);

        kafka.add_and_write(&mut producer, ORDERS_0, "x").await;
        let without_id = [(ORDERS_0, producer.next_batch(ORDERS_0, "x"))];
        assert_eq!(kafka.produce(&without_id).await, [(TRANSACTIONAL_ID_AUTHORIZATION_FAILED, -1)]);
        assert_eq!(kafka.produce(&[(ORDERS_0, sequenced("x", producer.id, 1))]).await, [(INVALID_TXN_STATE, -1)]);
    });
}

#[test]
fn request_quota_slows_a_transaction_down_without_failing_it() {
    on_one_node(async |fixture| {
        assert_eq!(fixture.connect().set_quota(&[("user", None)], "request_rate", Some(1.0)).await, 0);
        let mut kafka = fixture.connect_with(anonymous(), highwater_broker::security::auth::Channel::Plaintext, false);
        let started = highwater_protocol::clock::now();

        let mut producer = kafka.init("shop", Protocol::First, TIMEOUT_MS).await.unwrap();
        assert_eq!(kafka.add_offsets(&producer, "g").await, 0);
        kafka.add_and_write(&mut producer, ORDERS_0, "x").await;
        assert_eq!(kafka.end(&mut producer, Commit).await, 0);
        assert!(started.elapsed().as_secs() >= 2, "{:?}", started.elapsed());
    });
}

#[test]
fn listing_finds_an_open_transaction_behind_more_idle_ids_than_fit_into_a_response() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let padding = "i".repeat(highwater_protocol::types::TransactionalId::BYTES_MAX - 10);
        for n in 0..(9 << 20) / padding.len() {
            kafka.init(format!("{padding}{n}").leak(), Protocol::First, TIMEOUT_MS).await.unwrap();
        }
        let mut producer = kafka.init("shop", Protocol::Second, TIMEOUT_MS).await.unwrap();
        kafka.add_and_write(&mut producer, ORDERS_0, "x").await;

        let request = message!(wire::ListTransactionsRequest { transactional_id_pattern: Some("sh.*".into()) });
        assert_eq!(kafka.request(2, request).await.transaction_states.len(), 1);
        let list = fixture.native.admin().transactions(true).await.unwrap();
        assert!(list.is_truncated && list.transactions.iter().any(|it| it.id.as_str() == "shop"));
    });
}

#[test]
fn operators_find_an_open_transaction_and_abort_it_in_all_its_partitions() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let admin = fixture.native.admin();
        kafka.init("idle", Protocol::First, TIMEOUT_MS).await.unwrap();
        let mut producer = kafka.init("shop", Protocol::Second, TIMEOUT_MS).await.unwrap();
        kafka.produce(&[(ORDERS_0, records("a"))]).await;
        kafka.add_and_write(&mut producer, ORDERS_0, "x").await;
        kafka.add_and_write(&mut producer, REFUNDS_0, "x").await;
        kafka.produce(&[(ORDERS_0, records("b"))]).await;

        for (states, pattern, expected) in [
            (vec![], "", "idle shop"),
            (vec!["Ongoing", "Odd"], "", "shop"),
            (vec!["Odd"], "", ""),
            (vec![], "i.*", "idle"),
        ] {
            let state_filters = states.iter().map(|state| (*state).into()).collect();
            let request = message!(wire::ListTransactionsRequest {
                state_filters,
                transactional_id_pattern: Some(pattern.into())
            });
            let listed = kafka.request(2, request).await;
            let ids: Vec<_> = listed.transaction_states.iter().map(|it| it.transactional_id.to_string()).collect();
            assert_eq!(
                (ids.join(" "), listed.unknown_state_filters.len()),
                (expected.into(), usize::from(states.contains(&"Odd")))
            );
        }
        let topics = vec![message!(wire::describe_producers_request::TopicRequest {
            name: "orders".into(),
            partition_indexes: vec![0]
        })];
        let described = kafka.request(0, message!(wire::DescribeProducersRequest { topics })).await;
        assert_eq!(described.topics[0].partitions[0].active_producers[0].current_txn_start_offset, 1);

        assert_eq!(admin.transactions(false).await.unwrap().transactions.len(), 1);
        assert_eq!(admin.explain_record(&topic("orders"), 0, 0).await.unwrap().held_by, None);
        let holding = admin.explain_record(&topic("orders"), 0, 2).await.unwrap().held_by.unwrap();
        let transaction = holding.transaction.unwrap();
        assert_eq!((holding.first_offset, transaction.id.as_str(), transaction.partitions.len()), (1, "shop", 2));

        assert_eq!(kafka.write_marker(&producer, ORDERS_0, true).await, INVALID_REQUEST);
        assert_eq!(kafka.transaction_state("shop").await, "Ongoing");
        assert_eq!(kafka.write_marker(&producer, ORDERS_0, false).await, 0);
        assert_eq!(kafka.transaction_state("shop").await, "CompleteAbort");
        assert_eq!(kafka.read_committed(ORDERS_0, 0).await, ("ab".into(), 4));
        assert_eq!(kafka.read_committed(REFUNDS_0, 0).await, (String::new(), 2));
        assert_eq!(kafka.end(&mut producer, Commit).await, PRODUCER_FENCED);
    });
}

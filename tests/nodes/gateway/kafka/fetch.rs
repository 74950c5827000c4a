//! Tests of Kafka's Fetch, ListOffsets and DeleteRecords with several topics, partitions and batches.

use super::{codes::*, fixture::*};
use highwater_protocol::clock;

/// Produces two batches to each partition, and returns the connection.
async fn fill(fixture: &Fixture) -> Connection {
    let mut kafka = fixture.connect();
    for values in [["ab", "ef", "ij", "mn"], ["cd", "gh", "kl", "opq"]] {
        let produced = kafka.produce(&ALL.into_iter().zip(values.map(records)).collect::<Vec<_>>()).await;
        assert!(produced.iter().all(|(code, _)| *code == 0), "{produced:?}");
    }
    kafka
}

#[test]
fn every_version_of_kafka_fetch_returns_each_partition_from_the_batch_that_holds_its_offset() {
    on_one_node(async |fixture| {
        let mut kafka = fill(&fixture).await;
        assert_eq!(kafka.delete_records(&[(ORDERS_1, 2)]).await, [(0, 2)]);
        for version in 4..=18 {
            let request = kafka.fetch_request(version, &[(REFUNDS_1, 1), (REFUNDS_0, 4), (ORDERS_0, 0), (ORDERS_1, 3)]);
            let fetched = kafka.send_fetch(version, request).await;
            assert_eq!(contents(&fetched), ["mnopq", "", "abcd", "gh"], "version {version}");

            let watermarks = fetched.iter().map(|it| (it.log_start_offset, it.last_stable_offset, it.high_watermark));
            let expected = [(0, 5), (0, 4), (0, 4), (2, 4)];
            let expected = expected.map(|(start, end)| (if version < 5 { -1 } else { start }, end, end));
            assert_eq!(watermarks.collect::<Vec<_>>(), expected, "version {version}");
            assert!(fetched_records(&fetched[0]).iter().map(|record| record.offset).eq(0..5));
        }
    });
}

#[test]
fn kafka_fetch_reports_an_invalid_partition_or_offset_at_once_and_only_for_that_partition() {
    on_one_node(async |fixture| {
        let mut kafka = fill(&fixture).await;
        assert_eq!(kafka.delete_records(&[(ORDERS_1, 2)]).await, [(0, 2)]);
        for (version, partition, offset, code) in [
            (12, ("missing", 0), 0, UNKNOWN_TOPIC_OR_PARTITION),
            (13, ("missing", 0), 0, UNKNOWN_TOPIC_ID),
            (12, ("orders", 2), 0, UNKNOWN_TOPIC_OR_PARTITION),
            (13, ("orders", 2), 0, UNKNOWN_TOPIC_OR_PARTITION),
            (12, ("orders", -1), 0, UNKNOWN_TOPIC_OR_PARTITION),
            (12, ORDERS_1, -1, OFFSET_OUT_OF_RANGE),
            (12, ORDERS_1, 1, OFFSET_OUT_OF_RANGE),
            (12, ORDERS_1, 5, OFFSET_OUT_OF_RANGE),
        ] {
            let mut request = kafka.fetch_request(version, &[(partition, offset), (REFUNDS_0, 2)]);
            (request.min_bytes, request.max_wait_ms) = (1 << 20, 5_000);
            let started = clock::now();
            let fetched = contents(&kafka.send_fetch(version, request).await);
            assert_eq!(
                (fetched, started.elapsed().as_secs()),
                (vec![error(code), "kl".into()], 0),
                "{partition:?} {offset}"
            );
        }
    });
}

#[test]
fn kafka_fetch_keeps_its_byte_limits_but_returns_at_least_one_batch() {
    on_one_node(async |fixture| {
        let mut kafka = fill(&fixture).await;
        let batch = i32::try_from(records("ab").len()).unwrap();
        // The limits of the request and of its two partitions, and the numbers of records that each partition returns.
        for (max_bytes, partition_max_bytes, expected) in [
            (4 * batch, [2 * batch; 2], &[[4, 4]][..]),
            (4 * batch, [2 * batch - 1, 2 * batch], &[[2, 4]]),
            (4 * batch, [2 * batch, batch], &[[4, 2]]),
            (4 * batch - 1, [2 * batch; 2], &[[4, 2], [2, 4]]),
            (0, [2 * batch; 2], &[[2, 0], [0, 2]]),
            (4 * batch, [0; 2], &[[2, 0], [0, 2], [2, 2]]),
        ] {
            let mut request = kafka.fetch_request(12, &[(ORDERS_0, 0), (REFUNDS_0, 0)]);
            request.max_bytes = max_bytes;
            for (topic, max_bytes) in request.topics.iter_mut().zip(partition_max_bytes) {
                topic.partitions[0].partition_max_bytes = max_bytes;
            }
            let fetched = contents(&kafka.send_fetch(12, request).await);
            let counts = [fetched[0].len(), fetched[1].len()];
            assert!(expected.contains(&counts), "{max_bytes} {partition_max_bytes:?}: {fetched:?}");
        }
    });
}

#[test]
fn kafka_fetch_waits_until_its_partitions_have_min_bytes_or_its_wait_is_over() {
    on_one_node(async |fixture| {
        let (mut kafka, mut producer) = (fixture.connect(), fixture.connect());
        let batch = i32::try_from(records("ab").len()).unwrap();
        // In each round, the two partitions get a batch after one and after two seconds.
        let rounds =
            [(0, 0, ["", ""]), (1, 1, ["ab", ""]), (batch + 1, 2, ["ab", "cd"]), (2 * batch + 1, 3, ["ab", "cd"])];
        for (round, (min_bytes, seconds, expected)) in (0..).zip(rounds) {
            let mut request = kafka.fetch_request(12, &[(ORDERS_1, 2 * round), (REFUNDS_0, 2 * round)]);
            (request.min_bytes, request.max_wait_ms) = (min_bytes, 3_000);
            let started = clock::now();
            let fetch = async { (contents(&kafka.send_fetch(12, request).await), started.elapsed().as_secs()) };
            let produce = async {
                for batch in [(ORDERS_1, records("ab")), (REFUNDS_0, records("cd"))] {
                    sleep_ms(1_000).await;
                    producer.produce(&[batch]).await;
                }
            };
            let (fetched, ()) = tokio::join!(fetch, produce);
            assert_eq!(fetched, (expected.map(String::from).into(), seconds), "min_bytes {min_bytes}");
        }
    });
}

#[test]
fn kafka_fetch_session_returns_only_the_partitions_with_news() {
    on_one_node(async |fixture| {
        let mut kafka = fill(&fixture).await;
        for version in [7, 13] {
            let mut id = 0;
            // The epoch, the listed and the forgotten partitions, the partition that gets a record before, and the
            // numbers of the partitions in the response.
            let end = if version == 7 { 4 } else { 6 };
            for (epoch, listed, forgets, written, expected) in [
                (0, &[(ORDERS_0, 0), (ORDERS_1, end)][..], false, None, Ok(vec![0, 1])),
                (1, &[(ORDERS_0, 4)], false, None, Ok(vec![])),
                (2, &[], false, Some(ORDERS_1), Ok(vec![1])),
                (3, &[(ORDERS_0, 2)], false, None, Ok(vec![0, 1])),
                (4, &[(ORDERS_0, 4)], true, Some(ORDERS_1), Ok(vec![])),
                (4, &[], false, None, Err(INVALID_FETCH_SESSION_EPOCH)),
                (5, &[], false, None, Err(FETCH_SESSION_ID_NOT_FOUND)),
            ] {
                if let Some(partition) = written {
                    kafka.produce(&[(partition, records("x"))]).await;
                }
                let mut request = kafka.fetch_request(version, listed);
                (request.session_id, request.session_epoch, request.max_wait_ms) = (id, epoch, 10);
                if forgets {
                    request.forgotten_topics_data = vec![Default::default()];
                    let (topic, forgotten) = (&request.topics[0], &mut request.forgotten_topics_data[0]);
                    (forgotten.topic, forgotten.topic_id, forgotten.partitions) =
                        (topic.topic.clone(), topic.topic_id, vec![1]);
                }

                let response = kafka.request(version, request).await;
                let numbers = response.responses.iter().flat_map(|it| &it.partitions).map(|it| it.partition_index);
                let outcome = if response.error_code == 0 { Ok(numbers.collect()) } else { Err(response.error_code) };
                assert_eq!(outcome, expected, "version {version}, epoch {epoch}");
                id = id.max(response.session_id);
            }
        }
    });
}

#[test]
fn kafka_list_offsets_finds_each_kind_of_position_in_each_partition() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        kafka.produce(&[(ORDERS_0, records_at(&[10, 30, 20])), (ORDERS_1, records_at(&[15, 25]))]).await;
        kafka.produce(&[(ORDERS_0, records_at(&[40, 60, 60, 50]))]).await;
        kafka.delete_records(&[(ORDERS_1, 1)]).await;

        let cases = [
            ((ORDERS_0, -2), (0, 0, -1)),
            ((ORDERS_1, -2), (0, 1, -1)),
            ((ORDERS_1, -4), (0, 1, -1)),
            ((ORDERS_0, -1), (0, 7, -1)),
            ((ORDERS_1, -1), (0, 2, -1)),
            ((ORDERS_0, -3), (0, 4, 60)),
            ((ORDERS_0, 0), (0, 0, 10)),
            ((ORDERS_0, 20), (0, 1, 30)),
            ((ORDERS_0, 40), (0, 3, 40)),
            ((ORDERS_0, 41), (0, 4, 60)),
            ((ORDERS_0, 61), (0, -1, -1)),
            ((ORDERS_1, 0), (0, 1, 25)),
            ((ORDERS_0, -5), (0, -1, -1)),
            ((ORDERS_0, -6), (0, -1, -1)),
            ((ORDERS_0, -7), (INVALID_REQUEST, -1, -1)),
            ((("orders", 2), -1), (UNKNOWN_TOPIC_OR_PARTITION, -1, -1)),
            ((REFUNDS_0, -1), (0, 0, -1)),
            ((REFUNDS_0, -3), (0, -1, -1)),
            ((("missing", 0), -1), (UNKNOWN_TOPIC_OR_PARTITION, -1, -1)),
        ];
        assert_eq!(kafka.list_offsets(&cases.map(|case| case.0)).await, cases.map(|case| case.1));
    });
}

#[test]
fn kafka_delete_records_advances_the_log_start_of_the_named_partitions_only() {
    on_one_node(async |fixture| {
        let mut kafka = fill(&fixture).await;
        let cases = [
            ((ORDERS_0, 5), (OFFSET_OUT_OF_RANGE, -1)),
            ((ORDERS_0, -2), (OFFSET_OUT_OF_RANGE, -1)),
            ((ORDERS_1, 3), (0, 3)),
            ((("orders", 2), 0), (UNKNOWN_TOPIC_OR_PARTITION, -1)),
            ((REFUNDS_1, -1), (0, 5)),
        ];
        assert_eq!(kafka.delete_records(&cases.map(|case| case.0)).await, cases.map(|case| case.1));
        assert_eq!(kafka.delete_records(&[(ORDERS_1, 1)]).await, [(0, 3)], "the log start never goes back");
        assert_eq!(kafka.list_offsets(&ALL.map(|at| (at, -2))).await, [0, 3, 0, 5].map(|start| (0, start, -1)));

        let request = kafka.produce_request(12, &ALL.map(|at| (at, records("z"))));
        let produced = kafka.send_produce(12, request).await;
        let offsets: Vec<_> = produced.iter().map(|it| (it.log_start_offset, it.base_offset)).collect();
        assert_eq!(offsets, [(0, 4), (3, 4), (0, 4), (5, 5)]);
    });
}

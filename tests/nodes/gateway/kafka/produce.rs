//! Tests of Kafka's Produce with several topics, partitions, producers and records.

use super::{codes::*, fixture::*};
use bytes::Bytes;
use highwater_client::Record;
use highwater_gateway::kafka::{
    fuzz,
    wire::{self, message},
};
use highwater_protocol::{
    batch::{self, Batch, Builder, Compression, Header, RecordHeader},
    types::Position,
};

/// A record's offset, timestamp, key, value and headers.
type Content = (u64, i64, Option<Bytes>, Option<Bytes>, Vec<RecordHeader>);

/// Builds a batch of two records with a changed header and a matching checksum.
fn with_header(change: fn(&mut Header)) -> Bytes {
    let batch = Batch::parse(records("xy")).unwrap();
    let mut header = *batch.header();
    change(&mut header);
    let records = &batch.bytes()[batch::HEADER_LEN..];
    header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), records);
    [&header.to_bytes()[..], records].concat().into()
}

fn one_record(compression: Compression, value: &[u8]) -> Bytes {
    let mut builder = Builder::new(compression);
    builder.push(1_000, None, Some(value), &[]).unwrap();
    builder.build().unwrap().into_bytes()
}

#[test]
fn every_version_of_kafka_produce_appends_each_batch_to_its_own_partition() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let values = ["a", "bc", "def", "ghij"];
        let batches: Vec<_> = ALL.into_iter().zip(values.map(records)).collect();
        for (round, version) in (0..).zip(3..=13) {
            let request = kafka.produce_request(version, &batches);
            let produced = codes_and_offsets(&kafka.send_produce(version, request).await);
            assert_eq!(produced, [1, 2, 3, 4].map(|records| (0, round * records)), "version {version}");
        }
        assert_eq!(kafka.read(&ALL).await, values.map(|values| values.repeat(11)));
    });
}

#[test]
fn kafka_produce_to_an_unknown_topic_or_partition_fails_only_for_that_batch() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let batches = [("missing", 0), ("orders", 2), ("orders", -1), ORDERS_1].map(|at| (at, records("ab")));
        for (version, unknown_topic, offset) in [(12, UNKNOWN_TOPIC_OR_PARTITION, 0), (13, UNKNOWN_TOPIC_ID, 2)] {
            let request = kafka.produce_request(version, &batches);
            let unknown_partition = (UNKNOWN_TOPIC_OR_PARTITION, -1);
            let expected = [(unknown_topic, -1), unknown_partition, unknown_partition, (0, offset)];
            assert_eq!(codes_and_offsets(&kafka.send_produce(version, request).await), expected);
        }
        assert_eq!(kafka.read(&ALL).await, ["", "abab", "", ""]);
        assert_eq!(fixture.topics().await, ["orders/2", "refunds/2"], "Produce creates no topic");
    });
}

#[test]
fn invalid_kafka_batch_gets_its_documented_error_or_with_acks_0_closes_the_connection() {
    on_one_node(async |fixture| {
        fixture.set("orders", "max.batch.bytes", "1024").await;
        let mut corrupt = records("xy").to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        let future = fixture.cluster.now_ms().cast_signed() + 2 * 3_600_000;
        let cases: [(&str, Bytes, i16); 13] = [
            ("wrong CRC", corrupt.into(), CORRUPT_MESSAGE),
            ("magic 1", with_header(|header| header.magic = 1), INVALID_RECORD),
            ("control bit", with_header(|header| header.attributes = 1 << 5), INVALID_RECORD),
            ("transactional bit", with_header(|header| header.attributes = 1 << 4), INVALID_RECORD),
            ("wrong offset", with_header(|header| header.base_offset = 1), INVALID_RECORD),
            ("wrong count", with_header(|header| header.records_count = 1), INVALID_RECORD),
            ("no batch", Bytes::new(), INVALID_RECORD),
            ("two batches", records("xy").repeat(2).into(), INVALID_RECORD),
            ("future timestamp", records_at(&[1_000, future, 1_000]), INVALID_TIMESTAMP),
            ("LogAppendTime bit", with_header(|header| header.attributes = 1 << 3), INVALID_TIMESTAMP),
            ("too large", one_record(Compression::None, &[b'x'; 1_024]), MESSAGE_TOO_LARGE),
            ("unknown codec", with_header(|header| header.attributes = 5), UNSUPPORTED_COMPRESSION_TYPE),
            ("zstd in version 6", one_record(Compression::Zstd, &[b'x'; 500]), UNSUPPORTED_COMPRESSION_TYPE),
        ];

        for (round, (case, batch, code)) in (0..).zip(cases) {
            let mut kafka = fixture.connect();
            let mut request = kafka.produce_request(6, &[(ORDERS_0, batch), (ORDERS_1, records("a"))]);
            let produced = codes_and_offsets(&kafka.send_produce(6, request.clone()).await);
            assert_eq!(produced, [(code, -1), (0, 2 * round)], "{case}");

            request.acks = 0;
            kafka.client.send_frame(&fuzz::encode_frame(0, 6, &request)).await;
            kafka.client.send((18, 0), false, b"").await;
            assert_eq!(kafka.client.receive().await, None, "{case}");
        }

        let mut kafka = fixture.connect();
        assert_eq!(kafka.read(&[ORDERS_0]).await, [""]);
        let zstd = (ORDERS_0, one_record(Compression::Zstd, &[b'x'; 500]));
        let request = kafka.produce_request(7, &[zstd, (REFUNDS_0, one_record(Compression::None, &[b'x'; 1_024]))]);
        assert_eq!(codes_and_offsets(&kafka.send_produce(7, request).await), [(0, 0); 2]);
    });
}

#[test]
fn kafka_produce_with_invalid_acks_appends_nothing() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        for acks in [2, -2] {
            let mut request = kafka.produce_request(12, &ALL.map(|partition| (partition, records("ab"))));
            request.acks = acks;
            let responses = kafka.send_produce(12, request).await;
            assert_eq!(codes_and_offsets(&responses), [(INVALID_REQUIRED_ACKS, -1); 4]);
            assert!(responses.iter().all(|it| it.error_message.is_some() && it.record_errors.is_empty()));
        }
        assert_eq!(kafka.read(&ALL).await, [""; 4]);
    });
}

#[test]
fn lower_bound_on_timestamps_applies_to_every_record_of_kafka_producers_of_that_topic_only() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        assert_eq!(kafka.client.alter_config("message.timestamp.before.max.ms", 0, "60000").await, 0);
        let now = fixture.cluster.now_ms().cast_signed();
        let batch = records_at(&[now, now - 61_000, now]);
        let produced = kafka.produce(&[(ORDERS_0, batch.clone()), (REFUNDS_0, batch)]).await;
        assert_eq!(produced, [(INVALID_TIMESTAMP, -1), (0, 0)]);

        let old = Record::new(topic("orders"), "n").partition(0).timestamp(now - 61_000);
        assert_eq!(fixture.native.producer().build().send(old).await.unwrap().await.unwrap().offset, Some(0));
    });
}

#[test]
fn log_append_time_replaces_the_timestamp_of_every_record_of_that_topic_only() {
    on_one_node(async |fixture| {
        fixture.set("orders", "message.timestamp.type", "LogAppendTime").await;
        let mut kafka = fixture.connect();
        let now = fixture.cluster.now_ms().cast_signed();
        let request = kafka.produce_request(12, &[ORDERS_0, REFUNDS_0].map(|at| (at, records_at(&[1, 2]))));
        let produced = kafka.send_produce(12, request).await;
        let time = produced[0].log_append_time_ms;
        assert!(time.abs_diff(now) < 10 && produced[1].log_append_time_ms == -1, "{produced:?}");

        // A producer that the partition does not know takes another path.
        for expected in [(NOT_ENOUGH_REPLICAS, -1), (0, 0)] {
            assert_eq!(kafka.produce(&[(ORDERS_1, sequenced("ab", 7, 5))]).await, [expected]);
        }

        let request = kafka.fetch_request(12, &[(ORDERS_0, 0), (ORDERS_1, 0), (REFUNDS_0, 0)]);
        let fetched = kafka.send_fetch(12, request).await;
        let times: Vec<_> = fetched.iter().flat_map(fetched_records).map(|record| record.timestamp).collect();
        assert_eq!(times, [time, time, times[2].max(time), times[2], 1, 2]);
    });
}

#[test]
fn kafka_producers_get_distinct_ids_and_each_partition_deduplicates_and_describes_them_separately() {
    use wire::describe_producers_request::TopicRequest;
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let mut init = async || {
            let response = kafka.request(5, message!(wire::InitProducerIdRequest { transactional_id: None })).await;
            (response.error_code, response.producer_id, response.producer_epoch)
        };
        let [(0, one, 0), (0, two, 0)] = [init().await, init().await] else { panic!("expected two ids") };
        assert!(0 <= one && one < two);

        let first = [(ORDERS_0, sequenced("ab", one, 0)), (ORDERS_1, sequenced("cd", one, 0))];
        assert_eq!(kafka.produce(&first).await, [(0, 0), (0, 0)]);
        assert_eq!(kafka.produce(&[(ORDERS_0, sequenced("ef", two, 0))]).await, [(0, 2)]);
        assert_eq!(kafka.produce(&[(ORDERS_0, sequenced("gh", one, 2))]).await, [(0, 4)]);
        assert_eq!(fixture.connect().produce(&first).await, [(0, 0), (0, 0)], "a retry on another connection");
        assert_eq!(kafka.read(&ALL).await, ["abefgh", "cd", "", ""]);

        let topic = |name: &str| message!(TopicRequest { name: name.into(), partition_indexes: vec![0, 1, 1] });
        let topics = vec![topic("orders"), topic("missing")];
        let response = kafka.request(0, message!(wire::DescribeProducersRequest { topics })).await;
        let mut described = Vec::new();
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            let producers = partition.active_producers.iter().map(|it| (it.producer_id, it.last_sequence));
            described.push((partition.error_code, producers.collect::<Vec<_>>()));
        }
        let unknown = (UNKNOWN_TOPIC_OR_PARTITION, vec![]);
        assert_eq!(described, [(0, vec![(one, 3), (two, 1)]), (0, vec![(one, 1)]), unknown.clone(), unknown]);
    });
}

#[test]
fn unknown_kafka_producer_needs_one_retry_for_each_partition_producer_and_connection() {
    on_one_node(async |fixture| {
        let mut connections = [fixture.connect(), fixture.connect()];
        let retry = (NOT_ENOUGH_REPLICAS, -1);
        for (case, connection, partition, batch, expected) in [
            ("the first attempt", 0, ORDERS_0, sequenced("ab", 7, 4), retry),
            ("another connection", 1, ORDERS_0, sequenced("ab", 7, 4), retry),
            ("another partition", 0, ORDERS_1, sequenced("cd", 7, 4), retry),
            ("another topic", 0, REFUNDS_0, sequenced("xx", 7, 4), retry),
            ("another producer", 0, ORDERS_0, sequenced("ef", 8, 4), retry),
            ("a later batch", 0, ORDERS_0, sequenced("gh", 7, 6), (OUT_OF_ORDER_SEQUENCE_NUMBER, -1)),
            ("the retry", 0, ORDERS_0, sequenced("ab", 7, 4), (0, 0)),
            ("the other connection's retry", 1, ORDERS_0, sequenced("ab", 7, 4), (0, 0)),
            ("the other partition's retry", 0, ORDERS_1, sequenced("cd", 7, 4), (0, 0)),
            ("the other producer's retry", 0, ORDERS_0, sequenced("ef", 8, 4), (0, 2)),
            ("the later batch's retry", 0, ORDERS_0, sequenced("gh", 7, 6), (0, 4)),
        ] {
            assert_eq!(connections[connection].produce(&[(partition, batch)]).await, [expected], "{case}");
        }
        assert_eq!(connections[0].read(&ALL).await, ["abefgh", "cd", "", ""]);
    });
}

#[test]
fn retry_of_an_unknown_kafka_producer_is_checked_against_the_limits_of_the_topic() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let large = [(ORDERS_0, sequenced(&"x".repeat(200), 7, 4))];
        assert_eq!(kafka.produce(&large).await, [(NOT_ENOUGH_REPLICAS, -1)]);
        fixture.set("orders", "max.batch.bytes", "1024").await;
        assert_eq!(kafka.produce(&large).await, [(MESSAGE_TOO_LARGE, -1)]);
        sleep_ms(100).await;
        assert_eq!(kafka.read(&[ORDERS_0]).await, [""]);
    });
}

#[test]
fn kafka_and_native_clients_read_each_others_records_and_kafka_producers_feed_work_queues() {
    on_one_node(async |fixture| {
        fixture.set("orders", "queue.workers", "").await;
        let mut kafka = fixture.connect();
        let mut builder = Builder::new(Compression::Lz4);
        builder.push(1, Some(b"k"), Some(b"v"), &[RecordHeader::new("h", "1"), RecordHeader::new("h", "2")]).unwrap();
        builder.push(2, None, None, &[]).unwrap();
        assert_eq!(kafka.produce(&[(ORDERS_1, builder.build().unwrap().into_bytes())]).await, [(0, 0)]);
        let native = Record::new(topic("orders"), "").key("n").header("g", "3").partition(1).timestamp(3);
        fixture.native.producer().build().send(native).await.unwrap().await.unwrap();

        let expected: [Content; 3] = [
            (0, 1, Some("k".into()), Some("v".into()), vec![RecordHeader::new("h", "1"), RecordHeader::new("h", "2")]),
            (1, 2, None, None, vec![]),
            (2, 3, Some("n".into()), Some("".into()), vec![RecordHeader::new("g", "3")]),
        ];
        let request = kafka.fetch_request(12, &[(ORDERS_1, 0)]);
        let fetched = fetched_records(&kafka.send_fetch(12, request).await[0]);
        assert!(
            fetched.into_iter().map(|it| (it.offset, it.timestamp, it.key, it.value, it.headers)).eq(expected.clone())
        );

        let mut consumer = fixture.native.consumer().assign([(topic("orders"), 1, Position::Earliest)]).await.unwrap();
        let polled = consumer.poll(std::time::Duration::from_secs(5)).await.unwrap();
        assert!(polled.iter().cloned().map(|it| (it.offset, it.timestamp, it.key, it.value, it.headers)).eq(expected));

        let mut jobs = fixture.native.worker("workers".parse().unwrap()).jobs().await.unwrap();
        for record in polled {
            let job = jobs.next().await.unwrap().unwrap();
            assert_eq!(
                (job.record.offset, &job.record.key, &job.record.value),
                (record.offset, &record.key, &record.value)
            );
            job.done().await.unwrap();
        }
    });
}

#[test]
fn broker_serves_a_compressed_batch_as_it_was_produced_whatever_the_compression_of_the_topic() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        assert_eq!(kafka.client.alter_config("compression.type", 0, "zstd").await, 0);
        let sent = one_record(Compression::Lz4, &[b'x'; 500]);
        assert_eq!(kafka.produce(&[(ORDERS_0, sent.clone())]).await, [(0, 0)]);
        let native = Record::new(topic("orders"), "x".repeat(500)).partition(1);
        fixture.cluster.client().await.producer().build().send(native).await.unwrap().await.unwrap();

        let request = kafka.fetch_request(12, &[(ORDERS_0, 0), (ORDERS_1, 0)]);
        let fetched: Vec<_> = kafka.send_fetch(12, request).await.into_iter().flat_map(|it| it.records).collect();
        // The broker sets the offset and the leader epoch, which are in the first 16 bytes.
        assert_eq!(fetched[0][16..], sent[16..]);
        assert_eq!(Header::read(&fetched[1]).unwrap().compression(), Ok(Compression::Zstd));
    });
}

#[test]
fn metrics_count_each_topics_records_and_bytes_without_retries_and_rejected_batches() {
    on_one_node(async |fixture| {
        let mut kafka = fixture.connect();
        let (three, two) = (sequenced("abc", 7, 0), records("de"));
        for _ in 0..2 {
            let gap = (ORDERS_0, sequenced("x", 7, 9));
            kafka.produce(&[(ORDERS_0, three.clone()), gap, (REFUNDS_1, two.clone())]).await;
        }
        kafka.read(&[ORDERS_0, REFUNDS_0]).await;

        let metrics = fixture.cluster.node(highwater_protocol::types::NodeId(1)).unwrap().metrics();
        for (series, value) in [
            ("produce_batches_total", 3),
            ("produce_records_total", 7),
            ("produce_bytes_total", three.len() + 2 * two.len()),
            ("topic_produce_records_total{topic=\"orders\"}", 3),
            ("topic_produce_records_total{topic=\"refunds\"}", 4),
            ("topic_produce_bytes_total{topic=\"orders\"}", three.len()),
            ("topic_fetch_bytes_total{topic=\"orders\"}", three.len()),
        ] {
            let line = metrics.lines().find_map(|line| line.strip_prefix(&format!("highwater_{series} ")));
            assert_eq!(line, Some(value.to_string().as_str()), "{series}");
        }
    });
}

#[test]
fn small_kafka_batch_that_decompresses_beyond_the_limit_is_too_large() {
    on_one_node(async |fixture| {
        let compressed = zstd::bulk::compress(&vec![0; 33 << 20], 1).unwrap();
        let mut header = *Batch::parse(one_record(Compression::Zstd, &[b'x'; 500])).unwrap().header();
        header.batch_length = i32::try_from(compressed.len() + batch::HEADER_LEN - 12).unwrap();
        header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.to_bytes()[21..]), &compressed);
        let batches = [(ORDERS_0, [&header.to_bytes()[..], &compressed].concat().into()), (ORDERS_1, records("a"))];
        assert_eq!(fixture.connect().produce(&batches).await, [(MESSAGE_TOO_LARGE, -1), (0, 0)]);
    });
}

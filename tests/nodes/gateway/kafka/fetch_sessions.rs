//! Tests of fetch sessions whose fetches wait for records: their cost, and changes to partitions that they do not name.

use super::{codes::*, fixture::*};
use highwater_client::NewTopic;
use highwater_gateway::kafka::wire::{FetchRequest, fetch_response::PartitionData};
use highwater_protocol::clock;

const VERSION: i16 = 13;

struct Consumer {
    kafka: Connection,
    session_id: i32,
    epoch: i32,
    max_bytes: i32,
    rack: &'static str,
}

impl Consumer {
    /// Opens a session at offset 0 of empty partitions, and fetches until no partition has news.
    async fn open(fixture: &Fixture, partitions: &[Partition]) -> Self {
        Self::open_in_rack(fixture.connect(), "", partitions).await
    }

    async fn open_in_rack(kafka: Connection, rack: &'static str, partitions: &[Partition]) -> Self {
        let mut consumer = Self { kafka, session_id: 0, epoch: 0, max_bytes: 1 << 20, rack };
        let offsets: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
        assert_eq!(contents(&consumer.fetch(&offsets).await), vec![""; partitions.len()]);
        assert!(consumer.fetch(&[]).await.is_empty());
        consumer
    }

    async fn fetch(&mut self, offsets: &[(Partition, i64)]) -> Vec<PartitionData> {
        let mut request: FetchRequest = self.kafka.fetch_request(VERSION, offsets);
        (request.session_id, request.session_epoch) = (self.session_id, self.epoch);
        (request.min_bytes, request.max_bytes, request.max_wait_ms) = (1, self.max_bytes, 3_000);
        request.rack_id = self.rack.into();
        let response = self.kafka.request(VERSION, request).await;
        assert_eq!(response.error_code, 0);
        (self.session_id, self.epoch) = (response.session_id, self.epoch + 1);
        response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
    }
}

#[test]
fn kafka_fetch_session_does_the_same_work_per_fetch_with_ten_times_the_partitions() {
    on_one_node(async |fixture| {
        let mut producer = fixture.connect();
        let mut work = Vec::new();
        for (name, count) in [("small", 10_u8), ("large", 100)] {
            fixture.native.admin().create_topic(NewTopic::new(topic(name)).partitions(count.into())).await.unwrap();
            sleep_ms(5_000).await;
            let partitions: Vec<Partition> = (0..count).map(|index| (name, i32::from(index))).collect();
            let mut consumer = Consumer::open(&fixture, &partitions).await;

            let counter = producer.broker.metrics().fetch_partitions.clone();
            let before = counter.get();
            for offset in 0..20 {
                let started = clock::now();
                let offsets = [((name, 3), offset)];
                let produce = async {
                    sleep_ms(10).await;
                    producer.produce(&[((name, 3), records("a"))]).await;
                };
                let (fetched, ()) = tokio::join!(consumer.fetch(&offsets), produce);
                assert_eq!(contents(&fetched), ["a"]);
                assert_eq!(started.elapsed().as_secs(), 0);
            }
            work.push(counter.get() - before);
        }
        assert_eq!(work, [40, 40], "each fetch should watch one partition and read one");
    });
}

#[test]
fn kafka_fetch_session_reports_a_new_log_start_and_a_deleted_topic_for_partitions_that_it_does_not_name() {
    on_one_node(async |fixture| {
        let mut producer = fixture.connect();
        let mut consumer = Consumer::open(&fixture, &[ORDERS_0, REFUNDS_1]).await;
        producer.produce(&[(ORDERS_0, records("ab"))]).await;
        assert_eq!(contents(&consumer.fetch(&[]).await), ["ab"]);
        assert!(consumer.fetch(&[(ORDERS_0, 2)]).await.is_empty());

        producer.delete_records(&[(ORDERS_0, 1)]).await;
        let log_starts: Vec<_> = consumer.fetch(&[]).await.iter().map(|data| data.log_start_offset).collect();
        assert_eq!(log_starts, [1]);

        fixture.native.admin().delete_topic(&topic("refunds")).await.unwrap();
        fixture.native.admin().create_topic(NewTopic::new(topic("refunds")).partitions(2)).await.unwrap();
        sleep_ms(1_000).await;
        producer.produce(&[(REFUNDS_1, records("new"))]).await;
        assert_eq!(contents(&consumer.fetch(&[]).await), [error(UNKNOWN_TOPIC_ID)]);
    });
}

#[test]
fn kafka_fetch_session_at_its_byte_limit_serves_every_partition() {
    on_one_node(async |fixture| {
        let mut consumer = Consumer::open(&fixture, &ALL).await;
        let batches: Vec<_> = ALL.into_iter().zip(["a", "b", "c", "d"].map(records)).collect();
        fixture.connect().produce(&batches).await;

        // The offsets stay at 0, so every partition always has a batch.
        consumer.max_bytes = 1;
        let mut served = String::new();
        for _ in 0..ALL.len() * ALL.len() {
            served += &contents(&consumer.fetch(&[]).await).concat();
        }
        assert!("abcd".chars().all(|value| served.contains(value)), "{served}");
    });
}

/// A follower that has had no reader for a minute learns of commits late.
#[test]
fn kafka_fetch_session_at_a_follower_gets_a_record_promptly_after_a_quiet_minute() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let leader = fixture.leader(ORDERS_0).await;
            let follower = fixture.cluster.nodes().find(|node| *node != leader).unwrap();
            let mut producer = fixture.connect_to(leader);
            let mut consumer = Consumer::open_in_rack(fixture.connect_to(follower), "nearby", &[ORDERS_0]).await;

            for offset in 0..2 {
                let offsets = [(ORDERS_0, offset)];
                let quiet_since = clock::now();
                consumer.fetch(&offsets).await;
                while quiet_since.elapsed().as_secs() < 70 {
                    assert!(consumer.fetch(&[]).await.is_empty());
                }

                let produce = async {
                    sleep_ms(10).await;
                    producer.produce(&[(ORDERS_0, records("a"))]).await;
                    clock::now()
                };
                let (fetched, acknowledged_at) = tokio::join!(consumer.fetch(&[]), produce);
                assert_eq!(contents(&fetched), ["a"]);
                assert!(acknowledged_at.elapsed().as_millis() < 50, "{:?}", acknowledged_at.elapsed());
            }
        },
    );
}

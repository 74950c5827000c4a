//! Records above the default size limit, on every path that produces, copies or reads them.

use super::{TIMEOUT, TestCluster, orders};
use bytes::Bytes;
use highwater_client::{Client, Delivery, Failure, NewTopic, Record, SendError, consumer::Credit};
use highwater_node::testing::{KafkaConnection, KafkaError};
use highwater_protocol::{
    batch::{Builder, Compression},
    limits,
    types::{Position, TopicName},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;
const MESSAGE_TOO_LARGE: i16 = 10;

/// Returns bytes that do not compress below 1.5 MiB, whatever their number.
fn value(len: usize) -> Bytes {
    let mut state = 1_u64;
    let mut next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state ^ (state >> 32)).to_le_bytes()
    };
    let mut bytes = (0..3 * MIB / 16).map(&mut next).collect::<Vec<_>>().into_flattened();
    bytes.resize(len, 0);
    bytes.into()
}

async fn create_topic(cluster: &TestCluster, bytes_max: u32) -> Client {
    let client = cluster.client().await;
    let topic = NewTopic::new(orders()).setting("max.batch.bytes", bytes_max.to_string());
    client.admin().create_topic(topic).await.unwrap();
    client
}

async fn connect_kafka(cluster: &TestCluster) -> KafkaConnection {
    let leader = cluster.node(cluster.leader(&orders(), 0).await).unwrap();
    KafkaConnection::new(leader.local_kafka(), orders(), 0)
}

fn batch(compression: Compression, value: &[u8]) -> Bytes {
    let mut builder = Builder::new(compression);
    builder.allow_batch_bytes(limits::LARGE_BATCH_BYTES_MAX);
    builder.push(1_000, None, Some(value), &[]).unwrap();
    builder.build().unwrap().into_bytes()
}

async fn read_all(client: &Client, topic: &TopicName) -> Vec<Delivery> {
    let mut reader = client.read_all(topic).await.unwrap();
    let mut all = Vec::new();
    while let Some(records) = timeout(TIMEOUT, reader.next()).await.unwrap().unwrap() {
        all.extend(records);
    }
    all
}

fn lengths(records: &[Delivery]) -> Vec<usize> {
    records.iter().map(|record| record.value.as_ref().map_or(0, Bytes::len)).collect()
}

#[test]
fn largest_record_is_replicated_recovered_and_read_from_disk() {
    TestCluster::builder().seed(1).run(async |cluster| {
        let client = create_topic(&cluster, limits::LARGE_BATCH_BYTES_MAX).await;
        let leader = cluster.leader(&orders(), 0).await;
        let absent = cluster.nodes().find(|node| *node != leader).unwrap();
        cluster.kill(absent);

        let largest = value(32 * MIB - 100);
        let producer = client.producer().build();
        for value in [largest.clone(), "small".into()] {
            producer.send(Record::new(orders(), value)).await.unwrap().await.unwrap();
        }

        // The replica that missed the record catches up from one that has recovered it from its disk.
        cluster.nodes().filter(|node| *node != absent).for_each(|node| cluster.lose_power(node));
        for node in cluster.nodes().filter(|node| *node != leader) {
            cluster.start(node).await;
        }
        producer.send(Record::new(orders(), "end")).await.unwrap().await.unwrap();

        let records = read_all(&client, &orders()).await;
        assert_eq!(lengths(&records), [largest.len(), 5, 3]);
        assert!(records[0].value.as_ref() == Some(&largest));
    });
}

#[test]
fn records_larger_than_the_pools_and_the_credit_reach_every_kind_of_consumer() {
    let cluster = TestCluster::builder().nodes(1).configure(|config| {
        config.log.tail_bytes = 4 << 20;
        config.pools.produce_bytes = 4 << 20;
        config.pools.response_bytes = 4 << 20;
    });
    cluster.seed(2).run(async |cluster| {
        let client = create_topic(&cluster, 10 << 20).await;
        let large = value(5 * MIB);
        let producer = client.producer().build();
        for value in [large.clone(), "small".into()] {
            producer.send(Record::new(orders(), value)).await.unwrap().await.unwrap();
        }
        let mut kafka = connect_kafka(&cluster).await;
        assert_eq!(kafka.produce(batch(Compression::None, &large), -1, 5_000).await.unwrap(), Some(2));

        let expected = [large.len(), 5, large.len()];
        assert_eq!(lengths(&read_all(&client, &orders()).await), expected);
        assert!(kafka.fetch(0, -1, 500).await.unwrap().len() > large.len());

        for filter in [None, Some("absent IS NULL")] {
            let mut consumer = client.consumer();
            if let Some(filter) = filter {
                consumer = consumer.filter(filter.parse().unwrap());
            }
            let (sender, mut pushed) = tokio::sync::mpsc::unbounded_channel();
            let consumer = consumer.follow([orders()], Position::Earliest).await.unwrap();
            let listening = consumer.listen(Credit { records: 10, bytes: 1 }, move |record: Delivery| {
                let _ = sender.send(record);
                std::future::ready(())
            });

            let mut records = Vec::new();
            while records.len() < expected.len() {
                records.extend(timeout(TIMEOUT, pushed.recv()).await.expect("a record should be pushed"));
            }
            assert_eq!(lengths(&records), expected, "filter {filter:?}");
            listening.stop().await.unwrap();
        }
    });
}

#[test]
fn large_record_is_scheduled_processed_dead_lettered_and_replayed() {
    TestCluster::builder().seed(3).run(async |cluster| {
        let client = create_topic(&cluster, 4 << 20).await;
        let queue = vec![("queue.workers".into(), Some("attempts=1".into()))];
        client.admin().alter_topic(&orders(), queue, 0).await.unwrap();
        let schedule = client.admin().ensure_schedule(&orders()).await.unwrap();

        let large = value(3 * MIB);
        let record = Record::new(orders(), large.clone()).deliver_at(&schedule, cluster.now_ms() + 2_000);
        client.producer().build().send(record).await.unwrap().await.unwrap();

        let mut jobs = client.worker("workers".parse().unwrap()).jobs().await.unwrap();
        let job = timeout(TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap();
        assert!(job.record.value.as_ref() == Some(&large));
        job.fail(Failure::from("failed")).await.unwrap();
        sleep(Duration::from_secs(10)).await;

        let letters = read_all(&client, &"orders.workers.dead".parse().unwrap()).await;
        assert_eq!(lengths(&letters), [large.len()]);
        assert_eq!(client.replay(orders()).send(&letters).await.unwrap(), []);
        let job = timeout(TIMEOUT, jobs.next()).await.unwrap().unwrap().unwrap();
        assert!(job.record.value.as_ref() == Some(&large));
    });
}

#[test]
fn default_limit_holds_for_every_producer_until_the_topic_raises_it() {
    TestCluster::builder().nodes(1).seed(4).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new(orders())).await.unwrap();
        let producer = client.producer().build();
        let mut kafka = connect_kafka(&cluster).await;
        let large = value(2 * MIB);

        let sent = producer.send(Record::new(orders(), large.clone())).await;
        assert!(matches!(sent.err(), Some(SendError::Record(_))));
        let produced = kafka.produce(batch(Compression::None, &large), -1, 5_000).await;
        assert!(matches!(produced, Err(KafkaError::Code(MESSAGE_TOO_LARGE))), "{produced:?}");
        // As in Kafka, the limit applies after compression.
        assert_eq!(kafka.produce(batch(Compression::Zstd, &vec![0; 20 * MIB]), -1, 5_000).await.unwrap(), Some(0));

        // The producer's client does not learn of this change by itself.
        let raised = vec![("max.batch.bytes".into(), Some((3 * MIB).to_string()))];
        cluster.client().await.admin().alter_topic(&orders(), raised, 0).await.unwrap();
        producer.send(Record::new(orders(), large.clone())).await.unwrap().await.unwrap();
        assert_eq!(lengths(&read_all(&client, &orders()).await), [20 * MIB, 2 * MIB]);
    });
}

//! Sends of Remoting producers, and the administration of their topics.

mod delays;
mod mapping;
mod replies;
mod topics;

use super::fixture::{Cluster, run, run_with};
use bytes::{BufMut, Bytes};
use highwater_client::{Delivery, NewTopic};
use highwater_gateway::rocketmq::{
    message::Message,
    publish::BODY_BYTES_MAX,
    remoting::{Command, Status},
};
use highwater_node::testing::TestCluster;
use highwater_protocol::types::{NodeId, Position, TopicName};
use std::{io::Write, time::Duration};

const ORDERS: TopicName = TopicName::from_static("orders");

/// A send as the Java client writes it.
struct SendRequest<'a> {
    code: i32,
    topic: &'a str,
    queue: i32,
    system_flags: u32,
    properties: &'a [(&'a str, &'a str)],
}

const SEND: SendRequest<'static> =
    SendRequest { code: 310, topic: "orders", queue: 0, system_flags: 0, properties: &[] };

impl SendRequest<'_> {
    fn command(&self, cluster: &Cluster, body: impl Into<Bytes>) -> Command {
        Command::new(self.code)
            .field("a", "shop")
            .field("b", self.topic)
            .field("c", "TBW102")
            .field("d", 2)
            .field("e", self.queue)
            .field("f", self.system_flags)
            .field("g", cluster.now_ms())
            .field("h", 0)
            .field("i", text_of(self.properties))
            .body(body)
    }
}

fn text_of(properties: &[(&str, &str)]) -> String {
    properties.iter().map(|(name, value)| format!("{name}\u{1}{value}\u{2}")).collect()
}

/// The body and the properties of a message.
type BatchEntry<'a> = (&'a [u8], &'a [(&'a str, &'a str)]);

fn batch_of(entries: &[BatchEntry]) -> Vec<u8> {
    let mut out = Vec::new();
    for (body, properties) in entries {
        let properties = text_of(properties);
        out.put_uint((22 + body.len() + properties.len()) as u64, 4);
        out.put_u64(0);
        out.put_i32(7);
        out.put_uint(body.len() as u64, 4);
        out.put_slice(body);
        out.put_uint(properties.len() as u64, 2);
        out.put_slice(properties.as_bytes());
    }
    out
}

/// Waits for the first `count` records of a partition of `orders`.
async fn read(cluster: &Cluster, node: u32, partition: u32, count: usize) -> Vec<Delivery> {
    let consumer = cluster.client(node).consumer().assign([(ORDERS, partition, Position::Earliest)]);
    let mut consumer = consumer.await.unwrap();
    let mut records = Vec::new();
    while records.len() < count {
        let polled = consumer.poll(Duration::from_secs(30)).await.unwrap();
        assert!(!polled.is_empty(), "only {} of {count} records arrived", records.len());
        records.extend(polled);
    }
    records
}

async fn end_offset(cluster: &Cluster, node: u32, partition: u32) -> u64 {
    cluster.client(node).admin().list_offsets(&ORDERS, Position::Latest).await.unwrap()[&partition]
}

fn incompressible(len: usize) -> Bytes {
    let mut state = 1_u64;
    let mut bytes = Vec::new();
    while bytes.len() < len {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        bytes.put_u64(state);
    }
    Bytes::from(bytes).slice(..len)
}

fn values(records: &[Delivery]) -> Vec<&str> {
    records.iter().map(|record| record.text().unwrap()).collect()
}

#[test]
fn rocketmq_sends_create_their_topic_and_keep_their_order() {
    run(1, async |cluster| {
        let producer = cluster.connect(1);
        let expected: Vec<_> = (0..200).map(|number| number.to_string()).collect();
        let mut opaques = Vec::new();
        for body in &expected {
            opaques.push(producer.start(SendRequest { queue: 1, ..SEND }.command(cluster, body.clone())).await);
        }

        for (offset, opaque) in opaques.into_iter().enumerate() {
            let response = producer.response(opaque).await;
            assert_eq!(response.status(), Status::SUCCESS, "{}", response.remark);
            assert_eq!((response.parse("queueId"), response.parse("queueOffset")), (Ok(1), Ok(offset)));
        }
        assert_eq!(values(&read(cluster, 1, 1, 200).await), expected);
        assert_eq!(cluster.client(1).topic(&ORDERS).await.unwrap().partitions, 2);
    });
}

#[test]
fn rocketmq_send_with_full_field_names_or_without_a_response_is_stored() {
    run(1, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let producer = cluster.connect(1);
        let send = Command::new(10).field("topic", "orders").field("queueId", -1).field("flag", 5);
        let send = send.field("bornTimestamp", 1_000).field("properties", text_of(&[("KEYS", "k"), ("WAIT", "true")]));
        producer.ok(send.body("first")).await;
        producer.one_way(SEND.command(cluster, "second")).await;
        drop(producer);

        let records = read(cluster, 1, 0, 2).await;
        assert_eq!(values(&records), ["first", "second"]);
        assert_eq!(records[0].key.as_deref(), Some(&b"k"[..]));
        let message = Message::from_delivery(records[0].clone());
        assert_eq!((message.flag, message.born_ms, message.properties.get("WAIT")), (5, 1_000, None));
    });
}

#[test]
fn rocketmq_batch_is_stored_at_consecutive_offsets_or_not_at_all() {
    run(1, async |cluster| {
        let topic = NewTopic::new(ORDERS).setting("max.batch.bytes", "1024");
        cluster.client(1).admin().create_topic(topic).await.unwrap();
        let producer = cluster.connect(1);
        let send = SendRequest { code: 320, ..SEND };
        let first = producer.start(SEND.command(cluster, "a")).await;

        let names: Vec<_> = (0..2_000).map(|number| format!("p{number}")).collect();
        let too_many: Vec<_> = names.iter().map(|name| (name.as_str(), "x")).collect();
        let valid = batch_of(&[(b"b", &[("TAGS", "red")]), (b"c", &[])]);
        let too_large = batch_of(&[(b"x", &[]), (&incompressible(2_000), &[])]);
        for invalid in
            [batch_of(&[(b"x", &[]), (b"y", &too_many)]), too_large, valid[..valid.len() - 1].to_vec(), Vec::new()]
        {
            assert_eq!(producer.call(send.command(cluster, invalid)).await.status(), Status::MESSAGE_ILLEGAL);
        }

        let response = producer.ok(send.command(cluster, valid)).await;
        assert_eq!(producer.response(first).await.get("queueOffset"), Some("0"));
        assert_eq!(response.get("queueOffset"), Some("1"));
        let ids: Vec<_> = response.text("msgId").unwrap().split(',').map(|id| &id[id.len() - 2..]).collect();
        assert_eq!(ids, ["01", "02"]);

        let records = read(cluster, 1, 0, 3).await;
        assert_eq!(values(&records), ["a", "b", "c"]);
        let message = Message::from_delivery(records[1].clone());
        assert_eq!((message.flag, message.properties.get("TAGS")), (7, Some("red")));
    });
}

#[test]
fn rocketmq_compressed_bodies_are_stored_plain_and_bad_ones_are_rejected() {
    run(1, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let producer = cluster.connect(1);
        let plain = "text ".repeat(1_000);
        let mut zlib = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        zlib.write_all(plain.as_bytes()).unwrap();
        let zlib = zlib.finish().unwrap();
        let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
        lz4.write_all(plain.as_bytes()).unwrap();
        let zstd = |plain: &[u8]| zstd::bulk::compress(plain, 1).unwrap();
        let compressed = |codec: u32, body| SendRequest { system_flags: 1 | codec << 8, ..SEND }.command(cluster, body);

        let bomb = zstd(&vec![0; BODY_BYTES_MAX as usize + 1]);
        for (codec, body) in [(2, bomb), (0, b"not zlib".to_vec()), (0, zlib[..20].to_vec()), (7, zlib.clone())] {
            assert_eq!(producer.call(compressed(codec, body)).await.status(), Status::MESSAGE_ILLEGAL, "{codec}");
        }
        for (codec, body) in [(0, zlib.clone()), (3, zlib), (1, lz4.finish().unwrap()), (2, zstd(plain.as_bytes()))] {
            producer.ok(compressed(codec, body)).await;
        }
        // The topic has the default limit of 1 MiB.
        producer.ok(compressed(2, zstd(&vec![b'x'; 2 << 20]))).await;

        let records = read(cluster, 1, 0, 5).await;
        assert_eq!(values(&records[..4]), [plain.as_str(); 4]);
        assert_eq!(records[4].value.as_ref().map(Bytes::len), Some(2 << 20));
    });
}

#[test]
fn rocketmq_body_of_4_mib_fits_a_topic_that_a_send_has_created() {
    run(1, async |cluster| {
        let producer = cluster.connect(1);
        let too_large = incompressible(BODY_BYTES_MAX as usize + 1);
        let body = too_large.slice(..BODY_BYTES_MAX as usize);

        producer.ok(SEND.command(cluster, body.clone())).await;
        assert_eq!(producer.call(SEND.command(cluster, too_large)).await.status(), Status::MESSAGE_ILLEGAL);
        assert!(read(cluster, 1, 0, 1).await[0].value.as_ref() == Some(&body));

        cluster.create_topic("small", 1).await;
        let response =
            producer.call(SendRequest { topic: "small", ..SEND }.command(cluster, body.slice(..2 << 20))).await;
        assert_eq!(response.status(), Status::MESSAGE_ILLEGAL, "{}", response.remark);
    });
}

#[test]
fn rocketmq_send_to_a_missing_topic_or_queue_fails_and_finds_one_that_is_added_later() {
    run_with(TestCluster::builder().nodes(1).configure(|config| config.topics.auto_create = false), async |cluster| {
        let producer = cluster.connect(1);
        assert_eq!(producer.call(SEND.command(cluster, "a")).await.status(), Status::TOPIC_NOT_EXIST);

        cluster.create_topic("orders", 1).await;
        let to_second = SendRequest { queue: 1, ..SEND }.command(cluster, "b");
        assert_ne!(producer.call(to_second.clone()).await.status(), Status::SUCCESS);

        let admin = cluster.client(1).admin();
        admin.alter_topic(&ORDERS, Vec::new(), 2).await.unwrap();
        producer.ok(to_second.clone()).await;

        admin.delete_topic(&ORDERS).await.unwrap();
        admin.create_topic(NewTopic::new(ORDERS).partitions(2)).await.unwrap();
        assert_eq!(producer.ok(to_second).await.get("queueOffset"), Some("0"));
    });
}

#[test]
fn rocketmq_sends_are_held_through_an_election_and_fail_without_a_quorum() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let leader = cluster.leader(&ORDERS, 0).await;
        let node = leader.0 % 3 + 1;
        let producer = cluster.connect(node);
        producer.ok(SEND.command(cluster, "0")).await;

        let expected: Vec<_> = (0..20).map(|number| number.to_string()).collect();
        let mut opaques = Vec::new();
        for body in &expected[1..] {
            opaques.push(producer.start(SEND.command(cluster, body.clone())).await);
            tokio::time::sleep(Duration::from_millis(1)).await;
            if body == "10" {
                cluster.kill(leader);
            }
        }
        let killed_at = tokio::time::Instant::now();
        for opaque in opaques {
            assert_eq!(producer.response(opaque).await.status(), Status::SUCCESS);
        }
        assert!(killed_at.elapsed() < Duration::from_secs(2), "{:?}", killed_at.elapsed());
        assert_eq!(values(&read(cluster, node, 0, 20).await), expected);
        assert_eq!(end_offset(cluster, node, 0).await, 20);

        cluster.kill(NodeId(node % 3 + 1));
        assert_eq!(producer.call(SEND.command(cluster, "lost")).await.status(), Status::SERVICE_NOT_AVAILABLE);
    });
}

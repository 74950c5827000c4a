//! Pulls of Remoting consumers, their offsets, and their retries.

mod offsets;
mod queries;
mod read_ahead;
mod retries;

use super::fixture::{Cluster, TestClient, run};
use bytes::Buf as _;
use highwater_client::Record;
use highwater_gateway::rocketmq::{
    message::Properties,
    remoting::{Command, Status},
};
use highwater_protocol::{
    api,
    types::{GroupName, NodeId, TopicName},
};
use serde_json::json;
use std::{ops::Range, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const ORDERS: TopicName = TopicName::from_static("orders");
const BILLING: GroupName = GroupName::from_static("billing");
const SECOND: Duration = Duration::from_secs(1);

/// A pull as the Java client writes it.
#[derive(Clone, Copy)]
struct Pull<'a> {
    group: &'a str,
    topic: &'a str,
    queue: i32,
    offset: i64,
    count: u32,
    wait_ms: u32,
    kind: &'a str,
    /// Absent in the pulls of push consumers.
    expression: Option<&'a str>,
    version: i64,
    commit: Option<u64>,
}

const PULL: Pull<'static> = Pull {
    group: "billing",
    topic: "orders",
    queue: 0,
    offset: 0,
    count: 32,
    wait_ms: 0,
    kind: "TAG",
    expression: Some("*"),
    version: 1,
    commit: None,
};

impl Pull<'_> {
    fn command(self) -> Command {
        let flags = [self.commit.is_some(), self.wait_ms > 0, self.expression.is_some()];
        Command::new(11)
            .field("consumerGroup", self.group)
            .field("topic", self.topic)
            .field("queueId", self.queue)
            .field("queueOffset", self.offset)
            .field("maxMsgNums", self.count)
            .field(
                "sysFlag",
                flags.into_iter().zip([1, 2, 4]).map(|(is_set, bit)| i32::from(is_set) * bit).sum::<i32>(),
            )
            .field("commitOffset", self.commit.unwrap_or(0))
            .field("suspendTimeoutMillis", self.wait_ms)
            .field("subscription", self.expression.unwrap_or_default())
            .field("subVersion", self.version)
            .field("expressionType", self.kind)
    }

    async fn send(self, consumer: &TestClient) -> Command {
        consumer.call(self.command()).await
    }
}

/// A message of a pull response.
#[derive(Debug)]
struct Received {
    offset: u64,
    physical_offset: i64,
    reconsume_times: u32,
    body: String,
    topic: String,
    properties: Properties,
}

fn messages(response: &Command) -> Vec<Received> {
    fn text(bytes: &mut &[u8], length_bytes: usize) -> String {
        let length = usize::try_from(bytes.get_uint(length_bytes)).unwrap();
        String::from_utf8(bytes.copy_to_bytes(length).to_vec()).unwrap()
    }

    let mut rest = &response.body[..];
    let mut messages = Vec::new();
    while !rest.is_empty() {
        rest.advance(20);
        let offset = rest.get_u64();
        let physical_offset = rest.get_i64();
        rest.advance(36);
        let reconsume_times = rest.get_u32();
        rest.advance(8);
        let body = text(&mut rest, 4);
        let topic = text(&mut rest, 1);
        let properties = Properties::parse(&text(&mut rest, 2));
        messages.push(Received { offset, physical_offset, reconsume_times, body, topic, properties });
    }
    messages
}

/// Returns the status, the offsets of the messages and `nextBeginOffset`.
#[track_caller]
fn summary(response: &Command) -> (Status, Vec<u64>, u64) {
    for field in ["minOffset", "maxOffset", "suggestWhichBrokerId"] {
        assert!(response.parse::<u64>(field).is_ok(), "status {} lacks {field}: {}", response.code, response.remark);
    }
    let offsets = messages(response).iter().map(|message| message.offset).collect();
    (response.status(), offsets, response.parse("nextBeginOffset").unwrap())
}

fn found(offsets: Range<u64>) -> (Status, Vec<u64>, u64) {
    (Status::SUCCESS, offsets.clone().collect(), offsets.end)
}

fn without_messages(status: Status, next_offset: u64) -> (Status, Vec<u64>, u64) {
    (status, Vec::new(), next_offset)
}

fn tagged(tag: &str) -> Record {
    Record::new(ORDERS, tag.to_owned()).header("TAGS", tag.to_owned()).partition(0)
}

/// Stores records in one batch.
async fn produce(cluster: &Cluster, node: u32, records: &[Record]) {
    let client = cluster.client(node);
    let topic = client.topic(&ORDERS).await.unwrap();
    let producer = client.producer().build();
    producer.send_to(topic, records, None).await.unwrap().await.unwrap();
}

/// Creates `orders` with one partition and these tags, and connects to node 1.
async fn start_with(cluster: &Cluster, tags: &[&str]) -> TestClient {
    cluster.create_topic("orders", 1).await;
    if !tags.is_empty() {
        produce(cluster, 1, &tags.iter().copied().map(tagged).collect::<Vec<_>>()).await;
    }
    cluster.connect(1)
}

#[test]
fn pull_gets_only_committed_records_and_continues_after_markers() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        let client = cluster.client(1);
        let mut aborted = client.transaction();
        aborted.send(tagged("aborted")).await.unwrap();
        aborted.write_records().await.unwrap();
        let mut committed = client.transaction();
        committed.send(tagged("committed")).await.unwrap();
        committed.commit().await.unwrap();
        assert_eq!(summary(&PULL.send(&consumer).await), without_messages(Status::PULL_NOT_FOUND, 0));

        drop(aborted);
        let response = Pull { wait_ms: 5_000, ..PULL }.send(&consumer).await;
        assert_eq!(summary(&response), (Status::SUCCESS, vec![1], 4));
    });
}

/// Moves the log start of `orders` on a cluster of one node.
async fn delete_records_below(cluster: &Cluster, offset: u64) {
    let topic = cluster.client(1).topic(&ORDERS).await.unwrap().id;
    let broker = cluster.gateway(1).broker().for_caller(highwater_broker::security::auth::Caller::in_process());
    broker.handle_request(api::DeleteRecords { topic, partition: 0, offset }.into()).await.unwrap();
}

async fn assert_waiting(consumer: &TestClient, opaque: i32) {
    let response = timeout(SECOND, consumer.response(opaque)).await;
    assert!(response.is_err(), "the pull should wait: {response:?}");
}

#[test]
fn rocketmq_pull_reports_messages_the_end_and_offsets_out_of_range() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a", "b", "c", "d", "e"]).await;
        let response = Pull { offset: 1, count: 2, ..PULL }.send(&consumer).await;
        assert_eq!(summary(&response), found(1..3));
        assert_eq!((response.get("minOffset"), response.get("maxOffset")), (Some("0"), Some("5")));
        let first = &messages(&response)[0];
        assert_eq!((&*first.body, &*first.topic, first.properties.get("TAGS")), ("b", "orders", Some("b")));

        let lite = Command { code: 361, ..Pull { offset: 3, ..PULL }.command() };
        assert_eq!(summary(&consumer.call(lite).await), found(3..5));
        assert_eq!(summary(&consumer.call(PULL.command().field("maxMsgBytes", 1)).await), found(0..1));

        delete_records_below(cluster, 2).await;
        let consumer = cluster.connect(1);
        for (offset, status, next_offset) in [
            (5, Status::PULL_NOT_FOUND, 5),
            (6, Status::PULL_OFFSET_MOVED, 5),
            (1, Status::PULL_OFFSET_MOVED, 2),
            (-1, Status::PULL_OFFSET_MOVED, 2),
        ] {
            let response = Pull { offset, ..PULL }.send(&consumer).await;
            assert_eq!(summary(&response), without_messages(status, next_offset), "offset {offset}");
            assert_eq!((response.get("minOffset"), response.get("maxOffset")), (Some("2"), Some("5")));
        }
    });
}

#[test]
fn rocketmq_pull_crosses_the_gaps_of_a_compacted_topic() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        produce(cluster, 1, &["a", "b", "a", "a", "c", "a"].map(|tag| tagged(tag).key(tag))).await;
        let settings = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")];
        let settings = settings.map(|(name, value)| (name.into(), Some(value.into()))).into();
        cluster.client(1).admin().alter_topic(&ORDERS, settings, 0).await.unwrap();
        sleep(11 * SECOND).await;

        let first = summary(&Pull { count: 1, ..PULL }.send(&consumer).await);
        assert_eq!((first.0, &first.1[..]), (Status::SUCCESS, &[1][..]));
        for offset in [first.2.cast_signed(), 3] {
            assert_eq!(summary(&Pull { offset, ..PULL }.send(&consumer).await), found(4..6));
        }
    });
}

#[test]
fn rocketmq_pull_with_invalid_fields_is_rejected_with_its_reason() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        for (pull, status, reason) in [
            (Pull { topic: "missing", ..PULL }, Status::TOPIC_NOT_EXIST, "missing"),
            (Pull { queue: 1, ..PULL }, Status::INVALID_PARAMETER, "queues 0 to 0"),
            (Pull { queue: -1, ..PULL }, Status::INVALID_PARAMETER, "queueId"),
            (Pull { count: 0, ..PULL }, Status::INVALID_PARAMETER, "maxMsgNums"),
            (Pull { kind: "SQL92", expression: Some("a =="), ..PULL }, Status::SUBSCRIPTION_PARSE_FAILED, "position"),
            (Pull { kind: "SQL92", expression: None, ..PULL }, Status::SUBSCRIPTION_NOT_EXIST, "heartbeat"),
        ] {
            let response = pull.send(&consumer).await;
            assert!(response.status() == status && response.remark.contains(reason), "{response:?}");
        }

        let check = |condition: &str| {
            let subscription = json!({ "topic": "orders", "expressionType": "SQL92", "subString": condition });
            Command::new(46).body(json!({ "group": "billing", "subscriptionData": subscription }).to_string())
        };
        consumer.ok(check("a BETWEEN 0 AND 3")).await;
        assert_eq!(consumer.call(check("a BETWEEN 0")).await.status(), Status::SUBSCRIPTION_PARSE_FAILED);
    });
}

#[test]
fn rocketmq_pull_at_the_end_waits_for_a_message_or_for_its_whole_timeout() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &[]).await;
        let waiting = consumer.start(Pull { wait_ms: 15_000, ..PULL }.command()).await;
        assert_waiting(&consumer, waiting).await;
        produce(cluster, 1, &[tagged("a")]).await;
        assert_eq!(summary(&timeout(SECOND, consumer.response(waiting)).await.unwrap()), found(0..1));

        let started = Instant::now();
        let response = Pull { offset: 1, wait_ms: 3_000, ..PULL }.send(&consumer).await;
        assert_eq!(summary(&response), without_messages(Status::PULL_NOT_FOUND, 1));
        assert!((3 * SECOND..4 * SECOND).contains(&started.elapsed()), "{:?}", started.elapsed());
    });
}

#[test]
fn rocketmq_pull_applies_the_filter_of_the_request_or_of_the_last_heartbeat() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a", "b", "c", "a", "b"]).await;
        let offsets = async |pull: Pull<'static>| summary(&pull.send(&consumer).await);
        assert_eq!(offsets(Pull { expression: Some("a || c"), ..PULL }).await, (Status::SUCCESS, vec![0, 2, 3], 5));
        let none = Pull { expression: Some("x"), wait_ms: 15_000, ..PULL };
        assert_eq!(offsets(none).await, without_messages(Status::PULL_RETRY_IMMEDIATELY, 5));
        let sql = Pull { kind: "SQL92", expression: Some("TAGS > 'a'"), count: 2, ..PULL };
        assert_eq!(offsets(sql).await, (Status::SUCCESS, vec![1, 2], 4));

        let long = format!("c{}", " || unused".repeat(100));
        for _ in 0..2 {
            let response = Pull { expression: Some(&long), ..PULL }.send(&consumer).await;
            assert_eq!(summary(&response), (Status::SUCCESS, vec![2], 5));
        }

        // Until the node knows a push consumer's current tags, it leaves the check to the client.
        let push = Pull { expression: None, ..PULL };
        assert_eq!(offsets(push).await, found(0..5));
        let subscription = json!({ "topic": "orders", "subString": "b", "expressionType": "TAG", "subVersion": 1 });
        let data = json!({ "groupName": "billing", "subscriptionDataSet": [subscription] });
        consumer.ok(Command::new(34).body(json!({ "clientID": "a@1", "consumerDataSet": [data] }).to_string())).await;
        assert_eq!(offsets(push).await, (Status::SUCCESS, vec![1, 4], 5));
        assert_eq!(offsets(Pull { version: 2, ..push }).await, found(0..5));
    });
}

#[test]
fn rocketmq_connection_holds_more_waiting_pulls_than_a_native_connection_has_streams() {
    const QUEUES: usize = 4;

    run(1, async |cluster| {
        cluster.create_topic("orders", 4).await;
        let consumer = cluster.connect(1);
        // Different filters keep the pulls from sharing a fetch until that is necessary.
        let mut opaques = Vec::new();
        for number in 0..1_000 {
            let tag = format!("t{number}");
            let queue = i32::try_from(number % QUEUES).unwrap();
            let pull = Pull { queue, wait_ms: 15_000, expression: Some(&tag), ..PULL };
            opaques.push(consumer.start(pull.command()).await);
        }
        assert_waiting(&consumer, opaques[999]).await;

        let started = Instant::now();
        consumer.ok(Command::new(30).field("topic", "orders").field("queueId", 0)).await;
        produce(cluster, 1, &[tagged("t4"), tagged("t996")]).await;
        for number in (0..1_000).step_by(QUEUES) {
            let expected = match number {
                4 => (Status::SUCCESS, vec![0], 2),
                996 => (Status::SUCCESS, vec![1], 2),
                _ => without_messages(Status::PULL_RETRY_IMMEDIATELY, 2),
            };
            assert_eq!(summary(&consumer.response(opaques[number]).await), expected, "pull {number}");
        }
        assert!(started.elapsed() < 2 * SECOND, "{:?}", started.elapsed());

        assert_waiting(&consumer, opaques[501]).await;
        produce(cluster, 1, &[tagged("t501").partition(1)]).await;
        assert_eq!(summary(&consumer.response(opaques[501]).await), found(0..1));
        assert_eq!(summary(&consumer.response(opaques[999]).await), without_messages(Status::PULL_NOT_FOUND, 0));
    });
}

#[test]
fn rocketmq_pull_at_a_follower_is_held_through_the_election_after_its_leader_dies() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let leader = cluster.leader(&ORDERS, 0).await;
        let NodeId(other) = cluster.nodes().find(|node| *node != leader).unwrap();
        let consumer = cluster.connect(other);
        let waiting = consumer.start(Pull { wait_ms: 20_000, ..PULL }.command()).await;
        assert_waiting(&consumer, waiting).await;

        cluster.kill(leader);
        sleep(3 * SECOND).await;
        produce(cluster, other, &[tagged("a")]).await;
        assert_eq!(summary(&timeout(SECOND, consumer.response(waiting)).await.unwrap()), found(0..1));

        // Without a quorum, the pull fails instead of reporting an end that nobody has confirmed.
        cluster.kill(cluster.nodes().find(|node| ![leader, NodeId(other)].contains(node)).unwrap());
        sleep(3 * SECOND).await;
        let response = Pull { offset: 1, ..PULL }.send(&consumer).await;
        assert_eq!(response.status(), Status::SERVICE_NOT_AVAILABLE, "{}", response.remark);
    });
}

#[test]
fn rocketmq_pull_of_a_disabled_consumer_group_is_denied_until_it_is_enabled() {
    run(1, async |cluster| {
        let consumer = start_with(cluster, &["a"]).await;
        for (is_enabled, status) in [(false, Status::NO_PERMISSION), (true, Status::SUCCESS)] {
            let config = json!({ "groupName": "billing", "consumeEnable": is_enabled });
            consumer.ok(Command::new(200).body(config.to_string())).await;
            sleep(10 * SECOND).await;
            assert_eq!(PULL.send(&consumer).await.status(), status);
        }
    });
}

#[test]
fn pull_names_lost_records_and_passes_them_after_a_repair() {
    use crate::lost_records::{FIRST_LOSS, repair, without_caches, write_and_lose};
    let builder = highwater_node::testing::TestCluster::builder().nodes(1).configure(without_caches);
    super::fixture::run_with(builder, async |cluster| {
        cluster.create_topic("orders", 1).await;
        write_and_lose(cluster, &cluster.client(1)).await;
        let consumer = cluster.connect(1);
        let pull = async |offset| Pull { offset, ..PULL }.send(&consumer).await;

        assert_eq!(summary(&pull(0).await), found(0..1));
        let remark = pull(1).await.remark;
        assert!(remark.contains(FIRST_LOSS), "{remark}");

        repair(&cluster.client(1)).await;
        assert_eq!(summary(&pull(1).await).1, [2]);
        assert_eq!(summary(&pull(3).await).2, 4);
    });
}

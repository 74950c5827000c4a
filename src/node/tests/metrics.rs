//! Tests of `/metrics`: a little load changes every metric family.

use super::*;
use crate::{
    api::{self, Message},
    wire::{Connection as _, Frame, FrameStream},
};
use bytes::Bytes;

/// An in-process connection to a node, with one stream on which tests send raw requests.
pub(super) struct RawClient {
    _connection: wire::MemoryConnection,
    pub(super) stream: FrameStream,
}

pub(super) async fn connect_raw(node: &Node) -> RawClient {
    let connection = node.local();
    let mut stream = connection.open().await.unwrap();
    let hello = api::Hello { version_min: 1, version_max: 1, client_name: "test".into() };
    stream.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
    let welcome = within_secs(5, stream.receiver.receive()).await.unwrap();
    assert!(matches!(welcome.message, Message::Welcome(_)));
    RawClient { _connection: connection, stream }
}

pub(super) async fn send(client: &mut RawClient, message: impl Into<Message>, body: Option<Bytes>) {
    let frame = Frame::new(1, message).with_body(body.into_iter().collect());
    client.stream.sender.send(vec![frame]).await.unwrap();
}

async fn request(client: &mut RawClient, message: impl Into<Message>, body: Option<Bytes>) -> Message {
    send(client, message, body).await;
    within_secs(20, client.stream.receiver.receive()).await.unwrap().message
}

/// Returns the names of all metric families on a page, and of those with a sample above zero.
fn parse_families(text: &str) -> (Vec<String>, Vec<String>) {
    let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let names: Vec<String> = names.map(str::to_owned).collect();
    let is_nonzero = |name: &String| {
        let sample = |line: &&str| {
            let rest = line.strip_prefix(name.as_str())?;
            let is_same_family = ["{", " ", "_total", "_count", "_info"].iter().any(|next| rest.starts_with(next));
            let value: f64 = line.rsplit(' ').next()?.parse().ok()?;
            (is_same_family && value > 0.0).then_some(())
        };
        text.lines().any(|line| sample(&line).is_some())
    };
    let nonzero = names.iter().filter(|name| is_nonzero(name)).cloned().collect();
    (names, nonzero)
}

#[tokio::test(start_paused = true)]
async fn every_metric_except_unhealthy_replica_count_is_nonzero_under_load() {
    run_local(async {
        let world = World::new(3, 31).await;
        let topic = world.create_topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, _) = world.wait_for_leader(partition).await;
        let leader = world.node(n);

        let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
        let mut producer = connect_raw(leader).await;
        let produced = request(&mut producer, produce.clone(), Some(batch("one").into_bytes())).await;
        assert!(matches!(produced, Message::Produced(_)), "{produced:?}");
        let rejected = request(&mut producer, produce, Some(Bytes::from_static(b"no batch at all"))).await;
        assert!(matches!(rejected, Message::Refused(_)), "{rejected:?}");

        let fetch_partition =
            |offset| api::FetchPartition { topic, partition: 0, offset, bytes_max: 0, from_follower: false };
        let fetch = |offset| api::Fetch {
            wait_ms_max: 30_000,
            partitions: vec![fetch_partition(offset)],
            ..Default::default()
        };
        let mut consumer = connect_raw(leader).await;
        assert!(matches!(request(&mut consumer, fetch(0), None).await, Message::Fetched(_)));
        send(&mut consumer, fetch(1), None).await;
        let mut listener = connect_raw(leader).await;
        let subscribe =
            api::Subscribe { partitions: vec![fetch_partition(0)], records: 10, bytes: 10_000, filter: String::new() };
        assert!(matches!(request(&mut listener, subscribe, None).await, Message::Delivery(_)));

        let group = "readers".parse().unwrap();
        let coordinator = async {
            loop {
                let coordinators =
                    world.running_nodes().filter(|node| node.groups().coordinator_of(&group).1 == Some(node.id()));
                if let Some(coordinator) = coordinators.last() {
                    return coordinator;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        super::groups::join_group(within_secs(20, coordinator).await).await;

        tokio::time::sleep(secs(1)).await;
        let pages: Vec<_> = world.running_nodes().map(|node| parse_families(&node.metrics())).collect();
        let declared: std::collections::BTreeSet<_> = pages.iter().flat_map(|page| page.0.clone()).collect();
        let nonzero: std::collections::BTreeSet<_> = pages.iter().flat_map(|page| page.1.clone()).collect();

        // This gauge and its deprecated alias stay at 0 while all replicas are healthy.
        let unhealthy_gauges = ["highwater_replicas_unhealthy", "highwater_replicas_unwell"].map(str::to_owned);
        assert!(unhealthy_gauges.iter().all(|gauge| declared.contains(gauge)), "{declared:?}");
        let zero: Vec<_> = declared.difference(&nonzero).filter(|family| !unhealthy_gauges.contains(family)).collect();
        assert!(zero.is_empty(), "metric families declared but never updated: {zero:?}");
        assert_eq!(declared.len(), 29, "{declared:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn consumer_lag_metric_covers_all_partitions_and_excludes_deleted_records() {
    use super::groups::{Dialer, alpha_topic, connect, readers_group, register_nodes};
    run_local(async {
        let world = World::new(3, 32).await;
        // With one replica per partition, the coordinator's node hosts only one of the three partitions.
        world.create_topic_with_settings("alpha", 3, 1, &[("retention.ms", "40000")]).await;
        register_nodes(&world);
        let client = connect(&Dialer::default(), 1).await;

        client.consumer().subscribe(readers_group(), [alpha_topic()]).await.unwrap().close().await.unwrap();
        client.admin().reset_group(&readers_group(), &[alpha_topic()], Position::Earliest).await.unwrap();
        let producer = client.producer().build();
        for n in 0..12 {
            producer
                .send(crate::client::Record::new(alpha_topic(), "x").partition(n % 3))
                .await
                .unwrap()
                .await
                .unwrap();
        }

        let sum = |sample: &str| -> Option<u64> {
            let pages: String = world.running_nodes().map(Node::metrics).collect();
            pages.lines().filter_map(|line| line.strip_prefix(sample)?.parse().ok()).reduce(|a, b| a + b)
        };
        let lag = |unit| sum(&format!("highwater_group_lag_{unit}{{group=\"readers\",topic=\"alpha\"}} "));

        tokio::time::sleep(secs(20)).await;
        assert_eq!(sum("highwater_topic_produce_records_total{topic=\"alpha\"} "), Some(12));
        let records = lag("records");
        let seconds = lag("seconds");
        tokio::time::sleep(secs(90)).await;
        assert_eq!((records, lag("records"), lag("seconds")), (Some(12), Some(0), Some(0)));
        assert!(matches!(seconds, Some(10..=25)), "{seconds:?}");
    })
    .await;
}

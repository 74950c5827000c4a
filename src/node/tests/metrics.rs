//! Tests of `/metrics`: a little load changes every metric family.

use super::*;
use crate::{
    api::{self, Message},
    wire::{Connection as _, Frame, Link},
};
use bytes::Bytes;

/// An in-process connection to a node, with one stream on which tests send raw requests.
pub(super) struct Asker {
    _connection: wire::MemoryConnection,
    pub(super) link: Link,
}

pub(super) async fn link(node: &Node) -> Asker {
    let connection = node.local();
    let mut link = connection.open().await.unwrap();
    let hello = api::Hello { version_min: 1, version_max: 1, client: "test".into() };
    link.sender.send(vec![Frame::new(0, hello)]).await.unwrap();
    let welcome = within(5, link.receiver.receive()).await.unwrap();
    assert!(matches!(welcome.message, Message::Welcome(_)));
    Asker { _connection: connection, link }
}

pub(super) async fn send(asker: &mut Asker, message: impl Into<Message>, body: Option<Bytes>) {
    let frame = Frame::new(1, message).with_body(body.into_iter().collect());
    asker.link.sender.send(vec![frame]).await.unwrap();
}

async fn ask(asker: &mut Asker, message: impl Into<Message>, body: Option<Bytes>) -> Message {
    send(asker, message, body).await;
    within(20, asker.link.receiver.receive()).await.unwrap().message
}

/// Returns the names of all metric families on a page, and of those with a sample above zero.
fn families(text: &str) -> (Vec<String>, Vec<String>) {
    let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let names: Vec<String> = names.map(str::to_owned).collect();
    let moved = |name: &String| {
        let sample = |line: &&str| {
            let rest = line.strip_prefix(name.as_str())?;
            let of_it = ["{", " ", "_total", "_count", "_info"].iter().any(|next| rest.starts_with(next));
            let value: f64 = line.rsplit(' ').next()?.parse().ok()?;
            (of_it && value > 0.0).then_some(())
        };
        text.lines().any(|line| sample(&line).is_some())
    };
    let nonzero = names.iter().filter(|name| moved(name)).cloned().collect();
    (names, nonzero)
}

#[tokio::test(start_paused = true)]
async fn every_family_moves_under_load() {
    local(async {
        let world = World::new(3, 31).await;
        let topic = world.topic("alpha", 1, 3).await;
        let partition = TopicPartition { topic, partition: 0 };
        let (n, _) = world.leader(partition).await;
        let leader = world.node(n);

        let produce = api::Produce { topic, partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
        let mut producer = link(leader).await;
        let produced = ask(&mut producer, produce.clone(), Some(batch("one").into_bytes())).await;
        assert!(matches!(produced, Message::Produced(_)), "{produced:?}");
        let refused = ask(&mut producer, produce, Some(Bytes::from_static(b"no batch at all"))).await;
        assert!(matches!(refused, Message::Refused(_)), "{refused:?}");

        let want = |offset| api::FetchPartition { topic, partition: 0, offset, bytes_max: 0, from_follower: false };
        let fetch = |offset| api::Fetch { wait_ms_max: 30_000, partitions: vec![want(offset)], ..Default::default() };
        let mut consumer = link(leader).await;
        assert!(matches!(ask(&mut consumer, fetch(0), None).await, Message::Fetched(_)));
        send(&mut consumer, fetch(1), None).await;
        let mut listener = link(leader).await;
        let subscribe = api::Subscribe { partitions: vec![want(0)], records: 10, bytes: 10_000 };
        assert!(matches!(ask(&mut listener, subscribe, None).await, Message::Delivery(_)));

        let group = "readers".parse().unwrap();
        let coordinator = async {
            loop {
                let coordinators =
                    world.alive().filter(|node| node.groups().coordinator_of(&group).1 == Some(node.id()));
                if let Some(coordinator) = coordinators.last() {
                    return coordinator;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        super::groups::join(within(20, coordinator).await).await;

        tokio::time::sleep(secs(1)).await;
        let pages: Vec<_> = world.alive().map(|node| families(&node.metrics())).collect();
        let known: std::collections::BTreeSet<_> = pages.iter().flat_map(|page| page.0.clone()).collect();
        let moved: std::collections::BTreeSet<_> = pages.iter().flat_map(|page| page.1.clone()).collect();
        // This gauge stays at 0 while all replicas are healthy.
        let unwell = "highwater_replicas_unwell".to_owned();
        assert!(known.contains(&unwell), "{known:?}");
        let still: Vec<_> = known.difference(&moved).filter(|family| **family != unwell).collect();
        assert!(still.is_empty(), "metric families declared but never updated: {still:?}");
        assert_eq!(known.len(), 27, "{known:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lag_is_of_all_partitions_and_of_records_that_are_still_there() {
    use super::groups::{Dialer, alpha, connect, open_doors, readers};
    local(async {
        let world = World::new(3, 32).await;
        // With one replica per partition, the coordinator's node hosts only one of the three partitions.
        world.topic_with("alpha", 3, 1, &[("retention.ms", "40000")]).await;
        open_doors(&world);
        let client = connect(&Dialer::default(), 1).await;

        client.consumer().subscribe(readers(), [alpha()]).await.unwrap().close().await.unwrap();
        client.admin().reset_group(&readers(), &[alpha()], Position::Earliest).await.unwrap();
        let producer = client.producer().build();
        for n in 0..12 {
            producer.send(crate::client::Record::new(alpha(), "x").partition(n % 3)).await.unwrap().await.unwrap();
        }

        let sum = |sample: &str| -> Option<u64> {
            let pages: String = world.alive().map(Node::metrics).collect();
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

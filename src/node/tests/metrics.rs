//! Tests of `/metrics`: a little load changes every metric family.

mod health;
mod lag;
mod requests;

use super::*;
use crate::testing::TestCluster;
use bytes::Bytes;
use highwater_client::{Client, NewTopic, Record};
use highwater_protocol::{
    api::{self, Message},
    types::{NodeId, TopicName},
    wire::{Connection as _, Frame, FrameStream},
};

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

const ALPHA: TopicName = TopicName::from_static("alpha");
const BETA: TopicName = TopicName::from_static("beta");

/// Returns the value of a series, given without its prefix `highwater_`, on each running node that has it.
fn series_values(cluster: &TestCluster, series: &str) -> Vec<u64> {
    let prefix = format!("highwater_{series} ");
    let pages: String = cluster.nodes().filter_map(|node| cluster.node(node)).map(|node| node.metrics()).collect();
    pages.lines().filter_map(|line| line.strip_prefix(&prefix)?.parse().ok()).collect()
}

/// Creates a topic, and sends `counts[n]` records of 100 bytes to its partition `n`.
async fn create_filled_topic(client: &Client, topic: TopicName, counts: &[u32]) {
    let partitions = u32::try_from(counts.len()).unwrap();
    client.admin().create_topic(NewTopic::new(topic.clone()).partitions(partitions)).await.unwrap();
    send_records(client, topic, counts).await;
}

async fn send_records(client: &Client, topic: TopicName, counts: &[u32]) {
    let producer = client.producer().build();
    for (partition, count) in (0..).zip(counts) {
        for _ in 0..*count {
            producer.send(Record::new(topic.clone(), vec![7; 100]).partition(partition)).await.unwrap().await.unwrap();
        }
    }
}

/// Returns the names of Highwater's metric families on a page, and of those with a sample above zero.
fn parse_families(text: &str) -> (Vec<String>, Vec<String>) {
    let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let names: Vec<String> = names.filter(|name| name.starts_with("highwater_")).map(str::to_owned).collect();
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
async fn every_metric_is_nonzero_under_load_except_those_of_faults() {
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
        let subscribe = api::Subscribe {
            partitions: vec![fetch_partition(0)],
            records: 10,
            bytes: 10_000,
            filter: String::new(),
            accepts_gaps: false,
        };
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

        // One round of periodic samples, within the member's session.
        tokio::time::sleep(Duration::from_millis(5_500)).await;
        let pages: Vec<_> = world.running_nodes().map(|node| parse_families(&node.metrics())).collect();
        let declared: std::collections::BTreeSet<_> = pages.iter().flat_map(|page| page.0.clone()).collect();
        let nonzero: std::collections::BTreeSet<_> = pages.iter().flat_map(|page| page.1.clone()).collect();

        // The age of the group's first record depends on when the samples are taken. Compaction, transactions,
        // shared files, scrubs, rebuilds, inodes and the archive have tests of their own.
        let is_checked = |name: &&str| {
            !["group_lag_seconds", "transactions_open", "transactional_ids", "shared_file_bytes"].contains(name)
                && !["archive_", "compaction_", "scrub_", "rebuild_", "disk_free_inodes"]
                    .iter()
                    .any(|it| name.starts_with(it))
        };
        let zero: Vec<_> = declared.difference(&nonzero).map(|name| &name["highwater_".len()..]).collect();
        let zero: Vec<_> = zero.into_iter().filter(is_checked).collect();
        let faults = [
            "background_task_behind",
            "controller_leaderless",
            "coordinators_leaderless",
            "damage_found",
            "damage_repaired",
            "damaged_ranges",
            "disk_full",
            "disk_stalled",
            "isolated",
            "lost_ranges",
            "moves_running",
            "moves_stalled",
            "nodes_draining",
            "partitions_leaderless",
            "partitions_offline",
            "partitions_under_replicated",
            "problems",
            "produce_duplicates",
            "raft_groups_at_risk",
            "reads_from_peers",
            "replica_lag_entries",
            "replica_lag_seconds",
            "replicas_out_of_sync",
            "replicas_unhealthy",
            "replicas_unwell",
        ];
        assert_eq!(zero, faults);
        assert_eq!(declared.len(), 85, "{declared:?}");
    })
    .await;
}

#[test]
fn transaction_counts_as_open_until_it_ends() {
    TestCluster::builder().seed(34).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[0]).await;
        let open = || series_values(&cluster, "transactions_open").iter().sum::<u64>();

        let mut transaction = client.transaction();
        transaction.send(Record::new(ALPHA, "one")).await.unwrap();
        transaction.write_records().await.unwrap();
        tokio::time::sleep(secs(1)).await;
        assert_eq!(open(), 1);

        transaction.commit().await.unwrap();
        tokio::time::sleep(secs(1)).await;
        assert_eq!(open(), 0);
    });
}

#[test]
fn stored_bytes_are_reported_by_topic_until_the_topic_is_deleted() {
    TestCluster::builder().seed(33).run(async |cluster| {
        let client = cluster.client().await;
        create_filled_topic(&client, ALPHA, &[20, 20]).await;
        create_filled_topic(&client, BETA, &[2]).await;
        let stored = |topic| series_values(&cluster, &format!("topic_stored_bytes{{topic=\"{topic}\"}}"));

        tokio::time::sleep(secs(6)).await;
        for (topic, bytes) in [(ALPHA, 4_000..40_000), (BETA, 200..4_000)] {
            let found = stored(topic);
            assert!(found.len() == 3 && found.iter().all(|it| bytes.contains(it)), "{found:?}");
        }

        client.admin().delete_topic(&ALPHA).await.unwrap();
        tokio::time::sleep(secs(6)).await;
        assert_eq!((stored(ALPHA).len(), stored(BETA).len()), (0, 3));
    });
}

//! What clients of both protocols get from a cluster with one node that cannot serve, or that lacks their listener.

use highwater_broker::security::auth::{Caller, Channel};
use highwater_client::{Client, NewTopic, Record};
use highwater_gateway::{
    kafka::{
        error::ErrorCode,
        fuzz::encode_frame,
        wire::{
            self, FindCoordinatorRequest, KafkaDecode as _, MetadataRequest, MetadataResponse, ProduceRequest, message,
            metadata_response::MetadataResponsePartition,
            produce_request::{PartitionProduceData, TopicProduceData},
        },
    },
    tcp::Sasl,
};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    batch::{Builder, Compression},
    types::{NodeId, Position, TopicName},
};
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    time::{sleep, timeout},
};

const ORDERS: TopicName = TopicName::from_static("orders");
/// The time within which clients must be served again.
const RESUME_TIME_MAX: Duration = Duration::from_secs(10);
/// The time for which a hung disk counts as only slow.
const STALLED_AFTER: Duration = Duration::from_secs(5);

struct Connection(DuplexStream);

impl Connection {
    fn new(cluster: &TestCluster, node: NodeId, listener: usize) -> Self {
        let gateway = cluster.node(node).unwrap().gateway().clone();
        let (stream, server) = tokio::io::duplex(1 << 20);
        let slot = gateway.clients().admit(None).ok().unwrap();
        let sasl = Sasl::new(gateway.broker().clone(), Caller::in_process(), Channel::Encrypted, false);
        tokio::task::spawn_local(gateway.serve_kafka(server, slot, sasl, listener));
        Self(stream)
    }

    /// Returns the response, or `None` if the node closes the connection.
    async fn request<R: wire::RequestResponsePair>(&mut self, version: i16, request: R) -> Option<R::Response> {
        let frame = encode_frame(R::API_KEY.value(), version, &request);
        self.0.write_u32(u32::try_from(frame.len()).unwrap()).await.ok()?;
        self.0.write_all(&frame).await.ok()?;
        let mut response = vec![0; self.0.read_u32().await.ok()? as usize];
        self.0.read_exact(&mut response).await.ok()?;

        let version = wire::ApiVersion::new(version);
        let body = response.split_off(4 + usize::from(R::is_flexible(version)));
        let mut decoder = wire::Decoder::new(body.into(), wire::DecodeLimits::default()).unwrap();
        Some(R::Response::decode(&mut decoder, version).unwrap())
    }

    async fn metadata(&mut self, version: i16) -> Option<MetadataResponse> {
        self.request(version, message!(MetadataRequest { topics: None })).await
    }

    /// Produces to the first partition with `acks=all` and Kafka's default timeout, and returns the error code.
    async fn produce(&mut self) -> i16 {
        let mut batch = Builder::new(Compression::None);
        batch.push(1_000, None, Some(b"value"), &[]).unwrap();
        let records = Some(batch.build().unwrap().into_bytes());
        let partition_data = vec![message!(PartitionProduceData { index: 0, records })];
        let topic_data = vec![message!(TopicProduceData { name: "orders".into(), partition_data })];

        let response = self.request(9, message!(ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data })).await;
        response.unwrap().responses[0].partition_responses[0].error_code
    }
}

/// Gives a node Kafka listeners. The port of each is the number in its name.
fn announce(cluster: &TestCluster, node: NodeId, listeners: &[&str], with_names: bool) {
    let controller = cluster.node(node).unwrap().controller().clone();
    let addresses = listeners.iter().map(|name| format!("node-{node}:{}", name.trim_matches(char::is_alphabetic)));
    let names = listeners.iter().filter(|_| with_names).map(|name| (*name).to_owned());
    controller.replica_health().set_kafka_addresses(node, addresses.collect());
    controller.replica_health().set_kafka_listener_names(node, names.collect());
    controller.leaders().notify_subscribers();
}

/// Creates a topic with a partition for each node, and returns a client and the leader of the first partition.
async fn setup(cluster: &TestCluster) -> (Client, NodeId) {
    cluster.nodes().for_each(|node| announce(cluster, node, &["inside1"], true));
    let client = cluster.client().await;
    client.admin().create_topic(NewTopic::new(ORDERS).partitions(3)).await.unwrap();
    sleep(Duration::from_secs(8)).await;
    (client, cluster.leader(&ORDERS, 0).await)
}

fn partitions(response: &MetadataResponse) -> &[MetadataResponsePartition] {
    &response.topics[0].partitions
}

fn cut_off(cluster: &TestCluster, node: NodeId) {
    cluster.isolate(node);
}

fn stall_disk(cluster: &TestCluster, node: NodeId) {
    cluster.disk(node).stall(Duration::from_secs(60));
}

#[test]
fn failed_node_stays_listed_for_some_seconds_but_only_to_clients_that_name_topics() {
    use wire::metadata_request::MetadataRequestTopic;
    let orders = || {
        message!(MetadataRequest { topics: Some(vec![message!(MetadataRequestTopic { name: Some("orders".into()) })]) })
    };

    for inject in [TestCluster::kill, cut_off] {
        TestCluster::builder().run(async |cluster| {
            let (_client, node) = setup(&cluster).await;
            let id = node.0.cast_signed();
            let other = cluster.nodes().find(|other| *other != node).unwrap();
            let mut connection = Connection::new(&cluster, other, 0);

            inject(&cluster, node);
            for _ in 0..190 {
                sleep(Duration::from_millis(100)).await;
                assert_eq!(connection.request(12, orders()).await.unwrap().brokers.len(), 3);
            }
            let response = connection.metadata(12).await.unwrap();
            assert_eq!(response.brokers.len(), 2);
            assert!(partitions(&response).iter().all(|it| it.error_code == 0 && it.leader_id != id), "{response:?}");

            sleep(Duration::from_secs(4)).await;
            assert_eq!(connection.request(12, orders()).await.unwrap().brokers.len(), 2);
        });
    }
}

#[test]
fn find_coordinator_names_a_coordinator_throughout_a_failover() {
    async fn find(cluster: &TestCluster, node: NodeId) -> NodeId {
        let request = message!(FindCoordinatorRequest { key: "billing".into() });
        let response = Connection::new(cluster, node, 0).request(2, request).await.unwrap();
        assert_eq!(response.error_code, 0, "{response:?}");
        NodeId(response.node_id.cast_unsigned())
    }

    TestCluster::builder().run(async |cluster| {
        let (_client, node) = setup(&cluster).await;
        let old = find(&cluster, node).await;
        let other = cluster.nodes().find(|other| *other != old).unwrap();

        cluster.kill(old);
        let replaced = async {
            while find(&cluster, other).await == old {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(RESUME_TIME_MAX, replaced).await.unwrap();
    });
}

#[test]
fn node_that_cannot_serve_sends_kafka_clients_to_the_other_nodes() {
    for inject in [cut_off, stall_disk] {
        TestCluster::builder().run(async |cluster| {
            let (_client, node) = setup(&cluster).await;
            let id = node.0.cast_signed();
            let mut producer = Connection::new(&cluster, node, 0);
            assert_eq!(producer.produce().await, 0);

            inject(&cluster, node);
            let sent_away = async { while producer.produce().await != ErrorCode::NotLeaderOrFollower as i16 {} };
            timeout(RESUME_TIME_MAX, sent_away).await.expect("the producer should be told to find the leader");
            sleep(STALLED_AFTER).await;
            assert_eq!(producer.produce().await, ErrorCode::NotLeaderOrFollower as i16);

            // The node keeps the client's list of brokers whole, and names the leaders that it knows, but not itself.
            let response = producer.metadata(12).await.unwrap();
            assert_eq!(response.brokers.len(), 3);
            assert_ne!(response.controller_id, id);
            assert!(partitions(&response).iter().all(|partition| partition.leader_id != id), "{response:?}");
            assert!(partitions(&response)[1..].iter().all(|partition| partition.error_code == 0), "{response:?}");

            let mut member = Connection::new(&cluster, node, 0);
            let find = || message!(FindCoordinatorRequest { key: "billing".into() });
            assert_ne!(member.request(3, find()).await.unwrap().node_id, id);

            sleep(Duration::from_secs(1)).await;
            assert!(producer.metadata(12).await.is_none(), "a client that asks again must be disconnected");
            assert!(member.request(3, find()).await.is_none());

            let other = cluster.nodes().find(|other| *other != node).unwrap();
            let response = Connection::new(&cluster, other, 0).metadata(12).await.unwrap();
            let first = &partitions(&response)[0];
            assert_eq!((first.isr_nodes.len(), &first.offline_replicas[..]), (2, &[id][..]));
            assert_eq!(Connection::new(&cluster, NodeId(first.leader_id.cast_unsigned()), 0).produce().await, 0);
        });
    }
}

#[test]
fn native_clients_resume_and_get_a_current_report_while_one_node_cannot_serve() {
    let freeze = |cluster: &TestCluster, node| {
        cluster.isolate(node);
        cluster.delay_frames_to_clients(node, Duration::from_secs(60));
    };
    for inject in [cut_off, stall_disk, freeze] {
        TestCluster::builder().run(async |cluster| {
            let (client, node) = setup(&cluster).await;
            let producer = client.producer().build();
            let builder = client.consumer().start(Position::Earliest);
            let mut consumer = builder.subscribe("billing".parse().unwrap(), [ORDERS]).await.unwrap();
            let mut round_trip = async || {
                for partition in 0..3 {
                    producer.send(Record::new(ORDERS, "value").partition(partition)).await.unwrap().await.unwrap();
                }
                let mut received = 0;
                while received < 3 {
                    received += consumer.poll(Duration::from_secs(1)).await.unwrap().len();
                }
            };
            round_trip().await;

            inject(&cluster, node);
            // A client notices a frozen node by its request timeout, and then needs a moment to find the new leader.
            timeout(RESUME_TIME_MAX + Duration::from_secs(1), round_trip()).await.expect("the clients should resume");

            sleep(STALLED_AFTER + Duration::from_secs(1)).await;
            for _ in cluster.nodes() {
                let report = client.admin().cluster_health().await.unwrap();
                assert!(report.reporter != node && !report.node_state(node).can_serve(), "{report:?}");
            }
            for other in cluster.nodes() {
                assert_eq!(client.admin().safe_to_stop(other).await.unwrap().is_safe(), other == node);
            }
            assert!(client.admin().safe_to_stop(NodeId(9)).await.unwrap_err().to_string().contains("no node 9"));
        });
    }
}

#[test]
fn lagging_replica_leaves_the_isr_without_being_offline() {
    TestCluster::builder().run(async |cluster| {
        let (_client, leader) = setup(&cluster).await;
        let others: Vec<_> = cluster.nodes().filter(|node| *node != leader).collect();
        // Otherwise the leadership would move to the node that reaches both.
        cluster.node(others[1]).unwrap().controller().replica_health().set_shutting_down(others[1], true);
        cluster.partition(leader, others[0]);
        assert_eq!(Connection::new(&cluster, leader, 0).produce().await, 0);
        sleep(RESUME_TIME_MAX).await;

        let response = Connection::new(&cluster, others[1], 0).metadata(12).await.unwrap();
        let first = &partitions(&response)[0];
        assert!(first.isr_nodes.len() == 2 && !first.isr_nodes.contains(&others[0].0.cast_signed()), "{first:?}");
        assert!(first.offline_replicas.is_empty(), "{first:?}");
    });
}

#[test]
fn kafka_listeners_match_by_name_and_those_of_an_older_release_by_position() {
    TestCluster::builder().run(async |cluster| {
        setup(&cluster).await;
        announce(&cluster, NodeId(1), &["inside1", "outside2", "admin3"], true);
        announce(&cluster, NodeId(2), &["outside2", "inside1"], true);
        announce(&cluster, NodeId(3), &["first4", "second5"], false);
        sleep(Duration::from_secs(1)).await;

        for (listener, expected) in [(0, vec![1, 1, 4]), (1, vec![2, 2, 5]), (2, vec![3])] {
            let response = Connection::new(&cluster, NodeId(1), listener).metadata(12).await.unwrap();
            assert_eq!(response.brokers.iter().map(|broker| broker.port).collect::<Vec<_>>(), expected);
        }

        for (version, code) in [(6, ErrorCode::ListenerNotFound), (5, ErrorCode::LeaderNotAvailable)] {
            let response = Connection::new(&cluster, NodeId(1), 2).metadata(version).await.unwrap();
            let mut codes: Vec<_> = partitions(&response).iter().map(|partition| partition.error_code).collect();
            codes.sort_unstable();
            assert_eq!(codes, [0, code as i16, code as i16]);
        }
    });
}

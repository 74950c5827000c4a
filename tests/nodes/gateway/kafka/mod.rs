//! Tests of the Kafka gateway with raw frames, and the test client that its submodules share.

mod admin;
mod authorization;
mod bad_input;
mod clocks;
mod codes;
mod compaction;
mod configs;
mod consumer_protocol;
mod fetch;
mod fetch_sessions;
mod fixture;
mod group_client;
mod groups;
mod limits;
mod login;
mod membership;
mod offsets;
mod offsets_topic;
mod produce;
mod protocol;
mod reassignments;
mod records;
mod redirect;
mod replication;
mod security;
mod settings;
mod share_groups;
mod topics;
mod transactions;

use super::{
    Broker, Builder, Compression, Controller, Event, Gateway, Groups, Instant, Leaders, Metrics, NoPeers, NodeId,
    Partitions, Pools, Role, TestNode, batch, config, run_local, run_pending_tasks, simulated_env, test_node,
};
use bytes::{BufMut, BytesMut};
use highwater_broker::{
    controller::machine::{Command, RegisterNode},
    runtime::{Arbiters, Phase, PhaseTracker},
    security::auth::{Caller, Channel},
};
use highwater_gateway::{
    kafka::{
        fuzz,
        wire::{self, KafkaDecode as _},
    },
    tcp::Sasl,
};
use highwater_raft::group::Owner as _;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    time::timeout,
};

impl TestNode {
    /// Registers node 2 with a feature level, which determines which kinds of log entry its release can read. Level 0
    /// stands for the first release, or for a node that has not reported yet.
    async fn register_second_node(&self, level: u32) {
        let node = NodeId(2);
        let directory = highwater_raft::DirectoryId(Default::default());
        let register = Command::RegisterNode(RegisterNode { node, directory, addresses: Default::default() });
        self.controller.execute(register, Duration::from_secs(1)).await.unwrap();
        self.controller.replica_health().set_feature_level(node, level);
    }
}

struct KafkaClient {
    stream: DuplexStream,
    last_correlation_id: i32,
}

impl KafkaClient {
    fn new(node: &TestNode) -> Self {
        Self::for_gateway(node.gateway.clone())
    }

    fn for_gateway(gateway: Gateway) -> Self {
        Self::for_caller(gateway, Caller::in_process())
    }

    fn for_caller(gateway: Gateway, caller: Caller) -> Self {
        Self::for_listener(gateway, caller, Channel::Encrypted, false)
    }

    fn for_listener(gateway: Gateway, caller: Caller, channel: Channel, require_login: bool) -> Self {
        let sasl = Sasl::new(gateway.broker().clone(), caller, channel, require_login);
        let (stream, server) = tokio::io::duplex(1 << 20);
        let slot = gateway.clients().admit(None).ok().unwrap();
        tokio::task::spawn_local(gateway.serve_kafka(server, slot, sasl, 0));
        Self { stream, last_correlation_id: 0 }
    }

    /// Sends `body` as a request. A `flexible` header ends in an empty list of tagged fields.
    async fn send(&mut self, (key, version): (i16, i16), flexible: bool, body: &[u8]) {
        self.last_correlation_id += 1;
        let mut frame = BytesMut::new();
        frame.put_i16(key);
        frame.put_i16(version);
        frame.put_i32(self.last_correlation_id);
        frame.put_slice(b"\0\x04test");
        frame.put_slice(if flexible { b"\0" } else { b"" });
        frame.put_slice(body);
        self.stream.write_i32(i32::try_from(frame.len()).unwrap()).await.unwrap();
        // A rejected frame closes the connection before it is read completely.
        let _ = self.stream.write_all(&frame).await;
    }

    /// Sends a frame that already includes its request header, adding only the length prefix.
    async fn send_frame(&mut self, frame: &[u8]) {
        self.stream.write_i32(i32::try_from(frame.len()).unwrap()).await.unwrap();
        self.stream.write_all(frame).await.unwrap();
    }

    /// Sends a request and decodes its complete response.
    async fn request<R: wire::RequestResponsePair>(&mut self, version: i16, request: R) -> R::Response {
        self.send_frame(&fuzz::encode_frame(R::API_KEY.value(), version, &request)).await;
        let version = wire::ApiVersion::new(version);
        let body = self
            .receive()
            .await
            .expect("connection closed without a response")
            .1
            .split_off(R::is_flexible(version).into());
        let mut decoder = wire::Decoder::new(body.into(), wire::DecodeLimits::default()).unwrap();
        let response = R::Response::decode(&mut decoder, version).unwrap();
        decoder.finish().unwrap();
        response
    }

    /// Alters a config of the topic (operation 0 sets it), and returns the error code.
    async fn alter_config(&mut self, name: &str, config_operation: i8, value: &str) -> i16 {
        use wire::{incremental_alter_configs_request::*, message};
        let configs =
            vec![message!(AlterableConfig { name: name.into(), config_operation, value: Some(value.into()) })];
        let resources =
            vec![message!(AlterConfigsResource { resource_type: 2, resource_name: "orders".into(), configs })];
        self.request(1, message!(IncrementalAlterConfigsRequest { resources })).await.responses[0].error_code
    }

    /// Returns the correlation id and the remaining bytes of the next response; `None` when the connection was closed.
    async fn receive(&mut self) -> Option<(i32, Vec<u8>)> {
        let response = async {
            let len = self.stream.read_i32().await.ok()?;
            let correlation = self.stream.read_i32().await.ok()?;
            let mut rest = vec![0; usize::try_from(len).unwrap() - 4];
            self.stream.read_exact(&mut rest).await.ok()?;
            Some((correlation, rest))
        };
        timeout(Duration::from_secs(3_600), response).await.expect("expected a response or a closed connection")
    }
}

/// Encodes the body of a Produce of version 3 to partition 0 of the test topic.
fn produce_body(acks: i16, records: &[u8]) -> Vec<u8> {
    let mut body = BytesMut::new();
    body.put_i16(-1);
    body.put_i16(acks);
    body.put_i32(1_000);
    body.put_slice(b"\0\0\0\x01\0\x06orders\0\0\0\x01\0\0\0\0");
    body.put_i32(i32::try_from(records.len()).unwrap());
    body.put_slice(records);
    body.to_vec()
}

/// Encodes the body of a Fetch of version 4 from an offset of partition 0.
fn fetch_body(offset: i64, wait_ms: i32) -> Vec<u8> {
    fetch_body_for_offsets(&[offset], wait_ms)
}

/// Encodes a Fetch of version 4 that names partition 0 once for each offset.
fn fetch_body_for_offsets(offsets: &[i64], wait_ms: i32) -> Vec<u8> {
    let mut body = BytesMut::new();
    body.put_slice(b"\xff\xff\xff\xff");
    body.put_i32(wait_ms);
    body.put_slice(b"\0\0\0\x01\0\x10\0\0\0\0\0\0\x01\0\x06orders\0\0\0");
    body.put_u8(u8::try_from(offsets.len()).unwrap());
    for offset in offsets {
        body.put_i32(0);
        body.put_i64(*offset);
        body.put_i32(1 << 20);
    }
    body.to_vec()
}

#[tokio::test(start_paused = true)]
async fn pipelined_kafka_fetch_and_produce_requests_are_answered_in_request_order() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        client.send((18, 0), false, b"").await;
        assert_eq!(client.receive().await.unwrap().1[..2], [0, 0]);

        // The fetch parks at the end of the log, and the responses to later requests of the connection wait for it.
        client.send((1, 4), false, &fetch_body(0, 500)).await;
        client.send((0, 3), false, &produce_body(-1, &batch(3))).await;
        client.send((0, 3), false, &produce_body(0, &batch(2))).await;
        client.send((0, 3), false, &produce_body(-1, &batch(1))).await;

        let (first, fetched) = client.receive().await.unwrap();
        assert!(
            first == 2 && fetched.ends_with(&batch(1)[16..]),
            "fetch should wake and return all produced records: {fetched:?}"
        );

        let responses = [client.receive().await.unwrap(), client.receive().await.unwrap()];
        assert_eq!(responses.each_ref().map(|(correlation, _)| *correlation), [3, 5], "acks=0 should get no response");
        // The body has topic, partition, error code, base offset, log append time and throttle time.
        let offset = |body: &[u8]| i64::from_be_bytes(body[22..30].try_into().unwrap());
        assert_eq!(responses.each_ref().map(|(_, body)| offset(body)), [0, 5]);

        run_pending_tasks().await;
        assert_eq!((node.gateway.pools().produce.used(), node.gateway.pools().response.used()), (0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn api_versions_request_of_unknown_version_is_answered_with_the_supported_versions() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        client.send((18, 99), true, b"\x7fsomething").await;
        let (_, body) = client.receive().await.unwrap();
        assert_eq!(body[..2], [0, 35]);
        let count = i32::from_be_bytes(body[2..6].try_into().unwrap());
        assert_eq!(body.len(), 6 + 6 * usize::try_from(count).unwrap());
        assert_eq!(body[6..12], [0, 0, 0, 0, 0, 13], "Produce v0 must be advertised for older clients to compress");

        client.send((18, 3), true, b"\x02-\x021\0").await;
        assert_eq!(client.receive().await.unwrap().1[..2], [0, 42], "invalid client software name");
    })
    .await;
}

/// Huge counts and other garbage get a response or a closed connection, and leak neither pool bytes nor connections.
#[tokio::test(start_paused = true)]
async fn malformed_requests_affect_only_their_own_connection() {
    run_local(async {
        let node = test_node().await;
        let large: Vec<u8> = [0x7f, 0xff, 0xff, 0xff].repeat(16);
        let compact: Vec<u8> = [0xff, 0xff, 0xff, 0xff, 0x0f].repeat(16);
        let noise: Vec<u8> = (0..200_u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();

        for key in -1..=95 {
            for version in 0..=18 {
                for body in [&large, &compact, &noise, &vec![0; 64], &Vec::new(), &vec![0xff; 64]] {
                    let mut client = KafkaClient::new(&node);
                    client.send((key, version), version % 2 == 1, body).await;
                    client.stream.shutdown().await.unwrap();
                    client.receive().await;
                }
            }
        }

        let mut client = KafkaClient::new(&node);
        client.stream.write_all(&i32::MAX.to_be_bytes()).await.unwrap();
        client.stream.write_all(&[0; 8]).await.unwrap();
        assert_eq!(client.receive().await, None, "oversized frame should close the connection");

        run_pending_tasks().await;
        let pools = node.gateway.pools();
        assert_eq!((pools.produce.used(), pools.control.used(), pools.response.used()), (0, 0, 0));
        assert_eq!(node.gateway.connections(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_clients_that_send_nothing_or_stall_mid_request_are_disconnected() {
    run_local(async {
        let node = test_node().await;
        let mut silent = KafkaClient::new(&node);
        let started = Instant::now();
        assert_eq!((silent.receive().await, started.elapsed().as_secs()), (None, 600));
        let mut slow = KafkaClient::new(&node);
        slow.stream.write_all(&[0, 0, 0, 20, 0, 18]).await.unwrap();
        assert_eq!(timeout(Duration::from_secs(31), slow.receive()).await.unwrap(), None);
        assert_eq!(node.gateway.connections(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn silent_kafka_connection_is_closed_early_while_connections_are_scarce() {
    run_local(async {
        let node = TestNode::new(simulated_env(), config::Pools { connections: 20, ..Default::default() }).await;
        let mut silent: Vec<_> = (0..10).map(|_| KafkaClient::new(&node)).collect();
        tokio::time::sleep(Duration::from_secs(11)).await;
        assert_eq!((node.gateway.connections(), silent[0].receive().await), (9, None));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_connection_that_is_closed_for_its_input_is_logged_with_client_request_and_version() {
    run_local(async {
        let node = test_node().await;
        for (api, body) in [((8, 1), &[][..]), ((3, 1), &[0xff]), ((18, 3), &[0; 70_000]), ((200, 0), &[])] {
            let mut client = KafkaClient::new(&node);
            client.send(api, false, body).await;
            assert_eq!(client.receive().await, None);
        }
        let mut polite = KafkaClient::new(&node);
        polite.send((18, 0), false, b"").await;
        polite.receive().await.unwrap();
        drop(polite);
        run_pending_tasks().await;

        let line = |(request, version): (&str, i32)| {
            ("this process".into(), "test".into(), Some(request.into()), Some(version))
        };
        let expected = [("API key 200", 0), ("ApiVersions", 3), ("Metadata", 1), ("OffsetCommit", 1)];
        assert_eq!(node.gateway.clients().bad_input().logged(), expected.map(line));
    })
    .await;
}

/// A client that has learnt the versions from another node skips ApiVersions, and may start with any request.
#[tokio::test(start_paused = true)]
async fn large_produce_request_is_accepted_as_first_request_on_kafka_connection() {
    run_local(async {
        let mut client = KafkaClient::new(&test_node().await);
        let mut builder = Builder::new(Compression::None);
        builder.push(1_000, None, Some(&[7; 200 << 10]), &[]).unwrap();
        client.send((0, 3), false, &produce_body(-1, builder.build().unwrap().bytes())).await;
        assert_eq!(client.receive().await.unwrap().0, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn queued_kafka_requests_count_against_the_memory_limit_until_they_are_handled() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        for _ in 0..4 {
            client.send((1, 4), false, &fetch_body(0, 1_000)).await;
        }
        run_pending_tasks().await;
        let taken = || node.gateway.pools().control.used();
        assert_eq!(taken(), 3 * 1_024, "only the three queued fetches should hold memory");
        for _ in 0..4 {
            client.receive().await.unwrap();
        }
        assert_eq!(taken(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn kafka_fetch_that_lists_a_partition_repeatedly_returns_its_records_once() {
    run_local(async {
        let mut client = KafkaClient::new(&test_node().await);
        client.send((0, 3), false, &produce_body(-1, &batch(3))).await;
        client.receive().await.unwrap();
        client.send((1, 4), false, &fetch_body_for_offsets(&[0; 100], 0)).await;
        let (_, fetched) = client.receive().await.unwrap();
        let records = &batch(3)[16..];
        assert_eq!(fetched.windows(records.len()).filter(|bytes| *bytes == records).count(), 1);
    })
    .await;
}

/// Java clients retry a failed fetch at once, for as long as the election takes, so the gateway delays the error.
#[tokio::test(start_paused = true)]
async fn error_response_to_kafka_fetch_is_delayed_while_partition_has_no_leader() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        let role =
            Role { term: 2, leader: None, leading: false, ready: false, members: Default::default(), members_at: 0 };
        node.replica_handles[0].event_queue().event(Event::Role(role));
        run_pending_tasks().await;

        let started = Instant::now();
        client.send((1, 4), false, &fetch_body(0, 500)).await;
        let (_, fetched) = client.receive().await.unwrap();
        // The error code follows throttle time, topic and partition.
        assert_eq!((&fetched[24..26], started.elapsed()), (&[0, 6][..], Duration::from_millis(100)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn node_that_has_no_cluster_metadata_yet_disconnects_kafka_client_asking_for_it() {
    run_local(async {
        let env = simulated_env();
        let metrics = Metrics::new(NodeId(1));
        let config = config::Config::default();
        let controller = Controller::new(NodeId(1), Leaders::default(), Arc::new(NoPeers));
        let groups = Groups::new(Arc::new(controller.clone()), metrics.clone());
        let parts = (Partitions::default(), controller, groups);
        let pools = Pools::new(&config.pools);
        let broker = Broker::new(env.clone(), &config, metrics, parts, Arc::new(NoPeers), pools.response.clone());
        let phases = PhaseTracker::default();
        phases.advance_to(Phase::Serving);

        let mut client = KafkaClient::for_gateway(Gateway::new(env, Arbiters::current_thread(), phases, pools, broker));
        client.send((3, 1), false, b"\0\0\0\x01\0\x06orders").await;
        assert_eq!(client.receive().await, None, "connection should close, so that the client tries another node");
    })
    .await;
}

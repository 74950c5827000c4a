//! Tests of the Kafka gateway with raw frames, and the test client that its submodules share.

mod admin;
mod bad_input;
mod groups;
mod records;

use super::{
    Alone, Broker, Builder, Compression, Controller, Event, Gateway, Groups, Instant, Leaders, Metrics, NodeId,
    Partitions, Pools, Role, World, batch, config, local, settle, simulated, world,
};
use crate::{
    auth::Caller,
    controller::machine::{Command, RegisterNode},
    gateway::kafka::{
        fuzz,
        wire::{self, KafkaDecode as _},
    },
    runtime::{Arbiters, Phase, Phases},
};
use bytes::{BufMut, BytesMut};
use highwater_raft::group::Owner as _;
use std::{sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    time::timeout,
};

impl World {
    /// Registers node 2 with a feature level, which determines which kinds of log entry its release can read. Level 0
    /// stands for the first release, or for a node that has not reported yet.
    async fn second_node(&self, level: u32) {
        let node = NodeId(2);
        let directory = highwater_raft::DirectoryId(Default::default());
        let register = Command::RegisterNode(RegisterNode { node, directory, addresses: Default::default() });
        self.controller.execute(register, Duration::from_secs(1)).await.unwrap();
        self.controller.replica_health().note_level(node, level);
    }
}

struct Client {
    stream: DuplexStream,
    next: i32,
}

impl Client {
    fn new(world: &World) -> Self {
        Self::of(world.gateway.clone())
    }

    fn of(gateway: Gateway) -> Self {
        Self::for_caller(gateway, Caller::in_process())
    }

    fn for_caller(gateway: Gateway, caller: Caller) -> Self {
        let (stream, there) = tokio::io::duplex(1 << 20);
        let seat = gateway.0.clients.admit(None).ok().unwrap();
        tokio::task::spawn_local(gateway.serve_kafka(there, seat, caller, 0));
        Self { stream, next: 0 }
    }

    /// Sends `body` as a request. A `flexible` header ends in an empty list of tagged fields.
    async fn send(&mut self, (key, version): (i16, i16), flexible: bool, body: &[u8]) {
        self.next += 1;
        let mut frame = BytesMut::new();
        frame.put_i16(key);
        frame.put_i16(version);
        frame.put_i32(self.next);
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
    async fn ask<R: wire::RequestResponsePair>(&mut self, version: i16, request: R) -> R::Response {
        self.send_frame(&fuzz::frame(R::API_KEY.value(), version, &request)).await;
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
    async fn alter(&mut self, name: &str, config_operation: i8, value: &str) -> i16 {
        use wire::{incremental_alter_configs_request::*, message};
        let configs =
            vec![message!(AlterableConfig { name: name.into(), config_operation, value: Some(value.into()) })];
        let resources =
            vec![message!(AlterConfigsResource { resource_type: 2, resource_name: "orders".into(), configs })];
        self.ask(1, message!(IncrementalAlterConfigsRequest { resources })).await.responses[0].error_code
    }

    /// Returns the correlation id and the remaining bytes of the next response; `None` when the connection was closed.
    async fn receive(&mut self) -> Option<(i32, Vec<u8>)> {
        let answer = async {
            let len = self.stream.read_i32().await.ok()?;
            let correlation = self.stream.read_i32().await.ok()?;
            let mut rest = vec![0; usize::try_from(len).unwrap() - 4];
            self.stream.read_exact(&mut rest).await.ok()?;
            Some((correlation, rest))
        };
        timeout(Duration::from_secs(3_600), answer).await.expect("expected a response or a closed connection")
    }
}

/// Encodes the body of a Produce of version 3 to partition 0 of the test topic.
fn produce(acks: i16, records: &[u8]) -> Vec<u8> {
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
fn fetch(offset: i64, wait_ms: i32) -> Vec<u8> {
    fetch_from(&[offset], wait_ms)
}

/// Encodes a Fetch of version 4 that names partition 0 once for each offset.
fn fetch_from(offsets: &[i64], wait_ms: i32) -> Vec<u8> {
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
async fn what_is_produced_is_fetched_and_answers_keep_the_order_of_requests() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        client.send((18, 0), false, b"").await;
        assert_eq!(client.receive().await.unwrap().1[..2], [0, 0]);

        // The fetch parks at the end of the log, and the responses to later requests of the connection wait for it.
        client.send((1, 4), false, &fetch(0, 500)).await;
        client.send((0, 3), false, &produce(-1, &batch(3))).await;
        client.send((0, 3), false, &produce(0, &batch(2))).await;
        client.send((0, 3), false, &produce(-1, &batch(1))).await;

        let (first, fetched) = client.receive().await.unwrap();
        assert!(
            first == 2 && fetched.ends_with(&batch(1)[16..]),
            "fetch should wake and return all produced records: {fetched:?}"
        );

        let answers = [client.receive().await.unwrap(), client.receive().await.unwrap()];
        assert_eq!(answers.each_ref().map(|(correlation, _)| *correlation), [3, 5], "acks=0 should get no response");
        // The body has topic, partition, error code, base offset, log append time and throttle time.
        let offset = |body: &[u8]| i64::from_be_bytes(body[22..30].try_into().unwrap());
        assert_eq!(answers.each_ref().map(|(_, body)| offset(body)), [0, 5]);

        settle().await;
        assert_eq!((world.gateway.pools().produce.taken(), world.gateway.pools().response.taken()), (0, 0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_newer_client_is_told_which_versions_there_are() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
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
async fn no_bytes_do_more_than_end_their_connection() {
    local(async {
        let world = world().await;
        let large: Vec<u8> = [0x7f, 0xff, 0xff, 0xff].repeat(16);
        let compact: Vec<u8> = [0xff, 0xff, 0xff, 0xff, 0x0f].repeat(16);
        let noise: Vec<u8> = (0..200_u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();

        for key in -1..=95 {
            for version in 0..=18 {
                for body in [&large, &compact, &noise, &vec![0; 64], &Vec::new(), &vec![0xff; 64]] {
                    let mut client = Client::new(&world);
                    client.send((key, version), version % 2 == 1, body).await;
                    client.stream.shutdown().await.unwrap();
                    client.receive().await;
                }
            }
        }

        let mut client = Client::new(&world);
        client.stream.write_all(&i32::MAX.to_be_bytes()).await.unwrap();
        client.stream.write_all(&[0; 8]).await.unwrap();
        assert_eq!(client.receive().await, None, "oversized frame should close the connection");

        settle().await;
        let pools = world.gateway.pools();
        assert_eq!((pools.produce.taken(), pools.control.taken(), pools.response.taken()), (0, 0, 0));
        assert_eq!(world.gateway.connections(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn who_says_nothing_is_let_go() {
    local(async {
        let world = world().await;
        let mut silent = Client::new(&world);
        assert_eq!(timeout(Duration::from_secs(11), silent.receive()).await.unwrap(), None);
        let mut slow = Client::new(&world);
        slow.stream.write_all(&[0, 0, 0, 20, 0, 18]).await.unwrap();
        assert_eq!(timeout(Duration::from_secs(31), slow.receive()).await.unwrap(), None);
        assert_eq!(world.gateway.connections(), 0);
    })
    .await;
}

/// A client that has learnt the versions from another node skips ApiVersions, and may start with any request.
#[tokio::test(start_paused = true)]
async fn the_first_request_may_be_a_large_one() {
    local(async {
        let mut client = Client::new(&world().await);
        let mut builder = Builder::new(Compression::None);
        builder.push(1_000, None, Some(&[7; 200 << 10]), &[]).unwrap();
        client.send((0, 3), false, &produce(-1, builder.build().unwrap().bytes())).await;
        assert_eq!(client.receive().await.unwrap().0, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_their_turn_hold_their_bytes() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        for _ in 0..4 {
            client.send((1, 4), false, &fetch(0, 1_000)).await;
        }
        settle().await;
        let taken = || world.gateway.pools().control.taken();
        assert_eq!(taken(), 3 * 1_024, "only the three queued fetches should hold memory");
        for _ in 0..4 {
            client.receive().await.unwrap();
        }
        assert_eq!(taken(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_is_asked_for_many_times_is_sent_once() {
    local(async {
        let mut client = Client::new(&world().await);
        client.send((0, 3), false, &produce(-1, &batch(3))).await;
        client.receive().await.unwrap();
        client.send((1, 4), false, &fetch_from(&[0; 100], 0)).await;
        let (_, fetched) = client.receive().await.unwrap();
        let records = &batch(3)[16..];
        assert_eq!(fetched.windows(records.len()).filter(|bytes| *bytes == records).count(), 1);
    })
    .await;
}

/// Java clients retry a failed fetch at once, for as long as the election takes, so the gateway delays the error.
#[tokio::test(start_paused = true)]
async fn who_wants_records_while_nobody_leads_rests_between_two_requests() {
    local(async {
        let world = world().await;
        let mut client = Client::new(&world);
        let role =
            Role { term: 2, leader: None, leading: false, ready: false, members: Default::default(), members_at: 0 };
        world.replica_handles[0].owner().event(Event::Role(role));
        settle().await;

        let begun = Instant::now();
        client.send((1, 4), false, &fetch(0, 500)).await;
        let (_, fetched) = client.receive().await.unwrap();
        // The error code follows throttle time, topic and partition.
        assert_eq!((&fetched[24..26], begun.elapsed()), (&[0, 6][..], Duration::from_millis(100)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_does_not_know_its_cluster_yet_denies_no_topic() {
    local(async {
        let env = simulated();
        let metrics = Metrics::new(NodeId(1));
        let config = config::Config::default();
        let controller = Controller::new(NodeId(1), Leaders::default(), Arc::new(Alone));
        let groups = Groups::new(Arc::new(controller.clone()), metrics.clone());
        let parts = (Partitions::default(), controller, groups);
        let pools = Pools::new(&config.pools);
        let broker = Broker::new(env.clone(), &config, metrics, parts, Arc::new(Alone), pools.response.clone());
        let phases = Phases::default();
        phases.enter(Phase::Serving);

        let mut client = Client::of(Gateway::new(env, Arbiters::here(), phases, pools, broker));
        client.send((3, 1), false, b"\0\0\0\x01\0\x06orders").await;
        assert_eq!(client.receive().await, None, "connection should close, so that the client tries another node");
    })
    .await;
}

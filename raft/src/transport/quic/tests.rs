use super::*;
use crate::{
    env::TaskSet,
    transport::{
        rpc::{CallError, ReplySender, Rpc, Service},
        tls::tests::TestCa,
    },
};
use bytes::Bytes;
use quinn::Endpoint;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::Instant as Wall;

mod several_connections;

#[derive(Debug, PartialEq)]
enum InboxEvent {
    Message(NodeId, BootId, Lane, Bytes),
    Up(NodeId, BootId, Lane),
    Down(NodeId, Lane),
}

struct RecordingInbox(mpsc::UnboundedSender<InboxEvent>);

impl Inbox for RecordingInbox {
    fn message(&self, from: NodeId, boot: BootId, lane: Lane, message: Payload) {
        let _ = self.0.send(InboxEvent::Message(from, boot, lane, message.contiguous()));
    }
    fn up(&self, peer: NodeId, boot: BootId, lane: Lane) {
        let _ = self.0.send(InboxEvent::Up(peer, boot, lane));
    }
    fn down(&self, peer: NodeId, lane: Lane) {
        let _ = self.0.send(InboxEvent::Down(peer, lane));
    }
}

struct TestNode {
    network: Arc<QuicNetwork>,
    events: UnboundedReceiver<InboxEvent>,
}

fn options(identity: NodeIdentity, boot: u64) -> Options {
    let any_port = "127.0.0.1:0".parse().unwrap();
    Options::new(identity, BootId(boot), any_port, any_port)
}

async fn start_node_with(options: Options, env: Env) -> TestNode {
    let network = QuicNetwork::start(options, env).await.unwrap();
    let (sender, events) = mpsc::unbounded_channel();
    network.set_inbox(Arc::new(RecordingInbox(sender)));
    TestNode { network, events }
}

async fn start_node(identity: NodeIdentity, boot: u64) -> TestNode {
    start_node_with(options(identity, boot), Env::real()).await
}

impl TestNode {
    fn peer(&self) -> Peer {
        self.network.shared.advertised.clone()
    }

    async fn next_event(&mut self) -> InboxEvent {
        timeout(Duration::from_secs(20), self.events.recv())
            .await
            .expect("timed out waiting for a network event")
            .unwrap()
    }

    async fn wait_for_event(&mut self, expected: &InboxEvent) {
        while self.next_event().await != *expected {}
    }

    /// Waits until the network reports a problem with the connection `lane` whose text contains `part`, and returns
    /// that text.
    async fn wait_for_problem(&self, lane: Lane, part: &str) -> String {
        let started = Wall::now();
        loop {
            let problems = self.network.connection_problems();
            if let Some(problem) = problems.iter().find(|t| t.lane == lane && t.why.contains(part)) {
                return problem.why.clone();
            }
            assert!(started.elapsed() < Duration::from_secs(20), "{problems:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn connect(a: &mut TestNode, b: &mut TestNode) {
    a.network.set_peers(vec![b.peer()]);
    b.network.set_peers(vec![a.peer()]);

    let mut missing = vec![Lane::Control, Lane::Data];
    while !missing.is_empty() {
        if let InboxEvent::Up(_, _, lane) = a.next_event().await {
            missing.retain(|other| *other != lane);
        }
    }

    for lane in [Lane::Control, Lane::Data] {
        while a.network.send(NodeId(2), lane, 0, Bytes::new().into()).is_err()
            || b.network.send(NodeId(1), lane, 0, Bytes::new().into()).is_err()
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test]
async fn message_that_arrives_before_the_inbox_is_set_is_delivered() {
    let ca = TestCa::new();
    let network = QuicNetwork::start(options(ca.identity("prod", 2), 2), Env::real()).await.unwrap();
    let (inbox, events) = mpsc::unbounded_channel();
    let mut starting = TestNode { network, events };
    let mut running = start_node(ca.identity("prod", 1), 1).await;
    running.network.set_peers(vec![starting.peer()]);
    running.wait_for_event(&InboxEvent::Up(NodeId(2), BootId(2), Lane::Data)).await;

    running.network.send(NodeId(2), Lane::Data, 0, Bytes::from("early").into()).unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    starting.network.set_inbox(Arc::new(RecordingInbox(inbox)));
    starting.wait_for_event(&InboxEvent::Message(NodeId(1), BootId(1), Lane::Data, "early".into())).await;
}

#[tokio::test]
async fn quic_transport_delivers_control_data_and_bulk_messages_intact_and_in_order() {
    let ca = TestCa::new();
    let mut a = start_node(ca.identity("prod", 1), 11).await;
    let mut b = start_node(ca.identity("prod", 2), 22).await;
    connect(&mut a, &mut b).await;

    for lane in Lane::ALL {
        for n in 0..300u32 {
            let size = if n % 100 == 99 { 1 << 20 } else { 100 };
            let parts = [Bytes::copy_from_slice(&n.to_le_bytes()), Bytes::from(vec![7; size])];
            while a.network.send(NodeId(2), lane, 5, Payload::new(parts.clone())).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    let mut next = BTreeMap::from(Lane::ALL.map(|lane| (lane, 0u32)));
    while next.values().any(|n| *n < 300) {
        match b.next_event().await {
            InboxEvent::Message(from, boot, lane, bytes) if !bytes.is_empty() => {
                assert_eq!((from, boot), (NodeId(1), BootId(11)));
                let expected = next.get_mut(&lane).unwrap();
                assert_eq!(u32::from_le_bytes(bytes[..4].try_into().unwrap()), *expected, "{lane}");
                let size = if *expected % 100 == 99 { 1 << 20 } else { 100 };
                assert!(bytes.len() == 4 + size && bytes[4..].iter().all(|b| *b == 7));
                *expected += 1;
            }
            InboxEvent::Down(..) => panic!("a lane disconnected unexpectedly"),
            _ => {}
        }
    }

    a.network.shutdown().await;
    b.wait_for_event(&InboxEvent::Down(NodeId(1), Lane::Data)).await;
}

struct Echo;
impl Service for Echo {
    fn call(&self, from: NodeId, body: Payload, reply: ReplySender) {
        assert_eq!(from, NodeId(1));
        reply.send(body);
    }
}

#[tokio::test]
async fn quic_transport_answers_unconfigured_peer_and_forgets_it_when_it_disconnects() {
    let ca = TestCa::new();
    let start = async |id| QuicNetwork::start(options(ca.identity("prod", id), 1), Env::real()).await.unwrap();
    let a = start(1).await;
    let b = start(2).await;
    let client = Rpc::new(a.clone(), Env::real());
    let server = Rpc::new(b.clone(), Env::real());
    server.serve(9, Arc::new(Echo));

    // `b` has no listed peers.
    b.set_peers(Vec::new());
    a.set_peers(vec![b.shared.advertised.clone()]);

    for lane in Lane::ALL {
        let body = Payload::from(Bytes::from(vec![1; 100_000]));
        let started = Wall::now();
        loop {
            let response = client.call(NodeId(2), lane, 1, 9, body.clone(), Duration::from_secs(1)).await;
            match response {
                Ok(response) => break assert_eq!(response, body),
                Err(error) => assert!(started.elapsed() < Duration::from_secs(20), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    assert!(b.shared.links.load().contains_key(&NodeId(1)));
    a.shutdown().await;
    let started = Wall::now();
    while b.shared.links.load().contains_key(&NodeId(1)) {
        assert!(started.elapsed() < Duration::from_secs(20), "the link to the unlisted peer was not removed");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn rpc_over_quic_fails_as_dropped_once_server_that_could_not_respond_reconnects() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let start = async |id| QuicNetwork::start(options(ca.identity("prod", id), 1), Env::real()).await.unwrap();
    let a = start(1).await;
    let b = start(2).await;
    let client = Rpc::new(a.clone(), Env::real());
    let server = Rpc::new(b.clone(), Env::real());
    server.serve(9, Arc::new(Echo));

    let peer = a.shared.advertised.clone();
    // `b` dials a node of another CA at that address, so the handshake fails at once.
    let unknown_peer = start_node(other.identity("prod", 1), 1).await;
    b.set_peers(vec![Peer { address: unknown_peer.peer().address, ..peer.clone() }]);
    a.set_peers(vec![b.shared.advertised.clone()]);

    let b = TestNode { network: b, events: mpsc::unbounded_channel().1 };
    let call = loop {
        match client.try_call(NodeId(2), Lane::Bulk, 1, 9, Bytes::from_static(b"?").into(), Duration::from_secs(10)) {
            Ok(call) => break call,
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    let fix_address = async {
        while server.stats().answers_lost == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        b.wait_for_problem(Lane::Bulk, "signed by another CA").await;
        b.network.set_peers(vec![peer]);
    };

    let (response, ()) = tokio::join!(call, fix_address);
    assert_eq!(response, Err(CallError::Dropped { node: NodeId(2) }));
    assert_eq!(server.stats().answers_lost, 1);
}

#[tokio::test]
async fn quic_transport_has_separate_message_size_limits_for_data_and_bulk_connections() {
    let ca = TestCa::new();
    let small = |id| Options { message_max: 1_000, bulk_message_max: 100_000, ..options(ca.identity("prod", id), 1) };
    let mut a = start_node_with(small(1), Env::real()).await;
    let mut b = start_node_with(small(2), Env::real()).await;
    connect(&mut a, &mut b).await;

    let message = |bytes: usize| Bytes::from(vec![7; bytes]);
    let send = |lane, bytes| a.network.send(NodeId(2), lane, 0, message(bytes).into());
    let too_large = |bytes, limit| Err(SendError::TooLarge { node: NodeId(2), bytes, limit });
    assert_eq!(send(Lane::Data, 1_001), too_large(1_001, 1_000));
    assert_eq!(send(Lane::Bulk, 100_001), too_large(100_001, 100_000));
    send(Lane::Bulk, 100_000).unwrap();
    b.wait_for_event(&InboxEvent::Message(NodeId(1), BootId(1), Lane::Bulk, message(100_000))).await;
}

#[tokio::test]
async fn quic_transport_explains_rejection_of_peer_with_wrong_certificate_or_port() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let a = start_node(ca.identity("prod", 1), 1).await;

    // Another CA.
    let unknown_peer = start_node(other.identity("prod", 2), 1).await;
    a.network.set_peers(vec![unknown_peer.peer()]);
    unknown_peer.network.set_peers(vec![a.peer()]);
    a.wait_for_problem(Lane::Data, "the certificate of node 2 is signed by another CA").await;
    a.wait_for_problem(Lane::Control, "the certificate of node 2 is signed by another CA").await;
    unknown_peer.wait_for_problem(Lane::Data, "the certificate of node 1 is signed by another CA").await;

    // Another cluster's certificate by the same CA.
    let other_cluster = start_node(ca.identity("test", 2), 1).await;
    a.network.set_peers(vec![other_cluster.peer()]);
    a.wait_for_problem(Lane::Data, "the certificate is for cluster \"test\", expected \"prod\"").await;

    // Another node at the address.
    let third = start_node(ca.identity("prod", 3), 1).await;
    a.network.set_peers(vec![Peer { node: NodeId(2), ..third.peer() }]);
    a.wait_for_problem(Lane::Data, "the certificate is for node 3, expected node 2").await;

    // Control and data addresses mixed up.
    let peer = third.peer();
    a.network.set_peers(vec![Peer {
        address: peer.control_address.clone(),
        control_address: peer.address.clone(),
        ..peer
    }]);
    a.wait_for_problem(Lane::Data, "this port does not serve the data lane").await;
}

#[tokio::test]
async fn quic_transport_rejects_peer_with_wrong_cluster_id_or_expired_certificate() {
    let ca = TestCa::new();
    let with_id = |node, id| Options { cluster_id: id, ..options(ca.identity("prod", node), 1) };
    let a = start_node_with(with_id(1, Some([1; 16])), Env::real()).await;
    let b = start_node_with(with_id(2, Some([2; 16])), Env::real()).await;
    let without_id = start_node_with(with_id(3, None), Env::real()).await;

    a.network.set_peers(vec![b.peer(), without_id.peer()]);
    a.wait_for_problem(Lane::Data, "cluster id mismatch").await;
    assert!(a.network.connection_problems().iter().all(|problem| problem.node != NodeId(3)));

    // A node whose clock says 2019 accepts its own expired certificate; the others do not.
    tokio::task::LocalSet::new()
        .run_until(async {
            let in_2019 = Env::simulated(1, 1_560_000_000_000, TaskSet::default());
            let expired = start_node_with(options(ca.identity_until("prod", 4, 2019), 1), in_2019).await;
            a.network.set_peers(vec![expired.peer()]);
            a.wait_for_problem(Lane::Data, "the certificate of node 4 expired ").await;
            expired.network.set_peers(vec![a.peer()]);
            expired.wait_for_problem(Lane::Data, "rejected by peer: the certificate of node 4 expired ").await;
        })
        .await;
}

#[tokio::test]
async fn quic_transport_reports_peer_as_down_when_it_crashes_and_as_up_when_it_restarts() {
    let ca = TestCa::new();
    tokio::task::LocalSet::new()
        .run_until(async {
            let tasks = TaskSet::default();
            let mut a = start_node(ca.identity("prod", 1), 1).await;
            let crashing_env = Env::simulated(1, Env::real().now_ms(), tasks.clone());
            let mut b = start_node_with(options(ca.identity("prod", 2), 1), crashing_env).await;
            connect(&mut a, &mut b).await;

            let (address, control_address) = b.network.local_addresses();
            tasks.crash();
            drop(b);
            // The crashed node did not close its connections.
            a.wait_for_event(&InboxEvent::Down(NodeId(2), Lane::Control)).await;

            let restart_options = Options { address, control_address, ..options(ca.identity("prod", 2), 2) };
            let started = Wall::now();
            let mut b = loop {
                match QuicNetwork::start(restart_options.clone(), Env::real()).await {
                    Ok(network) => {
                        let (sender, events) = mpsc::unbounded_channel();
                        network.set_inbox(Arc::new(RecordingInbox(sender)));
                        break TestNode { network, events };
                    }
                    Err(error) => assert!(started.elapsed() < Duration::from_secs(20), "{error}"),
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            };

            b.network.set_peers(vec![a.peer()]);
            a.wait_for_event(&InboxEvent::Up(NodeId(2), BootId(2), Lane::Control)).await;
            a.network.send(NodeId(2), Lane::Control, 0, Bytes::from_static(b"hello").into()).unwrap();
            b.wait_for_event(&InboxEvent::Message(NodeId(1), BootId(1), Lane::Control, Bytes::from_static(b"hello")))
                .await;
        })
        .await;
}

#[tokio::test]
async fn quic_transport_rejects_messages_when_its_send_queue_is_full() {
    let ca = TestCa::new();
    let small = Options { waiting_max: 1 << 20, ..options(ca.identity("prod", 1), 1) };
    let mut a = start_node_with(small, Env::real()).await;
    let mut b = start_node(ca.identity("prod", 2), 1).await;
    connect(&mut a, &mut b).await;

    let message = || Payload::from(Bytes::from(vec![0; 100_000]));
    // The loop never yields to the writer, so the queue fills exactly to its limit.
    let mut accepted = 0;
    let full = loop {
        match a.network.send(NodeId(2), Lane::Data, 1, message()) {
            Ok(()) => accepted += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(accepted, 10);
    assert!(matches!(full, SendError::Full { limit, .. } if limit == 1 << 20), "{full}");

    a.network.disconnect(NodeId(2), Lane::Data);
    a.wait_for_event(&InboxEvent::Down(NodeId(2), Lane::Data)).await;
    b.wait_for_event(&InboxEvent::Down(NodeId(1), Lane::Data)).await;
    a.wait_for_event(&InboxEvent::Up(NodeId(2), BootId(1), Lane::Data)).await;

    // A peer that is removed from the list is disconnected.
    a.network.set_peers(Vec::new());
    a.wait_for_event(&InboxEvent::Down(NodeId(2), Lane::Control)).await;
}

/// Connects to `node` as `identity`, sends a HELLO (the first message) changed by `tamper`, then the raw bytes `frame`.
/// Returns the code and the reason with which `node` closes the connection.
async fn send_hello_until_closed(
    node: &TestNode,
    identity: &NodeIdentity,
    tamper: impl FnOnce(&mut hello::Hello),
    frame: &[u8],
) -> (u64, String) {
    let env = Env::real();
    let remote = node.network.local_addresses().0;
    let profile = QuicProfile::new(&options(identity.clone(), 1), config::SOCKET_BUFFER_BYTES).unwrap();
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let tls = identity.credentials(&env).unwrap();
    let config = profile.client_config(&tls, Lane::Data, remote).unwrap();
    let connection = endpoint.connect_with(config, remote, "node-1.prod.highwater").unwrap().await.unwrap();

    let mut request = hello::Hello {
        version: hello::VERSION,
        cluster: "prod".into(),
        cluster_id: None,
        node: identity.node,
        boot: BootId(1),
        lane: 1,
        address: "127.0.0.1:1".into(),
        control_address: "127.0.0.1:1".into(),
        directory: None,
        boots: super::Boots::new(),
        lineages: super::Lineages::default(),
        is_address_unconfirmed: false,
        joins: None,
    };
    tamper(&mut request);

    let (mut stream, _response) = connection.open_bi().await.unwrap();
    hello::write(&mut stream, &request).await.unwrap();
    let mut messages = connection.open_uni().await.unwrap();
    let _ = messages.write_all(frame).await;

    match timeout(Duration::from_secs(20), connection.closed()).await.unwrap() {
        quinn::ConnectionError::ApplicationClosed(close) => {
            (close.error_code.into_inner(), String::from_utf8(close.reason.to_vec()).unwrap())
        }
        other => panic!("{other}"),
    }
}

/// The second process stands for a copy of a node's data directory, started beside the original on other ports.
#[tokio::test]
async fn quic_handshake_rejects_duplicate_node_id_while_the_original_node_is_active() {
    let ca = TestCa::new();
    let mut a = start_node(ca.identity("prod", 1), 1).await;
    let mut b = start_node(ca.identity("prod", 2), 2).await;
    connect(&mut a, &mut b).await;

    let copy = ca.identity("prod", 2);
    let started = Wall::now();
    let (code, reason) = loop {
        b.network.send(NodeId(1), Lane::Control, 0, Bytes::new().into()).unwrap();
        let (code, reason) = send_hello_until_closed(&a, &copy, |hello| hello.boot = BootId(99), &[0xff; 100]).await;
        // On a busy machine the first process's message may arrive too late to count; then try again.
        if code == 10 || started.elapsed() > Duration::from_secs(20) {
            break (code, reason);
        }
    };

    assert_eq!(code, 10, "{reason}");
    assert!(
        reason.starts_with("duplicate node id: node 2 is running at 127.0.0.1 (advertised as ")
            && reason.contains(" and at 127.0.0.1 (advertised as 127.0.0.1:1);"),
        "{reason}"
    );
}

#[tokio::test]
async fn quic_transport_closes_connection_on_invalid_handshake_or_oversized_frame() {
    let ca = TestCa::new();
    let mut a = start_node(ca.identity("prod", 1), 1).await;
    let identity = ca.identity("prod", 2);

    let (code, reason) = send_hello_until_closed(&a, &identity, |hello| hello.node = NodeId(9), &[]).await;
    assert_eq!(
        (code, reason.as_str()),
        (4, "node id mismatch: HELLO has node 9, the certificate node 2; check node.id and the node's certificate")
    );

    let (code, reason) = send_hello_until_closed(&a, &identity, |hello| hello.cluster = "test".into(), &[]).await;
    assert_eq!(
        (code, reason.as_str()),
        (2, "cluster name mismatch: expected \"prod\", HELLO has \"test\"; check cluster.name")
    );

    let (code, reason) = send_hello_until_closed(&a, &identity, |hello| hello.version = 7, &[]).await;
    assert_eq!(
        (code, reason.as_str()),
        (1, "peer protocol version mismatch: this node uses 1, the peer 7; upgrade one release at a time")
    );

    let (code, _) = send_hello_until_closed(&a, &identity, |hello| hello.lane = 77, &[]).await;
    assert_eq!(code, 9);

    // A further connection without a first.
    let (code, _) = send_hello_until_closed(&a, &identity, |hello| hello.joins = Some(1), &[]).await;
    assert_eq!(code, 15);

    let same_node = ca.identity("prod", 1);
    let (code, _) = send_hello_until_closed(&a, &same_node, |_| {}, &[]).await;
    assert_eq!(code, 5);

    // A valid HELLO, then a message of 4 GiB.
    let (code, reason) = send_hello_until_closed(&a, &identity, |_| {}, &[0xff; 100]).await;
    assert_eq!((code, reason.as_str()), (9, "protocol error: message exceeds the size limit"));
    a.wait_for_event(&InboxEvent::Down(NodeId(2), Lane::Data)).await;

    // The node still accepts a well-behaved peer.
    let mut b = start_node(ca.identity("prod", 2), 2).await;
    connect(&mut a, &mut b).await;
}

#[tokio::test]
async fn quic_transport_does_not_connect_back_to_unconfigured_peer_that_it_rejected() {
    let ca = TestCa::new();
    let node = start_node(ca.identity("prod", 1), 1).await;
    let unknown_peer = ca.identity("prod", 2);
    let directory = crate::DirectoryId(Default::default());
    node.network.shared.peer_starts.lock().insert(NodeId(2), (BootId(9), directory, 9));
    let (_, reason) =
        send_hello_until_closed(&node, &unknown_peer, |hello| hello.directory = Some((directory, 1)), &[]).await;
    assert!(reason.contains("older"), "{reason}");
    assert!(!node.network.shared.links.load().contains_key(&NodeId(2)));
}

#[tokio::test]
async fn quic_transport_does_not_count_an_undecryptable_first_packet_as_a_rejected_peer() {
    let ca = TestCa::new();
    let node = start_node(ca.identity("prod", 1), 1).await;
    let shared = &node.network.shared;
    let any_port: SocketAddr = "127.0.0.1:0".parse().unwrap();

    // Captures the first packet of a handshake, and changes its authentication tag.
    let socket = tokio::net::UdpSocket::bind(any_port).await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    node.network.set_peers(vec![Peer { node: NodeId(2), address: address.clone(), control_address: address }]);
    let mut packet = vec![0; 1 << 16];
    let length = socket.recv(&mut packet).await.unwrap();
    packet[length - 1] ^= 1;

    let profile = QuicProfile::new(&shared.options, 0).unwrap();
    let server = profile.server_config(&shared.credentials(), any_port).unwrap();
    let listening = Socket::Real(config::bind(any_port).unwrap().0);
    let endpoint = shared.env.endpoint(profile.endpoint_config().unwrap(), Some(server), listening).unwrap();
    socket.send_to(&packet[..length], endpoint.local_addr().unwrap()).await.unwrap();

    acceptor::serve_connection(shared.clone(), endpoint.accept().await.unwrap(), false, Arc::new(())).await;
    assert_eq!(node.network.rejected_connections(), 0);
}

use super::*;
use crate::{
    BootId, DirectoryId, NodeId, Payload,
    env::supervisor::testing::kill_oldest,
    transport::{
        Inbox, Lane, Network, Peer,
        quic::{Options, QuicNetwork},
        rpc::{CallError, ReplySender, Rpc, Service},
        tls::{NodeIdentity, tests::TestCa},
    },
};
use bytes::Bytes;
use std::net::Ipv4Addr;

/// A link with heavy loss, duplication and reordering.
const LOSSY_LINK: LinkQuality =
    LinkQuality { delay: Duration::from_millis(2), jitter: Duration::from_millis(8), lost: 50, twice: 50, late: 20 };

/// An inbox that records the numbers received on each lane (traffic class), in order, and counts broken connections.
#[derive(Default)]
struct RecordingInbox {
    received: Mutex<BTreeMap<Lane, Vec<u32>>>,
    disconnects: Mutex<u32>,
}

impl Inbox for RecordingInbox {
    fn message(&self, _: NodeId, _: BootId, lane: Lane, message: Payload) {
        let number = u32::from_le_bytes(message.contiguous()[..4].try_into().unwrap());
        self.received.lock().entry(lane).or_default().push(number);
    }

    fn up(&self, _: NodeId, _: BootId, _: Lane) {}

    fn down(&self, _: NodeId, _: Lane) {
        *self.disconnects.lock() += 1;
    }
}

fn host(node: u32) -> IpAddr {
    Ipv4Addr::new(127, 0, 0, u8::try_from(node).unwrap()).into()
}

struct TestNode {
    tasks: TaskSet,
    network: Arc<QuicNetwork>,
    inbox: Arc<RecordingInbox>,
}

/// Starts a node's QUIC network at an address, without inbox or peers.
async fn bind(wire: &Wire, identity: &NodeIdentity, boot: u64, ip: IpAddr) -> (TaskSet, Arc<QuicNetwork>, Env) {
    bind_with(wire, identity, boot, ip, None).await
}

/// As `bind`, with the id and the start count of the node's data directory.
async fn bind_with(
    wire: &Wire,
    identity: &NodeIdentity,
    boot: u64,
    ip: IpAddr,
    directory: Option<(DirectoryId, u64)>,
) -> (TaskSet, Arc<QuicNetwork>, Env) {
    let tasks = TaskSet::default();
    let env = Env::simulated(boot, 1_767_225_600_000, tasks.clone());
    env.take_sockets_from(wire.join(ip));
    let options = Options::new(identity.clone(), BootId(boot), (ip, 7421).into(), (ip, 7422).into());
    let options = Options { directory, ..options };
    let network = tasks.tag(QuicNetwork::start(options, env.clone())).await.unwrap();
    (tasks, network, env)
}

fn peer(node: u32, ip: IpAddr) -> Peer {
    Peer { node: NodeId(node), address: format!("{ip}:7421"), control_address: format!("{ip}:7422") }
}

async fn start(wire: &Wire, identity: &NodeIdentity, boot: u64) -> TestNode {
    start_at(wire, identity, boot, host(identity.node.0)).await
}

async fn start_at(wire: &Wire, identity: &NodeIdentity, boot: u64, ip: IpAddr) -> TestNode {
    let (tasks, network, _) = bind(wire, identity, boot, ip).await;
    let inbox = Arc::new(RecordingInbox::default());
    network.set_inbox(inbox.clone());
    let other = 3 - identity.node.0;
    network.set_peers(vec![peer(other, host(other))]);
    TestNode { tasks, network, inbox }
}

fn message(number: u32) -> Payload {
    Payload::new([Bytes::copy_from_slice(&number.to_le_bytes()), Bytes::from(vec![7; 3_000])])
}

async fn send(node: &TestNode, lane: Lane, number: u32) {
    let to = NodeId(3 - node_id_of(node));
    while node.network.send(to, lane, 0, message(number)).is_err() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn node_id_of(node: &TestNode) -> u32 {
    let IpAddr::V4(address) = node.network.local_addresses().0.ip() else {
        panic!("expected an IPv4 address from host()")
    };
    u32::from(address.octets()[3])
}

async fn wait_until(mut condition: impl FnMut() -> bool) {
    for _ in 0..60_000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("timed out after 60 s waiting for the condition");
}

fn simulate<F: Future>(test: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test)
}

fn identities() -> [NodeIdentity; 2] {
    let ca = TestCa::new();
    [1, 2].map(|node| ca.identity("wire", node))
}

async fn run_over_lossy_link(identities: &[NodeIdentity; 2]) -> (u64, Counts, Instant) {
    let wire = Wire::new(7, LOSSY_LINK);
    let nodes = [start(&wire, &identities[0], 1).await, start(&wire, &identities[1], 2).await];
    for number in 0..200 {
        for lane in Lane::ALL {
            send(&nodes[0], lane, number).await;
            send(&nodes[1], lane, number).await;
        }
    }

    wait_until(|| {
        nodes.iter().all(|node| {
            let received = node.inbox.received.lock();
            Lane::ALL.iter().all(|lane| received.get(lane).is_some_and(|received| received.len() == 200))
        })
    })
    .await;

    for node in &nodes {
        assert!(
            node.inbox.received.lock().values().all(|received| received.iter().copied().eq(0..200)),
            "messages must arrive in order"
        );
        assert_eq!(*node.inbox.disconnects.lock(), 0, "QUIC must recover without dropping a connection");
        node.tasks.crash();
    }
    (wire.fingerprint(), wire.counts(), Instant::now())
}

#[test]
fn quic_transport_behaves_deterministically_over_simulated_lossy_link() {
    let identities = identities();
    let (fingerprint, counts, _) = simulate(run_over_lossy_link(&identities));
    assert!(counts.lost > 20 && counts.twice > 20 && counts.late > 10, "too few faults were injected: {counts:?}");
    let (fingerprint_again, counts_again, _) = simulate(run_over_lossy_link(&identities));
    assert_eq!((fingerprint, counts), (fingerprint_again, counts_again));
}

/// Sends 40 keys' messages from a node with four runtimes to one with eleven, and returns the wire's fingerprint.
async fn run_several_connections_over_lossy_link(identities: &[NodeIdentity; 2]) -> u64 {
    const KEYS: u32 = 40;
    let wire = Wire::new(7, LOSSY_LINK);
    let mut nodes = Vec::new();
    for (identity, runtimes) in identities.iter().zip([4, 11]) {
        let node = identity.node.0;
        let ip = host(node);
        let tasks = TaskSet::default();
        let env = Env::simulated(node.into(), 1_767_225_600_000, tasks.clone());
        env.take_sockets_from(wire.join(ip));
        env.simulate_runtimes(runtimes);
        let options = Options::new(identity.clone(), BootId(1), (ip, 7421).into(), (ip, 7422).into());
        let network = tasks.tag(QuicNetwork::start_on(options, env.clone(), env.simulated_runtimes())).await.unwrap();
        let inbox = Arc::new(RecordingInbox::default());
        network.set_inbox(inbox.clone());
        network.set_peers(vec![peer(3 - node, host(3 - node))]);
        nodes.push(TestNode { tasks, network, inbox });
    }

    // The first messages are queued before the further connections exist.
    for number in 0..10 * KEYS {
        while nodes[0].network.send(NodeId(2), Lane::Data, (number % KEYS).into(), message(number)).is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    let received = || nodes[1].inbox.received.lock().get(&Lane::Data).cloned().unwrap_or_default();
    wait_until(|| received().len() == 10 * KEYS as usize).await;

    for key in 0..KEYS {
        assert!(received().into_iter().filter(|number| number % KEYS == key).is_sorted(), "key {key}");
    }
    nodes.iter().for_each(|node| node.tasks.crash());
    wire.fingerprint()
}

#[test]
fn several_data_connections_keep_order_per_key_and_are_deterministic_over_lossy_link() {
    let identities = identities();
    let run = || simulate(run_several_connections_over_lossy_link(&identities));
    assert_eq!(run(), run());
}

#[test]
fn simulated_udp_network_delivers_nothing_over_blocked_link_or_from_disconnected_host() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let a = start(&wire, &identities[0], 1).await;
        let b = start(&wire, &identities[1], 2).await;
        send(&a, Lane::Data, 0).await;
        wait_until(|| b.inbox.received.lock().contains_key(&Lane::Data)).await;

        wire.block(host(1), host(2));
        send(&a, Lane::Data, 1).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(b.inbox.received.lock()[&Lane::Data], [0]);
        assert!(wire.counts().blocked > 0);
        wire.heal();
        wait_until(|| b.inbox.received.lock()[&Lane::Data] == [0, 1]).await;

        let before = wire.counts();
        wire.cut(host(1));
        // The node's tasks keep running between the cut and their abort, but nothing that they send arrives.
        let _ = a.network.send(NodeId(2), Lane::Data, 0, message(2));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(b.inbox.received.lock()[&Lane::Data], [0, 1]);
        assert!(*b.inbox.disconnects.lock() > 0, "the peer must detect the disconnect");
        a.tasks.crash();
        assert!(wire.counts().delivered - before.delivered < 10, "only datagrams already in flight may be delivered");

        let restarted = start(&wire, &identities[0], 3).await;
        send(&restarted, Lane::Data, 3).await;
        wait_until(|| b.inbox.received.lock()[&Lane::Data] == [0, 1, 3]).await;
    });
}

const ECHO: u8 = 100;

struct Echo;
impl Service for Echo {
    fn call(&self, _: NodeId, body: Payload, reply: ReplySender) {
        reply.send(body);
    }
}

/// A node closed a connection during a short outage and the close was lost, so its peer still responds over that
/// connection. Calls whose responses are lost that way must fail once there is a new connection, instead of timing out.
#[test]
fn rpc_whose_response_was_lost_fails_on_reconnect_instead_of_timing_out() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let mut nodes = Vec::new();
        for (boot, identity) in (1..).zip(&identities) {
            let (tasks, network, env) = bind(&wire, identity, boot, host(identity.node.0)).await;
            let rpc = Rpc::new(network.clone(), env);
            rpc.serve(ECHO, Arc::new(Echo));
            let other = 3 - identity.node.0;
            network.set_peers(vec![peer(other, host(other))]);
            nodes.push((rpc, network, tasks));
        }

        let (caller, network, _) = &nodes[0];
        let call_echo = || caller.call(NodeId(2), Lane::Data, 0, ECHO, Payload::default(), Duration::from_secs(20));
        let retry_until_response = async || {
            while let Err(error) = call_echo().await {
                assert!(!matches!(error, CallError::TimedOut { .. }), "{error}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        retry_until_response().await;

        wire.block(host(1), host(2));
        wire.block(host(2), host(1));
        network.disconnect(NodeId(2), Lane::Data);
        tokio::time::sleep(Duration::from_millis(30)).await;
        wire.heal();
        retry_until_response().await;
    });
}

/// A Raft group's number selects its data stream, so a group that fills its stream does not delay the groups on another
/// stream.
#[test]
fn saturated_quic_stream_on_lossy_link_does_not_block_other_streams() {
    let identities = identities();
    simulate(async {
        let quality =
            LinkQuality { delay: Duration::from_millis(20), jitter: Duration::ZERO, lost: 10, twice: 0, late: 0 };
        let wire = Wire::new(7, quality);
        let a = start(&wire, &identities[0], 1).await;
        let b = start(&wire, &identities[1], 2).await;
        send(&a, Lane::Data, 0).await;

        let mut sent_count = 0;
        let large = Bytes::from(vec![7; 256 << 10]);
        let started = Instant::now();
        let mut probe_sent_at = None;
        let received =
            |number: u32| b.inbox.received.lock().get(&Lane::Data).is_some_and(|received| received.contains(&number));
        loop {
            // Keeps about 4 MiB queued at all times.
            while sent_count < 16 + b.inbox.received.lock().get(&Lane::Data).map_or(0, Vec::len) {
                a.network.send(NodeId(2), Lane::Data, 0, Payload::from(large.clone())).unwrap();
                sent_count += 1;
            }

            tokio::time::sleep(Duration::from_millis(10)).await;
            match probe_sent_at {
                None if started.elapsed() > Duration::from_secs(1) => {
                    // At least one of these keys maps to the other stream.
                    (1..8).for_each(|key| {
                        a.network
                            .send(NodeId(2), Lane::Data, key, message(1_000_000 + u32::try_from(key).unwrap()))
                            .unwrap()
                    });
                    probe_sent_at = Some(Instant::now());
                }
                Some(_) if (1..8).any(|key| received(1_000_000 + key)) => break,
                Some(probe_sent_at) => {
                    assert!(
                        probe_sent_at.elapsed() < Duration::from_secs(1),
                        "the probe is blocked by the load on another stream"
                    )
                }
                None => {}
            }
        }
    });
}

#[test]
fn quic_transport_dials_all_addresses_of_a_hostname_concurrently() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let (a, _one, _) = bind(&wire, &identities[0], 1, host(1)).await;
        let (_b, network, _) = bind(&wire, &identities[1], 2, host(2)).await;
        for port in [7421, 7422] {
            wire.set_dns_record(&format!("one:{port}"), [7, 8, 1].map(|node| (host(node), port).into()).into());
        }

        let address = "one:7421".into();
        let control_address = "one:7422".into();
        network.set_peers(vec![Peer { node: NodeId(1), address, control_address }]);
        let started = Instant::now();
        wait_until(|| network.send(NodeId(1), Lane::Control, 0, message(0)).is_ok()).await;
        // Waiting for one unresponsive address would take three seconds.
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        a.crash();
    });
}

#[test]
fn peer_rejects_node_whose_disk_was_restored_from_an_outdated_snapshot() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let _other = start(&wire, &identities[1], 2).await;

        let mut accepted = Vec::new();
        // Two starts; a disk restored to before both; one restored to before the second; and a different disk.
        for (boot, directory) in [(11, (7, 5)), (12, (7, 6)), (13, (7, 5)), (14, (7, 6)), (15, (8, 1))] {
            let directory = (DirectoryId(directory.0), directory.1);
            let (tasks, network, _) = bind_with(&wire, &identities[0], boot, host(1), Some(directory)).await;
            network.set_peers(vec![peer(2, host(2))]);
            tokio::time::sleep(Duration::from_secs(3)).await;

            let reason = network.connection_problems().into_iter().map(|trouble| trouble.why).collect::<String>();
            accepted.push(!reason.contains("runs on an older copy of its data directory"));
            wire.cut(host(1));
            tasks.crash();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(accepted, [true, true, false, false, true]);
    });
}

#[test]
fn second_process_with_same_node_id_is_rejected_while_the_first_is_alive() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let one = start(&wire, &identities[0], 1).await;
        let other = start(&wire, &identities[1], 2).await;
        let send_heartbeat = |number| _ = one.network.send(NodeId(2), Lane::Control, 0, message(number));
        let received_count = || other.inbox.received.lock().get(&Lane::Control).map_or(0, Vec::len);
        wait_until(|| one.network.send(NodeId(2), Lane::Control, 0, message(0)).is_ok()).await;
        wait_until(|| received_count() > 0).await;

        let duplicate = start_at(&wire, &identities[0], 3, host(9)).await;
        for number in 1..50 {
            send_heartbeat(number);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(received_count(), 50, "the first process must stay connected");

        let reason = duplicate.network.connection_problems().into_iter().map(|trouble| trouble.why).collect::<String>();
        let expected = "duplicate node id: node 1 is running at 127.0.0.1 (advertised as 127.0.0.1:7421) \
                             and at 127.0.0.9 (advertised as 127.0.0.9:7421)";
        assert!(reason.contains(expected), "{reason}");
        assert!(other.network.rejected_connections() > 0);

        // Once the first process is gone, the second is accepted: the node has only moved.
        wire.cut(host(1));
        one.tasks.crash();
        wait_until(|| duplicate.network.send(NodeId(2), Lane::Control, 0, message(99)).is_ok()).await;
        wait_until(|| received_count() == 51).await;
    });
}

#[test]
fn flood_of_unfinished_quic_handshakes_does_not_keep_valid_peer_from_connecting() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let one = start(&wire, &identities[0], 1).await;

        // Replies never reach the host that starts the handshakes.
        wire.block(host(1), host(8));
        let (tasks, unknown_peer, _) = bind(&wire, &TestCa::new().identity("wire", 2), 8, host(8)).await;
        unknown_peer.set_peers((1_000..1_300).map(|node| peer(node, host(1))).collect());
        // Longer than a handshake may take.
        tokio::time::sleep(Duration::from_millis(3_500)).await;

        let two = start(&wire, &identities[1], 2).await;
        let started = Instant::now();
        send(&two, Lane::Control, 0).await;
        wait_until(|| one.inbox.received.lock().contains_key(&Lane::Control)).await;
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        assert!(
            one.network.rejected_connections() < 200,
            "{} of 600 connection attempts cost a handshake",
            one.network.rejected_connections()
        );
        tasks.crash();
    });
}

/// A node switches to a new certificate authority while all nodes run.
#[test]
fn node_connects_to_peer_with_replaced_tls_certificate_without_restarting() {
    let old = TestCa::new();
    let new = TestCa::new();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let one = start(&wire, &old.identity("wire", 1), 1).await;
        let two = start(&wire, &new.identity("wire", 2), 2).await;
        tokio::time::sleep(Duration::from_secs(3)).await;

        let try_send = || {
            let to_two = one.network.send(NodeId(2), Lane::Data, 0, message(1)).is_ok();
            one.network.send(NodeId(2), Lane::Control, 0, message(1)).is_ok() && to_two
        };
        assert!(!try_send(), "nodes with different CAs must not connect");

        assert!(
            one.network.replace_identity(&new.identity("wire", 3)).is_err(),
            "another node's certificate must be rejected"
        );
        one.network.replace_identity(&new.identity("wire", 1)).unwrap();
        wait_until(try_send).await;
        let try_send_back = || two.network.send(NodeId(1), Lane::Data, 0, message(2)).is_ok();
        wait_until(try_send_back).await;
        wait_until(|| one.inbox.received.lock().contains_key(&Lane::Data)).await;
    });
}

#[test]
fn node_reports_fatal_error_when_its_quic_endpoint_stops_unexpectedly() {
    let identities = identities();
    simulate(async {
        for task_name in ["endpoint for control messages", "endpoint for data"] {
            let wire = Wire::new(7, LinkQuality::HEALTHY);
            let (_tasks, _network, env) = bind(&wire, &identities[0], 1, host(1)).await;
            kill_oldest(task_name);
            let reason = tokio::time::timeout(Duration::from_secs(1), env.failed()).await.expect("the node must fail");
            assert_eq!(reason, format!("{task_name} panicked: killed by a test"));
        }

        let wire = Wire::new(7, LinkQuality::HEALTHY);
        let (_tasks, network, env) = bind(&wire, &identities[0], 1, host(1)).await;
        wire.break_sockets(host(1));
        let reason = tokio::time::timeout(Duration::from_secs(1), env.failed()).await.expect("the node must fail");
        assert!(reason.contains("failed: UDP socket error"), "{reason}");

        let (_tasks, stopping, env) = bind(&wire, &identities[1], 1, host(2)).await;
        stopping.shutdown().await;
        assert!(
            tokio::time::timeout(Duration::from_secs(1), env.failed()).await.is_err(),
            "a graceful shutdown must not fail the node"
        );
        drop(network);
    });
}

fn has_all_lanes(node: &TestNode) -> bool {
    Lane::ALL.into_iter().all(|lane| node.network.is_connected(NodeId(3 - node_id_of(node)), lane))
}

async fn start_connected(wire: &Wire) -> [TestNode; 2] {
    let [first, second] = identities();
    let nodes = [start(wire, &first, 1).await, start(wire, &second, 2).await];
    wait_until(|| nodes.iter().all(has_all_lanes)).await;
    nodes
}

#[test]
fn pings_find_a_blocked_port_of_idle_lanes_and_name_it() {
    simulate(async {
        let wire = Wire::new(1, LinkQuality::HEALTHY);
        let nodes = start_connected(&wire).await;
        let port = nodes[1].network.local_addresses().0;
        wire.block_port(port);
        tokio::time::sleep(Duration::from_millis(4_500)).await;

        let problems = nodes[0].network.connection_problems();
        assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.lane)), [Lane::Data, Lane::Bulk]);
        assert!(problems.iter().all(|problem| problem.why.contains(&port.to_string())), "{problems:?}");

        tokio::time::sleep(Duration::from_secs(60)).await;
        wire.unblock_port(port);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(nodes.iter().all(has_all_lanes));
    });
}

#[test]
fn node_that_measures_a_long_pause_as_its_round_trip_connects_again_within_seconds() {
    simulate(async {
        let wire = Wire::new(1, LinkQuality { delay: Duration::from_millis(20), ..LinkQuality::HEALTHY });
        let nodes = start_connected(&wire).await;
        // The acknowledgement of this message waits in the socket.
        send(&nodes[0], Lane::Control, 1).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        nodes[0].tasks.pause();
        tokio::time::sleep(Duration::from_secs(1)).await;
        wire.block(host(2), host(1));
        tokio::time::sleep(Duration::from_secs(180)).await;

        nodes[0].tasks.resume();
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert_eq!(nodes[0].network.connection_problems().len(), Lane::ALL.len());
        wire.heal();
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(nodes.iter().all(has_all_lanes));
    });
}

/// Returns the time in which a link carries 3 MB.
fn transfer_time(quality: LinkQuality) -> Duration {
    simulate(async {
        let wire = Wire::new(1, LinkQuality::HEALTHY);
        let mut nodes = Vec::new();
        let ip = |node| IpAddr::from([10, 0, 0, node]);
        for (identity, (this, other)) in identities().iter().zip([(1, 2), (2, 1)]) {
            let node = start_at(&wire, identity, this.into(), ip(this)).await;
            node.network.set_peers(vec![peer(other.into(), ip(other))]);
            nodes.push(node);
        }
        wait_until(|| nodes.iter().all(has_all_lanes)).await;

        wire.set_quality(quality);
        let started = Instant::now();
        for number in 0..1_000 {
            send(&nodes[0], Lane::Data, number).await;
        }
        wait_until(|| nodes[1].inbox.received.lock().get(&Lane::Data).is_some_and(|all| all.len() == 1_000)).await;
        started.elapsed()
    })
}

#[test]
fn reordered_datagrams_do_not_count_as_congestion() {
    let [ordered, slightly, fully] = [[20, 0], [18, 4], [0, 40]].map(|times| {
        let [delay, jitter] = times.map(Duration::from_millis);
        transfer_time(LinkQuality { delay, jitter, ..LinkQuality::HEALTHY })
    });
    assert!(slightly < 2 * ordered && fully < Duration::from_secs(15), "{ordered:?}, {slightly:?}, {fully:?}");
}

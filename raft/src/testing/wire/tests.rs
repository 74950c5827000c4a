use super::*;
use crate::{
    BootId, DirectoryId, NodeId, Payload,
    env::supervisor::testing::kill_oldest,
    transport::{
        Inbox, Lane, Network, Peer,
        quic::{Options, QuicNetwork},
        rpc::{CallError, ReplySender, Rpc, Service},
        tls::{NodeIdentity, tests::Ca},
    },
};
use bytes::Bytes;
use std::net::Ipv4Addr;

/// A link with heavy loss, duplication and reordering.
const BAD: LinkQuality =
    LinkQuality { delay: Duration::from_millis(2), jitter: Duration::from_millis(8), lost: 50, twice: 50, late: 20 };

/// An inbox that records the numbers received on each lane (traffic class), in order, and counts broken connections.
#[derive(Default)]
struct Ear {
    came: Mutex<BTreeMap<Lane, Vec<u32>>>,
    downs: Mutex<u32>,
}

impl Inbox for Ear {
    fn message(&self, _: NodeId, _: BootId, lane: Lane, message: Payload) {
        let number = u32::from_le_bytes(message.contiguous()[..4].try_into().unwrap());
        self.came.lock().entry(lane).or_default().push(number);
    }

    fn up(&self, _: NodeId, _: BootId, _: Lane) {}

    fn down(&self, _: NodeId, _: Lane) {
        *self.downs.lock() += 1;
    }
}

fn host(node: u32) -> IpAddr {
    Ipv4Addr::new(127, 0, 0, u8::try_from(node).unwrap()).into()
}

struct Node {
    tasks: TaskSet,
    network: Arc<QuicNetwork>,
    ear: Arc<Ear>,
}

/// Starts a node's QUIC network at an address, without inbox or peers.
async fn bind(wire: &Wire, identity: &NodeIdentity, boot: u64, at: IpAddr) -> (TaskSet, Arc<QuicNetwork>, Env) {
    bind_with(wire, identity, boot, at, None).await
}

/// As `bind`, with the id and the start count of the node's data directory.
async fn bind_with(
    wire: &Wire,
    identity: &NodeIdentity,
    boot: u64,
    at: IpAddr,
    directory: Option<(DirectoryId, u64)>,
) -> (TaskSet, Arc<QuicNetwork>, Env) {
    let tasks = TaskSet::default();
    let env = Env::simulated(boot, 1_767_225_600_000, tasks.clone());
    env.take_sockets_from(wire.join(at));
    let options = Options::new(identity.clone(), BootId(boot), (at, 7421).into(), (at, 7422).into());
    let options = Options { directory, ..options };
    let network = tasks.tag(QuicNetwork::start(options, env.clone())).await.unwrap();
    (tasks, network, env)
}

fn peer(node: u32, at: IpAddr) -> Peer {
    Peer { node: NodeId(node), address: format!("{at}:7421"), control_address: format!("{at}:7422") }
}

async fn start(wire: &Wire, identity: &NodeIdentity, boot: u64) -> Node {
    start_at(wire, identity, boot, host(identity.node.0)).await
}

async fn start_at(wire: &Wire, identity: &NodeIdentity, boot: u64, at: IpAddr) -> Node {
    let (tasks, network, _) = bind(wire, identity, boot, at).await;
    let ear = Arc::new(Ear::default());
    network.set_inbox(ear.clone());
    let other = 3 - identity.node.0;
    network.set_peers(vec![peer(other, host(other))]);
    Node { tasks, network, ear }
}

fn message(number: u32) -> Payload {
    Payload::new([Bytes::copy_from_slice(&number.to_le_bytes()), Bytes::from(vec![7; 3_000])])
}

async fn send(node: &Node, lane: Lane, number: u32) {
    let to = NodeId(3 - node_of(node));
    while node.network.send(to, lane, 0, message(number)).is_err() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn node_of(node: &Node) -> u32 {
    let IpAddr::V4(address) = node.network.local_addresses().0.ip() else {
        panic!("expected an IPv4 address from host()")
    };
    u32::from(address.octets()[3])
}

async fn until(mut holds: impl FnMut() -> bool) {
    for _ in 0..60_000 {
        if holds() {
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
    let ca = Ca::new();
    [1, 2].map(|node| ca.identity("wire", node))
}

async fn rainy_day(identities: &[NodeIdentity; 2]) -> (u64, Counts, Instant) {
    let wire = Wire::new(7, BAD);
    let nodes = [start(&wire, &identities[0], 1).await, start(&wire, &identities[1], 2).await];
    for number in 0..200 {
        for lane in Lane::ALL {
            send(&nodes[0], lane, number).await;
            send(&nodes[1], lane, number).await;
        }
    }

    until(|| {
        nodes.iter().all(|node| {
            let came = node.ear.came.lock();
            Lane::ALL.iter().all(|lane| came.get(lane).is_some_and(|came| came.len() == 200))
        })
    })
    .await;

    for node in &nodes {
        assert!(
            node.ear.came.lock().values().all(|came| came.iter().copied().eq(0..200)),
            "messages must arrive in order"
        );
        assert_eq!(*node.ear.downs.lock(), 0, "QUIC must recover without dropping a connection");
        node.tasks.crash();
    }
    (wire.fingerprint(), wire.counts(), Instant::now())
}

#[test]
fn quic_mends_loss_repetition_and_disorder_and_the_same_seed_gives_the_same_packets() {
    let identities = identities();
    let (print, counts, _) = simulate(rainy_day(&identities));
    assert!(counts.lost > 20 && counts.twice > 20 && counts.late > 10, "too few faults were injected: {counts:?}");
    let (again, counts_again, _) = simulate(rainy_day(&identities));
    assert_eq!((print, counts), (again, counts_again));
}

#[test]
fn one_way_is_silent_and_a_host_that_was_cut_says_nothing_more() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let a = start(&wire, &identities[0], 1).await;
        let b = start(&wire, &identities[1], 2).await;
        send(&a, Lane::Data, 0).await;
        until(|| b.ear.came.lock().contains_key(&Lane::Data)).await;

        wire.block(host(1), host(2));
        send(&a, Lane::Data, 1).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(b.ear.came.lock()[&Lane::Data], [0]);
        assert!(wire.counts().blocked > 0);
        wire.heal();
        until(|| b.ear.came.lock()[&Lane::Data] == [0, 1]).await;

        let before = wire.counts();
        wire.cut(host(1));
        // The node's tasks keep running between the cut and their abort, but nothing that they send arrives.
        let _ = a.network.send(NodeId(2), Lane::Data, 0, message(2));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(b.ear.came.lock()[&Lane::Data], [0, 1]);
        assert!(*b.ear.downs.lock() > 0, "the peer must detect the disconnect");
        a.tasks.crash();
        assert!(wire.counts().delivered - before.delivered < 10, "only datagrams already in flight may be delivered");

        let again = start(&wire, &identities[0], 3).await;
        send(&again, Lane::Data, 3).await;
        until(|| b.ear.came.lock()[&Lane::Data] == [0, 1, 3]).await;
    });
}

const ECHO: u8 = 100;

struct Echo;
impl Service for Echo {
    fn call(&self, _: NodeId, body: Payload, answer: ReplySender) {
        answer.send(body);
    }
}

/// A node closed a connection during a short outage and the close was lost, so its peer still responds over that
/// connection. Calls whose responses are lost that way must fail once there is a new connection, instead of timing out.
#[test]
fn what_is_answered_over_a_connection_that_the_asker_gave_up_ends_when_there_is_another() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let mut nodes = Vec::new();
        for (boot, identity) in (1..).zip(&identities) {
            let (tasks, network, env) = bind(&wire, identity, boot, host(identity.node.0)).await;
            let rpc = Rpc::new(network.clone(), env);
            rpc.serve(ECHO, Arc::new(Echo));
            let other = 3 - identity.node.0;
            network.set_peers(vec![peer(other, host(other))]);
            nodes.push((rpc, network, tasks));
        }

        let (asks, network, _) = &nodes[0];
        let ask = || asks.call(NodeId(2), Lane::Data, 0, ECHO, Payload::default(), Duration::from_secs(20));
        let until_answered = async || {
            while let Err(error) = ask().await {
                assert!(!matches!(error, CallError::TimedOut { .. }), "{error}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        until_answered().await;

        wire.block(host(1), host(2));
        wire.block(host(2), host(1));
        network.disconnect(NodeId(2), Lane::Data);
        tokio::time::sleep(Duration::from_millis(30)).await;
        wire.heal();
        until_answered().await;
    });
}

/// A Raft group's number selects its data stream, so a group that fills its stream does not delay the groups on another
/// stream.
#[test]
fn a_group_that_fills_its_stream_over_a_bad_line_leaves_the_others_theirs() {
    let identities = identities();
    simulate(async {
        let line =
            LinkQuality { delay: Duration::from_millis(20), jitter: Duration::ZERO, lost: 10, twice: 0, late: 0 };
        let wire = Wire::new(7, line);
        let a = start(&wire, &identities[0], 1).await;
        let b = start(&wire, &identities[1], 2).await;
        send(&a, Lane::Data, 0).await;

        let mut loaded = 0;
        let large = Bytes::from(vec![7; 256 << 10]);
        let began = Instant::now();
        let mut asked = None;
        let came = |number: u32| b.ear.came.lock().get(&Lane::Data).is_some_and(|came| came.contains(&number));
        loop {
            // Keeps about 4 MiB queued at all times.
            while loaded < 16 + b.ear.came.lock().get(&Lane::Data).map_or(0, Vec::len) {
                a.network.send(NodeId(2), Lane::Data, 0, Payload::from(large.clone())).unwrap();
                loaded += 1;
            }

            tokio::time::sleep(Duration::from_millis(10)).await;
            match asked {
                None if began.elapsed() > Duration::from_secs(1) => {
                    // At least one of these keys maps to the other stream.
                    (1..8).for_each(|key| {
                        a.network
                            .send(NodeId(2), Lane::Data, key, message(1_000_000 + u32::try_from(key).unwrap()))
                            .unwrap()
                    });
                    asked = Some(Instant::now());
                }
                Some(_) if (1..8).any(|key| came(1_000_000 + key)) => break,
                Some(asked) => {
                    assert!(
                        asked.elapsed() < Duration::from_secs(1),
                        "the probe is blocked by the load on another stream"
                    )
                }
                None => {}
            }
        }
    });
}

#[test]
fn the_addresses_of_a_name_are_tried_side_by_side() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let (a, _one, _) = bind(&wire, &identities[0], 1, host(1)).await;
        let (_b, network, _) = bind(&wire, &identities[1], 2, host(2)).await;
        for port in [7421, 7422] {
            wire.name(&format!("one:{port}"), [7, 8, 1].map(|at| (host(at), port).into()).into());
        }

        let address = "one:7421".into();
        let control_address = "one:7422".into();
        network.set_peers(vec![Peer { node: NodeId(1), address, control_address }]);
        let began = Instant::now();
        until(|| network.send(NodeId(1), Lane::Control, 0, message(0)).is_ok()).await;
        // Waiting for one unresponsive address would take three seconds.
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        a.crash();
    });
}

#[test]
fn a_node_with_an_older_copy_of_its_disk_is_told_so_and_not_heard() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let _other = start(&wire, &identities[1], 2).await;

        let mut is_heard = Vec::new();
        // Two starts; a disk restored to before both; one restored to before the second; and a different disk.
        for (boot, directory) in [(11, (7, 5)), (12, (7, 6)), (13, (7, 5)), (14, (7, 6)), (15, (8, 1))] {
            let directory = (DirectoryId(directory.0), directory.1);
            let (tasks, network, _) = bind_with(&wire, &identities[0], boot, host(1), Some(directory)).await;
            network.set_peers(vec![peer(2, host(2))]);
            tokio::time::sleep(Duration::from_secs(3)).await;

            let why = network.troubles().into_iter().map(|trouble| trouble.why).collect::<String>();
            is_heard.push(!why.contains("runs on an older copy of its data directory"));
            wire.cut(host(1));
            tasks.crash();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(is_heard, [true, true, false, false, true]);
    });
}

#[test]
fn a_second_process_with_a_nodes_id_is_refused_while_the_first_one_lives() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let one = start(&wire, &identities[0], 1).await;
        let other = start(&wire, &identities[1], 2).await;
        let beats = |number| _ = one.network.send(NodeId(2), Lane::Control, 0, message(number));
        let heard = || other.ear.came.lock().get(&Lane::Control).map_or(0, Vec::len);
        until(|| one.network.send(NodeId(2), Lane::Control, 0, message(0)).is_ok()).await;
        until(|| heard() > 0).await;

        let copy = start_at(&wire, &identities[0], 3, host(9)).await;
        for number in 1..50 {
            beats(number);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(heard(), 50, "the first process must stay connected");

        let why = copy.network.troubles().into_iter().map(|trouble| trouble.why).collect::<String>();
        let where_it_runs = "duplicate node id: node 1 is running at 127.0.0.1 (advertised as 127.0.0.1:7421) \
                             and at 127.0.0.9 (advertised as 127.0.0.9:7421)";
        assert!(why.contains(where_it_runs), "{why}");
        assert!(other.network.refused() > 0);

        // Once the first process is gone, the second is accepted: the node has only moved.
        wire.cut(host(1));
        one.tasks.crash();
        until(|| copy.network.send(NodeId(2), Lane::Control, 0, message(99)).is_ok()).await;
        until(|| heard() == 51).await;
    });
}

#[test]
fn handshakes_that_nobody_finishes_keep_no_peer_out() {
    let identities = identities();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let one = start(&wire, &identities[0], 1).await;

        // Replies never reach the host that starts the handshakes.
        wire.block(host(1), host(8));
        let (tasks, strangers, _) = bind(&wire, &Ca::new().identity("wire", 2), 8, host(8)).await;
        strangers.set_peers((1_000..1_300).map(|node| peer(node, host(1))).collect());
        // Longer than a handshake may take.
        tokio::time::sleep(Duration::from_millis(3_500)).await;

        let two = start(&wire, &identities[1], 2).await;
        let began = Instant::now();
        send(&two, Lane::Control, 0).await;
        until(|| one.ear.came.lock().contains_key(&Lane::Control)).await;
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        assert!(one.network.refused() < 200, "{} of 600 connection attempts cost a handshake", one.network.refused());
        tasks.crash();
    });
}

/// A node switches to a new certificate authority while all nodes run.
#[test]
fn certificates_are_replaced_while_the_node_runs() {
    let old = Ca::new();
    let new = Ca::new();
    simulate(async {
        let wire = Wire::new(7, LinkQuality::CALM);
        let one = start(&wire, &old.identity("wire", 1), 1).await;
        let two = start(&wire, &new.identity("wire", 2), 2).await;
        tokio::time::sleep(Duration::from_secs(3)).await;

        let sent = || {
            let to_two = one.network.send(NodeId(2), Lane::Data, 0, message(1)).is_ok();
            one.network.send(NodeId(2), Lane::Control, 0, message(1)).is_ok() && to_two
        };
        assert!(!sent(), "nodes with different CAs must not connect");

        assert!(
            one.network.replace_identity(&new.identity("wire", 3)).is_err(),
            "another node's certificate must be rejected"
        );
        one.network.replace_identity(&new.identity("wire", 1)).unwrap();
        until(sent).await;
        let back = || two.network.send(NodeId(1), Lane::Data, 0, message(2)).is_ok();
        until(back).await;
        until(|| one.ear.came.lock().contains_key(&Lane::Data)).await;
    });
}

#[test]
fn an_endpoint_that_ends_by_itself_is_its_nodes_end() {
    let identities = identities();
    simulate(async {
        for what in ["endpoint for control messages", "endpoint for data"] {
            let wire = Wire::new(7, LinkQuality::CALM);
            let (_tasks, _network, env) = bind(&wire, &identities[0], 1, host(1)).await;
            kill_oldest(what);
            let why = tokio::time::timeout(Duration::from_secs(1), env.failed()).await.expect("the node must fail");
            assert_eq!(why, format!("{what} panicked: killed by a test"));
        }

        let wire = Wire::new(7, LinkQuality::CALM);
        let (_tasks, network, env) = bind(&wire, &identities[0], 1, host(1)).await;
        wire.break_sockets(host(1));
        let why = tokio::time::timeout(Duration::from_secs(1), env.failed()).await.expect("the node must fail");
        assert!(why.contains("failed: UDP socket error"), "{why}");

        let (_tasks, orderly, env) = bind(&wire, &identities[1], 1, host(2)).await;
        orderly.shutdown().await;
        assert!(
            tokio::time::timeout(Duration::from_secs(1), env.failed()).await.is_err(),
            "a graceful shutdown must not fail the node"
        );
        drop(network);
    });
}

//! Nodes with several runtimes.

use super::*;
use crate::{
    env::TaskSet,
    testing::wire::{LinkQuality, Wire},
};
use std::net::IpAddr;

const KEYS: u8 = 64;

/// Starts a node whose `runtimes` are threads, which run until the returned senders are dropped.
async fn start_on_threads(options: Options, runtimes: usize) -> (TestNode, Vec<oneshot::Sender<()>>) {
    let mut handles = Vec::new();
    let mut threads = Vec::new();
    for index in 0..runtimes {
        let (handle_sender, handle) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let run = async move {
            let _ = handle_sender.send(Handle::current());
            let _ = stopped.await;
        };
        Env::real().spawn_socket_thread(&index.to_string(), move || Box::pin(run)).unwrap();
        handles.push(handle.await.unwrap());
        threads.push(stop);
    }

    let network = QuicNetwork::start_on(options, Env::real(), handles).await.unwrap();
    (TestNode { network, events: mpsc::unbounded_channel().1 }, threads)
}

async fn start_recording(ca: &TestCa, node: u32, boot: u64, runtimes: usize) -> (TestNode, Vec<oneshot::Sender<()>>) {
    let (mut node, threads) = start_on_threads(options(ca.identity("prod", node), boot), runtimes).await;
    let (sender, events) = mpsc::unbounded_channel();
    node.network.set_inbox(Arc::new(RecordingInbox(sender)));
    node.events = events;
    (node, threads)
}

fn id_of(node: &TestNode) -> NodeId {
    node.peer().node
}

fn further_connections(node: &TestNode, peer: &TestNode) -> [Vec<quinn::Connection>; 2] {
    node.network.shared.links.load()[&id_of(peer)].lane(Lane::Data).further_connections()
}

async fn wait_until_up(node: &mut TestNode, peer: &TestNode) {
    node.wait_for_event(&InboxEvent::Up(id_of(peer), peer.network.shared.options.boot, Lane::Data)).await;
}

/// Sends numbered messages with many keys, and checks that each key's arrive in order.
async fn assert_order_per_key(from: &TestNode, to: &mut TestNode) {
    const ROUNDS: u8 = 20;
    for round in 0..ROUNDS {
        for key in 0..KEYS {
            let message = Payload::new([Bytes::from(vec![key, round]), Bytes::from(vec![7; 2_000])]);
            from.network.send(id_of(to), Lane::Data, key.into(), message).unwrap();
        }
    }

    let mut rounds = vec![0; usize::from(KEYS)];
    while rounds.iter().any(|round| *round < ROUNDS) {
        if let InboxEvent::Message(_, _, Lane::Data, bytes) = to.next_event().await {
            assert_eq!(bytes[1], rounds[usize::from(bytes[0])]);
            rounds[usize::from(bytes[0])] += 1;
        }
    }
}

/// A node without runtimes sends the HELLO and the response of release 0.1.3, as the golden files show.
#[tokio::test]
async fn nodes_with_any_numbers_of_runtimes_keep_order_per_key_and_add_connections_only_if_both_can() {
    let ca = TestCa::new();
    for (runtimes, further) in [([4, 4], [3, 3]), ([11, 3], [7, 2]), ([4, 0], [0, 0]), ([1, 4], [0, 0])] {
        let (mut a, _a_threads) = start_recording(&ca, 1, 1, runtimes[0]).await;
        let (mut b, _b_threads) = start_recording(&ca, 2, 2, runtimes[1]).await;
        a.network.set_peers(vec![b.peer()]);
        wait_until_up(&mut a, &b).await;
        wait_until_up(&mut b, &a).await;

        assert_order_per_key(&a, &mut b).await;
        assert_order_per_key(&b, &mut a).await;
        assert_eq!(further_connections(&a, &b).map(|connections| connections.len()), further, "{runtimes:?}");
    }
}

#[tokio::test]
async fn loss_of_one_data_connection_is_reported_on_both_sides_and_all_are_dialled_again() {
    let ca = TestCa::new();
    for direction in 0..2 {
        let (mut a, _a_threads) = start_recording(&ca, 1, 1, 4).await;
        let (mut b, _b_threads) = start_recording(&ca, 2, 2, 4).await;
        a.network.set_peers(vec![b.peer()]);
        b.network.set_peers(vec![a.peer()]);
        wait_until_up(&mut a, &b).await;
        wait_until_up(&mut b, &a).await;
        assert_order_per_key(&a, &mut b).await;
        assert_order_per_key(&b, &mut a).await;

        let connections = further_connections(&a, &b)[direction].clone();
        CloseReason::Suspected.close_connection(&connections[0]);
        a.wait_for_event(&InboxEvent::Down(NodeId(2), Lane::Data)).await;
        b.wait_for_event(&InboxEvent::Down(NodeId(1), Lane::Data)).await;
        assert!(connections.iter().all(|connection| connection.close_reason().is_some()));

        wait_until_up(&mut a, &b).await;
        wait_until_up(&mut b, &a).await;
        assert_order_per_key(&a, &mut b).await;
        assert_order_per_key(&b, &mut a).await;
    }
}

#[tokio::test]
async fn peer_that_restarts_with_another_number_of_runtimes_gets_as_many_connections_as_it_accepts() {
    let ca = TestCa::new();
    let (mut a, _a_threads) = start_recording(&ca, 1, 1, 4).await;
    for (boot, runtimes, further) in [(2, 4, 3), (3, 0, 0), (4, 6, 3)] {
        let (mut b, _b_threads) = start_recording(&ca, 2, boot, runtimes).await;
        a.network.set_peers(vec![b.peer()]);
        b.network.set_peers(vec![a.peer()]);
        wait_until_up(&mut a, &b).await;

        assert_order_per_key(&a, &mut b).await;
        assert_eq!(further_connections(&a, &b)[0].len(), further);
        b.network.shutdown().await;
    }
}

#[tokio::test]
async fn message_arrives_on_the_runtime_of_its_key() {
    /// Reports each message's first byte, with the name of the thread that delivers it.
    struct ThreadInbox(mpsc::UnboundedSender<(u8, String)>);

    impl Inbox for ThreadInbox {
        fn message(&self, _: NodeId, _: BootId, _: Lane, message: Payload) {
            let _ = self.0.send((message.contiguous()[0], std::thread::current().name().unwrap().to_owned()));
        }
        fn up(&self, _: NodeId, _: BootId, _: Lane) {}
        fn down(&self, _: NodeId, _: Lane) {}
    }

    let ca = TestCa::new();
    let (mut a, _a_threads) = start_recording(&ca, 1, 1, 4).await;
    let (b, _b_threads) = start_on_threads(options(ca.identity("prod", 2), 2), 4).await;
    let (sender, mut deliveries) = mpsc::unbounded_channel();
    b.network.set_inbox(Arc::new(ThreadInbox(sender)));
    a.network.set_peers(vec![b.peer()]);
    wait_until_up(&mut a, &b).await;

    for key in 0..KEYS {
        a.network.send(NodeId(2), Lane::Data, key.into(), Bytes::from(vec![key]).into()).unwrap();
        let delivery = timeout(Duration::from_secs(20), deliveries.recv()).await.unwrap();
        assert_eq!(delivery, Some((key, runtime_for_key(key.into(), 4).to_string())));
    }
}

async fn start_on_wire(wire: &Wire, identity: NodeIdentity, ip: IpAddr) -> TestNode {
    let env = Env::simulated(identity.node.0.into(), 1_767_225_600_000, TaskSet::default());
    env.take_sockets_from(wire.join(ip));
    env.simulate_runtimes(8);
    let options = Options::new(identity, BootId(1), (ip, 7421).into(), (ip, 7422).into());
    let network = QuicNetwork::start_on(options, env.clone(), env.simulated_runtimes()).await.unwrap();
    let (sender, events) = mpsc::unbounded_channel();
    network.set_inbox(Arc::new(RecordingInbox(sender)));
    TestNode { network, events }
}

/// Offers ten messages a second for `seconds`. Returns how many arrived, and how often the data lane was lost.
async fn offer_load(from: &TestNode, to: &mut TestNode, message_bytes: usize, seconds: u64) -> (usize, usize) {
    let message = Bytes::from(vec![7; message_bytes]);
    for key in 0..10 * seconds {
        let _ = from.network.send(id_of(to), Lane::Data, key, message.clone().into());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let events = Vec::from_iter(std::iter::from_fn(|| to.events.try_recv().ok()));
    let messages = events.iter().filter(|event| matches!(event, InboxEvent::Message(..))).count();
    (messages, events.iter().filter(|event| matches!(event, InboxEvent::Down(_, Lane::Data))).count())
}

#[tokio::test(start_paused = true)]
async fn data_lane_keeps_one_connection_on_a_narrow_link_and_gets_all_back_on_a_wide_one() {
    let test = async {
        let ca = TestCa::new();
        let wire = Wire::new(7, LinkQuality { jitter: Duration::ZERO, lost: 0, ..LinkQuality::HEALTHY });
        let [a_ip, b_ip] = [1, 2].map(|node| IpAddr::from([10, 0, 0, node]));
        wire.limit_rate(a_ip, b_ip, 256_000);
        wire.limit_rate(b_ip, a_ip, 256_000);
        let a = start_on_wire(&wire, ca.identity("prod", 1), a_ip).await;
        let mut b = start_on_wire(&wire, ca.identity("prod", 2), b_ip).await;
        a.network.set_peers(vec![b.peer()]);
        b.network.set_peers(vec![a.peer()]);

        offer_load(&a, &mut b, 2_000, 30).await;
        let (messages, losses) = offer_load(&a, &mut b, 2_000, 60).await;
        assert!(messages > 580 && losses == 0, "{messages} messages arrived, and the lane was lost {losses} times");
        assert_eq!(further_connections(&a, &b)[0].len(), 0);

        wire.remove_rate_limits();
        offer_load(&a, &mut b, 2 << 20, 4).await;
        assert_eq!(further_connections(&a, &b)[0].len(), 7);
    };
    tokio::task::LocalSet::new().run_until(test).await;
}

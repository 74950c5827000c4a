//! Tests of two routers on a simulated network, without nodes. `src/node/tests/routing.rs` has those with nodes.

use super::{link::*, stream::PIECE_BYTES_MAX, *};
use futures_util::{FutureExt as _, future::join_all};
use highwater_broker::{
    runtime::TaskSet,
    security::auth::{Login, Proof},
};
use highwater_protocol::{
    api::{Done, Message, Produce},
    types::{AckLevel, TopicId, security::TokenId},
    wire::{Frame, FrameStream},
};
use highwater_raft::{
    testing::network::{Hub, Timing},
    transport::Peer,
};
use tokio::time::{sleep, timeout};

const ENTRY: NodeId = NodeId(1);
const SERVING: NodeId = NodeId(2);
const SECOND: Duration = Duration::from_secs(1);
/// Size of the lane's send queue: not much more than a link's window.
const SEND_QUEUE_BYTES: usize = 3 << 20;

struct Pair {
    hub: Hub,
    entry: Router,
    serving: Router,
    accepted: mpsc::UnboundedReceiver<Accepted>,
}

impl Pair {
    async fn new() -> Self {
        let timing = Timing { waiting_max: SEND_QUEUE_BYTES, apart: Duration::from_millis(200), ..Timing::default() };
        let hub = Hub::new(1, timing);
        let (sender, accepted) = mpsc::unbounded_channel();
        let [entry, serving] = [(ENTRY, SERVING), (SERVING, ENTRY)].map(|(node, peer)| {
            let env = Env::simulated(node.0.into(), 0, TaskSet::default());
            let rpc = Rpc::new(hub.join(node.into(), BootId(node.0.into()), &env), env.clone());
            let peer = Peer { node: peer.into(), address: String::new(), control_address: String::new() };
            rpc.network().set_peers(vec![peer]);

            let (router, acceptor) = Router::new(node, rpc, env.clone());
            let sender = sender.clone();
            env.spawn(acceptor.run(move |accepted| drop(sender.send(accepted))));
            router
        });
        sleep(SECOND).await;
        Self { hub, entry, serving, accepted }
    }

    async fn connect(&mut self) -> [Arc<dyn Connection>; 2] {
        let client = self.entry.connect(SERVING, &Caller::in_process()).unwrap();
        [client, timeout(SECOND, self.accepted.recv()).await.unwrap().unwrap().connection]
    }

    /// Sends a message of another service over the lane, as Raft does.
    fn send_other(&self, bytes: usize) -> Result<(), highwater_raft::transport::SendError> {
        self.entry.0.rpc.send_one_way(SERVING.into(), Lane::Data, 1, u8::MAX, Bytes::from(vec![0; bytes]).into())
    }
}

/// Opens a stream, and returns its two ends.
async fn open_stream([client, server]: &[Arc<dyn Connection>; 2]) -> (FrameStream, FrameStream) {
    let mut opened = client.open().await.unwrap();
    opened.sender.send(vec![frame(0, 0)]).await.unwrap();
    let mut accepted = server.accept().await.unwrap();
    accepted.receiver.receive().await.unwrap();
    (opened, accepted)
}

/// Returns a frame with a body of `bytes`, in two parts.
fn frame(correlation_id: u32, bytes: usize) -> Frame {
    let pattern: Vec<u8> = (0..251).collect();
    let body = Bytes::from(pattern.repeat(bytes / 251 + 1)).slice(..bytes);
    let produce = Produce { topic: TopicId::default(), partition: 0, ack: AckLevel::Quorum, timeout_ms: 0 };
    Frame::new(correlation_id, produce).with_body(vec![body.slice(..bytes / 3), body.slice(bytes / 3..)])
}

#[tokio::test(start_paused = true)]
async fn routed_stream_carries_frames_of_any_size_in_order_both_ways() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let (mut client, mut server) = open_stream(&connection).await;
    let first_piece = PIECE_BYTES_MAX - frame(0, 0).encode_without_body().len();
    let sizes = [0, 1, first_piece, first_piece + 1, 5 << 20, 100];
    let frames: Vec<_> = (0..).zip(sizes).map(|(id, bytes)| frame(id, bytes)).collect();

    for (sender, receiver) in [(&mut client.sender, &mut server.receiver), (&mut server.sender, &mut client.receiver)] {
        let receive = async {
            for sent in &frames {
                assert_eq!(receiver.peek_header().await.unwrap().unwrap().correlation_id, sent.correlation_id);
                let received = receiver.receive().await.unwrap();
                assert_eq!((received.correlation_id, &received.message), (sent.correlation_id, &sent.message));
                assert!(received.body() == sent.body(), "frame {}", sent.correlation_id);
            }
        };
        let (sent, ()) = timeout(SECOND, async { tokio::join!(sender.send(frames.clone()), receive) }).await.unwrap();
        sent.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn serving_node_gets_the_complete_caller_and_the_entry_node() {
    let mut pair = Pair::new().await;
    let mut caller = Caller::for_listener(([127, 0, 0, 1], 7420).into(), false);
    (caller.address, caller.client, caller.certificate) = ("127.0.0.1:9".into(), "shop".into(), Some("ada".into()));
    caller.login = Some(Login::assumed("ada".parse().unwrap(), Proof::Token(TokenId(7)), Some(9)));

    for to in [SERVING, ENTRY] {
        let _connection = pair.entry.connect(to, &caller).unwrap();
        let accepted = timeout(SECOND, pair.accepted.recv()).await.unwrap().unwrap();
        assert_eq!((accepted.from, &accepted.caller), (ENTRY, &caller));
    }
}

#[tokio::test(start_paused = true)]
async fn unread_streams_hold_one_window_each_and_delay_no_other_stream() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let response = frame(1, 64 << 10);
    let mut unread = Vec::new();
    for _ in 0..8 {
        let (client, mut server) = open_stream(&connection).await;
        let mut sent = 0;
        while timeout(SECOND, server.sender.send(vec![response.clone()])).await.is_ok() {
            sent += 64 << 10;
        }
        assert!((STREAM_WINDOW_BYTES / 2..=STREAM_WINDOW_BYTES).contains(&sent), "{sent}");
        unread.push((client, server));
    }

    let (mut client, mut server) = open_stream(&connection).await;
    let transfer = async { tokio::join!(server.sender.send(vec![frame(2, 4 << 20)]), client.receiver.receive()) };
    assert_eq!(timeout(SECOND, transfer).await.unwrap().1.unwrap().body().len(), 4 << 20);

    let error = server.sender.send(vec![frame(3, 4 << 20)]).await.unwrap_err();
    assert!(server.sender.has_timed_out() && error.0.contains("peer read nothing for 60 s"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn unread_requests_of_all_streams_share_one_window_which_returns_when_they_are_discarded() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let request = frame(1, 200 << 10);
    let fill = async |streams: &mut Vec<(FrameStream, FrameStream)>| {
        let mut sent = 0;
        for (client, server) in streams {
            while let Ok(Ok(())) = timeout(SECOND / 10, client.sender.send(vec![request.clone()])).await {
                sent += 200 << 10;
                // A throttled stream reads the header of its next request, and no more.
                server.receiver.peek_header().await.unwrap();
            }
        }
        sent
    };

    for widenings in 0..3 {
        let mut streams = Vec::new();
        for _ in 0..12 {
            streams.push(open_stream(&connection).await);
        }
        let window = CONNECTION_WINDOW_BYTES + widenings * STREAM_WINDOW_BYTES;
        let sent = fill(&mut streams).await;
        assert!((window - CONNECTION_WINDOW_BYTES / 3..=window).contains(&sent), "{sent} of {window}");

        drop(streams);
        assert!(connection[1].widen_receive_window());
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn routed_traffic_leaves_room_in_the_send_queue_and_waits_when_it_is_full() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let (mut clients, mut servers) = (Vec::new(), Vec::new());
    for _ in 0..16 {
        let (client, server) = open_stream(&connection).await;
        clients.push(client);
        servers.push(server);
    }
    let request = frame(1, 900 << 10);

    for is_filled_first in [false, true] {
        pair.hub.block(ENTRY.into(), SERVING.into());
        while is_filled_first && pair.send_other(64 << 10).is_ok() {}
        let mut sends = join_all(clients.iter_mut().map(|client| client.sender.send(vec![request.clone()])));
        assert!(timeout(SECOND, &mut sends).await.is_err());
        if !is_filled_first {
            pair.send_other(SEND_QUEUE_BYTES - LINK_WINDOW_BYTES as usize - 4096).unwrap();
        }

        pair.hub.heal();
        let receives = join_all(servers.iter_mut().map(|server| server.receiver.receive()));
        let (sent, received) = timeout(3 * SECOND, async { tokio::join!(sends, receives) }).await.unwrap();
        assert!(sent.iter().all(Result::is_ok) && received.iter().all(Result::is_ok));
    }
}

#[tokio::test(start_paused = true)]
async fn senders_that_are_no_longer_polled_delay_no_other_connection() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let (mut client, mut server) = open_stream(&connection).await;
    let other = pair.connect().await;
    let mut streams = Vec::new();
    for _ in 0..32 {
        streams.push(open_stream(&other).await);
    }

    let request = frame(1, 900 << 10);
    let mut stalled: Vec<_> = streams.iter_mut().map(|(client, _)| client.sender.send(vec![request.clone()])).collect();
    for send in &mut stalled {
        let _ = send.now_or_never();
        tokio::task::yield_now().await;
    }
    let transfer = async { tokio::join!(client.sender.send(vec![frame(2, 4 << 20)]), server.receiver.receive()) };
    timeout(SECOND, transfer).await.unwrap().1.unwrap();
}

#[tokio::test(start_paused = true)]
async fn broken_lane_closes_connections_at_both_nodes_and_new_ones_work() {
    let mut pair = Pair::new().await;
    for (from, to) in [(ENTRY, SERVING), (SERVING, ENTRY)].repeat(4) {
        let connection = pair.connect().await;
        let (mut client, mut server) = open_stream(&connection).await;
        pair.hub.break_connection(from.into(), to.into(), Lane::Data);

        let ended =
            async { tokio::join!(client.receiver.receive(), server.receiver.receive(), connection[1].accept()) };
        let (at_entry, at_serving, accepted) = timeout(SECOND, ended).await.unwrap();
        assert!(at_entry.unwrap_err().0.contains("lost"));
        assert!(at_serving.is_err() && accepted.is_err() && connection[0].open().await.is_err());
        assert_eq!([&pair.entry, &pair.serving].map(Router::open_counts), [(0, 0); 2]);
        sleep(2 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn link_that_only_one_node_has_lost_ends_at_the_other_with_the_next_keep_alive() {
    let mut pair = Pair::new().await;
    for side in [Side::Entry, Side::Serving] {
        let connection = pair.connect().await;
        let (mut client, mut server) = open_stream(&connection).await;
        let router = if side == Side::Entry { &pair.entry } else { &pair.serving };
        router.0.links.lock().values().for_each(|link| link.fail("lost"));

        let ended = async { tokio::join!(client.receiver.receive(), server.receiver.receive()) };
        assert!(matches!(timeout(2 * SECOND, ended).await, Ok((Err(_), Err(_)))));
    }
}

#[tokio::test(start_paused = true)]
async fn gap_in_sequence_numbers_or_malformed_frame_closes_the_connection() {
    let mut pair = Pair::new().await;
    for reason in ["was lost", "frame is truncated"] {
        let connection = pair.connect().await;
        let (mut client, mut server) = open_stream(&connection).await;
        let link = pair.entry.0.link_to(SERVING).unwrap();
        let packet = Packet { connection: 1, stream: 2, body: vec!["junk".into()], ..Packet::new(Kind::Data) };
        match reason {
            "was lost" => {
                let message = packet.encode(Envelope { sender: Side::Entry, link: link.id, sequence: 99 });
                pair.entry.0.rpc.send_one_way(SERVING.into(), Lane::Data, STREAM_KEY, ROUTING, message).unwrap();
            }
            _ => link.send(packet),
        }

        for receiver in [&mut server.receiver, &mut client.receiver] {
            let error = timeout(SECOND, receiver.receive()).await.unwrap().unwrap_err();
            assert!(error.0.contains(reason), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn peer_without_routing_gives_an_error_that_says_to_upgrade() {
    let pair = Pair::new().await;
    pair.serving.0.rpc.close();
    let connection = pair.entry.connect(SERVING, &Caller::in_process()).unwrap();
    let mut stream = connection.open().await.unwrap();
    stream.sender.send(vec![frame(0, 0)]).await.unwrap();

    let error = timeout(SECOND, stream.receiver.receive()).await.unwrap().unwrap_err();
    assert!(error.0.contains("node 2 serves no requests routed") && error.0.contains("upgrade all nodes"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn stream_dropped_in_the_middle_of_a_frame_ends_alone_and_leaves_nothing() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let (mut client, mut server) = open_stream(&connection).await;
    assert!(timeout(SECOND, client.sender.send(vec![frame(1, 4 << 20)])).await.is_err());
    drop((client, connection[0].open().await.unwrap()));

    assert_eq!(server.receiver.receive().await.unwrap_err().0, "stream closed");
    assert!(server.receiver.bad_frame().is_none());
    sleep(SECOND).await;
    assert!(server.sender.send(vec![frame(1, 0)]).await.is_err());
    drop(server);
    assert_eq!([&pair.entry, &pair.serving].map(Router::open_counts), [(1, 0); 2]);

    // Frames that were sent before a connection was closed still arrive.
    let (mut client, mut server) = open_stream(&connection).await;
    server.sender.send(vec![frame(2, 10)]).await.unwrap();
    connection[1].close("goodbye");
    sleep(SECOND).await;
    assert_eq!(client.receiver.receive().await.unwrap().correlation_id, 2);
    assert_eq!(client.receiver.receive().await.unwrap_err().0, "goodbye");
    assert_eq!([&pair.entry, &pair.serving].map(Router::open_counts), [(0, 0); 2]);
}

#[tokio::test(start_paused = true)]
async fn frame_that_is_not_admitted_is_discarded_and_the_next_one_arrives() {
    let mut pair = Pair::new().await;
    let connection = pair.connect().await;
    let (mut client, mut server) = open_stream(&connection).await;
    server.receiver.set_gate(Box::new(|_, bytes| bytes.end < 600 << 10));

    let receive = async { [server.receiver.receive().await.unwrap(), server.receiver.receive().await.unwrap()] };
    let frames = vec![frame(1, 3 << 20), frame(2, 500 << 10)];
    let (_, [rejected, admitted]) = tokio::join!(client.sender.send(frames), receive);
    assert_eq!(rejected, Frame::new(1, Message::from(Done {})));
    assert_eq!(admitted.body().len(), 500 << 10);
}

#[test]
fn routing_packets_match_golden_file_and_truncated_ones_do_not_decode() {
    let envelope = Envelope { sender: Side::Serving, link: 0x0102_0304_0506_0708, sequence: 9 };
    let mut all = Vec::new();
    for kind in Kind::ALL {
        let packet = Packet { kind, connection: 10, stream: 11, bytes: 12, body: vec!["body".into()] };
        let encoded = packet.encode(envelope).contiguous();
        assert_eq!(Packet::decode(encoded.clone()), Some((envelope, packet)));
        assert!((0..encoded.len() - 4).all(|len| Packet::decode(encoded.slice(..len)).is_none()));
        all.push(encoded);
    }
    highwater_raft::testing::golden("peers/routing.hex", &all[..10].concat());
    highwater_raft::testing::golden("peers/routing-connections.hex", &all[10..].concat());
}

use super::*;
use crate::{
    BootId, NodeId, Payload,
    env::{Env, TaskSet},
    transport::{Inbox, Lane, Network, Peer, SendError},
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;

/// An inbox that records each message and connection event as a line of text.
#[derive(Default)]
struct RecordingInbox(Mutex<Vec<String>>);

impl RecordingInbox {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Inbox for RecordingInbox {
    fn message(&self, from: NodeId, _: BootId, lane: Lane, message: Payload) {
        let text = String::from_utf8_lossy(&message.contiguous()).into_owned();
        self.0.lock().push(format!("{from} {lane} {text}"));
    }

    fn up(&self, peer: NodeId, boot: BootId, lane: Lane) {
        self.0.lock().push(format!("up {peer} {boot} {lane}"));
    }

    fn down(&self, peer: NodeId, lane: Lane) {
        self.0.lock().push(format!("down {peer} {lane}"));
    }
}

fn peers(nodes: &[u32]) -> Vec<Peer> {
    let peer = |n: &u32| Peer { node: NodeId(*n), address: String::new(), control_address: String::new() };
    nodes.iter().map(peer).collect()
}

fn text_payload(s: &str) -> Payload {
    Bytes::copy_from_slice(s.as_bytes()).into()
}

struct TestNode {
    network: Arc<SimNetwork>,
    inbox: Arc<RecordingInbox>,
}

fn start_node(hub: &Hub, id: u32, boot: u64, others: &[u32]) -> TestNode {
    let env = Env::simulated(u64::from(id), 0, TaskSet::default());
    let network = hub.join(NodeId(id), BootId(boot), &env);
    let inbox = Arc::<RecordingInbox>::default();
    network.set_inbox(inbox.clone());
    network.set_peers(peers(others));
    TestNode { network, inbox }
}

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

#[tokio::test(start_paused = true)]
async fn simulated_network_delivers_messages_of_one_stream_in_order() {
    let hub = Hub::new(7, Timing::default());
    let a = start_node(&hub, 1, 1, &[2]);
    let b = start_node(&hub, 2, 1, &[1]);
    sleep_ms(100).await;
    let ups: Vec<_> = a.inbox.take();
    assert_eq!(ups.len(), 3, "{ups:?}");
    b.inbox.take();

    for n in 0..100 {
        a.network.send(NodeId(2), Lane::Data, 9, text_payload(&n.to_string())).unwrap();
    }
    sleep_ms(100).await;
    let expected: Vec<_> = (0..100).map(|n| format!("1 data {n}")).collect();
    assert_eq!(b.inbox.take(), expected);
}

#[tokio::test(start_paused = true)]
async fn simulated_network_holds_messages_on_blocked_link_until_it_heals_or_times_out() {
    let hub = Hub::new(7, Timing::default());
    let a = start_node(&hub, 1, 1, &[2]);
    let b = start_node(&hub, 2, 1, &[1]);
    sleep_ms(100).await;
    drop((a.inbox.take(), b.inbox.take()));

    hub.block(NodeId(1), NodeId(2));
    a.network.send(NodeId(2), Lane::Data, 1, text_payload("late")).unwrap();
    b.network.send(NodeId(1), Lane::Data, 1, text_payload("through")).unwrap();
    sleep_ms(1000).await;
    assert_eq!((a.inbox.take(), b.inbox.take()), (vec!["2 data through".into()], vec![]));

    hub.heal();
    sleep_ms(100).await;
    assert_eq!(b.inbox.take(), ["1 data late"]);

    hub.block(NodeId(1), NodeId(2));
    a.network.send(NodeId(2), Lane::Data, 1, text_payload("lost")).unwrap();
    sleep_ms(6000).await;
    assert!(a.inbox.take().contains(&"down 2 data".into()));
    assert_eq!(
        a.network.send(NodeId(2), Lane::Data, 1, text_payload("no")),
        Err(SendError::NotConnected { node: NodeId(2) })
    );

    hub.heal();
    sleep_ms(2000).await;
    a.network.send(NodeId(2), Lane::Data, 1, text_payload("again")).unwrap();
    sleep_ms(100).await;

    let events = b.inbox.take();
    assert_eq!(events.last().unwrap(), "1 data again");
    assert!(!events.iter().any(|line| line.contains("lost")), "{events:?}");
    let down = events.iter().position(|line| line == "down 1 data").unwrap();
    let up = events.iter().position(|line| line.starts_with("up 1") && line.ends_with("data")).unwrap();
    assert!(down < up, "{events:?}");
}

#[tokio::test(start_paused = true)]
async fn simulated_network_notifies_peer_promptly_when_disconnected_node_restarts() {
    let hub = Hub::new(7, Timing::default());
    let a = start_node(&hub, 1, 1, &[2]);
    let b = start_node(&hub, 2, 1, &[1]);
    sleep_ms(100).await;
    drop((a.inbox.take(), b.inbox.take()));

    hub.cut(NodeId(1));
    assert!(a.network.send(NodeId(2), Lane::Data, 1, text_payload("after the cut")).is_err());
    sleep_ms(100).await;
    assert_eq!(b.inbox.take(), [""; 0]);

    let restarted = start_node(&hub, 1, 2, &[2]);
    sleep_ms(200).await;
    let events = b.inbox.take();
    assert!(events.contains(&"down 1 data".into()), "{events:?}");
    assert!(events.contains(&"up 1 0000000000000002 data".into()), "{events:?}");

    b.network.send(NodeId(1), Lane::Control, 1, text_payload("hello")).unwrap();
    sleep_ms(100).await;
    assert_eq!(restarted.inbox.take().last().unwrap(), "2 control hello");
}

#[tokio::test(start_paused = true)]
async fn simulated_network_loses_message_sent_on_connection_that_the_peer_has_closed() {
    let hub = Hub::new(7, Timing { apart: Duration::from_secs(60), ..Timing::default() });
    let a = start_node(&hub, 1, 1, &[2]);
    let b = start_node(&hub, 2, 1, &[1]);
    sleep_ms(100).await;
    drop((a.inbox.take(), b.inbox.take()));

    a.network.disconnect(NodeId(2), Lane::Data);
    b.network.send(NodeId(1), Lane::Data, 1, text_payload("a response")).unwrap();
    sleep_ms(1).await;
    assert_eq!(
        (a.inbox.take(), b.inbox.take()),
        (vec!["down 2 data".into(); 2], vec![]),
        "only the end that closed the connection must be notified"
    );

    sleep_ms(1_000).await;
    for events in [a.inbox.take(), b.inbox.take()] {
        let down = events.iter().position(|line| line.starts_with("down")).unwrap();
        let up = events.iter().rposition(|line| line.starts_with("up")).unwrap();
        assert!(down < up && !events.iter().any(|line| line.contains("response")), "{events:?}");
    }

    b.network.send(NodeId(1), Lane::Data, 1, text_payload("again")).unwrap();
    sleep_ms(100).await;
    assert_eq!(a.inbox.take(), ["2 data again"]);
}

#[tokio::test(start_paused = true)]
async fn simulated_network_rejects_message_that_would_exceed_limit_on_bytes_in_flight() {
    let hub = Hub::new(7, Timing { waiting_max: 10, ..Timing::default() });
    let a = start_node(&hub, 1, 1, &[2]);
    let _b = start_node(&hub, 2, 1, &[1]);
    sleep_ms(100).await;
    a.network.send(NodeId(2), Lane::Data, 1, text_payload("123456")).unwrap();
    let rejected = a.network.send(NodeId(2), Lane::Data, 1, text_payload("12345"));
    assert_eq!(rejected, Err(SendError::Full { node: NodeId(2), waiting: 6, limit: 10 }));
    sleep_ms(100).await;
    a.network.send(NodeId(2), Lane::Data, 1, text_payload("12345")).unwrap();
}

async fn run_history(seed: u64) -> (u64, u64) {
    let hub = Hub::new(seed, Timing::default());
    hub.break_one_in(50);
    let nodes = [start_node(&hub, 1, 1, &[2, 3]), start_node(&hub, 2, 1, &[1, 3]), start_node(&hub, 3, 1, &[1, 2])];
    for n in 0..500u64 {
        for (i, node) in nodes.iter().enumerate() {
            let to = NodeId(u32::try_from((i + 1) % 3 + 1).unwrap());
            let _ = node.network.send(to, Lane::Data, n, text_payload(&n.to_string()));
        }
        sleep_ms(1).await;
    }
    (hub.delivered(), hub.fingerprint())
}

#[tokio::test(start_paused = true)]
async fn simulated_network_delivers_messages_identically_given_the_same_seed() {
    let first = run_history(1).await;
    let second = run_history(1).await;
    let other = run_history(2).await;
    assert_eq!(first, second);
    assert_ne!(first.1, other.1);
    assert!(first.0 > 500, "{first:?}");
}

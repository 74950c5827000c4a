use super::*;
use crate::{
    env::TaskSet,
    testing::network::{Hub, SimNetwork, Timing},
    transport::Peer,
};
use tokio::time::Instant;

const ECHO: u8 = 100;
const HOLD: u8 = 101;
const DROP: u8 = 102;
const SECOND: Duration = Duration::from_secs(1);

struct Echo;
impl Service for Echo {
    fn call(&self, _from: NodeId, body: Payload, reply: ReplySender) {
        reply.send(body);
    }
}

/// A service that keeps requests and their `ReplySender`s without responding.
#[derive(Default)]
struct HoldingService(Mutex<Vec<(Payload, ReplySender)>>);
impl Service for HoldingService {
    fn call(&self, _from: NodeId, body: Payload, reply: ReplySender) {
        self.0.lock().push((body, reply));
    }
}

struct DroppingService;
impl Service for DroppingService {
    fn call(&self, _from: NodeId, _body: Payload, _reply: ReplySender) {}
}

struct TestNode {
    network: Arc<SimNetwork>,
    rpc: Arc<Rpc>,
    held: Arc<HoldingService>,
}

fn start_node(hub: &Hub, id: u32, other: u32) -> TestNode {
    let env = Env::simulated(u64::from(id), 0, TaskSet::default());
    let network = hub.join(NodeId(id), BootId(1), &env);
    let rpc = Rpc::new(network.clone(), env);
    let held = Arc::<HoldingService>::default();
    rpc.serve(ECHO, Arc::new(Echo));
    rpc.serve(HOLD, held.clone());
    rpc.serve(DROP, Arc::new(DroppingService));
    network.set_peers(vec![Peer { node: NodeId(other), address: String::new(), control_address: String::new() }]);
    TestNode { network, rpc, held }
}

async fn start_pair(hub: &Hub) -> (TestNode, TestNode) {
    let nodes = (start_node(hub, 1, 2), start_node(hub, 2, 1));
    tokio::time::sleep(Duration::from_millis(100)).await;
    nodes
}

fn call_peer(node: &TestNode, service: u8, body: u8) -> impl Future<Output = Result<Payload, CallError>> + use<> {
    node.rpc.call(NodeId(2), Lane::Data, 1, service, Bytes::copy_from_slice(&[body]).into(), SECOND)
}

#[tokio::test(start_paused = true)]
async fn rpc_calls_never_time_out_when_connections_break_randomly() {
    for seed in 0..20 {
        let hub = Hub::new(seed, Timing { apart: SECOND / 10, ..Timing::default() });
        let (a, _b) = start_pair(&hub).await;
        hub.break_one_in(10);
        for _ in 0..200 {
            let response = call_peer(&a, ECHO, 7).await;
            assert!(!matches!(response, Err(CallError::TimedOut { .. })), "seed {seed}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rpc_call_returns_either_the_response_or_an_error_naming_the_cause() {
    let hub = Hub::new(1, Timing::default());
    let (a, _b) = start_pair(&hub).await;
    assert_eq!(call_peer(&a, ECHO, 7).await.unwrap().contiguous(), [7u8][..]);
    assert_eq!(call_peer(&a, DROP, 7).await, Err(CallError::Dropped { node: NodeId(2) }));
    assert_eq!(call_peer(&a, 99, 7).await, Err(CallError::NotServed { node: NodeId(2), service: 99 }));
    assert_eq!(call_peer(&a, HOLD, 7).await, Err(CallError::TimedOut { node: NodeId(2), after: SECOND }));
    let unknown = a.rpc.call(NodeId(9), Lane::Data, 1, ECHO, Payload::default(), SECOND).await;
    assert_eq!(unknown, Err(CallError::NotSent(SendError::UnknownPeer { node: NodeId(9) })));
    assert_eq!(a.rpc.stats(), Stats::default());
}

#[tokio::test(start_paused = true)]
async fn rpc_requests_are_sent_in_the_order_their_futures_were_created_not_polled() {
    let hub = Hub::new(1, Timing::default());
    let (a, b) = start_pair(&hub).await;

    let calls: Vec<_> = (0..50).map(|n| call_peer(&a, HOLD, n)).collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    let held = std::mem::take(&mut *b.held.0.lock());
    let order: Vec<u8> = held.iter().map(|(body, _)| body.contiguous()[0]).collect();
    assert_eq!(order, (0..50).collect::<Vec<u8>>());

    for (body, reply) in held.into_iter().rev() {
        reply.send(body);
    }
    for (n, call) in calls.into_iter().enumerate().rev() {
        assert_eq!(usize::from(call.await.unwrap().contiguous()[0]), n);
    }
}

#[tokio::test(start_paused = true)]
async fn broken_connection_fails_only_the_rpc_calls_pending_on_that_connection() {
    let hub = Hub::new(1, Timing::default());
    let (a, b) = start_pair(&hub).await;

    let data = call_peer(&a, HOLD, 1);
    let control = a.rpc.call(NodeId(2), Lane::Control, 1, HOLD, Payload::default(), SECOND);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(a.rpc.stats().pending, 2);

    hub.break_connection(NodeId(2), NodeId(1), Lane::Data);
    assert_eq!(data.await, Err(CallError::Down { node: NodeId(2), lane: Lane::Data }));
    b.held.0.lock().drain(..).for_each(|(body, reply)| reply.send(body));
    assert!(control.await.is_ok());

    let cancelled = call_peer(&a, HOLD, 1);
    drop(cancelled);
    assert_eq!(a.rpc.stats().pending, 0);
    a.rpc.fail_pending(NodeId(2));
}

#[tokio::test(start_paused = true)]
async fn rpc_call_fails_after_reconnect_if_its_response_could_not_be_sent() {
    let hub = Hub::new(1, Timing { jitter: Duration::ZERO, ..Timing::default() });
    let (a, _b) = start_pair(&hub).await;

    // Only the return connection breaks: requests still arrive, but their responses cannot be sent.
    hub.break_connection(NodeId(2), NodeId(1), Lane::Data);
    let started = Instant::now();
    assert_eq!(call_peer(&a, ECHO, 1).await, Err(CallError::Down { node: NodeId(2), lane: Lane::Data }));

    let calls: Vec<_> = (0..3).map(|n| call_peer(&a, ECHO, n)).collect();
    for call in calls {
        assert_eq!(call.await, Err(CallError::Dropped { node: NodeId(2) }));
    }
    assert!(started.elapsed() < Duration::from_millis(50), "{:?}", started.elapsed());
    assert!(call_peer(&a, ECHO, 7).await.is_ok());
}

/// A network that rejects the first message and, within that same `send`, reports that the connection is up.
#[derive(Default)]
struct ReconnectingNetwork {
    inbox: std::sync::OnceLock<Arc<dyn Inbox>>,
    is_up: std::sync::atomic::AtomicBool,
    sent: Mutex<Vec<Payload>>,
}

impl Network for ReconnectingNetwork {
    fn send(&self, to: NodeId, lane: Lane, _key: u64, message: Payload) -> Result<(), SendError> {
        if !self.is_up.swap(true, Relaxed) {
            self.inbox.get().unwrap().up(to, BootId(1), lane);
            return Err(SendError::NotConnected { node: to });
        }
        self.sent.lock().push(message);
        Ok(())
    }
    fn set_peers(&self, _peers: Vec<Peer>) {}
    fn set_inbox(&self, inbox: Arc<dyn Inbox>) {
        let _ = self.inbox.set(inbox);
    }
    fn disconnect(&self, _peer: NodeId, _lane: Lane) {}
}

#[test]
fn rpc_server_notifies_caller_when_response_is_lost_during_reconnect() {
    let network = Arc::<ReconnectingNetwork>::default();
    let rpc = Rpc::new(network.clone(), Env::real());
    rpc.serve(ECHO, Arc::new(Echo));

    let call = Header { kind: MessageKind::Call, service: ECHO, id: 5, key: 1 };
    let request = call.prepend_to(&Bytes::from_static(b"body").into());
    network.inbox.get().unwrap().message(NodeId(2), BootId(1), Lane::Data, request);

    let sent = std::mem::take(&mut *network.sent.lock());
    let headers: Vec<_> = sent.iter().map(|message| Header::split(message).unwrap().0).collect();
    assert_eq!(headers, [Header { kind: MessageKind::Dropped, ..call }]);
}

#[tokio::test(start_paused = true)]
async fn rpc_server_counts_and_drops_malformed_frames() {
    let hub = Hub::new(1, Timing::default());
    let (a, b) = start_pair(&hub).await;
    for length in 0..HEADER_BYTES + 4 {
        let bytes = Bytes::from(vec![0xff; length]);
        a.network.send(NodeId(2), Lane::Data, 1, bytes.into()).unwrap();
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(b.rpc.stats().broken, 24);
    assert!(call_peer(&a, ECHO, 1).await.is_ok());
}

#[test]
fn rpc_header_is_decoded_when_split_across_two_buffers_at_any_position() {
    let header = Header { kind: MessageKind::Call, service: 6, id: 0x0102_0304_0506_0708, key: 9 };
    let encoded = header.prepend_to(&Bytes::from_static(b"body").into()).contiguous();
    for cut in 0..=encoded.len() {
        let message = Payload::new([encoded.slice(..cut), encoded.slice(cut..)]);
        let (decoded, body) = Header::split(&message).unwrap();
        assert_eq!((decoded, body.contiguous()), (header, Bytes::from_static(b"body")), "cut at {cut}");
    }
}

#[tokio::test(start_paused = true)]
async fn rpc_requests_arrive_in_order_and_at_most_once_when_connections_break() {
    let hub = Hub::new(5, Timing::default());
    let (a, b) = start_pair(&hub).await;
    hub.break_one_in(30);

    let mut calls = Vec::new();
    for n in 0..250u8 {
        calls.push(call_peer(&a, HOLD, n));
        tokio::time::sleep(Duration::from_millis(1)).await;
        if n % 2 == 0 {
            b.held.0.lock().iter_mut().for_each(|(body, reply)| {
                std::mem::replace(reply, ReplySender::nowhere()).send(body.clone());
            });
        }
    }

    let held = std::mem::take(&mut *b.held.0.lock());
    let received: Vec<u8> = held.iter().map(|(body, _)| body.contiguous()[0]).collect();
    assert!(received.is_sorted_by(|a, b| a < b), "{received:?}");
    drop(held);

    let mut succeeded = 0;
    let mut down = 0;
    for (n, call) in (0..250u8).zip(calls) {
        match call.await {
            Ok(body) => {
                assert_eq!(body.contiguous()[0], n);
                assert!(received.contains(&n));
                succeeded += 1;
            }
            Err(CallError::Down { .. }) => down += 1,
            Err(CallError::NotSent(_)) => assert!(!received.contains(&n)),
            Err(CallError::Dropped { .. }) => {}
            // Only a request that arrived after the held ones were taken gets no response.
            Err(CallError::TimedOut { .. }) => assert!(!received.contains(&n), "{n}"),
            Err(error) => panic!("call {n}: {error}"),
        }
    }

    assert!(succeeded > 50 && down > 3, "{succeeded} calls succeeded, {down} lost their connection");
    assert_eq!(a.rpc.stats().pending, 0);
}

#[test]
fn rpc_header_encodings_match_golden_files() {
    let message = |kind| {
        let header = Header { kind, service: BROKER, id: 0x1234, key: 1_024 };
        header.prepend_to(&Bytes::from_static(b"body").into()).contiguous()
    };
    for kind in
        [MessageKind::Call, MessageKind::OneWay, MessageKind::Response, MessageKind::Dropped, MessageKind::NotServed]
    {
        crate::testing::golden(&format!("peers/rpc-{}.hex", kind as u8), &message(kind));
    }
    let decodes =
        |kind| Header::split(&Bytes::from([&[kind], &message(MessageKind::Call)[1..]].concat()).into()).is_some();
    assert_eq!(
        (0..=u8::MAX).filter(|kind| decodes(*kind)).collect::<Vec<_>>(),
        [1, 2, 3, 4, 5],
        "each kind needs a golden file"
    );
    assert_eq!([APPEND, VOTE, SNAPSHOT, ELECT, HEARTBEAT, BROKER], [1, 2, 3, 4, 5, 6]);
}

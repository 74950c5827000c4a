//! Simulated client connections, which break when the node dies or the client is partitioned from it. A connection
//! carries ordered in-memory streams of frames, at the latency and bandwidth of the client's [`Line`].

use futures_util::future::BoxFuture;
use highwater_client::Dialer;
use highwater_protocol::{
    types::NodeId,
    wire::{
        AdmissionCheck, Connection, Frame, FrameReceiver, FrameSender, FrameStream, MemoryConnection, StreamClosed,
    },
};
use parking_lot::Mutex;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    num::NonZeroU64,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Maximum frames in flight to a client per stream; further ones wait at the node.
const IN_FLIGHT_FRAMES_MAX: usize = 1_024;

/// A function that connects to a simulated node, or fails if the node is down.
pub type Connector = Box<dyn Fn() -> Result<MemoryConnection, StreamClosed>>;

thread_local! {
    /// Connect functions of the simulated nodes on this thread, by node id: dialers must be `Send`, nodes are not.
    static CONNECTORS: RefCell<BTreeMap<u32, Connector>> = const { RefCell::new(BTreeMap::new()) };
}

/// Registers or removes the function that connects to a node.
pub fn set_connector(node: u32, connector: Option<Connector>) {
    CONNECTORS.with_borrow_mut(|connectors| match connector {
        Some(connector) => drop(connectors.insert(node, connector)),
        None => drop(connectors.remove(&node)),
    });
}

/// Latency and bandwidth between a client and the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line {
    /// Latency of each frame, each way, and of a dial.
    pub delay: Duration,
    /// Latency added to `delay`, each way, for individual nodes, by node id.
    pub farther: BTreeMap<u32, Duration>,
    /// Bytes per second each way, shared by all connections; unlimited if absent.
    pub rate: Option<NonZeroU64>,
}

impl Line {
    fn delay_to(&self, node: u32) -> Duration {
        self.delay + self.farther.get(&node).copied().unwrap_or_default()
    }
}

/// A direction of a client's line. Large frames queue behind each other; small ones are transmitted at once.
#[derive(Clone, Default)]
struct Direction {
    rate: Option<NonZeroU64>,
    busy_until: Arc<Mutex<Option<Instant>>>,
}

impl Direction {
    /// Reserves bandwidth for frames sent now, and returns when they are transmitted.
    fn reserve(&self, frames: &[Frame]) -> Instant {
        let now = Instant::now();
        let Some(rate) = self.rate else { return now };
        let bytes: usize = frames
            .iter()
            .map(|frame| FRAME_OVERHEAD_BYTES + frame.body.iter().map(bytes::Bytes::len).sum::<usize>())
            .sum();
        let mut busy_until = self.busy_until.lock();
        let transmit_time = Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        let done_at = busy_until.map_or(now, |until| until.max(now)) + transmit_time;
        *busy_until = Some(done_at);
        if bytes <= SMALL_SEND_BYTES_MAX { now + transmit_time } else { done_at }
    }
}

/// Size in bytes up to which a send does not queue behind others on the line.
const SMALL_SEND_BYTES_MAX: usize = 4 << 10;

/// Bytes of overhead per frame, besides its body.
const FRAME_OVERHEAD_BYTES: usize = 64;

/// A node's id and the connection to it.
type NodeConnection = (u32, Arc<SimConnection>);

/// A simulated client's dialer.
#[derive(Clone, Default)]
pub struct SimDialer {
    connections: Arc<Mutex<Vec<NodeConnection>>>,
    line: Arc<Line>,
    /// The line's two directions: to the nodes, and from them.
    directions: [Direction; 2],
    /// Nodes that are unreachable until [`heal`](Self::heal) is called for them.
    partitioned: Arc<Mutex<BTreeSet<u32>>>,
    /// Time until which no node can be reached.
    isolated_until: Arc<Mutex<Option<Instant>>>,
}

impl SimDialer {
    /// Creates a dialer on which each frame, each way, and each dial takes `delay`.
    pub fn new(delay: Duration) -> Self {
        Self::over(Line { delay, ..Line::default() })
    }

    /// Creates a dialer whose connections have the latency and bandwidth of `line`.
    pub fn over(line: Line) -> Self {
        let direction = || Direction { rate: line.rate, ..Direction::default() };
        Self { directions: [direction(), direction()], line: line.into(), ..Self::default() }
    }

    /// Breaks all connections to a node, and makes no new ones until [`heal`](Self::heal) is called for it.
    pub fn partition(&self, node: u32) {
        self.partitioned.lock().insert(node);
        self.cut(node);
    }

    /// Makes the node reachable again.
    pub fn heal(&self, node: u32) {
        self.partitioned.lock().remove(&node);
    }

    /// Cuts the client off from all nodes for `duration`. Frames in flight to the client are lost.
    pub fn isolate(&self, duration: Duration) {
        *self.isolated_until.lock() = Some(Instant::now() + duration);
        let connections = std::mem::take(&mut *self.connections.lock());
        connections.iter().for_each(|(_, connection)| connection.cut("network unreachable"));
    }

    /// Delays a node's frames on the open connections until `duration` has passed; none is lost.
    pub fn lag(&self, node: u32, duration: Duration) {
        let connections = self.connections.lock();
        for (_, connection) in connections.iter().filter(|(target, _)| *target == node) {
            *connection.delayed_until.lock() = Some(Instant::now() + duration);
        }
    }

    /// Breaks all connections to a node. Frames in flight from the node are lost.
    pub fn cut(&self, node: u32) {
        let mut connections = self.connections.lock();
        connections.retain(|(target, connection)| {
            if *target == node {
                connection.cut("connection reset");
            }
            *target != node
        });
    }
}

impl Dialer for SimDialer {
    fn dial(
        &self,
        node: Option<NodeId>,
        address: &str,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, StreamClosed>> {
        // The nodes of a second cluster have other numbers in their addresses than in their ids.
        let number = address.strip_prefix("node-").and_then(|rest| rest.split(':').next()?.parse().ok());
        let target = number.or(node.map(|node| node.0));
        let this = self.clone();
        Box::pin(async move {
            let target = target.ok_or_else(|| StreamClosed("node not found".into()))?;
            let delay = this.line.delay_to(target);
            tokio::time::sleep(delay).await;

            let isolated_until = *this.isolated_until.lock();
            if isolated_until.is_some_and(|until| Instant::now() < until) {
                return Err(StreamClosed("network unreachable".into()));
            }
            if this.partitioned.lock().contains(&target) {
                // The dial gets no response and times out.
                tokio::time::sleep(DIAL_TIMEOUT).await;
                return Err(StreamClosed("connection timed out".into()));
            }

            let inner = CONNECTORS.with_borrow(|connectors| match connectors.get(&target) {
                Some(connector) => connector(),
                None => Err(StreamClosed(format!("node {target} is down"))),
            })?;
            let connection = Arc::new(SimConnection {
                inner,
                delay,
                directions: this.directions.clone(),
                is_cut: Arc::default(),
                delayed_until: Arc::default(),
            });
            this.connections.lock().push((target, connection.clone()));
            Ok(connection as Arc<dyn Connection>)
        })
    }
}

/// Timeout of an unanswered dial.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

struct SimConnection {
    inner: MemoryConnection,
    delay: Duration,
    directions: [Direction; 2],
    is_cut: Arc<AtomicBool>,
    delayed_until: Arc<Mutex<Option<Instant>>>,
}

impl SimConnection {
    /// Closes the connection and drops the frames in flight to the client.
    fn cut(&self, reason: &str) {
        self.is_cut.store(true, Relaxed);
        self.inner.close(reason);
    }
}

impl Connection for SimConnection {
    fn open(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        Box::pin(async move {
            let FrameStream { sender, receiver } = self.inner.open().await?;
            let [outbound, inbound] = self.directions.clone();
            Ok(FrameStream {
                sender: Box::new(DelayedSender { inner: sender, delay: self.delay, direction: outbound }),
                receiver: Box::new(DelayedReceiver {
                    inner: receiver,
                    delay: self.delay,
                    direction: inbound,
                    is_cut: self.is_cut.clone(),
                    delayed_until: self.delayed_until.clone(),
                    in_flight: VecDeque::new(),
                    closed: None,
                }),
            })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<FrameStream, StreamClosed>> {
        self.inner.accept()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

struct DelayedSender {
    inner: Box<dyn FrameSender>,
    delay: Duration,
    direction: Direction,
}

impl FrameSender for DelayedSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), StreamClosed>> {
        Box::pin(async move {
            tokio::time::sleep_until(self.direction.reserve(&frames) + self.delay).await;
            self.inner.send(frames).await
        })
    }
}

/// A receiver that delivers a frame `delay` after taking it from the node's end of the stream. If the client is
/// waiting, that is `delay` after the node sent the frame. Frames that are sent together arrive together.
struct DelayedReceiver {
    inner: Box<dyn FrameReceiver>,
    delay: Duration,
    direction: Direction,
    is_cut: Arc<AtomicBool>,
    delayed_until: Arc<Mutex<Option<Instant>>>,
    /// Frames in flight, in order, with the arrival times of their first and last bytes.
    in_flight: VecDeque<(Range<Instant>, Frame)>,
    /// The reason why the stream closed, reported after the frames in flight.
    closed: Option<StreamClosed>,
}

impl DelayedReceiver {
    async fn next(&mut self) -> Result<Frame, StreamClosed> {
        loop {
            if self.is_cut.load(Relaxed) {
                self.in_flight.clear();
            }
            let arrives_at = self.in_flight.front().map(|(arrival, _)| arrival.end);
            if let (None, Some(closed)) = (arrives_at, &self.closed) {
                return Err(closed.clone());
            }

            let has_capacity = self.closed.is_none() && self.in_flight.len() < IN_FLIGHT_FRAMES_MAX;
            // Cancel-safe: a frame taken from the inner stream stays in `in_flight` until it is returned.
            tokio::select! {
                biased;
                received = self.inner.receive(), if has_capacity => match received {
                    Ok(frame) => {
                        let first_byte_at = Instant::now() + self.delay;
                        let last_byte_at = self.direction.reserve(std::slice::from_ref(&frame)) + self.delay;
                        let delayed_until = self.delayed_until.lock().unwrap_or(first_byte_at);
                        self.in_flight.push_back((first_byte_at.max(delayed_until)..last_byte_at.max(delayed_until), frame));
                    }
                    Err(closed) => self.closed = Some(closed),
                },
                () = tokio::time::sleep_until(arrives_at.unwrap_or_else(Instant::now)), if arrives_at.is_some() => {
                    if let Some((_, frame)) = self.in_flight.pop_front() {
                        return Ok(frame);
                    }
                }
            }
        }
    }
}

impl FrameReceiver for DelayedReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, StreamClosed>> {
        Box::pin(self.next())
    }

    /// Whether the next frame has begun to arrive. Frames share the line, so a frame can begin before another has fully
    /// arrived.
    fn is_arriving(&self) -> bool {
        self.in_flight.front().is_some_and(|(arrival, _)| arrival.start <= Instant::now())
    }

    /// Sets the gate (the admission check of incoming frames) on the inner stream; it does not apply to frames already
    /// in flight.
    fn set_gate(&mut self, gate: AdmissionCheck) {
        self.inner.set_gate(gate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::{api::Done, wire::memory_connection};
    use tokio::time::timeout;

    const DELAY: Duration = Duration::from_millis(10);
    const SHORT_WAIT: Duration = Duration::from_millis(3);

    fn frame(n: u32) -> Frame {
        Frame::new(n, Done {})
    }

    /// Opens a stream, and returns the client's connection, the node's connection, the client's end and the node's end.
    async fn open_stream() -> (SimConnection, MemoryConnection, FrameStream, FrameStream) {
        let (inner, node) = memory_connection();
        let client = SimConnection {
            inner,
            delay: DELAY,
            directions: Default::default(),
            is_cut: Arc::default(),
            delayed_until: Arc::default(),
        };
        let stream = client.open().await.unwrap();
        let node_stream = node.accept().await.unwrap();
        (client, node, stream, node_stream)
    }

    fn took_one_delay(started: Instant) -> bool {
        (DELAY..2 * DELAY).contains(&started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn simulated_network_delivers_every_frame_of_a_burst_after_one_latency_period() {
        let (_client, _node, mut stream, mut node_stream) = open_stream().await;
        let started = Instant::now();
        stream.sender.send(vec![frame(1)]).await.unwrap();
        assert_eq!(node_stream.receiver.receive().await.unwrap(), frame(1));
        assert!(took_one_delay(started), "to the node: {:?}", started.elapsed());

        let started = Instant::now();
        node_stream.sender.send((0..40).map(frame).collect()).await.unwrap();
        for n in 0..40 {
            assert_eq!(stream.receiver.receive().await.unwrap(), frame(n));
            assert!(took_one_delay(started), "frame {n} to the client: {:?}", started.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn simulated_network_neither_loses_nor_delays_frames_when_a_receive_is_cancelled() {
        let (_client, _node, mut stream, mut node_stream) = open_stream().await;
        let started = Instant::now();
        node_stream.sender.send(vec![frame(1)]).await.unwrap();
        for _ in 0..3 {
            timeout(SHORT_WAIT, stream.receiver.receive()).await.expect_err("the frame should still be in flight");
        }

        let second = Instant::now();
        node_stream.sender.send(vec![frame(2)]).await.unwrap();
        drop(node_stream);

        assert_eq!(stream.receiver.receive().await.unwrap(), frame(1));
        assert!(took_one_delay(started), "{:?}", started.elapsed());
        assert_eq!(stream.receiver.receive().await.unwrap(), frame(2));
        assert!(took_one_delay(second), "{:?}", second.elapsed());
        stream.receiver.receive().await.expect_err("the stream should close after the last frame");
    }

    #[tokio::test(start_paused = true)]
    async fn streams_of_one_simulated_connection_share_its_bandwidth() {
        let (inner, node) = memory_connection();
        let directions = [(); 2].map(|()| Direction { rate: NonZeroU64::new(1_000_000), ..Direction::default() });
        let client =
            SimConnection { inner, delay: DELAY, directions, is_cut: Arc::default(), delayed_until: Arc::default() };
        let mut one = client.open().await.unwrap();
        let mut other = client.open().await.unwrap();
        let mut node_one = node.accept().await.unwrap();
        let mut node_other = node.accept().await.unwrap();

        let started = Instant::now();
        let large = || vec![frame(1).with_body(vec![vec![0; 500_000].into()])];
        node_one.sender.send(large()).await.unwrap();
        node_other.sender.send(large()).await.unwrap();
        let (a, b) = tokio::join!(one.receiver.receive(), other.receiver.receive());

        assert!(a.is_ok() && b.is_ok());
        assert!(
            (Duration::from_secs(1)..Duration::from_millis(1_020)).contains(&started.elapsed()),
            "{:?}",
            started.elapsed()
        );
    }

    /// A large frame must count as arriving, or a client that waits for it gives up, asks again, and never gets it.
    #[tokio::test(start_paused = true)]
    async fn simulated_receiver_reports_a_frame_as_arriving_once_its_first_byte_has_arrived() {
        let (inner, node) = memory_connection();
        let directions = [(); 2].map(|()| Direction { rate: NonZeroU64::new(1_000), ..Direction::default() });
        let client =
            SimConnection { inner, delay: DELAY, directions, is_cut: Arc::default(), delayed_until: Arc::default() };
        let mut stream = client.open().await.unwrap();
        let mut node_stream = node.accept().await.unwrap();

        timeout(SHORT_WAIT, stream.receiver.receive()).await.expect_err("nothing was sent");
        assert!(!stream.receiver.is_arriving());

        node_stream.sender.send(vec![frame(1).with_body(vec![vec![0; 5_000].into()])]).await.unwrap();
        timeout(SHORT_WAIT, stream.receiver.receive()).await.expect_err("the frame should still be in flight");
        assert!(!stream.receiver.is_arriving(), "the first byte should not have arrived yet");
        timeout(DELAY, stream.receiver.receive()).await.expect_err("the frame should take 5 s to arrive");
        assert!(stream.receiver.is_arriving());
        assert!(stream.receiver.receive().await.is_ok());
        assert!(!stream.receiver.is_arriving());
    }

    /// Small frames must not queue behind large ones, or a consumer that fetches a backlog would miss heartbeats and
    /// lose its group session.
    #[tokio::test(start_paused = true)]
    async fn simulated_network_does_not_make_a_small_frame_wait_behind_a_large_one() {
        let direction = Direction { rate: NonZeroU64::new(1_000), ..Direction::default() };
        let large = frame(1).with_body(vec![vec![0; 100_000].into()]);
        let started = Instant::now();
        assert!(direction.reserve(std::slice::from_ref(&large)) - started >= Duration::from_secs(100));
        assert!(direction.reserve(&[frame(2)]) - started < Duration::from_secs(1));
        assert!(direction.reserve(&[large]) - started >= Duration::from_secs(200));
    }

    #[tokio::test(start_paused = true)]
    async fn cutting_a_simulated_connection_drops_the_frames_in_flight() {
        let (client, _node, mut stream, mut node_stream) = open_stream().await;
        node_stream.sender.send(vec![frame(1)]).await.unwrap();
        timeout(SHORT_WAIT, stream.receiver.receive()).await.expect_err("the frame should still be in flight");
        client.cut("network unreachable");
        assert_eq!(stream.receiver.receive().await.unwrap_err().0, "network unreachable");
    }
}

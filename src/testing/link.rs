//! Simulated client connections, which break when the node dies or the client is partitioned from it. A connection
//! carries ordered in-memory streams of frames, at the latency and bandwidth of the client's [`Line`].

use crate::{
    client::Dialer,
    types::NodeId,
    wire::{Connection, Frame, Gate, Link, LinkClosed, LinkReceiver, LinkSender, MemoryConnection},
};
use futures_util::future::BoxFuture;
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
const UNDER_WAY_MAX: usize = 1_024;

/// A function that connects to a simulated node, or fails if the node is down.
pub type Door = Box<dyn Fn() -> Result<MemoryConnection, LinkClosed>>;

thread_local! {
    /// Connect functions of the simulated nodes on this thread, by node id: dialers must be `Send`, nodes are not.
    static DOORS: RefCell<BTreeMap<u32, Door>> = const { RefCell::new(BTreeMap::new()) };
}

/// Registers or removes the function that connects to a node.
pub fn set_door(node: u32, door: Option<Door>) {
    DOORS.with_borrow_mut(|doors| match door {
        Some(door) => drop(doors.insert(node, door)),
        None => drop(doors.remove(&node)),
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
    free_at: Arc<Mutex<Option<Instant>>>,
}

impl Direction {
    /// Reserves bandwidth for frames sent now, and returns when they are transmitted.
    fn pass(&self, frames: &[Frame]) -> Instant {
        let now = Instant::now();
        let Some(rate) = self.rate else { return now };
        let bytes: usize =
            frames.iter().map(|frame| HEAD + frame.body.iter().map(bytes::Bytes::len).sum::<usize>()).sum();
        let mut free_at = self.free_at.lock();
        let time = Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        let at = free_at.map_or(now, |free| free.max(now)) + time;
        *free_at = Some(at);
        if bytes <= SMALL { now + time } else { at }
    }
}

/// Size in bytes up to which a send does not queue behind others on the line.
const SMALL: usize = 4 << 10;

/// Bytes of overhead per frame, besides its body.
const HEAD: usize = 64;

/// A node's id and the connection to it.
type Dialled = (u32, Arc<SimConnection>);

/// A simulated client's dialer.
#[derive(Clone, Default)]
pub struct SimDialer {
    open: Arc<Mutex<Vec<Dialled>>>,
    line: Arc<Line>,
    /// The line's two directions: to the nodes, and from them.
    directions: [Direction; 2],
    /// Nodes that are unreachable until [`heal`](Self::heal) is called for them.
    parted: Arc<Mutex<BTreeSet<u32>>>,
    /// Time until which no node can be reached.
    deaf_until: Arc<Mutex<Option<Instant>>>,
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
    pub fn part(&self, node: u32) {
        self.parted.lock().insert(node);
        self.cut(node);
    }

    /// Makes the node reachable again.
    pub fn join(&self, node: u32) {
        self.parted.lock().remove(&node);
    }

    /// Cuts the client off from all nodes for `duration`. Frames in flight to the client are lost.
    pub fn deafen(&self, time: Duration) {
        *self.deaf_until.lock() = Some(Instant::now() + time);
        let open = std::mem::take(&mut *self.open.lock());
        open.iter().for_each(|(_, connection)| connection.cut("network unreachable"));
    }

    /// Delays a node's frames on the open connections until `duration` has passed; none is lost.
    pub fn lag(&self, node: u32, time: Duration) {
        let open = self.open.lock();
        for (_, connection) in open.iter().filter(|(to, _)| *to == node) {
            *connection.lags_until.lock() = Some(Instant::now() + time);
        }
    }

    /// Breaks all connections to a node. Frames in flight from the node are lost.
    pub fn cut(&self, node: u32) {
        let mut open = self.open.lock();
        open.retain(|(to, connection)| {
            if *to == node {
                connection.cut("connection reset");
            }
            *to != node
        });
    }
}

impl Dialer for SimDialer {
    fn dial(&self, node: Option<NodeId>, address: &str) -> BoxFuture<'static, Result<Arc<dyn Connection>, LinkClosed>> {
        let to = node.map(|node| node.0).or_else(|| address.strip_prefix("node-").and_then(|n| n.parse().ok()));
        let this = self.clone();
        Box::pin(async move {
            let to = to.ok_or_else(|| LinkClosed("node not found".into()))?;
            let delay = this.line.delay_to(to);
            tokio::time::sleep(delay).await;

            let deaf_until = *this.deaf_until.lock();
            if deaf_until.is_some_and(|until| Instant::now() < until) {
                return Err(LinkClosed("network unreachable".into()));
            }
            if this.parted.lock().contains(&to) {
                // The dial gets no response and times out.
                tokio::time::sleep(SILENCE).await;
                return Err(LinkClosed("connection timed out".into()));
            }

            let inner = DOORS.with_borrow(|doors| match doors.get(&to) {
                Some(door) => door(),
                None => Err(LinkClosed(format!("node {to} is down"))),
            })?;
            let connection = Arc::new(SimConnection {
                inner,
                delay,
                directions: this.directions.clone(),
                cut: Arc::default(),
                lags_until: Arc::default(),
            });
            this.open.lock().push((to, connection.clone()));
            Ok(connection as Arc<dyn Connection>)
        })
    }
}

/// Timeout of an unanswered dial.
const SILENCE: Duration = Duration::from_secs(10);

struct SimConnection {
    inner: MemoryConnection,
    delay: Duration,
    directions: [Direction; 2],
    cut: Arc<AtomicBool>,
    lags_until: Arc<Mutex<Option<Instant>>>,
}

impl SimConnection {
    /// Closes the connection and drops the frames in flight to the client.
    fn cut(&self, why: &str) {
        self.cut.store(true, Relaxed);
        self.inner.close(why);
    }
}

impl Connection for SimConnection {
    fn open(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        Box::pin(async move {
            let Link { sender, receiver } = self.inner.open().await?;
            let [outbound, inbound] = self.directions.clone();
            Ok(Link {
                sender: Box::new(LateSender { inner: sender, delay: self.delay, direction: outbound }),
                receiver: Box::new(LateReceiver {
                    inner: receiver,
                    delay: self.delay,
                    direction: inbound,
                    cut: self.cut.clone(),
                    lags_until: self.lags_until.clone(),
                    under_way: VecDeque::new(),
                    ended: None,
                }),
            })
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<Link, LinkClosed>> {
        self.inner.accept()
    }

    fn close(&self, reason: &str) {
        self.inner.close(reason);
    }
}

struct LateSender {
    inner: Box<dyn LinkSender>,
    delay: Duration,
    direction: Direction,
}

impl LinkSender for LateSender {
    fn send(&mut self, frames: Vec<Frame>) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move {
            tokio::time::sleep_until(self.direction.pass(&frames) + self.delay).await;
            self.inner.send(frames).await
        })
    }
}

/// A receiver that delivers a frame `delay` after taking it from the node's end of the stream. If the client is
/// waiting, that is `delay` after the node sent the frame. Frames that are sent together arrive together.
struct LateReceiver {
    inner: Box<dyn LinkReceiver>,
    delay: Duration,
    direction: Direction,
    cut: Arc<AtomicBool>,
    lags_until: Arc<Mutex<Option<Instant>>>,
    /// Frames in flight, in order, with the arrival times of their first and last bytes.
    under_way: VecDeque<(Range<Instant>, Frame)>,
    /// The reason why the stream closed, reported after the frames in flight.
    ended: Option<LinkClosed>,
}

impl LateReceiver {
    async fn next(&mut self) -> Result<Frame, LinkClosed> {
        loop {
            if self.cut.load(Relaxed) {
                self.under_way.clear();
            }
            let arrives = self.under_way.front().map(|(comes, _)| comes.end);
            if let (None, Some(ended)) = (arrives, &self.ended) {
                return Err(ended.clone());
            }

            let takes_more = self.ended.is_none() && self.under_way.len() < UNDER_WAY_MAX;
            // Cancel-safe: a frame taken from the inner stream stays in `in_flight` until it is returned.
            tokio::select! {
                biased;
                taken = self.inner.receive(), if takes_more => match taken {
                    Ok(frame) => {
                        let begins = Instant::now() + self.delay;
                        let ends = self.direction.pass(std::slice::from_ref(&frame)) + self.delay;
                        let lags_until = self.lags_until.lock().unwrap_or(begins);
                        self.under_way.push_back((begins.max(lags_until)..ends.max(lags_until), frame));
                    }
                    Err(ended) => self.ended = Some(ended),
                },
                () = tokio::time::sleep_until(arrives.unwrap_or_else(Instant::now)), if arrives.is_some() => {
                    if let Some((_, frame)) = self.under_way.pop_front() {
                        return Ok(frame);
                    }
                }
            }
        }
    }
}

impl LinkReceiver for LateReceiver {
    fn receive(&mut self) -> BoxFuture<'_, Result<Frame, LinkClosed>> {
        Box::pin(self.next())
    }

    /// Whether the next frame has begun to arrive. Frames share the line, so a frame can begin before another has fully
    /// arrived.
    fn is_arriving(&self) -> bool {
        self.under_way.front().is_some_and(|(comes, _)| comes.start <= Instant::now())
    }

    /// Sets the gate (the admission check of incoming frames) on the inner stream; it does not apply to frames already
    /// in flight.
    fn set_gate(&mut self, gate: Gate) {
        self.inner.set_gate(gate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{api::Done, wire::memory_connection};
    use tokio::time::timeout;

    const DELAY: Duration = Duration::from_millis(10);
    const SHORT: Duration = Duration::from_millis(3);

    fn frame(n: u32) -> Frame {
        Frame::new(n, Done {})
    }

    /// Opens a stream, and returns the client's connection, the node's connection, the client's end and the node's end.
    async fn linked() -> (SimConnection, MemoryConnection, Link, Link) {
        let (inner, node) = memory_connection();
        let client = SimConnection {
            inner,
            delay: DELAY,
            directions: Default::default(),
            cut: Arc::default(),
            lags_until: Arc::default(),
        };
        let link = client.open().await.unwrap();
        let at_node = node.accept().await.unwrap();
        (client, node, link, at_node)
    }

    fn took_one_delay(begun: Instant) -> bool {
        (DELAY..2 * DELAY).contains(&begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn frames_take_their_time_each_way_and_do_not_wait_for_each_other() {
        let (_client, _node, mut link, mut at_node) = linked().await;
        let begun = Instant::now();
        link.sender.send(vec![frame(1)]).await.unwrap();
        assert_eq!(at_node.receiver.receive().await.unwrap(), frame(1));
        assert!(took_one_delay(begun), "to the node: {:?}", begun.elapsed());

        let begun = Instant::now();
        at_node.sender.send((0..40).map(frame).collect()).await.unwrap();
        for n in 0..40 {
            assert_eq!(link.receiver.receive().await.unwrap(), frame(n));
            assert!(took_one_delay(begun), "frame {n} to the client: {:?}", begun.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_receive_that_is_dropped_loses_nothing_and_delays_nothing() {
        let (_client, _node, mut link, mut at_node) = linked().await;
        let begun = Instant::now();
        at_node.sender.send(vec![frame(1)]).await.unwrap();
        for _ in 0..3 {
            timeout(SHORT, link.receiver.receive()).await.expect_err("the frame should still be in flight");
        }

        let second = Instant::now();
        at_node.sender.send(vec![frame(2)]).await.unwrap();
        drop(at_node);

        assert_eq!(link.receiver.receive().await.unwrap(), frame(1));
        assert!(took_one_delay(begun), "{:?}", begun.elapsed());
        assert_eq!(link.receiver.receive().await.unwrap(), frame(2));
        assert!(took_one_delay(second), "{:?}", second.elapsed());
        link.receiver.receive().await.expect_err("the stream should close after the last frame");
    }

    #[tokio::test(start_paused = true)]
    async fn a_line_has_a_rate_that_all_links_share() {
        let (inner, node) = memory_connection();
        let directions = [(); 2].map(|()| Direction { rate: NonZeroU64::new(1_000_000), ..Direction::default() });
        let client = SimConnection { inner, delay: DELAY, directions, cut: Arc::default(), lags_until: Arc::default() };
        let mut one = client.open().await.unwrap();
        let mut other = client.open().await.unwrap();
        let mut node_one = node.accept().await.unwrap();
        let mut node_other = node.accept().await.unwrap();

        let begun = Instant::now();
        let large = || vec![frame(1).with_body(vec![vec![0; 500_000].into()])];
        node_one.sender.send(large()).await.unwrap();
        node_other.sender.send(large()).await.unwrap();
        let (a, b) = tokio::join!(one.receiver.receive(), other.receiver.receive());

        assert!(a.is_ok() && b.is_ok());
        assert!(
            (Duration::from_secs(1)..Duration::from_millis(1_020)).contains(&begun.elapsed()),
            "{:?}",
            begun.elapsed()
        );
    }

    /// A large frame must count as arriving, or a client that waits for it gives up, asks again, and never gets it.
    #[tokio::test(start_paused = true)]
    async fn a_frame_that_a_slow_line_brings_is_arriving_from_its_first_bytes_on() {
        let (inner, node) = memory_connection();
        let directions = [(); 2].map(|()| Direction { rate: NonZeroU64::new(1_000), ..Direction::default() });
        let client = SimConnection { inner, delay: DELAY, directions, cut: Arc::default(), lags_until: Arc::default() };
        let mut link = client.open().await.unwrap();
        let mut at_node = node.accept().await.unwrap();

        timeout(SHORT, link.receiver.receive()).await.expect_err("nothing was sent");
        assert!(!link.receiver.is_arriving());

        at_node.sender.send(vec![frame(1).with_body(vec![vec![0; 5_000].into()])]).await.unwrap();
        timeout(SHORT, link.receiver.receive()).await.expect_err("the frame should still be in flight");
        assert!(!link.receiver.is_arriving(), "the first byte should not have arrived yet");
        timeout(DELAY, link.receiver.receive()).await.expect_err("the frame should take 5 s to arrive");
        assert!(link.receiver.is_arriving());
        assert!(link.receiver.receive().await.is_ok());
        assert!(!link.receiver.is_arriving());
    }

    /// Small frames must not queue behind large ones, or a consumer that fetches a backlog would miss heartbeats and
    /// lose its group session.
    #[tokio::test(start_paused = true)]
    async fn a_small_frame_does_not_wait_for_the_large_one_of_another_link() {
        let direction = Direction { rate: NonZeroU64::new(1_000), ..Direction::default() };
        let large = frame(1).with_body(vec![vec![0; 100_000].into()]);
        let begun = Instant::now();
        assert!(direction.pass(std::slice::from_ref(&large)) - begun >= Duration::from_secs(100));
        assert!(direction.pass(&[frame(2)]) - begun < Duration::from_secs(1));
        assert!(direction.pass(&[large]) - begun >= Duration::from_secs(200));
    }

    #[tokio::test(start_paused = true)]
    async fn a_cut_takes_what_is_under_way() {
        let (client, _node, mut link, mut at_node) = linked().await;
        at_node.sender.send(vec![frame(1)]).await.unwrap();
        timeout(SHORT, link.receiver.receive()).await.expect_err("the frame should still be in flight");
        client.cut("network unreachable");
        assert_eq!(link.receiver.receive().await.unwrap_err().0, "network unreachable");
    }
}

//! One end of a link, which carries all connections that one node routes to another.
//!
//! **Invariants**
//! - At most [`LINK_WINDOW_BYTES`] of a link's packets are in the network. The peer returns this window as packets
//!   arrive, whether or not their streams are read, so a slow reader holds up only its own stream.
//! - The requests of a connection that the serving node has not read share [`CONNECTION_WINDOW_BYTES`]. Each piece
//!   returns its part of that window once: when it is read, discarded, or not sent after all.
//! - A packet that waits for the window leaves without its sender being polled, so a stalled runtime holds up nobody.
//! - Packets are numbered. A link ends with its first lost packet, and never resumes.
//! - Nothing that locks the link when it is dropped is created or dropped under the lock.

use super::packet::{Envelope, Kind, Packet, Side};
use bytes::Bytes;
use highwater_protocol::{types::NodeId, wire::StreamClosed};
use highwater_raft::transport::{
    Lane, SendError,
    rpc::{ROUTING, Rpc},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// Maximum bytes that one direction of a link has in the network: half of what one Raft group may have in flight to a
/// follower, and a thirty-second of the lane's send queue.
pub(super) const LINK_WINDOW_BYTES: u32 = 2 << 20;
/// Maximum bytes that one direction of a stream has sent and its receiver has not read.
pub(super) const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Maximum bytes of requests that all streams of a connection have sent and the serving node has not read, unless that
/// node has widened the window.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The share of a window, as a divisor, that is returned in one packet.
pub(super) const WINDOW_RETURN_DIVISOR: u32 = 4;
/// The key that selects the lane's stream for all links. Raft groups use their id as key, and none has this id.
pub(super) const STREAM_KEY: u64 = u64::MAX - 1;

pub(super) struct Link {
    pub(super) id: u64,
    pub(super) peer: NodeId,
    pub(super) side: Side,
    rpc: Arc<Rpc>,
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    failure: Option<String>,
    /// Sequence number of the last packet sent. `Start` has the number 0.
    last_sent: u32,
    last_received: u32,
    /// Bytes of the window that the peer has not returned yet.
    in_flight: u32,
    /// Bytes of the peer's window that this end has not returned yet.
    unacknowledged: u32,
    /// Packets that wait for the window or for the network. A stream has at most one piece here.
    queue: VecDeque<QueuedPacket>,
    connections: BTreeMap<u64, ConnectionState>,
    last_id: u64,
}

struct QueuedPacket {
    packet: Packet,
    /// Signal for the sender that waits until the packet has left.
    sent: Option<oneshot::Sender<()>>,
}

struct ConnectionState {
    shared: Arc<ConnectionShared>,
    refreshed: watch::Sender<Bytes>,
    streams: BTreeMap<u64, StreamState>,
    /// Streams that the peer opened.
    opened: mpsc::UnboundedSender<StreamEnds>,
}

struct StreamState {
    /// Absent once the peer has finished the stream.
    pieces: Option<mpsc::UnboundedSender<Bytes>>,
    window: Arc<Semaphore>,
}

/// The state of a connection that its streams use without the link's lock.
pub(super) struct ConnectionShared {
    /// The reason why the connection was closed; empty while it is open.
    pub(super) close_reason: OnceLock<String>,
    /// At the entry node, the bytes of requests that may be sent.
    pub(super) window: Semaphore,
    /// At the serving node, the bytes of that window that were read and not yet returned.
    unreturned: AtomicU32,
}

impl ConnectionShared {
    /// Counts a piece that the serving node no longer buffers. Returns the packet that returns the window, if it is due.
    pub(super) fn release(&self, connection: u64, cost: u32) -> Option<Packet> {
        let unreturned = self.unreturned.fetch_add(cost, Relaxed).saturating_add(cost);
        (unreturned >= CONNECTION_WINDOW_BYTES / WINDOW_RETURN_DIVISOR).then(|| Packet {
            connection,
            bytes: self.unreturned.swap(0, Relaxed),
            ..Packet::new(Kind::ConnectionCredit)
        })
    }
}

/// What the user of a connection holds of it.
pub(super) struct ConnectionEnds {
    pub(super) id: u64,
    pub(super) shared: Arc<ConnectionShared>,
    /// The encoded caller of the last `Refresh`.
    pub(super) refreshed: watch::Receiver<Bytes>,
    pub(super) opened: mpsc::UnboundedReceiver<StreamEnds>,
}

/// What the user of a stream holds of it.
pub(super) struct StreamEnds {
    pub(super) id: u64,
    /// Received pieces, which the peer's window bounds in bytes.
    pub(super) pieces: mpsc::UnboundedReceiver<Bytes>,
    /// Bytes that may be sent. It is closed when the peer reads no more.
    pub(super) window: Arc<Semaphore>,
}

impl Link {
    pub(super) fn new(id: u64, peer: NodeId, side: Side, rpc: Arc<Rpc>) -> Arc<Self> {
        Arc::new(Self { id, peer, side, rpc, state: Mutex::default() })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Opens a connection for an encoded caller.
    pub(super) fn connect(&self, caller: Bytes) -> Result<ConnectionEnds, StreamClosed> {
        let mut state = self.state.lock();
        state.check_not_failed()?;
        let id = state.next_id();
        let ends = state.add_connection(id);
        self.enqueue(&mut state, Packet { connection: id, body: vec![caller], ..Packet::new(Kind::Connect) });
        Ok(ends)
    }

    /// Closes a connection at both ends, unless it is closed.
    pub(super) fn close_connection(&self, connection: u64, reason: &str) {
        let mut state = self.state.lock();
        if let Some(closed) = state.connections.remove(&connection) {
            closed.close(reason);
            self.enqueue(&mut state, Packet { connection, ..Packet::with_reason(Kind::Close, reason) });
        }
    }

    /// Adds a stream, of which the peer learns with its first piece; `None` if the connection is closed.
    pub(super) fn add_stream(&self, connection: u64) -> Option<StreamEnds> {
        let mut state = self.state.lock();
        let id = state.next_id();
        Some(state.connections.get_mut(&connection)?.add_stream(id))
    }

    pub(super) fn remove_stream(&self, connection: u64, stream: u64) {
        if let Some(connection) = self.state.lock().connections.get_mut(&connection) {
            connection.streams.remove(&stream);
        }
    }

    /// Sends a packet of a connection, unless that is closed.
    pub(super) fn send(&self, packet: Packet) {
        let mut state = self.state.lock();
        if state.connections.contains_key(&packet.connection) {
            self.enqueue(&mut state, packet);
        }
    }

    /// Sends a piece of a frame, and waits until it has left; returns `false` if it never will. A piece whose future is
    /// dropped may not be sent.
    pub(super) async fn send_piece(&self, packet: Packet) -> bool {
        let has_left = {
            let mut state = self.state.lock();
            if !state.connections.contains_key(&packet.connection) {
                return false;
            }
            self.enqueue(&mut state, packet);
            let Some(queued) = state.queue.back_mut() else { return state.failure.is_none() };
            let (sent, has_left) = oneshot::channel();
            queued.sent = Some(sent);
            has_left
        };
        has_left.await.is_ok()
    }

    /// Sends a keep-alive, which a peer that has lost the link answers with a reset, and retries queued packets.
    pub(super) fn keep_alive(&self) {
        self.acknowledge(&mut self.state.lock());
    }

    /// Ends the link and all its connections, and tells the peer if it can be reached.
    pub(super) fn reset(&self, reason: &str) {
        if self.state.lock().fail(reason) {
            send_reset(&self.rpc, self.peer, self.side, self.id, reason);
        }
    }

    /// Ends the link without telling the peer.
    pub(super) fn fail(&self, reason: &str) {
        self.state.lock().fail(reason);
    }

    /// Handles a packet from the peer. For a new connection, returns its ends and its encoded caller.
    pub(super) fn receive(&self, sequence: u32, mut packet: Packet) -> Option<(ConnectionEnds, Bytes)> {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return None;
        }
        if sequence != state.last_received.wrapping_add(1) {
            drop(state);
            self.reset("a routed message between two nodes was lost");
            return None;
        }
        state.last_received = sequence;
        state.unacknowledged = state.unacknowledged.saturating_add(packet.link_cost());

        let mut connected = None;
        match packet.kind {
            Kind::Ack => {
                state.in_flight = state.in_flight.saturating_sub(packet.bytes);
                self.flush(&mut state);
            }
            Kind::Connect if self.side == Side::Serving => {
                connected = Some((state.add_connection(packet.connection), packet.body.pop().unwrap_or_default()));
            }
            Kind::Close => {
                if let Some(closed) = state.connections.remove(&packet.connection) {
                    closed.close(&packet.reason());
                }
            }
            // This end may have closed the connection while the packet was on its way.
            _ => {
                let connection = state.connections.get_mut(&packet.connection);
                if let Some(credit) = connection.and_then(|connection| connection.receive(packet, self.side)) {
                    self.enqueue(&mut state, credit);
                }
            }
        }

        if state.unacknowledged >= LINK_WINDOW_BYTES / WINDOW_RETURN_DIVISOR {
            self.acknowledge(&mut state);
        }
        connected
    }

    fn acknowledge(&self, state: &mut LinkState) {
        let bytes = std::mem::take(&mut state.unacknowledged);
        self.enqueue(state, Packet { bytes, ..Packet::new(Kind::Ack) });
    }

    /// Queues a packet and sends what can be sent. Packets that need no window overtake the others.
    fn enqueue(&self, state: &mut LinkState, packet: Packet) {
        if state.failure.is_some() {
            return;
        }
        match packet.link_cost() {
            0 => state.queue.push_front(QueuedPacket { packet, sent: None }),
            _ => state.queue.push_back(QueuedPacket { packet, sent: None }),
        }
        self.flush(state);
    }

    fn flush(&self, state: &mut LinkState) {
        while let Some(queued) = state.queue.front() {
            if queued.sent.as_ref().is_some_and(oneshot::Sender::is_closed) {
                if let Some(connection) = state.connections.get(&queued.packet.connection)
                    && self.side == Side::Entry
                {
                    connection.shared.window.add_permits(queued.packet.link_cost() as usize);
                }
                state.queue.pop_front();
                continue;
            }
            let in_flight = state.in_flight.saturating_add(queued.packet.link_cost());
            if in_flight > LINK_WINDOW_BYTES && state.in_flight > 0 {
                return;
            }

            let sequence = state.last_sent.wrapping_add(1);
            let message = queued.packet.encode(Envelope { sender: self.side, link: self.id, sequence });
            match self.rpc.send_one_way(self.peer.into(), Lane::Data, STREAM_KEY, ROUTING, message) {
                Ok(()) => {}
                // Raft's messages fill the send queue. The next packet or keep-alive tries again.
                Err(SendError::Full { .. }) => return,
                Err(error) => {
                    state.fail(&error.to_string());
                    return;
                }
            }

            (state.last_sent, state.in_flight) = (sequence, in_flight);
            if let Some(sent) = state.queue.pop_front().and_then(|queued| queued.sent) {
                let _ = sent.send(());
            }
        }
    }

    /// Returns the numbers of open connections and streams.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn open_counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.connections.len(), state.connections.values().map(|connection| connection.streams.len()).sum())
    }
}

/// Tells a peer that a link has ended. If this packet is lost, the peer's next keep-alive causes another.
pub(super) fn send_reset(rpc: &Rpc, peer: NodeId, sender: Side, link: u64, reason: &str) {
    let message = Packet::with_reason(Kind::Reset, reason).encode(Envelope { sender, link, sequence: 0 });
    let _ = rpc.send_one_way(peer.into(), Lane::Data, STREAM_KEY, ROUTING, message);
}

impl LinkState {
    fn check_not_failed(&self) -> Result<(), StreamClosed> {
        self.failure.clone().map_or(Ok(()), |reason| Err(StreamClosed(reason)))
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn add_connection(&mut self, id: u64) -> ConnectionEnds {
        let shared = Arc::new(ConnectionShared {
            close_reason: OnceLock::new(),
            window: Semaphore::new(CONNECTION_WINDOW_BYTES as usize),
            unreturned: AtomicU32::new(0),
        });
        let (refreshed, refreshes) = watch::channel(Bytes::new());
        let (opened, receiver) = mpsc::unbounded_channel();
        let connection = ConnectionState { shared: shared.clone(), refreshed, streams: BTreeMap::new(), opened };
        self.connections.insert(id, connection);
        ConnectionEnds { id, shared, refreshed: refreshes, opened: receiver }
    }

    /// Closes all connections; returns whether the link was working until now.
    fn fail(&mut self, reason: &str) -> bool {
        if self.failure.is_some() {
            return false;
        }
        self.failure = Some(reason.to_owned());
        std::mem::take(&mut self.connections).into_values().for_each(|connection| connection.close(reason));
        self.queue = VecDeque::new();
        true
    }
}

impl ConnectionState {
    fn add_stream(&mut self, id: u64) -> StreamEnds {
        let (sender, pieces) = mpsc::unbounded_channel();
        let window = Arc::new(Semaphore::new(STREAM_WINDOW_BYTES as usize));
        self.streams.insert(id, StreamState { pieces: Some(sender), window: window.clone() });
        StreamEnds { id, pieces, window }
    }

    /// Handles a packet at this `side` of the link. Returns a packet to send in response, if any.
    fn receive(&mut self, mut packet: Packet, side: Side) -> Option<Packet> {
        if packet.kind == Kind::Open {
            let ends = self.add_stream(packet.stream);
            let _ = self.opened.send(ends);
        }

        match (packet.kind, self.streams.get_mut(&packet.stream)) {
            (Kind::Open | Kind::Data, stream) => {
                let cost = packet.link_cost();
                let pieces = stream.and_then(|stream| stream.pieces.as_ref());
                let is_queued = pieces.zip(packet.body.pop()).is_some_and(|(pieces, piece)| pieces.send(piece).is_ok());
                if !is_queued && side == Side::Serving {
                    return self.shared.release(packet.connection, cost);
                }
            }
            (Kind::Credit, Some(stream)) => stream.window.add_permits(packet.bytes.min(STREAM_WINDOW_BYTES) as usize),
            (Kind::Finish, Some(stream)) => stream.pieces = None,
            (Kind::Stop, Some(stream)) => stream.window.close(),
            (Kind::ConnectionCredit, _) => {
                self.shared.window.add_permits(packet.bytes.min(CONNECTION_WINDOW_BYTES) as usize);
            }
            (Kind::Refresh, _) => drop(self.refreshed.send_replace(packet.body.pop().unwrap_or_default())),
            _ => {}
        }
        None
    }

    /// Wakes all users of the connection. Receivers first get the pieces that have arrived.
    fn close(self, reason: &str) {
        let _ = self.shared.close_reason.set(reason.to_owned());
        self.shared.window.close();
        self.streams.values().for_each(|stream| stream.window.close());
    }
}

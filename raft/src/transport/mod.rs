//! Messages between nodes. The interface is [`Network`]: ordered messages per (peer, lane, stream), with QUIC
//! (`transport::quic`) and the simulated network (`testing::network`) behind it. Requests and responses, the failure
//! detector and everything above use only this interface.
//!
//! A boot id is the random id of one run of a node's process. HELLO is the first message on a connection, in which a
//! node identifies itself. A peer is suspected when the failure detector takes it for dead.

pub mod delays;
pub mod detector;
pub mod quic;
pub mod rpc;
pub mod tls;

use crate::{BootId, NodeId, Payload};
use std::{fmt, sync::Arc, time::Duration};

/// The connection to a peer that a message takes. Lanes never block each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// The lane for small messages that must never queue behind bulk data: heartbeats, votes, failure detection.
    Control,
    /// The lane for appends and their responses, and for broker-to-broker requests.
    Data,
    /// The rate-limited lane for Raft snapshots (checkpoints) and for entries sent to followers that are far behind.
    Bulk,
}

impl Lane {
    /// All lanes, in order.
    pub const ALL: [Lane; 3] = [Lane::Control, Lane::Data, Lane::Bulk];
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Lane::Control => "control",
            Lane::Data => "data",
            Lane::Bulk => "bulk",
        })
    }
}

/// A transport of ordered, at-most-once messages to known peers.
///
/// Messages with the same `(to, lane, key)` arrive in order or not at all; after a loss [`Inbox::down`] is called on
/// both sides before any later message of that lane arrives. `send` never waits: it takes the message (bounded by bytes
/// per peer and lane) or rejects it.
pub trait Network: Send + Sync + 'static {
    /// Sends a message; `key` chooses the stream within the lane (a Raft group passes its id).
    fn send(&self, to: NodeId, lane: Lane, key: u64, message: Payload) -> Result<(), SendError>;
    /// Like `send`, for a message that may overtake all others, such as a response.
    fn send_unordered(&self, to: NodeId, lane: Lane, key: u64, message: Payload) -> Result<(), SendError> {
        self.send(to, lane, key, message)
    }
    /// Returns the statistics of the path to each connected peer, if the network has any.
    fn paths(&self) -> Vec<Path> {
        Vec::new()
    }
    /// Whether a lane to a peer is connected in both directions, and its pings are acknowledged.
    fn is_connected(&self, _peer: NodeId, _lane: Lane) -> bool {
        true
    }
    /// Lists the lanes that this node cannot connect, with reasons.
    fn connection_problems(&self) -> Vec<quic::ConnectionProblem> {
        Vec::new()
    }
    /// Returns a number that changes with each packet from a peer, on any lane.
    fn packets_received(&self, _peer: NodeId) -> u64 {
        0
    }
    /// Sets the peers' addresses. Called at start and when the cluster changes; a peer that is left out is
    /// disconnected.
    fn set_peers(&self, peers: Vec<Peer>);
    /// Registers the receiver of incoming messages; called once, before the first `set_peers`.
    fn set_inbox(&self, inbox: Arc<dyn Inbox>);
    /// Drops one lane's connections to and from a suspected peer. Queued messages are lost, `Inbox::down` is called
    /// soon after (never from within this call), and the peer is dialled again.
    fn disconnect(&self, peer: NodeId, lane: Lane);
    /// Sets the id of this node's cluster, after which nodes of other clusters cannot connect. Later calls are ignored.
    fn set_cluster_id(&self, _id: [u8; 16]) {}
}

/// The path to a peer, as the connections of the data lane have seen it since they were established.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Path {
    /// The peer's node id.
    pub node: NodeId,
    /// The smoothed round trip, which includes queues.
    pub round_trip: Duration,
    /// The shortest round trip.
    pub round_trip_min: Duration,
    /// The number of packets that were sent, without the probes for larger packets.
    pub sent_packets: u64,
    /// The number of those that were lost.
    pub lost_packets: u64,
    /// The congestion window, in bytes.
    pub window_bytes: u64,
    /// The size of packets, in bytes.
    pub packet_bytes: u16,
}

/// A peer's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The peer's node id.
    pub node: NodeId,
    /// The peer's `host:port` for data and bulk connections.
    pub address: String,
    /// The peer's `host:port` for the control connection.
    pub control_address: String,
}

/// The receiver of messages and connection events. Called on the network's threads: implementations hand over at once
/// and never wait.
pub trait Inbox: Send + Sync + 'static {
    /// Delivers a message from an identified peer; `boot` is the boot id from its HELLO.
    fn message(&self, from: NodeId, boot: BootId, lane: Lane, message: Payload);
    /// Reports that the lane is connected in both directions, so requests sent now can be answered. Not called again
    /// before a `down`.
    fn up(&self, peer: NodeId, boot: BootId, lane: Lane);
    /// Reports that the lane to or from the peer broke: responses that were expected over it will not come.
    fn down(&self, peer: NodeId, lane: Lane);
    /// Reports a message that was sent over a connection that never came up. The peer gets no `down`, and may be
    /// waiting for the message.
    fn lost(&self, _peer: NodeId, _lane: Lane, _message: &Payload) {}
}

/// Why `Network::send` rejected a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The node is not in the list of peers.
    #[error("node {node} is not a known peer")]
    UnknownPeer {
        /// The peer's node id.
        node: NodeId,
    },
    /// The lane has no connection now; the network keeps trying to connect.
    #[error("node {node} is not connected")]
    NotConnected {
        /// The peer's node id.
        node: NodeId,
    },
    /// The send queue for this peer and lane is full.
    #[error("send queue for node {node} is full: {waiting} bytes queued, limit {limit}")]
    Full {
        /// The peer's node id.
        node: NodeId,
        /// Bytes queued for this peer and lane.
        waiting: usize,
        /// Maximum bytes in the send queue.
        limit: usize,
    },
    /// The message exceeds the lane's size limit and can never be sent.
    #[error("message for node {node} is too large: {bytes} bytes, limit {limit}")]
    TooLarge {
        /// The peer's node id.
        node: NodeId,
        /// The message's size in bytes.
        bytes: usize,
        /// The lane's maximum message size in bytes.
        limit: usize,
    },
}

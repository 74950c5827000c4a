//! The messages of a link.
//!
//! ```text
//!  kind u8 │ sender's side u8 │ link u64 │ sequence u32 │ connection u64 │ stream u64 │ bytes u32 │ body …
//! ```
//! Integers are big-endian. A packet of an unknown kind resets its link.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use highwater_raft::Payload;

/// Size in bytes of the header in front of each body.
const HEADER_BYTES: usize = 34;
/// Bytes that a packet counts in flow control besides its body: its headers and its place in queues.
const OVERHEAD_BYTES: usize = 128;

/// An end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    /// The node at which the clients are. It starts the link, and opens all connections and streams.
    Entry = 0,
    /// The node that serves the requests.
    Serving = 1,
}

impl Side {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Entry => Self::Serving,
            Self::Serving => Self::Entry,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Starts a link, which replaces the previous one from the same node.
    Start = 1,
    /// Ends a link; the body is the reason.
    Reset = 2,
    /// Returns `bytes` of the link's window. It also serves as a keep-alive.
    Ack = 3,
    /// Opens a connection; the body is its encoded caller.
    Connect = 4,
    /// Closes a connection; the body is the reason.
    Close = 5,
    /// Opens a stream, and carries the first piece of its first frame.
    Open = 6,
    /// Carries a piece of one frame.
    Data = 7,
    /// Returns `bytes` of a stream's window.
    Credit = 8,
    /// Reports that the sender writes no more to a stream.
    Finish = 9,
    /// Reports that the sender reads no more from a stream.
    Stop = 10,
    /// Adds `bytes` to the window that the requests of a connection share.
    ConnectionCredit = 11,
    /// Replaces the login of a connection; the body is its encoded caller.
    Refresh = 12,
}

impl Kind {
    pub(super) const ALL: [Self; 12] = {
        use Kind::*;
        [Start, Reset, Ack, Connect, Close, Open, Data, Credit, Finish, Stop, ConnectionCredit, Refresh]
    };
}

/// The link that a packet belongs to, and the packet's position in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) sender: Side,
    pub(super) link: u64,
    pub(super) sequence: u32,
}

/// A message of a link. Fields that its kind does not use are zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) kind: Kind,
    pub(super) connection: u64,
    pub(super) stream: u64,
    pub(super) bytes: u32,
    pub(super) body: Vec<Bytes>,
}

/// Returns the bytes of a window that a body of this length takes.
pub(super) fn window_cost(body_len: usize) -> u32 {
    u32::try_from(body_len + OVERHEAD_BYTES).unwrap_or(u32::MAX)
}

impl Packet {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind, connection: 0, stream: 0, bytes: 0, body: Vec::new() }
    }

    pub(super) fn with_reason(kind: Kind, reason: &str) -> Self {
        Self { body: vec![Bytes::copy_from_slice(reason.as_bytes())], ..Self::new(kind) }
    }

    pub(super) fn reason(&self) -> String {
        String::from_utf8_lossy(&self.body.concat()).into_owned()
    }

    /// Returns the bytes of the link's window that this packet takes. Packets that return a window take none, or both
    /// sides could wait for each other.
    pub(super) fn link_cost(&self) -> u32 {
        match self.kind {
            Kind::Start | Kind::Reset | Kind::Ack | Kind::Credit | Kind::ConnectionCredit => 0,
            _ => window_cost(self.body.iter().map(Bytes::len).sum()),
        }
    }

    /// Encodes the packet without copying its body.
    pub(super) fn encode(&self, envelope: Envelope) -> Payload {
        let mut header = BytesMut::with_capacity(HEADER_BYTES);
        header.put_u8(self.kind as u8);
        header.put_u8(envelope.sender as u8);
        header.put_u64(envelope.link);
        header.put_u32(envelope.sequence);
        header.put_u64(self.connection);
        header.put_u64(self.stream);
        header.put_u32(self.bytes);
        Payload::new(std::iter::once(header.freeze()).chain(self.body.iter().cloned()))
    }

    /// Decodes a packet, whose body then has exactly one part.
    pub(super) fn decode(mut message: Bytes) -> Option<(Envelope, Self)> {
        if message.len() < HEADER_BYTES {
            return None;
        }

        let (kind, sender) = (message.get_u8(), message.get_u8());
        let kind = Kind::ALL.into_iter().find(|known| *known as u8 == kind)?;
        let sender = [Side::Entry, Side::Serving].into_iter().find(|side| *side as u8 == sender)?;
        let envelope = Envelope { sender, link: message.get_u64(), sequence: message.get_u32() };
        let (connection, stream, bytes) = (message.get_u64(), message.get_u64(), message.get_u32());
        Some((envelope, Self { kind, connection, stream, bytes, body: vec![message] }))
    }
}

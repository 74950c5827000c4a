//! What a [`Connection`](super::Connection) reports to its driver, and what the driver tells it to do.
//!
//! A link's life is [`Event::Attach`], [`Command::Accept`] unless it is refused, any traffic, [`Event::LinkEnded`]
//! unless the server ends it first, and exactly one [`Command::Detach`]. Commands that come too late are
//! ignored, so a task that serves a link may lag behind the connection.

use super::{Attach, Error, Open, Outcome, Source, Target};
use bytes::Bytes;
use std::time::Duration;

/// Identifies a link. A connection never uses an id twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Identifies a session. A connection never uses an id twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct SessionId(pub(super) u64);

/// Identifies a delivery that the client waits to have settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryId(pub u32);

/// Identifies a request to drain a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainId(pub u64);

/// The limits of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Size of the largest frame in either direction, in bytes. The driver enforces it for frames that it reads.
    pub(crate) frame_bytes_max: u32,
    /// Size of the largest message that a client may send, in bytes.
    pub(crate) message_bytes_max: usize,
    /// Total size of the messages of which only some frames have arrived, in bytes.
    pub(crate) partial_bytes_max: usize,
    /// Number of sessions.
    pub(crate) sessions_max: u16,
    /// Number of links in all sessions.
    pub(crate) links_max: u32,
    /// Time without a frame after which the connection fails. Half of it is announced.
    pub(crate) idle_timeout: Duration,
}

/// Something that the client did, in the order of its frames.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The client opens the connection. Respond with [`Command::Open`] or [`Command::Refuse`] before the next frame
    /// is passed to the connection.
    Open(Box<Open>),
    /// The client attaches a link; `attach.role` is the client's role. Respond with [`Command::Accept`], or refuse
    /// with [`Command::Detach`]. [`Event::Credit`] and [`Event::LinkEnded`] may arrive before the response.
    Attach { link: LinkId, attach: Box<Attach> },
    /// A message has arrived, and has used one credit of its link.
    Message { link: LinkId, message: Incoming },
    /// The client has changed the credit of a link on which it receives.
    Credit { link: LinkId, credit: Credit },
    /// The client has decided on a message that was sent unsettled.
    Disposition { link: LinkId, disposition: Disposition },
    /// The link has ended, and its unsettled messages get no dispositions. The response to the client's `detach`,
    /// `end` or `close` waits for [`Command::Detach`].
    LinkEnded { link: LinkId, cause: LinkEnd },
    /// The client closes the connection, after [`Event::LinkEnded`] for each link. Respond with [`Command::Close`].
    Close { error: Option<Error> },
    /// The client broke the protocol or was silent for too long, after [`Event::LinkEnded`] for each link. The output
    /// ends with a `close` frame: write it and drop the socket.
    Failed(Error),
}

/// A message from the client.
#[derive(Clone, Debug, PartialEq)]
pub struct Incoming {
    /// Present if the client waits for [`Command::Settle`].
    pub(crate) unsettled: Option<DeliveryId>,
    /// The transaction that the message is part of.
    pub(crate) transaction: Option<Bytes>,
    /// The encoded sections, or the reason to reject the message: its size or its format.
    pub(crate) payload: Result<Bytes, Error>,
}

/// The credit of a link on which the client receives. It replaces the previous credit, and may be lower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit {
    /// The number of [`Command::Send`]s that the link may reach, counted from its attach. Messages beyond it wait in
    /// the connection.
    pub(crate) limit: u64,
    /// Present if the client asks for what is available now. Send that, then [`Command::Drained`], and then nothing
    /// until the next credit. A drain also ends when messages have used all credit.
    pub(crate) drain: Option<DrainId>,
}

/// The client's decision on a message.
#[derive(Clone, Debug, PartialEq)]
pub struct Disposition {
    /// The tag of [`Command::Send`].
    pub(crate) tag: u64,
    /// Absent if the client settled the message without an outcome, so that the source's default applies.
    pub(crate) outcome: Option<Outcome>,
    /// The transaction with which the outcome takes effect.
    pub(crate) transaction: Option<Bytes>,
    /// Present if the client waits for [`Command::Settle`].
    pub(crate) unsettled: Option<DeliveryId>,
}

/// The reason why a link has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEnd {
    /// The client closed the link, which deletes a durable subscription.
    Closed,
    /// The client detached the link without closing it, ended its session or closed the connection.
    Detached,
    /// The connection broke or was closed by the server, or a message exceeded the link's credit or size limit.
    Lost,
}

/// An encoded message in three parts, so that a record's value is not copied. Any part may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payload(pub [Bytes; 3]);

impl Payload {
    /// Returns the size of the message in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self([bytes, Bytes::new(), Bytes::new()])
    }
}

/// Something that the server does.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Accepts the connection. The frame size, channel limit and idle timeout are filled in from the [`Limits`].
    Open(Box<Open>),
    /// Refuses the connection, in the way that makes a JMS client's first call fail.
    Refuse(Error),
    /// Accepts a link with these termini, usually the client's own with the address and capabilities that apply.
    /// `capabilities` are the link's offered capabilities.
    Accept { link: LinkId, source: Option<Box<Source>>, target: Option<Box<Target>>, capabilities: Vec<String> },
    /// Lets the client send `count` more messages on an accepted link.
    Grant { link: LinkId, count: u32 },
    /// Settles a delivery in either direction. With a transaction, the outcome is provisional.
    Settle { link: LinkId, delivery: DeliveryId, outcome: Outcome, transaction: Option<Bytes> },
    /// Sends a message on an accepted link. `tag` must be unique among the link's unsettled messages. A message that
    /// is not `settled` gets an [`Event::Disposition`]; if the client asked for settled messages, it is accepted when
    /// it is transmitted.
    Send { link: LinkId, tag: u64, settled: bool, payload: Payload },
    /// Gives up the link's remaining credit, after the messages sent so far. Ignored if a later credit has arrived.
    Drained { link: LinkId, drain: DrainId },
    /// The server is done with a link: it refuses it, closes it, or confirms [`Event::LinkEnded`]. Only events that
    /// are already queued may still name the link.
    Detach { link: LinkId, error: Option<Error> },
    /// After [`Event::Close`], confirms it as soon as every link is detached. Otherwise closes the connection at
    /// once, and ends its links as [`LinkEnd::Lost`].
    Close { error: Option<Error> },
}

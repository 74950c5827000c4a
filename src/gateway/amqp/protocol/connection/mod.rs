//! The state machine of a connection: opening, closing and timeouts. Its submodules add sessions and links.
//!
//! **Invariants**
//! - The server sends no message beyond a link's credit or a session's window, and no frame after `close`.
//! - A client's `detach`, `end` or `close` is confirmed only after the driver is done with the links concerned.
//! - Every protocol error closes the whole connection, except those that AMQP defines as errors of a link.

mod incoming;
mod link;
mod outgoing;
mod session;

use self::{
    link::Link,
    session::{Numbers, Session},
};
use super::{
    Command, Error, Event, Fields, Frame, Limits, LinkEnd, LinkId, Open, Performative, SessionId, Value, condition,
    output::{FRAME_BYTES_MIN, Output},
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    time::Duration,
};

/// Shortest idle timeout that a client may ask for, which bounds the rate of heartbeats.
const CLIENT_IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Ticks per idle timeout. A heartbeat follows a whole tick without output, so frames are at most two ticks apart.
const TICKS_PER_TIMEOUT: u32 = 4;
/// The property of an `open` that announces a `close`.
const ESTABLISHMENT_FAILED: &str = "amqp:connection-establishment-failed";

#[derive(Debug, PartialEq)]
enum Phase {
    AwaitingOpen,
    /// The driver has not responded to the client's `open`.
    Opening,
    Open,
    /// The client has sent `close`, and the driver has not confirmed it.
    Closing,
    /// The server's `close` waits for the last link.
    Confirmed(Option<Error>),
    Closed,
}

/// The server's side of a connection, after the protocol headers and SASL.
#[derive(Debug)]
pub struct Connection {
    limits: Limits,
    phase: Phase,
    events: VecDeque<Event>,
    output: Output,

    sessions: BTreeMap<SessionId, Session>,
    /// The sessions that the client has not ended, by the client's channel.
    channels: BTreeMap<u16, SessionId>,
    own_channels: Numbers,
    links: BTreeMap<LinkId, Link>,
    /// Links whose new credit is announced with the next output.
    granted: Vec<LinkId>,
    /// The last id of a session, link or drain.
    last_id: u64,
    backlog_bytes: usize,
    partial_bytes: usize,

    client_idle_timeout: Option<Duration>,
    /// The time of the ticks since the last frame, including the tick in which it arrived.
    silence: Duration,
    has_written_since_tick: bool,
}

impl Connection {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            phase: Phase::AwaitingOpen,
            events: VecDeque::new(),
            output: Output::new(),
            sessions: BTreeMap::new(),
            channels: BTreeMap::new(),
            own_channels: Numbers::up_to(0),
            links: BTreeMap::new(),
            granted: Vec::new(),
            last_id: 0,
            backlog_bytes: 0,
            partial_bytes: 0,
            client_idle_timeout: None,
            silence: Duration::ZERO,
            has_written_since_tick: false,
        }
    }

    /// Processes a frame from the client, without its four-byte size.
    pub(crate) fn receive(&mut self, frame: Bytes) {
        self.note_activity();
        if matches!(self.phase, Phase::Closing | Phase::Confirmed(_) | Phase::Closed) {
            return;
        }
        match Frame::decode(frame).and_then(|frame| self.dispatch(frame)) {
            Ok(()) => self.check_output(),
            Err(error) => self.fail(error),
        }
    }

    /// Executes a command of the driver.
    pub(crate) fn apply(&mut self, command: Command) {
        match command {
            _ if self.is_closed() => return,
            Command::Open(open) => self.accept_open(open),
            Command::Refuse(error) => self.close_now(Some(error)),
            Command::Accept { link, source, target, capabilities } => {
                self.accept_link(link, source.map(|it| *it), target.map(|it| *it), capabilities);
            }
            Command::Grant { link, count } => self.grant(link, count),
            Command::Settle { link, delivery, outcome, transaction } => {
                self.settle(link, delivery, outcome, transaction);
            }
            Command::Send { link, tag, settled, payload } => self.send(link, tag, settled, payload),
            Command::Drained { link, drain } => self.finish_drain(link, drain),
            Command::Detach { link, error } => self.release_link(link, error),
            Command::Close { error } => match self.phase {
                Phase::Closing => self.phase = Phase::Confirmed(error),
                _ => self.close_now(error),
            },
        }

        if let Phase::Confirmed(error) = &mut self.phase
            && self.links.is_empty()
        {
            let error = error.take();
            self.close_now(error);
        }
        self.check_output();
    }

    /// Returns the next event. Any call that changes the connection may add events.
    pub(crate) fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.output.is_empty() || !self.granted.is_empty()
    }

    /// Returns roughly the size of the output. The driver bounds it by not passing frames and messages.
    pub(crate) fn output_bytes(&self) -> usize {
        self.output.bytes()
    }

    /// Returns the bytes to write to the socket.
    pub(crate) fn take_output(&mut self) -> Vec<Bytes> {
        self.announce_grants();
        self.has_written_since_tick |= !self.output.is_empty();
        self.output.take()
    }

    /// Returns the size of the messages that wait for credit or for their session's window.
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog_bytes
    }

    /// Returns the size of the messages of which only some frames have arrived.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.partial_bytes
    }

    /// Whether the server's `close` is in the output or was taken, or the socket is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Returns the time between two calls of [`tick`](Self::tick). It may get shorter with [`Event::Open`].
    pub(crate) fn tick_interval(&self) -> Duration {
        let own = self.limits.idle_timeout;
        self.client_idle_timeout.map_or(own, |client| client.min(own)) / TICKS_PER_TIMEOUT
    }

    /// Sends a heartbeat if one is due, and fails the connection if the client has been silent for too long.
    pub(crate) fn tick(&mut self) {
        // A client that has sent `close` sends nothing more.
        if matches!(self.phase, Phase::AwaitingOpen | Phase::Open) && self.silence >= self.limits.idle_timeout {
            let seconds = self.limits.idle_timeout.as_secs();
            let problem = format!("idle timeout: no frame for {seconds} s; enable the client's heartbeats");
            return self.fail(Error::new(condition::RESOURCE_LIMIT_EXCEEDED, problem));
        }
        self.silence += self.tick_interval();

        let is_quiet = !mem::take(&mut self.has_written_since_tick) && !self.has_output();
        if is_quiet && self.client_idle_timeout.is_some() && self.has_sent_open() && !self.is_closed() {
            self.output.heartbeat();
        }
    }

    /// Restarts the idle timeout. The driver calls it while it does not read from the socket.
    pub(crate) fn note_activity(&mut self) {
        self.silence = Duration::ZERO;
    }

    /// Ends all links, because the socket is gone.
    pub(crate) fn disconnect(&mut self) {
        self.end_sessions(LinkEnd::Lost);
        self.phase = Phase::Closed;
        self.links.clear();
        self.sessions.clear();
        self.granted.clear();
    }

    /// Closes the connection because of the client, and reports it as [`Event::Failed`].
    fn fail(&mut self, error: Error) {
        if !self.is_closed() {
            self.close_now(Some(error.clone()));
            self.events.push_back(Event::Failed(error));
        }
    }

    fn dispatch(&mut self, Frame { channel, performative, payload }: Frame) -> Result<(), Error> {
        let Some(performative) = performative else { return Ok(()) };
        match (performative, &self.phase) {
            (Performative::Open(open), Phase::AwaitingOpen) => self.on_open(open),
            (Performative::Open(_), _) => Err(illegal_state("`open` was sent twice")),
            (_, Phase::AwaitingOpen) => Err(illegal_state("the first frame must be `open`")),
            (_, Phase::Opening) => Err(Error::new(condition::INTERNAL_ERROR, "the connection is not open yet")),
            (Performative::Begin(begin), _) => self.on_begin(channel, &begin),
            (Performative::Attach(attach), _) => self.on_attach(self.session_on(channel)?, attach),
            (Performative::Flow(flow), _) => self.on_flow(self.session_on(channel)?, &flow),
            (Performative::Transfer(transfer), _) => self.on_transfer(self.session_on(channel)?, transfer, payload),
            (Performative::Disposition(disposition), _) => {
                self.on_disposition(self.session_on(channel)?, &disposition);
                Ok(())
            }
            (Performative::Detach(detach), _) => self.on_detach(self.session_on(channel)?, &detach),
            (Performative::End(_), _) => self.on_end(channel),
            (Performative::Close(error), _) => {
                self.end_sessions(LinkEnd::Detached);
                self.phase = Phase::Closing;
                self.events.push_back(Event::Close { error });
                Ok(())
            }
        }
    }

    fn on_open(&mut self, open: Box<Open>) -> Result<(), Error> {
        let frame_bytes_max = open.max_frame_size.unwrap_or(u32::MAX).min(self.limits.frame_bytes_max);
        if frame_bytes_max < FRAME_BYTES_MIN {
            let problem = format!("max-frame-size is {frame_bytes_max}; set it to at least {FRAME_BYTES_MIN}");
            return Err(Error::new(condition::INVALID_FIELD, problem));
        }

        let idle_timeout = open.idle_timeout_ms.filter(|ms| *ms > 0).map(|ms| Duration::from_millis(ms.into()));
        if idle_timeout.is_some_and(|timeout| timeout < CLIENT_IDLE_TIMEOUT_MIN) {
            let problem = format!("idle-time-out is too short; set it to at least {CLIENT_IDLE_TIMEOUT_MIN:?}");
            return Err(Error::new(condition::INVALID_FIELD, problem));
        }

        self.output.frame_bytes_max = frame_bytes_max as usize;
        self.client_idle_timeout = idle_timeout;
        self.own_channels = Numbers::up_to(open.channel_max.unwrap_or(u16::MAX).min(self.channel_max()).into());
        self.phase = Phase::Opening;
        self.events.push_back(Event::Open(open));
        Ok(())
    }

    fn accept_open(&mut self, mut open: Box<Open>) {
        if self.phase != Phase::Opening {
            return;
        }
        open.max_frame_size = Some(self.limits.frame_bytes_max);
        open.channel_max = Some(self.channel_max());
        open.idle_timeout_ms = u32::try_from(self.limits.idle_timeout.as_millis() / 2).ok();
        self.output.frame(0, &Performative::Open(open));
        if !self.output.has_overflowed {
            self.phase = Phase::Open;
        }
    }

    fn close_now(&mut self, error: Option<Error>) {
        if !self.has_sent_open() {
            let properties = Fields::default().with(ESTABLISHMENT_FAILED, Value::Boolean(true));
            let open = Open { container_id: "highwater".into(), properties, ..Open::default() };
            self.output.frame(0, &Performative::Open(Box::new(open)));
        }
        let error = error.map(|error| self.shorten(error));
        self.output.frame(0, &Performative::Close(error));
        self.disconnect();
    }

    fn check_output(&mut self) {
        if mem::take(&mut self.output.has_overflowed) {
            let limit = self.output.frame_bytes_max;
            let problem = format!("a response does not fit into a frame of {limit} bytes; raise max-frame-size");
            self.fail(Error::new(condition::FRAME_SIZE_TOO_SMALL, problem));
        }
    }

    /// Cuts an error's description, so that it fits into a frame.
    fn shorten(&self, mut error: Error) -> Error {
        let lengths = 0..=error.description.len().min(self.output.frame_bytes_max / 2);
        let len = lengths.rev().find(|len| error.description.is_char_boundary(*len));
        error.description.truncate(len.unwrap_or(0));
        error
    }

    fn has_sent_open(&self) -> bool {
        !matches!(self.phase, Phase::AwaitingOpen | Phase::Opening)
    }

    fn channel_max(&self) -> u16 {
        self.limits.sessions_max.saturating_sub(1)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

fn illegal_state(problem: impl Into<String>) -> Error {
    Error::new(condition::ILLEGAL_STATE, problem)
}

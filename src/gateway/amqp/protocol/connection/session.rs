//! Sessions: their channels, their windows and their end.
//!
//! The server numbers its channels and handles itself, because a client may reuse a number before the server has
//! confirmed its end. It does not limit a client by the session window: link credit and the socket do that.

use super::{Connection, illegal_state, link::ClientState};
use crate::amqp::protocol::{Begin, Error, Flow, LinkEnd, LinkId, Performative, SessionId, condition};
use std::{
    collections::{BTreeMap, VecDeque},
    mem,
};

/// The server's windows, in frames: the largest that a Java `int` holds.
pub(super) const WINDOW: u32 = i32::MAX.unsigned_abs();

/// Hands out numbers up to a maximum, and reuses those that are returned.
#[derive(Debug)]
pub(super) struct Numbers {
    unused: std::ops::RangeInclusive<u32>,
    returned: Vec<u32>,
}

impl Numbers {
    pub(super) fn up_to(max: u32) -> Self {
        Self { unused: 0..=max, returned: Vec::new() }
    }

    pub(super) fn take(&mut self) -> Option<u32> {
        self.returned.pop().or_else(|| self.unused.next())
    }

    pub(super) fn put_back(&mut self, number: u32) {
        self.returned.push(number);
    }
}

#[derive(Debug)]
pub(super) struct Session {
    /// The server's channel.
    pub(super) channel: u16,
    /// Whether the client has sent `end`, which is confirmed when the last link is gone.
    pub(super) is_ending: bool,

    /// The links that the client has not detached, by the client's handle.
    pub(super) handles: BTreeMap<u32, LinkId>,
    pub(super) own_handles: Numbers,
    pub(super) link_count: usize,

    pub(super) next_incoming_id: u32,
    pub(super) next_outgoing_id: u32,
    /// The number of `transfer` frames that the client still accepts.
    pub(super) window: u32,
    /// Links that wait for the window. Only the first can be in the middle of a message.
    pub(super) blocked: VecDeque<LinkId>,

    pub(super) next_delivery_id: u32,
    /// The link and tag of each sent message that has no disposition, by its delivery id.
    pub(super) unsettled: BTreeMap<u32, (LinkId, u64)>,
    /// The number of entries of `unsettled` whose link has ended.
    pub(super) orphans: usize,
}

impl Session {
    /// Returns a `flow` with the state of the session, and of no link.
    pub(super) fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            ..Flow::default()
        }
    }
}

/// Returns what is left of `allowed` units, which the peer counted from `seen`, when `sent` are used. Both wrap.
pub(super) fn remaining(allowed: u32, seen: Option<u32>, sent: u32) -> u32 {
    allowed.saturating_sub(sent.wrapping_sub(seen.unwrap_or(0)))
}

impl Connection {
    pub(super) fn session_on(&self, channel: u16) -> Result<SessionId, Error> {
        self.channels.get(&channel).copied().ok_or_else(|| illegal_state(format!("channel {channel} has no session")))
    }

    pub(super) fn on_begin(&mut self, client_channel: u16, begin: &Begin) -> Result<(), Error> {
        if begin.remote_channel.is_some() || self.channels.contains_key(&client_channel) {
            return Err(illegal_state(format!("unexpected `begin` on channel {client_channel}")));
        }
        let Some(channel) = self.own_channels.take().and_then(|number| u16::try_from(number).ok()) else {
            let problem = format!("the connection has {} sessions; close some, or open another", self.sessions.len());
            return Err(Error::new(condition::RESOURCE_LIMIT_EXCEEDED, problem));
        };

        let id = SessionId(self.next_id());
        let session = Session {
            channel,
            is_ending: false,
            handles: BTreeMap::new(),
            own_handles: Numbers::up_to(begin.handle_max.unwrap_or(u32::MAX)),
            link_count: 0,
            next_incoming_id: begin.next_outgoing_id,
            next_outgoing_id: 0,
            window: begin.incoming_window,
            blocked: VecDeque::new(),
            next_delivery_id: 0,
            unsettled: BTreeMap::new(),
            orphans: 0,
        };
        self.sessions.insert(id, session);
        self.channels.insert(client_channel, id);

        let response = Begin {
            remote_channel: Some(client_channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: Some(self.limits.links_max.saturating_sub(1)),
        };
        self.output.frame(channel, &Performative::Begin(response));
        Ok(())
    }

    pub(super) fn on_flow(&mut self, id: SessionId, flow: &Flow) -> Result<(), Error> {
        let link = flow.handle.map(|handle| self.link_with(id, handle)).transpose()?;
        let Some(session) = self.sessions.get_mut(&id) else { return Ok(()) };
        session.window = remaining(flow.incoming_window, flow.next_incoming_id, session.next_outgoing_id);

        match link {
            Some(link) => self.on_link_flow(link, flow),
            None if flow.echo => self.output.frame(session.channel, &Performative::Flow(session.flow())),
            None => {}
        }

        // Blocked links go first, so that the frames of two messages are never interleaved.
        self.resume_blocked(id);
        if let Some(link) = link {
            self.transmit(link);
        }
        Ok(())
    }

    pub(super) fn on_end(&mut self, channel: u16) -> Result<(), Error> {
        let id = self.session_on(channel)?;
        self.channels.remove(&channel);
        self.end_links(id, LinkEnd::Detached);
        if let Some(session) = self.sessions.get_mut(&id) {
            session.is_ending = true;
        }
        self.confirm_end(id);
        Ok(())
    }

    /// Ends the links of all sessions. A `close` needs no `end` frames.
    pub(super) fn end_sessions(&mut self, cause: LinkEnd) {
        for id in mem::take(&mut self.channels).into_values() {
            self.end_links(id, cause);
        }
    }

    fn end_links(&mut self, id: SessionId, cause: LinkEnd) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.blocked.clear();
        session.unsettled.clear();
        for link in mem::take(&mut session.handles).into_values() {
            self.leave_link(link, ClientState::Gone, cause);
        }
    }

    /// Responds to the client's `end`, if there was one and no link is left.
    pub(super) fn confirm_end(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.get(&id).filter(|it| it.is_ending && it.link_count == 0) {
            self.output.frame(session.channel, &Performative::End(None));
            self.own_channels.put_back(session.channel.into());
            self.sessions.remove(&id);
        }
    }
}

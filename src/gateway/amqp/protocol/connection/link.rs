//! The life of a link in either direction, from the client's `attach` until both sides have detached.

use super::{Connection, incoming::Partial, outgoing::Sender, session::Session};
use crate::amqp::protocol::{
    Attach, DeliveryId, DeliveryState, Detach, DispositionFrame, Error, Event, Flow, LinkEnd, LinkId, Outcome,
    Performative, ReceiverSettleMode, Role, SessionId, Source, Target, condition,
};
use bytes::Bytes;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) session: SessionId,
    /// The server's handle.
    pub(super) handle: u32,
    /// The server's `attach`, until it is sent.
    response: Option<Box<Attach>>,
    server: ServerState,
    client: ClientState,
    pub(super) delivery_count: u32,
    pub(super) credit: u32,
    /// Whether the client is owed a `flow` with the link's state.
    pub(super) owes_flow: bool,
    pub(super) direction: Direction,
}

/// What the server does on a link.
#[derive(Debug)]
pub(super) enum Direction {
    /// Boxed, because each temporary destination has a link of the other kind.
    Sending(Box<Sender>),
    /// Holds the incomplete message, if there is one.
    Receiving(Option<Box<Partial>>),
}

#[derive(Debug)]
enum ServerState {
    Active,
    /// The driver knows that the link has ended. The error is for the client.
    Ended(Option<Box<Error>>),
    /// The driver is done with the link.
    Released,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientState {
    Attached,
    Detached,
    Closed,
    /// The session or the connection has ended, so the client expects no `detach`.
    Gone,
}

impl Link {
    /// Whether the link has not ended. It may not be accepted yet.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.server, ServerState::Active)
    }

    /// Whether the link carries messages.
    pub(super) fn is_open(&self) -> bool {
        self.is_active() && self.response.is_none()
    }

    /// Returns a `flow` with the state of the link.
    pub(super) fn flow(&self, session: &Session) -> Flow {
        let (delivery_count, link_credit) = (Some(self.delivery_count), Some(self.credit));
        Flow { handle: Some(self.handle), delivery_count, link_credit, ..session.flow() }
    }
}

impl Connection {
    pub(super) fn link_with(&self, session: SessionId, handle: u32) -> Result<LinkId, Error> {
        let link = self.sessions.get(&session).and_then(|session| session.handles.get(&handle));
        link.copied().ok_or_else(|| Error::new(condition::UNATTACHED_HANDLE, format!("handle {handle} has no link")))
    }

    pub(super) fn on_attach(&mut self, session_id: SessionId, attach: Box<Attach>) -> Result<(), Error> {
        let id = LinkId(self.next_id());
        let Some(session) = self.sessions.get_mut(&session_id) else { return Ok(()) };
        if session.handles.contains_key(&attach.handle) {
            return Err(Error::new(condition::HANDLE_IN_USE, format!("handle {} already has a link", attach.handle)));
        }
        let has_room = self.links.len() < self.limits.links_max as usize;
        let Some(handle) = session.own_handles.take().filter(|_| has_room) else {
            let count = self.links.len();
            let problem = format!("the connection has {count} producers and consumers; close some, or open another");
            return Err(Error::new(condition::RESOURCE_LIMIT_EXCEEDED, problem));
        };

        let mut response = Box::new(Attach {
            name: attach.name.clone(),
            handle,
            sender_settle_mode: attach.sender_settle_mode,
            ..Attach::default()
        });
        let (direction, delivery_count) = match attach.role {
            Role::Sender => {
                response.role = Role::Receiver;
                response.receiver_settle_mode = ReceiverSettleMode::First;
                response.max_message_size = Some(self.limits.message_bytes_max as u64);
                (Direction::Receiving(None), attach.initial_delivery_count.unwrap_or(0))
            }
            Role::Receiver => {
                response.role = Role::Sender;
                response.receiver_settle_mode = attach.receiver_settle_mode;
                response.initial_delivery_count = Some(0);
                (Direction::Sending(Box::new(Sender::new(&attach))), 0)
            }
        };

        let link = Link {
            session: session_id,
            handle,
            response: Some(response),
            server: ServerState::Active,
            client: ClientState::Attached,
            delivery_count,
            credit: 0,
            owes_flow: false,
            direction,
        };
        session.handles.insert(attach.handle, id);
        session.link_count += 1;
        self.links.insert(id, link);
        self.events.push_back(Event::Attach { link: id, attach });
        Ok(())
    }

    pub(super) fn accept_link(
        &mut self,
        id: LinkId,
        source: Option<Source>,
        target: Option<Target>,
        offered_capabilities: Vec<String>,
    ) {
        let Some(link) = self.links.get_mut(&id) else { return };
        let (Some(response), Some(session)) = (link.response.take(), self.sessions.get(&link.session)) else { return };
        let response = Attach { source, target, offered_capabilities, ..*response };
        self.output.frame(session.channel, &Performative::Attach(Box::new(response)));

        match link.direction {
            Direction::Sending(_) => self.transmit(id),
            Direction::Receiving(_) if link.owes_flow => self.granted.push(id),
            Direction::Receiving(_) => {}
        }
    }

    pub(super) fn on_link_flow(&mut self, id: LinkId, flow: &Flow) {
        match self.links.get(&id).filter(|link| link.is_active()).map(|link| &link.direction) {
            Some(Direction::Sending(_)) => self.on_credit(id, flow),
            Some(Direction::Receiving(_)) if flow.echo => self.grant(id, 0),
            _ => {}
        }
    }

    pub(super) fn settle(&mut self, id: LinkId, delivery: DeliveryId, outcome: Outcome, transaction: Option<Bytes>) {
        let Some(link) = self.links.get(&id).filter(|link| !matches!(link.server, ServerState::Released)) else {
            return;
        };
        let Some(session) = self.sessions.get(&link.session) else { return };

        let role = match link.direction {
            Direction::Sending(_) => Role::Sender,
            Direction::Receiving(_) => Role::Receiver,
        };
        let outcome = match outcome {
            Outcome::Rejected(Some(error)) => Outcome::rejected(self.shorten(*error)),
            outcome => outcome,
        };
        let state = DeliveryState { outcome: Some(outcome), transaction };
        let disposition = DispositionFrame { role, first: delivery.0, last: None, settled: true, state };
        self.output.disposition(session.channel, disposition);
    }

    pub(super) fn on_detach(&mut self, session: SessionId, detach: &Detach) -> Result<(), Error> {
        let id = self.link_with(session, detach.handle)?;
        if let Some(session) = self.sessions.get_mut(&session) {
            session.handles.remove(&detach.handle);
        }
        match detach.closed {
            true => self.leave_link(id, ClientState::Closed, LinkEnd::Closed),
            false => self.leave_link(id, ClientState::Detached, LinkEnd::Detached),
        }
        Ok(())
    }

    pub(super) fn leave_link(&mut self, id: LinkId, client: ClientState, cause: LinkEnd) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.client = client;
        match link.server {
            ServerState::Active => self.end_link(id, cause, None),
            ServerState::Ended(_) => {}
            ServerState::Released => self.remove_link(id),
        }
    }

    /// Tells the driver that an active link has ended. The client gets `error` when the driver is done.
    pub(super) fn end_link(&mut self, id: LinkId, cause: LinkEnd, error: Option<Error>) {
        self.stop_link(id, ServerState::Ended(error.map(Box::new)));
        self.events.push_back(Event::LinkEnded { link: id, cause });
    }

    pub(super) fn release_link(&mut self, id: LinkId, error: Option<Error>) {
        let Some(link) = self.links.get_mut(&id) else { return };
        let error = match &mut link.server {
            ServerState::Active => error,
            ServerState::Ended(own) => own.take().map(|own| *own).or(error),
            ServerState::Released => return,
        };
        let (session, handle, client, refusal) = (link.session, link.handle, link.client, link.response.take());
        self.stop_link(id, ServerState::Released);

        if let Some(channel) = self.sessions.get(&session).map(|it| it.channel).filter(|_| client != ClientState::Gone)
        {
            if let Some(refusal) = refusal {
                self.output.frame(channel, &Performative::Attach(refusal));
            }
            let error = error.map(|error| self.shorten(error));
            let detach = Detach { handle, closed: client != ClientState::Detached, error };
            self.output.frame(channel, &Performative::Detach(detach));
        }
        if client != ClientState::Attached {
            self.remove_link(id);
        }
    }

    /// Moves a link to a state other than active, and drops its messages.
    fn stop_link(&mut self, id: LinkId, state: ServerState) {
        let Some(link) = self.links.get_mut(&id) else { return };
        link.server = state;
        match &mut link.direction {
            Direction::Receiving(incomplete) => {
                self.partial_bytes -= incomplete.take().map_or(0, |partial| partial.len())
            }
            Direction::Sending(_) => self.stop_sending(id),
        }
    }

    fn remove_link(&mut self, id: LinkId) {
        let Some(link) = self.links.remove(&id) else { return };
        if let Some(session) = self.sessions.get_mut(&link.session) {
            session.own_handles.put_back(link.handle);
            session.link_count -= 1;
        }
        self.confirm_end(link.session);
    }
}

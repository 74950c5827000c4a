//! Links on which the client sends: their credit, and the assembly of messages from frames.

use super::{Connection, illegal_state, link::Direction, session::WINDOW};
use crate::amqp::protocol::{
    DeliveryId, Error, Event, Incoming, Limits, LinkEnd, LinkId, Performative, SessionId, Transfer, condition,
};
use bytes::Bytes;
use std::mem;

/// Number of `transfer` frames after which a session's window is announced again. It divides 2³².
const WINDOW_REFRESH_FRAMES: u32 = WINDOW / 2 + 1;

/// A message whose last frame has not arrived.
#[derive(Debug)]
pub(super) struct Partial {
    delivery_id: u32,
    settled: bool,
    transaction: Option<Bytes>,
    /// The bytes so far, or the reason why the rest is skipped.
    payload: Result<Vec<u8>, Error>,
}

impl Partial {
    fn start(transfer: &Transfer) -> Result<Self, Error> {
        let delivery_id = transfer.delivery_id.ok_or_else(|| illegal_state("a message has no delivery-id"))?;
        let payload = match transfer.message_format {
            None | Some(0) => Ok(Vec::new()),
            Some(format) => Err(Error::new(
                condition::NOT_IMPLEMENTED,
                format!("message format {format:#x} is not supported; send single messages of format 0"),
            )),
        };
        Ok(Self { delivery_id, settled: false, transaction: None, payload })
    }

    pub(super) fn len(&self) -> usize {
        self.payload.as_ref().map_or(0, Vec::len)
    }

    /// Gives up the message if `added` bytes exceed a limit. `others` is the size of the other incomplete messages.
    fn check_size(&mut self, added: usize, others: Option<usize>, limits: &Limits) {
        let len = self.len() + added;
        let error = if self.payload.is_err() {
            return;
        } else if len > limits.message_bytes_max {
            let limit = limits.message_bytes_max;
            Error::new(condition::MESSAGE_SIZE_EXCEEDED, format!("the message is larger than {limit} bytes; split it"))
        } else if others.is_some_and(|others| others + len > limits.partial_bytes_max) {
            let problem = "too many large messages are in transfer on this connection; send them one after another";
            Error::new(condition::RESOURCE_LIMIT_EXCEEDED, problem)
        } else {
            return;
        };
        self.payload = Err(error);
    }

    /// Completes the message. A message of one frame is not copied.
    fn finish(self, last: Bytes) -> Incoming {
        let payload = self.payload.map(|mut bytes| {
            if bytes.is_empty() {
                return last;
            }
            bytes.extend_from_slice(&last);
            bytes.into_boxed_slice().into()
        });
        let unsettled = (!self.settled).then_some(DeliveryId(self.delivery_id));
        Incoming { unsettled, transaction: self.transaction, payload }
    }
}

impl Connection {
    pub(super) fn grant(&mut self, id: LinkId, count: u32) {
        let Some(link) = self.links.get_mut(&id).filter(|it| matches!(it.direction, Direction::Receiving(_))) else {
            return;
        };
        link.credit = link.credit.saturating_add(count);
        if !mem::replace(&mut link.owes_flow, true) && link.is_open() {
            self.granted.push(id);
        }
    }

    /// Writes one `flow` for each link that has been granted credit.
    pub(super) fn announce_grants(&mut self) {
        for id in self.granted.drain(..) {
            let Some(link) = self.links.get_mut(&id).filter(|link| link.is_open()) else { continue };
            let Some(session) = self.sessions.get(&link.session) else { continue };
            link.owes_flow = false;
            self.output.frame(session.channel, &Performative::Flow(link.flow(session)));
        }
    }

    pub(super) fn on_transfer(&mut self, session: SessionId, transfer: Transfer, bytes: Bytes) -> Result<(), Error> {
        let id = self.link_with(session, transfer.handle)?;
        if let Some(session) = self.sessions.get_mut(&session) {
            session.next_incoming_id = session.next_incoming_id.wrapping_add(1);
            if session.next_incoming_id.is_multiple_of(WINDOW_REFRESH_FRAMES) {
                self.output.frame(session.channel, &Performative::Flow(session.flow()));
            }
        }

        let Some(link) = self.links.get_mut(&id).filter(|link| link.is_active()) else { return Ok(()) };
        let has_credit = link.is_open() && link.credit > 0;
        let Direction::Receiving(incomplete) = &mut link.direction else {
            return Err(illegal_state("`transfer` on a link on which the client receives"));
        };

        let mut message = match incomplete.take() {
            Some(partial) => *partial,
            None if has_credit => Partial::start(&transfer)?,
            None => {
                let error = Error::new(condition::TRANSFER_LIMIT_EXCEEDED, "a message was sent without link credit");
                self.end_link(id, LinkEnd::Lost, Some(error));
                return Ok(());
            }
        };
        self.partial_bytes -= message.len();
        if transfer.delivery_id.is_some_and(|delivery_id| delivery_id != message.delivery_id) {
            return Err(illegal_state("a message starts before the link's previous message is complete"));
        }

        message.settled |= transfer.settled;
        message.transaction = transfer.state.transaction.or(message.transaction);
        message.check_size(bytes.len(), transfer.more.then_some(self.partial_bytes), &self.limits);
        if transfer.more && !transfer.aborted {
            if let Ok(payload) = &mut message.payload {
                payload.extend_from_slice(&bytes);
            }
            self.partial_bytes += message.len();
            *incomplete = Some(Box::new(message));
            return Ok(());
        }

        link.credit -= 1;
        link.delivery_count = link.delivery_count.wrapping_add(1);
        match transfer.aborted {
            // The driver never sees the message, so it would not replace its credit.
            true => self.grant(id, 1),
            false => self.events.push_back(Event::Message { link: id, message: message.finish(bytes) }),
        }
        Ok(())
    }
}

//! Links on which the server sends: credit and drain, the division of messages into frames, and dispositions.

use super::{
    Connection,
    link::{Direction, Link},
    session::remaining,
};
use crate::amqp::protocol::{
    Attach, Credit, DeliveryId, Disposition, DispositionFrame, DrainId, Error, Event, Flow, LinkEnd, LinkId, Outcome,
    Payload, Performative, ReceiverSettleMode, Role, SenderSettleMode, SessionId, Transfer, condition,
};
use bytes::Bytes;
use std::{collections::VecDeque, mem};

#[derive(Debug)]
pub(super) struct Sender {
    settle_mode: SenderSettleMode,
    receiver_settle_mode: ReceiverSettleMode,
    /// Size of the largest message that the client accepts, in bytes.
    message_bytes_max: u64,
    /// Messages that wait for credit or for the session's window. Only the first can have started.
    queue: VecDeque<Queued>,
    /// The number of messages that have used credit.
    started: u64,
    /// The number of the link's entries in its session's `unsettled`.
    unsettled: usize,
    drain: Drain,
    /// Whether the link is in its session's `blocked`.
    is_blocked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    None,
    Requested(DrainId),
    /// The driver has nothing more, but messages are still queued.
    Finishing,
}

#[derive(Debug)]
struct Queued {
    tag: u64,
    settled: bool,
    /// The part that has not been transmitted.
    payload: Payload,
    /// Present once the first frame is transmitted.
    delivery_id: Option<u32>,
}

impl Sender {
    pub(super) fn new(attach: &Attach) -> Self {
        Self {
            settle_mode: attach.sender_settle_mode,
            receiver_settle_mode: attach.receiver_settle_mode,
            message_bytes_max: attach.max_message_size.filter(|size| *size > 0).unwrap_or(u64::MAX),
            queue: VecDeque::new(),
            started: 0,
            unsettled: 0,
            drain: Drain::None,
            is_blocked: false,
        }
    }

    fn is_within_message(&self) -> bool {
        self.queue.front().is_some_and(|message| message.delivery_id.is_some())
    }

    /// Returns the `settled` flag of a message that the driver considers `settled`, as the link's modes demand.
    fn settled_flag(&self, settled: bool) -> bool {
        match (self.settle_mode, self.receiver_settle_mode) {
            (SenderSettleMode::Settled, _) => true,
            // The client settles on its own, and its disposition is ignored.
            (SenderSettleMode::Unsettled, ReceiverSettleMode::First) => false,
            _ => settled,
        }
    }
}

impl Connection {
    fn sender_mut(&mut self, id: LinkId) -> Option<&mut Sender> {
        match &mut self.links.get_mut(&id).filter(|link| link.is_active())?.direction {
            Direction::Sending(sender) => Some(sender),
            Direction::Receiving(_) => None,
        }
    }

    pub(super) fn on_credit(&mut self, id: LinkId, flow: &Flow) {
        let drain = DrainId(self.next_id());
        let Some(link) = self.links.get_mut(&id) else { return };
        let Direction::Sending(sender) = &mut link.direction else { return };

        link.owes_flow |= flow.echo;
        if let Some(credit) = flow.link_credit {
            link.credit = remaining(credit, flow.delivery_count, link.delivery_count);
        }
        sender.drain = if flow.drain { Drain::Requested(drain) } else { Drain::None };
        let credit = Credit { limit: sender.started + u64::from(link.credit), drain: flow.drain.then_some(drain) };
        self.events.push_back(Event::Credit { link: id, credit });
    }

    pub(super) fn send(&mut self, id: LinkId, tag: u64, settled: bool, payload: Payload) {
        let Some(sender) = self.sender_mut(id) else { return };
        let (len, limit) = (payload.len(), sender.message_bytes_max);
        if len as u64 > limit {
            let problem = format!("a message has {len} bytes; raise the link's max-message-size of {limit}");
            return self.end_link(id, LinkEnd::Lost, Some(Error::new(condition::MESSAGE_SIZE_EXCEEDED, problem)));
        }

        sender.queue.push_back(Queued { tag, settled, payload, delivery_id: None });
        self.backlog_bytes += len;
        self.transmit(id);
    }

    pub(super) fn finish_drain(&mut self, id: LinkId, drain: DrainId) {
        if let Some(sender) = self.sender_mut(id).filter(|sender| sender.drain == Drain::Requested(drain)) {
            sender.drain = Drain::Finishing;
            self.transmit(id);
        }
    }

    /// Writes as many of a link's frames as its credit and its session's window allow, and the `flow` that it owes.
    pub(super) fn transmit(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(&id).filter(|link| link.is_open()) else { return };
        let Some(session) = self.sessions.get_mut(&link.session) else { return };
        let Direction::Sending(sender) = &mut link.direction else { return };

        while !sender.is_blocked
            && let Some(mut message) = sender.queue.pop_front()
        {
            let has_started = message.delivery_id.is_some();
            let has_credit = has_started || link.credit > 0;
            if !has_credit || session.window == 0 {
                sender.queue.push_front(message);
                sender.is_blocked = has_credit;
                match (has_credit, has_started) {
                    (true, true) => session.blocked.push_front(id),
                    (true, false) => session.blocked.push_back(id),
                    (false, _) => {}
                }
                break;
            }

            let settled = sender.settled_flag(message.settled);
            let delivery_id = *message.delivery_id.get_or_insert(session.next_delivery_id);
            let mut transfer = Transfer { handle: link.handle, settled, ..Transfer::default() };
            transfer.delivery_id = Some(delivery_id);
            transfer.delivery_tag = Some(Bytes::copy_from_slice(&message.tag.to_be_bytes()));
            transfer.message_format = Some(0);

            if !has_started {
                session.next_delivery_id = delivery_id.wrapping_add(1);
                link.delivery_count = link.delivery_count.wrapping_add(1);
                link.credit -= 1;
                sender.started += 1;
                if !settled && !message.settled {
                    session.unsettled.insert(delivery_id, (id, message.tag));
                    sender.unsettled += 1;
                }
            }

            session.window -= 1;
            session.next_outgoing_id = session.next_outgoing_id.wrapping_add(1);
            self.backlog_bytes -= message.payload.len();
            let is_last = self.output.transfer(session.channel, transfer, &mut message.payload);
            self.backlog_bytes += message.payload.len();

            if !is_last {
                sender.queue.push_front(message);
            } else if settled && !message.settled {
                let outcome = Some(Outcome::Accepted);
                let disposition = Disposition { tag: message.tag, outcome, transaction: None, unsettled: None };
                self.events.push_back(Event::Disposition { link: id, disposition });
            }
        }

        // Clients disagree on whether a started message has used its credit, so no `flow` interrupts one.
        if sender.is_within_message() {
            return;
        }
        let is_drained = match sender.drain {
            Drain::None => false,
            Drain::Requested(_) => link.credit == 0,
            Drain::Finishing => link.credit == 0 || sender.queue.is_empty(),
        };
        if is_drained {
            sender.drain = Drain::None;
            link.delivery_count = link.delivery_count.wrapping_add(mem::take(&mut link.credit));
        }
        if mem::take(&mut link.owes_flow) || is_drained {
            let flow = Flow { drain: is_drained, ..link.flow(session) };
            self.output.frame(session.channel, &Performative::Flow(flow));
        }
    }

    /// Lets the links that wait for a session's window use it.
    pub(super) fn resume_blocked(&mut self, session: SessionId) {
        while let Some(id) =
            self.sessions.get_mut(&session).filter(|it| it.window > 0).and_then(|it| it.blocked.pop_front())
        {
            if let Some(sender) = self.sender_mut(id) {
                sender.is_blocked = false;
            }
            self.transmit(id);
        }
    }

    /// Drops the queued and unsettled messages of a link that is no longer active.
    pub(super) fn stop_sending(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(&id) else { return };
        let Some(session) = self.sessions.get_mut(&link.session) else { return };
        let Direction::Sending(sender) = &mut link.direction else { return };

        self.backlog_bytes -= mem::take(&mut sender.queue).iter().map(|it| it.payload.len()).sum::<usize>();
        if mem::take(&mut sender.is_blocked) {
            session.blocked.retain(|blocked| *blocked != id);
        }

        // Removing entries only when half of them are orphans keeps the cost per message constant.
        session.orphans += mem::take(&mut sender.unsettled);
        if session.orphans > session.unsettled.len() / 2 {
            session.unsettled.retain(|_, (link, _)| self.links.get(link).is_some_and(Link::is_active));
            session.orphans = 0;
        }
    }

    pub(super) fn on_disposition(&mut self, session: SessionId, frame: &DispositionFrame) {
        let Some(session) = self.sessions.get_mut(&session) else { return };
        let (first, last) = (frame.first, frame.last.unwrap_or(frame.first));
        let is_final = frame.settled || frame.state.outcome.is_some();
        let is_reversed = last.wrapping_sub(first) > u32::MAX / 2;
        if frame.role == Role::Sender || !is_final || is_reversed {
            return;
        }

        // The cost follows the deliveries that exist, not the width of the range.
        let ranges = if first <= last { [Some(first..=last), None] } else { [Some(first..=u32::MAX), Some(0..=last)] };
        for range in ranges.into_iter().flatten() {
            while let Some((&delivery_id, &(id, tag))) = session.unsettled.range(range.clone()).next() {
                session.unsettled.remove(&delivery_id);
                let link = self.links.get_mut(&id).filter(|link| link.is_active());
                let Some(Link { direction: Direction::Sending(sender), .. }) = link else {
                    session.orphans = session.orphans.saturating_sub(1);
                    continue;
                };

                sender.unsettled -= 1;
                let disposition = Disposition {
                    tag,
                    outcome: frame.state.outcome.clone(),
                    transaction: frame.state.transaction.clone(),
                    unsettled: (!frame.settled).then_some(DeliveryId(delivery_id)),
                };
                self.events.push_back(Event::Disposition { link: id, disposition });
            }
        }
    }
}

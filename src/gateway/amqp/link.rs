//! The handle through which a future serves one link. Its calls do nothing once the link has ended.

use super::{
    Wire,
    protocol::{Command, Credit, DeliveryId, DrainId, Error, LinkId, Outcome, Payload, Source, Target, condition},
};
use bytes::Bytes;
use highwater_broker::runtime::BytePermit;
use std::{cell::Cell, rc::Rc};
use tokio::sync::Notify;

/// A link of a connection. Clones refer to the same link.
#[derive(Clone)]
pub(super) struct Link(Rc<State>);

struct State {
    id: LinkId,
    wire: Rc<Wire>,
    credit: Cell<Credit>,
    /// The number of messages sent since the attach.
    sent: Cell<u64>,
    is_blocked: Cell<bool>,
    has_ended: Cell<bool>,
    is_detached: Cell<bool>,
    ended: Notify,
}

impl Link {
    pub(super) fn new(id: LinkId, wire: Rc<Wire>) -> Self {
        Self(Rc::new(State {
            id,
            wire,
            credit: Cell::default(),
            sent: Cell::new(0),
            is_blocked: Cell::new(false),
            has_ended: Cell::new(false),
            is_detached: Cell::new(false),
            ended: Notify::new(),
        }))
    }

    pub(super) fn id(&self) -> LinkId {
        self.0.id
    }

    /// Responds to the client's attach with these termini and offered capabilities.
    pub(super) fn accept(&self, source: Option<Source>, target: Option<Target>, capabilities: Vec<String>) {
        let source = source.map(Box::new);
        let target = target.map(Box::new);
        self.0.wire.apply(Command::Accept { link: self.0.id, source, target, capabilities });
    }

    /// Closes the link, or refuses it if it was not accepted. An error with the condition `connection:forced` closes
    /// the connection instead, so that the client fails over to another node.
    pub(super) fn close(&self, error: Error) {
        if error.condition == condition::CONNECTION_FORCED && !self.0.has_ended.get() {
            self.0.wire.close(error);
            self.detach(None);
        } else {
            self.detach(Some(error));
        }
    }

    /// Reports that the server is done with the link.
    pub(super) fn detach(&self, error: Option<Error>) {
        self.mark_ended();
        if !self.0.is_detached.replace(true) {
            self.0.wire.apply(Command::Detach { link: self.0.id, error });
        }
    }

    pub(super) fn mark_ended(&self) {
        self.0.has_ended.set(true);
        self.0.ended.notify_waiters();
    }

    /// Waits until either side has ended the link.
    pub(super) async fn ended(&self) {
        while !self.0.has_ended.get() {
            self.0.ended.notified().await;
        }
    }

    /// Lets the client send `count` more messages.
    pub(super) fn grant(&self, count: u32) {
        self.0.wire.apply(Command::Grant { link: self.0.id, count });
    }

    /// Settles a delivery in either direction. With a transaction, the outcome is provisional.
    pub(super) fn settle(&self, delivery: DeliveryId, outcome: Outcome, transaction: Option<Bytes>) {
        self.0.wire.apply(Command::Settle { link: self.0.id, delivery, outcome, transaction });
    }

    pub(super) fn set_credit(&self, credit: Credit) {
        self.0.credit.set(credit);
    }

    /// Returns the number of further messages that the client accepts.
    pub(super) fn credit(&self) -> u64 {
        if self.0.has_ended.get() { 0 } else { self.0.credit.get().limit.saturating_sub(self.0.sent.get()) }
    }

    /// Returns the client's request for the messages that are available now, if it has made one.
    pub(super) fn drain(&self) -> Option<DrainId> {
        self.0.credit.get().drain.filter(|_| !self.0.has_ended.get())
    }

    /// Gives up the remaining credit, unless the client has changed it since this request.
    pub(super) fn finish_drain(&self, drain: DrainId) {
        if self.drain() == Some(drain) {
            self.0.credit.set(Credit { limit: self.0.sent.get(), drain: None });
            self.0.wire.apply(Command::Drained { link: self.0.id, drain });
        }
    }

    /// Whether the connection takes another message. If not, the link's consumer is told when it does.
    pub(super) fn has_room(&self) -> bool {
        let has_room = self.0.wire.has_room();
        if !has_room && !self.0.is_blocked.replace(true) {
            self.0.wire.block(self.0.id);
        }
        has_room
    }

    /// Returns the size of the messages to send at once. One message may exceed it.
    pub(super) fn burst_bytes(&self) -> u32 {
        self.0.wire.burst_bytes()
    }

    pub(super) fn mark_unblocked(&self) {
        self.0.is_blocked.set(false);
    }

    /// Sends a message. `permit` is of the response pool, and is released as the message is written.
    pub(super) fn send(&self, tag: u64, settled: bool, payload: Payload, permit: Option<BytePermit>) {
        if self.0.has_ended.get() {
            return;
        }
        if let Some(permit) = permit {
            self.0.wire.hold(permit);
        }
        self.0.sent.set(self.0.sent.get() + 1);
        self.0.wire.apply(Command::Send { link: self.0.id, tag, settled, payload });
    }
}

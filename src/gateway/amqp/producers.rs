//! Links on which the client sends: their targets, their attach and their credit.

use super::{
    Context, Link, address,
    message::DestinationKind,
    protocol::{Attach, Error, Target, condition},
    temporary::{self, OwnedTemporary},
};
use highwater_broker::operations::on_demand::{JmsAddress, JmsKind as Kind};
use highwater_protocol::{api::ReplyAddress, types::security::Operation};
use std::{cell::Cell, rc::Rc};

/// The credit of a link. Memory is bounded by the pools, so it only has to cover the messages of a round trip.
const CREDIT: u32 = 2_048;
/// The credit of a link whose client has a quota, and would otherwise fill the pool with messages that wait for it.
const THROTTLED_CREDIT: u32 = 64;
/// The capabilities of a transaction coordinator.
const COORDINATOR_CAPABILITIES: [&str; 3] =
    ["amqp:local-transactions", "amqp:multi-txns-per-ssn", "amqp:multi-ssns-per-txn"];

/// The place to which a message is sent.
#[derive(Clone)]
pub(super) enum Destination {
    Stored(Rc<JmsAddress>),
    Temporary(ReplyAddress),
}

impl Destination {
    pub(super) fn parse(context: &Context, address: &str, kind: Option<DestinationKind>) -> Result<Self, Error> {
        // An address of this form is never created as a topic.
        if let Ok(address) = address.parse() {
            return Ok(Self::Temporary(address));
        }

        let kind = match kind {
            None => None,
            Some(DestinationKind::Queue) => Some(Kind::Queue),
            Some(DestinationKind::Topic) => Some(Kind::Topic),
            Some(DestinationKind::TemporaryQueue | DestinationKind::TemporaryTopic) => {
                let description = "the temporary destination does not exist: this cluster did not create its address";
                return Err(Error::new(condition::NOT_FOUND, description));
            }
        };
        Ok(Self::Stored(Rc::new(address::parse(context, address, kind)?)))
    }

    /// Checks that the caller may send here, and creates a missing topic.
    async fn check(&self, context: &Context) -> Result<(), Error> {
        match self {
            Self::Stored(address) => {
                context.broker.check(Operation::Write, (&address.topic).into())?;
                address::find_target(context, address).await.map(drop)
            }
            Self::Temporary(address) => temporary::check_exists(context, *address).await,
        }
    }
}

/// What a link does with its messages.
pub(super) enum Route {
    Fixed(Destination),
    /// Each message names its destination.
    Anonymous,
    /// The messages declare and discharge transactions.
    Coordinator,
}

impl Route {
    pub(super) fn of(context: &Context, target: Option<&Target>) -> Result<Self, Error> {
        let Some(target) = target else {
            return Err(Error::new(
                condition::INVALID_FIELD,
                "the link has no target; set one, with or without address",
            ));
        };
        if target.is_coordinator {
            return Ok(Self::Coordinator);
        }
        let Some(address) = target.address.as_deref().filter(|address| !address.is_empty()) else {
            return Ok(Self::Anonymous);
        };

        Destination::parse(context, address, DestinationKind::declared_by(&target.capabilities)).map(Self::Fixed)
    }
}

/// A link on which the client sends.
pub(super) struct Producer {
    pub(super) link: Link,
    pub(super) route: Route,
    /// The destination that the link has created.
    pub(super) temporary: Cell<Option<OwnedTemporary>>,
    credit: u32,
    /// The number of finished messages whose credit was not granted again.
    finished: Cell<u32>,
}

impl Producer {
    pub(super) fn new(context: &Context, link: Link, route: Route, temporary: Option<OwnedTemporary>) -> Self {
        let credit = if context.broker.meter().is_limited() { THROTTLED_CREDIT } else { CREDIT };
        Self { link, route, temporary: Cell::new(temporary), credit, finished: Cell::new(0) }
    }

    /// Accepts the link if its destination can be used, and otherwise refuses it.
    pub(super) async fn open(&self, context: &Context, attach: Attach) {
        let Attach { source, mut target, .. } = attach;
        if let Route::Fixed(destination) = &self.route
            && let Err(error) = destination.check(context).await
        {
            return self.link.close(error);
        }

        if let Some(target) = target.as_mut().filter(|target| target.is_coordinator) {
            target.capabilities = COORDINATOR_CAPABILITIES.map(String::from).into();
        }
        self.link.accept(source, target, Vec::new());
        self.link.grant(self.credit);
    }

    /// Returns the credit of a message that is finished. Credit is granted in steps, to save frames.
    pub(super) fn return_credit(&self) {
        self.finished.set(self.finished.get() + 1);
        if self.finished.get() >= self.credit / 4 {
            self.link.grant(self.finished.take());
        }
    }
}

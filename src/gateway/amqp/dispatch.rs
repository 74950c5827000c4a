//! The links of a connection. Passes the state machine's events to them, and runs their futures.
//!
//! **Invariant:** events are handled without waiting, in the order of their frames. An acknowledgement is therefore in
//! its transaction before the commit that follows it is started.

use super::{
    Context, Link, Wire,
    consumers::{self, Consumer},
    message::DestinationKind,
    producers::{Producer, Route},
    protocol::{Attach, Command, Disposition, Error, Event, LinkEnd, LinkId, Outcome, Role, condition},
    publish::Publisher,
    temporary::OwnedTemporary,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::LocalBoxFuture, stream::FuturesUnordered};
use highwater_broker::{operations::NameClaim, quota::overloaded_error, runtime::BytePermit};
use highwater_protocol::api::Kind;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    mem,
    rc::Rc,
    task::{self, Poll},
    time::Duration,
};

/// Time that a consumer has after the end of its link to store its verdicts.
const LINK_END_TIMEOUT: Duration = Duration::from_secs(10);
/// Size in bytes up to which an attach is not accounted for. The number of links bounds these.
const FREE_ATTACH_BYTES: u64 = 2 << 10;

pub(super) struct Dispatcher {
    context: Rc<Context>,
    wire: Rc<Wire>,
    tasks: RefCell<FuturesUnordered<LocalBoxFuture<'static, ()>>>,
    links: RefCell<BTreeMap<LinkId, Entry>>,
    publisher: Publisher,
    client_id: Cell<Option<NameClaim>>,
    /// The client's violation of the protocol, for the log.
    failure: Cell<Option<Error>>,
}

struct Entry {
    served: Served,
    /// Covers a large attach, whose names and filters the link keeps.
    _permit: Option<Box<BytePermit>>,
}

#[derive(Clone)]
enum Served {
    Producer(Rc<Producer>),
    Consumer(Link, Rc<Consumer>),
}

impl Dispatcher {
    pub(super) fn new(context: Rc<Context>, wire: Rc<Wire>, client_id: Option<NameClaim>) -> Self {
        Self {
            publisher: Publisher::new(context.clone()),
            context,
            wire,
            tasks: RefCell::default(),
            links: RefCell::default(),
            client_id: Cell::new(client_id),
            failure: Cell::new(None),
        }
    }

    /// Runs the futures of all links. Returns once they have ended after [`finish`](Self::finish). A future that
    /// [`receive`](Self::receive) adds does not wake the task, so poll this after the code that calls it.
    pub(super) async fn run(&self) {
        let dispatch = async {
            loop {
                self.wire.news().await;
                self.dispatch();
            }
        };
        let unblock = async {
            loop {
                for id in self.wire.unblocked().await {
                    if let Some(Served::Consumer(link, consumer)) = self.find(id) {
                        link.mark_unblocked();
                        consumer.flow();
                    }
                }
            }
        };
        let poll_tasks = poll_fn(|context| {
            let _ = self.poll_tasks(context);
            Poll::<()>::Pending
        });

        tokio::select! {
            biased;
            () = dispatch => {}
            () = self.publisher.run() => {}
            () = unblock => {}
            () = poll_tasks => {}
        }
        poll_fn(|context| self.poll_tasks(context)).await;
    }

    /// Runs the futures that can make progress. Ready if none is left.
    fn poll_tasks(&self, context: &mut task::Context<'_>) -> Poll<()> {
        let mut tasks = self.tasks.borrow_mut();
        while std::task::ready!(tasks.poll_next_unpin(context)).is_some() {}
        Poll::Ready(())
    }

    /// Ends the links of a connection that is closed. Returns the client's violation of the protocol, if there was one.
    pub(super) fn finish(&self) -> Option<Error> {
        self.dispatch();
        self.publisher.close();
        // A client that fails over must get its id at the next node.
        self.client_id.set(None);
        self.failure.take()
    }

    /// Handles the events that no frame has caused.
    fn dispatch(&self) {
        self.handle_events(0, &mut BytePermit::for_internal_request());
    }

    /// Handles a frame. `permit` covers it and the incomplete messages; a complete message takes its part.
    pub(super) fn receive(&self, frame: Bytes, permit: &mut BytePermit) {
        let frame_bytes = frame.len() as u64;
        self.wire.receive(frame);
        self.handle_events(frame_bytes, permit);
    }

    fn handle_events(&self, frame_bytes: u64, permit: &mut BytePermit) {
        for id in self.wire.take_detached() {
            self.remove(id);
        }

        while let Some(event) = self.wire.next_event() {
            match event {
                Event::Attach { link, attach, .. } => {
                    let link = Link::new(link, self.wire.clone());
                    if let Err(error) = self.attach(link.clone(), *attach, frame_bytes) {
                        link.close(error);
                    }
                }
                Event::Message { link, message } => {
                    if let Some(Served::Producer(producer)) = self.find(link) {
                        // An overdraft covers one message, so it cannot stay with the incomplete ones.
                        let permit = match self.wire.partial_bytes() == 0 || permit.is_overdrawn() {
                            true => mem::replace(permit, BytePermit::for_internal_request()),
                            false => permit.split(message.payload.as_ref().map_or(0, Bytes::len) as u64 + frame_bytes),
                        };
                        self.publisher.push(producer, message, permit);
                    }
                }
                Event::Credit { link, credit } => {
                    if let Some(Served::Consumer(link, consumer)) = self.find(link) {
                        link.set_credit(credit);
                        consumer.flow();
                    }
                }
                Event::Disposition { link, disposition } => {
                    if let Some(Served::Consumer(link, consumer)) = self.find(link) {
                        self.settle(&link, &consumer, disposition);
                    }
                }
                Event::LinkEnded { link, cause } => self.end_link(link, cause),
                Event::Close { .. } => {
                    // The client may connect again as soon as it has the response.
                    self.client_id.set(None);
                    self.wire.apply(Command::Close { error: None });
                }
                Event::Failed(error) => self.failure.set(Some(error)),
                // The handshake has taken the only one.
                Event::Open(_) => {}
            }
        }
    }

    fn find(&self, id: LinkId) -> Option<Served> {
        self.links.borrow().get(&id).map(|entry| entry.served.clone())
    }

    fn remove(&self, id: LinkId) -> Option<Served> {
        let entry = self.links.borrow_mut().remove(&id);
        entry.map(|entry| entry.served)
    }

    fn attach(&self, link: Link, mut attach: Attach, frame_bytes: u64) -> Result<(), Error> {
        let context = self.context.clone();
        let permit = (frame_bytes > FREE_ATTACH_BYTES).then(|| context.held_pool.try_acquire(frame_bytes));
        let permit = permit.transpose().map_err(|full| overloaded_error(&full))?;
        let temporary = self.create_dynamic_node(&mut attach)?;
        let id = link.id();

        let served = if matches!(attach.role, Role::Sender) {
            let producer =
                Rc::new(Producer::new(&context, link, Route::of(&context, attach.target.as_ref())?, temporary));
            let opening = producer.clone();
            self.spawn(Box::pin(async move {
                context.broker.meter().admit_before_routing(Kind::Metadata).await;
                opening.open(&context, attach).await;
            }));
            Served::Producer(producer)
        } else {
            let (consumer, serving) = consumers::attach(context.clone(), link.clone(), attach);
            self.spawn(Box::pin(run_consumer(context, link.clone(), serving, temporary)));
            Served::Consumer(link, consumer)
        };

        self.links.borrow_mut().insert(id, Entry { served, _permit: permit.map(Box::new) });
        Ok(())
    }

    /// Creates the temporary destination that an attach asks for, and puts its address into the attach.
    fn create_dynamic_node(&self, attach: &mut Attach) -> Result<Option<OwnedTemporary>, Error> {
        let (address, capabilities) = match (&attach.role, &mut attach.source, &mut attach.target) {
            (Role::Sender, _, Some(target)) if target.dynamic => (&mut target.address, &target.capabilities),
            (Role::Receiver, Some(source), _) if source.dynamic => (&mut source.address, &source.capabilities),
            _ => return Ok(None),
        };

        let temporary = OwnedTemporary::create(&self.context, capabilities)?;
        *address = Some(temporary.0.address.to_string());
        if matches!(temporary.0.kind, DestinationKind::TemporaryTopic) {
            self.spawn(consumers::discard_unsubscribed(temporary.0.clone()));
        }
        Ok(Some(temporary))
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.tasks.borrow().push(task);
    }

    fn settle(&self, link: &Link, consumer: &Consumer, disposition: Disposition) {
        let Disposition { tag, outcome, transaction, unsettled } = disposition;
        let confirmation = unsettled.map(|id| (id, outcome.clone().unwrap_or(Outcome::Released)));

        match &transaction {
            None => consumer.settle(tag, outcome),
            Some(id) => {
                let staged = self.publisher.transactions.with_acks(id, |acks| consumer.stage(tag, outcome, acks));
                if let Err(error) = staged {
                    link.close(error);
                    return self.end_link(link.id(), LinkEnd::Lost);
                }
            }
        }
        if let Some((id, outcome)) = confirmation {
            link.settle(id, outcome, transaction);
        }
    }

    fn end_link(&self, id: LinkId, cause: LinkEnd) {
        match self.remove(id) {
            Some(Served::Producer(producer)) => {
                producer.link.mark_ended();
                self.publisher.end_link(producer);
            }
            Some(Served::Consumer(link, consumer)) => {
                link.mark_ended();
                consumer.end(cause);
            }
            None => {}
        }
    }
}

/// Runs a consumer's future, and then confirms the end of its link.
async fn run_consumer(
    context: Rc<Context>,
    link: Link,
    serving: LocalBoxFuture<'static, ()>,
    temporary: Option<OwnedTemporary>,
) {
    context.broker.meter().admit_before_routing(Kind::Metadata).await;
    let overdue = async {
        link.ended().await;
        Box::pin(tokio::time::sleep(LINK_END_TIMEOUT)).await;
    };
    let error = tokio::select! {
        biased;
        () = serving => None,
        () = overdue => {
            let description = "timed out closing the consumer: its last acknowledgements, or the deletion of its \
                               subscription, may not be stored; see `highwater cluster status`";
            Some(Error::new(condition::INTERNAL_ERROR, description))
        }
    };

    drop(temporary);
    link.detach(error);
}

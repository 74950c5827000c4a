//! Mailboxes: the messages of temporary destinations, in the memory of the connection that owns them.
//!
//! A temporary queue has one mailbox, and a temporary topic one for each subscription. A message counts against the
//! connection's share of the reply pool until the last mailbox is done with it.

use super::{
    feed::{Budget, Taken},
    receipt::{Receipt, next_attempt},
};
use crate::amqp::{
    Temporary,
    protocol::{Error, condition},
};
use crate::delivery::to_delivery;
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use highwater_broker::{operations::HeldReply, runtime::BytePermit};
use highwater_client::Delivery;
use highwater_protocol::{
    api::Verdict,
    filter::Filter,
    types::{PRIORITY_HEADER, PRIORITY_MAX, TopicName, parse_priority},
};
use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    rc::{Rc, Weak},
};
use tokio::sync::{Mutex, watch};

/// The mailboxes of one temporary destination.
#[derive(Default)]
pub(in crate::amqp) struct TemporaryState {
    /// The mailbox of a queue, from its first consumer on.
    queue: OnceCell<Rc<Mailbox>>,
    /// The mailboxes that get new messages.
    mailboxes: RefCell<Vec<Weak<Mailbox>>>,
    /// The number of messages so far.
    count: Cell<u64>,
}

/// The position of a message in a mailbox: by falling priority, and then by arrival.
type Rank = (u8, u64);

#[derive(Default)]
struct Mailbox {
    /// The name of a shared subscription.
    name: Option<String>,
    /// The condition on the messages that enter.
    filter: Option<Filter>,
    /// The messages that wait, each with the number of its next delivery.
    messages: RefCell<BTreeMap<Rank, (Rc<Message>, u32)>>,
    /// Signals that a message was added.
    added: watch::Sender<()>,
    /// The line of the waiting links without a selector, which gives them messages in turns. Each holds a reference.
    line: Rc<Mutex<()>>,
}

struct Message {
    record: Delivery,
    _permit: Rc<BytePermit>,
}

impl Mailbox {
    fn insert(&self, rank: Rank, message: Rc<Message>, attempt: u32) {
        self.messages.borrow_mut().insert(rank, (message, attempt));
        self.added.send_replace(());
    }
}

pub(super) struct MailboxReceipt {
    mailbox: Rc<Mailbox>,
    rank: Rank,
    message: Rc<Message>,
    attempt: u32,
}

impl MailboxReceipt {
    pub(super) fn settle(self, verdict: &Verdict) {
        if let Some(attempt) = next_attempt(self.attempt, verdict) {
            self.mailbox.insert(self.rank, self.message, attempt);
        }
    }
}

/// One link's access to a mailbox.
pub(super) struct MailboxReader {
    temporary: Rc<Temporary>,
    mailbox: Rc<Mailbox>,
    /// The condition on the messages that the link takes.
    filter: Option<Filter>,
    added: watch::Receiver<()>,
    is_browser: bool,
}

impl MailboxReader {
    /// Opens a consumer of a temporary queue.
    pub(super) fn consume(temporary: Rc<Temporary>, filter: Option<Filter>) -> Self {
        let mailbox = queue_of(&temporary.consumers).clone();
        Self::new(temporary, mailbox, filter)
    }

    /// Opens a browser of the messages that wait in a temporary queue now.
    pub(super) fn browse(temporary: Rc<Temporary>, filter: Option<Filter>) -> Result<Self, Error> {
        let queue = queue_of(&temporary.consumers);
        collect(&temporary)?;
        let copy = Rc::new(Mailbox { messages: queue.messages.clone(), ..Mailbox::default() });
        Ok(Self { is_browser: true, ..Self::new(temporary, copy, filter) })
    }

    /// Subscribes to a temporary topic. Links that give the same `name` share their messages.
    pub(super) fn subscribe(
        temporary: Rc<Temporary>,
        name: Option<String>,
        filter: Option<Filter>,
    ) -> Result<Self, Error> {
        collect(&temporary)?;
        let mut mailboxes = temporary.consumers.mailboxes.borrow_mut();
        mailboxes.retain(|mailbox| mailbox.strong_count() > 0);

        let is_same = |mailbox: &Rc<Mailbox>| name.is_some() && mailbox.name == name && mailbox.filter == filter;
        let shared = mailboxes.iter().filter_map(Weak::upgrade).find(is_same);
        let mailbox = shared.unwrap_or_else(|| {
            let mailbox = Rc::new(Mailbox { name, filter, ..Mailbox::default() });
            mailboxes.push(Rc::downgrade(&mailbox));
            mailbox
        });
        drop(mailboxes);
        Ok(Self::new(temporary, mailbox, None))
    }

    fn new(temporary: Rc<Temporary>, mailbox: Rc<Mailbox>, filter: Option<Filter>) -> Self {
        let mut added = mailbox.added.subscribe();
        added.mark_changed();
        Self { temporary, mailbox, filter, added, is_browser: false }
    }

    /// Waits until there may be a message to take. Cancel safe.
    pub(super) async fn wait(&mut self) -> Result<(), Error> {
        if self.filter.is_some() {
            self.wait_for_addition().await?;
            // Only a `take` that has seen all messages clears the signal.
            self.added.mark_changed();
            return Ok(());
        }

        let line = self.mailbox.line.clone();
        let _turn = line.lock().await;
        while self.mailbox.messages.borrow().is_empty() {
            self.wait_for_addition().await?;
        }
        Ok(())
    }

    async fn wait_for_addition(&mut self) -> Result<(), Error> {
        loop {
            tokio::select! {
                biased;
                _ = self.added.changed() => return Ok(()),
                replies = self.temporary.receive(usize::MAX) => distribute(&self.temporary, replies.map_err(deleted)?),
            }
        }
    }

    pub(super) fn take(&mut self, budget: &mut Budget) -> Result<Vec<Taken>, Error> {
        collect(&self.temporary)?;
        let mut messages = self.mailbox.messages.borrow_mut();
        // The links in the line get equal parts of a burst.
        budget.limit_count(messages.len().div_ceil(Rc::strong_count(&self.mailbox.line)).max(1));

        let mut ranks = Vec::new();
        for (rank, (message, _)) in messages.iter() {
            if !budget.is_left() {
                break;
            }
            if self.filter.as_ref().is_none_or(|filter| filter.matches(&message.record.headers)) {
                budget.spend(&message.record);
                ranks.push(*rank);
            }
        }
        if budget.is_left() {
            self.added.mark_unchanged();
        }

        let take = |rank: Rank| {
            let (message, attempt) = messages.remove(&rank)?;
            let record = Delivery { attempt, ..message.record.clone() };
            let receipt = MailboxReceipt { mailbox: self.mailbox.clone(), rank, message, attempt };
            Some((record, if self.is_browser { Receipt::Copy } else { Receipt::Mailbox(receipt) }))
        };
        Ok(ranks.into_iter().filter_map(take).collect())
    }
}

/// Empties a temporary topic into its subscriptions until it is deleted, so that messages for nobody do not fill it.
pub(in crate::amqp) fn discard_unsubscribed(temporary: Rc<Temporary>) -> LocalBoxFuture<'static, ()> {
    Box::pin(async move {
        while let Ok(replies) = temporary.receive(usize::MAX).await {
            distribute(&temporary, replies);
        }
    })
}

fn queue_of(state: &TemporaryState) -> &Rc<Mailbox> {
    state.queue.get_or_init(|| {
        let mailbox = Rc::new(Mailbox::default());
        state.mailboxes.borrow_mut().push(Rc::downgrade(&mailbox));
        mailbox
    })
}

/// Moves the messages that have arrived into the mailboxes.
fn collect(temporary: &Temporary) -> Result<(), Error> {
    if let Some(replies) = temporary.receive(usize::MAX).now_or_never() {
        distribute(temporary, replies.map_err(deleted)?);
    }
    Ok(())
}

fn deleted<E>(_: E) -> Error {
    Error::new(condition::RESOURCE_DELETED, "the temporary destination was deleted")
}

fn distribute(temporary: &Temporary, replies: Vec<HeldReply>) {
    let Ok(topic) = temporary.address.to_string().parse::<TopicName>() else { return };
    let TemporaryState { mailboxes, count, .. } = &temporary.consumers;
    let mailboxes: Vec<_> = mailboxes.borrow().iter().filter_map(Weak::upgrade).collect();

    for HeldReply { batch, permit } in replies {
        let permit = Rc::new(permit);
        for mut record in batch.records().map_while(Result::ok) {
            record.offset = count.replace(count.get() + 1);
            let record = to_delivery(topic.clone(), 0, record, 1);

            let rank = (PRIORITY_MAX - priority_of(&record), record.offset);
            let message = Rc::new(Message { record, _permit: permit.clone() });
            for mailbox in &mailboxes {
                if mailbox.filter.as_ref().is_none_or(|filter| filter.matches(&message.record.headers)) {
                    mailbox.insert(rank, message.clone(), 1);
                }
            }
        }
    }
}

pub(super) fn priority_of(record: &Delivery) -> u8 {
    let header = record.headers.iter().rfind(|header| header.name == PRIORITY_HEADER);
    parse_priority(header.and_then(|header| header.value.as_deref()))
}

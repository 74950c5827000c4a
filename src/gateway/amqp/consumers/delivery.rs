//! The future of a link: it opens the feed, sends messages within the client's credit, and cleans up.

use super::{
    Consumer, client_for_link,
    feed::{Feed, READ_AHEAD_BYTES, Taken},
    receipt::Receipt,
    source::{self, Opened},
    wildcard::Wildcard,
};
use crate::amqp::{
    message,
    protocol::{Attach, DrainId, Error, LinkEnd, SenderSettleMode},
};
use highwater_broker::operations::on_demand::JmsKind;
use highwater_broker::{operations::on_demand::Subscription, runtime::Claim};
use highwater_protocol::{api::Verdict, clock, limits};
use std::{pin::pin, rc::Rc, time::Duration};
use tokio::time::{sleep, timeout};

/// Number of unsettled messages at which a link stops sending. A session may receive many before it acknowledges.
pub(super) const UNSETTLED_MAX: usize = limits::QUEUE_LEASED_MAX;
/// Number of messages that a link takes at once.
const TAKE_COUNT_MAX: u32 = 1_000;
/// Time after which a drain is answered although some partition has no leader. Qpid JMS waits for 60 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for room in the response pool, after which the messages go back to their feed.
const POOL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a link that waits for the connection's output keeps its read-ahead even if the pool has no room. The
/// links of a busy connection wait after every message, and would otherwise read their records many times.
const READ_AHEAD_GRACE: Duration = Duration::from_secs(1);

pub(super) async fn serve(consumer: Rc<Consumer>, attach: Box<Attach>) {
    let Consumer { context, link, .. } = &*consumer;
    let client = client_for_link(context);
    let is_presettled = attach.sender_settle_mode == SenderSettleMode::Settled;
    let Opened { feed, kind, mut subscription, wildcard } =
        match Box::pin(source::open(context, &client, link, *attach)).await {
            Ok(opened) => opened,
            Err(error) => return link.close(error),
        };

    let mut sender = Sender { consumer: &consumer, feed, wildcard, kind, is_presettled, next_tag: 0 };
    let mut result = sender.run().await;

    // If the feed has failed, the link has not ended yet.
    consumer.return_unsettled();
    if let Feed::Queue { consumer: push_consumer, .. } = &sender.feed {
        push_consumer.stop_pacing();
    }
    // A client that fails over must not find its own subscription in use.
    subscription.iter_mut().for_each(Subscription::release);
    consumer.returns.stored().await;
    consumer.removals.stored().await;
    sender.feed.close().await;
    if let Some(subscription) = subscription {
        let left = subscription.leave(&context.broker, consumer.end.get() == Some(LinkEnd::Closed));
        result = result.and(Box::pin(left).await.map_err(Error::from_subscription));
    }
    if let Err(error) = result {
        link.close(error);
    }
}

/// What a link has to do next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Pause,
    Send,
    Drain(DrainId),
    End,
}

impl Consumer {
    /// Returns the number of messages to take now.
    fn capacity(&self) -> u32 {
        let room = if self.link.has_room() { UNSETTLED_MAX.saturating_sub(self.unsettled.borrow().len()) } else { 0 };
        u32::try_from(self.link.credit().min(room as u64)).unwrap_or(u32::MAX).min(TAKE_COUNT_MAX)
    }

    fn work(&self) -> Work {
        match self.link.drain() {
            _ if self.end.get().is_some() => Work::End,
            Some(drain) if self.link.has_room() => Work::Drain(drain),
            None if self.capacity() > 0 => Work::Send,
            _ => Work::Pause,
        }
    }

    /// Runs a cancel-safe `step` for as long as the link has this `work`.
    async fn during<T>(&self, work: Work, step: impl Future<Output = T>) -> Option<T> {
        let mut step = pin!(step);
        while self.work() == work {
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                result = &mut step => return Some(result),
            }
        }
        None
    }
}

struct Sender<'a> {
    consumer: &'a Consumer,
    feed: Feed,
    wildcard: Option<Box<Wildcard>>,
    /// The kind of stored destination that the client has asked for, if it has named one.
    kind: Option<JmsKind>,
    is_presettled: bool,
    next_tag: u64,
}

impl Sender<'_> {
    /// Sends messages until the link ends or its feed fails.
    async fn run(&mut self) -> Result<(), Error> {
        let consumer = self.consumer;
        loop {
            let result = match consumer.work() {
                Work::End => return Ok(()),
                Work::Pause => {
                    self.pause().await;
                    continue;
                }
                Work::Drain(drain) => Box::pin(self.drain(drain)).await,
                Work::Send => self.send_next().await,
            };
            if let Err(error) = result {
                // A topic that is deleted or no longer readable only leaves a wildcard.
                let Some(wildcard) = &mut self.wildcard else { return Err(error) };
                if !Box::pin(wildcard.refresh(&consumer.context, &mut self.feed)).await? {
                    return Err(error);
                }
            }
        }
    }

    /// Waits for messages while the link has credit, and sends them.
    async fn send_next(&mut self) -> Result<(), Error> {
        self.follow_wildcard().await?;
        let Self { consumer, feed, wildcard, .. } = self;
        let has_messages = async {
            let Some(wildcard) = wildcard else { return feed.wait().await.map(|()| true) };
            tokio::select! {
                biased;
                () = wildcard.changed() => Ok(false),
                waited = feed.wait() => waited.map(|()| true),
            }
        };
        if consumer.during(Work::Send, has_messages).await.transpose()? == Some(true) {
            Box::pin(self.send_available()).await?;
        }
        Ok(())
    }

    async fn follow_wildcard(&mut self) -> Result<(), Error> {
        match &mut self.wildcard {
            Some(wildcard) => Box::pin(wildcard.update(&self.consumer.context, &mut self.feed)).await,
            None => Ok(()),
        }
    }

    /// Waits until the link has work again. What its feed has read ahead is in the pool meanwhile, or is dropped.
    async fn pause(&mut self) {
        let consumer = self.consumer;
        let reads_ahead = self.feed.reads_ahead();
        let permit = reads_ahead.then(|| consumer.context.try_hold_read_ahead(READ_AHEAD_BYTES)).flatten();
        let must_suspend = reads_ahead && permit.is_none();
        if must_suspend {
            if consumer.link.credit() > 0
                && consumer.during(Work::Pause, Box::pin(sleep(READ_AHEAD_GRACE))).await.is_none()
            {
                return;
            }
            self.feed.set_suspended(true);
        }

        consumer.during(Work::Pause, std::future::pending::<()>()).await;
        if must_suspend {
            self.feed.set_suspended(false);
        }
    }

    /// Sends the messages that exist now, and then gives up the remaining credit. Returns early if the client sends
    /// new credit, or the connection has no room.
    async fn drain(&mut self, drain: DrainId) -> Result<(), Error> {
        let consumer = self.consumer;
        let work = Work::Drain(drain);
        if consumer.capacity() > 0 {
            consumer.context.sends_stored().await;
            self.follow_wildcard().await?;
            self.feed.begin_drain().await?;
        }

        let deadline = clock::now() + DRAIN_TIMEOUT;
        while consumer.capacity() > 0 && clock::now() < deadline {
            let catch_up = tokio::time::timeout_at(deadline, self.feed.catch_up());
            match consumer.during(work, catch_up).await {
                Some(caught_up) => caught_up.unwrap_or(Ok(()))?,
                None => return Ok(()),
            }
            match self.send_available().await? {
                Some(0) => break,
                Some(_) => {}
                None => drop(consumer.during(work, self.feed.wait()).await.transpose()?),
            }
        }

        if consumer.work() == work {
            consumer.link.finish_drain(drain);
        }
        Ok(())
    }

    /// Takes messages and sends them. Returns their number, or `None` if there may be some that are out of reach.
    async fn send_available(&mut self) -> Result<Option<usize>, Error> {
        let Consumer { context, returns, .. } = self.consumer;
        let _turn = loop {
            returns.stored().await;
            let turn = context.consumers.takes.acquire().await;
            if returns.is_empty() {
                break turn;
            }
        };

        let count = self.consumer.capacity();
        if count == 0 {
            return Ok(None);
        }
        let Some(taken) = self.feed.take(count, self.consumer.link.burst_bytes()).await? else { return Ok(None) };
        let count = taken.len();
        if count > 0 {
            self.send(taken).await;
        }
        Ok(Some(count))
    }

    async fn send(&mut self, taken: Vec<Taken>) {
        let consumer = self.consumer;
        let now_ms = consumer.context.env().now_ms();
        let mut messages = Vec::with_capacity(taken.len());
        let mut bytes = 0;
        for (record, receipt) in taken {
            if message::is_expired(&record.headers, now_ms) {
                consumer.submit(receipt, Verdict::Expire);
                continue;
            }
            if self.kind.is_some_and(|kind| message::is_for_namesake(&record, kind)) {
                consumer.submit(receipt, Verdict::Accept);
                continue;
            }
            let encode = if self.wildcard.is_some() { message::encode_for_wildcard } else { message::encode };
            let payload = encode(&record, record.attempt.saturating_sub(1), now_ms);
            bytes += payload.len() as u64;
            messages.push((payload, receipt));
        }

        let reserving = consumer.context.pools.response.reserve(bytes, Claim::whole(bytes));
        let mut permit = timeout(POOL_TIMEOUT, reserving).await.ok();
        // The client may have taken back credit meanwhile.
        let credit = if permit.is_some() { consumer.link.credit() } else { 0 };
        let count = usize::try_from(credit).unwrap_or(usize::MAX).min(messages.len());
        for (_, receipt) in messages.split_off(count) {
            consumer.submit(receipt, Verdict::Return);
        }

        for (index, (payload, receipt)) in messages.into_iter().enumerate() {
            let tag = self.next_tag;
            self.next_tag += 1;
            consumer.link.send(tag, self.is_presettled, payload, permit.take_if(|_| index + 1 == count));
            match receipt {
                Receipt::Copy => {}
                receipt if self.is_presettled => consumer.submit(receipt, Verdict::Accept),
                receipt => drop(consumer.unsettled.borrow_mut().insert(tag, receipt)),
            }
        }
    }
}

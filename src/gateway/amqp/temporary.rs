//! Temporary queues and topics, which are the broker's reply destinations: their creation, and sends to them.
//!
//! **Invariants**
//! - A temporary destination lasts as long as the link that created it.
//! - A connection's messages to one destination arrive in order, and a slow destination delays no other.

use super::{
    Context,
    consumers::TemporaryState,
    message::{DestinationKind, Message},
    protocol::{Error, condition},
};
use bytes::Bytes;
use highwater_broker::{
    operations::HeldReply,
    runtime::{BytePermit, Phase},
    security::quota::overloaded_error,
};
use highwater_protocol::{
    api::{Code, Kind, Refused, ReplyAddress},
    batch::Builder,
    clock,
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::sleep,
};

/// Longest wait for room in a destination that is full.
const FULL_TIMEOUT: Duration = Duration::from_secs(10);
const FULL_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Longest delivery delay, during which the message is in the memory of its sender's node.
const DELAY_MAX: Duration = Duration::from_secs(3_600);

/// A temporary destination of this connection.
pub(super) struct Temporary {
    pub(super) address: ReplyAddress,
    pub(super) kind: DestinationKind,
    pub(super) consumers: TemporaryState,
    context: Rc<Context>,
}

impl Temporary {
    /// Waits for messages, and removes the oldest: at least one, and more up to `bytes_max`. Fails once the destination
    /// is deleted. Cancel safe.
    pub(super) async fn receive(&self, bytes_max: usize) -> Result<Vec<HeldReply>, Refused> {
        self.context.broker().receive_replies(&self.context.reply_owner, self.address, bytes_max).await
    }
}

/// Deletes a temporary destination when it is dropped.
pub(super) struct OwnedTemporary(pub(super) Rc<Temporary>);

impl OwnedTemporary {
    /// Creates a topic if a terminus with these capabilities asks for one, and otherwise a queue.
    pub(super) fn create(context: &Rc<Context>, capabilities: &[String]) -> Result<Self, Error> {
        let is_topic = capabilities.iter().any(|capability| capability == "temporary-topic" || capability == "topic");
        let kind = if is_topic { DestinationKind::TemporaryTopic } else { DestinationKind::TemporaryQueue };
        let address = context.broker().open_reply_destination(&context.reply_owner)?.address;

        let consumers = TemporaryState::default();
        let temporary = Rc::new(Temporary { address, kind, consumers, context: context.clone() });
        context.temporaries.borrow_mut().insert(address.secret(), temporary.clone());
        Ok(Self(temporary))
    }
}

impl Drop for OwnedTemporary {
    fn drop(&mut self) {
        let Temporary { address, context, .. } = &*self.0;
        context.temporaries.borrow_mut().remove(&address.secret());
        // This fails only for a revoked login, whose connection ends with all its destinations.
        let _ = context.broker().close_reply_destination(&context.reply_owner, *address);
    }
}

/// Checks that a temporary destination exists, on any node.
pub(super) async fn check_exists(context: &Context, address: ReplyAddress) -> Result<(), Error> {
    send_batch(context, address, Bytes::new()).await
}

/// A message for a temporary destination.
pub(super) struct Reply {
    address: ReplyAddress,
    batch: Bytes,
    delivery_time_ms: Option<u64>,
}

impl Reply {
    pub(super) fn new(address: ReplyAddress, message: &Message, now_ms: u64) -> Result<Self, Error> {
        let delivery_time_ms = message.delivery_time_ms;
        if delivery_time_ms.is_some_and(|at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms)) > DELAY_MAX) {
            let description = "a message to a temporary destination can be delayed by an hour at most; use a queue";
            return Err(Error::new(condition::NOT_ALLOWED, description));
        }

        let mut builder = Builder::default();
        let pushed =
            builder.push(now_ms.cast_signed(), message.key.as_deref(), message.value.as_deref(), &message.headers);
        let batch = pushed.and_then(|()| builder.build()).map_err(|error| {
            let description = format!("the message does not fit into a temporary destination: {error}; use a queue");
            Error::new(condition::MESSAGE_SIZE_EXCEEDED, description)
        })?;
        Ok(Self { address, batch: batch.into_bytes(), delivery_time_ms })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.batch.len() as u64
    }

    async fn deliver(self, context: &Context) -> Result<(), Error> {
        context.broker().meter().admit(Kind::SendReply, self.bytes()).await;
        let Some(at_ms) = self.delivery_time_ms else { return send_batch(context, self.address, self.batch).await };

        check_exists(context, self.address).await?;
        let permit = context.held_pool().try_acquire(self.bytes()).map_err(|full| overloaded_error(&full))?;
        let delay = Duration::from_millis(at_ms.saturating_sub(context.env().now_ms()));
        let broker = context.broker().clone();
        let phases = context.phases().clone();

        // The message outlasts its sender's connection.
        context.env().spawn(async move {
            if tokio::time::timeout(delay, phases.wait_for(Phase::Closing)).await.is_err() {
                let _ = broker.send_reply(self.address, self.batch, permit).await;
            }
        });
        Ok(())
    }
}

/// Sends a batch, whose memory the caller accounts for, and waits while the destination is full.
async fn send_batch(context: &Context, address: ReplyAddress, batch: Bytes) -> Result<(), Error> {
    let deadline = clock::now() + FULL_TIMEOUT;
    loop {
        match context.broker().send_reply(address, batch.clone(), BytePermit::for_internal_request()).await {
            Ok(()) => return Ok(()),
            Err(error) if error.code == Code::Overloaded && clock::now() < deadline => sleep(FULL_RETRY_DELAY).await,
            // No other node would reach the destination's either.
            Err(error) if error.code == Code::TimedOut => return Err(Error::new(condition::NOT_FOUND, error.message)),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The sends of one connection to temporary destinations.
#[derive(Default)]
pub(super) struct Replies {
    /// For each destination with sends in progress, a channel that closes when the last of them ends.
    last_sends: RefCell<BTreeMap<u128, oneshot::Receiver<()>>>,
}

impl Replies {
    /// Gives a message its place in the order of its destination. The future sends it.
    pub(super) fn send<'a>(
        &'a self,
        context: &'a Context,
        reply: Reply,
    ) -> impl Future<Output = Result<(), Error>> + use<'a> {
        let secret = reply.address.secret();
        let (running, ended) = oneshot::channel::<()>();
        let previous = self.last_sends.borrow_mut().insert(secret, ended);

        async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            let result = reply.deliver(context).await;
            drop(running);

            let mut last_sends = self.last_sends.borrow_mut();
            if last_sends.get_mut(&secret).is_some_and(|last| last.try_recv() == Err(TryRecvError::Closed)) {
                last_sends.remove(&secret);
            }
            result
        }
    }
}

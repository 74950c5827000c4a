//! Request and reply. A request is an ordinary record, whose headers name a reply destination of the requesting client
//! and the request's id. The reply goes from the handler to that destination through the nodes' memory.
//!
//! **Invariants**
//! - A client has at most one reply destination in use, however many requests it makes.
//! - A request gets at most one reply: late and duplicate ones are discarded.
//! - A request whose future was dropped leaves nothing behind in the client, apart from its record in the producer.

mod abandoned;
mod inbox;
mod links;
mod reply;
mod responders;
mod serve;

pub use reply::Reply;

pub(super) use {inbox::CurrentInbox, links::ReplyLinks, responders::Responders};

use super::{Client, Delivery, Record, TIMEOUT_MAX};
use futures_util::future::BoxFuture;
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{EXPIRY_HEADER, REPLY_DEADLINE_HEADER, REPLY_ERROR_HEADER, REPLY_ID_HEADER, REPLY_TO_HEADER},
    clock,
    types::GroupName,
    wire::pace::transfer_time_max,
};
use std::time::Duration;

/// A request that is sent when it is awaited; see [`Client::request`].
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Request {
    client: Client,
    record: Record,
    timeout: Option<Duration>,
    responder: Option<GroupName>,
}

impl Client {
    /// Publishes a record and waits for the reply of its handler, such as [`Worker::respond`](super::Worker::respond).
    /// The result has the reply's value, headers and time, and the request's topic, partition and offset.
    ///
    /// The request is stored like any record. After its timeout, workers and consumers that reply to requests skip it,
    /// unless it has an [expiry](Record::expires) of its own; dropping the future does not withdraw it sooner. The
    /// reply is never stored: it is lost if the connection to the node that holds it ends.
    ///
    /// ```
    /// # use {highwater_client::*, highwater_protocol::{Result, types::*}, std::time::Duration};
    /// # async fn run(client: Client) -> Result<()> {
    /// # const WORDS: TopicName = TopicName::from_static("words");
    /// # const SHOUT: GroupName = GroupName::from_static("shout");
    /// tokio::spawn(client.worker(SHOUT).respond(async |word| Ok(Reply::new(word.text()?.to_uppercase()))));
    ///
    /// let reply = client.request(Record::new(WORDS, "hello")).timeout(Duration::from_secs(5)).await?;
    /// assert_eq!(reply.text()?, "HELLO");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::Handler`] with the reason, if the handler failed.
    /// - [`ErrorKind::TimedOut`] if no reply arrives in time, and [`ErrorKind::Lost`] if the connection for replies
    ///   ends. [`Error::maybe_done`] then tells whether the request may have been sent.
    /// - Those of [`publish`](Self::publish).
    pub fn request(&self, record: Record) -> Request {
        Request { client: self.clone(), record, timeout: self.inner.cluster.pool.link.fixed.request, responder: None }
    }
}

impl Request {
    /// Limits the time until the reply arrives. Default: the client's
    /// [request timeout](super::Builder::request_timeout) if one is set. Otherwise it is 10 s, and longer for a large
    /// request or on a slow link.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout.min(TIMEOUT_MAX));
        self
    }

    /// Fails with [`ErrorKind::NoResponders`], without sending the request, unless a worker of this queue or a member
    /// of this consumer group is reading the topic. By default, a request waits for a handler to start.
    ///
    /// The check is repeated at most once a second while it succeeds, and takes about 0.2 s to fail. It needs the
    /// right to describe the group.
    pub fn require_responder(mut self, group: GroupName) -> Self {
        self.responder = Some(group);
        self
    }

    async fn send(self) -> Result<Delivery> {
        let Self { client, mut record, timeout, responder } = self;
        let started = clock::now();
        let topic = record.topic.clone();
        let mut is_sent = false;

        // The record carries its deadline, so its own transfer must be allowed for in advance.
        let link = &client.inner.cluster.pool.link;
        let transfer_time = Duration::from_secs(transfer_time_max(record.estimated_size()).as_secs());
        let (timeout, allowance) = match timeout {
            Some(timeout) => (timeout, Duration::ZERO),
            None => (client.inner.request_timeout + transfer_time, link.batch_allowance()),
        };

        let exchange = async {
            if let Some(group) = responder {
                Box::pin(client.inner.responders.require(&client, &topic, &group)).await?;
            }

            let mut ticket = client.inner.inbox.register(&client.inner).await?;
            record
                .headers
                .retain(|header| ![REPLY_TO_HEADER, REPLY_ID_HEADER, REPLY_DEADLINE_HEADER].contains(&&*header.name));
            if record.headers.iter().all(|header| header.name != EXPIRY_HEADER) {
                // By the latest clock, so that a client whose own is behind does not send requests that have expired.
                let (_, now_ms) = client.inner.cluster.pool.clock_range_ms();
                let left_ms = u64::try_from(timeout.saturating_sub(started.elapsed()).as_millis()).unwrap_or(u64::MAX);
                record = record.header(REPLY_DEADLINE_HEADER, left_ms.saturating_add_signed(now_ms).to_string());
            }
            let record = record.header(REPLY_TO_HEADER, ticket.address()).header(REPLY_ID_HEADER, ticket.id());

            is_sent = true;
            let acked = client.publish(record).await?;
            Ok::<_, Error>((acked, ticket.reply().await?))
        };
        let (acked, mut reply) = link.timeout(timeout, allowance, Box::pin(exchange)).await.unwrap_or_else(|_| {
            let error = Error::new(ErrorKind::TimedOut, format!("no reply from topic {topic} within {timeout:?}"));
            let error = error.with_advice("check that a handler serves the topic, or raise the timeout");
            Err(if is_sent { error.maybe_stored() } else { error })
        })?;

        if let Some(failure) = reply.headers.iter().find(|header| header.name == REPLY_ERROR_HEADER) {
            let reason = String::from_utf8_lossy(failure.value.as_deref().unwrap_or_default());
            let error = Error::new(ErrorKind::Handler, format!("the handler of topic {topic} failed: {reason}"));
            return Err(error.with_advice("fix the request or its handler").with_maybe_done(true));
        }

        reply.headers.retain(|header| header.name != REPLY_ID_HEADER);
        reply.offset = acked.offset.unwrap_or_default();
        Ok(Delivery::from_stored(&topic, acked.partition, reply, acked.leader_epoch, 1))
    }
}

impl IntoFuture for Request {
    type Output = Result<Delivery>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

#[cfg(feature = "testing")]
impl Client {
    /// Returns the number of requests that wait for their replies.
    #[doc(hidden)]
    pub fn waiting_requests(&self) -> usize {
        self.inner.inbox.waiting()
    }
}

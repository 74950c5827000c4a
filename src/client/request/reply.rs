//! A reply, and the requester that it goes to.

use crate::{Client, ClientState, Delivery, Record};
use bytes::Bytes;
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{REPLY_ERROR_HEADER, REPLY_ID_HEADER, REPLY_TO_HEADER, ReplyAddress},
    batch::{self, RecordHeader},
    types::TopicName,
};
use serde::Serialize;
use std::fmt::Display;

/// Number of characters to which the reason for a failure is shortened.
const REASON_CHARS_MAX: usize = 4_096;
/// Stands in for the topic that a reply does not have.
const NO_TOPIC: TopicName = TopicName::from_static("reply");

/// The reply to a [request](Client::request): a value with headers, of at most 1 MiB together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply(Record);

impl Reply {
    /// Creates a reply with this value.
    pub fn new(value: impl Into<Bytes>) -> Self {
        Self(Record::new(NO_TOPIC, value))
    }

    /// Creates a reply like [`Record::json`].
    ///
    /// # Errors
    /// Fails if the value cannot be serialized.
    pub fn json(value: &impl Serialize) -> Result<Self> {
        Record::json(NO_TOPIC, value).map(Self)
    }

    /// Creates a reply like [`Record::msgpack`].
    ///
    /// # Errors
    /// Fails if the value cannot be serialized.
    pub fn msgpack(value: &impl Serialize) -> Result<Self> {
        Record::msgpack(NO_TOPIC, value).map(Self)
    }

    /// Creates a reply that makes the request fail with [`ErrorKind::Handler`] and this reason.
    pub fn error(reason: impl Display) -> Self {
        let reason: String = reason.to_string().chars().take(REASON_CHARS_MAX).collect();
        Self::new(Bytes::new()).header(REPLY_ERROR_HEADER, reason)
    }

    /// Adds a header.
    #[must_use]
    pub fn header(self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self(self.0.header(name, value))
    }
}

/// Takes the record's key, value, headers and timestamp. Its topic and partition are ignored.
impl From<Record> for Reply {
    fn from(record: Record) -> Self {
        Self(record)
    }
}

impl Client {
    /// Sends the reply to a [request](Self::request), from wherever it was handled: an actor, a job or another task.
    /// The requester takes the first reply; later ones succeed and are discarded. Cancelling may or may not send it.
    ///
    /// Read the requests with [`Worker::skip_abandoned_requests`](crate::Worker::skip_abandoned_requests) or its
    /// [equivalent](crate::GroupConsumer::skip_abandoned_requests), so that old ones do not delay new ones.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if the requester's connection has ended. Sending again does not help.
    /// - [`ErrorKind::Invalid`] if the record is not a request, or the reply is too large.
    /// - An error with [`retry_after`](Error::retry_after) if the requester's node is unreachable or overloaded.
    pub async fn reply(&self, request: &Delivery, reply: Reply) -> Result<()> {
        Requester::of(request)?.send(&self.inner, reply).await
    }
}

/// Where the reply to one request goes.
pub(super) struct Requester {
    address: ReplyAddress,
    id: Option<RecordHeader>,
}

impl Requester {
    pub(super) fn of(request: &Delivery) -> Result<Self> {
        let Some(address) = request.header_text(REPLY_TO_HEADER).and_then(|text| text.parse().ok()) else {
            let Delivery { topic, partition, offset, .. } = request;
            let message = format!("record {topic}/{partition}:{offset} has no valid {REPLY_TO_HEADER} header");
            return Err(Error::new(ErrorKind::Invalid, message).with_advice("send it with `Client::request`"));
        };
        Ok(Self { address, id: request.headers.iter().rfind(|header| header.name == REPLY_ID_HEADER).cloned() })
    }

    pub(super) async fn send(&self, client: &ClientState, Reply(mut reply): Reply) -> Result<()> {
        // A reply that copies the headers of its request must not carry the address further.
        reply.headers.retain(|header| header.name != REPLY_ID_HEADER && header.name != REPLY_TO_HEADER);
        reply.headers.extend(self.id.clone());

        let mut builder = batch::Builder::default();
        let timestamp = reply.timestamp.unwrap_or_else(|| client.host.now_ms());
        builder.push(timestamp, reply.key.as_deref(), reply.value.as_deref(), &reply.headers)?;
        Ok(client.reply_links.send(client, self.address, builder.build()?.into_bytes()).await?)
    }
}

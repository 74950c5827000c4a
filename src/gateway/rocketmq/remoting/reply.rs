//! Request and reply: requests 324 and 325 of the replier, and 326 to the requester.
//!
//! A replier copies only a few properties of a request. The gateway therefore replaces the client id in one of them,
//! `REPLY_TO_CLIENT`, with the address of a reply destination that belongs to the requester's connection. The request
//! is then a native one, so clients of any protocol can reply to it. Replies are not stored.

use super::{
    Command, Connection, Response,
    send::{SendHeader, read_body},
    stored,
};
use crate::delivery::to_delivery;
use crate::rocketmq::{
    Context, Error, ErrorKind,
    message::{Message, Properties, property},
    names::{self, Target},
};
use bytes::Bytes;
use futures_util::future::join_all;
use highwater_broker::operations::ReplyOwner;
use highwater_protocol::{
    api::{REPLY_ID_HEADER, ReplyAddress},
    batch, limits,
    types::TopicName,
};
use std::{cell::Cell, rc::Rc, time::Duration};

const PUSH_REPLY: i32 = 326;
/// The time that the requester has to confirm a reply.
const PUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// The most bytes of replies that are pushed at once, unless one reply is larger.
const PUSH_BYTES_MAX: usize = 32 * limits::KIB as usize;
/// Stands in for the topic that a reply does not have.
const NO_TOPIC: TopicName = TopicName::from_static("reply");

/// The address of the connection's reply destination, which its first request opens.
#[derive(Default)]
pub(crate) struct State(Cell<Option<ReplyAddress>>);

/// Directs the replies to a message to this connection, if the message is a request that has no address yet.
pub(super) fn address_request(connection: &Rc<Connection>, properties: &mut Properties) -> Result<(), Error> {
    let is_request = properties.get(property::REPLY_TO).is_some() && properties.get(property::CORRELATION_ID).is_some();
    if !is_request || properties.reply_address().is_some() {
        return Ok(());
    }

    let address = match connection.state.reply.0.get() {
        Some(address) => address,
        None => {
            let context = connection.context();
            let owner = context.broker().new_reply_owner();
            let address = context.broker().open_reply_destination(&owner)?.address;
            connection.spawn(push_replies(connection.clone(), owner, address));
            connection.state.reply.0.set(Some(address));
            address
        }
    };
    properties.set(property::REPLY_TO, address.to_string());
    Ok(())
}

/// Passes a reply on to the destination that it names.
pub(super) async fn reply(connection: Rc<Connection>, request: Command) -> Result<Response, Error> {
    forward(&connection.context(), SendHeader::parse(&request)?, &request.body).await
}

/// Serves [`reply`], and an ordinary send to the reply topic.
pub(super) async fn forward(context: &Context, header: SendHeader<'_>, body: &Bytes) -> Result<Response, Error> {
    header.reject_batch("a reply")?;
    if header.message.properties.reply_address().is_none() {
        let name = property::REPLY_TO;
        return Err(Error::invalid(format!("the reply has no valid {name}; copy that property from the request")));
    }

    let (body, _memory) = match read_body(context, header.system_flags, body, limits::BATCH_BYTES_MAX as usize).await {
        // The Go client marks a large reply as compressed, and sends it as it is.
        Err(error) if error.kind == ErrorKind::InvalidMessage => (body.clone(), None),
        plain => plain?,
    };

    let message = Message { body, ..header.message };
    let record = message.into_record(NO_TOPIC, context.env().now_ms().cast_signed());

    // The reply repeats the headers that address its request.
    let request = batch::Record { offset: 0, timestamp: 0, key: None, value: None, headers: record.headers.clone() };
    let request = to_delivery(NO_TOPIC, 0, request, 1);
    if let Err(error) = context.client().reply(&request, record.into()).await {
        // A requester that is gone must not look like a missing topic.
        let error = Error::from(error);
        let kind = if error.kind == ErrorKind::TopicNotFound { ErrorKind::NotFound } else { error.kind };
        return Err(Error::new(kind, error.message));
    }
    Ok(Response::ok().field("msgId", 0).field("queueId", header.partition.unwrap_or(0)).field("queueOffset", 0))
}

/// Pushes the replies that arrive at the connection's destination. It ends with the connection.
async fn push_replies(connection: Rc<Connection>, owner: ReplyOwner, address: ReplyAddress) {
    while let Ok(replies) = connection.context().broker().receive_replies(&owner, address, PUSH_BYTES_MAX).await {
        let records = replies.iter().filter_map(|reply| reply.batch.records().next()?.ok());
        let pushes = records.map(|record| connection.call(push_request(&connection, record), PUSH_TIMEOUT));

        // Until the client confirms them, replies keep their memory, so a slow client slows its repliers down.
        for error in join_all(pushes).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a reply was not confirmed");
        }
    }
    connection.state.reply.0.set(None);
}

fn push_request(connection: &Connection, record: batch::Record) -> Command {
    let mut message = Message::from_record(&NO_TOPIC, 0, record);
    message.properties.rename(REPLY_ID_HEADER, property::CORRELATION_ID);
    let mut properties = Vec::new();
    stored::encode_properties(&message.properties, &mut properties);

    // Clients split the address at its last colon, and expect no brackets.
    let local = connection.store_host();
    let host = format!("{}:{}", local.ip().to_canonical(), local.port());
    Command::new(PUSH_REPLY)
        .field("producerGroup", names::BROKER)
        .field("topic", Target::Reply.name())
        .field("defaultTopic", names::AUTO_CREATE_KEY)
        .field("defaultTopicQueueNums", 1)
        .field("queueId", 0)
        .field("sysFlag", 0)
        .field("bornTimestamp", message.born_ms)
        .field("flag", message.flag)
        .field("properties", String::from_utf8_lossy(&properties))
        .field("reconsumeTimes", 0)
        .field("unitMode", false)
        .field("bornHost", &host)
        .field("storeHost", &host)
        .field("storeTimestamp", message.stored_ms)
        .body(message.body)
}

//! Addresses of queues and topics, and their creation on first use.
//!
//! Either is the topic of that name; a queue also has the work queue [`QUEUE_GROUP`]. The mapping of names must never
//! change, or applications would lose their messages.

use super::{
    Context,
    consumers::queue_config,
    protocol::{Error, condition},
};
use highwater_client::{NewTopic, Topic};
use highwater_protocol::{
    limits::{AMQP_MESSAGE_BYTES_MAX, KIB},
    types::{
        GroupName, NAME_BYTES_MAX, TopicName,
        security::Operation,
        settings::{Setting, TopicSettings as _},
    },
};
use ring::digest::{SHA256, digest};
use std::{fmt::Write as _, sync::Arc};

/// The work queue from which all receivers of a queue take their messages.
pub(super) const QUEUE_GROUP: GroupName = GroupName::from_static("jms");

/// The `max.batch.bytes` of the topics that the gateway creates: the largest message with the headers of its record.
const TOPIC_BATCH_BYTES: u32 = AMQP_MESSAGE_BYTES_MAX + 256 * KIB;

/// The bytes that are kept of a name that is too long. They leave room for the names of dead-letter topics.
const SHORTENED_NAME_BYTES: usize = 120;

/// The use that a client makes of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Queue,
    Topic,
}

/// Replaces each byte that a name may not have by `_x` and two hexadecimal digits: `a/b` becomes `a_x2Fb`.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-') {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "_x{byte:02X}");
        }
    }
    escaped
}

/// Returns the name of the topic that an address stands for.
pub(super) fn topic_name(address: &str) -> Result<TopicName, Error> {
    let mut name = escape(address);
    if name.len() > NAME_BYTES_MAX {
        name.truncate(SHORTENED_NAME_BYTES);
        name.push_str("_h");
        for byte in &digest(&SHA256, address.as_bytes()).as_ref()[..8] {
            let _ = write!(name, "{byte:02x}");
        }
    }

    // JMS clients report only this condition as an invalid destination.
    name.parse::<TopicName>().map_err(|error| Error::new(condition::NOT_FOUND, error.to_string()))
}

/// Looks up the topic of an address. Creates it if the node's config allows that, and adds a queue's work queue.
pub(super) async fn resolve(context: &Context, address: &str, kind: Kind) -> Result<Arc<Topic>, Error> {
    find(context, &topic_name(address)?, Some(kind)).await
}

/// Like [`resolve`]. Without a kind, a new topic becomes a queue, and an existing one stays as it is.
pub(super) async fn find(context: &Context, name: &TopicName, kind: Option<Kind>) -> Result<Arc<Topic>, Error> {
    // The node learns of changes at once, and the client only when it asks.
    let known = context.broker().find_queue_topic(name, &QUEUE_GROUP);
    let lacks_queue = match known {
        Some((_, has_queue)) => kind == Some(Kind::Queue) && !has_queue,
        None => kind != Some(Kind::Topic),
    };
    if let Some((last, _)) = known.filter(|_| !lacks_queue)
        && let Some(topic) = context.producer().known_topic(name)
        && topic.id == last.topic
        && topic.partitions > last.partition
    {
        return Ok(topic);
    }

    Box::pin(prepare(context, name, known.is_some(), lacks_queue)).await
}

async fn prepare(context: &Context, name: &TopicName, exists: bool, lacks_queue: bool) -> Result<Arc<Topic>, Error> {
    let broker = context.broker();
    if !exists && broker.auto_creates_topics() {
        // One partition keeps the order of all messages.
        let topic = NewTopic::new(name.clone()).partitions(1).with(Setting::MaxBatchBytes(TOPIC_BATCH_BYTES));
        context.client().admin().ensure_topic(topic).await?;
    }

    if lacks_queue {
        // The roles of producers and consumers imply the work queue, but do not grant changes of settings.
        if !broker.may(Operation::Write, name.into()) {
            broker.check(Operation::Read, name.into())?;
            broker.check(Operation::Read, (&QUEUE_GROUP).into())?;
        }

        let admin = context.node_client().admin();
        let settings = admin.describe_topic(name).await?.settings;
        if settings.has_schedule() {
            let description = format!("topic {name} holds the delayed messages of another; use that topic instead");
            return Err(Error::new(condition::NOT_ALLOWED, description));
        }
        if !settings.has_queue(&QUEUE_GROUP) {
            let change = Setting::Queue(&QUEUE_GROUP, &queue_config()).change();
            admin.alter_topic(name, vec![change], 0).await?;
        }
    }
    Ok(context.producer().current_topic(name).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amqp_addresses_map_to_stable_topic_names() {
        for (address, name) in
            [("orders.eu-1_a", "orders.eu-1_a"), ("/queue/a b", "_x2Fqueue_x2Fa_x20b"), ("ä", "_xC3_xA4")]
        {
            assert_eq!(topic_name(address).unwrap().as_str(), name);
        }
        assert_eq!(topic_name(&"/".repeat(100)).unwrap().as_str(), format!("{}_h4aaecdd8a94cb7ab", "_x2F".repeat(30)));
        for address in ["", ".."] {
            assert_eq!(topic_name(address).unwrap_err().condition, condition::NOT_FOUND);
        }
    }
}

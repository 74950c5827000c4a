//! Addresses of queues and topics, and the names of their topics.
//!
//! The mapping of names must never change, or applications would lose their messages.

use super::{
    Context,
    protocol::{Error, condition},
};
use highwater_broker::operations::on_demand::{JmsAddress, JmsKind, escape_name};
use highwater_client::Topic;
use highwater_protocol::{
    api::{Code, Refused},
    types::{NAME_BYTES_MAX, TopicName},
};
use ring::digest::{SHA256, digest};
use std::{fmt::Write as _, sync::Arc};

/// The bytes that are kept of a name that is too long. They leave room for the names of dead-letter topics.
const SHORTENED_NAME_BYTES: usize = 120;

/// Returns the name of the topic that an address stands for, if it is taken literally.
pub(super) fn topic_name(address: &str) -> Result<TopicName, Error> {
    let mut name = escape_name(address);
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

/// Whether an address stands for a topic, literally or in the form `name::name`.
pub(super) fn names_topic(address: &str, topic: &TopicName) -> bool {
    let queue = address.split_once("::").and_then(|(name, queue)| (name == queue).then_some(name));
    [address].into_iter().chain(queue).any(|name| topic_name(name).is_ok_and(|name| name == *topic))
}

/// Parses an address. Those with a meaning in Artemis that is not served are rejected, since their receivers would get
/// nothing. They stay literal names only of the topics that an earlier release has created for them.
pub(super) fn parse(context: &Context, address: &str, kind: Option<JmsKind>) -> Result<JmsAddress, Error> {
    let topic = topic_name(address)?;
    let text = (topic.as_str() != address).then(|| address.into());
    let exists = || context.broker.topic_id(topic.as_str()).is_some();
    let reject = |problem: &str| Err(Error::new(condition::NOT_FOUND, format!("address {address:.200} {problem}")));

    if text.is_some() && address.split('.').any(|word| word == "#" || word == "*") {
        if kind == Some(JmsKind::Topic) || !exists() {
            return reject("has a wildcard, which is not supported; use one topic with selectors, or name each");
        }
    } else if address.split_once('?').is_some_and(|(_, options)| options.contains('=')) && !exists() {
        return reject("has options, which are not supported; leave them out");
    } else if let Some((name, queue)) = address.split_once("::").filter(|_| !exists()) {
        return match name == queue && kind != Some(JmsKind::Topic) {
            true => parse(context, name, Some(JmsKind::Queue)),
            false => reject("names a queue of an address; use a queue, or a shared durable subscription of a topic"),
        };
    }
    Ok(JmsAddress { topic, text, kind })
}

/// Like [`find`], for a sender.
pub(super) async fn find_target(context: &Context, address: &JmsAddress) -> Result<Arc<Topic>, Error> {
    look_up(context, address, || context.broker.check_destination_is_writable(address)).await
}

/// Looks up the topic of an address. Creates it if the node's config allows that, and adds a queue's work queue.
pub(super) async fn find(context: &Context, address: &JmsAddress) -> Result<Arc<Topic>, Error> {
    look_up(context, address, || Ok(())).await
}

async fn look_up(
    context: &Context,
    address: &JmsAddress,
    check_change: impl FnOnce() -> Result<(), Refused>,
) -> Result<Arc<Topic>, Error> {
    // The node learns of changes at once, and the client only when it asks.
    let last = context.broker.find_destination(address);
    if let Some((last, topic)) = last.zip(context.producer().known_topic(&address.topic))
        && topic.id == last.topic
        && topic.partitions > last.partition
    {
        return Ok(topic);
    }

    Box::pin(async {
        if last.is_none() {
            check_change()?;
            context.broker.ensure_destination(address).await.map_err(|error| match error.code {
                Code::BadRequest => Error::new(condition::NOT_ALLOWED, error.message),
                _ => error.into(),
            })?;
        }
        Ok(context.producer().current_topic(&address.topic).await?)
    })
    .await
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

//! Mapping between RocketMQ's names of topics and consumer groups and the native ones.
//!
//! RocketMQ allows `%` (which also ends a namespace) and `|` in names, but no dots. So `%` becomes `..` and `|` becomes
//! `.-.`: `shop%orders` is `shop..orders` for other clients. Any other name is unchanged. The mapping must never
//! change, or clients would lose their topics and offsets.

use super::{Error, ErrorKind};
use highwater_protocol::types::{GroupName, NameError, TopicName};
use std::{borrow::Cow, str::FromStr};

/// The name of the cluster in routes. Clients use it as the name of a topic, too.
pub(super) const CLUSTER: &str = "DefaultCluster";
/// The broker name of every readable queue.
pub(super) const BROKER: &str = "highwater";
/// The region of every message, as in RocketMQ's default config.
pub(super) const REGION: &str = "DefaultRegion";
/// The topic whose route a producer uses for a topic that does not exist yet.
pub(super) const AUTO_CREATE_KEY: &str = "TBW102";

const RETRY_PREFIX: &str = "%RETRY%";
const DEAD_LETTERS_PREFIX: &str = "%DLQ%";
/// The topic of replies: the cluster's name, and a suffix that clients append.
const REPLY_TOPIC: &str = "DefaultCluster_REPLY_TOPIC";
const ESCAPES: [(&str, &str); 2] = [("%", ".."), ("|", ".-.")];

/// What a topic name in a request stands for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Topic(TopicName),
    /// `%RETRY%group`.
    Retry(GroupName),
    /// `%DLQ%group`.
    DeadLetters(GroupName),
    /// The topic to which replies are sent. It stores nothing.
    Reply,
    /// [`AUTO_CREATE_KEY`]. It stores nothing.
    AutoCreateKey,
}

impl Target {
    /// Returns the topic that holds the target's messages. It may not exist.
    pub(super) fn stored_topic(&self) -> Result<TopicName, Error> {
        let invalid = |error: NameError| Error::new(ErrorKind::InvalidGroup, error.to_string());
        match self {
            Self::Topic(topic) => Ok(topic.clone()),
            Self::Retry(group) => group.retry_topic().map_err(invalid),
            Self::DeadLetters(group) => group.dead_letter_topic().map_err(invalid),
            Self::Reply | Self::AutoCreateKey => {
                let message = format!("topic {} is reserved and holds no messages; use another name", self.name());
                Err(Error::new(ErrorKind::InvalidTopic, message))
            }
        }
    }

    /// Returns the target whose messages `topic` holds.
    pub(super) fn of_stored_topic(topic: &TopicName) -> Self {
        let group = topic.as_str().rsplit_once('.').and_then(|(group, _)| group.parse::<GroupName>().ok());
        let mut derived = group.into_iter().flat_map(|group| [Self::Retry(group.clone()), Self::DeadLetters(group)]);
        let found = derived.find(|target| target.stored_topic().is_ok_and(|stored| stored == *topic));
        found.unwrap_or_else(|| Self::Topic(topic.clone()))
    }

    /// Returns the name by which RocketMQ's clients know the target.
    pub(super) fn name(&self) -> Cow<'_, str> {
        match self {
            Self::Topic(topic) => unescape(topic.as_str()),
            Self::Retry(group) => format!("{RETRY_PREFIX}{}", group_name(group)).into(),
            Self::DeadLetters(group) => format!("{DEAD_LETTERS_PREFIX}{}", group_name(group)).into(),
            Self::Reply => REPLY_TOPIC.into(),
            Self::AutoCreateKey => AUTO_CREATE_KEY.into(),
        }
    }
}

/// Parses the name of a topic in a request.
pub(super) fn topic(name: &str) -> Result<Target, Error> {
    if let Some(name) = name.strip_prefix(RETRY_PREFIX) {
        return group(name).map(Target::Retry);
    }
    if let Some(name) = name.strip_prefix(DEAD_LETTERS_PREFIX) {
        return group(name).map(Target::DeadLetters);
    }

    match name {
        AUTO_CREATE_KEY => Ok(Target::AutoCreateKey),
        // A client with a namespace puts it before every topic.
        _ if name.strip_suffix(REPLY_TOPIC).is_some_and(|rest| rest.is_empty() || rest.ends_with('%')) => {
            Ok(Target::Reply)
        }
        _ => parse(name, ErrorKind::InvalidTopic).map(Target::Topic),
    }
}

/// Parses the name of a consumer group in a request.
pub(super) fn group(name: &str) -> Result<GroupName, Error> {
    parse(name, ErrorKind::InvalidGroup)
}

/// Returns the name by which RocketMQ's clients know a topic, also if it holds retries or dead letters.
pub(super) fn topic_name(topic: &TopicName) -> String {
    Target::of_stored_topic(topic).name().into_owned()
}

/// Returns the name by which RocketMQ's clients know a consumer group.
pub(super) fn group_name(group: &GroupName) -> Cow<'_, str> {
    unescape(group.as_str())
}

fn parse<T: FromStr<Err = NameError>>(name: &str, kind: ErrorKind) -> Result<T, Error> {
    let parsed: Result<T, NameError> = match name.contains(['%', '|']) {
        true => ESCAPES.iter().fold(name.to_owned(), |name, (plain, escaped)| name.replace(plain, escaped)).parse(),
        false => name.parse(),
    };
    parsed.map_err(|error| Error::new(kind, error.to_string()))
}

fn unescape(name: &str) -> Cow<'_, str> {
    if !name.contains('.') {
        return name.into();
    }

    let mut plain_name = String::with_capacity(name.len());
    let mut rest = name;
    while !rest.is_empty() {
        // Native names are ASCII.
        let unchanged = (&rest[..1], &rest[..1]);
        let (plain, escaped) = ESCAPES.into_iter().find(|(_, escaped)| rest.starts_with(escaped)).unwrap_or(unchanged);
        plain_name.push_str(plain);
        rest = &rest[escaped.len()..];
    }
    plain_name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocketmq_names_map_to_stable_native_names_and_back() {
        for (name, native) in [
            ("orders_eu-1", "orders_eu-1"),
            ("orders.eu", "orders.eu"),
            ("shop%orders", "shop..orders"),
            ("a|-|%-%|", "a.-.-.-...-...-."),
            ("%RETRY%billing", "billing.rmq-retry"),
            ("%DLQ%shop%billing", "shop..billing.rmq-dlq"),
        ] {
            let stored = topic(name).unwrap().stored_topic().unwrap();
            assert_eq!((stored.as_str(), topic_name(&stored).as_str()), (native, name));
        }
    }

    #[test]
    fn rocketmq_names_that_hold_no_messages_are_rejected_as_topics() {
        assert_eq!(topic("shop%DefaultCluster_REPLY_TOPIC"), Ok(Target::Reply));
        for name in ["", "a b", "%", "%RETRY%", "TBW102", REPLY_TOPIC] {
            assert!(topic(name).and_then(|target| target.stored_topic()).is_err(), "{name:?}");
        }
    }
}

//! The names of topics that belong to a consumer group or to another topic, and take their rights from it.

use crate::types::{GroupName, NameError, TopicName, roles::TopicRole};

const RETRY_SUFFIX: &str = ".rmq-retry";
const DEAD_LETTER_SUFFIX: &str = ".rmq-dlq";
const HALF_MESSAGES_SUFFIX: &str = ".rmq-half";
const SCHEDULE_SUFFIX: &str = ".later";
const QUEUE_DEAD_LETTER_SUFFIX: &str = ".dead";

impl GroupName {
    /// Returns the name of the topic from which RocketMQ's consumers get this group's failed messages again.
    #[doc(hidden)]
    pub fn retry_topic(&self) -> Result<TopicName, NameError> {
        format!("{self}{RETRY_SUFFIX}").parse()
    }

    /// Returns the name of the topic with the messages that this group's RocketMQ consumers have given up on.
    #[doc(hidden)]
    pub fn dead_letter_topic(&self) -> Result<TopicName, NameError> {
        format!("{self}{DEAD_LETTER_SUFFIX}").parse()
    }

    /// Whether `topic` is this group's [`dead_letter_topic`](Self::dead_letter_topic).
    pub(crate) fn has_dead_letter_topic(&self, topic: &TopicName) -> bool {
        topic.as_str().strip_suffix(DEAD_LETTER_SUFFIX) == Some(self.as_str())
    }
}

impl TopicName {
    /// Returns the name of the topic in which records that are scheduled for this topic wait until they are due:
    /// `TOPIC.later`.
    #[doc(hidden)]
    pub fn scheduled_records_topic(&self) -> Result<Self, NameError> {
        format!("{self}{SCHEDULE_SUFFIX}").parse()
    }

    /// Returns the name of the topic in which transactional messages for this topic wait for their outcome.
    #[doc(hidden)]
    pub fn half_messages_topic(&self) -> Result<Self, NameError> {
        format!("{self}{HALF_MESSAGES_SUFFIX}").parse()
    }
}

/// The topic or consumer group after which a topic may be named. Its settings decide whether it belongs to that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum DerivedTopic<'a> {
    /// The retry or dead-letter topic of this consumer group.
    OfGroup(&'a str),
    /// The half messages of this topic.
    HalfMessages(&'a str),
    /// The scheduled records of this topic, if it is a schedule at all.
    Schedule(&'a str),
    /// The dead letters of a queue, if there is one whose `TOPIC.GROUP` is this text.
    DeadLetters(&'a str),
}

impl<'a> DerivedTopic<'a> {
    pub(crate) fn role_by_suffix(topic: &str) -> TopicRole {
        match topic.rfind('.').map(|at| &topic[at..]) {
            Some(DEAD_LETTER_SUFFIX | QUEUE_DEAD_LETTER_SUFFIX) => TopicRole::DeadLetters,
            Some(RETRY_SUFFIX) => TopicRole::Retries,
            _ => TopicRole::Plain,
        }
    }

    /// Returns the default name for the dead letters of a queue, which is given as `TOPIC.GROUP`.
    pub fn dead_letters_of(queue: impl std::fmt::Display) -> String {
        format!("{queue}{QUEUE_DEAD_LETTER_SUFFIX}")
    }

    /// Splits a topic's name; `None` for an ordinary one.
    pub fn of(topic: &'a str) -> Option<Self> {
        let (stem, suffix) = topic.split_at(topic.rfind('.')?);
        match suffix {
            RETRY_SUFFIX | DEAD_LETTER_SUFFIX => Some(Self::OfGroup(stem)),
            HALF_MESSAGES_SUFFIX => Some(Self::HalfMessages(stem)),
            SCHEDULE_SUFFIX => Some(Self::Schedule(stem)),
            QUEUE_DEAD_LETTER_SUFFIX => Some(Self::DeadLetters(stem)),
            _ => None,
        }
    }
}

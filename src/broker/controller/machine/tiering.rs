//! Which topics are tiered. Schedules and dead-letter topics are created without settings, so they follow their parent.

use super::{Metadata, Topic};
use highwater_protocol::types::{
    TopicId, TopicName,
    security::DerivedTopic,
    tiering::{REMOTE_STORAGE_ENABLE, Tiering},
};

impl Metadata {
    /// Returns how a topic is tiered; `None` if its records are not being archived.
    pub fn tiering_of(&self, id: TopicId) -> Option<Tiering> {
        let (mut name, mut topic) = self.topics.get_key_value(self.name_of(id)?)?;
        while topic.settings.get(REMOTE_STORAGE_ENABLE).is_none() {
            (name, topic) = self.parent_of(name, topic)?;
        }
        Tiering::read(|name| topic.settings.get(name))
    }

    /// Whether any topic is tiered. It takes a pass over all topics.
    pub fn has_tiered_topic(&self) -> bool {
        self.topics.values().any(|topic| topic.settings.get(REMOTE_STORAGE_ENABLE) == Some("true"))
    }

    fn parent_of(&self, name: &TopicName, topic: &Topic) -> Option<(&TopicName, &Topic)> {
        let find = |name: &str| self.topics.get_key_value(&name.parse::<TopicName>().ok()?);
        match DerivedTopic::of(name.as_str())? {
            DerivedTopic::Schedule(parent) | DerivedTopic::HalfMessages(parent) => {
                find(parent).filter(|_| topic.settings.has_schedule())
            }
            DerivedTopic::DeadLetters(queue) => queue.rmatch_indices('.').find_map(|(at, _)| find(&queue[..at])),
            DerivedTopic::OfGroup(_) => None,
        }
    }
}

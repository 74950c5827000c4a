//! Which topics are tiered. Schedules and dead-letter topics are created without settings, so they follow their parent.

use super::{Metadata, Topic};
use highwater_protocol::{
    limits::STATE_COPIES_SINCE,
    types::{
        TopicId, TopicName,
        roles::TopicRole,
        security::DerivedTopic,
        tiering::{REMOTE_STORAGE_ENABLE, TIERING_SETTINGS, Tiering},
    },
};
use std::ops::Bound;

impl Metadata {
    /// Returns how a topic is tiered; `None` if its records are not being archived.
    pub fn tiering_of(&self, id: TopicId) -> Option<Tiering> {
        let name = self.name_of(id)?;
        let (_, source) = self.tiering_source(name).or_else(|| self.tiered_original(name))?;
        Tiering::read(|name| source.settings.get(name))
    }

    /// Returns the topics that are tiered because `parent` is, each with the settings that keep it tiered on its own.
    pub(super) fn detach_tiering(&self, parent: &TopicName, level: u32) -> Vec<(TopicName, Topic)> {
        let Some(source) = self.topics.get(parent).filter(|topic| self.tiering_of(topic.id).is_some()) else {
            return Vec::new();
        };
        let later = self.topics.range::<_, TopicName>((Bound::Excluded(parent), Bound::Unbounded));
        let derived = later.take_while(|(name, _)| name.as_str().starts_with(parent.as_str()));
        let followers = derived.filter(|(name, _)| self.tiering_source(name).is_some_and(|(name, _)| name == parent));
        let copies = self.topics.iter().take_while(|_| level >= STATE_COPIES_SINCE).filter(|(name, _)| {
            self.tiering_source(name).is_none() && self.tiered_original(name).is_some_and(|(name, _)| name == parent)
        });

        let detach = |(name, topic): (&TopicName, &Topic)| {
            let mut topic = topic.clone();
            for setting in TIERING_SETTINGS {
                topic.settings.set(setting, source.settings.get(setting)).ok()?;
            }
            Some((name.clone(), topic))
        };
        followers.chain(copies).filter_map(detach).collect()
    }

    /// Whether any topic is tiered. It takes a pass over all topics.
    pub fn has_tiered_topic(&self) -> bool {
        self.topics.values().any(|topic| topic.settings.get(REMOTE_STORAGE_ENABLE) == Some("true"))
    }

    /// Returns the topic whose settings decide on the tiering of this one.
    fn tiering_source(&self, name: &TopicName) -> Option<(&TopicName, &Topic)> {
        let (mut name, mut topic) = self.topics.get_key_value(name)?;
        while topic.settings.get(REMOTE_STORAGE_ENABLE).is_none() {
            (name, topic) = self.parent_of(name, topic)?;
        }
        Some((name, topic))
    }

    /// Returns the first tiered topic with records among these retries or dead letters, or their schedule.
    fn tiered_original(&self, name: &TopicName) -> Option<(&TopicName, &Topic)> {
        let topic = self.topics.get(name)?;
        let parent = self.parent_of(name, topic).map(|(_, parent)| parent);
        let originals = [topic].into_iter().chain(parent).flat_map(|topic| topic.settings.copy_sources());
        let mut sources = originals.filter_map(|original| self.tiering_source(&original.parse().ok()?));
        sources.find(|(_, source)| source.settings.get(REMOTE_STORAGE_ENABLE) == Some("true"))
    }

    fn parent_of(&self, name: &TopicName, topic: &Topic) -> Option<(&TopicName, &Topic)> {
        let find = |name: &str| self.topics.get_key_value(&name.parse::<TopicName>().ok()?);
        match DerivedTopic::of(name.as_str())? {
            DerivedTopic::Schedule(parent) | DerivedTopic::HalfMessages(parent) => {
                find(parent).filter(|_| topic.settings.has_schedule())
            }
            _ if TopicRole::stored(&topic.settings) == Some(TopicRole::Plain) => None,
            DerivedTopic::DeadLetters(queue) => queue.rmatch_indices('.').find_map(|(at, _)| find(&queue[..at])),
            DerivedTopic::OfGroup(_) => None,
        }
    }
}

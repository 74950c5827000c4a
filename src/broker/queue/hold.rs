//! The records that a partition's queues keep from retention and compaction.
//!
//! In a tiered topic, a queue also keeps the settled records that a restore from the bucket would deliver again.

use crate::{controller::machine::Metadata, partition::Handle};
use highwater_protocol::types::{
    DEAD_LETTER_QUEUE, JMS_QUEUE,
    roles::TopicRole,
    settings::{JMS_DESTINATION_SETTING, TopicSettings as _},
};
use std::{collections::BTreeMap, sync::Arc};

impl Handle {
    /// Returns the first offset below `end` that a queue keeps from retention, or else `end`. A partition that has not
    /// learnt of such a queue yet keeps all its records.
    pub async fn first_held_offset(&self, metadata: &Metadata, end: u64) -> u64 {
        let id = self.partition().topic;
        let Some((name, settings)) = metadata.name_of(id).zip(metadata.topic(id).map(|topic| &topic.settings)) else {
            return 0;
        };
        let holding = || settings.queue_configs().filter(|(_, config)| settings.is_held_by(config));
        if holding().next().is_none() || end <= self.watermarks().log_start {
            return end;
        }
        let Some(starts) = self.queue_starts().await else { return 0 };
        let start_of = |id| starts.get(&id).map_or(0, |start| self.restorable_start(metadata, id, *start));

        // A JMS dead letter has left its queue once it is either consumed, or replayed or purged.
        let is_jms_letters = |name: &str| name == DEAD_LETTER_QUEUE || name == JMS_QUEUE.as_str();
        let has_jms_letters = settings.get(JMS_DESTINATION_SETTING).is_some()
            && TopicRole::of(name.as_str(), settings) == TopicRole::DeadLetters;
        let (letters, others): (Vec<_>, Vec<_>) =
            holding().partition(|(group, _)| has_jms_letters && is_jms_letters(group.as_str()));

        let letters_start = letters.into_iter().map(|(_, config)| start_of(config.spec.id)).max();
        others.into_iter().map(|(_, config)| start_of(config.spec.id)).chain(letters_start).fold(end, u64::min)
    }

    /// Returns the first offset that a queue needs, here or after a restore, given its first unsettled one.
    pub(super) fn restorable_start(&self, metadata: &Metadata, queue: u64, start: u64) -> u64 {
        if metadata.tiering_of(self.partition().topic).is_none() {
            return start;
        }
        let saved = self.shared().saved_queue_starts.load();
        saved.as_ref().and_then(|saved| saved.get(&queue)).map_or(0, |saved| start.min(*saved))
    }

    /// Returns the offset from which compaction must keep the records that a restore would deliver again.
    pub(crate) fn first_restorable_offset(&self, metadata: &Metadata) -> u64 {
        let queues =
            metadata.topic(self.partition().topic).into_iter().flat_map(|topic| topic.settings.queue_configs());
        let holding = queues.filter(|(_, queue)| !queue.is_hold_off);
        holding.map(|(_, queue)| self.restorable_start(metadata, queue.spec.id, u64::MAX)).fold(u64::MAX, u64::min)
    }

    /// Records the first unsettled offset that the bucket has for each queue, by its id.
    pub fn set_saved_queue_starts(&self, starts: &BTreeMap<u64, u64>) {
        self.shared().saved_queue_starts.store(Some(Arc::new(starts.clone())));
    }
}

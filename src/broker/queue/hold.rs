//! The records that a partition's queues keep from retention.

use crate::{controller::machine::Settings, partition::Handle};
use highwater_protocol::types::{
    DEAD_LETTER_QUEUE, JMS_QUEUE, TopicName,
    roles::TopicRole,
    settings::{JMS_DESTINATION_SETTING, TopicSettings as _},
};

impl Handle {
    /// Returns the first offset below `end` that a queue keeps from retention, or else `end`. A partition that has not
    /// learnt of such a queue yet keeps all its records.
    pub async fn first_held_offset(&self, (name, settings): (&TopicName, &Settings), end: u64) -> u64 {
        let holding = || settings.queue_configs().filter(|(_, config)| settings.is_held_by(config));
        if holding().next().is_none() || end <= self.watermarks().log_start {
            return end;
        }
        let Some(starts) = self.queue_starts().await else { return 0 };
        let start_of = |id| starts.get(&id).copied().unwrap_or(0);

        // A JMS dead letter has left its queue once it is either consumed, or replayed or purged.
        let is_jms_letters = |name: &str| name == DEAD_LETTER_QUEUE || name == JMS_QUEUE.as_str();
        let has_jms_letters = settings.get(JMS_DESTINATION_SETTING).is_some()
            && TopicRole::of(name.as_str(), settings) == TopicRole::DeadLetters;
        let (letters, others): (Vec<_>, Vec<_>) =
            holding().partition(|(group, _)| has_jms_letters && is_jms_letters(group.as_str()));

        let letters_start = letters.into_iter().map(|(_, config)| start_of(config.spec.id)).max();
        others.into_iter().map(|(_, config)| start_of(config.spec.id)).chain(letters_start).fold(end, u64::min)
    }
}

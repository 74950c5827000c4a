//! Rules for work queues that the controller's leader checks before it proposes a topic's creation or alteration.
//!
//! **Invariant:** a check rejects only what the command adds. A state that an older release has accepted, such as a
//! cycle of dead-letter topics, blocks neither unrelated changes nor its own repair.

use super::machine::{Metadata, Rejection, Settings, Topic};
use highwater_protocol::{
    filter::Filter,
    limits,
    types::{GroupName, QueueConfig, QueueMode, TopicName, settings::queue_group},
};
use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map::Entry};

/// A command's effect on one topic.
pub(super) struct TopicChange<'a> {
    /// The topic.
    pub(super) name: &'a TopicName,
    /// The names of the settings that the command sets.
    pub(super) settings: Vec<&'a str>,
    /// The metadata without the command.
    pub(super) before: &'a Metadata,
    /// The topic with the command applied.
    pub(super) after: &'a Topic,
}

/// A queue that a command sets.
struct ChangedQueue<'a> {
    group: GroupName,
    before: Option<&'a QueueConfig>,
    after: &'a QueueConfig,
}

impl<'a> TopicChange<'a> {
    /// Checks the change against all rules.
    pub(super) fn check(&self) -> Result<(), Rejection> {
        let queues = self.changed_queues();
        self.check_size()?;
        check_filters(&queues)?;
        queues.iter().try_for_each(|queue| self.check_schedule(queue))?;
        self.check_dead_letter_cycles(&queues)?;

        match self.before.topics.get(self.name) {
            Some(before) if before.partitions.len() < self.after.partitions.len() => {
                check_partition_increase(self.before, self.name, self.after)
            }
            _ => Ok(()),
        }
    }

    fn changed_queues(&self) -> Vec<ChangedQueue<'a>> {
        let changed_queue = |setting: &&str| {
            let group: GroupName = queue_group(setting)?.parse().ok()?;
            let before = self.before.topics.get(self.name).and_then(|topic| topic.settings.find_queue(&group));
            Some(ChangedQueue { before, after: self.after.settings.find_queue(&group)?, group })
        };
        self.settings.iter().filter_map(changed_queue).collect()
    }

    /// Keeps the definitions of queues small enough for the metadata responses that carry them.
    fn check_size(&self) -> Result<(), Rejection> {
        let previous_bytes = self.before.topics.get(self.name).map_or(0, |topic| topic.settings.queue_bytes());
        let topic_bytes = self.after.settings.queue_bytes();
        if topic_bytes <= previous_bytes {
            return Ok(());
        }

        let cluster_bytes: usize = self.before.topics.values().map(|topic| topic.settings.queue_bytes()).sum();
        let cluster_bytes = cluster_bytes + topic_bytes - previous_bytes;
        let sizes = [
            ("topic", topic_bytes, limits::TOPIC_QUEUE_SETTINGS_BYTES_MAX),
            ("cluster", cluster_bytes, limits::CLUSTER_QUEUE_SETTINGS_BYTES_MAX),
        ];
        match sizes.into_iter().find(|(_, bytes, bytes_max)| bytes > bytes_max) {
            Some((scope, bytes, bytes_max)) => Err(Rejection::QueueSettingsTooLarge { scope, bytes, bytes_max }),
            None => Ok(()),
        }
    }

    /// Rejects the options with which a schedule would not deliver all its records.
    fn check_schedule(&self, ChangedQueue { group, before, after }: &ChangedQueue<'_>) -> Result<(), Rejection> {
        let reject =
            |option, consequence| Err(Rejection::InvalidScheduleOption { group: group.clone(), option, consequence });
        let before = before.filter(|before| before.spec.mode == QueueMode::Schedule);

        if after.spec.mode != QueueMode::Schedule {
            // A queue of an ordinary topic that was given this mode by mistake can be changed back.
            let destination = before.and_then(|before| before.spec.dead_letter.as_ref());
            if destination.and_then(|topic| topic.scheduled_records_topic().ok()).as_ref() == Some(self.name)
                || before.is_some_and(|before| before.is_due_on_commit)
            {
                return reject("mode", "its records would never be delivered");
            }
        } else if before.is_some_and(|before| before.is_due_on_commit != after.is_due_on_commit) {
            return reject("due", "its records would be delivered early, or never");
        } else if !after.is_due_on_commit
            && after.spec.ttl_ms.is_some()
            && after.spec.ttl_ms != before.and_then(|before| before.spec.ttl_ms)
        {
            return reject("ttl", "records would expire before they are due");
        } else if after.filter.is_some() && after.filter.as_ref() != before.and_then(|before| before.filter.as_ref()) {
            return reject("filter", "a schedule must deliver all its records");
        }
        Ok(())
    }

    /// Searches breadth first for a way back to the topic from the targets that the command gives its queues.
    fn check_dead_letter_cycles(&self, queues: &[ChangedQueue<'_>]) -> Result<(), Rejection> {
        let new_target = |queue: &ChangedQueue<'_>| {
            let target = |config: &QueueConfig| config.spec.dead_letter_of(self.name, &queue.group).ok();
            let target = target(queue.after).filter(|after| queue.before.and_then(target).as_ref() != Some(after))?;
            Some((self.name.clone(), queue.group.clone(), target))
        };
        let mut edges: VecDeque<_> = queues.iter().filter_map(new_target).collect();

        // For each topic that the search has reached, the topic and queue through which it did.
        let mut sources: BTreeMap<TopicName, (TopicName, GroupName)> = BTreeMap::new();
        while let Some((source, group, target)) = edges.pop_front() {
            if target == *self.name {
                let back = std::iter::successors(Some((source, group)), |(topic, _)| sources.get(topic).cloned());
                let mut cycle: Vec<_> = back.collect();
                cycle.reverse();
                return Err(Rejection::DeadLetterCycle { cycle });
            }

            if let Some(topic) = self.before.topics.get(&target)
                && let Entry::Vacant(unvisited) = sources.entry(target.clone())
            {
                unvisited.insert((source, group));
                edges.extend(topic.settings.queue_configs().filter_map(|(group, config)| {
                    Some((target.clone(), group.clone(), config.spec.dead_letter_of(&target, group).ok()?))
                }));
            }
        }
        Ok(())
    }
}

fn check_filters(queues: &[ChangedQueue<'_>]) -> Result<(), Rejection> {
    let mut checked = BTreeSet::new();
    for ChangedQueue { group, after, .. } in queues {
        if let Some(text) = after.filter.as_deref().filter(|text| checked.insert(*text))
            && let Err(error) = text.parse::<Filter>()
        {
            return Err(Rejection::InvalidFilter { group: group.clone(), error });
        }
    }
    Ok(())
}

/// Checks that the topic may have grown to its number of partitions. Growth moves keys to other partitions, where their
/// new records could be processed before or beside their old ones.
fn check_partition_increase(metadata: &Metadata, name: &TopicName, topic: &Topic) -> Result<(), Rejection> {
    let check_unordered = |queue_topic: &TopicName, settings: &Settings| {
        let is_ordered = |mode| matches!(mode, QueueMode::Keyed | QueueMode::Exclusive | QueueMode::Failover);
        match settings.queue_configs().find(|(_, config)| is_ordered(config.spec.mode)) {
            Some((group, config)) => Err(Rejection::PartitionsOfOrderedQueue {
                name: name.clone(),
                queue_topic: queue_topic.clone(),
                group: group.clone(),
                mode: config.spec.mode,
            }),
            None => Ok(()),
        }
    };
    check_unordered(name, &topic.settings)?;

    // A scheduled record keeps the number of its partition, so a schedule may only catch up with its destination.
    let schedules = topic.settings.queue_configs().filter(|(_, config)| config.spec.mode == QueueMode::Schedule);
    schedules
        .filter_map(|(_, config)| metadata.topics.get_key_value(config.spec.dead_letter.as_ref()?))
        .filter(|(_, destination)| destination.partitions.len() < topic.partitions.len())
        .try_for_each(|(name, destination)| check_unordered(name, &destination.settings))
}

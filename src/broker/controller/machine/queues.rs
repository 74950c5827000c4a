//! The work queues of a topic: its `queue.GROUP` settings in parsed form, so that no request has to parse them.

use highwater_protocol::types::{GroupName, QueueConfig, QueueMode, new_queue_id};
use std::{collections::BTreeMap, sync::Arc};

/// A topic's queues, by the name of their group of workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TopicQueues {
    configs: BTreeMap<GroupName, Arc<QueueConfig>>,
    /// The number of `configs` in mode `schedule`.
    schedules: usize,
}

impl TopicQueues {
    pub(super) fn len(&self) -> usize {
        self.configs.len()
    }

    pub(super) fn has_schedule(&self) -> bool {
        self.schedules > 0
    }

    pub(super) fn get(&self, group: &GroupName) -> Option<&Arc<QueueConfig>> {
        self.configs.get(group)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&GroupName, &Arc<QueueConfig>)> {
        self.configs.iter()
    }

    pub(super) fn insert(&mut self, group: GroupName, config: QueueConfig) {
        self.remove(&group);
        self.schedules += usize::from(config.spec.mode == QueueMode::Schedule);
        self.configs.insert(group, Arc::new(config));
    }

    pub(super) fn remove(&mut self, group: &GroupName) {
        let removed = self.configs.remove(group);
        self.schedules -= usize::from(removed.is_some_and(|config| config.spec.mode == QueueMode::Schedule));
    }

    /// Returns the queues that lack their proper id, each with that id: the one that it had `before`, unless it restarts, or
    /// else an unused one that is derived from the metadata `version`.
    pub(super) fn with_corrected_ids(&self, before: &Self, version: u64) -> Vec<(GroupName, QueueConfig)> {
        // Both maps are ordered by name, so one pass over each finds the pairs.
        let mut known = before.iter().peekable();
        let corrected = (0..).zip(self.iter()).filter_map(|(position, (group, config))| {
            while known.next_if(|(earlier, _)| *earlier < group).is_some() {}
            let previous = known.next_if(|(same, _)| *same == group);
            let previous = previous.filter(|(_, previous)| config.restarts <= previous.restarts);
            let id = previous.map_or_else(|| new_queue_id(version, position), |(_, previous)| previous.spec.id);
            (config.spec.id != id).then(|| {
                let mut config = QueueConfig::clone(config);
                config.spec.id = id;
                (group.clone(), config)
            })
        });
        corrected.collect()
    }
}

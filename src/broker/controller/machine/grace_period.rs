//! The commands that begin and end the grace periods of [deleted topics](super::deleted_topics).

use super::{
    ControllerMachine, DeleteTopic, Deletion, EarlyPurge, PurgeCause, Rejection, Reply, Topic,
    deleted_topics::EARLY_PURGES_MAX,
};
use crate::transaction::machine::Marker;
use highwater_protocol::types::{QueueConfig, TopicId, TopicName, TopicPartition};
use serde::{Deserialize, Serialize};

/// Number of every [`GracePeriod`] command in the log.
pub const GRACE_PERIOD: u8 = 63;

/// A command about the grace period of deleted topics. Needs feature level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GracePeriod {
    /// Deletes a topic, but keeps its Raft groups.
    #[serde(rename = "d")]
    Delete {
        /// The topic.
        #[serde(rename = "t")]
        topic: DeleteTopic,
        /// The grace period of a topic without that setting, in milliseconds.
        #[serde(rename = "g")]
        default_ms: u64,
        /// The time in milliseconds since 1970, if the proposer's clock is trusted.
        #[serde(rename = "a")]
        time_ms: Option<u64>,
    },
    /// Starts, at this trusted time, the grace periods of topics that were deleted without one.
    #[serde(rename = "s")]
    Start(u64),
    /// Stores a transaction's outcome for partitions of one deleted topic.
    #[serde(rename = "m")]
    DeferMarker(Marker, Vec<TopicPartition>),
    /// Brings a topic back.
    #[serde(rename = "u")]
    Undelete {
        /// The topic's id.
        #[serde(rename = "i")]
        id: TopicId,
        /// The name that it gets.
        #[serde(rename = "n")]
        name: TopicName,
        /// The number of [deferred markers](Deletion::markers) that the proposer has delivered.
        #[serde(rename = "m")]
        markers: usize,
    },
    /// Drops those of these topics that are deleted, with their Raft groups.
    #[serde(rename = "p")]
    Purge(Vec<TopicId>, PurgeCause),
}

impl ControllerMachine {
    pub(super) fn apply_grace_period(&mut self, command: GracePeriod) -> Result<Reply, Rejection> {
        match command {
            GracePeriod::Delete { topic, default_ms, time_ms } => {
                let deletion = self.detach_with_schedules(&topic)?;
                let id = deletion.topic.id;
                match deletion.topic.settings.delete_grace_ms(default_ms) {
                    0 => self.drop_groups(&deletion),
                    grace_ms => {
                        self.edit_metadata().deleted.insert(Deletion { started_ms: time_ms, grace_ms, ..deletion });
                    }
                }
                return Ok(Reply::TopicDeleted { id });
            }
            GracePeriod::Start(time_ms) => {
                for deletion in self.metadata().deleted.iter().filter(|deletion| deletion.started_ms.is_none()) {
                    self.edit_metadata().deleted.insert(Deletion { started_ms: Some(time_ms), ..deletion.clone() });
                }
            }
            GracePeriod::DeferMarker(marker, partitions) => self.defer_marker((marker, partitions))?,
            GracePeriod::Undelete { id, name, markers } => self.undelete(id, &name, markers)?,
            GracePeriod::Purge(ids, cause) => ids.into_iter().for_each(|id| self.purge(id, cause)),
        }
        Ok(Reply::Recorded)
    }

    fn defer_marker(&mut self, deferred: (Marker, Vec<TopicPartition>)) -> Result<(), Rejection> {
        let deletion = deferred.1.first().and_then(|partition| self.metadata.deleted.get(partition.topic));
        let mut deletion = deletion.ok_or(Rejection::DeletionChanged)?.clone();
        if !deletion.markers.contains(&deferred) {
            deletion.markers.push(deferred);
            self.edit_metadata().deleted.insert(deletion);
        }
        Ok(())
    }

    fn undelete(&mut self, id: TopicId, name: &TopicName, markers: usize) -> Result<(), Rejection> {
        if self.metadata.name_of(id) == Some(name) {
            return Ok(());
        }
        let deletion = self.metadata.deleted.deletions.get(&id).filter(|deletion| deletion.markers.len() == markers);
        let deletion = deletion.ok_or(Rejection::DeletionChanged)?.clone();

        let topics = deletion.renamed(name)?;
        if let Some((name, _)) = topics.iter().find(|(name, _)| self.metadata.topics.contains_key(name)) {
            return Err(Rejection::NameTaken { name: name.clone() });
        }
        self.check_name_is_not_mirrored(name)?;

        self.edit_metadata().deleted.remove(&deletion);
        for (name, mut topic) in topics {
            let before = topic.settings.clone();
            topic.settings.store_roles(&name, &before, self.feature_level);
            self.count_topic(&topic, u32::saturating_add);

            let metadata = self.edit_metadata();
            metadata.names.insert(topic.id, name.clone());
            metadata.topics.insert(name, topic);
        }
        // The removal of a node may have left fewer replicas.
        self.update_replication_factors(deletion.groups());
        Ok(())
    }

    fn purge(&mut self, id: TopicId, cause: PurgeCause) {
        let Some(deletion) = self.metadata.deleted.deletions.get(&id).cloned() else { return };
        let deadline_ms = deletion.deadline_ms();
        // The topic may have been undeleted and deleted again since the proposer's check.
        if matches!(cause, PurgeCause::Expiry(time_ms) if deadline_ms.is_none_or(|deadline_ms| time_ms < deadline_ms)) {
            return;
        }

        self.drop_groups(&deletion);
        let deleted = &mut self.edit_metadata().deleted;
        deleted.remove(&deletion);
        if cause.is_early() {
            let purges = &mut deleted.early_purges;
            purges.push(EarlyPurge { name: deletion.name, deadline_ms, cause });
            purges.drain(..purges.len().saturating_sub(EARLY_PURGES_MAX));
        }
    }
}

impl Deletion {
    /// Returns the topic under `name`, and its schedules with the names and the destination that follow from it.
    pub(super) fn renamed(&self, name: &TopicName) -> Result<Vec<(TopicName, Topic)>, Rejection> {
        let mut topics = vec![(name.clone(), self.topic.clone())];
        for (old_name, schedule) in &self.schedules {
            let new_name = match self.name.scheduled_records_topic().as_ref() == Ok(old_name) {
                true => name.scheduled_records_topic(),
                false => name.half_messages_topic(),
            };

            let mut renamed = schedule.clone();
            for (group, queue) in schedule.settings.queue_configs() {
                if queue.spec.dead_letter.as_ref() == Some(&self.name) {
                    let mut queue = QueueConfig::clone(queue);
                    queue.spec.dead_letter = Some(name.clone());
                    renamed.settings.store_queue(group.clone(), queue);
                }
            }
            topics.push((new_name.map_err(|_| Rejection::NameTooLongForSchedule)?, renamed));
        }
        Ok(topics)
    }
}

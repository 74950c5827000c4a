//! The schedules in which a topic's delayed messages and half messages wait.

use super::{new_topic, partition_count};
use crate::Broker;
use highwater_protocol::{
    api::{self, Refused},
    types::{QueueConfig, Schedule, TopicName, security::Operation},
};

/// The age at which a half message without a decision is rolled back, in milliseconds.
const HALF_MESSAGE_TTL_MS: u64 = 3 * 86_400_000;

/// What the records of a schedule wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Their delivery time.
    AtTime,
    /// Their producer's commit.
    OnCommit,
}

impl Broker {
    /// Returns the name of a topic's schedule, after creating it, or giving it the topic's partitions and batch size.
    /// Requires `Write` on the topic.
    pub async fn ensure_schedule(&self, topic: &TopicName, due: Due) -> Result<TopicName, Refused> {
        self.check(Operation::Write, topic.into())?;
        let mut config = QueueConfig::default();
        let name = match due {
            Due::AtTime => topic.scheduled_records_topic(),
            Due::OnCommit => {
                (config.is_due_on_commit, config.spec.ttl_ms) = (true, Some(HALF_MESSAGE_TTL_MS));
                topic.half_messages_topic()
            }
        };
        let name = name.map_err(|error| Schedule::name_error(topic, &error))?;

        self.sync_metadata().await?;
        let destination = self.stored_topic(topic)?;
        let schedule = Schedule::of(topic, &destination.settings, config);
        // With equal numbers of partitions a key's records wait in the partition that they will have.
        let partitions = partition_count(&destination);
        if self.stored_topic(&name).is_err() {
            let replication_factor = destination.replication_factor;
            let create = api::CreateTopic { replication_factor, ..new_topic(&name, partitions, schedule.settings()) };
            self.add_topic(create).await?;
        }

        let existing = self.stored_topic(&name)?;
        let settings = schedule.changes_for(&name, &existing.settings)?;
        let partitions = if partition_count(&existing) < partitions { partitions } else { 0 };
        if partitions > 0 || !settings.is_empty() {
            self.change_topic(api::AlterTopic { name: name.clone(), settings, partitions }).await?;
        }
        Ok(name)
    }
}

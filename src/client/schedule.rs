//! Scheduled records: they wait in a topic of their own, `TOPIC.later` (called the schedule), and are moved to their
//! destination topic when they are due. A work queue on the schedule tracks which records still wait.

use super::{Admin, AdminError, NewTopic, QueueState, RequestError};
use crate::Record;
use highwater_protocol::{
    api::Code,
    batch::RecordHeader,
    limits,
    types::{
        GroupName, NameError, QueueConfig, QueueMode, SCHEDULE_HEADER, TopicName,
        settings::{Setting, TopicSettings as _},
    },
};

/// Name of the group whose work queue holds the records that still wait.
const SCHEDULE_GROUP: &str = "schedule";

impl Record {
    /// Schedules the record for the time `at_ms`, in milliseconds since 1970; until then it has no offset in its
    /// destination topic. `schedule` is the topic that [`Admin::ensure_schedule`] returned for that topic. A time in
    /// the past means at once; the broker rejects a time that is more than ten years ahead.
    ///
    /// Superseded by [`scheduled`](Self::scheduled).
    pub fn deliver_at(mut self, schedule: &TopicName, at_ms: u64) -> Self {
        self.topic = schedule.clone();
        self.headers.retain(|header| header.name != SCHEDULE_HEADER);
        self.headers.push(RecordHeader::new(SCHEDULE_HEADER, at_ms.to_string()));
        self
    }
}

impl Admin {
    /// Returns the group whose work queue tracks the waiting records of a schedule, for
    /// [`Client::browse`](super::Client::browse).
    pub fn schedule_group() -> GroupName {
        SCHEDULE_GROUP.parse().expect("the schedule group name is valid")
    }

    /// Returns the schedule of `topic`, in which its scheduled records wait. Creates the schedule if it does not exist,
    /// and adds partitions to it, or raises its `max.batch.bytes`, if `topic` has more by now.
    ///
    /// # Errors
    /// - [`Code::BadName`] if the name of `topic` is too long to derive the schedule's name from it.
    /// - [`Code::TopicExists`] if a topic with the schedule's name exists but is not the schedule of `topic`.
    /// - The errors of [`describe_topic`](Self::describe_topic), [`create_topic`](Self::create_topic) and
    ///   [`alter_topic`](Self::alter_topic).
    pub async fn ensure_schedule(&self, topic: &TopicName) -> Result<TopicName, AdminError> {
        self.ensure_side_topic(topic, topic.scheduled_records_topic(), QueueConfig::default()).await
    }

    /// Like [`ensure_schedule`](Self::ensure_schedule), for a schedule with this name and these further options.
    #[doc(hidden)]
    pub async fn ensure_side_topic(
        &self,
        topic: &TopicName,
        name: Result<TopicName, NameError>,
        mut config: QueueConfig,
    ) -> Result<TopicName, AdminError> {
        let destination = self.describe_topic(topic).await?;

        let name_too_long = |error: NameError| {
            let message = format!("topic name {topic} is too long to derive the name of its schedule topic: {error}");
            let rejection = highwater_protocol::api::Refused::new(Code::BadName, message);
            AdminError::Request(RequestError::Refused { refused: rejection })
        };
        let schedule = name.map_err(name_too_long)?;

        config.spec.mode = QueueMode::Schedule;
        config.spec.dead_letter = Some(topic.clone());
        // With equal numbers of partitions a key's records wait in the partition that they will have.
        let partitions = u32::try_from(destination.partitions.len()).unwrap_or(u32::MAX);
        let mut new_topic = NewTopic::new(schedule.clone())
            .partitions(partitions)
            .replication_factor(destination.replication_factor)
            // The queue keeps waiting records from retention; delivered or cancelled ones are removed after an hour.
            .with(Setting::RetentionMs(Some(3_600_000)))
            .with(Setting::RetentionHoldBytes(None))
            .with(Setting::Queue(&Self::schedule_group(), &config));

        let size_limit =
            |settings: &[(String, String)]| settings.max_batch_bytes().unwrap_or(0).max(limits::BATCH_BYTES_MAX);
        let bytes_max = size_limit(&destination.settings);
        if bytes_max > limits::BATCH_BYTES_MAX {
            new_topic = new_topic.with(Setting::MaxBatchBytes(bytes_max));
        }

        // The lookup of a topic that does not exist takes long, and a known one may have been deleted since.
        let existing = match self.client().cluster.cached_topic(&schedule) {
            Some(_) => self.describe_topic(&schedule).await.ok(),
            None => None,
        };
        let existing = match existing {
            Some(existing) => existing,
            None => match self.create_topic(new_topic).await {
                Err(error) if error.code() == Some(Code::TopicExists) => self.describe_topic(&schedule).await?,
                // A client that may not create the schedule can use one that exists.
                Err(error) if error.code() == Some(Code::Denied) => {
                    self.describe_topic(&schedule).await.or(Err(error))?
                }
                result => return result.map(|_| schedule),
            },
        };

        let role = |it: &QueueConfig| (it.spec.mode, it.spec.dead_letter.clone(), it.waits_for_commit());
        if !existing.settings.queues().any(|(_, queue)| role(&queue) == role(&config)) {
            let message = format!(
                "cannot create the schedule topic for {topic}: an unrelated topic named {schedule} already exists"
            );
            let rejection = highwater_protocol::api::Refused::new(Code::TopicExists, message);
            return Err(AdminError::Request(RequestError::Refused { refused: rejection }));
        }

        if existing.partitions.len() < destination.partitions.len() {
            self.alter_topic(&schedule, Vec::new(), partitions).await?;
        }
        if size_limit(&existing.settings) < bytes_max {
            self.alter_topic(&schedule, vec![Setting::MaxBatchBytes(bytes_max).change()], 0).await?;
        }

        Ok(schedule)
    }

    /// Cancels the scheduled record that was acknowledged with this partition and offset of `schedule`. Returns `false`
    /// when the record was delivered, is about to be, or was cancelled before, possibly by an earlier attempt of this
    /// call whose response was lost.
    ///
    /// # Errors
    /// - [`AdminError::Partition`] with [`Code::OffsetOutOfRange`] if there is no record at `offset`.
    /// - The errors of [`purge_queue`](Self::purge_queue) and [`describe_queue`](Self::describe_queue).
    pub async fn cancel(&self, schedule: &TopicName, partition: u32, offset: u64) -> Result<bool, AdminError> {
        let group = Self::schedule_group();
        let cancelled =
            self.remove_from_queue(&group, schedule, partition, vec![(offset, offset.saturating_add(1))], true).await?;
        if cancelled > 0 {
            return Ok(true);
        }

        // Nothing was cancelled: that is `false` for a record that exists, and an error for an offset without a record.
        // A description of that one record would need the right to read it.
        let states = self.describe_queue(&group, std::slice::from_ref(schedule), None).await?;
        match states.into_iter().find(|state| state.partition == partition) {
            Some(QueueState { state, .. }) if state.refused.is_none() && offset >= state.end => {
                Err(AdminError::Partition {
                    topic: schedule.to_string(),
                    partition,
                    refused: highwater_protocol::api::Refused::new(
                        Code::OffsetOutOfRange,
                        format!("no record at offset {offset}"),
                    ),
                })
            }
            _ => Ok(false),
        }
    }
}

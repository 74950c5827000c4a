//! Scheduled records: they wait in a topic of their own, `TOPIC.later` (called the schedule), and are moved to their
//! destination topic when they are due. A work queue on the schedule tracks which records still wait.

use super::{Admin, AdminError, NewTopic, QueueState, RequestError};
use crate::{Host, Record};
use highwater_protocol::{
    api::{Code, Refused},
    types::{GroupName, QueueConfig, SCHEDULE_HEADER, SCHEDULE_QUEUE, Schedule, TopicName},
};
use std::time::Duration;

/// Marks a due time as relative, until the record is sent.
const DELAY_PREFIX: &str = "now+";

impl Record {
    /// Schedules the record for the time `at_ms`, in milliseconds since 1970; until then it has no offset in its
    /// destination topic. `schedule` is the topic that [`Admin::ensure_schedule`] returned for that topic. A time in
    /// the past means at once; the broker rejects a time that is more than ten years ahead.
    ///
    /// Superseded by [`scheduled`](Self::scheduled).
    pub fn deliver_at(mut self, schedule: &TopicName, at_ms: u64) -> Self {
        self.topic = schedule.clone();
        self.headers.retain(|header| header.name != SCHEDULE_HEADER);
        self.header(SCHEDULE_HEADER, at_ms.to_string())
    }

    /// Schedules the record for `delay` after it is sent, by the client's [clock](crate::Client::now); in the test kit,
    /// that is the simulated one. `schedule` is the topic that [`Admin::ensure_schedule`] returned.
    #[must_use]
    pub fn delayed(mut self, schedule: &TopicName, delay: Duration) -> Self {
        self.topic = schedule.clone();
        self.headers.retain(|header| header.name != SCHEDULE_HEADER);
        let delay_ms = u64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        self.header(SCHEDULE_HEADER, format!("{DELAY_PREFIX}{delay_ms}"))
    }

    /// Replaces the delay of [`delayed`](Self::delayed) by a due time.
    pub(crate) fn resolve_delay(mut self, host: &dyn Host) -> Self {
        let delay_ms = |value: &[u8]| str::from_utf8(value).ok()?.strip_prefix(DELAY_PREFIX)?.parse::<u64>().ok();
        for header in self.headers.iter_mut().filter(|header| header.name == SCHEDULE_HEADER) {
            if let Some(delay_ms) = header.value.as_deref().and_then(delay_ms) {
                // The clock rounds down, and a record must not arrive early.
                header.value = Some(delay_ms.saturating_add_signed(host.now_ms() + 1).to_string().into());
            }
        }
        self
    }
}

impl Admin {
    /// Returns the group whose work queue tracks the waiting records of a schedule, for
    /// [`Client::browse`](super::Client::browse).
    pub fn schedule_group() -> GroupName {
        SCHEDULE_QUEUE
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
        let rejected = |refused| AdminError::Request(RequestError::Refused { refused });
        let destination = self.describe_topic(topic).await?;
        let schedule =
            topic.scheduled_records_topic().map_err(|error| rejected(Schedule::name_error(topic, &error)))?;
        let definition = Schedule::of(topic, destination.settings.as_slice(), QueueConfig::default());

        // With equal numbers of partitions a key's records wait in the partition that they will have.
        let partitions = u32::try_from(destination.partitions.len()).unwrap_or(u32::MAX);
        let new_topic =
            NewTopic::new(schedule.clone()).partitions(partitions).replication_factor(destination.replication_factor);
        let new_topic = definition.settings().into_iter().fold(new_topic, |it, (name, value)| it.setting(name, value));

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

        let changes = definition.changes_for(&schedule, existing.settings.as_slice()).map_err(rejected)?;
        if existing.partitions.len() < destination.partitions.len() {
            self.alter_topic(&schedule, Vec::new(), partitions).await?;
        }
        if !changes.is_empty() {
            self.alter_topic(&schedule, changes, 0).await?;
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
                let refused = Refused::new(Code::OffsetOutOfRange, format!("no record at offset {offset}"));
                Err(AdminError::partition(schedule, partition, refused))
            }
            _ => Ok(false),
        }
    }
}

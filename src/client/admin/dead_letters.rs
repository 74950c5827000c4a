//! Administration of dead letters: records that a work queue gave up on, and copied to its dead-letter topic.

use super::Admin;
use crate::{Browse, Client, Delivery, Replay, SkippedLetter};
use bytes::Bytes;
use highwater_protocol::{
    Error, ErrorKind, Result,
    types::{DEAD_LETTER_QUEUE, GroupName, TopicName, time_from_ms},
};
use std::{collections::BTreeSet, time::SystemTime};

/// The number of dead letters that are returned, replayed or purged together.
const PAGE_LETTERS: usize = 10_000;
/// The size at which a page ends with fewer dead letters, in bytes.
const PAGE_BYTES: usize = 8 << 20;

/// A record of a dead-letter topic, with the history that its headers hold. A missing header reads as `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The copy in the dead-letter topic, with the key, value and headers of the failed record.
    pub record: Delivery,
}

impl From<Delivery> for DeadLetter {
    fn from(record: Delivery) -> Self {
        Self { record }
    }
}

impl DeadLetter {
    /// Returns the letter's number, which is its offset in the dead-letter topic.
    pub fn number(&self) -> u64 {
        self.record.offset
    }

    /// Returns the topic, partition and offset of the failed record.
    pub fn origin(&self) -> Option<(TopicName, u32, u64)> {
        self.record.dead_letter_origin()
    }

    /// Returns the work queue in which the record failed.
    pub fn queue(&self) -> Option<GroupName> {
        self.record.dead_letter_header("group")?.parse().ok()
    }

    /// Returns the number of failed attempts.
    pub fn attempts(&self) -> Option<u32> {
        self.record.dead_letter_header("attempts")?.parse().ok()
    }

    /// Returns the reason for the last failure.
    pub fn reason(&self) -> Option<&str> {
        self.record.dead_letter_header("reason")
    }

    /// Returns the time of the last failure.
    pub fn failed_at(&self) -> Option<SystemTime> {
        self.record.dead_letter_header("last-ms")?.parse().ok().map(time_from_ms)
    }

    /// Describes the parts of the record that did not fit into the letter; [`DeadLetters::complete`] fetches them.
    pub fn missing_parts(&self) -> Option<&str> {
        self.record.dead_letter_header("lost")
    }
}

impl Delivery {
    /// Whether this is a dead letter of that queue: several queues may share a dead-letter topic.
    pub(crate) fn is_dead_letter_of(&self, topic: &TopicName, group: &GroupName) -> bool {
        self.dead_letter_header("topic") == Some(topic.as_str())
            && self.dead_letter_header("group") == Some(group.as_str())
    }
}

impl Admin {
    /// Selects the dead letters that the queue of `group` on `topic` has now, except those already replayed or purged.
    /// `group` may also be a consumer group of RocketMQ's consumers.
    ///
    /// ```
    /// # mod highwater { pub use {highwater_client::*, highwater_protocol::{types::*, *}}; }
    /// use highwater::{Admin, GroupName, TopicName};
    ///
    /// async fn retry_timeouts(admin: &Admin, jobs: &TopicName, workers: &GroupName) -> highwater::Result<u64> {
    ///     admin.dead_letters(jobs, workers).await?.reason("timed out").replay().await
    /// }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the topic has no such queue or group; otherwise fails if the cluster is unavailable.
    pub async fn dead_letters(&self, topic: &TopicName, group: &GroupName) -> Result<DeadLetters> {
        let client = Client::from_state(self.client.clone());
        let browse = match self.dead_letter_topic(topic, group).await? {
            Some(dead) => Some(client.browse(&GroupName::from_static(DEAD_LETTER_QUEUE), &dead).await?),
            None => None,
        };

        Ok(DeadLetters {
            client,
            topic: topic.clone(),
            group: group.clone(),
            browse,
            numbers: None,
            reason: None,
            key: None,
            not_found: BTreeSet::new(),
            page: Vec::new(),
            skipped: Vec::new(),
        })
    }

    /// Returns the dead-letter topic of a queue, or else of a consumer group; `None` until the first dead letter has
    /// created it.
    pub(super) async fn dead_letter_topic(&self, topic: &TopicName, group: &GroupName) -> Result<Option<TopicName>> {
        let not_found = || {
            Error::new(ErrorKind::NotFound, format!("queue {group} not found in topic {topic}"))
                .with_advice(format!("list its queues with `highwater topic describe {topic}`"))
        };
        let queues = self.queues_of(group).await?;
        let name = match queues.get(topic) {
            Some(queue) => queue.dead_letter_of(topic, group)?,
            None => group.dead_letter_topic().map_err(|_| not_found())?,
        };

        if self.topics().await?.iter().any(|topic| topic.name == name) {
            return Ok(Some(name));
        }
        if !queues.contains_key(topic) && !self.has_committed(group, topic).await {
            return Err(not_found());
        }
        self.ensure_not_hidden(&name).await?;
        Ok(None)
    }

    /// Returns the consumer groups of a topic whose RocketMQ consumers have had dead letters, from any topic.
    #[doc(hidden)]
    pub async fn consumer_groups_with_dead_letters(&self, topic: &TopicName) -> Result<Vec<GroupName>> {
        let mut groups = Vec::new();
        for dead in self.topics().await? {
            if let Some(group) = crate::replay::rocketmq_group_of(&dead.name)
                && self.has_committed(&group, topic).await
            {
                groups.push(group);
            }
        }
        Ok(groups)
    }

    async fn has_committed(&self, group: &GroupName, topic: &TopicName) -> bool {
        self.committed(group, topic).await.is_ok_and(|offsets| !offsets.is_empty())
    }
}

/// A selection of dead letters, which are read, replayed or purged page by page.
#[derive(Debug)]
#[must_use = "a selection does nothing until it is read, replayed or purged"]
pub struct DeadLetters {
    client: Client,
    topic: TopicName,
    group: GroupName,
    /// Absent if the dead-letter topic does not exist yet.
    browse: Option<Browse>,
    numbers: Option<BTreeSet<u64>>,
    reason: Option<String>,
    key: Option<Bytes>,
    not_found: BTreeSet<u64>,
    /// The page that is being collected; kept here so that a dropped future loses none of it.
    page: Vec<Delivery>,
    skipped: Vec<SkippedLetter>,
}

impl DeadLetters {
    /// Selects only the letters with these [numbers](DeadLetter::number). An empty list selects none.
    pub fn numbers(mut self, numbers: impl IntoIterator<Item = u64>) -> Self {
        self.not_found.extend(numbers);
        self.numbers = Some(self.not_found.clone());
        self
    }

    /// Selects only the letters whose reason contains this text.
    pub fn reason(mut self, text: impl Into<String>) -> Self {
        self.reason = Some(text.into());
        self
    }

    /// Selects only the letters with this key.
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Returns the next page of letters, and leaves them in place; `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// Fails if the dead-letter topic cannot be read.
    pub async fn next(&mut self) -> Result<Option<Vec<DeadLetter>>> {
        Ok(self.next_records().await?.map(|page| page.into_iter().map(DeadLetter::from).collect()))
    }

    /// Produces the remaining selected records to their original topic, and removes their letters. They are new
    /// records: every consumer group and queue of the topic receives them. Returns their number; see also
    /// [`skipped`](Self::skipped).
    ///
    /// If the future is dropped, letters may be replayed and not removed.
    ///
    /// # Errors
    /// Fails if a topic is missing or unavailable. Letters that were not replayed stay, for a new selection.
    pub async fn replay(&mut self) -> Result<u64> {
        let replay = self.client.replay(self.topic.clone());
        self.replay_with(&replay).await
    }

    /// Like [`replay`](Self::replay), to the topic or the single queue that [`Client::replay`] was given.
    ///
    /// # Errors
    /// The same as for [`replay`](Self::replay).
    pub async fn replay_with(&mut self, replay: &Replay) -> Result<u64> {
        let mut replayed = 0;
        while let Some(page) = self.next_records().await? {
            let skipped = replay.send(&page).await?;
            replayed += (page.len() - skipped.len()) as u64;
            self.skipped.extend(skipped);
        }
        Ok(replayed)
    }

    /// Removes the remaining selected letters permanently, and returns their number.
    ///
    /// # Errors
    /// Fails if the dead-letter topic is unavailable. Earlier pages stay removed.
    pub async fn purge(&mut self) -> Result<u64> {
        let mut purged = 0;
        while let Some(page) = self.next_records().await? {
            self.client.purge_letters(page.iter()).await?;
            purged += page.len() as u64;
        }
        Ok(purged)
    }

    /// Returns the letter with its [missing parts](DeadLetter::missing_parts) filled in from the failed record.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if parts are missing and the failed record cannot be read.
    pub async fn complete(&self, letter: &DeadLetter) -> Result<DeadLetter> {
        match self.client.complete_letter(&letter.record).await {
            Ok(completed) => Ok(completed.map_or_else(|| letter.clone(), DeadLetter::from)),
            Err(problem) => Err(Error::new(ErrorKind::NotFound, format!("dead letter {}: {problem}", letter.number()))
                .with_advice("try again, or purge the letter if its record was deleted")),
        }
    }

    /// Returns the letters that could not be replayed so far. They stay in the dead-letter queue.
    pub fn skipped(&self) -> &[SkippedLetter] {
        &self.skipped
    }

    /// Returns the requested [numbers](Self::numbers) that have not been found so far.
    pub fn not_found(&self) -> impl Iterator<Item = u64> {
        self.not_found.iter().copied()
    }

    async fn next_records(&mut self) -> Result<Option<Vec<Delivery>>> {
        let mut bytes = 0;
        while self.page.len() < PAGE_LETTERS && bytes < PAGE_BYTES {
            let Some(browse) = &mut self.browse else { break };
            let Some(mut records) = browse.next().await? else { break };

            // A letter keeps its whole batch in memory, so those that are left out count too.
            let read_bytes: usize = records.iter().map(Delivery::content_bytes).sum();
            records.retain(|record| self.select(record));
            self.page.extend(records);
            if !self.page.is_empty() {
                bytes += read_bytes;
            }
        }
        Ok(Some(std::mem::take(&mut self.page)).filter(|page| !page.is_empty()))
    }

    fn select(&mut self, record: &Delivery) -> bool {
        let has_number = self.numbers.as_ref().is_none_or(|numbers| numbers.contains(&record.offset));
        if !has_number || !record.is_dead_letter_of(&self.topic, &self.group) {
            return false;
        }

        self.not_found.remove(&record.offset);
        let reason = record.dead_letter_header("reason").unwrap_or_default();
        // A binary key also matches the text that listings show for it.
        let has_key = |wanted: &Bytes| {
            record
                .key
                .as_ref()
                .is_some_and(|key| key == wanted || String::from_utf8_lossy(key).as_bytes() == &wanted[..])
        };
        self.reason.as_deref().is_none_or(|text| reason.contains(text)) && self.key.as_ref().is_none_or(has_key)
    }
}

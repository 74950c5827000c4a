//! Reads a range of a queue's dead letters, without reading the letters before that range.
//!
//! **Invariant:** every selected letter below [`LetterScan::position`] has been returned.

use super::{
    Operations, Result,
    queues::{find_topic, queues_of},
};
use highwater_client::{Consumer, Delivery, QueueQuery};
use highwater_protocol::types::{DEAD_LETTER_QUEUE, GroupName, Position, TopicName};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The most letters that are returned, and so replayed or purged, together.
const BATCH_LETTERS_MAX: usize = 10_000;
/// The number of consecutive removed letters from which a seek is cheaper than reading through them.
const SEEK_LETTERS_MIN: u64 = 100_000;

/// Which dead letters a scan returns.
pub(super) struct Selection {
    pub(super) topic: TopicName,
    pub(super) queue: GroupName,
    /// A text that the reason must contain.
    pub(super) reason: Option<String>,
    /// The lowest number.
    pub(super) from: u64,
    /// The numbers; all if empty.
    pub(super) numbers: BTreeSet<u64>,
}

/// A read of the selected letters that exist when it starts.
pub(super) struct LetterScan {
    selection: Selection,
    /// The dead-letter topic and its consumer; absent if that topic does not exist yet.
    source: Option<(TopicName, Consumer)>,
    /// The partitions that are not read completely.
    remaining: BTreeMap<u32, Remainder>,
    /// The selected numbers that have not been found so far.
    pub(super) not_found: BTreeSet<u64>,
}

struct Remainder {
    offsets: Range<u64>,
    /// The sorted ranges of letters that were replayed or purged, each `first .. end`.
    removed: Vec<(u64, u64)>,
}

impl Remainder {
    /// Returns the end of the range of removed letters that holds `offset`.
    fn removed_until(&self, offset: u64) -> Option<u64> {
        let index = self.removed.partition_point(|(first, _)| *first <= offset).checked_sub(1)?;
        Some(self.removed[index].1).filter(|end| offset < *end)
    }
}

impl Operations {
    pub(super) async fn scan_letters(&self, selection: Selection) -> Result<LetterScan> {
        let not_found = selection.numbers.clone();
        let Some(dead) = self.find_dead_letter_topic(&selection.topic, &selection.queue).await? else {
            return Ok(LetterScan { selection, source: None, remaining: BTreeMap::new(), not_found });
        };

        let tracker = GroupName::from_static(DEAD_LETTER_QUEUE);
        let query = QueueQuery::default().with_settled();
        let partitions = self.admin.inspect_queue(&tracker, std::slice::from_ref(&dead), query).await?;

        let first = selection.numbers.first().copied().unwrap_or(selection.from);
        let end = selection.numbers.last().map_or(u64::MAX, |last| last.saturating_add(1));
        let mut starts = Vec::new();
        let mut remaining = BTreeMap::new();
        for (queue, _) in partitions {
            let offsets = queue.state.start.max(first)..queue.state.end.min(end);
            if !offsets.is_empty() {
                starts.push((dead.clone(), queue.partition, Position::Offset(offsets.start)));
                remaining.insert(queue.partition, Remainder { offsets, removed: queue.state.settled });
            }
        }

        let consumer = self.client.consumer().poll_records_max(BATCH_LETTERS_MAX).assign(starts).await?;
        Ok(LetterScan { selection, source: Some((dead, consumer)), remaining, not_found })
    }

    /// Returns the dead-letter topic of a queue, or else of a RocketMQ consumer group; `None` until it is created.
    async fn find_dead_letter_topic(&self, topic: &TopicName, queue: &GroupName) -> Result<Option<TopicName>> {
        let topics = self.all_topics().await?;
        let queues =
            find_topic(&topics, topic).map(|topic| queues_of(&topic.name, &topic.settings)).unwrap_or_default();
        let spec = queues.into_iter().find(|(name, _)| name == queue).map(|(_, spec)| spec);
        let name = match &spec {
            Some(spec) => Some(spec.dead_letter_of(topic, queue)?),
            None => queue.dead_letter_topic().ok(),
        };

        match name {
            Some(name) if find_topic(&topics, &name).is_some() => return Ok(Some(name)),
            Some(name) if spec.is_some() => self.admin.ensure_not_hidden(&name).await?,
            // This fails unless the topic has a consumer group of that name.
            _ => _ = self.admin.dead_letters(topic, queue).await?,
        }
        Ok(None)
    }
}

impl LetterScan {
    /// Returns the number from which another scan would continue this one; `None` at the end.
    pub(super) fn position(&self) -> Option<u64> {
        self.remaining.values().map(|remainder| remainder.offsets.start).min()
    }

    /// Polls once, and returns the selected letters among those read, which may be none; `None` at the end.
    pub(super) async fn poll(&mut self) -> Result<Option<Vec<Delivery>>> {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        let Some((dead, consumer)) = &mut self.source else { return Ok(None) };

        tokio::task::yield_now().await;
        let mut letters = consumer.poll(POLL_TIMEOUT).await?;

        let Selection { topic, queue, reason, numbers, .. } = &self.selection;
        letters.retain(|letter| {
            let is_pending = self.remaining.get(&letter.partition).is_some_and(|remainder| {
                letter.offset < remainder.offsets.end && remainder.removed_until(letter.offset).is_none()
            });
            // Several queues may share a dead-letter topic.
            is_pending
                && (numbers.is_empty() || numbers.contains(&letter.offset))
                && letter.dead_letter_header("topic") == Some(topic.as_str())
                && letter.dead_letter_header("group") == Some(queue.as_str())
        });
        for letter in &letters {
            self.not_found.remove(&letter.offset);
        }
        if let Some(text) = reason {
            letters.retain(|letter| letter.dead_letter_header("reason").unwrap_or_default().contains(text.as_str()));
        }

        for (partition, remainder) in &mut self.remaining {
            let Some(next) = consumer.position(dead, *partition) else { continue };
            remainder.offsets.start = next;
            if let Some(end) = remainder.removed_until(next).filter(|end| end - next >= SEEK_LETTERS_MIN) {
                consumer.seek(dead, *partition, Position::Offset(end))?;
            }
        }
        self.remaining.retain(|_, remainder| !remainder.offsets.is_empty());
        Ok(Some(letters))
    }
}

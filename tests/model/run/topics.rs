//! The steps that manage topics.

use super::Run;
use crate::{
    clients::kafka,
    script::{Pick, QUEUES},
    spec::{access::User, record::Protocol, settings::Change, topics::NewTopic},
};
use anyhow::Result;

impl Run {
    pub(super) async fn create_topics(&mut self, topics: &[NewTopic]) -> Result<()> {
        let answers = call!(self, create_topics(topics));
        self.judge(&answers, |model, caller| {
            topics.iter().zip(&answers).try_for_each(|(it, answer)| model.create_topic(caller, it, answer))
        })
    }

    pub(super) async fn alter_topic(&mut self, topic: &str, changes: &[Change]) -> Result<()> {
        let existing = self.model.topics.get(topic).cloned().unwrap_or_default();
        if existing.is_implicit {
            return Ok(());
        }

        // The manual does not say what a new filter or start does to a queue that exists.
        let mut changes = Vec::from_iter(std::collections::BTreeMap::from_iter(changes.to_vec()));
        let queue_of =
            |name: &str| name.strip_prefix("queue.").filter(|it| existing.queues.contains_key(*it)).map(str::to_owned);
        changes.retain(|(name, value)| value.is_none() || queue_of(name).is_none());
        if changes.is_empty() {
            return Ok(());
        }

        let removed: Vec<_> = changes.iter().filter_map(|(name, _)| queue_of(name)).collect();
        self.release(|lease| lease.topic == topic && removed.contains(&lease.queue)).await?;
        if self.caller().via == Protocol::Kafka {
            match changes.iter().any(|it| kafka::config(it).is_some()) {
                true => changes.retain(|it| kafka::config(it).is_some()),
                false => self.use_native_if(true),
            }
        }
        if self.caller().via != Protocol::Kafka {
            let unset = changes.iter().filter(|(name, value)| value.is_none() && name == "delete.retention.ms");
            changes.extend(Vec::from_iter(unset.map(|(name, _)| (format!("kafka.{name}"), None))));
        }
        let answer = call!(self, alter_topic(topic, &changes));
        self.judge(&answer, |model, caller| model.alter_topic(caller, topic, &changes, &answer))
    }

    pub(super) async fn alter_queue(&mut self, queue: Pick, option: &str) -> Result<()> {
        let Some((topic, queue)) = queue.of(self.queues().into_iter().filter(|(_, it)| QUEUES.contains(&it.as_str())))
        else {
            return Ok(());
        };
        if option == "mode=keyed" {
            self.release_timed(&queue).await?;
        }
        let changes = [(format!("queue.{queue}"), Some(self.model.topics[&topic].queues[&queue].text_with(option)))];
        // The other requests are patches, which keep the options that they do not name.
        let replaces = (self.caller().via, self.bed.endpoint().1) == (Protocol::Native, 1);
        let sent = if replaces { changes.clone() } else { [(format!("queue.{queue}"), Some(option.to_owned()))] };
        let answer = call!(self, alter_topic(&topic, &sent));
        self.model.alter_topic(self.caller(), &topic, &changes, &answer)?;
        if answer.is_ok() { self.try_options(Protocol::Native, (topic, queue)).await } else { Ok(()) }
    }

    pub(super) async fn add_partitions(&mut self, topic: &str, added: i32) -> Result<()> {
        let count = self.model.topics.get(topic).map_or(1, |topic| topic.partition_count());
        let total = if added > 1 { 1_001 } else { count.saturating_add_signed(added).max(1) };
        // RocketMQ's request would create a missing topic.
        self.use_native_if(
            self.caller().via == Protocol::Remoting
                && (self.caller().user != User::Admin || !self.model.topics.contains_key(topic)),
        );
        let answer = call!(self, add_partitions(topic, total));
        self.judge(&answer, |model, caller| model.add_partitions(caller, topic, total, &answer))
    }

    pub(super) async fn delete_topics(&mut self, topics: &[String]) -> Result<()> {
        self.end_transactions(|_| true).await?;
        self.release(|lease| topics.contains(&lease.topic)).await?;
        let answers = call!(self, delete_topics(topics));
        self.cancellable.retain(|(_, topic, ..)| !topics.contains(topic));
        self.judge(&answers, |model, caller| {
            topics.iter().zip(&answers).try_for_each(|(it, answer)| model.delete_topic(caller, it, answer))
        })
    }

    pub(super) async fn delete_records(&mut self, topic: &str, picks: &[Pick]) -> Result<()> {
        let partitions = self.model.topics.get(topic).into_iter().flat_map(|topic| &topic.partitions);
        let offset = |((number, it), pick): ((u32, &crate::spec::topics::Partition), &Pick)| {
            (
                number,
                pick.of([it.start, it.start + 1, it.start + 2, it.start.midpoint(it.end), it.end, it.end + 1]).unwrap(),
            )
        };
        let offsets = (0..).zip(partitions).zip(picks).map(offset).collect();

        let answers = call!(self, delete_records(topic, &offsets));
        let caller = self.caller();
        offsets
            .iter()
            .zip(&answers)
            .try_for_each(|((number, offset), it)| self.model.delete_records(caller, topic, *number, *offset, it))
    }

    pub(super) async fn list_topics(&mut self) -> Result<()> {
        let answer = call!(self, list_topics());
        self.model.list_topics(self.caller(), &answer)
    }

    pub(super) async fn describe_topic(&mut self, topic: &str) -> Result<()> {
        if self.model.topics.get(topic).is_some_and(|topic| topic.is_implicit) {
            return Ok(());
        }
        let answer = call!(self, describe_topic(topic));
        self.model.describe_topic(self.caller(), topic, &answer)
    }
}

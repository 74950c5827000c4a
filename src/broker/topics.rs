//! Requests about topics: descriptions, long polls for metadata changes, creation and alteration.

use super::{Broker, COMMAND_WAIT};
use crate::{
    api::{self, Code, Done, Refused},
    clock,
    controller::{
        Answer,
        machine::{AlterTopic, Command, CreateTopic, Metadata, Topic},
    },
    types::{NodeId, TopicId, TopicName, TopicPartition},
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

/// Longest time that a metadata request waits for a change.
const NEWS_WAIT_MAX: Duration = Duration::from_secs(2);
/// Delay between a metadata change and the response to a long poll, so that one response covers several changes. Each
/// response is built separately, so the delay grows by `COALESCE_DELAY_PER_WAITER` for each other waiting client, up to
/// `COALESCE_DELAY_MAX`.
const NEWS_GATHER: Duration = Duration::from_millis(3);
const NEWS_GATHER_EACH: Duration = Duration::from_micros(20);
const NEWS_GATHER_MAX: Duration = Duration::from_millis(100);

impl Broker {
    /// Returns a counter that rises with each change of the metadata or of a leader that this node learns of.
    pub(super) fn news(&self) -> u64 {
        *self.controller.leaders().changed().borrow() + *self.controller.changed().borrow()
    }

    /// Waits for a change of metadata or leaders that the client has not seen, up to the request's `wait_ms`.
    pub(super) async fn news_after(&self, wanted: &api::Metadata) {
        // Respond at once if the client has no earlier response, or if this node has no metadata yet.
        if wanted.wait_ms == 0 || wanted.after == 0 || *self.controller.changed().borrow() == 0 {
            return;
        }

        let mut leaders = self.controller.leaders().changed();
        let mut metadata = self.controller.changed();
        let news = async {
            while self.news() == wanted.after {
                tokio::select! {
                    biased;
                    gone = leaders.changed() => if gone.is_err() { return },
                    gone = metadata.changed() => if gone.is_err() { return },
                }
            }
        };

        let wait = Duration::from_millis(wanted.wait_ms.into()).min(NEWS_WAIT_MAX);
        let waiting = Waiting::one_more(&self.waiting);
        if tokio::time::timeout(wait, news).await.is_ok() {
            // Changes come in bursts: a new term is followed by its leader, and a node's leaderships move together.
            let others = waiting.0.load(Ordering::Relaxed).saturating_sub(1);
            tokio::time::sleep((NEWS_GATHER + NEWS_GATHER_EACH * others).min(NEWS_GATHER_MAX)).await;
        }
    }

    pub(super) fn metadata(&self, wanted: &api::Metadata) -> Result<api::MetadataAnswer, Refused> {
        // The counter is read before the metadata: a change in between is reported twice rather than never.
        let news = self.news();
        let metadata = self.controller.metadata();
        if metadata.version == 0 {
            return Err(Refused::new(Code::NotReady, "this node has not joined its cluster yet: try again"));
        }

        let nodes = metadata.nodes.iter();
        let nodes = nodes.map(|(node, at)| api::NodeAddress { node: *node, address: at.addresses.native.clone() });
        let alive = self.alive();
        let topic = |(name, topic)| self.topic(&metadata, &alive, name, topic);
        let topics = match &wanted.topics {
            None => metadata.topics.iter().map(topic).collect(),
            Some(names) => {
                let names: BTreeSet<_> = names.iter().collect();
                names.into_iter().filter_map(|name| metadata.topics.get_key_value(name)).map(topic).collect()
            }
        };

        Ok(api::MetadataAnswer { version: metadata.version, nodes: nodes.collect(), topics, news })
    }

    pub(super) fn topic(
        &self,
        metadata: &Metadata,
        alive: &BTreeSet<NodeId>,
        name: &TopicName,
        topic: &Topic,
    ) -> api::TopicMetadata {
        let partition = |group| {
            // Clients are not sent to a leader that this node cannot reach.
            let leader =
                self.controller.leaders().of(group).filter(|l| l.node.is_some_and(|node| alive.contains(&node)));
            let placement = metadata.groups.get(&group);
            api::PartitionMetadata {
                leader: leader.and_then(|leader| leader.node),
                leader_epoch: leader.map_or(0, |leader| leader.epoch),
                replicas: placement.map(|placement| placement.nodes()).unwrap_or_default(),
                offline: placement.is_some_and(|placement| placement.is_offline()),
                damaged: placement.map(|placement| placement.damaged()).unwrap_or_default(),
            }
        };

        api::TopicMetadata {
            name: name.clone(),
            id: topic.id,
            replication_factor: topic.replication_factor,
            settings: topic.settings.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            partitions: topic.partitions.iter().copied().map(partition).collect(),
        }
    }

    /// Returns the registered nodes that this node considers unreachable.
    pub(super) fn silent(&self) -> BTreeSet<NodeId> {
        let alive = self.alive();
        self.controller.metadata().nodes.keys().copied().filter(|node| !alive.contains(node)).collect()
    }

    pub(super) async fn create_topic(&self, create: api::CreateTopic) -> Result<api::TopicCreated, Refused> {
        let started = clock::now();
        let api::CreateTopic { name, id, mut partitions, mut replication_factor, settings } = create;
        if partitions == 0 {
            partitions = self.config.topics.partitions;
        }
        if replication_factor == 0 {
            let nodes = u32::try_from(self.controller.metadata().nodes.len()).unwrap_or(u32::MAX);
            replication_factor = self.config.topics.replication_factor.min(nodes);
        }

        let id = id.unwrap_or_else(|| TopicId::from_random(self.env.random_bytes()));
        let command = CreateTopic { name, id, partitions, replication_factor, settings, avoid: self.silent() };
        let Answer::TopicCreated { id, partitions, replication_factor } =
            self.execute(Command::CreateTopic(command)).await?
        else {
            return Err(strange("TopicCreated"));
        };

        if !self.controller.led(id, COMMAND_WAIT.saturating_sub(started.elapsed())).await {
            // The topic exists, and a retry would be rejected for that reason: clients find the leaders by themselves.
            tracing::warn!(topic = %id, "topic created, but some partitions have no leader yet");
        }
        Ok(api::TopicCreated { id, partitions, replication_factor })
    }

    /// Deletes records: moves the log start of a partition up to the given offset.
    pub(super) async fn delete_records(&self, delete: &api::DeleteRecords) -> Result<Done, Refused> {
        let partition = TopicPartition { topic: delete.topic, partition: delete.partition };
        if delete.offset > self.led(partition)?.high_watermark {
            let said = format!("offset {} is beyond the partition's high watermark", delete.offset);
            return Err(Refused::new(Code::OffsetOutOfRange, said));
        }

        let handle = self.find(partition)?;
        match tokio::time::timeout(COMMAND_WAIT, handle.trimmed(delete.offset)).await {
            Ok(trimmed) => trimmed.map(|()| Done {}).map_err(|unavailable| unavailable.refused()),
            Err(_) => Err(Refused::new(Code::TimedOut, "timed out waiting for the records to be deleted: try again")),
        }
    }

    pub(super) async fn alter_topic(&self, alter: api::AlterTopic) -> Result<Done, Refused> {
        let started = clock::now();
        let api::AlterTopic { name, settings, partitions } = alter;
        let command = AlterTopic { name: name.clone(), settings, partitions, avoid: self.silent() };
        self.execute(Command::AlterTopic(command)).await?;

        let metadata = self.controller.metadata();
        if partitions > 0
            && let Some(topic) = metadata.topics.get(&name)
            && !self.controller.led(topic.id, COMMAND_WAIT.saturating_sub(started.elapsed())).await
        {
            tracing::warn!(topic = %topic.id, "partitions added, but some have no leader yet");
        }
        Ok(Done {})
    }
}

/// Guard that counts a client as waiting for a metadata change, until the guard is dropped.
struct Waiting(Arc<AtomicU32>);

impl Waiting {
    fn one_more(all: &Arc<AtomicU32>) -> Self {
        all.fetch_add(1, Ordering::Relaxed);
        Self(all.clone())
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn strange(what: &str) -> Refused {
    Refused::new(Code::Internal, format!("unexpected controller response (expected {what}): report this as a bug"))
}

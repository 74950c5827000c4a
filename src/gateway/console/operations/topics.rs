//! Topics and their settings.

use super::{
    DETAIL_TIMEOUT, Operations, Result, bounded, check_confirmed, cluster::Conditions, paginate, queues::queues_of,
};
use crate::console::model::*;
use highwater_client::NewTopic;
use highwater_protocol::{
    api::TopicMetadata,
    types::{Position, TopicName, settings::is_queue_setting},
};
use std::collections::BTreeMap;

impl Operations {
    pub(crate) async fn topics(&self, query: ListQuery) -> Result<TopicList> {
        let topics = self.all_topics().await?;
        let (page, paging) = query.select(topics.iter(), |topic| topic.name.to_string())?;
        Ok(TopicList { items: page.into_iter().map(summarize).collect(), paging })
    }

    pub(crate) async fn topic(&self, query: TopicQuery) -> Result<TopicView> {
        let name: TopicName = query.topic.parse()?;
        let topic = self.admin.describe_topic(&name).await?;
        let (archive, health, moves, starts, ends) = tokio::join!(
            tokio::time::timeout(DETAIL_TIMEOUT, self.admin.describe_archive(&name)),
            self.admin.topic_health(&name),
            self.running_moves(),
            self.known_offsets(&topic, Position::Earliest),
            self.known_offsets(&topic, Position::Latest),
        );
        let health = health?;
        let moves = moves.unwrap_or_default();

        let partitions: Vec<(u32, _)> = (0..).zip(&topic.partitions).collect();
        let archive = archive.ok().and_then(Result::ok).filter(|archive| archive.partitions.len() == partitions.len());
        let records = partitions.iter().map(|(it, _)| Some(ends.get(it)?.saturating_sub(*starts.get(it)?))).sum();
        let (page, paging) = paginate(partitions, query.page, query.per_page)?;
        let conditions = Conditions::of(&health, &moves);
        let items = page.into_iter().map(|(number, partition)| PartitionView {
            start_offset: starts.get(&number).copied(),
            end_offset: ends.get(&number).copied(),
            ..conditions.view(name.as_str(), number, partition)
        });

        Ok(TopicView {
            summary: summarize(&topic),
            id: topic.id.to_string(),
            settings: topic.settings.iter().cloned().collect(),
            records,
            local_bytes: archive.as_ref().map(|archive| archive.partitions.iter().map(|it| it.local_bytes).sum()),
            archived_bytes: archive.and_then(|archive| {
                Some(archive.partitions.iter().map(|it| it.archived_bytes).sum())
                    .filter(|bytes| archive.is_tiered || *bytes > 0)
            }),
            partitions: PartitionList { items: items.collect(), paging },
        })
    }

    /// Returns the offsets of the partitions that have a leader; none if a leader does not respond in time.
    async fn known_offsets(&self, topic: &TopicMetadata, at: Position) -> BTreeMap<u32, u64> {
        let led = (0..).zip(&topic.partitions).filter(|(_, partition)| partition.leader.is_some());
        let led: Vec<u32> = led.map(|(number, _)| number).collect();
        tokio::time::timeout(DETAIL_TIMEOUT, self.admin.known_offsets(topic, &led, at)).await.unwrap_or_default()
    }

    pub(crate) async fn create_topic(&self, input: CreateTopic) -> Result<TopicSummary> {
        let partitions = bounded("partitions", input.partitions.unwrap_or(1), 1, u32::MAX)?;
        let mut topic = NewTopic::new(input.name.parse()?).partitions(partitions);
        if let Some(replicas) = input.replication_factor {
            topic = topic.replication_factor(bounded("replication_factor", replicas, 1, u32::MAX)?);
        }
        for (name, value) in input.settings {
            topic = topic.setting(name, value);
        }

        let created = self.admin.create_topic(topic).await?;
        Ok(summarize(&self.admin.describe_topic(&created.name).await?))
    }

    pub(crate) async fn alter_topic(&self, input: AlterTopic) -> Result<Done> {
        let partitions = input.partitions.map(|count| bounded("partitions", count, 1, u32::MAX)).transpose()?;
        if input.settings.iter().any(|(name, value)| is_queue_setting(name) && value.is_none()) {
            check_confirmed(input.confirm.as_deref(), &input.topic)?;
        }
        let settings = input.settings.into_iter().collect();
        self.admin.patch_topic(&input.topic.parse()?, settings, partitions.unwrap_or(0)).await?;
        Ok(Done {})
    }

    pub(crate) async fn delete_topic(&self, input: DeleteTopic) -> Result<Done> {
        let name: TopicName = input.topic.parse()?;
        check_confirmed(Some(&input.confirm), name.as_str())?;
        self.admin.delete_topic(&name).await?;
        Ok(Done {})
    }
}

fn summarize(topic: &TopicMetadata) -> TopicSummary {
    TopicSummary {
        name: topic.name.to_string(),
        partitions: topic.partitions.len() as u64,
        replication_factor: topic.replication_factor,
        leaderless: topic.partitions.iter().filter(|partition| partition.leader.is_none()).count() as u64,
        queues: queues_of(&topic.settings).into_iter().map(|(name, _)| name.to_string()).collect(),
    }
}

//! Topics, their settings and their readers.

use super::{
    DETAIL_TIMEOUT, Error, NODE_TIMEOUT, Operations, Result, bounded, check_confirmed, cluster::Conditions, matcher,
    paginate, queues::queues_of,
};
use crate::console::{model::*, schema::shorten};
use highwater_client::NewTopic;
use highwater_protocol::{
    api::TopicMetadata,
    types::{Position, TopicName, kafka_group::acl_name, setting_table::SettingDef, settings::is_queue_setting},
};
use std::{cmp::Reverse, collections::BTreeMap};

impl Operations {
    pub(crate) async fn topics(&self, query: TopicListQuery) -> Result<TopicList> {
        let (topics, sizes) = tokio::try_join!(self.all_topics(), self.topic_sizes())?;
        let size = |topic: &TopicMetadata| sizes.bytes.get(&topic.id).copied();
        // The nodes report sizes only to a caller that may describe the topic.
        let traffic = |topic: &TopicMetadata| size(topic).and_then(|_| self.recorder.activity.latest_traffic(topic.id));

        let matches = matcher(query.search.as_deref());
        let mut selected: Vec<_> = topics.iter().filter(|topic| matches(topic.name.as_str())).collect();
        match query.sort.as_deref().unwrap_or("name") {
            "name" => {}
            "size" => selected.sort_by_cached_key(|topic| Reverse(size(topic))),
            "traffic" => selected.sort_by_cached_key(|topic| {
                let bytes = traffic(topic).and_then(|it| Some(it.produce_bytes_per_s? + it.fetch_bytes_per_s?));
                // Numbers that are not negative have the order of their bits.
                Reverse(bytes.map(f64::to_bits))
            }),
            other => {
                return Err(Error::invalid(format!("invalid sort: {:?}", shorten(other)), "use name, size or traffic"));
            }
        }

        let (page, paging) = paginate(selected, query.page, query.per_page)?;
        let items =
            page.into_iter().map(|it| TopicSummary { stored_bytes: size(it), traffic: traffic(it), ..summarize(it) });
        Ok(TopicList { items: items.collect(), paging, is_size_partial: !sizes.is_complete })
    }

    pub(crate) async fn topic_readers(&self, query: ReadersQuery) -> Result<ReaderList> {
        let topic = self.describable_topic(&query.topic.parse()?).await?;
        let (nodes, is_complete) = self.admin.inspect_topic(&topic.name, NODE_TIMEOUT).await;
        // Two nodes report a group for a moment after its coordinator has moved.
        let readers = nodes.into_values().flat_map(|node| node.readers).map(|reader| (reader.group.clone(), reader));
        let readers: BTreeMap<_, _> = readers.collect();

        let list = ListQuery { search: query.search, page: query.page, per_page: query.per_page };
        let (page, paging) = list.select(readers.into_values(), |it| acl_name(it.group.as_str()).into())?;
        let items = page.into_iter().map(|it| ReaderView {
            name: it.group.to_string(),
            id: acl_name(it.group.as_str()).into(),
            lag: it.lag_records,
            lag_ms: it.lag_ms,
        });
        Ok(ReaderList { items: items.collect(), paging, is_partial: !is_complete })
    }

    pub(crate) async fn topic_settings(&self, query: SettingsQuery) -> Result<SettingList> {
        let topic = self.describable_topic(&query.topic.parse()?).await?;
        let (nodes, is_complete) = self.admin.inspect_topic(&topic.name, NODE_TIMEOUT).await;
        let own: BTreeMap<_, _> = topic.settings.into_iter().collect();

        let mut values = BTreeMap::<String, BTreeMap<String, Vec<u32>>>::new();
        for (node, inspection) in nodes {
            for (name, value) in inspection.settings {
                values.entry(name).or_default().entry(value).or_default().push(node.0);
            }
        }
        for (name, value) in &own {
            values.entry(name.clone()).or_insert_with(|| [(value.clone(), Vec::new())].into());
        }

        let items = values.into_iter().map(|(name, values)| {
            let do_nodes_agree = values.len() == 1;
            let effective = values
                .into_iter()
                .map(|(value, nodes)| EffectiveValue { value, nodes: if do_nodes_agree { Vec::new() } else { nodes } });
            let description = SettingDef::find(&name).map_or("", |setting| setting.description).into();
            SettingView { value: own.get(&name).cloned(), name, description, effective: effective.collect() }
        });
        let partitions = topic.partitions.len() as u64;
        Ok(SettingList { id: topic.id.to_string(), partitions, items: items.collect(), is_partial: !is_complete })
    }

    /// Looks a topic up, and fails unless the caller may describe it: the right to read its settings also allows a lookup.
    pub(super) async fn describable_topic(&self, name: &TopicName) -> Result<TopicMetadata> {
        let topic = self.admin.describe_topic(name).await?;
        self.admin.topic_health(name).await?;
        Ok(topic)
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
        match input.purge {
            Some(true) => self.admin.purge_topic(&name).await?,
            _ => self.admin.delete_topic(&name).await?,
        }
        Ok(Done {})
    }
}

fn summarize(topic: &TopicMetadata) -> TopicSummary {
    TopicSummary {
        name: topic.name.to_string(),
        partitions: topic.partitions.len() as u64,
        replication_factor: topic.replication_factor,
        leaderless: topic.partitions.iter().filter(|partition| partition.leader.is_none()).count() as u64,
        queues: queues_of(&topic.name, &topic.settings).into_iter().map(|(name, _)| name.to_string()).collect(),
        stored_bytes: None,
        traffic: None,
    }
}

//! Creation, alteration and deletion of topics.

use super::{
    AdminState, AlterTopic, ControllerMachine, CreateTopic, DeleteTopic, Deletion, GroupPurpose, Placement, Rejection,
    Reply, Settings, Topic,
};
use crate::controller::placement::{count_group, place};
use highwater_protocol::{
    limits,
    types::{NodeId, QueueMode, TopicId, TopicName, TopicPartition, cleanup::COMPACTION_SINCE},
};
use highwater_raft::GroupId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

impl ControllerMachine {
    pub(super) fn create_topic(&mut self, command: CreateTopic) -> Result<Reply, Rejection> {
        let CreateTopic { name, id, partitions, replication_factor, settings, avoid, creator } = command;
        self.require_cluster_id()?;
        match self.metadata.topics.get(&name) {
            Some(topic) if topic.id == id => return Ok(topic_created_reply(topic)),
            Some(_) => return Err(Rejection::TopicExists { name }),
            None if self.metadata.names.contains_key(&id) || self.metadata.is_recoverable(id) => {
                return Err(Rejection::TopicIdExists { id });
            }
            None => {}
        }

        let partitions = if partitions == 0 { limits::PARTITIONS_DEFAULT } else { partitions };
        let replication_factor = self.resolve_replication_factor(replication_factor)?;
        let mut validated = Settings::default();
        settings
            .iter()
            .try_for_each(|(name, value)| validated.set_at_feature_level(name, Some(value), self.feature_level))?;
        validated.store_roles(&name, &Settings::default(), self.feature_level);
        validated.assign_queue_ids(&Settings::default(), self.metadata.version + 1);

        let groups = self.place_partitions(id, 0..partitions, replication_factor, &avoid)?;
        let topic = Topic {
            id,
            replication_factor,
            settings: validated,
            partitions: groups.keys().copied().collect(),
            creator,
        };
        let reply = topic_created_reply(&topic);

        let metadata = self.edit_metadata();
        metadata.names.insert(id, name.clone());
        metadata.topics.insert(name, topic);
        metadata.groups.extend(groups);
        Ok(reply)
    }

    pub(super) fn alter_topic(&mut self, command: AlterTopic) -> Result<Reply, Rejection> {
        let AlterTopic { name, settings, partitions, avoid } = command;
        let topic = self.metadata.topics.get(&name).ok_or_else(|| Rejection::UnknownTopic { name: name.clone() })?;

        let mut altered = topic.clone();
        settings.iter().try_for_each(|(name, value)| {
            altered.settings.set_at_feature_level(name, value.as_deref(), self.feature_level)
        })?;
        if self.feature_level >= COMPACTION_SINCE {
            // The proposer's check may have missed a concurrent change.
            let changes: Vec<_> = settings.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect();
            topic.settings.check_compaction_lags(&changes)?;
        }
        altered.settings.store_roles(&name, &topic.settings, self.feature_level);
        altered.settings.assign_queue_ids(&topic.settings, self.metadata.version + 1);

        let current = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
        let requested = if partitions == 0 { current } else { partitions };
        if requested < current {
            return Err(Rejection::PartitionCountDecrease { name, partitions: current, requested });
        }

        let groups = self.place_partitions(altered.id, current..requested, altered.replication_factor, &avoid)?;
        altered.partitions.extend(groups.keys());
        if self.metadata.topics.get(&name) != Some(&altered) {
            let metadata = self.edit_metadata();
            metadata.topics.insert(name, altered);
            metadata.groups.extend(groups);
        }
        Ok(Reply::TopicAltered)
    }

    pub(super) fn delete_topic(&mut self, command: &DeleteTopic) -> Result<Reply, Rejection> {
        let deletion = self.detach_with_schedules(command)?;
        self.drop_groups(&deletion);
        Ok(Reply::TopicDeleted { id: deletion.topic.id })
    }

    /// Removes a topic and its schedules, except for their Raft groups.
    pub(super) fn detach_with_schedules(&mut self, command: &DeleteTopic) -> Result<Deletion, Rejection> {
        let id_matches = |topic: &Topic| command.id.is_none_or(|id| id == topic.id);
        if !self.metadata.topics.get(&command.name).is_some_and(id_matches) {
            return Err(Rejection::UnknownTopic { name: command.name.clone() });
        }

        // The topic's schedule (the topic of its delayed records) is deleted with it, or a new topic of this name would
        // receive the scheduled records.
        let is_schedule = |topic: &Topic| {
            let mut queues = topic.settings.queues().map(|(_, queue)| queue);
            queues.any(|queue| queue.mode == QueueMode::Schedule && queue.dead_letter.as_ref() == Some(&command.name))
        };
        let mut schedules = Vec::new();
        if let Ok(schedule) = command.name.scheduled_records_topic()
            && self.metadata.topics.get(&schedule).is_some_and(is_schedule)
        {
            schedules.push(self.detach_one(&schedule));
        }
        let waits_for_commit =
            |topic: &Topic| topic.settings.queue_configs().any(|(_, queue)| queue.waits_for_commit());
        if let Ok(half_messages) = command.name.half_messages_topic()
            && self
                .metadata
                .topics
                .get(&half_messages)
                .is_some_and(|topic| is_schedule(topic) && waits_for_commit(topic))
        {
            schedules.push(self.detach_one(&half_messages));
        }

        // Its dead-letter topics are kept, and so are their records in the bucket.
        for (name, topic) in self.metadata.detach_tiering(&command.name, self.feature_level) {
            self.edit_metadata().topics.insert(name, topic);
        }
        let (name, topic) = self.detach_one(&command.name);
        let version = self.metadata.version;
        Ok(Deletion { name, topic, schedules, version, started_ms: None, grace_ms: 0, markers: Vec::new() })
    }

    fn detach_one(&mut self, name: &TopicName) -> (TopicName, Topic) {
        self.record_deletion_for_archive(name);
        let metadata = self.edit_metadata();
        let topic = metadata.topics.remove(name).expect("the caller checked that the topic exists");
        metadata.names.remove(&topic.id);
        metadata.mirrors.topics.remove(&topic.id);
        self.count_topic(&topic, u32::saturating_sub);
        (name.clone(), topic)
    }

    /// Removes the Raft groups of detached topics. The caller raises the metadata's version, which must rise as it does
    /// on the replicas of earlier releases.
    pub(super) fn drop_groups(&mut self, deletion: &Deletion) {
        let metadata = Arc::make_mut(&mut self.metadata);
        for group in deletion.groups() {
            metadata.groups.remove(&group);
        }
    }

    /// Adds a topic to the loads of its nodes or subtracts it, depending on `change`.
    pub(super) fn count_topic(&mut self, topic: &Topic, change: fn(u32, u32) -> u32) {
        for placement in topic.partitions.iter().filter_map(|group| self.metadata.groups.get(group)) {
            count_group(&mut self.loads, placement, change);
        }
    }

    fn resolve_replication_factor(&self, requested: u32) -> Result<u32, Rejection> {
        let nodes = self.metadata.nodes.values().filter(|node| node.state != AdminState::Removing).count();
        let default = || limits::REPLICATION_FACTOR_DEFAULT.min(u32::try_from(nodes).unwrap_or(u32::MAX));
        let replication_factor = if requested == 0 { default() } else { requested };
        if replication_factor > limits::REPLICATION_FACTOR_MAX {
            return Err(Rejection::ReplicationFactorTooHigh { replication_factor });
        }
        if replication_factor as usize > nodes {
            return Err(Rejection::TooFewNodes { replication_factor, nodes });
        }
        Ok(replication_factor)
    }

    /// Places new Raft groups for these partitions of a topic. Ids are allocated and loads are counted only if the
    /// nodes have capacity for all the groups; the caller must then add the groups to the metadata.
    fn place_partitions(
        &mut self,
        topic: TopicId,
        partitions: std::ops::Range<u32>,
        replication_factor: u32,
        avoid: &BTreeSet<NodeId>,
    ) -> Result<BTreeMap<GroupId, Placement>, Rejection> {
        if partitions.end > limits::PARTITIONS_PER_TOPIC_MAX {
            return Err(Rejection::TooManyPartitions { partitions: partitions.end });
        }

        let mut loads = self.loads.clone();
        loads.iter_mut().for_each(|(node, load)| load.avoid |= avoid.contains(node));
        let count = partitions.end - partitions.start;
        let too_few = Rejection::TooFewNodes { replication_factor, nodes: loads.len() };
        let placed = place(&loads, count, replication_factor).ok_or(too_few)?;

        let replicas_max = match self.feature_level >= limits::MANY_REPLICAS_SINCE {
            true => limits::REPLICAS_PER_NODE_MAX,
            false => limits::LOADED_REPLICAS_MAX,
        };
        for node in placed.iter().flatten() {
            let replicas = &mut loads.entry(*node).or_default().replicas;
            *replicas += 1;
            if *replicas > replicas_max {
                return Err(Rejection::NodeReplicaLimit { node: *node });
            }
        }

        let create_group = |(partition, nodes): (u32, Vec<NodeId>)| {
            let group = self.allocate_group_id();
            let placement = self.new_placement(GroupPurpose::Partition(TopicPartition { topic, partition }), &nodes);
            count_group(&mut self.loads, &placement, u32::saturating_add);
            (group, placement)
        };
        Ok(partitions.zip(placed).map(create_group).collect())
    }
}

fn topic_created_reply(topic: &Topic) -> Reply {
    let partitions = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
    Reply::TopicCreated { id: topic.id, partitions, replication_factor: topic.replication_factor }
}

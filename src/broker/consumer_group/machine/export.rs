//! The export of a consumer group, for all copiers. `copy::parts` has a row for each field that is left out.

use super::{
    CoordinatorMachine, Group, GroupSpec, GroupType, KafkaOptions, OffsetAndMetadata, state::PartitionProgress,
};
use highwater_protocol::types::{
    GroupName, TopicPartition,
    state::{CommitOffset, GroupConfig, GroupState},
};

impl CoordinatorMachine {
    /// Exports a group, which need not exist. Its Kafka configs are in the cluster's metadata.
    pub fn export(&self, name: GroupName) -> GroupState {
        let Some(group) = self.groups.get(&name) else {
            return GroupState { name, start: None, offsets: Vec::new(), config: Some(GroupConfig::default()) };
        };
        let Group {
            spec: GroupSpec { start, id: _, epoch: _, kind: _ },
            progress,
            kafka_options: KafkaOptions { id, retention_ms },
            settings,
            group_type,
            retained: _,
            // The members join a copy anew.
            generation: _,
            members: _,
            target: _,
            owners: _,
            locks: _,
            resets: _,
            last_used_ms: _,
        } = group;

        let config = GroupConfig {
            is_share_group: *group_type == GroupType::Share,
            kafka: Default::default(),
            is_kafka_withheld: false,
            kafka_id: id.clone(),
            retention_ms: *retention_ms,
            rocketmq: settings.clone(),
        };
        let offsets = progress.iter().filter_map(export_offset).collect();
        GroupState { name, start: Some(*start), offsets, config: Some(config) }
    }
}

fn export_offset((at, progress): (&TopicPartition, &PartitionProgress)) -> Option<CommitOffset> {
    let PartitionProgress {
        committed,
        // The count of redeliveries.
        delivered: _,
        handover_offset: _,
        attempts: _,
        is_delivered_unknown: _,
        // The state of this cluster's own mirror.
        copied_version: _,
        at_source: _,
    } = progress;
    let OffsetAndMetadata { offset, metadata, leader_epoch: _ } = committed.clone()?;
    Some(CommitOffset { topic: at.topic, partition: at.partition, offset, leader_epoch: 0, metadata })
}

//! Kafka's internal topic `__consumer_offsets`, which clients and tools look for.
//!
//! It exists only in descriptions: it has a partition for each coordinator, with that coordinator's replicas, and no
//! records.

use crate::{
    Broker,
    consumer_group::{OFFSETS_TOPIC, OFFSETS_TOPIC_ID},
};
use highwater_protocol::{
    api::{PartitionMetadata, TopicMetadata},
    types::{TopicName, settings::Setting},
};

impl Broker {
    /// Describes the topic, unless the caller may not look it up.
    pub fn offsets_topic(&self) -> Option<TopicMetadata> {
        let name = TopicName::from_static(OFFSETS_TOPIC);
        let metadata = self.controller.metadata();
        let partition = |(group, placement): (_, &crate::controller::machine::Placement)| {
            let leader = self.controller.leaders().get(group);
            PartitionMetadata {
                leader: leader.and_then(|leader| leader.node),
                leader_epoch: leader.map_or(0, |leader| leader.epoch),
                replicas: placement.nodes(),
                offline: placement.is_offline(),
                damaged: placement.faulty_nodes(),
            }
        };
        let groups = metadata.groups.iter().map(|(group, placement)| (*group, placement));
        let coordinators = groups.skip(1).take_while(|(group, _)| group.0 <= metadata.coordinators);
        let partitions: Vec<_> = coordinators.map(partition).collect();

        let replication_factor = u32::try_from(partitions.first()?.replicas.len()).ok()?;
        let is_visible = self.may_look_up((&name).into());
        is_visible.then(|| TopicMetadata {
            name,
            id: OFFSETS_TOPIC_ID,
            replication_factor,
            settings: vec![Setting::Compacted.entry()],
            partitions,
        })
    }
}

//! The view of the cluster that coordinators of consumer groups use (`ClusterView`), implemented on the controller's
//! metadata snapshot.

use crate::{
    consumer_group::{ClusterView, OFFSETS_TOPIC, OFFSETS_TOPIC_ID, machine::TopicInfo},
    controller::Controller,
    replica::Leaders,
    runtime::Delays,
};
use highwater_protocol::types::{NodeId, TopicId, TopicName};
use std::collections::BTreeMap;
use tokio::sync::watch;

impl ClusterView for Controller {
    fn node(&self) -> NodeId {
        Controller::node(self)
    }

    fn coordinator_count(&self) -> u64 {
        self.metadata().coordinators
    }

    fn leaders(&self) -> &Leaders {
        Controller::leaders(self)
    }

    fn delays(&self) -> Delays {
        Controller::delays(self).clone()
    }

    fn feature_level(&self) -> u32 {
        Controller::feature_level(self)
    }

    fn metadata_version(&self) -> u64 {
        self.metadata().version
    }

    fn has_topic(&self, topic: TopicId) -> bool {
        self.with_metadata(|metadata| metadata.name_of(topic).is_some())
    }

    fn is_purged(&self, topic: TopicId) -> bool {
        self.with_metadata(|metadata| metadata.name_of(topic).is_none() && !metadata.is_recoverable(topic))
    }

    fn topics(&self) -> (u64, BTreeMap<TopicId, TopicInfo>) {
        let metadata = self.metadata();
        let topics = metadata.topics.iter().map(|(name, topic)| {
            let partitions = u32::try_from(topic.partitions.len()).expect("the partition count of a topic fits in u32");
            (topic.id, TopicInfo { name: name.clone(), partitions })
        });
        let mut topics: BTreeMap<_, _> = topics.collect();

        // An earlier release may have created a real topic of that name.
        if !metadata.topics.contains_key(OFFSETS_TOPIC) && metadata.coordinators > 0 {
            let partitions = u32::try_from(metadata.coordinators).unwrap_or(u32::MAX);
            topics.insert(OFFSETS_TOPIC_ID, TopicInfo { name: TopicName::from_static(OFFSETS_TOPIC), partitions });
        }
        (metadata.version, topics)
    }

    fn subscribe(&self) -> watch::Receiver<u64> {
        Controller::watch_metadata_version(self)
    }
}

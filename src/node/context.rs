//! The view of the cluster that coordinators of consumer groups use (`ClusterView`), implemented on the controller's
//! metadata snapshot.

use crate::{
    consumer_group::{ClusterView, machine::TopicFacts},
    controller::Controller,
    replica::Leaders,
    types::{NodeId, TopicId},
};
use std::collections::BTreeMap;
use tokio::sync::watch;

impl ClusterView for Controller {
    fn node(&self) -> NodeId {
        Controller::node(self)
    }

    fn coordinators(&self) -> u64 {
        self.metadata().coordinators
    }

    fn leaders(&self) -> &Leaders {
        Controller::leaders(self)
    }

    fn feature_level(&self) -> u32 {
        Controller::feature_level(self)
    }

    fn version(&self) -> u64 {
        self.metadata().version
    }

    fn topics(&self) -> (u64, BTreeMap<TopicId, TopicFacts>) {
        let metadata = self.metadata();
        let facts = metadata.topics.iter().map(|(name, topic)| {
            let partitions = u32::try_from(topic.partitions.len()).expect("the partition count of a topic fits in u32");
            (topic.id, TopicFacts { name: name.clone(), partitions })
        });
        (metadata.version, facts.collect())
    }

    fn changed(&self) -> watch::Receiver<u64> {
        Controller::changed(self)
    }
}

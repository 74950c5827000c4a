//! Finds work queues by their names alone, as JMS identifies a subscription without its topic.
//!
//! These lookups ignore the caller's rights. A gateway checks those before it uses or reveals a result.

use crate::{Broker, operations::COMMAND_TIMEOUT};
use highwater_protocol::{
    api::Refused,
    types::{GroupName, TopicName},
};

impl Broker {
    /// Waits until this node knows every change of a queue that was made before the call.
    pub async fn sync_queues(&self) -> Result<(), Refused> {
        self.controller.sync(COMMAND_TIMEOUT).await.map_err(|error| error.to_api_error())
    }

    /// Returns the first topic that has a queue of this name, and that queue's filter.
    pub fn find_topic_of_queue(&self, queue: &GroupName) -> Option<(TopicName, Option<String>)> {
        let metadata = self.controller.metadata();
        let mut topics = metadata.topics.iter();
        topics.find_map(|(name, topic)| Some((name.clone(), topic.settings.find_queue(queue)?.filter.clone())))
    }

    /// Lists the queues of all topics whose names begin with `prefix`.
    pub fn queues_with_prefix(&self, prefix: &str) -> Vec<GroupName> {
        let metadata = self.controller.metadata();
        let queues = metadata.topics.values().flat_map(|topic| topic.settings.queue_configs()).map(|(name, _)| name);
        queues.filter(|name| name.as_str().starts_with(prefix)).cloned().collect()
    }
}

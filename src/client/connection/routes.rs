//! A client's leaders and connections, for other crates that send requests of their own.

use super::cluster::Route;
use crate::{Client, LookupError, RequestError, Topic};
use highwater_protocol::{
    api::{Message, Refused},
    types::{NodeId, TopicId, TopicName, TopicPartition},
    wire::Frame,
};
use std::{sync::Arc, time::Duration};

/// The routes of a client.
#[derive(Clone, Debug)]
pub struct Routes(pub Client);

impl Routes {
    /// Returns a partition's leader; `None` during an election. Fails if waiting does not help.
    pub fn leader(&self, partition: TopicPartition) -> Result<Option<Route>, Refused> {
        let cluster = &self.0.inner.cluster;
        match cluster.route(partition) {
            None => cluster.unavailable_error(partition).map_or(Ok(None), Err),
            route => Ok(route),
        }
    }

    /// Whether the newest metadata that the client has seen has the topic.
    pub fn has_topic(&self, topic: TopicId) -> bool {
        self.0.inner.cluster.has_topic(topic)
    }

    /// Returns a topic from the cached metadata.
    pub fn known_topic(&self, name: &TopicName) -> Option<Arc<Topic>> {
        self.0.inner.cluster.cached_topic(name)
    }

    /// Looks up a topic, and refreshes its metadata if that was cached.
    pub async fn current_topic(&self, name: &TopicName) -> Result<Arc<Topic>, LookupError> {
        let cluster = &self.0.inner.cluster;
        cluster.revalidate_topics(std::slice::from_ref(name)).await;
        cluster.topic(name).await
    }

    /// Avoids a leader that has rejected a request.
    pub fn handle_rejection(&self, partition: TopicPartition, leader: Route, rejection: &Refused) {
        self.0.inner.cluster.handle_rejection(partition, leader, rejection);
    }

    /// Makes the client watch for new leaders for a while.
    pub fn request_refresh(&self) {
        self.0.inner.cluster.request_refresh();
    }

    /// Sends a request to a node, once.
    pub async fn call(&self, node: NodeId, request: Message, timeout: Duration) -> Result<Frame, RequestError> {
        self.0.inner.cluster.call(node, request, timeout).await
    }
}

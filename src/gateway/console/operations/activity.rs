//! The recorded rates of topics and work queues.
//!
//! **Invariant:** the recorder knows all topics, so each operation first makes a request that the nodes reject or filter
//! unless the caller may describe the resource.

use super::{Error, Operations, Result};
use crate::console::model::*;

impl Operations {
    pub(crate) async fn activity(&self, query: HistoryQuery) -> Result<TrafficHistory> {
        let sizes = self.topic_sizes().await?;
        // A sum over no topics would look like a pause of all traffic.
        if sizes.bytes.is_empty() && !sizes.is_complete {
            return Err(Error::unavailable("a node did not report its topics"));
        }
        let topics = sizes.bytes.keys().copied().collect();
        Ok(self.recorder.activity.traffic_history(&topics, query.after_ms.unwrap_or(0)))
    }

    pub(crate) async fn topic_history(&self, query: TopicHistoryQuery) -> Result<TrafficHistory> {
        let topic = self.describable_topic(&query.topic.parse()?).await?;
        Ok(self.recorder.activity.traffic_history(&[topic.id].into(), query.after_ms.unwrap_or(0)))
    }

    pub(crate) async fn queue_history(&self, query: QueueHistoryQuery) -> Result<QueueHistory> {
        let (topic, queue, spec) = self.find_queue(&query.topic, &query.queue).await?;
        self.inspect(&topic, &queue).await?;
        Ok(self.recorder.activity.queue_history((topic.id, spec.id), query.after_ms.unwrap_or(0)))
    }
}

//! The producer with which a gateway stores the messages of one caller.

use highwater_client::{Client, LookupError, Producer, Record, Routes, SendError, Topic, producer::Receipt};
use highwater_protocol::{
    batch::{Compression, HEADER_LEN},
    limits,
    types::{TopicName, settings::TopicSettings as _},
};
use std::{sync::Arc, time::Duration};

/// An idempotent producer, and the metadata that its client has cached.
pub(crate) struct GatewayProducer {
    producer: Producer,
    routes: Routes,
}

impl GatewayProducer {
    pub(crate) fn new(client: &Client, delivery_timeout: Duration) -> Self {
        let producer = client.producer().for_remote_senders().delivery_timeout(delivery_timeout).build();
        Self { producer, routes: Routes(client.clone()) }
    }

    /// Returns a topic from the cached metadata, which may be out of date.
    pub(crate) fn known_topic(&self, name: &TopicName) -> Option<Arc<Topic>> {
        self.routes.known_topic(name)
    }

    /// Looks up a topic, and refreshes its metadata if that was cached.
    pub(crate) async fn current_topic(&self, name: &TopicName) -> Result<Arc<Topic>, LookupError> {
        self.routes.current_topic(name).await
    }

    /// Adds records to one batch for the partition of the first, so that all or none are stored, at consecutive
    /// offsets. Returns the receipt of the first. Records that exceed the topic's limit are compressed to fit it.
    ///
    /// If the future is dropped while it waits, no record was added.
    pub(crate) async fn send_together(&self, mut topic: Arc<Topic>, records: &[Record]) -> Result<Receipt, SendError> {
        let bytes = HEADER_LEN + records.iter().map(Record::buffer_size).sum::<usize>();
        let is_too_large = |topic: &Topic| bytes > batch_bytes_max(topic) as usize;

        // Since the lookup, the topic may have got more partitions or a higher limit.
        if is_too_large(&topic) || records.first().and_then(|first| first.partition) >= Some(topic.partitions) {
            topic = Box::pin(self.current_topic(&topic.name)).await?;
        }
        let compression = is_too_large(&topic).then_some(Compression::Zstd);
        self.producer.send_to(topic, records, compression).await
    }
}

/// Returns the topic's `max.batch.bytes`.
pub(crate) fn batch_bytes_max(topic: &Topic) -> u32 {
    topic.settings.max_batch_bytes().unwrap_or(limits::BATCH_BYTES_MAX)
}

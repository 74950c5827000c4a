//! What a gateway needs of a producer: records that are stored together, and control over the cached metadata.

use super::{Producer, Receipt, window};
use crate::{LookupError, Record, SendError, Topic, connection::pool::lock};
use highwater_protocol::{
    batch::{BuildError, Compression, HEADER_LEN},
    clock,
    types::TopicName,
};
use smallvec::SmallVec;
use std::sync::Arc;

impl Topic {
    /// Returns the topic's `max.batch.bytes`.
    #[doc(hidden)]
    pub fn batch_bytes_max(&self) -> u32 {
        window::batch_bytes_max(self)
    }
}

impl Producer {
    /// Returns a topic from the cached metadata, which may be out of date.
    #[doc(hidden)]
    pub fn known_topic(&self, name: &TopicName) -> Option<Arc<Topic>> {
        self.state.client.cluster.cached_topic(name)
    }

    /// Looks up a topic, and refreshes its metadata if that was cached.
    #[doc(hidden)]
    pub async fn current_topic(&self, name: &TopicName) -> Result<Arc<Topic>, LookupError> {
        let cluster = &self.state.client.cluster;
        cluster.revalidate_topics(std::slice::from_ref(name)).await;
        cluster.topic(name).await
    }

    /// Adds records to one batch for the partition of the first, so that all or none are stored, at consecutive
    /// offsets. Returns the receipt of the first. Records that exceed the topic's limit are compressed to fit it.
    ///
    /// If the future is dropped while it waits, no record was added.
    #[doc(hidden)]
    pub async fn send_together(&self, mut topic: Arc<Topic>, records: &[Record]) -> Result<Receipt, SendError> {
        let state = &self.state;
        let first = records.first().ok_or(BuildError::Empty)?;
        self.required_buffer_bytes(first)?;
        let bytes = records.iter().map(Record::buffer_size).sum();
        if bytes > state.buffer_bytes {
            return Err(SendError::TooLarge { bytes, buffer_bytes: state.buffer_bytes });
        }

        // Since the lookup, the topic may have got more partitions or a higher limit.
        let is_too_large = |topic: &Topic| bytes + HEADER_LEN > topic.batch_bytes_max() as usize;
        if is_too_large(&topic) || first.partition.is_some_and(|partition| partition >= topic.partitions) {
            topic = Box::pin(self.current_topic(&topic.name)).await?;
        }
        let compression = is_too_large(&topic).then_some(Compression::Zstd);

        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permit = match state.buffer_permits.clone().try_acquire_many_owned(permits) {
            Ok(permit) => permit,
            Err(_) => state.buffer_permits.clone().acquire_many_owned(permits).await.map_err(|_| SendError::Closed)?,
        };

        let buffer = state.partition_buffer(&topic, state.choose_partition(&topic, first)?)?;
        let records: SmallVec<[_; 1]> = records.iter().map(|record| state.borrow_record(record)).collect();
        let (receipt, should_wake) = {
            let mut window = lock(&buffer.window);
            window.update_topic(&topic);
            window.push_all(&records, compression, permit, clock::now())?
        };
        if should_wake {
            buffer.wake.notify_one();
        }
        Ok(receipt)
    }
}

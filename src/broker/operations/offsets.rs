//! Lookups of offsets by position or timestamp.

use crate::{
    Broker,
    partition::{FetchError, ReadResult},
};
use futures_util::{FutureExt, future::join_all};
use highwater_protocol::{
    api::{self, Code, Refused},
    limits,
    types::{TopicPartition, security::Operation},
};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum offsets that one request looks up concurrently: each lookup may read from the disk, on threads that all
/// requests share.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

impl Broker {
    /// Finds the first record at or after `timestamp`; with `None`, the first record that has the partition's largest
    /// timestamp. Returns the record's offset and timestamp. The leader first confirms that it still leads.
    pub async fn find_record_by_timestamp(
        &self,
        partition: TopicPartition,
        timestamp: Option<i64>,
    ) -> Result<Option<(u64, i64)>, Refused> {
        let handle = self.find_partition(Operation::Describe, partition)?;
        handle
            .barrier()
            .await
            .map_err(|unavailable| self.map_offline_error(partition, unavailable.to_error_response()))?;
        let result = match timestamp {
            Some(timestamp) => handle.first_record_at(timestamp).await,
            None => handle.record_with_max_timestamp().await,
        };
        result.map_err(|error| error.to_error_response())
    }

    /// Reads the largest timestamp of the batch that holds an offset.
    pub async fn timestamp_of_batch(&self, partition: TopicPartition, offset: u64) -> Option<i64> {
        let batches = match self.find_partition(Operation::Describe, partition).ok()?.read(offset, 1) {
            ReadResult::Cached(batches) => batches,
            ReadResult::FromDisk(batches) => batches.await.ok()?,
            ReadResult::Empty | ReadResult::Rejected(_) => return None,
        };
        batches.first().map(|batch| batch.max_timestamp)
    }

    /// Looks up the offset at each position. Each leader first confirms that it still leads, after the request arrived.
    pub fn list_offsets(&self, request: api::ListOffsets) -> impl Future<Output = api::ListedOffsets> + Send + 'static {
        let lookup_permits = Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX));
        let queries = request.partitions.into_iter().enumerate().map(|(index, query)| {
            let partition = TopicPartition { topic: query.topic, partition: query.partition };
            let handle = match index < limits::PARTITIONS_PER_SESSION_MAX as usize {
                true => self.find_partition(Operation::Describe, partition),
                false => Err(Refused::new(
                    Code::BadRequest,
                    format!(
                        "too many partitions in one request (maximum {}): query this partition in a separate request",
                        limits::PARTITIONS_PER_SESSION_MAX
                    ),
                )),
            };

            let broker = self.clone();
            let lookup_permits = lookup_permits.clone();
            async move {
                let handle = handle?;
                let barrier = handle.barrier().await;
                barrier.map_err(|unavailable| broker.map_offline_error(partition, unavailable.to_error_response()))?;

                let _permit = lookup_permits.acquire().await;
                Ok(match handle.resolve_position(query.position).await {
                    Ok(result) => {
                        api::OffsetResult { error: None, offset: result.offset, leader_epoch: result.leader_epoch }
                    }
                    // The leader has just confirmed its high watermark, so the offset does not exist yet anywhere.
                    Err(error @ FetchError::AboveHighWatermark { high_watermark, .. }) => {
                        let api_error = Refused::new(Code::OffsetOutOfRange, error.to_string());
                        api::OffsetResult { error: Some(api_error), offset: high_watermark, leader_epoch: 0 }
                    }
                    Err(error @ FetchError::OutOfRange { log_start, .. }) => {
                        api::OffsetResult { error: Some(error.to_error_response()), offset: log_start, leader_epoch: 0 }
                    }
                    Err(error) => return Err(error.to_error_response()),
                })
            }
            .map(|result: Result<_, Refused>| {
                result.unwrap_or_else(|api_error| api::OffsetResult { error: Some(api_error), ..Default::default() })
            })
        });

        let results = join_all(queries.collect::<Vec<_>>());
        async move { api::ListedOffsets { partitions: results.await } }
    }
}

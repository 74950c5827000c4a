//! Lookups of offsets by position or timestamp.

use super::Broker;
use crate::{
    api::{self, Code, Refused},
    limits,
    partition::{FetchError, Read},
    types::TopicPartition,
};
use futures_util::{FutureExt, future::join_all};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Maximum offsets that one request looks up concurrently: each lookup may read from the disk, on threads that all
/// requests share.
const LOOK_UPS_AT_ONCE: usize = 16;

impl Broker {
    /// Finds the first record at or after `timestamp`; with `None`, the first record that has the partition's largest
    /// timestamp. Returns the record's offset and timestamp. The leader first confirms that it still leads.
    pub async fn record_at(
        &self,
        partition: TopicPartition,
        timestamp: Option<i64>,
    ) -> Result<Option<(u64, i64)>, Refused> {
        let handle = self.find(partition)?;
        handle.barrier().await.map_err(|unavailable| self.or_offline(partition, unavailable.refused()))?;
        let found = match timestamp {
            Some(timestamp) => handle.first_record_at(timestamp).await,
            None => handle.newest_record().await,
        };
        found.map_err(|error| error.refused())
    }

    /// Reads the largest timestamp of the batch that holds an offset.
    pub async fn timestamp_of_batch(&self, partition: TopicPartition, offset: u64) -> Option<i64> {
        let served = match self.find(partition).ok()?.read(offset, 1) {
            Read::Hot(served) => served,
            Read::Cold(served) => served.await.ok()?,
            Read::Empty | Read::Refused(_) => return None,
        };
        served.first().map(|batch| batch.max_timestamp)
    }

    /// Looks up the offset at each position. Each leader first confirms that it still leads, after the request arrived.
    pub fn list_offsets(&self, list: api::ListOffsets) -> impl Future<Output = api::ListedOffsets> + Send + 'static {
        let readers = Arc::new(Semaphore::new(LOOK_UPS_AT_ONCE));
        let queries = list.partitions.into_iter().enumerate().map(|(place, query)| {
            let partition = TopicPartition { topic: query.topic, partition: query.partition };
            let handle = match place < limits::PARTITIONS_PER_SESSION_MAX as usize {
                true => self.find(partition),
                false => Err(Refused::new(
                    Code::BadRequest,
                    format!(
                        "too many partitions in one request (maximum {}): list this offset in a separate request",
                        limits::PARTITIONS_PER_SESSION_MAX
                    ),
                )),
            };

            let broker = self.clone();
            let readers = readers.clone();
            async move {
                let handle = handle?;
                let shown = handle.barrier().await;
                shown.map_err(|unavailable| broker.or_offline(partition, unavailable.refused()))?;

                let _turn = readers.acquire().await;
                Ok(match handle.offset_at(query.at).await {
                    Ok(found) => {
                        api::OffsetAnswer { refused: None, offset: found.offset, leader_epoch: found.leader_epoch }
                    }
                    // The leader has just confirmed its high watermark, so the offset does not exist yet anywhere.
                    Err(error @ FetchError::NotYet { high_watermark, .. }) => {
                        let refused = Refused::new(Code::OffsetOutOfRange, error.to_string());
                        api::OffsetAnswer { refused: Some(refused), offset: high_watermark, leader_epoch: 0 }
                    }
                    Err(error @ FetchError::OutOfRange { log_start, .. }) => {
                        api::OffsetAnswer { refused: Some(error.refused()), offset: log_start, leader_epoch: 0 }
                    }
                    Err(error) => return Err(error.refused()),
                })
            }
            .map(|found: Result<_, Refused>| {
                found.unwrap_or_else(|refused| api::OffsetAnswer { refused: Some(refused), ..Default::default() })
            })
        });

        let all = join_all(queries.collect::<Vec<_>>());
        async move { api::ListedOffsets { partitions: all.await } }
    }
}

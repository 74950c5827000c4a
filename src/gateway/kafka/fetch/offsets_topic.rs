//! The part of a fetch that reads `__consumer_offsets`.

use super::encode::{FetchPartitionData, FetchTopicData};
use crate::kafka::{
    client::Client,
    error::ErrorCode,
    handler::CloseReason,
    offsets_topic::{encode_batches, error_code},
    wire::fetch_request::FetchPartition,
};
use highwater_broker::{operations::OffsetsFetch, runtime::BytePermit};
use highwater_protocol::types::security::Operation;
use std::{collections::BTreeMap, time::Duration};

/// The valid partitions of that topic in a fetch.
#[derive(Default)]
pub(super) struct OffsetsPartitions {
    /// In the order of the request.
    fetches: Vec<OffsetsFetch>,
    /// The position of each partition in the response: that of its topic, and its own within the topic.
    positions: BTreeMap<u32, (usize, usize)>,
}

impl OffsetsPartitions {
    pub(super) fn is_empty(&self) -> bool {
        self.fetches.is_empty()
    }

    /// Adds a partition of the request. One that is named repeatedly is read once.
    pub(super) fn add(
        &mut self,
        client: &Client,
        requested: &FetchPartition,
        position: (usize, usize),
    ) -> Result<(), ErrorCode> {
        client.check_offsets_partition(Operation::Read, requested.partition)?;
        let partition = requested.partition.cast_unsigned();
        let offset = u64::try_from(requested.fetch_offset).map_err(|_| ErrorCode::OffsetOutOfRange)?;
        let bytes_max = usize::try_from(requested.partition_max_bytes).unwrap_or(0).max(1);

        if *self.positions.entry(partition).or_insert(position) == position {
            self.fetches.push(OffsetsFetch { partition, offset, bytes_max });
        }
        Ok(())
    }

    /// Waits up to `wait` for records, and puts the results into `topics`. Returns a permit if there are records.
    pub(super) async fn read(
        &self,
        client: &Client,
        (bytes_max, wait): (u32, Duration),
        topics: &mut [FetchTopicData],
    ) -> Result<Option<BytePermit>, CloseReason> {
        let (pages, permit) = client.broker.fetch_offsets_topic(&self.fetches, bytes_max, wait).await;
        for (fetch, page) in self.fetches.iter().zip(pages) {
            let (topic, partition) = self.positions[&fetch.partition];
            let data: &mut FetchPartitionData = &mut topics[topic].partitions[partition];
            match page {
                Ok(page) => {
                    data.set_watermarks(page.log_start, page.high_watermark, page.high_watermark);
                    let batches = encode_batches(&page.records).map_err(|error| error.to_string())?;
                    data.records.extend((!batches.is_empty()).then_some(batches));
                }
                Err(error) => data.error = error_code(&error),
            }
        }
        Ok(permit)
    }
}

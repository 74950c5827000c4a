//! DeleteRecords: advances the log start of partitions.

use super::{
    client::{Client, to_kafka_offset},
    error::ErrorCode,
    handler::{SimpleHandler, concurrently},
    wire::{
        DeleteRecordsRequest, DeleteRecordsResponse,
        delete_records_request::DeleteRecordsPartition,
        delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
        message,
    },
};
use highwater_protocol::{api, types::security::Operation};

/// Offset that stands for the high watermark, and so deletes all records.
const HIGH_WATERMARK: i64 = -1;

impl SimpleHandler for DeleteRecordsRequest {
    async fn handle(self, client: &Client, _: i16) -> DeleteRecordsResponse {
        let requested =
            self.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |partition| (topic, partition)));
        let results = concurrently(requested, async |(topic, requested)| {
            let (code, low_watermark) = match delete_records(client, &topic.name, requested).await {
                Ok(log_start) => (ErrorCode::None, to_kafka_offset(log_start)),
                Err(code) => (code, -1),
            };
            let partition_index = requested.partition_index;
            message!(DeleteRecordsPartitionResult { partition_index, low_watermark, error_code: code.into() })
        });

        let mut results = results.await.into_iter();
        let topics = self.topics.iter().map(|topic| {
            let partitions = results.by_ref().take(topic.partitions.len()).collect();
            message!(DeleteRecordsTopicResult { name: topic.name.clone(), partitions })
        });
        let topics = topics.collect();
        message!(DeleteRecordsResponse { topics })
    }
}

async fn delete_records(client: &Client, topic: &str, requested: &DeleteRecordsPartition) -> Result<u64, ErrorCode> {
    let to_code = ErrorCode::for_partition;
    let partition = client.resolve_partition(Operation::Delete, topic, requested.partition_index)?;
    let watermarks = client.broker.leader_watermarks(partition).map_err(to_code)?;

    let offset = match requested.offset {
        HIGH_WATERMARK => watermarks.high_watermark,
        offset => u64::try_from(offset).map_err(|_| ErrorCode::OffsetOutOfRange)?,
    };
    if offset > watermarks.high_watermark {
        return Err(ErrorCode::OffsetOutOfRange);
    }

    client
        .call_broker(api::DeleteRecords { topic: partition.topic, partition: partition.partition, offset })
        .await
        .map_err(to_code)?;
    Ok(client.broker.leader_watermarks(partition).map_err(to_code)?.log_start)
}

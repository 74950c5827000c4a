//! DeleteRecords: advances the log start of partitions.

use super::{
    answer::Serve,
    client::{Client, offset_of},
    error::{About, ErrorCode},
    wire::{
        DeleteRecordsRequest, DeleteRecordsResponse,
        delete_records_request::DeleteRecordsPartition,
        delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
        message,
    },
};
use crate::api;

/// Offset that stands for the high watermark, and so deletes all records.
const ALL: i64 = -1;

impl Serve for DeleteRecordsRequest {
    async fn serve(self, client: &Client, _: i16) -> DeleteRecordsResponse {
        let mut topics = Vec::new();
        for topic in self.topics {
            let mut partitions = Vec::new();
            for asked in &topic.partitions {
                let (code, low_watermark) = match delete(client, &topic.name, asked).await {
                    Ok(start) => (ErrorCode::None, offset_of(start)),
                    Err(code) => (code, -1),
                };
                let partition_index = asked.partition_index;
                partitions.push(message!(DeleteRecordsPartitionResult {
                    partition_index,
                    low_watermark,
                    error_code: code.into()
                }));
            }
            topics.push(message!(DeleteRecordsTopicResult { name: topic.name, partitions }));
        }
        message!(DeleteRecordsResponse { topics })
    }
}

async fn delete(client: &Client, topic: &str, asked: &DeleteRecordsPartition) -> Result<u64, ErrorCode> {
    let said = |refused| ErrorCode::of(&refused, About::Partition);
    let at = client.partition(topic, asked.partition_index)?;
    let marks = client.broker.led(at).map_err(said)?;

    let offset = match asked.offset {
        ALL => marks.high_watermark,
        offset => u64::try_from(offset).map_err(|_| ErrorCode::OffsetOutOfRange)?,
    };
    if offset > marks.high_watermark {
        return Err(ErrorCode::OffsetOutOfRange);
    }

    client.ask(api::DeleteRecords { topic: at.topic, partition: at.partition, offset }).await.map_err(said)?;
    Ok(client.broker.led(at).map_err(said)?.log_start)
}

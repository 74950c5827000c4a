//! OffsetForLeaderEpoch: the end offset of an epoch, by which clients detect a diverged log (KIP-320).

use super::{
    client::{Client, to_kafka_epoch, to_kafka_offset},
    error::ErrorCode,
    fetch::check_epoch,
    handler::SimpleHandler,
    wire::{
        OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, message,
        offset_for_leader_epoch_request::OffsetForLeaderPartition,
        offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult},
    },
};
use highwater_protocol::{
    api::Refused,
    types::{Position, TopicPartition, security::Operation},
};

impl SimpleHandler for OffsetForLeaderEpochRequest {
    async fn handle(self, client: &Client, _: i16) -> OffsetForLeaderEpochResponse {
        let mut topics = Vec::new();
        for topic in self.topics {
            let mut partitions = Vec::new();
            for requested in &topic.partitions {
                let (code, leader_epoch, end_offset) = match look_up_end_offset(client, &topic.topic, requested).await {
                    Ok((epoch, end)) => (ErrorCode::None, epoch, end),
                    Err(code) => (code, -1, -1),
                };
                partitions.push(message!(EpochEndOffset {
                    error_code: code.into(),
                    partition: requested.partition,
                    leader_epoch,
                    end_offset,
                }));
            }
            topics.push(message!(OffsetForLeaderTopicResult { topic: topic.topic, partitions }));
        }
        message!(OffsetForLeaderEpochResponse { topics })
    }
}

async fn look_up_end_offset(
    client: &Client,
    topic: &str,
    requested: &OffsetForLeaderPartition,
) -> Result<(i32, i64), ErrorCode> {
    let partition = client.resolve_partition(Operation::Describe, topic, requested.partition)?;
    let to_code = ErrorCode::for_partition;
    check_epoch(requested.current_leader_epoch, client.broker.leader_watermarks(partition).map_err(to_code)?.epoch)?;
    Ok(end_of_epoch(client, partition, requested.leader_epoch).await.map_err(to_code)?.unwrap_or((-1, -1)))
}

/// Finds the newest leader epoch at or below `requested_epoch`, and the offset at which that epoch ended. Returns
/// `None` if `requested_epoch` is negative or has not started.
pub(super) async fn end_of_epoch(
    client: &Client,
    partition: TopicPartition,
    requested_epoch: i32,
) -> Result<Option<(i32, i64)>, Refused> {
    let watermarks = client.broker.leader_watermarks(partition)?;
    let Ok(epoch) = u64::try_from(requested_epoch) else { return Ok(None) };

    if epoch > watermarks.epoch {
        // This node may have been deposed without learning of the newer epoch: confirm its leadership with a quorum
        // first.
        let found = client.list_offset(partition, Position::Latest).await;
        return found.and_then(|found| found.error).map_or(Ok(None), Err);
    }

    let found = if epoch < watermarks.epoch { client.broker.end_of_epoch(partition, epoch).await? } else { None };
    // The current epoch ends with the log, whether it wrote or not; so does any epoch of a log that retention emptied.
    let (epoch, end) = found.unwrap_or((epoch, watermarks.high_watermark));
    Ok(Some((to_kafka_epoch(epoch), to_kafka_offset(end))))
}

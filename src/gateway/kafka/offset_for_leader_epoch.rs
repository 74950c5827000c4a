//! OffsetForLeaderEpoch: the end offset of an epoch, by which clients detect a diverged log (KIP-320).

use super::{
    answer::Serve,
    client::{Client, epoch_of, offset_of},
    error::{About, ErrorCode},
    fetch::check_epoch,
    wire::{
        OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, message,
        offset_for_leader_epoch_request::OffsetForLeaderPartition,
        offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult},
    },
};
use crate::{
    api::{ListOffsets, OffsetQuery, Refused},
    types::{Position, TopicPartition},
};

impl Serve for OffsetForLeaderEpochRequest {
    async fn serve(self, client: &Client, _: i16) -> OffsetForLeaderEpochResponse {
        let mut topics = Vec::new();
        for topic in self.topics {
            let mut partitions = Vec::new();
            for asked in &topic.partitions {
                let (code, leader_epoch, end_offset) = match end(client, &topic.topic, asked).await {
                    Ok((epoch, end)) => (ErrorCode::None, epoch, end),
                    Err(code) => (code, -1, -1),
                };
                partitions.push(message!(EpochEndOffset {
                    error_code: code.into(),
                    partition: asked.partition,
                    leader_epoch,
                    end_offset,
                }));
            }
            topics.push(message!(OffsetForLeaderTopicResult { topic: topic.topic, partitions }));
        }
        message!(OffsetForLeaderEpochResponse { topics })
    }
}

async fn end(client: &Client, topic: &str, asked: &OffsetForLeaderPartition) -> Result<(i32, i64), ErrorCode> {
    let at = client.partition(topic, asked.partition)?;
    let said = |refused| ErrorCode::of(&refused, About::Partition);
    check_epoch(asked.current_leader_epoch, client.broker.led(at).map_err(said)?.epoch)?;
    Ok(end_of_epoch(client, at, asked.leader_epoch).await.map_err(said)?.unwrap_or((-1, -1)))
}

/// Finds the newest leader epoch at or below `requested_epoch`, and the offset at which that epoch ended. Returns
/// `None` if `requested_epoch` is negative or has not started.
pub(super) async fn end_of_epoch(
    client: &Client,
    at: TopicPartition,
    asked: i32,
) -> Result<Option<(i32, i64)>, Refused> {
    let marks = client.broker.led(at)?;
    let Ok(epoch) = u64::try_from(asked) else { return Ok(None) };

    if epoch > marks.epoch {
        // This node may have been deposed without learning of the newer epoch: confirm its leadership with a quorum
        // first.
        let query = OffsetQuery { topic: at.topic, partition: at.partition, at: Position::Latest };
        let listed = client.broker.list_offsets(ListOffsets { partitions: vec![query] }).await;
        return listed.partitions.into_iter().find_map(|found| found.refused).map_or(Ok(None), Err);
    }

    let found = if epoch < marks.epoch { client.broker.end_of_epoch(at, epoch).await? } else { None };
    // The current epoch ends with the log, whether it wrote or not; so does any epoch of a log that retention emptied.
    let (epoch, end) = found.unwrap_or((epoch, marks.high_watermark));
    Ok(Some((epoch_of(epoch), offset_of(end))))
}

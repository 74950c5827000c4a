//! ListOffsets: resolves positions and times to offsets, each after a quorum has confirmed the partition's leader.

use super::{
    answer::Serve,
    client::{Client, epoch_of, offset_of},
    error::{About, ErrorCode},
    fetch::check_epoch,
    wire::{
        ListOffsetsRequest, ListOffsetsResponse,
        list_offsets_request::ListOffsetsPartition,
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        message,
    },
};
use crate::{
    api::{ListOffsets, OffsetQuery, Refused},
    types::Position,
};
use futures_util::{StreamExt, stream};

/// Maximum partitions that one request looks up concurrently: each lookup may read from the disk.
const LOOK_UPS_AT_ONCE: usize = 64;

/// Special values that clients send in place of a timestamp: for the latest offset, the earliest, and that of the
/// largest timestamp.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const LARGEST_TIME: i64 = -3;
/// Special timestamp that asks for the earliest offset on local disk, which is this broker's only storage.
const EARLIEST_LOCAL: i64 = -4;
/// Special timestamps that ask for offsets in tiered storage or awaiting upload, of which this broker has none.
const ELSEWHERE: std::ops::RangeInclusive<i64> = -6..=-5;

/// Result of a lookup: offset, its record's timestamp, and leader epoch. Only the end of the log is given an epoch:
/// clients commit the epoch with the offset, and librdkafka then commits no position that has an older epoch.
struct Found(i64, i64, i32);

/// Result for a timestamp that is later than every record.
const NONE: Found = Found(-1, -1, -1);

impl Serve for ListOffsetsRequest {
    async fn serve(self, client: &Client, version: i16) -> ListOffsetsResponse {
        let mut topics = Vec::new();
        for topic in self.topics {
            let asked = topic.partitions.iter().map(|partition| answer(client, version, &topic.name, partition));
            let partitions = stream::iter(asked).buffered(LOOK_UPS_AT_ONCE).collect::<Vec<_>>().await;
            topics.push(message!(ListOffsetsTopicResponse { name: topic.name.clone(), partitions }));
        }
        message!(ListOffsetsResponse { topics })
    }
}

async fn answer(
    client: &Client,
    version: i16,
    topic: &str,
    asked: &ListOffsetsPartition,
) -> ListOffsetsPartitionResponse {
    let partition_index = asked.partition_index;
    match find(client, topic, asked).await {
        Ok(Found(offset, timestamp, epoch)) => message!(ListOffsetsPartitionResponse {
            partition_index,
            offset,
            timestamp,
            leader_epoch: if version < 4 { -1 } else { epoch },
        }),
        Err(code) => message!(ListOffsetsPartitionResponse {
            partition_index,
            error_code: code.into(),
            offset: -1,
            timestamp: -1,
            leader_epoch: -1,
        }),
    }
}

async fn find(client: &Client, topic: &str, asked: &ListOffsetsPartition) -> Result<Found, ErrorCode> {
    let said = |refused: Refused| ErrorCode::of(&refused, About::Partition);
    let at = client.partition(topic, asked.partition_index)?;
    check_epoch(asked.current_leader_epoch, client.broker.led(at).map_err(said)?.epoch)?;

    let position = match asked.timestamp {
        LATEST => Position::Latest,
        EARLIEST | EARLIEST_LOCAL => Position::Earliest,
        LARGEST_TIME | 0.. => {
            let time = (asked.timestamp >= 0).then_some(asked.timestamp);
            let found = client.broker.record_at(at, time).await.map_err(said)?;
            return Ok(found.map_or(NONE, |(offset, timestamp)| Found(offset_of(offset), timestamp, -1)));
        }
        time if ELSEWHERE.contains(&time) => return Ok(NONE),
        _ => return Err(ErrorCode::InvalidRequest),
    };

    let listed = client.broker.list_offsets(ListOffsets {
        partitions: vec![OffsetQuery { topic: at.topic, partition: at.partition, at: position }],
    });
    let found = listed.await.partitions.into_iter().next().ok_or(ErrorCode::UnknownServerError)?;
    match found.refused {
        Some(refused) => Err(said(refused)),
        None if asked.timestamp == LATEST => Ok(Found(offset_of(found.offset), -1, epoch_of(found.leader_epoch))),
        None => Ok(Found(offset_of(found.offset), -1, -1)),
    }
}

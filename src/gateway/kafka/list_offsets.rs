//! ListOffsets: resolves positions and times to offsets, each after a quorum has confirmed the partition's leader.

use super::{
    client::{Client, to_kafka_epoch, to_kafka_offset},
    error::ErrorCode,
    fetch::{READ_COMMITTED, check_epoch},
    handler::SimpleHandler,
    offsets_topic,
    wire::{
        ListOffsetsRequest, ListOffsetsResponse, Uuid,
        list_offsets_request::ListOffsetsPartition,
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        message,
    },
};
use futures_util::{StreamExt, stream};
use highwater_broker::operations::offsets_log::Query;
use highwater_protocol::types::{Position, security::Operation};

/// Maximum partitions that one request looks up concurrently: each lookup may read from the disk.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// Special values that clients send in place of a timestamp: for the latest offset, the earliest, and that of the
/// largest timestamp.
const LATEST_TIMESTAMP: i64 = -1;
const EARLIEST_TIMESTAMP: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
/// Special timestamps that ask for the first offset on the disks, the last one in the bucket, and the one after that.
const EARLIEST_LOCAL_TIMESTAMP: i64 = -4;
const LATEST_TIERED_TIMESTAMP: i64 = -5;
const EARLIEST_PENDING_UPLOAD_TIMESTAMP: i64 = -6;

/// Result of a lookup: offset, its record's timestamp, and leader epoch. Only the end of the log is given an epoch:
/// clients commit the epoch with the offset, and librdkafka then commits no position that has an older epoch.
struct OffsetLookup(i64, i64, i32);

/// Result for a timestamp that is later than every record.
const NOT_FOUND: OffsetLookup = OffsetLookup(-1, -1, -1);

impl SimpleHandler for ListOffsetsRequest {
    async fn handle(self, client: &Client, version: i16) -> ListOffsetsResponse {
        let mut topics = Vec::new();
        for topic in self.topics {
            let lookups = topic
                .partitions
                .iter()
                .map(|partition| partition_response(client, (version, self.isolation_level), &topic.name, partition));
            let partitions = stream::iter(lookups).buffered(CONCURRENT_LOOKUPS_MAX).collect::<Vec<_>>().await;
            topics.push(message!(ListOffsetsTopicResponse { name: topic.name.clone(), partitions }));
        }
        message!(ListOffsetsResponse { topics })
    }
}

async fn partition_response(
    client: &Client,
    (version, isolation_level): (i16, i8),
    topic: &str,
    requested: &ListOffsetsPartition,
) -> ListOffsetsPartitionResponse {
    let partition_index = requested.partition_index;
    let (error_code, OffsetLookup(offset, timestamp, epoch)) =
        match look_up_offset(client, topic, requested, isolation_level).await {
            Ok(found) => (ErrorCode::None.into(), found),
            Err(code) => (code.into(), NOT_FOUND),
        };
    let leader_epoch = if version < 4 { -1 } else { epoch };
    message!(ListOffsetsPartitionResponse { partition_index, error_code, offset, timestamp, leader_epoch })
}

async fn look_up_in_offsets_topic(
    client: &Client,
    requested: &ListOffsetsPartition,
) -> Result<OffsetLookup, ErrorCode> {
    client.check_offsets_partition(Operation::Describe, requested.partition_index)?;
    let query = match requested.timestamp {
        LATEST_TIMESTAMP | EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP => Query::From { offset: 0, bytes_max: 0 },
        MAX_TIMESTAMP => Query::LargestTimestamp,
        time_ms @ 0.. => Query::AtTime(time_ms.cast_unsigned()),
        _ => return Ok(NOT_FOUND),
    };

    let looked_up = client.broker.look_up_in_offsets_topic(requested.partition_index.cast_unsigned(), query).await;
    let (page, found) = looked_up.map_err(|error| offsets_topic::error_code(&error))?;
    Ok(match (requested.timestamp, found) {
        (LATEST_TIMESTAMP, _) => OffsetLookup(to_kafka_offset(page.high_watermark), -1, -1),
        (EARLIEST_TIMESTAMP | EARLIEST_LOCAL_TIMESTAMP, _) => OffsetLookup(to_kafka_offset(page.log_start), -1, -1),
        (_, Some((offset, time_ms))) => OffsetLookup(to_kafka_offset(offset), time_ms.cast_signed(), -1),
        (_, None) => NOT_FOUND,
    })
}

async fn look_up_offset(
    client: &Client,
    topic: &str,
    requested: &ListOffsetsPartition,
    isolation_level: i8,
) -> Result<OffsetLookup, ErrorCode> {
    if client.is_offsets_topic(topic, Uuid::ZERO) {
        return look_up_in_offsets_topic(client, requested).await;
    }

    let to_code = ErrorCode::for_partition;
    let partition = client.resolve_partition(Operation::Describe, topic, requested.partition_index)?;
    check_epoch(requested.current_leader_epoch, client.broker.leader_watermarks(partition).map_err(to_code)?.epoch)?;

    // To be called after the lookup, which confirms the leader.
    let readable_end = || match isolation_level {
        READ_COMMITTED => client.broker.last_stable_offset(partition).ok_or(ErrorCode::NotLeaderOrFollower),
        _ => Ok(u64::MAX),
    };

    let position = match requested.timestamp {
        LATEST_TIMESTAMP => Position::Latest,
        EARLIEST_TIMESTAMP => Position::Earliest,
        MAX_TIMESTAMP | 0.. => {
            let time = (requested.timestamp >= 0).then_some(requested.timestamp);
            let found = client.broker.find_record_by_timestamp(partition, time).await.map_err(to_code)?;
            let end = readable_end()?;
            let found = found.filter(|(offset, _)| *offset < end);
            return Ok(
                found.map_or(NOT_FOUND, |(offset, timestamp)| OffsetLookup(to_kafka_offset(offset), timestamp, -1))
            );
        }
        EARLIEST_LOCAL_TIMESTAMP | LATEST_TIERED_TIMESTAMP | EARLIEST_PENDING_UPLOAD_TIMESTAMP => {
            let storage = client.broker.partition_storage(partition).await.map_err(to_code)?;
            let offset = match requested.timestamp {
                EARLIEST_LOCAL_TIMESTAMP => Some(storage.local_start),
                LATEST_TIERED_TIMESTAMP => storage.archived_end.and_then(|end| end.checked_sub(1)),
                _ => storage.archived_end,
            };
            return Ok(offset.map_or(NOT_FOUND, |offset| OffsetLookup(to_kafka_offset(offset), -1, -1)));
        }
        _ => return Err(ErrorCode::InvalidRequest),
    };

    let found = client.list_offset(partition, position).await.ok_or(ErrorCode::UnknownServerError)?;
    match found.error {
        Some(error) => Err(to_code(error)),
        None if requested.timestamp == LATEST_TIMESTAMP => {
            Ok(OffsetLookup(to_kafka_offset(found.offset.min(readable_end()?)), -1, to_kafka_epoch(found.leader_epoch)))
        }
        None => Ok(OffsetLookup(to_kafka_offset(found.offset), -1, -1)),
    }
}

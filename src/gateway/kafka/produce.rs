//! Produce: one batch for each partition. Nothing is appended unless the entire request decodes.

use super::{
    client::{Client, to_kafka_offset},
    error::{ApiError, ErrorCode, ErrorScope},
    handler::{CloseReason, PendingResponse, RawRequest, RequestHandler, close_connection_with, encode_response},
    metering, records,
    transactions::produce::{Enlisted, enlist},
    wire::{
        ProduceRequest, ProduceResponse, StrBytes, Uuid, message,
        produce_request::{PartitionProduceData, TopicProduceData},
        produce_response::{PartitionProduceResponse, TopicProduceResponse},
    },
};
use futures_util::{FutureExt, future::BoxFuture};
use highwater_broker::runtime::BytePermit;
use highwater_protocol::{
    api::{self, Code, Refused},
    batch::{Batch, Producer},
    clock,
    types::{AckLevel, TopicId, TopicPartition, security::Operation},
};
use std::rc::Rc;

pub(super) mod decode;
pub(super) mod sequences;

/// The first version that names topics by their ids.
const TOPIC_ID_MIN_VERSION: i16 = 13;
/// Kafka's value for an unknown offset or timestamp.
const UNKNOWN_OFFSET_OR_TIMESTAMP: i64 = -1;

/// A batch that was handed to its partition and awaits its acknowledgement.
struct PendingBatch {
    partition: TopicPartition,
    producer: Option<Producer>,
    log_append_time: Option<i64>,
    produced: BoxFuture<'static, Result<api::Produced, Refused>>,
}

struct PendingTopic {
    name: StrBytes,
    id: Uuid,
    partitions: Vec<(i32, Result<PendingBatch, ApiError>)>,
}

impl RequestHandler for ProduceRequest {
    /// Hands the batches to their partitions before returning, so that pipelined requests keep their order.
    async fn start(client: &Rc<Client>, raw: RawRequest) -> PendingResponse {
        let received = clock::now();
        let RawRequest { api_key, version, correlation_id, frame, mut permit, .. } = raw;
        let mut request = match decode::decode_request(frame, version) {
            Ok(request) => request,
            Err(error) => return close_connection_with(format!("failed to decode Produce v{version}: {error}")),
        };

        let enlisted = enlist(client, version, &request, |data| find_topic(client, version, data).ok()).await;
        let mut topics = Vec::new();
        for topic_data in std::mem::take(&mut request.topic_data) {
            topics.push(produce_topic(client, version, (&request, &enlisted), topic_data, &mut permit).await);
        }

        let client = client.clone();
        let acks = request.acks;
        async move {
            let mut responses = Vec::new();
            let mut first_error = None;
            for PendingTopic { name, id, partitions } in topics {
                let mut partition_responses = Vec::new();
                for (index, pending) in partitions {
                    let response = partition_response(&client, version, index, pending).await;
                    first_error = first_error.or((response.error_code != 0).then_some(response.error_code));
                    partition_responses.push(response);
                }
                responses.push(message!(TopicProduceResponse { name, topic_id: id, partition_responses }));
            }

            // Bytes of rejected batches count until here: the topics' names keep the whole frame in memory.
            drop(permit);
            metering::record(&client, api_key, received, first_error);
            match acks {
                // With acks=0 there is no response, so closing the connection is the only way to report an error.
                0 if let Some(code) = first_error => {
                    Err(CloseReason(format!("Produce with acks=0 failed with error code {code}")))
                }
                0 => Ok(None),
                _ => {
                    let response =
                        message!(ProduceResponse { responses, throttle_time_ms: client.throttle_time_ms(api_key) });
                    encode_response::<Self>(correlation_id, version, &response)
                }
            }
        }
        .boxed_local()
    }
}

fn find_topic(client: &Client, version: i16, data: &TopicProduceData) -> Result<TopicId, ApiError> {
    match version {
        _ if client.is_offsets_topic(&data.name, data.topic_id) => {
            Err(ApiError(ErrorCode::InvalidTopicException, "cannot write to an internal topic; use another".into()))
        }
        ..TOPIC_ID_MIN_VERSION => client.topic_by_name(Operation::Write, &data.name),
        TOPIC_ID_MIN_VERSION.. => client.topic_by_id(Operation::Write, data.topic_id),
    }
}

async fn produce_topic(
    client: &Client,
    version: i16,
    (request, enlisted): (&ProduceRequest, &Enlisted),
    topic_data: TopicProduceData,
    permit: &mut BytePermit,
) -> PendingTopic {
    let found = match request.acks {
        -1..=1 => find_topic(client, version, &topic_data),
        acks => Err(ApiError(ErrorCode::InvalidRequiredAcks, format!("invalid acks {acks}: expected 0, 1 or -1"))),
    };

    let mut partitions = Vec::new();
    for data in topic_data.partition_data {
        let is_compressed = data.records.as_deref().is_some_and(records::is_compressed);
        let index = data.index;
        let pending = match &found {
            Ok(topic) => produce_partition(client, version, (request, enlisted), *topic, data, permit).await,
            Err(error) => Err(error.clone()),
        };
        partitions.push((index, pending));
        if is_compressed {
            // A small request can decompress to gigabytes, and replicas run on this thread too.
            tokio::task::yield_now().await;
        }
    }
    PendingTopic { name: topic_data.name, id: topic_data.topic_id, partitions }
}

async fn produce_partition(
    client: &Client,
    version: i16,
    (request, enlisted): (&ProduceRequest, &Enlisted),
    topic: TopicId,
    data: PartitionProduceData,
    permit: &mut BytePermit,
) -> Result<PendingBatch, ApiError> {
    let unknown = |_| ApiError(ErrorCode::UnknownTopicOrPartition, "partition does not exist".into());
    let partition = u32::try_from(data.index).map_err(unknown)?;
    let (batch, records_bytes) = records::validate_batch(data.records, version)?;
    let allowed = client.broker.allow_records_bytes(records_bytes).await;
    allowed.map_err(|error| ApiError::from_broker(error, ErrorScope::Partition))?;

    let log_append_time = client.broker.log_append_time(topic);
    if log_append_time.is_none() {
        check_timestamps(client, topic, &batch).map_err(|message| ApiError(ErrorCode::InvalidTimestamp, message))?;
    }

    // A response to acks=1 has an offset, which is final only when a majority has the records.
    let ack = match request.acks {
        0 => AckLevel::None,
        1 if highwater_util::Bug::KafkaAcksLeaderOnly.is_injected() => AckLevel::Leader,
        _ => AckLevel::Quorum,
    };
    let produce = api::Produce { topic, partition, ack, timeout_ms: u32::try_from(request.timeout_ms).unwrap_or(0) };
    let permit = permit.split(batch.bytes_len().into());

    let partition = TopicPartition { topic, partition };
    let producer = batch.producer();
    let resumes = |producer| client.sequences.borrow_mut().record_arrival(partition, producer, clock::now());
    let resumes = producer.is_some_and(resumes);
    // After the arrival is recorded, so that later batches cannot overtake one that fails here.
    enlisted.check(&batch)?;
    let produced = match resumes {
        true => client.broker.produce_allowing_unknown_producer(&produce, batch, permit, log_append_time),
        false => client.broker.produce_with_append_time(&produce, vec![batch], permit, log_append_time),
    };
    Ok(PendingBatch { partition, producer, log_append_time, produced })
}

/// Checks a producer's timestamps against the topic's bounds (KIP-937).
fn check_timestamps(client: &Client, topic: TopicId, batch: &Batch) -> Result<(), String> {
    client.broker.check_timestamp(topic, batch.header().max_timestamp).map_err(|error| error.message)?;
    let age_max = client.broker.kafka_timestamp_before_max_ms(topic);
    let Some(oldest) = age_max.and_then(|ms| client.env.now_ms().checked_sub(ms)) else { return Ok(()) };
    match batch
        .records()
        .flatten()
        .find(|record| record.timestamp != UNKNOWN_OFFSET_OR_TIMESTAMP && record.timestamp < oldest.cast_signed())
    {
        Some(record) => {
            Err(format!("timestamp {} is older than message.timestamp.before.max.ms allows", record.timestamp))
        }
        None => Ok(()),
    }
}

async fn partition_response(
    client: &Client,
    version: i16,
    index: i32,
    pending: Result<PendingBatch, ApiError>,
) -> PartitionProduceResponse {
    let (error, log_start) = match pending {
        Err(error) => (error, None),
        Ok(PendingBatch { partition, producer, log_append_time, produced }) => {
            let produced = produced.await;
            // A producer that the partition has forgotten compares the log start with the offset of its last batch.
            let log_start =
                client.broker.leader_watermarks(partition).ok().map(|watermarks| to_kafka_offset(watermarks.log_start));
            match produced {
                Ok(produced) => {
                    if let Some(producer) = producer {
                        client.sequences.borrow_mut().record_ack(partition, producer);
                    }
                    let time = match log_append_time.and(produced.base_offset) {
                        // A retry gets the time of the first attempt.
                        Some(offset) if produced.duplicate => client.broker.timestamp_of_batch(partition, offset).await,
                        _ => log_append_time,
                    };
                    return message!(PartitionProduceResponse {
                        index,
                        base_offset: produced.base_offset.map_or(UNKNOWN_OFFSET_OR_TIMESTAMP, to_kafka_offset),
                        log_append_time_ms: time.unwrap_or(UNKNOWN_OFFSET_OR_TIMESTAMP),
                        log_start_offset: log_start.unwrap_or(UNKNOWN_OFFSET_OR_TIMESTAMP),
                    });
                }
                Err(refused) => (to_api_error(client, partition, producer, refused).await, log_start),
            }
        }
    };

    let ApiError(code, message) = error;
    message!(PartitionProduceResponse {
        index,
        error_code: code.into(),
        base_offset: UNKNOWN_OFFSET_OR_TIMESTAMP,
        log_append_time_ms: UNKNOWN_OFFSET_OR_TIMESTAMP,
        log_start_offset: log_start.unwrap_or(UNKNOWN_OFFSET_OR_TIMESTAMP),
        error_message: (version >= 8).then(|| message.into()),
    })
}

/// Translates a partition's error to Kafka's error code. For a producer that the partition does not know, see
/// [`sequences`].
async fn to_api_error(
    client: &Client,
    partition: TopicPartition,
    producer: Option<Producer>,
    error: Refused,
) -> ApiError {
    if let Some(producer) = producer
        && error.code == Code::UnknownProducer
        && client.broker.enable_kafka_commands().await.is_ok()
    {
        return match client.sequences.borrow_mut().record_unknown_producer(partition, producer) {
            true => {
                ApiError(ErrorCode::OutOfOrderSequenceNumber, "an earlier batch of this producer is missing".into())
            }
            // All clients retry on this code, and assume that nothing was appended.
            false => ApiError(ErrorCode::NotEnoughReplicas, "producer id is unknown to the partition; retry".into()),
        };
    }
    ApiError::from_broker(error, ErrorScope::Partition)
}

//! Produce: one batch for each partition. Nothing is appended unless the entire request decodes.

use super::{
    answer::{Api, Call, Ended, PendingReply, failed, reply},
    client::{Client, offset_of},
    configs::TIMESTAMP_BEFORE_MAX_MS,
    error::{About, ErrorCode, Refusal},
    records,
    wire::{
        ProduceRequest, ProduceResponse, StrBytes, Uuid, message,
        produce_request::{PartitionProduceData, TopicProduceData},
        produce_response::{PartitionProduceResponse, TopicProduceResponse},
    },
};
use crate::{
    api::{self, Code, Refused},
    batch::{Batch, Producer},
    clock,
    runtime::BytePermit,
    types::{AckLevel, TopicId, TopicPartition},
};
use futures_util::{FutureExt, future::BoxFuture};
use std::rc::Rc;

pub(super) mod decode;
pub(super) mod sequences;

/// The first version that names topics by their ids.
const BY_ID: i16 = 13;
/// Kafka's value for an unknown offset or timestamp.
const UNKNOWN: i64 = -1;

/// A batch that was handed to its partition and awaits its acknowledgement.
struct Pending {
    partition: TopicPartition,
    producer: Option<Producer>,
    log_append_time: Option<i64>,
    produced: BoxFuture<'static, Result<api::Produced, Refused>>,
}

struct Topic {
    name: StrBytes,
    id: Uuid,
    parts: Vec<(i32, Result<Pending, Refusal>)>,
}

impl Api for ProduceRequest {
    /// Hands the batches to their partitions before returning, so that pipelined requests keep their order.
    async fn begin(client: &Rc<Client>, call: Call) -> PendingReply {
        let Call { version, correlation, frame, mut permit, .. } = call;
        let mut request = match decode::request(frame, version) {
            Ok(request) => request,
            Err(error) => return failed(format!("failed to decode Produce v{version}: {error}")),
        };

        let mut topics = Vec::new();
        for asked in std::mem::take(&mut request.topic_data) {
            topics.push(topic(client, version, &request, asked, &mut permit).await);
        }

        let client = client.clone();
        let acks = request.acks;
        async move {
            let mut responses = Vec::new();
            let mut failed = false;
            for Topic { name, id, parts } in topics {
                let mut partition_responses = Vec::new();
                for (index, part) in parts {
                    let answer = answer(&client, version, index, part).await;
                    failed |= answer.error_code != 0;
                    partition_responses.push(answer);
                }
                responses.push(message!(TopicProduceResponse { name, topic_id: id, partition_responses }));
            }

            // Bytes of rejected batches count until here: the topics' names keep the whole frame in memory.
            drop(permit);
            match acks {
                // With acks=0 there is no response, so closing the connection is the only way to report an error.
                0 if failed => Err(Ended("Produce with acks=0 failed".into())),
                0 => Ok(None),
                _ => reply::<Self>(correlation, version, &message!(ProduceResponse { responses })),
            }
        }
        .boxed_local()
    }
}

async fn topic(
    client: &Client,
    version: i16,
    request: &ProduceRequest,
    asked: TopicProduceData,
    permit: &mut BytePermit,
) -> Topic {
    let id = TopicId(asked.topic_id.to_bytes());
    let found = match version {
        ..BY_ID => client.broker.topic_named(&asked.name).ok_or(ErrorCode::UnknownTopicOrPartition),
        BY_ID.. => client.broker.name_of(id).map(|_| id).ok_or(ErrorCode::UnknownTopicId),
    };

    let found = match (&request.transactional_id, request.acks) {
        (Some(_), _) => {
            Err(Refusal(ErrorCode::TransactionalIdAuthorizationFailed, "transactions are not supported".into()))
        }
        (None, -1..=1) => found.map_err(|code| Refusal(code, "topic does not exist".into())),
        (None, acks) => {
            Err(Refusal(ErrorCode::InvalidRequiredAcks, format!("invalid acks {acks}: expected 0, 1 or -1")))
        }
    };

    let mut parts = Vec::new();
    for part in asked.partition_data {
        let is_compressed = part.records.as_deref().is_some_and(records::is_compressed);
        parts
            .push((part.index, found.clone().and_then(|topic| produce(client, version, request, topic, part, permit))));
        if is_compressed {
            // A small request can decompress to gigabytes, and replicas run on this thread too.
            tokio::task::yield_now().await;
        }
    }
    Topic { name: asked.name, id: asked.topic_id, parts }
}

fn produce(
    client: &Client,
    version: i16,
    request: &ProduceRequest,
    topic: TopicId,
    part: PartitionProduceData,
    permit: &mut BytePermit,
) -> Result<Pending, Refusal> {
    let unknown = |_| Refusal(ErrorCode::UnknownTopicOrPartition, "partition does not exist".into());
    let partition = u32::try_from(part.index).map_err(unknown)?;
    let batch = records::checked(part.records, version)?;

    let log_append_time = client.broker.log_append_time(topic);
    if log_append_time.is_none() {
        check_timestamps(client, topic, &batch).map_err(|said| Refusal(ErrorCode::InvalidTimestamp, said))?;
    }

    // A response to acks=1 has an offset, which is final only when a majority has the records.
    let ack = if request.acks == 0 { AckLevel::None } else { AckLevel::Quorum };
    let produce = api::Produce { topic, partition, ack, timeout_ms: u32::try_from(request.timeout_ms).unwrap_or(0) };
    let permit = permit.split(batch.bytes_len().into());

    let partition = TopicPartition { topic, partition };
    let producer = batch.producer();
    let resumes = |producer| client.sequences.borrow_mut().arrived(partition, producer, clock::now());
    let produced = match producer.is_some_and(resumes) {
        true => client.broker.resume(&produce, batch, permit, log_append_time),
        false => client.broker.produce_at(&produce, vec![batch], permit, log_append_time),
    };
    Ok(Pending { partition, producer, log_append_time, produced })
}

/// Checks a producer's timestamps against the topic's bounds (KIP-937).
fn check_timestamps(client: &Client, topic: TopicId, batch: &Batch) -> Result<(), String> {
    client.broker.check_timestamp(topic, batch.header().max_timestamp).map_err(|refused| refused.message)?;
    let age_max = client.broker.setting(topic, TIMESTAMP_BEFORE_MAX_MS).and_then(|ms| ms.parse().ok());
    let Some(oldest) = age_max.and_then(|ms| client.env.now_ms().checked_sub(ms)) else { return Ok(()) };
    match batch
        .records()
        .flatten()
        .find(|record| record.timestamp != UNKNOWN && record.timestamp < oldest.cast_signed())
    {
        Some(record) => {
            Err(format!("timestamp {} is older than message.timestamp.before.max.ms allows", record.timestamp))
        }
        None => Ok(()),
    }
}

async fn answer(client: &Client, version: i16, index: i32, part: Result<Pending, Refusal>) -> PartitionProduceResponse {
    let (wrong, log_start) = match part {
        Err(wrong) => (wrong, None),
        Ok(Pending { partition, producer, log_append_time, produced }) => {
            let produced = produced.await;
            // A producer that the partition has forgotten compares the log start with the offset of its last batch.
            let log_start = client.broker.led(partition).ok().map(|marks| offset_of(marks.log_start));
            match produced {
                Ok(produced) => {
                    if let Some(producer) = producer {
                        client.sequences.borrow_mut().acknowledged(partition, producer);
                    }
                    let time = match log_append_time.and(produced.base_offset) {
                        // A retry gets the time of the first attempt.
                        Some(offset) if produced.duplicate => client.broker.timestamp_of_batch(partition, offset).await,
                        _ => log_append_time,
                    };
                    return message!(PartitionProduceResponse {
                        index,
                        base_offset: produced.base_offset.map_or(UNKNOWN, offset_of),
                        log_append_time_ms: time.unwrap_or(UNKNOWN),
                        log_start_offset: log_start.unwrap_or(UNKNOWN),
                    });
                }
                Err(refused) => (refusal(client, partition, producer, refused).await, log_start),
            }
        }
    };

    let Refusal(code, said) = wrong;
    message!(PartitionProduceResponse {
        index,
        error_code: code.into(),
        base_offset: UNKNOWN,
        log_append_time_ms: UNKNOWN,
        log_start_offset: log_start.unwrap_or(UNKNOWN),
        error_message: (version >= 8).then(|| said.into()),
    })
}

/// Translates a partition's error to Kafka's error code. For a producer that the partition does not know, see
/// [`sequences`].
async fn refusal(client: &Client, at: TopicPartition, producer: Option<Producer>, refused: Refused) -> Refusal {
    if let Some(producer) = producer
        && refused.code == Code::UnknownProducer
        && client.broker.enable_kafka_commands().await.is_ok()
    {
        return match client.sequences.borrow_mut().unknown(at, producer) {
            true => Refusal(ErrorCode::OutOfOrderSequenceNumber, "an earlier batch of this producer is missing".into()),
            // All clients retry on this code, and assume that nothing was appended.
            false => Refusal(ErrorCode::NotEnoughReplicas, "producer id is unknown to the partition; retry".into()),
        };
    }
    Refusal(ErrorCode::of(&refused, About::Partition), refused.message)
}

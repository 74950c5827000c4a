//! In-memory Kafka connections for simulations: the node's end, and a client's end that encodes single requests. Leader
//! discovery, timeouts and retries are left to the caller.

use super::{
    fuzz::encode_frame,
    wire::{
        ApiVersion, DecodeLimits, Decoder, FetchRequest, InitProducerIdRequest, KafkaDecode as _, ListOffsetsRequest,
        MetadataRequest, ProduceRequest, RequestResponsePair,
        fetch_request::{FetchPartition, FetchTopic},
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        message,
        metadata_request::MetadataRequestTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
};
use crate::{Gateway, tcp::Sasl};
use bytes::Bytes;
use highwater_broker::{
    runtime::Phase,
    security::auth::{Caller, Channel},
};
use highwater_protocol::types::TopicName;
use std::io;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

/// Capacity of each direction of a connection, like a socket's buffer.
const BUFFER_BYTES: usize = 256 << 10;
/// Maximum size of the records in a fetch response.
const FETCH_BYTES_MAX: i32 = 256 << 10;

impl Gateway {
    /// Opens an in-memory connection to the first Kafka listener. A node that is shutting down closes it at once.
    pub fn connect_kafka(&self) -> DuplexStream {
        self.connect_kafka_as(Caller::in_process())
    }

    /// Like [`Self::connect_kafka`], with the rights of any caller.
    pub fn connect_kafka_as(&self, caller: Caller) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        if self.0.phases.current() < Phase::Draining
            && let Ok(slot) = self.0.clients.admit(None)
        {
            let gateway = self.clone();
            self.spawn_on_arbiter(move || {
                let sasl = Sasl::new(gateway.0.broker.clone(), caller, Channel::Encrypted, false);
                gateway.serve_kafka(server, slot, sasl, 0)
            });
        }
        client
    }
}

/// The failure of a request.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum KafkaError {
    /// The connection is unusable.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The response has this error code.
    #[error("Kafka error code {0}")]
    Code(i16),
}

/// A client's connection for requests about one partition.
///
/// No request is cancel safe: drop the connection after a timeout. Each panics if its response is malformed.
#[derive(Debug)]
#[doc(hidden)]
pub struct KafkaConnection {
    stream: DuplexStream,
    topic: TopicName,
    partition: i32,
    rack: &'static str,
}

impl KafkaConnection {
    /// Wraps a stream from `Node::local_kafka`.
    pub fn new(stream: DuplexStream, topic: TopicName, partition: u32) -> Self {
        Self { stream, topic, partition: partition.cast_signed(), rack: "" }
    }

    /// Sets the client's rack. A follower serves only the fetches that name one.
    pub fn set_rack(&mut self, rack: &'static str) {
        self.rack = rack;
    }

    /// Sends Metadata, and returns the node id and the epoch of the partition's leader.
    pub async fn leader(&mut self) -> Result<(u32, i32), KafkaError> {
        let topics = Some(vec![message!(MetadataRequestTopic { name: Some(self.topic.as_str().into()) })]);
        let response = self.request(12, message!(MetadataRequest { topics, allow_auto_topic_creation: false })).await?;
        let topic = &response.topics[0];
        check_code(topic.error_code)?;

        let partition = topic.partitions.iter().find(|partition| partition.partition_index == self.partition);
        let partition = partition.expect("Metadata should list every partition");
        check_code(partition.error_code)?;
        Ok((partition.leader_id.cast_unsigned(), partition.leader_epoch))
    }

    /// Sends InitProducerId, and returns the producer's id and epoch.
    pub async fn init_producer(&mut self) -> Result<(i64, i16), KafkaError> {
        let response = self.request(4, message!(InitProducerIdRequest { transactional_id: None })).await?;
        check_code(response.error_code)?;
        Ok((response.producer_id, response.producer_epoch))
    }

    /// Sends Produce with `acks` 1 or -1, and returns the batch's base offset, if the response has one.
    pub async fn produce(&mut self, batch: Bytes, acks: i16, timeout_ms: i32) -> Result<Option<u64>, KafkaError> {
        let partition_data = vec![message!(PartitionProduceData { index: self.partition, records: Some(batch) })];
        let topic_data = vec![message!(TopicProduceData { name: self.topic.as_str().into(), partition_data })];
        let response = self.request(12, message!(ProduceRequest { acks, timeout_ms, topic_data })).await?;
        let produced = &response.responses[0].partition_responses[0];
        check_code(produced.error_code)?;
        Ok(u64::try_from(produced.base_offset).ok())
    }

    /// Sends ListOffsets for `timestamp`: -1 for the high watermark, -2 for the log start.
    pub async fn list_offset(&mut self, timestamp: i64, current_leader_epoch: i32) -> Result<u64, KafkaError> {
        let partition_index = self.partition;
        let partitions = vec![message!(ListOffsetsPartition { partition_index, current_leader_epoch, timestamp })];
        let topics = vec![message!(ListOffsetsTopic { name: self.topic.as_str().into(), partitions })];
        let response = self.request(7, message!(ListOffsetsRequest { replica_id: -1, topics })).await?;
        let listed = &response.topics[0].partitions[0];
        check_code(listed.error_code)?;
        Ok(u64::try_from(listed.offset).expect("ListOffsets should return an offset"))
    }

    /// Sends Fetch, and returns the batches from the one that contains `offset`.
    pub async fn fetch(&mut self, offset: u64, current_leader_epoch: i32, wait_ms: i32) -> Result<Bytes, KafkaError> {
        let partitions = vec![message!(FetchPartition {
            partition: self.partition,
            current_leader_epoch,
            fetch_offset: offset.cast_signed(),
            partition_max_bytes: FETCH_BYTES_MAX,
        })];
        let topics = vec![message!(FetchTopic { topic: self.topic.as_str().into(), partitions })];
        let request = message!(FetchRequest {
            max_wait_ms: wait_ms,
            min_bytes: 1,
            max_bytes: FETCH_BYTES_MAX,
            topics,
            rack_id: self.rack.into()
        });
        let response = self.request(12, request).await?;
        check_code(response.error_code)?;

        let fetched = &response.responses[0].partitions[0];
        check_code(fetched.error_code)?;
        Ok(fetched.records.clone().unwrap_or_default())
    }

    async fn request<R: RequestResponsePair>(&mut self, version: i16, request: R) -> io::Result<R::Response> {
        exchange(&mut self.stream, version, &request).await
    }
}

/// Sends a request, and reads its response.
///
/// # Panics
/// If the response is malformed.
pub async fn exchange<R: RequestResponsePair>(
    stream: &mut DuplexStream,
    version: i16,
    request: &R,
) -> io::Result<R::Response> {
    let frame = encode_frame(R::API_KEY.value(), version, request);
    stream.write_u32(u32::try_from(frame.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&frame).await?;

    let mut response = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut response).await?;

    // The header is the correlation id and, in flexible versions, an empty list of tagged fields.
    let version = ApiVersion::new(version);
    let body = Bytes::from(response).slice(4 + usize::from(R::is_flexible(version))..);
    let decoded =
        Decoder::new(body, DecodeLimits::default()).and_then(|mut decoder| R::Response::decode(&mut decoder, version));
    Ok(decoded.unwrap_or_else(|error| panic!("malformed response to {}: {error}", R::NAME)))
}

fn check_code(code: i16) -> Result<(), KafkaError> {
    if code == 0 { Ok(()) } else { Err(KafkaError::Code(code)) }
}

//! Encoding of a Fetch response in chunks: framing, and records that are shared rather than copied.

use crate::kafka::{
    client::to_kafka_offset,
    error::ErrorCode,
    wire::{StrBytes, Uuid},
};
use bytes::{BufMut, Bytes, BytesMut};
use highwater_protocol::{api::FetchPartition, types::AbortedTransaction};

/// The first version whose fields are compact and may be tagged.
const FLEXIBLE_MIN_VERSION: i16 = 12;

/// A topic in a Fetch response, with the results of its partitions.
pub(super) struct FetchTopicData {
    pub(super) name: StrBytes,
    pub(super) id: Uuid,
    pub(super) partitions: Vec<FetchPartitionData>,
}

/// The result for one partition in a Fetch response.
pub(super) struct FetchPartitionData {
    pub(super) partition: i32,
    /// Partition and offset to read; absent if the partition was rejected before anything was read.
    pub(super) request: Option<FetchPartition>,
    /// The partition and the leader epoch that the client knows, if the client names a rack and so may read followers.
    pub(super) rack_fetch: Option<(highwater_protocol::types::TopicPartition, i32)>,
    pub(super) error: ErrorCode,
    pub(super) high_watermark: i64,
    pub(super) last_stable: i64,
    pub(super) log_start: i64,
    /// Id of the node that the client should read from instead; −1 tells it to stay with this node.
    pub(super) preferred_replica: i32,
    /// Diverging epoch and its end offset, if the client has read beyond the end of that epoch in this log.
    pub(super) diverging_epoch: Option<(i32, i64)>,
    /// The aborted transactions among `records`, for a client that reads only committed ones.
    pub(super) aborted: Option<Vec<AbortedTransaction>>,
    pub(super) records: Vec<Bytes>,
}

impl Default for FetchPartitionData {
    fn default() -> Self {
        Self {
            partition: 0,
            request: None,
            rack_fetch: None,
            error: ErrorCode::None,
            high_watermark: -1,
            last_stable: -1,
            aborted: None,
            log_start: -1,
            preferred_replica: -1,
            diverging_epoch: None,
            records: Vec::new(),
        }
    }
}

impl FetchPartitionData {
    pub(super) fn set_watermarks(&mut self, log_start: u64, last_stable: u64, high_watermark: u64) {
        self.log_start = to_kafka_offset(log_start);
        self.last_stable = to_kafka_offset(last_stable.max(log_start).min(high_watermark));
        self.high_watermark = to_kafka_offset(high_watermark);
    }
}

/// A response in chunks.
pub(in crate::kafka) struct ResponseWriter {
    version: i16,
    chunks: Vec<Bytes>,
    /// The bytes after the last chunk.
    pub(in crate::kafka) framing: BytesMut,
}

impl ResponseWriter {
    /// Starts a response with its header.
    fn new(correlation_id: i32, version: i16) -> Self {
        let mut out = Self { version, chunks: vec![Bytes::new()], framing: BytesMut::new() };
        out.framing.put_i32(correlation_id);
        out.put_empty_tags();
        out
    }

    /// Starts a response whose fields are compact.
    pub(in crate::kafka) fn flexible(correlation_id: i32) -> Self {
        Self::new(correlation_id, FLEXIBLE_MIN_VERSION)
    }

    /// Returns the chunks, with the response's length in front.
    pub(in crate::kafka) fn finish(self) -> Result<Vec<Bytes>, &'static str> {
        let mut chunks = self.chunks;
        chunks.push(self.framing.freeze());
        let len = i32::try_from(chunks.iter().map(Bytes::len).sum::<usize>()).map_err(|_| "response is too large")?;
        chunks[0] = Bytes::copy_from_slice(&len.to_be_bytes());
        Ok(chunks)
    }

    /// Moves record batches into the response.
    pub(in crate::kafka) fn put_records(&mut self, records: &mut Vec<Bytes>) -> Result<(), &'static str> {
        self.put_length(records.iter().map(Bytes::len).sum())?;
        if !records.is_empty() {
            self.chunks.push(self.framing.split().freeze());
            self.chunks.append(records);
        }
        Ok(())
    }

    fn is_flexible(&self) -> bool {
        self.version >= FLEXIBLE_MIN_VERSION
    }

    fn put_varint(&mut self, mut n: u32) {
        while n >= 0x80 {
            self.framing.put_u8((n & 0x7f) as u8 | 0x80);
            n >>= 7;
        }
        self.framing.put_u8((n & 0x7f) as u8);
    }

    /// Writes the length of a list or of bytes; the compact encoding stores the length plus 1.
    pub(in crate::kafka) fn put_length(&mut self, len: usize) -> Result<(), &'static str> {
        let len = i32::try_from(len).ok().filter(|len| *len < i32::MAX).ok_or("response is too large")?;
        match self.is_flexible() {
            true => self.put_varint(len.unsigned_abs() + 1),
            false => self.framing.put_i32(len),
        }
        Ok(())
    }

    pub(in crate::kafka) fn put_empty_tags(&mut self) {
        if self.is_flexible() {
            self.framing.put_u8(0);
        }
    }

    pub(in crate::kafka) fn put_string(&mut self, name: &StrBytes) -> Result<(), &'static str> {
        match self.is_flexible() {
            true => self.put_length(name.len())?,
            false => self.framing.put_i16(i16::try_from(name.len()).map_err(|_| "topic name is too long")?),
        }
        self.framing.put_slice(name.as_bytes());
        Ok(())
    }

    fn put_partition(&mut self, part: &mut FetchPartitionData) -> Result<(), &'static str> {
        self.framing.put_i32(part.partition);
        self.framing.put_i16(part.error.into());
        self.framing.put_i64(part.high_watermark);
        self.framing.put_i64(part.last_stable);
        if self.version >= 5 {
            self.framing.put_i64(part.log_start);
        }

        match &part.aborted {
            Some(aborted) => self.put_length(aborted.len())?,
            None if self.is_flexible() => self.framing.put_u8(0),
            None => self.framing.put_i32(-1),
        }
        for transaction in part.aborted.iter().flatten() {
            self.framing.put_i64(transaction.producer.0);
            self.framing.put_i64(to_kafka_offset(transaction.first_offset));
            self.put_empty_tags();
        }
        if self.version >= 11 {
            self.framing.put_i32(part.preferred_replica);
        }

        self.put_records(&mut part.records)?;

        if let Some((epoch, end)) = part.diverging_epoch.filter(|_| self.is_flexible()) {
            // One tagged field: tag 0, of 13 bytes. Its last byte is its own empty list of tags.
            self.framing.put_slice(&[1, 0, 13]);
            self.framing.put_i32(epoch);
            self.framing.put_i64(end);
        }
        self.put_empty_tags();
        Ok(())
    }
}

/// Encodes the complete response, with its length and header in front, moving the records into it.
pub(super) fn encode_response(
    correlation_id: i32,
    version: i16,
    throttle_ms: i32,
    (error, session_id): (ErrorCode, i32),
    topics: &mut [FetchTopicData],
) -> Result<Vec<Bytes>, &'static str> {
    let mut out = ResponseWriter::new(correlation_id, version);
    out.framing.put_i32(throttle_ms);
    if version >= 7 {
        out.framing.put_i16(error.into());
        out.framing.put_i32(session_id);
    }

    out.put_length(topics.len())?;
    for topic in topics {
        match version {
            ..13 => out.put_string(&topic.name)?,
            13.. => out.framing.put_slice(topic.id.as_bytes()),
        }
        out.put_length(topic.partitions.len())?;
        for part in &mut topic.partitions {
            out.put_partition(part)?;
        }
        out.put_empty_tags();
    }
    out.put_empty_tags();
    out.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::wire::{
        self, FetchRequest, FetchResponse,
        fetch_response::{FetchableTopicResponse, PartitionData},
        message,
    };

    #[test]
    fn handwritten_kafka_fetch_response_encoder_matches_generic_encoder_in_all_versions() {
        let records = [Bytes::from(vec![1; 200]), Bytes::from(vec![2; 300])];
        for version in 4..=18 {
            let (name, id) = match version {
                ..13 => ("orders".into(), Uuid::ZERO),
                13.. => (StrBytes::default(), Uuid::from_bytes([7; 16])),
            };
            let part = |partition, error: ErrorCode, records: &[Bytes]| FetchPartitionData {
                partition,
                error,
                high_watermark: 9,
                last_stable: 8,
                aborted: (partition == 0).then(|| {
                    vec![AbortedTransaction {
                        producer: highwater_protocol::types::ProducerId(7),
                        first_offset: 4,
                        marker_offset: 6,
                    }]
                }),
                log_start: if version < 5 { -1 } else { 3 },
                records: records.to_vec(),
                preferred_replica: if version < 11 { -1 } else { 2 },
                ..FetchPartitionData::default()
            };
            let parts = vec![part(0, ErrorCode::None, &records), part(1, ErrorCode::NotLeaderOrFollower, &[])];

            let to_codec = |part: &FetchPartitionData| {
                message!(PartitionData {
                    partition_index: part.partition,
                    error_code: part.error.into(),
                    high_watermark: part.high_watermark,
                    last_stable_offset: part.last_stable,
                    log_start_offset: part.log_start,
                    aborted_transactions: part.aborted.as_ref().map(|_| {
                        vec![message!(wire::fetch_response::AbortedTransaction { producer_id: 7, first_offset: 4 })]
                    }),
                    preferred_read_replica: part.preferred_replica,
                    records: Some(part.records.concat().into()),
                })
            };
            let partitions = parts.iter().map(to_codec).collect();
            let topic = message!(FetchableTopicResponse { topic: StrBytes::clone(&name), topic_id: id, partitions });
            let response = message!(FetchResponse { throttle_time_ms: 5, responses: vec![topic] });
            let expected = wire::encode::<FetchRequest>(77, version, &response).unwrap();

            let mut topics = [FetchTopicData { name, id, partitions: parts }];
            let written = encode_response(77, version, 5, (ErrorCode::None, 0), &mut topics).unwrap().concat();
            assert_eq!(written, expected, "version {version}");
        }
    }
}

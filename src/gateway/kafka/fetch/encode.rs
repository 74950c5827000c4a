//! Encoding of a Fetch response in chunks: framing, and records that are shared rather than copied.

use crate::{
    api::FetchPartition,
    gateway::kafka::{
        error::ErrorCode,
        wire::{StrBytes, Uuid},
    },
};
use bytes::{BufMut, Bytes, BytesMut};

/// The first version whose fields are compact and may be tagged.
const FLEXIBLE: i16 = 12;

/// A topic in a Fetch response, with the results of its partitions.
pub(super) struct Topic {
    pub(super) name: StrBytes,
    pub(super) id: Uuid,
    pub(super) parts: Vec<Part>,
}

/// The result for one partition in a Fetch response.
pub(super) struct Part {
    pub(super) partition: i32,
    /// Partition and offset to read; absent if the partition was rejected before anything was read.
    pub(super) of: Option<FetchPartition>,
    pub(super) error: ErrorCode,
    pub(super) high_watermark: i64,
    pub(super) log_start: i64,
    /// Id of the node that the client should read from instead; −1 tells it to stay with this node.
    pub(super) preferred_replica: i32,
    /// Diverging epoch and its end offset, if the client has read beyond the end of that epoch in this log.
    pub(super) diverging: Option<(i32, i64)>,
    pub(super) records: Vec<Bytes>,
}

impl Default for Part {
    fn default() -> Self {
        Self {
            partition: 0,
            of: None,
            error: ErrorCode::None,
            high_watermark: -1,
            log_start: -1,
            preferred_replica: -1,
            diverging: None,
            records: Vec::new(),
        }
    }
}

struct Writer {
    version: i16,
    pieces: Vec<Bytes>,
    head: BytesMut,
}

impl Writer {
    fn is_flexible(&self) -> bool {
        self.version >= FLEXIBLE
    }

    fn varint(&mut self, mut n: u32) {
        while n >= 0x80 {
            self.head.put_u8((n & 0x7f) as u8 | 0x80);
            n >>= 7;
        }
        self.head.put_u8((n & 0x7f) as u8);
    }

    /// Writes the length of a list or of bytes; the compact encoding stores the length plus 1.
    fn len(&mut self, len: usize) -> Result<(), &'static str> {
        let len = i32::try_from(len).ok().filter(|len| *len < i32::MAX).ok_or("response is too large")?;
        match self.is_flexible() {
            true => self.varint(len.unsigned_abs() + 1),
            false => self.head.put_i32(len),
        }
        Ok(())
    }

    fn no_tags(&mut self) {
        if self.is_flexible() {
            self.head.put_u8(0);
        }
    }

    fn name(&mut self, name: &StrBytes) -> Result<(), &'static str> {
        match self.is_flexible() {
            true => self.len(name.len())?,
            false => self.head.put_i16(i16::try_from(name.len()).map_err(|_| "topic name is too long")?),
        }
        self.head.put_slice(name.as_bytes());
        Ok(())
    }

    fn part(&mut self, part: &mut Part) -> Result<(), &'static str> {
        self.head.put_i32(part.partition);
        self.head.put_i16(part.error.into());
        self.head.put_i64(part.high_watermark);
        // The last stable offset equals the high watermark, as there are no transactions.
        self.head.put_i64(part.high_watermark);
        if self.version >= 5 {
            self.head.put_i64(part.log_start);
        }

        // No list of aborted transactions.
        match self.is_flexible() {
            true => self.head.put_u8(0),
            false => self.head.put_i32(-1),
        }
        if self.version >= 11 {
            self.head.put_i32(part.preferred_replica);
        }

        self.len(part.records.iter().map(Bytes::len).sum())?;
        if !part.records.is_empty() {
            self.pieces.push(self.head.split().freeze());
            self.pieces.append(&mut part.records);
        }

        if let Some((epoch, end)) = part.diverging.filter(|_| self.is_flexible()) {
            // One tagged field: tag 0, of 13 bytes. Its last byte is its own empty list of tags.
            self.head.put_slice(&[1, 0, 13]);
            self.head.put_i32(epoch);
            self.head.put_i64(end);
        }
        self.no_tags();
        Ok(())
    }
}

/// Encodes the complete response, with its length and header in front, moving the records into it.
pub(super) fn answer(
    correlation: i32,
    version: i16,
    throttle_ms: i32,
    error: ErrorCode,
    topics: &mut [Topic],
) -> Result<Vec<Bytes>, &'static str> {
    let mut out = Writer { version, pieces: vec![Bytes::new()], head: BytesMut::new() };
    out.head.put_i32(correlation);
    out.no_tags();
    out.head.put_i32(throttle_ms);
    if version >= 7 {
        out.head.put_i16(error.into());
        // No session: each fetch names all its partitions.
        out.head.put_i32(0);
    }

    out.len(topics.len())?;
    for topic in topics {
        match version {
            ..13 => out.name(&topic.name)?,
            13.. => out.head.put_slice(topic.id.as_bytes()),
        }
        out.len(topic.parts.len())?;
        for part in &mut topic.parts {
            out.part(part)?;
        }
        out.no_tags();
    }
    out.no_tags();

    let mut pieces = out.pieces;
    pieces.push(out.head.freeze());
    let len = i32::try_from(pieces.iter().map(Bytes::len).sum::<usize>()).map_err(|_| "response is too large")?;
    pieces[0] = Bytes::copy_from_slice(&len.to_be_bytes());
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::kafka::wire::{
        self, FetchRequest, FetchResponse,
        fetch_response::{FetchableTopicResponse, PartitionData},
        message,
    };

    #[test]
    fn what_is_written_by_hand_is_what_the_codec_writes() {
        let records = [Bytes::from(vec![1; 200]), Bytes::from(vec![2; 300])];
        for version in 4..=18 {
            let (name, id) = match version {
                ..13 => ("orders".into(), Uuid::ZERO),
                13.. => (StrBytes::default(), Uuid::from_bytes([7; 16])),
            };
            let part = |partition, error: ErrorCode, records: &[Bytes]| Part {
                partition,
                error,
                high_watermark: 9,
                log_start: if version < 5 { -1 } else { 3 },
                records: records.to_vec(),
                preferred_replica: if version < 11 { -1 } else { 2 },
                ..Part::default()
            };
            let parts = vec![part(0, ErrorCode::None, &records), part(1, ErrorCode::NotLeaderOrFollower, &[])];

            let data = |part: &Part| {
                message!(PartitionData {
                    partition_index: part.partition,
                    error_code: part.error.into(),
                    high_watermark: part.high_watermark,
                    last_stable_offset: part.high_watermark,
                    log_start_offset: part.log_start,
                    aborted_transactions: None,
                    preferred_read_replica: part.preferred_replica,
                    records: Some(part.records.concat().into()),
                })
            };
            let partitions = parts.iter().map(data).collect();
            let topic = message!(FetchableTopicResponse { topic: StrBytes::clone(&name), topic_id: id, partitions });
            let response = message!(FetchResponse { throttle_time_ms: 5, responses: vec![topic] });
            let expected = wire::encode::<FetchRequest>(77, version, &response).unwrap();

            let mut topics = [Topic { name, id, parts }];
            let written = answer(77, version, 5, ErrorCode::None, &mut topics).unwrap().concat();
            assert_eq!(written, expected, "version {version}");
        }
    }
}

//! Decoding requests in bounded memory, and the one codec through which tonic frames the messages of every call.

use super::{
    proto::{self, Message, Property, Resource, Time},
    status::{Code, Failure},
};
use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The most memory that the entries of a request's lists may take once they are decoded, without their text.
const LIST_BYTES_MAX: usize = 2 << 20;
/// The first size of a stream's buffers, and the size from which encoded messages are passed on.
const BUFFER_BYTES: usize = 512;
const CHUNK_BYTES: usize = 32 << 10;

/// A repeated field: the field numbers that lead to it, and the size of a decoded entry.
type List = (&'static [u32], usize);

/// The message of a request.
pub(super) trait Request: prost::Message + Default {
    /// All repeated fields. An empty entry has two bytes in a request, and up to hundreds in memory.
    const LISTS: &'static [List] = &[];
}

impl Request for proto::ChangeInvisibleDurationRequest {}
impl Request for proto::EndTransactionRequest {}
impl Request for proto::ForwardMessageToDeadLetterQueueRequest {}
impl Request for proto::HeartbeatRequest {}
impl Request for proto::NotifyClientTerminationRequest {}
impl Request for proto::QueryAssignmentRequest {}
impl Request for proto::QueryRouteRequest {}
impl Request for proto::RecallMessageRequest {}
impl Request for proto::ReceiveMessageRequest {}

impl Request for proto::AckMessageRequest {
    const LISTS: &'static [List] = &[(&[3], size_of::<proto::AckMessageEntry>())];
}

impl Request for proto::SendMessageRequest {
    const LISTS: &'static [List] =
        &[(&[1], size_of::<Message>()), (&[1, 2], size_of::<Property>()), (&[1, 3, 2], size_of::<String>())];
}

impl Request for proto::TelemetryCommand {
    const LISTS: &'static [List] = &[
        (&[2, 3, 3, 1], size_of::<Time>()),
        (&[2, 5, 1], size_of::<Resource>()),
        (&[5, 1, 2], size_of::<Property>()),
        (&[5, 1, 3, 2], size_of::<String>()),
    ];
}

/// Decodes a request, and returns it with the bytes that the entries of its lists take.
pub(super) fn decode<R: Request>(bytes: Bytes) -> Result<(R, usize), Failure> {
    let list_bytes = measure_lists(&bytes, R::LISTS)?;
    Ok((R::decode(bytes).map_err(|error| malformed(&error))?, list_bytes))
}

fn measure_lists(request: &[u8], lists: &[List]) -> Result<usize, Failure> {
    let mut bytes = 0_usize;
    for (path, entry_bytes) in lists {
        let entries = count_entries(request, path).map_err(|error| malformed(&error))?;
        bytes = bytes.saturating_add(entries.saturating_mul(*entry_bytes));
    }

    match bytes <= LIST_BYTES_MAX {
        true => Ok(bytes),
        false => Err(Failure::new(Code::PayloadTooLarge, "the request has too many messages or entries; split it")),
    }
}

/// Counts the length-delimited fields at the end of `path`.
fn count_entries(mut message: &[u8], path: &[u32]) -> Result<usize, prost::DecodeError> {
    let Some((wanted, rest)) = path.split_first() else { return Ok(1) };

    let mut entries = 0;
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        let start = message;
        skip_field(wire_type, number, &mut message, DecodeContext::default())?;

        if number == *wanted && wire_type == WireType::LengthDelimited {
            let mut field = &start[..start.len() - message.len()];
            decode_varint(&mut field)?;
            entries += count_entries(field, rest)?;
        }
    }
    Ok(entries)
}

fn malformed(error: &prost::DecodeError) -> Failure {
    Failure::new(Code::BadRequest, format!("the request is not a valid message of apache.rocketmq.v2: {error}"))
}

/// A message of any response.
pub(super) trait Part: Send {
    fn size(&self) -> usize;

    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

impl<M: prost::Message> Part for M {
    fn size(&self) -> usize {
        self.encoded_len()
    }

    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        buffer.reserve(self.encoded_len());
        self.encode(buffer)
    }
}

/// Passes requests on undecoded, and encodes any response, so that tonic's generic code is compiled once.
#[derive(Clone, Copy)]
pub(super) struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = Box<dyn Part>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for AnyCodec {
    type Item = Box<dyn Part>;
    type Error = tonic::Status;

    fn encode(&mut self, part: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), tonic::Status> {
        Part::write(&*part, buffer).map_err(|error| tonic::Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, CHUNK_BYTES)
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = tonic::Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, tonic::Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, CHUNK_BYTES)
    }
}

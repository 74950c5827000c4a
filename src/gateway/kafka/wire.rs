//! Kafka's message types, re-exported from the codec library, with helpers that encode them and decode them within
//! limits.

// The codec's types allow no struct literals.
pub use highwater_protocol::construct as message;
pub use kafka_wire::*;
pub use kafka_wire_core::{ApiVersion, DecodeError, DecodeLimits, Decoder, Encoder, StrBytes, Uuid};

use bytes::{BufMut, Bytes, BytesMut};
use highwater_protocol::types::TopicId;
pub use kafka_wire_core::{KafkaDecode, KafkaEncode};

/// Maximum entries in one list of a request. The smallest entry takes 2 bytes in a frame and 100 in memory.
const ARRAY_ELEMENTS_MAX: usize = 50_000;

/// Creates a decoder for a request's frame, with limits on list lengths and tagged fields.
pub(super) fn decoder(frame: Bytes) -> Result<Decoder, DecodeError> {
    let mut limits = DecodeLimits::default();
    limits.max_array_elements = ARRAY_ELEMENTS_MAX;
    limits.max_tagged_fields = 64;
    Decoder::new(frame, limits)
}

/// Decodes a request from its frame, skipping the header.
pub(super) fn decode<R: KafkaRequest>(frame: Bytes, version: i16) -> Result<R, DecodeError> {
    let version = ApiVersion::new(version);
    let mut decoder = decoder(frame)?;
    skip_header(&mut decoder, R::is_flexible(version))?;
    R::decode(&mut decoder, version)
}

/// Skips a request's header.
pub(super) fn skip_header(decoder: &mut Decoder, flexible: bool) -> Result<(), DecodeError> {
    let version = ApiVersion::new(request_header_version(flexible));
    RequestHeader::decode(decoder, version).map(drop)
}

/// Reads the client id from a request's header: the name that the client gives itself.
pub(super) fn client_id(frame: Bytes) -> Result<Option<StrBytes>, DecodeError> {
    let mut decoder = decoder(frame)?;
    Ok(RequestHeader::decode(&mut decoder, ApiVersion::new(request_header_version(false)))?.client_id)
}

/// Encodes a response with its length prefix and header.
pub(super) fn encode<R: RequestResponsePair>(
    correlation_id: i32,
    version: i16,
    response: &R::Response,
) -> Result<Bytes, String> {
    let version = ApiVersion::new(version);
    let header_version = response_header_version(R::API_KEY, version, R::is_flexible(version));
    let mut out = BytesMut::with_capacity(256);
    out.put_i32(0);
    out.put_i32(correlation_id);
    if header_version > 0 {
        // No tagged fields.
        out.put_u8(0);
    }

    response
        .encode(&mut Encoder::new(&mut out), version)
        .map_err(|error| format!("failed to encode response: {error}"))?;
    let len = i32::try_from(out.len() - 4).map_err(|_| "response is too large".to_owned())?;
    out[..4].copy_from_slice(&len.to_be_bytes());
    Ok(out.freeze())
}

/// Converts a topic's id to the UUID that Kafka clients see.
pub(super) fn topic_uuid(topic: TopicId) -> Uuid {
    Uuid::from_bytes(topic.0)
}

//! Body of the fuzz target `kafka_request`: the decoder of every request in every version.

pub use super::apis::DECODERS;
use super::{
    apis::PRODUCE,
    produce, records,
    wire::{self, ApiVersion, KafkaRequest, ProduceRequest},
};
use bytes::{BufMut, Bytes, BytesMut};
use std::ops::RangeInclusive;

/// Decoder of one kind of request.
pub struct RequestDecoder {
    pub key: i16,
    pub(crate) versions: RangeInclusive<i16>,
    /// Encodes the frame of a default (empty) request, given API key and version; `None` if the codec lacks that
    /// version.
    pub(crate) encode_default: fn(i16, i16) -> Option<Bytes>,
    /// Decodes a frame and encodes it again; `None` if it does not decode.
    pub reencode: fn(i16, i16, Bytes) -> Option<Bytes>,
}

impl RequestDecoder {
    pub(super) const fn of<R: KafkaRequest + Default>(key: i16, versions: RangeInclusive<i16>) -> Self {
        Self {
            key,
            versions,
            encode_default: |key, version| {
                R::supports(ApiVersion::new(version)).then(|| encode_frame(key, version, &R::default()))
            },
            reencode: |key, version, bytes| Some(encode_frame(key, version, &wire::decode::<R>(bytes, version).ok()?)),
        }
    }
}

/// Encodes a request with its header, without the length in front.
pub fn encode_frame<R: KafkaRequest>(key: i16, version: i16, request: &R) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_i16(key);
    frame.put_i16(version);
    // Correlation id 0, and no client id.
    frame.put_slice(&[0, 0, 0, 0, 0xff, 0xff]);
    let version = ApiVersion::new(version);
    if R::is_flexible(version) {
        frame.put_u8(0);
    }
    request.encode_into(&mut frame, version).expect("request should use only fields of its version");
    frame.freeze()
}

/// Fuzzes one frame, given without its length prefix. Asserts that a decoded request survives encoding and decoding
/// unchanged, that the gateway's Produce decoder agrees with the codec's, and that native clients can read every batch
/// that Produce accepts.
pub fn fuzz_request(data: &[u8]) {
    let [_, key, _, version, ..] = *data else { return };
    let key = i16::from(key);
    let version = i16::from(version);
    let bytes = Bytes::copy_from_slice(data);
    // A connection reads the client id of its first request, whatever the API.
    let _ = wire::client_id(bytes.clone());
    let Some(decoder) = DECODERS.iter().find(|one| one.key == key && one.versions.contains(&version)) else { return };

    if let Some(reencoded) = (decoder.reencode)(key, version, bytes.clone()) {
        assert_eq!((decoder.reencode)(key, version, reencoded.clone()), Some(reencoded));
    }

    if key == PRODUCE && (decoder.encode_default)(key, version).is_some() {
        let partition_records = |request: ProduceRequest| -> Vec<_> {
            let partition_records = request.topic_data.into_iter().flat_map(|topic| topic.partition_data);
            partition_records.map(|part| (part.index, part.records)).collect()
        };
        let decoded = produce::decode::decode_request(bytes.clone(), version).ok().map(partition_records);
        assert_eq!(decoded, wire::decode(bytes, version).ok().map(partition_records));
        for (batch, _) in
            decoded.into_iter().flatten().filter_map(|(_, bytes)| records::validate_batch(bytes, version).ok())
        {
            assert!(batch.records().all(|record| record.is_ok()));
        }
    }
}

/// Returns the fuzzer's seed inputs: an empty request of each kind and version.
pub fn seeds() -> Vec<Vec<u8>> {
    let default_frames = |decoder: &'static RequestDecoder| {
        decoder.versions.clone().filter_map(|version| (decoder.encode_default)(decoder.key, version))
    };
    DECODERS.iter().flat_map(default_frames).map(Vec::from).collect()
}

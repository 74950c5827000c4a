//! Fuzz target of the Remoting decoders: frames, both headers, and a send's properties, compression and batch.

use super::{
    Command,
    frame::{self, Encoding},
    in_process::encode_batch,
    send::{self, SendHeader},
};
use crate::rocketmq::message::Properties;
use bytes::Bytes;

/// Limit of a decompressed body, in bytes. It is low, so that the fuzzer reaches it.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Fuzzes a frame without its length. Checks that a decoded command round-trips in both encodings, and that the
/// decoders of a send accept or reject it within their limits.
pub fn run(data: &[u8]) {
    let Ok((command, encoding)) = frame::decode(&Bytes::copy_from_slice(data)) else { return };
    let _ = frame::peek_code(&data[..data.len().min(frame::PEEK_BYTES)], encoding);

    // A longer header may outgrow the limits when it is encoded again.
    if data.len() - command.body.len() <= 16 << 10 {
        for encoding in [Encoding::Json, Encoding::Binary] {
            let encoded = Bytes::from(frame::encode(&command, encoding)).slice(4..);
            assert_eq!(frame::decode(&encoded).expect("an encoded frame should decode").0, command);
        }
    }

    let Ok(header) = SendHeader::parse(&command) else { return };
    check_properties(&header.message.properties);

    let Ok(plain) = send::decompress(header.system_flags, &command.body, BODY_BYTES_MAX) else { return };
    assert!(plain.as_ref().is_none_or(|plain| plain.len() <= BODY_BYTES_MAX));
    let body = plain.unwrap_or_else(|| command.body.clone());
    if let Ok(messages) = send::batch(body.clone(), &header.message) {
        assert!(messages.iter().map(|message| message.body.len()).sum::<usize>() < body.len());
        messages.iter().for_each(|message| check_properties(&message.properties));
    }
}

/// Checks that encoding properties yields no property that they lack.
fn check_properties(properties: &Properties) {
    let mut encoded = Vec::new();
    properties.encode(Properties::BYTES_MAX, &mut encoded);
    assert!(encoded.len() <= Properties::BYTES_MAX);

    let decoded = Properties::parse(str::from_utf8(&encoded).expect("properties should be UTF-8"));
    assert!(decoded.iter().all(|property| properties.iter().any(|original| original == property)));
}

/// Returns a route request, a send, a compressed send and a batch, in both encodings.
pub fn seeds() -> Vec<Vec<u8>> {
    // "body" as zlib.
    const COMPRESSED: &[u8] = b"\x78\x9c\x4b\xca\x4f\xa9\x04\x00\x04\x1a\x01\xaf";

    let send =
        |code| Command::new(code).field("b", "orders").field("g", 1).field("i", "TAGS\u{1}a\u{2}KEYS\u{1}k\u{2}");
    let commands = [
        Command::new(105).field("topic", "%RETRY%shop%billing"),
        send(310).body("body"),
        send(310).field("f", 0x301).body(COMPRESSED),
        send(320).body(encode_batch(&["one".into(), "two".into()])),
    ];
    let frames =
        commands.iter().flat_map(|it| [Encoding::Json, Encoding::Binary].map(|encoding| frame::encode(it, encoding)));
    frames.map(|frame| frame[4..].to_vec()).collect()
}

//! Fuzz target of the mapping between messages and records.

use super::{Message, TestMessage, encode, header};
use crate::amqp::protocol::Value;
use bytes::Bytes;
use highwater_client::Delivery;
use highwater_protocol::{
    batch::RecordHeader,
    types::{EXPIRY_HEADER, TopicName},
};

const NOW_MS: u64 = 1_000_000;

/// Checks that a decoded message returns as the same record, and that a record with the input as its value, envelope
/// and types has well-formed sections.
pub fn run(data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let forged = [header::ENVELOPE, header::TYPES, "a"].map(|name| RecordHeader::new(name, data.clone()));
    let forged = encode_whole(&delivery(Some(data.clone()), Some(data.clone()), forged.into()), 0, NOW_MS);
    super::sections::Sections::parse(&forged).expect("every record should be a message");

    let Ok(first) = Message::decode(&data, NOW_MS) else { return };
    let returned = encode_whole(&delivery(first.key.clone(), first.value.clone(), first.headers.clone()), 1, NOW_MS);
    let second = Message::decode(&returned, NOW_MS).expect("a returned message should decode");
    assert_eq!(
        (&first.to, first.kind, &first.key, &first.value),
        (&second.to, second.kind, &second.key, &second.value)
    );

    // Repeated properties are merged, and the time to live is recomputed.
    let is_comparable = |name: &str| ![header::ENVELOPE, header::TYPES, EXPIRY_HEADER].contains(&name);
    let is_unique = |name: &str| first.headers.iter().filter(|header| header.name == name).count() == 1;
    let mut kept = first.headers.iter().filter(|header| is_comparable(&header.name) && is_unique(&header.name));
    assert!(kept.all(|header| second.headers.contains(header)));
}

/// Returns a record as a consumer receives it.
pub(super) fn delivery(key: Option<Bytes>, value: Option<Bytes>, headers: Vec<RecordHeader>) -> Delivery {
    let topic: TopicName = "orders".parse().expect("the name should be valid");
    let (partition, offset, timestamp) = (2, 7, 1_000);
    Delivery {
        topic,
        partition,
        offset,
        timestamp,
        key,
        value,
        headers,
        leader_epoch: 1,
        attempt: 1,
        redelivered: false,
    }
}

/// Encodes a record into one buffer.
pub(super) fn encode_whole(record: &Delivery, delivery_count: u32, now_ms: u64) -> Bytes {
    encode(record, delivery_count, now_ms).0.concat().into()
}

/// Returns a plain message, a message with every field, and the envelope of that.
pub fn seeds() -> Vec<Vec<u8>> {
    let full = TestMessage {
        to: Some("orders".into()),
        group: Some("group".into()),
        reply_to: Some(format!("reply-1-{:032x}", 5)),
        correlation_id: Some("ID:AMQP_ULONG:1".into()),
        priority: Some(7),
        ttl_ms: Some(500),
        delivery_time_ms: Some(2 * NOW_MS),
        body: Bytes::from_static(b"\xff\x00"),
        ..TestMessage::default()
    };
    let full = full.property("a", Value::Double(0.5)).property("priority", Value::Int(1));
    let full = full.property("id", Value::Uuid([1; 16])).to_bytes();

    let headers = Message::decode(&full, NOW_MS).expect("the seed should decode").headers;
    let envelope = super::find(&headers, header::ENVELOPE).unwrap_or_default();
    vec![TestMessage::text("hello").to_bytes().into(), full.into(), envelope.into()]
}

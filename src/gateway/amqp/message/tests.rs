use super::{
    fuzz::{delivery, encode_whole},
    sections::{Sections, Standard},
    *,
};
use crate::amqp::protocol::{Value, codec::Writer};
use bytes::Bytes;
use highwater_client::Delivery;
use proptest::{collection::vec, prelude::*, sample::Index};

const NOW_MS: u64 = 5_000;
const DURABLE: &[u8] = b"\x00\x53\x70\xc0\x02\x01\x41";
const REPLY_ADDRESS: &str = "reply-1-00000000000000000000000000000005";

fn stored(payload: &Bytes) -> Delivery {
    let message = Message::decode(payload, NOW_MS).unwrap();
    delivery(message.key, message.value, message.headers)
}

fn foreign(headers: &[(&'static str, &'static str)]) -> Delivery {
    let headers = headers.iter().map(|(name, value)| RecordHeader::new(*name, *value)).collect();
    delivery(Some("key".into()), Some("value".into()), headers)
}

fn returned(record: &Delivery) -> TestMessage {
    TestMessage::decode(&encode_whole(record, 0, NOW_MS)).unwrap()
}

fn text_headers(record: &Delivery) -> Vec<String> {
    let text = |it: &RecordHeader| Some(format!("{}={}", it.name, str::from_utf8(it.value.as_ref()?).ok()?));
    record.headers.iter().filter_map(text).collect()
}

#[test]
fn every_body_returns_unchanged_and_plain_bodies_are_plain_values() {
    const MAP: &[u8] = b"\x00\x53\x77\xc1\x06\x02\xa1\x01k\x54\x01";
    const STREAM: &[u8] = b"\x00\x53\x76\xc0\x03\x01\x54\x01";
    const TWO_DATA: &[u8] = b"\x00\x53\x75\xa0\x01a\x00\x53\x75\xa0\x01b";
    let cases: [(&[u8], Option<&[u8]>); 9] = [
        (b"", None),
        (b"\x00\x53\x77\x40", None),
        (b"\x00\x53\x77\xa1\x02hi", Some(b"hi")),
        (b"\x00\x53\x77\xa1\x00", Some(b"")),
        (b"\x00\x53\x75\xa0\x01\xff", Some(b"\xff")),
        (b"\x00\x53\x77\xa0\x01\xff", Some(b"\xff")),
        (MAP, Some(MAP)),
        (STREAM, Some(STREAM)),
        (TWO_DATA, Some(TWO_DATA)),
    ];
    for (body, value) in cases {
        let annotations = b"\x00\x53\x72\xc1\x06\x02\xa3\x01x\x51\x05";
        let footer = b"\x00\x53\x78\xc1\x05\x02\xa3\x01f\x41";
        let payload = Bytes::from([DURABLE, annotations, body, footer].concat());
        let record = stored(&payload);
        assert_eq!(record.value.as_deref(), value);
        assert_eq!(encode_whole(&record, 0, NOW_MS), payload);
    }
}

#[test]
fn properties_return_with_their_types() {
    let properties = [
        ("string", Value::String("1")),
        ("null", Value::Null),
        ("boolean", Value::Boolean(true)),
        ("byte", Value::Byte(i8::MIN)),
        ("short", Value::Short(1)),
        ("a:b", Value::Int(1)),
        ("long", Value::Long(i64::MIN)),
        ("ulong", Value::Ulong(u64::MAX)),
        ("float", Value::Float(0.1)),
        ("tiny", Value::Double(5e-324)),
        ("infinite", Value::Double(f64::NEG_INFINITY)),
        ("binary", Value::Binary(b"text")),
        ("priority", Value::Int(99)),
        (ORIGIN_HEADER, Value::String("forged")),
        (EXPIRY_HEADER, Value::String("1")),
        // No header can hold these.
        ("uuid", Value::Uuid([1; 16])),
        ("a,b", Value::Int(1)),
    ];
    let message = properties.iter().fold(TestMessage::text(""), |it, (name, value)| it.property(name, *value));
    let record = stored(&message.to_bytes());

    assert_eq!(returned(&record).properties.iter().collect::<Vec<_>>(), properties);
    assert_eq!((find(&record.headers, ORIGIN_HEADER), is_expired(&record.headers, NOW_MS)), (None, false));
}

#[test]
fn stored_form_of_a_message_is_stable() {
    let message = TestMessage {
        to: Some("q".into()),
        group: Some("g".into()),
        priority: Some(200),
        ttl_ms: Some(100),
        ..TestMessage::text("hi").property("n", Value::Int(3)).property("s", Value::String("x"))
    };
    let record = stored(&message.to_bytes());

    let expected = ["n=3", "s=x", "amqp-types=n:int", "JMSXGroupID=g", "priority=9", "expires-at-ms=5100"];
    assert_eq!(text_headers(&record), expected);
    let envelope =
        b"\xff\x01\x01\0\x53\x70\xc0\x06\x03\x41\x50\xc8\x52\x64\0\x53\x73\xc0\x10\x0b@@\xa1\x01q@@@@@@@\xa1\x01g";
    assert_eq!(find(&record.headers, header::ENVELOPE), Some(&envelope[..]));
    assert_eq!((record.key, record.value), (Some("g".into()), Some("hi".into())));
}

#[test]
fn only_delivery_count_and_time_to_live_change() {
    let sent = TestMessage { ttl_ms: Some(100), delivery_time_ms: Some(NOW_MS + 1), ..TestMessage::text("a") };
    assert_eq!(Message::decode(&sent.to_bytes(), NOW_MS).unwrap().delivery_time_ms, Some(NOW_MS + 1));
    assert_eq!(Message::decode(&sent.to_bytes(), NOW_MS + 1).unwrap().delivery_time_ms, None);

    let record = stored(&sent.to_bytes());
    let received = TestMessage::decode(&encode_whole(&record, 2, NOW_MS + 30)).unwrap();
    assert_eq!(received, TestMessage { ttl_ms: Some(70), delivery_count: 2, ..sent });
    assert_eq!([99, 100].map(|ms| is_expired(&record.headers, NOW_MS + ms)), [false, true]);
}

#[test]
fn record_that_has_lost_its_expiry_header_does_not_expire_in_the_client() {
    let standard = Standard { expiry_ms: Some(1), group_id: Some("g"), ..Standard::default() };
    let mut writer = Writer::default();
    standard.write(&mut writer);
    let mut record = stored(&writer.0.into());

    for expiry_ms in [Some(1), None] {
        let payload = encode_whole(&record, 0, NOW_MS);
        let received = Standard::decode(Sections::parse(&payload).unwrap().properties.items).unwrap();
        assert_eq!((received.expiry_ms, received.group_id), (expiry_ms, Some("g")));
        record.headers.retain(|header| header.name != EXPIRY_HEADER);
    }
}

#[test]
fn record_of_another_protocol_has_string_properties_and_an_id() {
    let record = foreign(&[("a", "1"), ("a", "2"), ("priority", "7"), ("content-type", "text/plain")]);
    let payload = encode_whole(&record, 0, NOW_MS);
    let message = TestMessage::decode(&payload).unwrap();
    assert_eq!(
        message.properties.iter().collect::<Vec<_>>(),
        [("a", "2"), ("priority", "7"), ("content-type", "text/plain")].map(|(name, text)| (name, Value::String(text)))
    );
    assert_eq!((message.priority, message.group.as_deref()), (Some(7), Some("key")));

    let sections = Sections::parse(&payload).unwrap();
    let standard = Standard::decode(sections.properties.items).unwrap();
    assert_eq!(sections.body, b"\x00\x53\x75\xa0\x05value");
    assert_eq!(standard.message_id, Some(Value::String("ID:orders:2:7")));
    assert_eq!((standard.content_type, standard.created_ms), (Some("text/plain"), Some(record.timestamp)));
}

#[test]
fn value_that_no_longer_fits_its_envelope_is_delivered_as_bytes() {
    let record = Delivery { value: Some(Bytes::from_static(b"\xff")), ..stored(&TestMessage::text("a").to_bytes()) };
    assert!(encode_whole(&record, 0, NOW_MS).ends_with(b"\x00\x53\x75\xa0\x01\xff"));
}

#[test]
fn native_request_can_be_answered_by_its_correlation_id() {
    let request = returned(&foreign(&[("reply-to", REPLY_ADDRESS), ("reply-id", "17")]));
    let reply = TestMessage { to: request.reply_to, correlation_id: request.correlation_id, ..TestMessage::text("") };
    assert_eq!(text_headers(&stored(&reply.to_bytes())), ["JMSCorrelationID=17", "reply-id=17"]);
}

#[test]
fn malformed_or_excessive_messages_are_rejected() {
    let twice = [DURABLE, DURABLE].concat();
    for payload in [&b"\x40"[..], b"\x00\x53\x99\x40", b"\x00\x53\x74\x45", b"\x00\x53\x75\xb0\xff\xff\xff\xff", &twice]
    {
        let error = Message::decode(&Bytes::copy_from_slice(payload), NOW_MS).unwrap_err();
        assert_eq!(error.condition, condition::DECODE_ERROR, "{payload:?}");
    }

    let crowded = (0..1_001).fold(TestMessage::text(""), |it, number| it.property(&number.to_string(), Value::Null));
    assert_eq!(Message::decode(&crowded.to_bytes(), NOW_MS).unwrap_err().condition, condition::RESOURCE_LIMIT_EXCEEDED);
}

#[test]
fn record_does_not_keep_large_delivery_annotations_alive() {
    let annotations = [&b"\x00\x53\x71\xd1\0\0\x10\x04\0\0\0\0"[..], &[0; 0x1000]].concat();
    let payload = Bytes::from([&annotations[..], b"\x00\x53\x77\xa1\x02hi"].concat());
    let record = stored(&payload);
    assert!(payload.is_unique());
    assert_eq!(record.value.unwrap(), "hi");
}

#[test]
fn selectors_see_typed_properties_and_the_fields_of_jms() {
    let message = TestMessage { group: Some("g".into()), correlation_id: Some("5".into()), ..TestMessage::text("") }
        .property("text", Value::String("2"))
        .property("count", Value::Short(2))
        .property("price", Value::Float(2.5))
        .property("flag", Value::Boolean(true))
        .property("priority", Value::String("high"));
    let record = stored(&message.to_bytes());
    let matches = |text: &str, record: &Delivery| selector(text).unwrap().matches(&record.headers);

    let matching = [
        "text = '2' AND count = 2 AND price > count AND flag",
        "JMSPriority = 4 AND priority = 'high' AND JMSExpiration = 0 AND JMSDeliveryMode = 'PERSISTENT'",
        "JMSXGroupID = 'g' AND JMSCorrelationID LIKE '5' AND JMSType IS NULL",
    ];
    matching.into_iter().for_each(|text| assert!(matches(text, &record), "{text}"));
    for text in ["text > 1", "count = '2'", "count LIKE '2'", "flag = 'true'", "text = count", "JMSCorrelationID = 5"] {
        assert!(!matches(text, &record), "{text}");
    }

    let record = foreign(&[("count", "2"), ("priority", "9")]);
    assert!(matches("count > 1 AND count = '2' AND JMSPriority = 9", &record));
}

#[test]
fn selectors_follow_jms_where_filters_are_stricter() {
    let message = TestMessage::text("").property("price", Value::Int(50)).property("discount", Value::Int(3));
    let record = stored(&message.to_bytes());
    for text in ["price-discount = 057", "price > 0 AND 010L = 8 AND 010.0 = 10", "NOT (price + 1 = '51')"] {
        assert!(selector(text).unwrap().matches(&record.headers), "{text}");
    }
}

#[test]
fn selectors_see_the_user_id() {
    let mut writer = Writer::default();
    Standard { user_id: Some("ann"), ..Standard::default() }.write(&mut writer);
    assert!(selector("JMSXUserID = 'ann'").unwrap().matches(&stored(&writer.0.into()).headers));
}

#[test]
fn selector_cannot_leave_its_parentheses() {
    for text in ["a = 1) OR (b = 2", "", "a ==", "JMS(a = 1)", "1 + 1"] {
        assert_eq!(selector(text).unwrap_err().condition, condition::INVALID_FIELD, "{text}");
    }
}

proptest! {
    #[test]
    fn damaged_messages_are_rejected_or_round_trip(seed: Index, damage in vec(any::<(Index, u8)>(), 0..4)) {
        let mut message = seed.get(&fuzz::seeds()).clone();
        for (position, byte) in damage {
            *position.get_mut(&mut message) = byte;
        }
        fuzz::run(&message);
    }
}

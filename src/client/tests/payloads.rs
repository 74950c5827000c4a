//! Tests of typed values, times and trace context in records.

use crate::{CONTENT_TYPE_HEADER, Delivery, Record, TraceContext, testing::FakeCluster};
use highwater_protocol::{
    ErrorKind,
    types::{Position, TopicName},
};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use std::{
    error::Error as _,
    time::{Duration, UNIX_EPOCH},
};

const ORDERS: TopicName = TopicName::from_static("orders");
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    item: String,
    count: u32,
}

#[test]
fn typed_value_is_decoded_in_its_own_format_and_by_its_content_type() {
    let order = Order { item: "apples".into(), count: 2 };
    let json = Delivery::from(Record::json(ORDERS, &order).unwrap());
    let msgpack = Delivery::from(Record::msgpack(ORDERS, &order).unwrap());
    assert_eq!(json.text().unwrap(), r#"{"item":"apples","count":2}"#);
    assert_eq!(msgpack.value.as_deref().unwrap(), b"\x82\xa4item\xa6apples\xa5count\x02");

    let untyped = Delivery { headers: Vec::new(), ..json.clone() };
    let foreign =
        Record::new(ORDERS, msgpack.value.clone().unwrap()).header(CONTENT_TYPE_HEADER, "Application/X-MsgPack; v=1");
    for decoded in [
        json.json(),
        json.decode(),
        msgpack.msgpack(),
        msgpack.decode(),
        untyped.decode(),
        Delivery::from(foreign).decode(),
    ] {
        assert_eq!(decoded.ok().as_ref(), Some(&order));
    }
}

#[test]
fn value_that_does_not_decode_is_an_error_that_names_the_record() {
    let text = Delivery { offset: 7, ..Delivery::new(ORDERS, "123") };
    let error = text.json::<Order>().unwrap_err();
    assert_eq!(error.to_string(), "failed to decode the value of record orders/0:7 as JSON");
    assert!(error.source().unwrap().is::<serde_json::Error>());

    let tombstone = Delivery::from(Record::tombstone(ORDERS, "ada"));
    assert_eq!(tombstone.key_text().unwrap(), "ada");
    let errors = [
        text.msgpack::<u32>().unwrap_err(),
        text.key_text().unwrap_err(),
        tombstone.json::<Option<u32>>().unwrap_err(),
        Delivery::new(ORDERS, vec![0xff]).text().unwrap_err(),
        // Arrays nested a million deep, and a string that claims 4 GiB.
        Delivery::new(ORDERS, vec![0x91; 1 << 20]).msgpack::<IgnoredAny>().unwrap_err(),
        Delivery::new(ORDERS, vec![0xdb, 0xff, 0xff, 0xff, 0xff]).msgpack::<String>().unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [ErrorKind::Decode; 6]);

    let unencodable = std::collections::BTreeMap::from([((1, 2), 3)]);
    assert_eq!(Record::json(ORDERS, &unencodable).unwrap_err().kind(), ErrorKind::Invalid);
}

#[test]
fn header_accessor_returns_the_last_value() {
    let record = Delivery::from(Record::new(ORDERS, "").header("a", "1").header("a", "2").header("b", vec![0xff]));
    assert_eq!([record.header_text("a"), record.header_text("b"), record.header_text("c")], [Some("2"), None, None]);
    assert_eq!(record.header("b").unwrap(), &[0xff][..]);
}

#[test]
fn system_times_become_milliseconds_and_a_scheduled_record_is_never_early() {
    let second = UNIX_EPOCH + Duration::from_secs(1_769_860_800);
    let time = second + Duration::from_micros(1_500);
    assert_eq!(Position::at(time), Position::Time(1_769_860_800_001));
    assert_eq!(Position::at(UNIX_EPOCH - Duration::from_micros(1)), Position::Time(-1));

    let record = Delivery::from(Record::new(ORDERS, "").at(time).expires(time).scheduled(&ORDERS, time));
    let after_ms = |ms| second + Duration::from_millis(ms);
    assert_eq!((record.timestamp, record.time()), (1_769_860_800_001, after_ms(1)));
    assert_eq!((record.expiry_time(), record.due_time()), (Some(after_ms(1)), Some(after_ms(2))));

    for timestamp in [i64::MIN, -1, i64::MAX] {
        assert_eq!(Position::at(Delivery { timestamp, ..record.clone() }.time()), Position::Time(timestamp));
    }
}

#[test]
fn trace_context_is_parsed_as_the_w3c_specifies() {
    let context = TraceContext::parse(TRACEPARENT, Some("vendor=1")).unwrap();
    assert_eq!(
        (context.span_id(), context.is_sampled(), context.state()),
        (0xb7ad_6b71_6920_3331, true, Some("vendor=1"))
    );
    assert_eq!(context.to_string(), TRACEPARENT);

    let later_version = format!("01{}ff-more", &TRACEPARENT[2..53]);
    assert_eq!(TraceContext::parse(&later_version, None).unwrap().to_string(), TRACEPARENT);

    for invalid in [
        String::new(),
        TRACEPARENT.to_uppercase(),
        format!("{TRACEPARENT}-more"),
        format!("ff{}", &TRACEPARENT[2..]),
        TRACEPARENT.replace("-0a", "-+a"),
        TRACEPARENT.replace("b7ad6b7169203331", "0000000000000000"),
        TRACEPARENT[..54].to_owned(),
    ] {
        assert_eq!(TraceContext::parse(&invalid, None), None, "{invalid}");
    }
}

#[tokio::test(start_paused = true)]
async fn record_carries_its_own_trace_context_else_that_of_the_hook_else_that_of_its_scope() {
    let cluster = FakeCluster::new(1);
    let topic = cluster.create_topic("orders", 1);
    let client = cluster.client().await;
    let context = |span| TraceContext::new(1, span, true).unwrap();
    let hooked = client.producer().trace_source(move || Some(context(2))).build();
    let record = || Record::new(ORDERS, "x");

    let in_scope = async {
        hooked.publish(record().trace(&context(9).with_state("old")).trace(&context(1))).await.unwrap();
        hooked.publish(record()).await.unwrap();
        client.publish(record()).await.unwrap();
        let traced = Delivery::from(record().trace(&context(4).with_state("vendor=1")));
        traced.traced(client.publish(record())).await.unwrap();
        Delivery::from(record()).traced(client.publish(record())).await.unwrap();
    };
    context(3).scope(in_scope).await;
    client.publish(record()).await.unwrap();

    let mut consumer = client.consumer().assign([(topic, 0, Position::Earliest)]).await.unwrap();
    let mut traces = Vec::new();
    while traces.len() < 6 {
        traces.extend(consumer.poll(Duration::from_secs(1)).await.unwrap().iter().map(Delivery::trace));
    }
    let expected = [context(1), context(2), context(3), context(4).with_state("vendor=1")].map(Some);
    assert_eq!(traces, [&expected[..], &[None, None]].concat());
}

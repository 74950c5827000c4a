//! Body of the fuzz target for gRPC requests: the decoder of every call, and the checks of a producer's messages.

use super::{
    call::{Call, METHODS},
    codec::{self, Request},
    convert,
    proto::{self, SendMessageRequest, TelemetryCommand},
};
use bytes::Bytes;
use prost::Message as _;

/// Decodes a request, whose first byte selects the call. Panics if its encoding does not decode to the same request.
pub fn decode(data: &[u8]) {
    let Some((selector, request)) = data.split_first() else { return };
    let request = Bytes::copy_from_slice(request);
    let method = METHODS.get(usize::from(*selector) % (METHODS.len() + 1));
    let reencode = method.map_or(reencode_as::<TelemetryCommand> as fn(_) -> _, |method| method.reencode);

    let Some(encoded) = reencode(request.clone()) else { return };
    assert_eq!(reencode(encoded.clone().into()), Some(encoded));

    if method.is_some_and(|method| method.name == "SendMessage")
        && let Ok((SendMessageRequest { messages }, _)) = codec::decode(request)
    {
        for message in messages {
            let _ = convert::decompress(&message.body, 64 << 10);
            let _ = convert::from_producer(message, 0);
        }
    }
}

/// Returns one valid input for each call.
pub fn seeds() -> Vec<Vec<u8>> {
    let topic = Some(proto::Resource { name: "orders".into(), ..Default::default() });
    let system = proto::SystemProperties {
        tag: Some("paid".into()),
        keys: vec!["order-1".into()],
        message_id: "1".into(),
        delivery_timestamp: Some(proto::Time::from_millis(1_500)),
        ..Default::default()
    };
    let message = proto::Message {
        topic: topic.clone(),
        user_properties: vec![proto::Property { name: "region".into(), value: "eu".into() }],
        system_properties: Some(system),
        body: "body".into(),
    };
    let publishing = Some(proto::Publishing { topics: topic.iter().cloned().collect(), ..Default::default() });
    let settings = Some(proto::Settings { publishing, ..Default::default() });

    let send = SendMessageRequest { messages: vec![message] }.encode_to_vec();
    let telemetry = TelemetryCommand { settings, ..Default::default() }.encode_to_vec();
    // Nearly all other requests start with a resource.
    let other = proto::QueueTopic { topic, id: 0 }.encode_to_vec();

    let requests = METHODS.iter().map(|method| if method.name == "SendMessage" { &send } else { &other });
    requests.chain([&telemetry]).zip(0_u8..).map(|(request, selector)| [&[selector], &request[..]].concat()).collect()
}

/// Decodes the request that `_handler` takes, and encodes it again.
pub(super) fn reencode<R: Request, F>(_handler: fn(Call, R) -> F, bytes: Bytes) -> Option<Vec<u8>> {
    reencode_as::<R>(bytes)
}

fn reencode_as<R: Request>(bytes: Bytes) -> Option<Vec<u8>> {
    Some(codec::decode::<R>(bytes).ok()?.0.encode_to_vec())
}

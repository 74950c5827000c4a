//! The rights of every gRPC call.

use super::*;
use crate::rocketmq::grpc::client::{Client, GROUP, OK, TOPIC, code, frame, handle, message, poll, resource, seconds};
use bytes::Bytes;
use highwater_gateway::{
    rocketmq::grpc::{method_names, proto::*, status::Code},
    tcp::Sasl,
};
use prost::Message as _;

const DATE_TIME: &str = "20260101T000000Z";
const COMMIT: i32 = 1;

async fn connect(cluster: &Cluster) -> Client {
    let gateway = cluster.gateway(1);
    let (client, server) = tokio::io::duplex(16 << 10);
    let sasl = Sasl::new(gateway.broker().clone(), anonymous(), Channel::Encrypted, false);
    let slot = gateway.clients().admit(None).unwrap();
    tokio::task::spawn_local(gateway.serve_rocketmq_grpc(Box::new(server), sasl, slot));
    Client::over(client).await
}

/// Makes the next calls those of a key with a secret, or unsigned ones.
fn use_key(client: &mut Client, key: Option<(&str, &str)>) {
    client.metadata = vec![("x-mq-client-id", "test@1"), ("x-mq-date-time", DATE_TIME)];
    if let Some((id, secret)) = key {
        let signature = SigningKey::new(secret.as_bytes()).sign(&[DATE_TIME.as_bytes()]);
        let hex = signature.as_ref().iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().concat();
        let header = format!("MQv2-HMAC-SHA1 Credential={id}, SignedHeaders=x-mq-date-time, Signature={hex}");
        client.metadata.push(("authorization", &*header.leak()));
    }
}

/// Returns the status in the first response; `None` if the call has failed without one.
async fn outcome(client: &Client, method: &str, request: &[u8]) -> Option<i32> {
    let mut call = client.start(method, vec![frame(request)], false).await;
    call.next::<StatusResponse>().await.map(|response| code(&response.status))
}

/// Returns each call with the user that may make it, if it needs any right, and a request that succeeds.
async fn table(cluster: &Cluster, client: &mut Client) -> Vec<(&'static str, Option<&'static str>, Vec<u8>)> {
    use_key(client, Some((PRODUCER, SECRET)));
    let plain = |id| message(id, |_| {});
    client.send(["a", "b", "c"].map(plain).into()).await;
    let half = client.send(vec![message("half", |it| it.message_type = message_type::TRANSACTION)]).await.remove(0);
    let delayed = message("delayed", |it| {
        it.message_type = message_type::DELAY;
        it.delivery_timestamp = seconds(cluster.now_ms().cast_signed() / 1_000 + 3_600);
    });
    let recall_handle = client.send(vec![delayed]).await.remove(0).recall_handle;

    use_key(client, Some((CONSUMER, SECRET)));
    let received = client.receive(ReceiveMessageRequest { invisible_duration: seconds(3_600), ..poll(5) }).await;
    let (topic, group, endpoints) = (|| resource(TOPIC), || resource(GROUP), || Bytes::from_static(b"\x08\x01"));

    let entry = AckMessageEntry { receipt_handle: handle(&received[0]), ..Default::default() };
    let acknowledge = AckMessageRequest { group: group(), topic: topic(), entries: vec![entry] };
    let change = ChangeInvisibleDurationRequest {
        group: group(),
        topic: topic(),
        receipt_handle: handle(&received[1]),
        invisible_duration: seconds(3_600),
    };
    let receipt_handle = handle(&received[2]);
    let forward = ForwardMessageToDeadLetterQueueRequest { group: group(), topic: topic(), receipt_handle };
    let end = EndTransactionRequest { topic: topic(), transaction_id: half.transaction_id, resolution: COMMIT };
    let assignment = QueryAssignmentRequest { topic: topic(), group: group(), endpoints: endpoints() };
    let subscription = Some(Subscription { group: group(), ..Default::default() });
    let settings = Some(Settings { subscription, ..Default::default() });

    vec![
        ("QueryRoute", Some(PRODUCER), QueryRouteRequest { topic: topic(), endpoints: endpoints() }.encode_to_vec()),
        ("SendMessage", Some(PRODUCER), SendMessageRequest { messages: vec![plain("d")] }.encode_to_vec()),
        ("EndTransaction", Some(PRODUCER), end.encode_to_vec()),
        ("RecallMessage", Some(PRODUCER), RecallMessageRequest { topic: topic(), recall_handle }.encode_to_vec()),
        ("Telemetry", Some(CONSUMER), TelemetryCommand { settings, ..Default::default() }.encode_to_vec()),
        ("QueryAssignment", Some(CONSUMER), assignment.encode_to_vec()),
        ("ReceiveMessage", Some(CONSUMER), poll(5).encode_to_vec()),
        ("AckMessage", Some(CONSUMER), acknowledge.encode_to_vec()),
        ("ChangeInvisibleDuration", Some(CONSUMER), change.encode_to_vec()),
        ("ForwardMessageToDeadLetterQueue", Some(CONSUMER), forward.encode_to_vec()),
        ("Heartbeat", None, Vec::new()),
        ("NotifyClientTermination", None, Vec::new()),
    ]
}

#[test]
fn every_grpc_call_has_only_the_rights_of_its_own_signature() {
    run(1, async |cluster: &Cluster| {
        enforce(cluster).await;
        // All users share the connection, as behind a proxy.
        let mut client = connect(cluster).await;
        let rows = table(cluster, &mut client).await;
        for method in method_names() {
            assert!(rows.iter().any(|(name, ..)| *name == method), "{method} needs a row in the table");
        }

        let denials = [None, Some(Code::Forbidden as i32), Some(Code::TopicNotFound as i32)];
        for (method, user, request) in rows {
            use_key(&mut client, Some((user.unwrap_or(CONSUMER), "wrong secret")));
            let status = outcome(&client, method, &request).await;
            assert!(status.is_none_or(|code| code == Code::Unauthorized as i32), "{method}: {status:?}");

            for key in [None, Some((STRANGER, SECRET))] {
                use_key(&mut client, key);
                let status = outcome(&client, method, &request).await;
                let is_expected = if user.is_some() { denials.contains(&status) } else { status == Some(OK) };
                assert!(is_expected, "{method} with {key:?}: {status:?}");
            }

            use_key(&mut client, user.map(|user| (user, SECRET)));
            assert_eq!(outcome(&client, method, &request).await, Some(OK), "{method}");
        }
    });
}

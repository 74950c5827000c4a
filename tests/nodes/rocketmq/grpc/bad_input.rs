//! Truncated, oversized and random input, and clients that hold memory.

use super::client::*;
use crate::rocketmq::fixture::{Cluster, run};
use bytes::Bytes;
use highwater_broker::security::auth::LOGIN_BYTES_MAX;
use highwater_gateway::rocketmq::grpc::{fuzz, proto::*, status::Code};
use prost::Message as _;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{sleep, timeout},
};

/// A client's first bytes in HTTP/2: the preface, and an empty `SETTINGS` frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn code_for(client: &Client, method: &str, chunks: Vec<Bytes>, stays_open: bool) -> i32 {
    code(&client.start(method, chunks, stays_open).await.next::<StatusResponse>().await.unwrap().status)
}

#[test]
fn malformed_request_gets_a_status_and_its_connection_stays_usable() {
    run(1, async |cluster: &Cluster| {
        let mut client = Client::connect(cluster, 1).await;
        let empty_messages = [0x0a_u8, 0].repeat(100_000);
        let empty_keys = SystemProperties { keys: vec![String::new(); 100_000], ..Default::default() };
        let messages = vec![Message { system_properties: Some(empty_keys), ..Default::default() }];

        for (method, chunks, expected) in [
            ("SendMessage", vec![], Code::BadRequest),
            ("SendMessage", vec![prefix(9).slice(..3)], Code::BadRequest),
            ("SendMessage", vec![prefix(9), "short".into()], Code::BadRequest),
            ("SendMessage", vec![frame(&[0x0a, 0xff, 0xff])], Code::BadRequest),
            ("SendMessage", vec![frame(&[])], Code::MessageCorrupted),
            ("SendMessage", vec![prefix(u32::MAX as usize)], Code::PayloadTooLarge),
            ("SendMessage", vec![frame(&empty_messages)], Code::PayloadTooLarge),
            ("SendMessage", vec![frame(&SendMessageRequest { messages }.encode_to_vec())], Code::PayloadTooLarge),
            ("Heartbeat", vec![prefix(1 << 20)], Code::PayloadTooLarge),
            ("Heartbeat", vec![Bytes::from_static(&[1, 0, 0, 0, 0])], Code::BadRequest),
            ("Heartbeat", vec![frame(&[]), frame(&[])], Code::BadRequest),
            ("Heartbeat", vec![prefix(0).slice(..2), prefix(0).slice(2..)], Code::Ok),
            ("PullMessage", vec![frame(&[])], Code::Unsupported),
        ] {
            assert_eq!(code_for(&client, method, chunks, false).await, expected as i32, "{method} {expected:?}");
        }

        for (chunk, expected) in
            [(frame(&[0xff]), tonic::Code::InvalidArgument), (prefix(1 << 20), tonic::Code::OutOfRange)]
        {
            let mut telemetry = client.start("Telemetry", Vec::new(), true).await;
            telemetry.write(chunk);
            assert_eq!(telemetry.end().await, expected);
        }

        client.metadata.clear();
        assert_eq!(code_for(&client, "Heartbeat", vec![frame(&[])], false).await, Code::ClientIdRequired as i32);
        assert_eq!(cluster.gateway(1).rocketmq_pools().produce.used(), 0);
    });
}

#[test]
fn stalled_request_and_unread_response_hold_pool_memory_until_they_time_out() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic(TOPIC, 1).await;
        let pools = cluster.gateway(1).rocketmq_pools().clone();
        let (writer, reader) = (Client::connect(cluster, 1).await, Client::connect(cluster, 1).await);
        writer.send(vec![Message { body: vec![1; 900_000].into(), ..message("a", |_| {}) }]).await;

        let _unread = reader.start("ReceiveMessage", vec![frame(&poll(5).encode_to_vec())], false).await;
        let observe = async {
            sleep(Duration::from_secs(1)).await;
            (pools.produce.used() >= 1 << 20, pools.response.used() >= 900_000)
        };
        let stalled = code_for(&writer, "SendMessage", vec![prefix(1 << 20)], true);
        assert_eq!(tokio::join!(stalled, observe), (Code::RequestTimeout as i32, (true, true)));

        sleep(Duration::from_secs(1)).await;
        assert!(pools.produce.used() < 1 << 20 && pools.response.used() < 900_000);
        assert_eq!(cluster.gateway(1).clients().bad_input().logged().len(), 1);
    });
}

#[test]
fn bytes_that_are_not_http2_close_the_connection() {
    run(1, async |cluster: &Cluster| {
        let env = cluster.gateway(1).env().clone();
        let random = || (0..64).flat_map(|_| env.random_bytes()).collect::<Vec<u8>>();
        let mut inputs = vec![b"GET / HTTP/1.1\r\nHost: node\r\n\r\n".to_vec(), random()];
        inputs.extend((0..20).map(|_| [PREFACE, &random()[..]].concat()));

        for input in inputs {
            let mut stream = open_stream(cluster, 1, false);
            stream.write_all(&input).await.unwrap();
            let _ = stream.shutdown().await;
            timeout(Duration::from_secs(1), stream.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
        }
        assert_eq!(Client::connect(cluster, 1).await.code("Heartbeat", HeartbeatRequest::default()).await, OK);
    });
}

#[test]
fn connection_without_a_required_login_is_read_up_to_a_limit_and_then_closed() {
    run(1, async |cluster: &Cluster| {
        let client = Client::over(open_stream(cluster, 1, true)).await;
        assert_eq!(client.code("Heartbeat", HeartbeatRequest::default()).await, Code::Unauthorized as i32);
        assert_eq!(client.start("Telemetry", Vec::new(), true).await.end().await, tonic::Code::Unauthenticated);

        // Frames of an unknown type, which HTTP/2 ignores.
        let ignored = [&[0_u8, 4, 0, 0xf0, 0, 0, 0, 0, 0][..], &[0; 1_024][..]].concat();
        let mut stream = open_stream(cluster, 1, true);
        stream.write_all(PREFACE).await.unwrap();
        let mut written = 0;
        while stream.write_all(&ignored).await.is_ok() {
            written += ignored.len();
            assert!(written < 2 * LOGIN_BYTES_MAX);
        }
        client.connection.await.unwrap();
    });
}

#[test]
fn decoders_accept_or_reject_every_truncated_and_damaged_request() {
    for seed in fuzz::seeds() {
        for index in 0..seed.len() {
            fuzz::decode(&seed[..=index]);
            for damage in [0, 0x0b, 0x7f, 0xff] {
                let mut damaged = seed.clone();
                damaged[index] = damage;
                fuzz::decode(&damaged);
            }
        }
    }
}
